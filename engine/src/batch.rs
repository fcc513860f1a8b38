//! The version 2 record batch: parsing its 61-byte header, iterating over batches, and stamping
//! offsets and timestamps.
//!
//! ```text
//!  0  base offset        i64   stamped by the leader
//!  8  batch length       i32
//! 12  leader epoch       i32   stamped by the leader
//! 16  magic              i8
//! 17  CRC-32C            u32   covers everything from byte 21 on
//! 21  attributes         i16
//! 23  last offset delta  i32
//! 27  base timestamp     i64
//! 35  max timestamp      i64
//! 43  producer ID        i64
//! 51  producer epoch     i16
//! 53  base sequence      i32
//! 57  record count       i32
//! 61  records                  one block if compressed
//! ```
//!
//! `batch_length` counts from byte 12. The fields that the leader stamps are outside the CRC, so an
//! append costs the same for any number of records. Only LogAppendTime changes bytes under the CRC,
//! which is then updated incrementally ([`crate::crc::replaced_prefix`]).
//!
//! This module handles headers only. [`crate::record`] reads the records, and [`crate::validate`]
//! decides whether a leader accepts a batch. Nothing here allocates or panics on any input. Source:
//! Kafka's "Record Batch" documentation; KIP-98, KIP-534.

pub(crate) mod walk;

use millrace_io::WallMs;

use crate::compression::Codec;
use crate::crc;
use crate::ids::{LeaderEpoch, Offset, ProducerId};

/// The position of `base_offset`, in bytes from the start of the batch.
pub const BASE_OFFSET_AT: usize = 0;
/// Position of `batch_length`.
pub(crate) const BATCH_LENGTH_AT: usize = 8;
/// Position of `partition_leader_epoch`; `batch_length` counts from here.
pub const LEADER_EPOCH_AT: usize = 12;
/// Position of `magic`, the same in every version of the format.
pub const MAGIC_AT: usize = 16;
/// Position of the CRC-32C.
pub const CRC_AT: usize = 17;
/// Position of `attributes`; the CRC covers everything from here to the end.
pub const ATTRIBUTES_AT: usize = 21;
/// Position of `last_offset_delta`.
pub const LAST_OFFSET_DELTA_AT: usize = 23;
/// Position of `base_timestamp`.
pub const BASE_TIMESTAMP_AT: usize = 27;
/// Position of `max_timestamp`.
pub const MAX_TIMESTAMP_AT: usize = 35;
/// Position of `producer_id`.
pub const PRODUCER_ID_AT: usize = 43;
/// Position of `producer_epoch`.
pub const PRODUCER_EPOCH_AT: usize = 51;
/// Position of `base_sequence`.
pub const BASE_SEQUENCE_AT: usize = 53;
/// Position of `record_count`.
pub const RECORD_COUNT_AT: usize = 57;
/// Length of the header; the records start here.
pub const HEADER_BYTES: usize = 61;
/// The bytes that `batch_length` excludes: the base offset and itself. Kafka: `LOG_OVERHEAD`.
pub(crate) const LOG_OVERHEAD_BYTES: usize = 12;
/// The length of the prefix that the leader stamps outside the CRC: offset, unchanged length and
/// epoch.
pub const STAMP_BYTES: usize = 16;
/// The version of the format, and the only one that is read or written.
pub const MAGIC: i8 = 2;

/// The smallest `batch_length`, which is that of a header without records.
const BATCH_LENGTH_MIN: i32 = 49;
const _: () = assert!(HEADER_BYTES - LOG_OVERHEAD_BYTES == 49);

const ATTRIBUTE_CODEC: i16 = 0b0000_0111;
const ATTRIBUTE_LOG_APPEND_TIME: i16 = 0b0000_1000;
const ATTRIBUTE_TRANSACTIONAL: i16 = 0b0001_0000;
const ATTRIBUTE_CONTROL: i16 = 0b0010_0000;
const ATTRIBUTE_DELETE_HORIZON: i16 = 0b0100_0000;

/// The source of a batch's timestamps, stored in bit 3 of the attributes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum TimestampType {
    /// The producer set each record's timestamp.
    #[default]
    CreateTime,
    /// The leader set the timestamp, and `max_timestamp` applies to every record.
    LogAppendTime,
}

