//! Decompresses a stored batch and yields its records with absolute offsets and timestamps.
//!
//! Timestamp lookups, compaction, the recovery of transaction markers and the tools use it.

use std::borrow::Cow;

use millrace_wire::WireError;

use crate::batch::walk::BatchView;
use crate::batch::{BatchHeader, TimestampType};
use crate::compression::{self, Codec, CompressionError};
use crate::ids::Offset;
use crate::legacy::{self, UnpackError};
use crate::record::{Record, RecordError, RecordIter};

/// The reason that a batch's records cannot be decoded.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum OpenError {
    /// The attributes name an unknown codec.
    UnknownCodec {
        /// The codec ID, from 5 to 7.
        id: i16,
    },
    /// The records cannot be decompressed.
    Compression(CompressionError),
    /// The records are malformed or do not match the header.
    Body(RecordError),
    /// A control record is malformed.
    Control(WireError),
    /// A legacy message of format 0 or 1 is malformed.
    Message(WireError),
    /// The offsets in a legacy wrapper message are 2^31 or more apart.
    Offsets,
}

impl std::fmt::Display for OpenError {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::UnknownCodec { id } => write!(f, "unknown compression codec {id}"),
            Self::Compression(error) => error.fmt(f),
            Self::Body(error) => error.fmt(f),
            Self::Control(error) | Self::Message(error) => error.fmt(f),
            Self::Offsets => {
                write!(f, "the offsets of a legacy message set are 2^31 or more apart")
            }
        }
    }
}

impl std::error::Error for OpenError {}

impl From<CompressionError> for OpenError {
    fn from(error: CompressionError) -> Self {
        Self::Compression(error)
    }
}

impl From<RecordError> for OpenError {
    fn from(error: RecordError) -> Self {
        Self::Body(error)
    }
}

impl From<UnpackError> for OpenError {
    fn from(error: UnpackError) -> Self {
        match error {
            UnpackError::Codec(id) => Self::UnknownCodec { id },
            UnpackError::Compression(error) => Self::Compression(error),
            UnpackError::Wire(error) => Self::Message(error),
            UnpackError::Offset => Self::Offsets,
        }
    }
}

/// A record with its absolute offset and timestamp.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LogRecord<'a> {
    /// The record's offset in the partition.
    pub offset: Offset,
    /// The timestamp that consumers see, in milliseconds, or -1 if there is none.
    pub timestamp: i64,
    /// The record's key, value and headers.
    pub record: Record<'a>,
}

/// A batch whose records are decompressed and can be iterated.
#[derive(Clone, Debug)]
pub struct OpenBatch<'a> {
    /// The batch's header.
    pub header: BatchHeader,
    body: Cow<'a, [u8]>,
}

impl<'a> OpenBatch<'a> {
    /// Decompresses a batch, or borrows its records if they are not compressed.
    ///
    /// - `limit_bytes` is the maximum decompressed size.
    /// - A legacy message of format 0 or 1 is converted to an equivalent batch.
    pub fn open(view: &BatchView<'a>, limit_bytes: usize) -> Result<Self, OpenError> {
        if legacy::is_message(view.bytes) {
            let (header, body) = legacy::unpack(&view.header, view.bytes, limit_bytes)?;
            return Ok(Self { header, body: Cow::Owned(body) });
        }

        let codec = view.header.codec().map_err(|id| OpenError::UnknownCodec { id })?;
        let body = match codec {
            Codec::None => Cow::Borrowed(view.records()),
            Codec::Gzip | Codec::Snappy | Codec::Lz4 | Codec::Zstd => {
                Cow::Owned(compression::decompress(codec, view.records(), limit_bytes)?)
            }
        };
        Ok(Self { header: view.header, body })
    }

    /// Returns the uncompressed record bytes.
    pub fn body(&self) -> &[u8] {
        &self.body
    }

    /// Iterates over the records in order. Iteration ends after an error.
    pub fn records(&self) -> impl Iterator<Item = Result<LogRecord<'_>, RecordError>> {
        let header = self.header;
        RecordIter::new(&self.body, header.record_count).map(move |record| {
            let record = record?;
            Ok(LogRecord {
                offset: header.base_offset.plus(record.offset_delta.into()),
                timestamp: timestamp_of(&header, &record),
                record,
            })
        })
    }
}

/// Returns the timestamp that consumers see for a record. The sum wraps, as in Kafka.
pub(crate) fn timestamp_of(header: &BatchHeader, record: &Record<'_>) -> i64 {
    match header.timestamp_type() {
        TimestampType::CreateTime => header.base_timestamp.wrapping_add(record.timestamp_delta),
        TimestampType::LogAppendTime => header.max_timestamp,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::builder::{BatchBuilder, BatchSpec};
    use bytes::Bytes;

    fn batch(codec: Codec, timestamp_type: TimestampType) -> Bytes {
        let mut builder = BatchBuilder::new(BatchSpec {
            base_offset: Offset(100),
            codec,
            timestamp_type,
            ..BatchSpec::default()
        });
        for timestamp in [1000, 990, 1020, 1020, 1010] {
            builder.append(timestamp, None, Some(b"value"), &[]);
        }
        builder.build().expect("the build has all codecs")
    }

    #[test]
    fn records_have_their_own_offsets_and_timestamps() {
        for codec in [Codec::None, Codec::Zstd] {
            let bytes = batch(codec, TimestampType::CreateTime);
            let view = BatchView::first(&bytes).expect("batch");
            let open = OpenBatch::open(&view, 1 << 20).expect("opens");

            let records = open.records().map(|record| record.expect("readable"));
            let found: Vec<_> = records.map(|record| (record.offset.0, record.timestamp)).collect();
            assert_eq!(found, [(100, 1000), (101, 990), (102, 1020), (103, 1020), (104, 1010)]);
        }
    }

    #[test]
    fn with_log_append_time_all_records_have_the_batchs_timestamp() {
        let bytes = batch(Codec::None, TimestampType::LogAppendTime);
        let open = OpenBatch::open(&BatchView::first(&bytes).expect("batch"), 0).expect("opens");
        assert!(open.records().all(|record| record.expect("readable").timestamp == 1020));
    }
}
