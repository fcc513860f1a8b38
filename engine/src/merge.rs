//! Merges the small batches of many producers into one ordinary batch, which is compressed once.
//!
//! Only a record's offset delta and timestamp delta are rewritten. This module decides what can
//! share a batch, and the partition's leader decides how long to wait for it.

use bytes::Bytes;
use millrace_io::WallMs;

use crate::batch::{ATTRIBUTES_AT, BatchHeader, HEADER_BYTES, TimestampType};
use crate::builder::{BatchBuilder, BatchSpec, NO_TIMESTAMP};
use crate::compression::{self, Codec, CompressionError, Level};
use crate::crc;
use crate::ids::Offset;
use crate::validate::{
    Effort, PRODUCE_VERSION_ZSTD, ProducerRules, TimestampPlan, ValidatedBatch, ValidationRules,
    accept_timestamps, check_client_header, target_of,
};

/// A batch with more bytes of uncompressed records compresses well alone. A full batch of the Java
/// producer, which has 16 KiB by default, is above this.
pub const SMALL_BYTES_MAX: usize = 12 << 10;
/// A codec gains little on this many bytes of records, and would keep their segment from compressing.
pub const TINY_BYTES_MAX: usize = 1 << 10;

/// The most bytes of uncompressed records in a merged batch, which a consumer decompresses whole.
pub const MERGED_BYTES_MAX: usize = 128 << 10;

/// A record's timestamp delta can grow by four bytes, its offset delta by two, and its length by one.
const RECORD_GROWTH_MAX: usize = 7;
/// This exceeds the batch header together with the fixed overhead of any codec.
const OVERHEAD_BYTES: usize = 256;

/// How a merged batch is stored. Batches are merged only if they agree on it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Format {
    codec: Codec,
    level: Level,
    timestamps: TimestampPlan,
    body_bytes_max: usize,
    skips_codec_if_tiny: bool,
}

/// A valid batch that may be merged with others.
#[derive(Clone, Debug)]
pub struct SmallBatch {
    /// The header as it was received.
    pub header: BatchHeader,
    received: Bytes,
    /// The records, if they were received compressed.
    decompressed: Option<Vec<u8>>,
    earliest: i64,
    latest: i64,
    format: Format,
}

impl SmallBatch {
    /// Checks every record of one partition's data in a Produce request.
    ///
    /// Returns `None` if the batch is large, idempotent, transactional, unusual or invalid. It is
    /// then left to [`crate::validate()`], so merging changes no error.
    pub fn validate(
        records: &Bytes,
        produce_version: i16,
        rules: &ValidationRules,
        now: WallMs,
        effort: &mut Effort,
    ) -> Option<Self> {
        let header = BatchHeader::parse(records).ok()?;
        let codec = header.codec().ok()?;
        let is_candidate = records.len() <= rules.message_bytes_max.min(HEADER_BYTES + SMALL_BYTES_MAX)
            && header.bytes_total() == records.len()
            && !header.producer_id.is_some()
            // No flag is set.
            && header.attributes == codec.id()
            && header.base_offset == Offset(0)
            && (codec != Codec::Zstd || produce_version >= PRODUCE_VERSION_ZSTD)
            && check_client_header(&header).is_ok()
            && crc::crc32c(&records[ATTRIBUTES_AT..]) == header.crc;
        if !is_candidate {
            return None;
        }

        let stored = &records[HEADER_BYTES..];
        let mut decompressed = None;
        if codec != Codec::None {
            let body =
                compression::with_decompressed(codec, stored, SMALL_BYTES_MAX, <[u8]>::to_vec)
                    .ok()?;
            effort.add_decompression(codec, body.len());
            decompressed = Some(body);
        }
        let body = decompressed.as_deref().unwrap_or(stored);
        let (earliest, latest) = accept_timestamps(&header, body, rules, now)?;

        // Snappy expands incompressible data the most, by at most a sixth.
        let stored_bytes_max = rules.message_bytes_max.saturating_sub(OVERHEAD_BYTES) / 7 * 6;
        let target = target_of(&header, codec, rules);
        let format = Format {
            codec: target.codec,
            level: target.level,
            timestamps: match rules.timestamp_type {
                TimestampType::CreateTime => TimestampPlan::Keep,
                TimestampType::LogAppendTime => TimestampPlan::LogAppendTime,
            },
            body_bytes_max: MERGED_BYTES_MAX.min(stored_bytes_max).min(rules.record_bytes_max),
            skips_codec_if_tiny: false,
        };

        let batch =
            Self { header, received: records.clone(), decompressed, earliest, latest, format };
        batch.fits(0, header.base_timestamp).then_some(batch)
    }

