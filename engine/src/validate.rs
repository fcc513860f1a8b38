//! Validates a produced batch before the leader appends it.
//!
//! There are two levels. [`Strictness::Header`] checks the header, the CRC of the whole batch, the
//! counts and the header's timestamps, none of which requires decoding records.
//! [`Strictness::Full`] decodes and checks every record, as Kafka does.
//!
//! Both levels decode the records if the topic is compacted (every record needs a key), if it has
//! its own codec, if it limits the size of decompressed records, or if the header looks wrong, so
//! that the response can identify the bad records.
//!
//! The checks run in Kafka's order, so that a batch with two faults gets the same error:
//!
//! ```text
//! a complete batch ▸ magic ▸ zstd version ▸ no second batch ▸ base offset 0 ▸ size ▸ CRC ▸ codec
//!   ▸ offsets and count ▸ not a control batch ▸ sequence ▸ records (format, key, timestamp)
//!   ▸ size after recompression
//! ```
//!
//! [`crate::producer_state`] makes the checks that need partition state (duplicates and epochs).
//! This module allocates only to reject or rebuild a batch, and can run on any shard.

#![expect(clippy::inline_always, reason = "the header stays in registers on the common path")]

mod effort;
mod error;

use bytes::Bytes;
use millrace_io::WallMs;

use crate::batch::walk::BatchView;
use crate::batch::{
    ATTRIBUTES_AT, BatchError, BatchFlags, BatchHeader, HEADER_BYTES, LOG_OVERHEAD_BYTES, MAGIC,
    MAGIC_AT, StampedHeader, TimestampType, Timestamps,
};
use crate::builder::{BatchBuilder, BatchSpec, NO_TIMESTAMP, ProducerStamp};
use crate::compression::{self, Codec, Level};
use crate::crc;
use crate::ids::{LeaderEpoch, Offset};
use crate::open_batch::timestamp_of;
use crate::record::{Record, RecordIter, Summary};

pub use effort::Effort;
pub use error::{ProduceError, REJECTIONS_MAX, Rejection, RejectionReason};

/// The maximum decompressed size of a batch, about 100 times the default `max.message.bytes`. Kafka
/// decompresses as a stream and has no such limit.
pub const DECOMPRESSED_BYTES_MAX: usize = 128 << 20;

/// The maximum and default value of `max.decompressed.message.bytes`, which means no limit.
pub(crate) const RECORD_BYTES_UNLIMITED: usize = 2_147_483_639;

/// The first Produce version that supports zstd (KIP-110).
pub(crate) const PRODUCE_VERSION_ZSTD: i16 = 7;

/// The smallest `batch_length` of any format. A smaller value is corrupt regardless of the magic.
const BATCH_LENGTH_ANY_MIN: i32 = 14;

/// How thoroughly a batch is validated.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Strictness {
    /// Checks the header, the CRC and the counts.
    #[default]
    Header,
    /// Also checks every record, as Kafka does.
    Full,
}

/// `compression.type` of the topic.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum CompressionPolicy {
    /// `producer`: batches are stored as received.
    #[default]
    Producer,
    /// Any other value: a batch with a different codec is recompressed.
    Topic {
        /// The topic's codec; `Codec::None` for `uncompressed`.
        codec: Codec,
        /// The topic's compression level.
        level: Level,
    },
}

/// Whether the topic's `cleanup.policy` lists `compact`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Keys {
    /// Records may have a null key.
    #[default]
    Optional,
    /// The topic is compacted, so every record must have a key.
    Required,
}

/// The topic settings that apply to validation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ValidationRules {
    /// Whether to check only the header or every record.
    pub strictness: Strictness,
    /// `max.message.bytes`: the maximum size of a batch as stored.
    pub message_bytes_max: usize,
    /// `max.decompressed.message.bytes`: the maximum size of a record in a compressed batch,
    /// without its length prefix. Uncompressed records are limited only by
    /// [`Self::message_bytes_max`].
    pub record_bytes_max: usize,
    /// `message.timestamp.type`: whether the producer or the broker sets timestamps.
    pub timestamp_type: TimestampType,
    /// `message.timestamp.before.max.ms`: how far a timestamp may lie in the past.
    pub timestamp_before_max_ms: i64,
    /// `message.timestamp.after.max.ms`: how far a timestamp may lie in the future.
    pub timestamp_after_max_ms: i64,
    /// Whether every record must have a key.
    pub keys: Keys,
    /// `compression.type`: the codec in which batches are stored.
    pub compression: CompressionPolicy,
}

