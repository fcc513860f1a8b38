//! The reasons for rejecting a produced batch, with Kafka's error code for each.
//!
//! The broker maps these errors to codes in one place, following the documentation here.

use crate::batch::{BatchError, MAGIC};
use crate::compression::CompressionError;
use crate::ids::{Offset, ProducerId};
use crate::record::RecordError;

/// The maximum number of rejected records listed in a response, which could otherwise be larger
/// than the batch. Kafka lists all of them.
pub const REJECTIONS_MAX: usize = 1_000;

/// The reason that a record is rejected. The batch's error is 32 INVALID_TIMESTAMP if any reason
/// concerns a timestamp, and otherwise 87 INVALID_RECORD.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RejectionReason {
    /// The record has no key, but the topic is compacted.
    NoKey,
    /// The timestamp is outside the topic's window.
    Timestamp {
        /// The record's timestamp in milliseconds.
        timestamp: i64,
        /// The earliest allowed timestamp in milliseconds.
        earliest: i64,
        /// The latest allowed timestamp in milliseconds.
        latest: i64,
    },
    /// The client set the timestamp type LogAppendTime, which only the broker may set.
    LogAppendTime,
}

/// A rejected record, as listed in `record_errors` from Produce v8 on.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Rejection {
    /// The zero-based index of the record in its batch.
    pub index: i32,
    /// The reason that the record was rejected.
    pub reason: RejectionReason,
}

impl std::fmt::Display for RejectionReason {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::NoKey => f.write_str("a compacted topic needs a key in every record"),
            Self::Timestamp { timestamp, earliest, latest } => {
                let (side, limit) =
                    if timestamp > latest { ("after", latest) } else { ("before", earliest) };
                let seconds = timestamp.abs_diff(*limit).div_ceil(1_000);
                write!(
                    f,
                    "timestamp {timestamp} is {seconds} s {side} the limit that \
                     message.timestamp.{side}.max.ms sets"
                )
            }
            Self::LogAppendTime => {
                f.write_str("a producer may not set the timestamp type LogAppendTime")
            }
        }
    }
}

/// Why a batch is refused, with Kafka's error code for each.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ProduceError {
    /// The data holds no complete batch. 87 INVALID_RECORD.
    Empty,
    /// The data holds more than one batch. 87 INVALID_RECORD.
    ManyBatches,
    /// The batch has a format older than version 2. 87 INVALID_RECORD.
    OldMagic {
        /// The format version, 0 or 1.
        magic: i8,
    },
    /// The data has an unknown magic or an impossible length. 2 CORRUPT_MESSAGE.
    Corrupt(BatchError),
    /// The batch uses zstd with a Produce version that predates it. 76
    /// UNSUPPORTED_COMPRESSION_TYPE.
    ZstdTooEarly {
        /// The request's version.
        produce_version: i16,
    },
    /// The batch's base offset is not 0. 87 INVALID_RECORD.
    BaseOffset {
        /// The base offset in the header.
        base_offset: Offset,
    },
    /// The batch exceeds the topic's limit, as received or after recompression. 10
    /// MESSAGE_TOO_LARGE.
    TooLarge {
        /// The size of the batch in bytes.
        bytes: usize,
        /// The topic's `max.message.bytes`.
        bytes_max: usize,
    },
    /// A record in a compressed batch exceeds the topic's limit. 87 INVALID_RECORD.
    RecordTooLarge {
        /// The zero-based index of the record in its batch.
        index: i32,
        /// The size of the record in bytes.
        bytes: usize,
        /// The topic's `max.decompressed.message.bytes`.
        bytes_max: usize,
    },
    /// The CRC does not match the data. 2 CORRUPT_MESSAGE.
    Crc {
        /// The CRC in the header.
        stored: u32,
        /// The CRC computed from the data.
        computed: u32,
    },
    /// The codec is unknown. Kafka fails internally and returns -1 UNKNOWN_SERVER_ERROR, although
    /// 76 UNSUPPORTED_COMPRESSION_TYPE describes the error.
    UnknownCodec {
        /// The codec ID, from 5 to 7.
        id: i16,
    },
    /// The last offset lies before the first. 87 INVALID_RECORD.
    OffsetRange {
        /// The last offset delta in the header.
        last_offset_delta: i32,
    },
    /// The record count is zero or negative. 87 INVALID_RECORD.
    RecordCount {
        /// The record count in the header.
        record_count: i32,
    },
    /// The offset range does not match the record count. 87 INVALID_RECORD.
    CountMismatch {
        /// The last offset delta in the header.
        last_offset_delta: i32,
        /// The record count in the header.
        record_count: i32,
    },
    /// A client may not write control records. 87 INVALID_RECORD.
    Control,
    /// The batch has a producer ID but no sequence number. 87 INVALID_RECORD.
    Sequence {
        /// The producer ID in the header.
        producer_id: ProducerId,
        /// The base sequence in the header.
        base_sequence: i32,
    },
    /// The records cannot be decompressed. The code is 87 INVALID_RECORD, where Kafka returns -1
    /// unless the data ends early. [`CompressionError::TooLarge`] is 10 MESSAGE_TOO_LARGE, and
    /// `Unsupported` is 76.
    Compression(CompressionError),
    /// The records are malformed or do not match the header. 87 INVALID_RECORD.
    Body(RecordError),
    /// Some records are invalid, so the whole batch is rejected. 32 INVALID_TIMESTAMP if any
    /// rejection concerns a timestamp, and otherwise 87 INVALID_RECORD.
    Rejected {
        /// The first rejected records, at most [`REJECTIONS_MAX`].
        rejections: Vec<Rejection>,
        /// The total number of rejected records.
        count: usize,
        /// Whether any rejection, listed or not, concerns a timestamp.
        is_about_time: bool,
    },
}