    /// Stores the records without a codec, unless their merged batch exceeds [`TINY_BYTES_MAX`].
    pub const fn skip_codec_if_tiny(&mut self) {
        self.format.skips_codec_if_tiny = true;
    }

    /// Returns the uncompressed records.
    pub fn body(&self) -> &[u8] {
        self.decompressed.as_deref().unwrap_or(&self.received[HEADER_BYTES..])
    }

    /// Returns the batch as it was received, if it could be stored like that.
    pub fn unchanged(&self) -> Option<ValidatedBatch> {
        let is_storable = self.header.codec() == Ok(self.format.codec_for(self.body().len()))
            && self.header.max_timestamp == self.latest.max(NO_TIMESTAMP);
        is_storable.then(|| self.format.wrap(self.received.clone()))
    }

    /// Returns whether the records can follow `used_bytes` in a batch with this base timestamp.
    fn fits(&self, used_bytes: usize, base_timestamp: i64) -> bool {
        let growth_max = self.header.record_count as usize * RECORD_GROWTH_MAX;
        used_bytes + self.body().len() + growth_max <= self.format.body_bytes_max
            && is_portable(base_timestamp, self.earliest)
            && is_portable(base_timestamp, self.latest)
    }
}

/// Returns whether every client restores a timestamp from its delta. A client may hold the delta in
/// 32 bits, or recognize the absence of a timestamp only in the base.
fn is_portable(base: i64, timestamp: i64) -> bool {
    timestamp == base || (base >= 0 && timestamp >= 0 && i32::try_from(timestamp - base).is_ok())
}

impl Format {
    const fn codec_for(&self, body_bytes: usize) -> Codec {
        if self.skips_codec_if_tiny && body_bytes <= TINY_BYTES_MAX {
            Codec::None
        } else {
            self.codec
        }
    }

    fn wrap(&self, bytes: Bytes) -> ValidatedBatch {
        ValidatedBatch {
            timestamps: self.timestamps,
            ..ValidatedBatch::trusted(bytes, ProducerRules::Sequenced)
        }
    }
}

/// The records of several small batches, in the order in which they were added.
#[derive(Debug)]
pub struct MergedBatch {
    builder: BatchBuilder,
    base_timestamp: i64,
    format: Format,
}

impl MergedBatch {
    /// Creates an empty batch that accepts `first`.
    pub fn for_batch(first: &SmallBatch) -> Self {
        let format = first.format;
        let base_timestamp = first.header.base_timestamp;
        let spec = BatchSpec {
            codec: format.codec,
            base_timestamp: Some(base_timestamp),
            ..BatchSpec::default()
        };
        Self { builder: BatchBuilder::new(spec), base_timestamp, format }
    }

    /// Returns whether [`Self::push`] may be called.
    pub fn accepts(&self, batch: &SmallBatch) -> bool {
        batch.format == self.format && batch.fits(self.body_bytes(), self.base_timestamp)
    }

    /// Adds the records of an accepted batch, and returns the offset delta of its first one.
    pub fn push(&mut self, batch: &SmallBatch) -> i32 {
        debug_assert!(self.accepts(batch));
        let offset_delta = self.builder.record_count();
        self.builder
            .append_encoded(batch.header.base_timestamp, batch.body())
            .expect("the records were validated");
        offset_delta
    }

    /// Returns the size of the uncompressed records.
    pub const fn body_bytes(&self) -> usize {
        self.builder.uncompressed_bytes() - HEADER_BYTES
    }

    /// Returns the compression level that the topic specifies.
    pub const fn level(&self) -> Level {
        self.format.level
    }

    /// Estimates the CPU time of [`Self::build`].
    pub const fn build_ns(&self, level: Level) -> usize {
        self.body_bytes() * Effort::compression_ns_per_byte(self.format.codec, level)
    }

    /// Compresses the records into a batch, which fits in the topic's `max.message.bytes`.
    pub fn build(&self, level: Level) -> Result<ValidatedBatch, CompressionError> {
        let codec = self.format.codec_for(self.body_bytes());
        Ok(self.format.wrap(self.builder.build_with(codec, level)?))
    }
}

#[cfg(test)]
mod tests;
