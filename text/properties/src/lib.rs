//! Parses and writes Java's `.properties` syntax, which `server.properties`, `meta.properties` and
//! client configuration files use.
//!
//! It supports `#` and `!` comments, the separators `=`, `:` and whitespace, backslash escapes, and
//! line continuation with a trailing backslash. Source: the documentation of
//! `java.util.Properties.load`.

#![forbid(unsafe_code)]

use std::fmt::Write as _;

/// A key and its value, with their location in the file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Property {
    /// The key, with escapes decoded.
    pub key: String,
    /// The value, with escapes decoded. Trailing whitespace is kept.
    pub value: String,
    /// The one-based line number of the key.
    pub line: usize,
}

/// The error for a `\u` escape that is not followed by four hex digits.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct BadEscape {
    /// The one-based line number of the escape.
    pub line: usize,
}

/// Parses a list as Kafka does: splits at commas and trims each item. An empty string is an empty
/// list.
pub fn split_list(value: &str) -> Vec<&str> {
    let value = value.trim();
    if value.is_empty() {
        return Vec::new();
    }
    value.split(',').map(str::trim).collect()
}

/// Parses all properties in file order. If a key is repeated, the caller should use the last value.
pub fn parse(text: &str) -> Result<Vec<Property>, BadEscape> {
    let mut properties = Vec::new();
    let normalized = text.replace("\r\n", "\n").replace('\r', "\n");
    let mut lines = normalized.split('\n').zip(1..);
    while let Some((first, line)) = lines.next() {
        let first = first.trim_start_matches(is_blank);
        if first.is_empty() || first.starts_with(['#', '!']) {
            continue;
        }

        let mut logical = first.to_owned();
        while ends_in_open_backslash(&logical) {
            logical.pop();
            match lines.next() {
                Some((continuation, _)) => {
                    logical.push_str(continuation.trim_start_matches(is_blank));
                }
                None => break,
            }
        }

        let (key, value) = split_key(&logical);
        properties.push(Property {
            key: unescape(key).ok_or(BadEscape { line })?,
            value: unescape(value).ok_or(BadEscape { line })?,
            line,
        });
    }
    Ok(properties)
}

/// Formats a property as one line, with its line feed. The line is ASCII, because Java reads such
/// files as ISO-8859-1.
pub fn format_line(key: &str, value: &str) -> String {
    format!("{}={}\n", escape(key, " =:#!"), escape(value, ""))
}

/// Escapes a key or a value. The `special` characters and a leading space also get a backslash.
fn escape(text: &str, special: &str) -> String {
    let mut out = String::with_capacity(text.len());
    for unit in text.encode_utf16() {
        match char::from_u32(unit.into()) {
            Some('\n') => out.push_str("\\n"),
            Some(c) if c == '\\' || special.contains(c) || c == ' ' && out.is_empty() => {
                out.extend(['\\', c]);
            }
            Some(c @ ' '..='~') => out.push(c),
            Some(_) | None => {
                // Writing to a String cannot fail.
                let _ = write!(out, "\\u{unit:04x}");
            }
        }
    }
    out
}

const fn is_blank(character: char) -> bool {
    matches!(character, ' ' | '\t' | '\x0c')
}

fn ends_in_open_backslash(line: &str) -> bool {
    let backslashes = line.chars().rev().take_while(|character| *character == '\\').count();
    backslashes % 2 == 1
}

/// Splits a line at its first unescaped separator, which is dropped.
fn split_key(line: &str) -> (&str, &str) {
    let mut escaped = false;
    for (position, character) in line.char_indices() {
        if escaped {
            escaped = false;
        } else if character == '\\' {
            escaped = true;
        } else if is_blank(character) || matches!(character, '=' | ':') {
            let rest = line[position..].trim_start_matches(is_blank);
            let rest = rest.strip_prefix(['=', ':']).unwrap_or(rest);
            return (&line[..position], rest.trim_start_matches(is_blank));
        }
    }
    (line, "")
}