/// The reason that a batch header cannot be parsed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum BatchError {
    /// The input is shorter than a header.
    Short {
        /// The number of bytes available.
        bytes: usize,
    },
    /// `batch_length` is smaller than a header. Kafka: 2 CORRUPT_MESSAGE.
    Length {
        /// The length found in the header.
        batch_length: i32,
    },
    /// The format version is not 2. Kafka returns 87 INVALID_RECORD for versions 0 and 1 from
    /// Produce v3 on, and otherwise 2 CORRUPT_MESSAGE.
    Magic {
        /// The format version found in the header.
        magic: i8,
    },
}

impl std::fmt::Display for BatchError {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Short { bytes } => {
                write!(f, "{bytes} bytes are too few for a batch header of {HEADER_BYTES} bytes")
            }
            Self::Length { batch_length } => {
                write!(f, "batch length {batch_length} is less than {BATCH_LENGTH_MIN}")
            }
            Self::Magic { magic } => write!(f, "magic {magic} is not {MAGIC}"),
        }
    }
}

impl std::error::Error for BatchError {}

/// A decoded batch header. Its values have not been validated.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct BatchHeader {
    /// Offset of the first record, even if compaction removed it.
    pub base_offset: Offset,
    /// The length from byte 12 to the end of the batch. It is at least 49 in a parsed header.
    pub batch_length: i32,
    /// Epoch of the leader that appended the batch.
    pub leader_epoch: LeaderEpoch,
    /// CRC-32C over byte 21 to the end.
    pub crc: u32,
    /// The attribute bits, which the accessor methods decode.
    pub attributes: i16,
    /// The last record's offset minus `base_offset`. The same delta applies to sequence numbers.
    pub last_offset_delta: i32,
    /// The first record's timestamp in milliseconds, or the delete horizon if that flag is set.
    pub base_timestamp: i64,
    /// The largest record timestamp in milliseconds, or -1 if the records have none.
    pub max_timestamp: i64,
    /// The ID of the idempotent producer, if any.
    pub producer_id: ProducerId,
    /// The producer epoch, or -1.
    pub producer_epoch: i16,
    /// The first record's sequence, or -1.
    pub base_sequence: i32,
    /// The number of records. After compaction it can be less than `last_offset_delta + 1`.
    pub record_count: i32,
}

impl BatchHeader {
    /// Decodes the header at the start of `bytes`, which may be shorter or longer than the batch.
    ///
    /// It checks only the length of `bytes`, the magic byte and that `batch_length >= 49`.
    #[inline(always)]
    #[expect(clippy::inline_always, reason = "most callers need only some of the fields")]
    pub fn parse(bytes: &[u8]) -> Result<Self, BatchError> {
        let Some(header) = bytes.first_chunk::<HEADER_BYTES>() else {
            return Err(BatchError::Short { bytes: bytes.len() });
        };

        let magic = i8::from_be_bytes(field::<MAGIC_AT, 1>(header));
        if magic != MAGIC {
            return Err(BatchError::Magic { magic });
        }
        let batch_length = i32::from_be_bytes(field::<BATCH_LENGTH_AT, 4>(header));
        if batch_length < BATCH_LENGTH_MIN {
            return Err(BatchError::Length { batch_length });
        }

        Ok(Self {
            base_offset: Offset(i64::from_be_bytes(field::<BASE_OFFSET_AT, 8>(header))),
            batch_length,
            leader_epoch: LeaderEpoch(i32::from_be_bytes(field::<LEADER_EPOCH_AT, 4>(header))),
            crc: u32::from_be_bytes(field::<CRC_AT, 4>(header)),
            attributes: i16::from_be_bytes(field::<ATTRIBUTES_AT, 2>(header)),
            last_offset_delta: i32::from_be_bytes(field::<LAST_OFFSET_DELTA_AT, 4>(header)),
            base_timestamp: i64::from_be_bytes(field::<BASE_TIMESTAMP_AT, 8>(header)),
            max_timestamp: i64::from_be_bytes(field::<MAX_TIMESTAMP_AT, 8>(header)),
            producer_id: ProducerId(i64::from_be_bytes(field::<PRODUCER_ID_AT, 8>(header))),
            producer_epoch: i16::from_be_bytes(field::<PRODUCER_EPOCH_AT, 2>(header)),
            base_sequence: i32::from_be_bytes(field::<BASE_SEQUENCE_AT, 4>(header)),
            record_count: i32::from_be_bytes(field::<RECORD_COUNT_AT, 4>(header)),
        })
    }