impl Default for ValidationRules {
    /// Kafka's defaults, except that only the header is checked. A broker takes its rules from the
    /// topic's configuration, where the default is [`Strictness::Full`].
    fn default() -> Self {
        Self {
            strictness: Strictness::Header,
            message_bytes_max: 1_048_588,
            record_bytes_max: RECORD_BYTES_UNLIMITED,
            timestamp_type: TimestampType::CreateTime,
            timestamp_before_max_ms: i64::MAX,
            timestamp_after_max_ms: 3_600_000,
            keys: Keys::Optional,
            compression: CompressionPolicy::Producer,
        }
    }
}

/// The sender of a batch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Origin {
    /// A client sent the batch in a Produce request.
    Client {
        /// The Produce version, which is at least 3.
        produce_version: i16,
    },
    /// A coordinator on this broker sent the batch. It may write control batches and needs no
    /// sequence numbers.
    Coordinator,
}

/// What stamping does to a batch's timestamps.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TimestampPlan {
    /// The timestamps are kept, and 16 bytes are stamped.
    Keep,
    /// The header's timestamp fields are corrected, and 61 bytes are stamped.
    Repair(Timestamps),
    /// The append time is set, and 61 bytes are stamped.
    LogAppendTime,
}

/// The producer state checks that the log applies to a batch.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum ProducerRules {
    /// The epoch and sequence number are checked. A marker may have the current epoch.
    #[default]
    Sequenced,
    /// Only the epoch is checked, because group coordinators start every batch at sequence 0.
    EpochOnly,
    /// The batch is a marker that bumps the epoch. If it has the current epoch, it must not end the
    /// open transaction, which is a later one. Source: KIP-890.
    EpochBump,
}

/// A batch that passed validation and may be appended.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ValidatedBatch {
    /// The header of [`Self::bytes`], before stamping.
    pub header: BatchHeader,
    /// The batch's bytes: a slice of the request frame, or a new buffer if it was recompressed.
    pub bytes: Bytes,
    /// What stamping does to the timestamps.
    pub timestamps: TimestampPlan,
    /// The producer state checks that apply to the batch.
    pub producer_rules: ProducerRules,
}

impl ValidatedBatch {
    /// Wraps a batch that is known to be valid, such as one that this process built.
    #[inline(always)]
    pub fn trusted(bytes: Bytes, producer_rules: ProducerRules) -> Self {
        let header = BatchHeader::parse(&bytes).expect("a valid batch has a header");
        Self { header, bytes, timestamps: TimestampPlan::Keep, producer_rules }
    }

    /// Returns the header that replaces the start of [`Self::bytes`] when it is written.
    ///
    /// `appended` is the append time, which is used if the topic uses LogAppendTime.
    #[inline]
    pub fn stamp(
        &self,
        base_offset: Offset,
        epoch: LeaderEpoch,
        appended: WallMs,
    ) -> StampedHeader {
        match self.timestamps {
            TimestampPlan::Keep => StampedHeader::create_time(&self.header, base_offset, epoch),
            TimestampPlan::Repair(times) => {
                StampedHeader::with_timestamps(&self.header, base_offset, epoch, times)
            }
            TimestampPlan::LogAppendTime => {
                StampedHeader::log_append_time(&self.header, base_offset, epoch, appended)
            }
        }
    }

    /// Returns the `log_append_time` of the Produce response, which is -1 with CreateTime.
    pub(crate) const fn log_append_time(&self, appended: WallMs) -> WallMs {
        match self.timestamps {
            TimestampPlan::Keep | TimestampPlan::Repair(_) => WallMs(NO_TIMESTAMP),
            TimestampPlan::LogAppendTime => appended,
        }
    }
}

/// Validates one partition's data in a Produce request.
///
/// - `records` is that data. As in Kafka, a partial batch after a complete one is dropped.
/// - `now` is the wall-clock time against which timestamps are checked.
pub fn validate(
    records: &Bytes,
    origin: Origin,
    rules: &ValidationRules,
    now: WallMs,
) -> Result<ValidatedBatch, ProduceError> {
    validate_within(records, origin, rules, now, &mut Effort::unlimited(DECOMPRESSED_BYTES_MAX))
}

