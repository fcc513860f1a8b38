//! The stamp at the start of each record: its run, producer, sequence number and scheduled time,
//! and a checksum of the whole record.
//!
//! A broker that rewrites a batch also recomputes the batch's CRC, which hides earlier corruption.
//! This checksum is end to end.

use millrace_engine::crc::crc32c;

/// One record's stamp.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Stamp {
    /// The ID of the run, which distinguishes its records from others in the topic.
    pub run: u32,
    /// The number of the producer.
    pub producer: u32,
    /// The sequence number, contiguous from 0 for each producer and partition.
    pub number: u64,
    /// The scheduled send time on the machine's monotonic clock.
    pub due_ns: u64,
}

/// The encoded size of a stamp.
pub const STAMP_BYTES: usize = 28;
const CRC_AT: usize = 24;

impl Stamp {
    /// Encodes the stamp of a record with this key and content.
    pub fn encode(&self, key: &[u8], content: &[u8]) -> [u8; STAMP_BYTES] {
        let mut bytes = [0; STAMP_BYTES];
        bytes[..4].copy_from_slice(&self.run.to_be_bytes());
        bytes[4..8].copy_from_slice(&self.producer.to_be_bytes());
        bytes[8..16].copy_from_slice(&self.number.to_be_bytes());
        bytes[16..24].copy_from_slice(&self.due_ns.to_be_bytes());
        let crc = checksum(&bytes[..CRC_AT], key, content);
        bytes[CRC_AT..].copy_from_slice(&crc.to_be_bytes());
        bytes
    }

    /// Decodes the stamp of a value. It fails if the record is corrupt or was never stamped.
    pub fn decode(key: &[u8], value: &[u8]) -> Result<Self, Damaged> {
        let (stamp, content) = value.split_first_chunk::<STAMP_BYTES>().ok_or(Damaged)?;
        let u32_at =
            |position: usize| u32::from_be_bytes([0, 1, 2, 3].map(|byte| stamp[position + byte]));
        if u32_at(CRC_AT) != checksum(&stamp[..CRC_AT], key, content) {
            return Err(Damaged);
        }
        let u64_at =
            |position: usize| u64::from(u32_at(position)) << 32 | u64::from(u32_at(position + 4));
        Ok(Self { run: u32_at(0), producer: u32_at(4), number: u64_at(8), due_ns: u64_at(16) })
    }
}

/// The error for a record with an invalid checksum.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Damaged;

/// Combines the checksums of the parts. They are rotated, so that equal parts do not cancel out.
fn checksum(stamp: &[u8], key: &[u8], content: &[u8]) -> u32 {
    crc32c(stamp) ^ crc32c(key).rotate_left(11) ^ crc32c(content).rotate_left(21)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn any_corrupted_byte_is_detected() {
        let stamp = Stamp { run: 7, producer: 3, number: 1 << 40, due_ns: 12_345 };
        let mut value = stamp.encode(b"key", b"content").to_vec();
        value.extend_from_slice(b"content");

        assert_eq!(Stamp::decode(b"key", &value), Ok(stamp));
        assert_eq!(Stamp::decode(b"kez", &value), Err(Damaged));

        for position in 0..value.len() {
            value[position] ^= 1;
            assert_eq!(Stamp::decode(b"key", &value), Err(Damaged), "byte {position}");
            value[position] ^= 1;
        }
        assert_eq!(Stamp::decode(b"key", &value[..20]), Err(Damaged));
    }
}
