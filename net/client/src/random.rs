//! Unpredictable text for nonces, salts and generated passwords.

use std::fs::File;
use std::io::{self, Read};

/// Each character carries 5 bits. Characters that are easily confused are left out.
const ALPHABET: &[u8; 32] = b"abcdefghijkmnpqrstuvwxyz23456789";

/// Returns `length` random characters. 26 characters carry 130 bits.
pub fn random_text(length: usize) -> io::Result<String> {
    let mut bytes = vec![0; length];
    File::open("/dev/urandom")
        .and_then(|mut file| file.read_exact(&mut bytes))
        .map_err(|error| io::Error::other(format!("cannot read /dev/urandom: {error}")))?;
    Ok(bytes.into_iter().map(|byte| char::from(ALPHABET[usize::from(byte % 32)])).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_two_texts_are_the_same() {
        let one = random_text(26).unwrap();
        let other = random_text(26).unwrap();
        assert_eq!(one.len(), 26);
        assert_ne!(one, other);
    }
}
