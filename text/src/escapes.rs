//! Backslash escapes: `\t` and similar in options, and control characters in output.

use std::borrow::Cow;
use std::fmt::Write as _;

/// Whether a terminal may act on the character instead of showing it: C0 and C1 controls, line
/// separators, and the marks that reorder bidirectional text.
const fn is_control(character: char) -> bool {
    matches!(character, '\0'..='\x1f' | '\x7f'..='\u{9f}' | '\u{61c}' | '\u{200e}' | '\u{200f}')
        || matches!(character, '\u{2028}'..='\u{202e}' | '\u{2066}'..='\u{2069}')
}

fn push_escaped(out: &mut String, character: char) {
    match character {
        '\t' | '\n' | '\r' => out.extend(character.escape_default()),
        _ if !is_control(character) => out.push(character),
        _ => {
            let code = u32::from(character);
            let _ = if character.is_ascii() {
                write!(out, "\\x{code:02x}")
            } else {
                write!(out, "\\u{code:04x}")
            };
        }
    }
}

/// Returns `text` as one line without control characters. Backslashes are kept, so a second call changes
/// nothing.
pub fn printable(text: &str) -> Cow<'_, str> {
    if !text.contains(is_control) {
        return Cow::Borrowed(text);
    }

    let mut out = String::with_capacity(text.len());
    text.chars().for_each(|character| push_escaped(&mut out, character));
    Cow::Owned(out)
}

/// Formats record data for a terminal. Line feeds and tabs are kept, other control characters and bytes
/// that are not UTF-8 are escaped.
pub fn printable_data(bytes: &[u8]) -> String {
    let mut out = String::with_capacity(bytes.len());
    for chunk in bytes.utf8_chunks() {
        for character in chunk.valid().chars() {
            match character {
                '\n' | '\t' => out.push(character),
                _ => push_escaped(&mut out, character),
            }
        }
        out.extend(chunk.invalid().escape_ascii().map(char::from));
    }
    out
}

/// Escapes the control characters that JSON allows inside a string. The JSON value stays the same.
pub fn printable_json(json: String) -> String {
    // In valid JSON, a raw character below the space can only be whitespace between values.
    let needs_escape = |character: char| character > ' ' && is_control(character);
    if !json.contains(needs_escape) {
        return json;
    }

    let mut out = String::with_capacity(json.len());
    for character in json.chars() {
        if needs_escape(character) {
            let _ = write!(out, "\\u{:04x}", u32::from(character));
        } else {
            out.push(character);
        }
    }
    out
}

/// Decodes the escapes `\t`, `\n`, `\r`, `\0`, `\\` and `\xHH`. Everything else, including any
/// other backslash, is kept as it is.
pub fn unescape(text: &str) -> Vec<u8> {
    let mut out = Vec::with_capacity(text.len());
    let mut rest = text.as_bytes();
    while let [first, after @ ..] = rest {
        let (byte, length) = decode_escape(rest).unwrap_or((*first, 1));
        out.push(byte);
        rest = &after[length - 1..];
    }
    out
}

/// Decodes an escape at the start of `text`. Returns its byte and its length.
fn decode_escape(text: &[u8]) -> Option<(u8, usize)> {
    let byte = match text.get(..2)? {
        b"\\t" => b'\t',
        b"\\n" => b'\n',
        b"\\r" => b'\r',
        b"\\0" => 0,
        b"\\\\" => b'\\',
        b"\\x" => {
            let digits = std::str::from_utf8(text.get(2..4)?).ok()?;
            return u8::from_str_radix(digits, 16).ok().map(|byte| (byte, 4));
        }
        _ => return None,
    };
    Some((byte, 2))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn escapes_are_decoded_and_other_text_is_kept() {
        assert_eq!(unescape(r"\t"), b"\t");
        assert_eq!(unescape(r"a\x1F\0\n\\t"), b"a\x1f\0\n\\t");
        assert_eq!(unescape(r"\|\"), br"\|\");
        assert_eq!(unescape(r"\xzz=>é"), "\\xzz=>é".as_bytes());
    }

    #[test]
    fn control_characters_are_escaped_and_other_text_is_kept() {
        let text = "\x1b[31mé\n\t\x7f\u{9b}\u{202e}\\";
        assert_eq!(printable(text), r"\x1b[31mé\n\t\x7f\u009b\u202e\");
        assert_eq!(printable(&printable(text)), printable(text));
        assert_eq!(printable_data(b"a\tb\r\x1b\x9b\n"), "a\tb\\r\\x1b\\x9b\n");

        let json = printable_json(serde_json::json!(text).to_string());
        assert!(!json.contains(is_control), "{json}");
        assert_eq!(serde_json::from_str::<String>(&json).unwrap(), text);
    }
}
