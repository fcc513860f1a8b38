//! Texts that nobody can guess.

#![expect(clippy::disallowed_types, reason = "a person's client has no seed")]

use std::fs::File;
use std::io::Read;

use super::error::CliError;

/// Letters and digits that are not taken for one another, 5 bits each.
const LETTERS: &[u8; 32] = b"abcdefghijkmnpqrstuvwxyz23456789";

/// So many random letters: 26 are 130 bits.
pub(crate) fn text(messages: usize) -> Result<String, CliError> {
    let mut bytes = vec![0; messages];
    File::open("/dev/urandom")
        .and_then(|mut file| file.read_exact(&mut bytes))
        .map_err(|error| CliError::refused(format!("/dev/urandom: {error}")))?;
    Ok(bytes.into_iter().map(|byte| char::from(LETTERS[usize::from(byte % 32)])).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_two_texts_are_the_same() {
        let (one, other) = (text(26).unwrap(), text(26).unwrap());
        assert_eq!(one.len(), 26);
        assert_ne!(one, other);
    }
}
