//! SCRAM, in which the client proves that it knows a password and the server proves that it knows
//! the credential. The password is never sent, and the stored credential is not enough to log in.
//!
//! ```text
//!  client                                             server
//!  n,,n=user,r=NONCE ───────────────────────────────▶ the user's credential, or a fake one
//!                    ◀──────── r=NONCE+MORE,s=salt,i=iterations
//!  c=biws,r=NONCE+MORE,p=proof ─────────────────────▶ verified against the stored key
//!                    ◀──────── v=signature
//! ```
//!
//! Only clients and the creation of credentials pay for the thousands of hash iterations. The
//! server computes just a few hashes per exchange. Sources: RFC 5802, 7677, KIP-84.

mod message;
mod server;

use std::num::NonZeroU32;

use ring::digest::{self, digest};
use ring::{hmac, pbkdf2};

pub(crate) use message::{Attributes, decode, encode, escape, unescape};
pub use server::{Challenge, ClientFirst};

use crate::Secret;

/// The hash function of a SCRAM mechanism.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Hash {
    /// SHA-256, used by SCRAM-SHA-256.
    Sha256,
    /// SHA-512, used by SCRAM-SHA-512.
    Sha512,
}

/// The lowest iteration count that Kafka accepts. Fake credentials use it too.
pub const ITERATIONS_MIN: u32 = 4096;
impl Hash {
    /// Returns the size of the hash in bytes.
    pub(crate) const fn output_bytes(self) -> usize {
        match self {
            Self::Sha256 => digest::SHA256_OUTPUT_LEN,
            Self::Sha512 => digest::SHA512_OUTPUT_LEN,
        }
    }

    fn hmac(self, key: &[u8], data: &[u8]) -> Vec<u8> {
        let algorithm = match self {
            Self::Sha256 => hmac::HMAC_SHA256,
            Self::Sha512 => hmac::HMAC_SHA512,
        };
        hmac::sign(&hmac::Key::new(algorithm, key), data).as_ref().to_vec()
    }

    fn digest(self, data: &[u8]) -> Vec<u8> {
        let algorithm = match self {
            Self::Sha256 => &digest::SHA256,
            Self::Sha512 => &digest::SHA512,
        };
        digest(algorithm, data).as_ref().to_vec()
    }

    /// Derives the salted password with PBKDF2. It takes a millisecond or more.
    pub fn salted(self, password: &Secret, salt: &[u8], iterations: NonZeroU32) -> Vec<u8> {
        let algorithm = match self {
            Self::Sha256 => pbkdf2::PBKDF2_HMAC_SHA256,
            Self::Sha512 => pbkdf2::PBKDF2_HMAC_SHA512,
        };

        let mut salted = vec![0; self.output_bytes()];
        let password = password.reveal().as_bytes();
        pbkdf2::derive(algorithm, iterations, salt, password, &mut salted);
        salted
    }
}

/// The SCRAM credential that a server stores for a user.
#[derive(Clone, PartialEq, Eq)]
pub struct Credential {
    /// The random salt, which is unique to the user.
    pub salt: Vec<u8>,
    /// The PBKDF2 iteration count.
    pub iterations: u32,
    /// The hash of the client key, against which the client's proof is verified.
    pub stored_key: Vec<u8>,
    /// The key with which the server signs the exchange.
    pub server_key: Vec<u8>,
}

impl std::fmt::Debug for Credential {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Credential(hidden, {} iterations)", self.iterations)
    }
}

impl Credential {
    /// Derives the credential from a salted password.
    pub fn of_salted(hash: Hash, salted: &[u8], salt: Vec<u8>, iterations: u32) -> Self {
        let client_key = hash.hmac(salted, b"Client Key");
        Self {
            salt,
            iterations,
            stored_key: hash.digest(&client_key),
            server_key: hash.hmac(salted, b"Server Key"),
        }
    }

    /// Derives a fake credential for an unknown user. Like a real one, it is the same every time.
    fn fake(hash: Hash, user: &str, secret: &[u8]) -> Self {
        let salted = hash.hmac(secret, user.as_bytes());
        let salt = hash.hmac(&salted, b"salt");
        Self::of_salted(hash, &salted, salt, ITERATIONS_MIN)
    }
}

/// Derives a nonce that is unpredictable without `secret`. `input` must never repeat for a secret.
pub fn nonce(secret: &[u8], input: &str) -> String {
    /// A multiple of three needs no padding in base64.
    const NONCE_BYTES: usize = 18;
    encode(&Hash::Sha256.hmac(secret, input.as_bytes())[..NONCE_BYTES])
}

/// XORs two byte strings. A client's proof is its key XORed with a signature of the exchange.
fn xor(left: &[u8], right: &[u8]) -> Vec<u8> {
    left.iter().zip(right).map(|(left, right)| left ^ right).collect()
}

/// The values that a client derives from the salted password for the last two messages.
pub(crate) struct Proof {
    /// The proof to send to the server.
    pub(crate) proof: Vec<u8>,
    /// The signature that a server with the right credential returns.
    pub(crate) signature: Vec<u8>,
}

impl Proof {
    pub(crate) fn new(hash: Hash, salted: &[u8], exchange: &str) -> Self {
        let client_key = hash.hmac(salted, b"Client Key");
        let server_key = hash.hmac(salted, b"Server Key");
        let client_signature = hash.hmac(&hash.digest(&client_key), exchange.as_bytes());
        Self {
            proof: xor(&client_key, &client_signature),
            signature: hash.hmac(&server_key, exchange.as_bytes()),
        }
    }
}