/// Decodes backslash escapes. Returns `None` for a malformed `\u` escape.
fn unescape(text: &str) -> Option<String> {
    let mut out = String::with_capacity(text.len());
    let mut characters = text.chars();
    // Consecutive `\u` escapes are decoded together, because two may form a surrogate pair.
    let mut units: Vec<u16> = Vec::new();
    while let Some(character) = characters.next() {
        let escaped = if character == '\\' { characters.next() } else { None };
        if escaped == Some('u') {
            let digits: String = characters.by_ref().take(4).collect();
            if digits.len() != 4 || digits.starts_with('+') {
                return None;
            }
            units.push(u16::from_str_radix(&digits, 16).ok()?);
            continue;
        }

        flush_units(&mut units, &mut out);
        match (character, escaped) {
            ('\\', None) => {}
            ('\\', Some('t')) => out.push('\t'),
            ('\\', Some('n')) => out.push('\n'),
            ('\\', Some('r')) => out.push('\r'),
            ('\\', Some('f')) => out.push('\x0c'),
            ('\\', Some(other)) => out.push(other),
            (plain, _) => out.push(plain),
        }
    }

    flush_units(&mut units, &mut out);
    Some(out)
}

/// Decodes the pending `\u` escapes. They are UTF-16 units, so two may form one character.
fn flush_units(units: &mut Vec<u16>, out: &mut String) {
    if !units.is_empty() {
        out.push_str(&String::from_utf16_lossy(units));
        units.clear();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn pairs(text: &str) -> Vec<(String, String)> {
        let properties = parse(text).unwrap();
        properties.into_iter().map(|property| (property.key, property.value)).collect()
    }

    fn first_pair(text: &str) -> (String, String) {
        pairs(text).remove(0)
    }

    #[test]
    fn each_separator_splits_key_from_value() {
        for line in ["a=b", "a:b", "a b", "  a = b", "a\t:\tb", "a  b", "a =b"] {
            assert_eq!(first_pair(line), ("a".into(), "b".into()), "{line:?}");
        }
        assert_eq!(first_pair("a = = b"), ("a".into(), "= b".into()));
        assert_eq!(first_pair("a"), ("a".into(), String::new()));
        assert_eq!(first_pair("a= b "), ("a".into(), "b ".into()));
    }

    #[test]
    fn comments_and_empty_lines_are_skipped() {
        assert_eq!(pairs("# a=b\n\n  ! c=d\r\n\t\ne=f"), [("e".into(), "f".into())]);
        assert_eq!(first_pair("a=b # c"), ("a".into(), "b # c".into()));
    }

    #[test]
    fn a_backslash_at_the_end_continues_the_line_and_two_do_not() {
        assert_eq!(first_pair("a=b,\\\n   c,\\\r\n\td"), ("a".into(), "b,c,d".into()));
        assert_eq!(pairs("a=b\\\\\nc=d").len(), 2);
        assert_eq!(first_pair("a=b\\"), ("a".into(), "b".into()));
    }

    #[test]
    fn escapes_are_decoded_in_keys_and_values() {
        assert_eq!(first_pair(r"a\=b\:c\ d=e"), ("a=b:c d".into(), "e".into()));
        assert_eq!(first_pair(r"a=\t\u00e4\ud83d\ude00\q"), ("a".into(), "\tä😀q".into()));
        assert_eq!(parse("a=1\nb=\\u00g0"), Err(BadEscape { line: 2 }));
    }

    #[test]
    fn formatted_line_is_ascii_and_parses_to_the_same_property() {
        for text in ["", " a b ", "#=:!\\", "=\t\r\n\x0c", "é水😀"] {
            let line = format_line(text, text);

            assert!(line.is_ascii(), "{line}");
            assert_eq!(pairs(&line), [(text.into(), text.into())], "{line}");
        }
    }

    #[test]
    fn properties_record_their_line_numbers() {
        let lines: Vec<_> =
            parse("a=1\\\n2\n\nb=3").unwrap().iter().map(|property| property.line).collect();
        assert_eq!(lines, [1, 4]);
    }
}
