//! Turns the bytes of a text file into text.
//!
//! A file is UTF-8, unless its byte order mark declares UTF-16. An error has a line number and never
//! quotes the file, which may hold a secret.

use encoding_rs::{DecoderResult, Encoding, UTF_8};

/// The reason why a file is not text.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[expect(missing_docs, reason = "the messages describe the variants")]
pub enum DecodeError {
    #[error(
        "line {line} has a NUL byte, so the file is binary, or UTF-16 without a byte order mark; \
         save it as UTF-8"
    )]
    Nul { line: usize },
    #[error("line {line} is not valid {encoding}; save the file as UTF-8")]
    Malformed { line: usize, encoding: &'static str },
}

/// Decodes a file, without its byte order mark.
pub fn decode(bytes: &[u8]) -> Result<String, DecodeError> {
    let mut decoder = UTF_8.new_decoder();
    let capacity = decoder.max_utf8_buffer_length_without_replacement(bytes.len());
    let mut text = String::with_capacity(capacity.expect("the file fits in memory"));
    let (result, _) = decoder.decode_to_string_without_replacement(bytes, &mut text, true);

    // After a failure, the text ends before the malformed bytes.
    let text = without_nul(text)?;
    if result != DecoderResult::InputEmpty {
        let encoding = decoder.encoding().name();
        return Err(DecodeError::Malformed { line: last_line(&text), encoding });
    }
    Ok(text)
}

/// Like [`decode`], but a file without a byte order mark may also be in ISO-8859-1, which is the
/// encoding of Java's properties files.
pub fn decode_properties(bytes: &[u8]) -> Result<String, DecodeError> {
    match decode(bytes) {
        Err(DecodeError::Malformed { .. }) if Encoding::for_bom(bytes).is_none() => {
            without_nul(encoding_rs::mem::decode_latin1(bytes).into_owned())
        }
        result => result,
    }
}

fn without_nul(text: String) -> Result<String, DecodeError> {
    match text.split_once('\0') {
        Some((before, _)) => Err(DecodeError::Nul { line: last_line(before) }),
        None => Ok(text),
    }
}

/// Returns the number of the line that a text ends in. Lines end with LF, CR or both.
fn last_line(text: &str) -> usize {
    1 + text.matches(['\r', '\n']).count() - text.matches("\r\n").count()
}

#[cfg(test)]
mod tests {
    use super::*;

    const TEXT: &str = "a=1\r\nb=Müller\n";
    const LATIN1: &[u8] = b"a=1\r\nb=M\xFCller\n";

    fn utf16(text: &str, unit: fn(u16) -> [u8; 2]) -> Vec<u8> {
        text.encode_utf16().flat_map(unit).collect()
    }

    #[test]
    fn every_declared_encoding_decodes_to_the_same_text() {
        let marked = format!("\u{feff}{TEXT}");

        for bytes in [
            TEXT.into(),
            marked.clone().into(),
            utf16(&marked, u16::to_le_bytes),
            utf16(&marked, u16::to_be_bytes),
        ] {
            assert_eq!(decode(&bytes).as_deref(), Ok(TEXT), "{bytes:x?}");
            assert_eq!(decode_properties(&bytes).as_deref(), Ok(TEXT), "{bytes:x?}");
        }
        assert_eq!(decode(b"").as_deref(), Ok(""));
    }

    #[test]
    fn only_an_unmarked_properties_file_may_be_latin1() {
        let malformed = Err(DecodeError::Malformed { line: 2, encoding: "UTF-8" });

        assert_eq!(decode_properties(LATIN1).as_deref(), Ok(TEXT));
        assert_eq!(decode(LATIN1), malformed);
        assert_eq!(decode_properties(&[b"\xEF\xBB\xBF", LATIN1].concat()), malformed);
    }

    #[test]
    fn binary_files_and_unmarked_utf16_are_refused() {
        for bytes in [
            b"\x7fELF\x02\x01\x01\0\0\0".to_vec(),
            b"\xFE\xED\0".to_vec(),
            utf16(TEXT, u16::to_le_bytes),
            utf16(TEXT, u16::to_be_bytes),
        ] {
            assert_eq!(decode_properties(&bytes), Err(DecodeError::Nul { line: 1 }), "{bytes:x?}");
        }
    }

    #[test]
    fn damaged_utf16_is_refused_with_its_line() {
        let malformed = |line| Err(DecodeError::Malformed { line, encoding: "UTF-16LE" });

        assert_eq!(decode_properties(b"\xFF\xFEa\0\r\0b"), malformed(2), "half a character");
        assert_eq!(decode_properties(b"\xFF\xFE\0\xD8a\0"), malformed(1), "half a surrogate pair");
    }
}
