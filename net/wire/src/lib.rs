//! Kafka's primitive wire types, with a bounds-checked reader and a writer.
//!
//! `net` (requests and responses), `engine` (records) and `replication` (metadata records) share
//! this crate, and it depends on none of them. It handles integers, varints, strings, bytes, array
//! counts and tagged fields, and the identifiers that all of them use, but no messages.
//!
//! The reader never panics or allocates, and checks every length and count against the remaining
//! input. Source: Kafka protocol guide, "Protocol Primitive Types"; KIP-482 (compact types, tagged
//! fields).

#![forbid(unsafe_code)]

pub mod field;
mod partition;
mod read;
mod security_protocol;
mod write;

pub use partition::{PartitionId, TopicPartition};
pub use read::{Reader, WireError};
pub use security_protocol::SecurityProtocol;
pub use write::{TooLong, Writer};

/// The name of the metadata log. Clients cannot create a topic with this name.
pub const CLUSTER_METADATA_TOPIC: &str = "__cluster_metadata";

/// A 16-byte identifier, big-endian on the wire; zero means "none".
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Uuid(pub u128);

impl Uuid {
    /// The zero UUID, which means "no ID".
    pub const ZERO: Self = Self(0);

    /// Returns whether this is the zero UUID.
    pub const fn is_zero(self) -> bool {
        self.0 == 0
    }
}

/// Kafka's text form: URL-safe base64 of the 16 bytes without padding, 22 characters.
impl std::fmt::Display for Uuid {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let mut text = [0_u8; 22];
        for (index, slot) in text.iter_mut().enumerate() {
            // 22 digits of 6 bits hold 132 bits: the last digit carries 2 bits and 4 zeros.
            let shifted = if index == 21 { self.0 << 4 } else { self.0 >> (122 - 6 * index) };
            *slot = BASE64_URL[(shifted & 63) as usize];
        }
        f.write_str(std::str::from_utf8(&text).expect("the alphabet is ASCII"))
    }
}

impl std::str::FromStr for Uuid {
    type Err = WireError;

    fn from_str(text: &str) -> Result<Self, WireError> {
        let digits = text.trim_end_matches('=').as_bytes();
        if digits.len() != 22 {
            return Err(WireError::Invalid("uuid text is not 22 characters"));
        }

        let mut value: u128 = 0;
        for (index, byte) in digits.iter().enumerate() {
            let digit = BASE64_URL
                .iter()
                .position(|candidate| candidate == byte)
                .ok_or(WireError::Invalid("uuid text holds a character outside base64url"))?;
            // The last digit carries only 2 bits, followed by 4 bits of padding.
            value = if index == 21 {
                (value << 2) | (digit as u128 >> 4)
            } else {
                (value << 6) | digit as u128
            };
        }
        Ok(Self(value))
    }
}

const BASE64_URL: &[u8; 64] = b"ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789-_";

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn uuid_text_is_kafkas_base64url_and_parses_back() {
        // Kafka's Uuid.ONE_UUID prints as AAAAAAAAAAAAAAAAAAAAAQ.
        assert_eq!(Uuid(1).to_string(), "AAAAAAAAAAAAAAAAAAAAAQ");
        for value in [0, 1, u128::MAX, 0x0123_4567_89ab_cdef_0011_2233_4455_6677] {
            assert_eq!(Uuid(value).to_string().parse(), Ok(Uuid(value)));
        }
        assert!("short".parse::<Uuid>().is_err());
    }
}