/// Like [`validate`], but limits and counts the work of the codecs. See [`Effort::is_exceeded_by`].
pub fn validate_within(
    records: &Bytes,
    origin: Origin,
    rules: &ValidationRules,
    now: WallMs,
    effort: &mut Effort,
) -> Result<ValidatedBatch, ProduceError> {
    if is_ordinary(records, rules, now) {
        return Ok(ValidatedBatch::trusted(records.clone(), ProducerRules::Sequenced));
    }
    validate_in_order(records, origin, rules, now, effort)
}

/// Returns whether `records` is exactly one valid uncompressed batch that is stored unchanged,
/// under full validation. This is the common case, and it needs no error to be built.
#[inline(always)]
fn is_ordinary(records: &[u8], rules: &ValidationRules, now: WallMs) -> bool {
    let Ok(header) = BatchHeader::parse(records) else { return false };

    // Some clients leave the maximum timestamp unset. Checking for that here keeps their records
    // from being read twice.
    rules.strictness == Strictness::Full
        && rules.timestamp_type == TimestampType::CreateTime
        && matches!(rules.compression, CompressionPolicy::Producer)
        && matches!(header.codec(), Ok(Codec::None))
        && header.max_timestamp >= header.base_timestamp
        && header.base_offset == Offset(0)
        && header.bytes_total() == records.len()
        && records.len() <= rules.message_bytes_max
        && check_client_header(&header).is_ok()
        && crc::crc32c(&records[ATTRIBUTES_AT..]) == header.crc
        && accept_records(&header, &records[HEADER_BYTES..], rules, now)
            .is_some_and(|checked| checked.max_timestamp.0 == header.max_timestamp)
}

/// Validates any batch, and returns the error that Kafka finds first.
#[inline(never)]
fn validate_in_order(
    records: &Bytes,
    origin: Origin,
    rules: &ValidationRules,
    now: WallMs,
    effort: &mut Effort,
) -> Result<ValidatedBatch, ProduceError> {
    let view = single_batch(records, origin)?;
    let header = view.header;
    if matches!(origin, Origin::Client { .. }) && header.base_offset != Offset(0) {
        return Err(ProduceError::BaseOffset { base_offset: header.base_offset });
    }
    check_size(view.bytes.len(), rules)?;

    let computed = view.crc_computed();
    if computed != header.crc {
        return Err(ProduceError::Crc { stored: header.crc, computed });
    }

    let codec = header.codec().map_err(|id| ProduceError::UnknownCodec { id })?;
    if matches!(origin, Origin::Client { .. }) {
        check_client_header(&header)?;
    }

    let target = target_of(&header, codec, rules);
    let must_decode = rules.strictness == Strictness::Full
        || rules.keys == Keys::Required
        || target.codec != codec
        || (codec != Codec::None && rules.record_bytes_max < RECORD_BYTES_UNLIMITED)
        || has_suspect_timestamps(&header, rules, now);
    if !must_decode {
        return Ok(ValidatedBatch {
            header,
            bytes: records.slice(..view.bytes.len()),
            timestamps: match rules.timestamp_type {
                TimestampType::CreateTime => TimestampPlan::Keep,
                TimestampType::LogAppendTime => TimestampPlan::LogAppendTime,
            },
            producer_rules: ProducerRules::Sequenced,
        });
    }

    if codec == Codec::None {
        return validate_records(records, &view, view.records(), target, rules, now, effort);
    }

    let limit_bytes = effort.decompressed_bytes_max(codec);
    let validated = compression::with_decompressed(codec, view.records(), limit_bytes, |body| {
        effort.add_decompression(codec, body.len());
        validate_records(records, &view, body, target, rules, now, effort)
    });
    validated.map_err(|error| {
        // The decoder may have failed at its last byte.
        effort.add_decompression(codec, limit_bytes);
        ProduceError::Compression(error)
    })?
}