    /// Encodes the header in its 61-byte format.
    pub fn encode(&self) -> [u8; HEADER_BYTES] {
        let mut bytes = [0; HEADER_BYTES];
        put(&mut bytes, BASE_OFFSET_AT, self.base_offset.0.to_be_bytes());
        put(&mut bytes, BATCH_LENGTH_AT, self.batch_length.to_be_bytes());
        put(&mut bytes, LEADER_EPOCH_AT, self.leader_epoch.0.to_be_bytes());
        put(&mut bytes, MAGIC_AT, MAGIC.to_be_bytes());
        put(&mut bytes, CRC_AT, self.crc.to_be_bytes());
        put(&mut bytes, ATTRIBUTES_AT, self.attributes.to_be_bytes());
        put(&mut bytes, LAST_OFFSET_DELTA_AT, self.last_offset_delta.to_be_bytes());
        put(&mut bytes, BASE_TIMESTAMP_AT, self.base_timestamp.to_be_bytes());
        put(&mut bytes, MAX_TIMESTAMP_AT, self.max_timestamp.to_be_bytes());
        put(&mut bytes, PRODUCER_ID_AT, self.producer_id.0.to_be_bytes());
        put(&mut bytes, PRODUCER_EPOCH_AT, self.producer_epoch.to_be_bytes());
        put(&mut bytes, BASE_SEQUENCE_AT, self.base_sequence.to_be_bytes());
        put(&mut bytes, RECORD_COUNT_AT, self.record_count.to_be_bytes());
        bytes
    }

    /// Returns the length of the whole batch in bytes, including the header.
    #[inline]
    pub fn bytes_total(&self) -> usize {
        // Only a header that was not parsed can have a negative length.
        LOG_OVERHEAD_BYTES + usize::try_from(self.batch_length).unwrap_or(0)
    }

    /// Returns the stored length of the records in bytes, which may be compressed.
    pub(crate) fn records_bytes(&self) -> usize {
        self.bytes_total().saturating_sub(HEADER_BYTES)
    }

    /// Offset of the last record, inclusive, even if compaction removed it.
    pub const fn last_offset(&self) -> Offset {
        self.base_offset.plus(self.last_offset_delta as i64)
    }

    /// Returns the offset that follows this batch.
    pub const fn next_offset(&self) -> Offset {
        self.last_offset().next()
    }

    /// Returns the last record's sequence number, or -1 if it has none. Sequence numbers wrap from
    /// 2^31 - 1 to 0.
    pub const fn last_sequence(&self) -> i32 {
        if self.base_sequence < 0 {
            return -1;
        }
        // Both are non-negative in a valid batch: masking the sign bit is the modulus by 2^31.
        self.base_sequence.wrapping_add(self.last_offset_delta) & i32::MAX
    }

    /// Returns the compression codec, or its ID if it is unknown. Kafka's error code is 76 or 2.
    pub const fn codec(&self) -> Result<Codec, i16> {
        let id = self.attributes & ATTRIBUTE_CODEC;
        match Codec::from_id(id) {
            Some(codec) => Ok(codec),
            None => Err(id),
        }
    }

    /// Returns whether the producer or the leader set the timestamps.
    pub(crate) const fn timestamp_type(&self) -> TimestampType {
        if self.attributes & ATTRIBUTE_LOG_APPEND_TIME == 0 {
            TimestampType::CreateTime
        } else {
            TimestampType::LogAppendTime
        }
    }

    /// True if the batch belongs to a transaction.
    pub const fn is_transactional(&self) -> bool {
        self.attributes & ATTRIBUTE_TRANSACTIONAL != 0
    }

    /// True if the batch holds control records, which consumers do not return to applications.
    pub const fn is_control(&self) -> bool {
        self.attributes & ATTRIBUTE_CONTROL != 0
    }

    /// True if `base_timestamp` is the time after which compaction may remove tombstones and
    /// markers (KIP-534).
    pub const fn has_delete_horizon(&self) -> bool {
        self.attributes & ATTRIBUTE_DELETE_HORIZON != 0
    }

    /// Encodes a codec, a timestamp type and flags as attribute bits.
    pub const fn attributes_of(codec: Codec, timestamps: TimestampType, flags: BatchFlags) -> i16 {
        let mut attributes = codec.id();
        if matches!(timestamps, TimestampType::LogAppendTime) {
            attributes |= ATTRIBUTE_LOG_APPEND_TIME;
        }
        if flags.transactional {
            attributes |= ATTRIBUTE_TRANSACTIONAL;
        }
        if flags.control {
            attributes |= ATTRIBUTE_CONTROL;
        }
        if flags.delete_horizon {
            attributes |= ATTRIBUTE_DELETE_HORIZON;
        }
        attributes
    }
}

