//! Delegation tokens: deriving a token's secret, and authenticating with it through SCRAM.
//!
//! ```text
//! secret = HMAC-SHA-512(cluster key, token ID)
//! ```
//!
//! The SCRAM user is the token ID, and the password is the secret in base64. Secrets are never
//! stored, because any node with the cluster key can derive them. Source: KIP-48.

use std::num::NonZeroU32;

use ring::hmac::{HMAC_SHA512, Key, sign, verify};

use crate::Secret;
use crate::scram::{Credential, Hash, ITERATIONS_MIN, encode};

/// The HMAC key from `delegation.token.secret.key`.
#[derive(Clone)]
pub struct TokenKey {
    key: Key,
    text: Secret,
}

impl PartialEq for TokenKey {
    fn eq(&self, other: &Self) -> bool {
        self.text == other.text
    }
}

impl Eq for TokenKey {}

impl std::fmt::Debug for TokenKey {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("TokenKey(hidden)")
    }
}

impl TokenKey {
    /// Creates the key from the configured text.
    pub fn new(text: Secret) -> Self {
        Self { key: Key::new(HMAC_SHA512, text.reveal().as_bytes()), text }
    }

    /// Derives the secret of the token with this ID.
    pub fn secret_of(&self, id: &str) -> Vec<u8> {
        sign(&self.key, id.as_bytes()).as_ref().to_vec()
    }

    /// Verifies a token's secret in constant time. It takes about a microsecond.
    pub fn is_secret_of(&self, id: &str, secret: &[u8]) -> bool {
        verify(&self.key, id.as_bytes(), secret).is_ok()
    }
}

/// Derives the SCRAM credential for a token's secret. It takes a millisecond or more.
pub fn credential(hash: Hash, secret: &[u8], salt: Vec<u8>) -> Credential {
    let iterations = const { NonZeroU32::new(ITERATIONS_MIN).expect("the minimum is not zero") };
    let salted = hash.salted(&password(secret), &salt, iterations);
    Credential::of_salted(hash, &salted, salt, ITERATIONS_MIN)
}

/// Encodes a token's secret as its SCRAM password.
pub fn password(secret: &[u8]) -> Secret {
    Secret::new(encode(secret))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The expected HMAC comes from `printf id | openssl dgst -sha512 -hmac key`.
    #[test]
    fn a_secret_belongs_to_one_token_of_one_cluster() {
        let key = TokenKey::new(Secret::new("key"));
        let secret = key.secret_of("id");
        assert_eq!(secret[..4], [0x69, 0x20, 0x3b, 0x22]);
        assert!(key.is_secret_of("id", &secret) && !key.is_secret_of("other", &secret));
        assert!(!key.is_secret_of("id", &secret[..63]) && !key.is_secret_of("id", &[]));
        assert!(!TokenKey::new(Secret::new("other")).is_secret_of("id", &secret));
    }
}