/// Returns the batch in `records`, which must hold exactly one.
fn single_batch(records: &Bytes, origin: Origin) -> Result<BatchView<'_>, ProduceError> {
    let Some(length) = next_batch_bytes(records)? else { return Err(ProduceError::Empty) };
    let magic = i8::from_be_bytes([records[MAGIC_AT]]);
    if magic != MAGIC {
        return Err(ProduceError::OldMagic { magic });
    }

    // This fails for a length that is valid in an older format but shorter than a v2 header.
    let view = BatchView::first(&records[..length]).map_err(ProduceError::Corrupt);
    // That error is returned last, so that the checks below take precedence.
    if let (Ok(view), Origin::Client { produce_version }) = (&view, origin)
        && produce_version < PRODUCE_VERSION_ZSTD
        && view.header.codec() == Ok(Codec::Zstd)
    {
        return Err(ProduceError::ZstdTooEarly { produce_version });
    }

    if next_batch_bytes(&records[length..])?.is_some() {
        return Err(ProduceError::ManyBatches);
    }
    view
}

/// Returns the length of the batch of any format at the start of `bytes`, or `None` if it is
/// truncated.
#[inline]
fn next_batch_bytes(bytes: &[u8]) -> Result<Option<usize>, ProduceError> {
    let Some(prefix) = bytes.first_chunk::<LOG_OVERHEAD_BYTES>() else { return Ok(None) };
    // The prefix has the base offset and then the length.
    let [.., a, b, c, d] = *prefix;
    let batch_length = i32::from_be_bytes([a, b, c, d]);
    let length = usize::try_from(batch_length).unwrap_or(0);
    if batch_length < BATCH_LENGTH_ANY_MIN {
        return Err(ProduceError::Corrupt(BatchError::Length { batch_length }));
    }

    let Some(magic) = bytes.get(MAGIC_AT) else { return Ok(None) };
    let magic = i8::from_be_bytes([*magic]);
    if !(0..=MAGIC).contains(&magic) {
        return Err(ProduceError::Corrupt(BatchError::Magic { magic }));
    }

    let total = LOG_OVERHEAD_BYTES + length;
    Ok((total <= bytes.len()).then_some(total))
}

fn check_size(bytes: usize, rules: &ValidationRules) -> Result<(), ProduceError> {
    let bytes_max = rules.message_bytes_max;
    if bytes > bytes_max { Err(ProduceError::TooLarge { bytes, bytes_max }) } else { Ok(()) }
}

#[inline(always)]
pub(crate) fn check_client_header(header: &BatchHeader) -> Result<(), ProduceError> {
    let BatchHeader { last_offset_delta, record_count, producer_id, base_sequence, .. } = *header;
    if last_offset_delta < 0 {
        return Err(ProduceError::OffsetRange { last_offset_delta });
    }
    if record_count <= 0 {
        return Err(ProduceError::RecordCount { record_count });
    }
    if i64::from(last_offset_delta) + 1 != i64::from(record_count) {
        return Err(ProduceError::CountMismatch { last_offset_delta, record_count });
    }
    if header.is_control() {
        return Err(ProduceError::Control);
    }
    if producer_id.is_some() && base_sequence < 0 {
        return Err(ProduceError::Sequence { producer_id, base_sequence });
    }
    Ok(())
}

/// The compression with which a batch is stored.
#[derive(Clone, Copy)]
pub(crate) struct TargetCompression {
    pub(crate) codec: Codec,
    pub(crate) level: Level,
}

/// Returns the codec in which to store the batch. Uncompressed control batches stay uncompressed.
pub(crate) fn target_of(
    header: &BatchHeader,
    codec: Codec,
    rules: &ValidationRules,
) -> TargetCompression {
    match rules.compression {
        CompressionPolicy::Topic { codec: target, level }
            if !(codec == Codec::None && header.is_control()) =>
        {
            TargetCompression { codec: target, level }
        }
        CompressionPolicy::Topic { .. } | CompressionPolicy::Producer => {
            TargetCompression { codec, level: None }
        }
    }
}

/// Returns whether the header's timestamp fields look invalid, so the records must be checked.
fn has_suspect_timestamps(header: &BatchHeader, rules: &ValidationRules, now: WallMs) -> bool {
    if header.timestamp_type() == TimestampType::LogAppendTime {
        return true;
    }
    rules.timestamp_type == TimestampType::CreateTime
        && (is_outside(header.max_timestamp, rules, now)
            || is_outside(header.base_timestamp, rules, now))
}