/// The boolean flags in a batch's attributes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct BatchFlags {
    /// Whether the batch belongs to a transaction.
    pub transactional: bool,
    /// Whether the batch holds control records.
    pub control: bool,
    /// Whether `base_timestamp` is a delete horizon.
    pub delete_horizon: bool,
}

/// A batch's timestamp type and largest timestamp.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Timestamps {
    /// The timestamp type, stored in bit 3 of the attributes.
    pub kind: TimestampType,
    /// The value of the header's `max_timestamp` field.
    pub max: WallMs,
}

/// The stamped prefix of a batch. It is written first, followed by the original batch from
/// [`Self::resume_at`] on.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct StampedHeader {
    bytes: [u8; HEADER_BYTES],
    length: usize,
    /// The header as it will be stored in the log.
    pub header: BatchHeader,
}

impl StampedHeader {
    /// Stamps the offset and epoch and keeps the timestamps. This replaces 16 bytes outside the
    /// CRC.
    #[inline]
    pub(crate) fn create_time(
        header: &BatchHeader,
        base_offset: Offset,
        epoch: LeaderEpoch,
    ) -> Self {
        let header = BatchHeader { base_offset, leader_epoch: epoch, ..*header };

        let mut bytes = [0; HEADER_BYTES];
        put(&mut bytes, BASE_OFFSET_AT, base_offset.0.to_be_bytes());
        put(&mut bytes, BATCH_LENGTH_AT, header.batch_length.to_be_bytes());
        put(&mut bytes, LEADER_EPOCH_AT, epoch.0.to_be_bytes());
        Self { bytes, length: STAMP_BYTES, header }
    }

    /// Stamps the offset, epoch and append time. This replaces 61 bytes and updates the CRC.
    ///
    /// `header` is the header as received, and its CRC must have been verified. The records are not
    /// read, because their contribution to the CRC does not change.
    pub(crate) fn log_append_time(
        header: &BatchHeader,
        base_offset: Offset,
        epoch: LeaderEpoch,
        appended: WallMs,
    ) -> Self {
        let times = Timestamps { kind: TimestampType::LogAppendTime, max: appended };
        Self::with_timestamps(header, base_offset, epoch, times)
    }

    /// Stamps the offset, epoch, timestamp type and largest timestamp. This replaces 61 bytes and
    /// updates the CRC, under the same conditions as [`Self::log_append_time`].
    pub(crate) fn with_timestamps(
        header: &BatchHeader,
        base_offset: Offset,
        epoch: LeaderEpoch,
        times: Timestamps,
    ) -> Self {
        let log_append_time = match times.kind {
            TimestampType::CreateTime => 0,
            TimestampType::LogAppendTime => ATTRIBUTE_LOG_APPEND_TIME,
        };

        let mut stamped = BatchHeader {
            base_offset,
            leader_epoch: epoch,
            attributes: header.attributes & !ATTRIBUTE_LOG_APPEND_TIME | log_append_time,
            max_timestamp: times.max.0,
            ..*header
        };
        stamped.update_crc_from(header);
        Self { bytes: stamped.encode(), length: HEADER_BYTES, header: stamped }
    }

    /// The bytes to write in place of the batch's first [`Self::resume_at`] bytes.
    pub fn as_slice(&self) -> &[u8] {
        self.bytes.get(..self.length).unwrap_or_default()
    }

    /// Returns the position from which the original batch is written unchanged: 16 or 61.
    pub const fn resume_at(&self) -> usize {
        self.length
    }
}

impl BatchHeader {
    /// Updates the CRC for this header replacing `old` in front of the same records.
    fn update_crc_from(&mut self, old: &Self) {
        let before = old.encode();
        let after = self.encode();
        self.crc = crc::replaced_prefix(
            old.crc,
            before.get(ATTRIBUTES_AT..).unwrap_or_default(),
            after.get(ATTRIBUTES_AT..).unwrap_or_default(),
            self.records_bytes() as u64,
        );
    }
}

/// Returns the `N` bytes at `AT`. Both are constants, so the bounds are checked at compile time.
fn field<const AT: usize, const N: usize>(header: &[u8; HEADER_BYTES]) -> [u8; N] {
    const { assert!(AT + N <= HEADER_BYTES) };
    let mut bytes = [0; N];
    bytes.copy_from_slice(&header[AT..AT + N]);
    bytes
}

fn put<const N: usize>(header: &mut [u8; HEADER_BYTES], at: usize, value: [u8; N]) {
    header[at..at + N].copy_from_slice(&value);
}

#[cfg(test)]
mod tests;
