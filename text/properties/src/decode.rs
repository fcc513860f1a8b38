//! Detects the encoding of a properties file and decodes it.
//!
//! Java writes ISO-8859-1, editors write UTF-8 with or without a byte order mark, and Windows tools
//! write UTF-16. The encoding is detected from the byte order mark or the content. Invalid UTF-8 is
//! decoded as ISO-8859-1, in which every byte is a character.

use std::string::FromUtf16Error;

/// The reason why a file is not text.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum DecodeError {
    /// The file has a NUL character.
    #[error("not a text file: it contains NUL bytes")]
    Binary,
    /// A UTF-16 file has an odd length.
    #[error("truncated: it is UTF-16 and ends with half a character")]
    Truncated,
    /// The bytes are not valid in their encoding.
    #[error("neither UTF-8 nor UTF-16")]
    Malformed,
}

/// Decodes a file's bytes as text, without the byte order mark.
pub fn decode(bytes: &[u8]) -> Result<String, DecodeError> {
    let text = match bytes {
        [0xEF, 0xBB, 0xBF, rest @ ..] => utf8_or_latin1(rest),
        [0xFF, 0xFE, rest @ ..] => utf16(rest, String::from_utf16le)?,
        [0xFE, 0xFF, rest @ ..] => utf16(rest, String::from_utf16be)?,
        // UTF-16 without a byte order mark is recognized by an ASCII first character.
        [first, 0, ..] if *first != 0 => utf16(bytes, String::from_utf16le)?,
        [0, second, ..] if *second != 0 => utf16(bytes, String::from_utf16be)?,
        _ => utf8_or_latin1(bytes),
    };

    if text.contains('\0') { Err(DecodeError::Binary) } else { Ok(text) }
}

fn utf8_or_latin1(bytes: &[u8]) -> String {
    match std::str::from_utf8(bytes) {
        Ok(text) => text.to_owned(),
        Err(_) => bytes.iter().copied().map(char::from).collect(),
    }
}

fn utf16(
    bytes: &[u8],
    decode_units: fn(&[u8]) -> Result<String, FromUtf16Error>,
) -> Result<String, DecodeError> {
    if !bytes.len().is_multiple_of(2) {
        return Err(DecodeError::Truncated);
    }
    decode_units(bytes).map_err(|_| DecodeError::Malformed)
}

#[cfg(test)]
mod tests {
    use super::*;

    const TEXT: &str = "a=Müller\r\nb=2\n";

    #[test]
    fn every_encoding_decodes_to_the_same_text() {
        let utf16 =
            |unit: fn(u16) -> [u8; 2]| -> Vec<u8> { TEXT.encode_utf16().flat_map(unit).collect() };
        let marked = |mark: &[u8], text: &[u8]| [mark, text].concat();
        let latin1: Vec<u8> =
            TEXT.chars().map(|character| u8::try_from(u32::from(character)).unwrap()).collect();

        for bytes in [
            TEXT.as_bytes().to_vec(),
            marked(&[0xEF, 0xBB, 0xBF], TEXT.as_bytes()),
            latin1.clone(),
            marked(&[0xEF, 0xBB, 0xBF], &latin1),
            utf16(u16::to_le_bytes),
            utf16(u16::to_be_bytes),
            marked(&[0xFF, 0xFE], &utf16(u16::to_le_bytes)),
            marked(&[0xFE, 0xFF], &utf16(u16::to_be_bytes)),
        ] {
            assert_eq!(decode(&bytes).as_deref(), Ok(TEXT), "{bytes:x?}");
        }
        assert_eq!(decode(b"").as_deref(), Ok(""));
    }

    #[test]
    fn binary_and_truncated_files_are_rejected() {
        assert!(
            decode(b"\x7fELF\x02\x01\x01\0\0\0").unwrap_err().to_string().contains("NUL bytes")
        );
        assert!(decode(b"\xFF\xFEa\0b").unwrap_err().to_string().contains("truncated"));
        assert!(decode(b"\xFF\xFE\0\xD8a\0").is_err(), "half a surrogate pair");
    }
}