/// True if the timestamp is outside the topic's window. The differences wrap as Kafka's do.
fn is_outside(timestamp: i64, rules: &ValidationRules, now: WallMs) -> bool {
    if timestamp == NO_TIMESTAMP {
        return false;
    }
    let age = now.0.wrapping_sub(timestamp);
    age > rules.timestamp_before_max_ms || age.wrapping_neg() > rules.timestamp_after_max_ms
}

/// Checks every record, and rebuilds the batch if the topic's codec or its offsets require it.
/// `view` is the batch at the start of `records`, and `body` has its decompressed records.
fn validate_records(
    records: &Bytes,
    view: &BatchView<'_>,
    body: &[u8],
    target: TargetCompression,
    rules: &ValidationRules,
    now: WallMs,
    effort: &mut Effort,
) -> Result<ValidatedBatch, ProduceError> {
    let header = view.header;
    let checked = match accept_records(&header, body, rules, now) {
        Some(checked) => checked,
        None => check_records(&header, body, rules, now)?,
    };

    let timestamps = match rules.timestamp_type {
        TimestampType::LogAppendTime => TimestampPlan::LogAppendTime,
        TimestampType::CreateTime => {
            let is_correct = header.timestamp_type() == TimestampType::CreateTime
                && header.max_timestamp == checked.max_timestamp.0;
            let times = Timestamps { kind: TimestampType::CreateTime, max: checked.max_timestamp };
            if is_correct { TimestampPlan::Keep } else { TimestampPlan::Repair(times) }
        }
    };

    // Kafka renumbers the offsets in a compressed batch that has gaps, and never checks those of an
    // uncompressed batch.
    let keeps_offsets = target.codec == Codec::None || checked.offsets == InnerOffsets::Consecutive;
    if header.codec() == Ok(target.codec) && keeps_offsets {
        let bytes = records.slice(..view.bytes.len());
        let producer_rules = ProducerRules::Sequenced;
        return Ok(ValidatedBatch { header, bytes, timestamps, producer_rules });
    }

    effort.add_compression(target.codec, target.level, body.len())?;
    let bytes = rebuild(&header, body, target)?;
    check_size(bytes.len(), rules)?;
    let header = BatchHeader::parse(&bytes).map_err(ProduceError::Corrupt)?;

    let timestamps = match timestamps {
        // The new header was computed from the records, so it is correct.
        TimestampPlan::Keep => TimestampPlan::Keep,
        TimestampPlan::Repair(_) if header.max_timestamp == checked.max_timestamp.0 => {
            TimestampPlan::Keep
        }
        plan @ (TimestampPlan::Repair(_) | TimestampPlan::LogAppendTime) => plan,
    };
    Ok(ValidatedBatch { header, bytes, timestamps, producer_rules: ProducerRules::Sequenced })
}

/// Whether the records' offset deltas count 0, 1, 2, …
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum InnerOffsets {
    Consecutive,
    Other,
}

/// The facts about a batch that were collected from its records.
#[derive(Debug, PartialEq, Eq)]
struct CheckedRecords {
    max_timestamp: WallMs,
    offsets: InnerOffsets,
}

/// Returns the result of [`check_records`] if a summary of the records shows that all are valid.
/// `None` is no rejection: it means that the records must be checked one by one.
#[inline(always)]
fn accept_records(
    header: &BatchHeader,
    body: &[u8],
    rules: &ValidationRules,
    now: WallMs,
) -> Option<CheckedRecords> {
    let (_, latest) = accept_timestamps(header, body, rules, now)?;
    Some(CheckedRecords {
        max_timestamp: WallMs(latest.max(NO_TIMESTAMP)),
        offsets: InnerOffsets::Consecutive,
    })
}

/// Like [`accept_records`], but returns a lower bound of the timestamps, and the latest one.
#[inline(always)]
pub(crate) fn accept_timestamps(
    header: &BatchHeader,
    body: &[u8],
    rules: &ValidationRules,
    now: WallMs,
) -> Option<(i64, i64)> {
    if header.timestamp_type() == TimestampType::LogAppendTime
        || (body.len() > rules.record_bytes_max && header.codec() != Ok(Codec::None))
    {
        return None;
    }

    let summary = Summary::of(body, header.record_count)?;
    let earliest = header.base_timestamp.checked_add(summary.timestamp_delta_min)?;
    let latest = header.base_timestamp.checked_add(summary.timestamp_delta_max)?;

    let is_in_window = rules.timestamp_type == TimestampType::LogAppendTime
        || (now.0.checked_sub(earliest)? <= rules.timestamp_before_max_ms
            && latest.checked_sub(now.0)? <= rules.timestamp_after_max_ms);
    let lacks_key = summary.has_null_key && rules.keys == Keys::Required;
    (is_in_window && !lacks_key).then_some((earliest, latest))
}