impl ProduceError {
    /// Returns whether Kafka's log layer detects this error, in which case the response includes
    /// the log start offset. Kafka detects the others earlier, or during its size check.
    pub const fn includes_log_start_offset(&self) -> bool {
        match self {
            Self::Empty
            | Self::ManyBatches
            | Self::OldMagic { .. }
            | Self::Corrupt(_)
            | Self::ZstdTooEarly { .. }
            | Self::TooLarge { .. }
            | Self::Crc { .. } => false,
            Self::BaseOffset { .. }
            | Self::UnknownCodec { .. }
            | Self::OffsetRange { .. }
            | Self::RecordCount { .. }
            | Self::CountMismatch { .. }
            | Self::Control
            | Self::Sequence { .. }
            | Self::Compression(_)
            | Self::Body(_)
            | Self::RecordTooLarge { .. }
            | Self::Rejected { .. } => true,
        }
    }
}

impl std::fmt::Display for ProduceError {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Empty => f.write_str("the request has no complete record batch"),
            Self::ManyBatches => {
                f.write_str("the request has more than one record batch for the partition")
            }
            Self::OldMagic { magic } => write!(
                f,
                "message format {magic} is not supported; only format {MAGIC} is accepted"
            ),
            Self::Corrupt(error) => error.fmt(f),
            Self::ZstdTooEarly { produce_version } => {
                write!(f, "zstd is not supported in Produce version {produce_version}")
            }
            Self::BaseOffset { base_offset } => {
                write!(f, "the base offset is {base_offset}, not 0")
            }
            Self::TooLarge { bytes, bytes_max } => {
                write!(
                    f,
                    "the batch of {bytes} bytes exceeds the topic's limit of {bytes_max} bytes"
                )
            }
            Self::RecordTooLarge { index, bytes, bytes_max } => {
                write!(
                    f,
                    "record {index} of {bytes} bytes exceeds the topic's limit of {bytes_max} \
                     bytes"
                )
            }
            Self::Crc { stored, computed } => {
                write!(f, "stored CRC {stored:#010x}, computed {computed:#010x}")
            }
            Self::UnknownCodec { id } => write!(f, "unknown compression codec {id}"),
            Self::OffsetRange { last_offset_delta } => {
                write!(f, "the last offset delta {last_offset_delta} is negative")
            }
            Self::RecordCount { record_count } => {
                write!(f, "the record count {record_count} is not positive")
            }
            Self::CountMismatch { last_offset_delta, record_count } => {
                write!(
                    f,
                    "the last offset delta {last_offset_delta} does not match the record count \
                     {record_count}"
                )
            }
            Self::Control => f.write_str("clients may not write control records"),
            Self::Sequence { producer_id, base_sequence } => {
                write!(
                    f,
                    "the base sequence {base_sequence} is invalid for producer id {producer_id}"
                )
            }
            Self::Compression(error) => error.fmt(f),
            Self::Body(error) => error.fmt(f),
            Self::Rejected { rejections, count, .. } => {
                write!(f, "{count} records were rejected")?;
                for rejection in rejections.iter().take(3) {
                    write!(f, "; record {}: {}", rejection.index, rejection.reason)?;
                }
                Ok(())
            }
        }
    }
}

impl std::error::Error for ProduceError {}