/// Checks the records one by one, so that the error can identify the invalid ones.
#[cold]
fn check_records(
    header: &BatchHeader,
    body: &[u8],
    rules: &ValidationRules,
    now: WallMs,
) -> Result<CheckedRecords, ProduceError> {
    let mut checked =
        CheckedRecords { max_timestamp: WallMs(NO_TIMESTAMP), offsets: InnerOffsets::Consecutive };
    let mut rejections = Vec::new();
    let mut count = 0_usize;
    let mut is_about_time = false;
    let is_compressed = header.codec() != Ok(Codec::None);

    let mut records = RecordIter::new(body, header.record_count);
    let mut index = -1;
    while let Some(record) = records.next() {
        index += 1;
        let record = record.map_err(ProduceError::Body)?;
        let bytes = records.record_bytes();
        let bytes_max = rules.record_bytes_max;
        if is_compressed && bytes > bytes_max {
            return Err(ProduceError::RecordTooLarge { index, bytes, bytes_max });
        }

        let timestamp = timestamp_of(header, &record);
        checked.max_timestamp = checked.max_timestamp.max(WallMs(timestamp));
        if record.offset_delta != index {
            checked.offsets = InnerOffsets::Other;
        }

        if let Some(reason) = rejection_of(header, &record, timestamp, rules, now) {
            count += 1;
            is_about_time |= reason != RejectionReason::NoKey;
            if rejections.len() < REJECTIONS_MAX {
                rejections.push(Rejection { index, reason });
            }
        }
    }

    if count > 0 {
        return Err(ProduceError::Rejected { rejections, count, is_about_time });
    }
    Ok(checked)
}

/// Returns why a record violates the topic's rules for keys or timestamps, if it does.
fn rejection_of(
    header: &BatchHeader,
    record: &Record<'_>,
    timestamp: i64,
    rules: &ValidationRules,
    now: WallMs,
) -> Option<RejectionReason> {
    if rules.keys == Keys::Required && record.key.is_none() {
        return Some(RejectionReason::NoKey);
    }
    if rules.timestamp_type == TimestampType::CreateTime && timestamp != NO_TIMESTAMP {
        return is_outside(timestamp, rules, now).then_some(RejectionReason::Timestamp {
            timestamp,
            earliest: now.0.saturating_sub(rules.timestamp_before_max_ms),
            latest: now.0.saturating_add(rules.timestamp_after_max_ms),
        });
    }
    (header.timestamp_type() == TimestampType::LogAppendTime)
        .then_some(RejectionReason::LogAppendTime)
}

/// Rebuilds a batch with consecutive offsets and the given codec.
#[inline(never)]
fn rebuild(
    header: &BatchHeader,
    body: &[u8],
    target: TargetCompression,
) -> Result<Bytes, ProduceError> {
    let mut builder = BatchBuilder::new(BatchSpec {
        base_offset: header.base_offset,
        leader_epoch: header.leader_epoch,
        codec: target.codec,
        level: target.level,
        timestamp_type: TimestampType::CreateTime,
        flags: BatchFlags {
            transactional: header.is_transactional(),
            control: header.is_control(),
            delete_horizon: false,
        },
        producer: ProducerStamp {
            id: header.producer_id,
            epoch: header.producer_epoch,
            base_sequence: header.base_sequence,
        },
        base_timestamp: None,
    });

    for (record, index) in RecordIter::new(body, header.record_count).zip(0..) {
        let record = record.map_err(ProduceError::Body)?;
        let timestamp = timestamp_of(header, &record);
        let headers: Vec<_> = record.headers.iter().collect();
        builder.append_at(index, timestamp, record.key, record.value, headers.iter().copied());
    }
    builder.build().map_err(ProduceError::Compression)
}

#[cfg(test)]
mod tests;
