//! Log compaction as pure functions over batches: finding the latest record of each key, and
//! filtering the older records out of a batch.
//!
//! ```text
//!  pass 1, over the dirty part            pass 2, over everything below the map's end
//!  batch ─▶ KeyOffsets::take              batch ─▶ clean_batch ─▶ Keep │ Rewrite(bytes) │ Remove
//!           key ─▶ last offset                      a record stays if no later one has its key
//! ```
//!
//! Compaction preserves record offsets and each batch's first and last offset, sequence numbers and
//! leader epoch. A rewritten batch therefore has gaps, and its `record_count` is less than
//! `last_offset_delta + 1`. A producer's last batch is kept even when it is empty, because its
//! sequence number is needed to detect a duplicate.
//!
//! A tombstone (a null value) outlives the records that it deletes, so that a slow consumer still
//! sees the deletion. The first pass that encounters it writes a delete horizon into its batch
//! (attribute bit 6, replacing the base timestamp), and the tombstone is removed after that time.
//! Markers of transactions with no remaining records are removed in the same way. Source: KIP-534,
//! KIP-98.
//!
//! This module filters single batches. `keys` is the offset map, `fates` tracks transactions, and
//! `passes` applies all three to chunks of segments on a background thread. `plan` selects what to
//! compact, `run` does the I/O, and `swap` installs the result.

pub(crate) mod fates;
pub(crate) mod keys;
pub(crate) mod passes;
pub(crate) mod plan;
pub(crate) mod run;
pub(crate) mod state;
pub(crate) mod swap;
pub(crate) mod txn_index;
pub(crate) mod txn_merge;

use bytes::Bytes;
use keys::KeyTable;
use millrace_io::WallMs;

use crate::batch::walk::BatchView;
use crate::batch::{BatchFlags, BatchHeader};
use crate::builder::{BatchBuilder, BatchSpec, ProducerStamp};
use crate::compression::Codec;
use crate::ids::Offset;
use crate::open_batch::{LogRecord, OpenBatch, OpenError};

pub use plan::Cleanable;
pub(crate) use state::{Compaction, CompactionOffsets};
pub use state::{CompactionEvent, CompactionLimits, CompactionReport};

/// The transactional state of a batch, as far as compaction needs it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum BatchFate {
    /// The batch is non-transactional, committed, or a marker that is still needed.
    Live,
    /// The batch's transaction was aborted, so all its records are removed.
    Aborted,
    /// The batch is a marker whose transaction has no records left. It is removed after its delete
    /// horizon.
    OrphanMarker,
    /// The batch is such an abort marker, but is still in the transaction index. Consumers skip the
    /// producer until they see the marker, so the index entry is removed first and the horizon
    /// starts now.
    IndexedMarker,
}

/// Whether the header of a batch is kept when all its records are removed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum WhenEmpty {
    /// The empty batch is removed.
    Remove,
    /// The header is kept, because this is the last batch of a producer that is still tracked.
    KeepHeader,
}

/// What the transaction and producer state of the log imply for one batch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct BatchPolicy {
    /// The transactional state of the batch.
    pub fate: BatchFate,
    /// What happens if the batch has no records left.
    pub when_empty: WhenEmpty,
}

/// Whether pass 1 added a batch to the offset map.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum MapOutcome {
    /// The batch was added, and the map now ends after it.
    Added,
    /// The map is full. Pass 2 cleans up to this batch, and the next round starts with it.
    Full,
}

/// The limits and the hash key of the offset map.
#[derive(Clone, Copy, Debug)]
pub struct MapRules {
    /// The maximum table size in bytes. Kafka: `log.cleaner.dedupe.buffer.size`.
    pub bytes_max: usize,
    /// The maximum load factor in percent. Kafka: `log.cleaner.io.buffer.load.factor`.
    pub load_percent: u8,
    /// The hash key, which is random and fixed for the lifetime of the process.
    pub secret: (u64, u64),
}

/// The offset map: the latest offset of each key in the dirty part of a log, in bounded memory.
#[derive(Clone, Debug)]
pub(crate) struct KeyOffsets {
    table: KeyTable,
    end_offset: Offset,
}

impl KeyOffsets {
    /// Creates an empty map for a log that is dirty from `start_offset` on.
    pub(crate) fn new(start_offset: Offset, rules: MapRules) -> Self {
        Self { table: KeyTable::new(rules), end_offset: start_offset }
    }

    /// Returns the exclusive end of the offset range that the map covers.
    pub(crate) const fn end_offset(&self) -> Offset {
        self.end_offset
    }

    /// Extends the covered range to `offset`, below which no batches remain to be added.
    pub(crate) fn close(&mut self, offset: Offset) {
        self.end_offset = self.end_offset.max(offset);
    }

    /// Returns the number of distinct keys.
    #[cfg(test)]
    pub(crate) const fn len(&self) -> usize {
        self.table.len()
    }

    /// Returns whether the map has no keys.
    pub(crate) const fn is_empty(&self) -> bool {
        self.table.len() == 0
    }

    /// Adds all keys of a batch, or none if they do not fit.
    ///
    /// - Batches must be passed in log order.
    /// - The first batch is added even if it exceeds the limit, because a round without progress
    ///   would repeat forever. Its decompressed size is still limited to `limit_bytes`.
    pub(crate) fn take(
        &mut self,
        view: &BatchView<'_>,
        fate: BatchFate,
        limit_bytes: usize,
    ) -> Result<MapOutcome, OpenError> {
        // Markers and aborted records supersede nothing, so their keys are left out.
        if view.header.is_control() || fate != BatchFate::Live {
            self.end_offset = self.end_offset.max(view.header.next_offset());
            return Ok(MapOutcome::Added);
        }

        // A negative count is an error when the records are read.
        let count = usize::try_from(view.header.record_count).unwrap_or(0);
        if !self.table.has_room(count) && !self.is_empty() {
            return Ok(MapOutcome::Full);
        }

        let batch = OpenBatch::open(view, limit_bytes)?;
        let mut keys = Vec::new();
        for record in batch.records() {
            let LogRecord { offset, record, .. } = record?;
            if let Some(key) = record.key {
                keys.push((self.table.hash(key), offset));
            }
        }

        self.table.put_all(&keys);
        self.end_offset = self.end_offset.max(view.header.next_offset());
        Ok(MapOutcome::Added)
    }
}

/// The parameters of pass 2.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct CleanRules {
    /// The wall clock when the pass began.
    pub now: WallMs,
    /// `delete.retention.ms`: how long a tombstone is kept after compaction first encounters it.
    pub delete_retention_ms: i64,
    /// The maximum decompressed size of a batch in bytes.
    pub limit_bytes: usize,
    /// Only tombstones and markers below this offset may be removed, and only those tombstones begin to age.
    pub tombstones_below: Offset,
}

/// The result of filtering a batch.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Cleaned {
    /// The batch is kept unchanged.
    Keep,
    /// These bytes replace the batch. They are larger only if fewer records compress less well.
    Rewrite(Bytes),
    /// The batch is removed entirely.
    Remove,
}

/// Filters the obsolete records out of a batch.
///
/// - `keys` is the map from pass 1. A batch that does not lie below the map's end is kept.
/// - Filtering a rewritten batch again with the same arguments returns [`Cleaned::Keep`].
pub(crate) fn clean_batch(
    view: &BatchView<'_>,
    keys: &KeyOffsets,
    policy: BatchPolicy,
    rules: CleanRules,
) -> Result<Cleaned, OpenError> {
    let BatchPolicy { fate, when_empty } = policy;
    let header = view.header;
    if header.last_offset() >= keys.end_offset() {
        return Ok(Cleaned::Keep);
    }

    match fate {
        BatchFate::Aborted => Ok(emptied(&header, when_empty)),
        BatchFate::OrphanMarker if let Some(horizon) = horizon_of(&header) => {
            let is_due = horizon <= rules.now && header.base_offset < rules.tombstones_below;
            Ok(if is_due { emptied(&header, when_empty) } else { Cleaned::Keep })
        }
        BatchFate::OrphanMarker | BatchFate::IndexedMarker => {
            let batch = OpenBatch::open(view, rules.limit_bytes)?;
            let records: Vec<_> = batch.records().collect::<Result<_, _>>()?;
            if records.is_empty() && fate == BatchFate::OrphanMarker {
                return Ok(emptied(&header, when_empty));
            }
            // The marker stays for now, and gets the horizon after which it is removed.
            rewritten(&header, &records, Some(next_horizon(rules)))
        }
        BatchFate::Live if header.is_control() => Ok(Cleaned::Keep),
        BatchFate::Live => clean_records(view, keys, when_empty, rules),
    }
}

/// Removes the superseded records and the expired tombstones from a live data batch.
fn clean_records(
    view: &BatchView<'_>,
    keys: &KeyOffsets,
    when_empty: WhenEmpty,
    rules: CleanRules,
) -> Result<Cleaned, OpenError> {
    let header = view.header;
    let horizon = horizon_of(&header);
    let are_tombstones_due = horizon.is_some_and(|horizon| horizon <= rules.now);
    let batch = OpenBatch::open(view, rules.limit_bytes)?;

    let mut hashes = Vec::new();
    let mut kept = Vec::new();
    for record in batch.records() {
        let record = record?;
        // Without a key nothing can supersede it; Kafka drops such records from compacted topics.
        let Some(key) = record.record.key else { continue };
        let is_due = are_tombstones_due
            && record.record.value.is_none()
            && record.offset < rules.tombstones_below;
        if !is_due {
            hashes.push(keys.table.hash(key));
            kept.push(record);
        }
    }

    // A record is kept unless a later record in the dirty part has the same key.
    let mut last_offsets = keys.table.get_all(&hashes).into_iter();
    kept.retain(|record| last_offsets.next().flatten().is_none_or(|last| last <= record.offset));
    if kept.is_empty() {
        return Ok(emptied(&header, when_empty));
    }

    let has_tombstone = kept.iter().any(|record| record.record.value.is_none());
    let needs_horizon =
        has_tombstone && horizon.is_none() && header.base_offset < rules.tombstones_below;
    if i32::try_from(kept.len()) == Ok(header.record_count) && !needs_horizon {
        return Ok(Cleaned::Keep);
    }
    rewritten(&header, &kept, if needs_horizon { Some(next_horizon(rules)) } else { horizon })
}

/// Returns the batch's delete horizon, if one has been set.
fn horizon_of(header: &BatchHeader) -> Option<WallMs> {
    header.has_delete_horizon().then_some(WallMs(header.base_timestamp))
}

fn next_horizon(rules: CleanRules) -> WallMs {
    WallMs(rules.now.0.saturating_add(rules.delete_retention_ms))
}

/// Removes a batch that has no records left, or reduces it to its header.
fn emptied(header: &BatchHeader, when_empty: WhenEmpty) -> Cleaned {
    match when_empty {
        WhenEmpty::Remove => Cleaned::Remove,
        WhenEmpty::KeepHeader if header.record_count == 0 => Cleaned::Keep,
        WhenEmpty::KeepHeader => {
            let mut spec = spec_of(header, None);
            spec.codec = Codec::None;
            let mut builder = BatchBuilder::new(spec);
            builder.keep_last_offset_delta(header.last_offset_delta);
            builder.keep_max_timestamp(header.max_timestamp);
            Cleaned::Rewrite(builder.build().expect("an uncompressed batch always builds"))
        }
    }
}

/// Rebuilds a batch with only the given records. `horizon` becomes its delete horizon.
fn rewritten(
    header: &BatchHeader,
    kept: &[LogRecord<'_>],
    horizon: Option<WallMs>,
) -> Result<Cleaned, OpenError> {
    let mut builder = BatchBuilder::new(spec_of(header, horizon));
    for LogRecord { timestamp, record, .. } in kept {
        let headers: Vec<_> = record.headers.iter().collect();
        builder.append_at(
            record.offset_delta,
            *timestamp,
            record.key,
            record.value,
            headers.iter().copied(),
        );
    }
    builder.keep_last_offset_delta(header.last_offset_delta);
    Ok(Cleaned::Rewrite(builder.build()?))
}

fn spec_of(header: &BatchHeader, horizon: Option<WallMs>) -> BatchSpec {
    BatchSpec {
        base_offset: header.base_offset,
        leader_epoch: header.leader_epoch,
        // The codec is valid for a decoded batch, and emptied batches are not compressed.
        codec: header.codec().unwrap_or_default(),
        level: None,
        timestamp_type: header.timestamp_type(),
        flags: BatchFlags {
            transactional: header.is_transactional(),
            control: header.is_control(),
            delete_horizon: horizon.is_some(),
        },
        producer: ProducerStamp {
            id: header.producer_id,
            epoch: header.producer_epoch,
            base_sequence: header.base_sequence,
        },
        base_timestamp: horizon.map(|horizon| horizon.0),
    }
}

#[cfg(test)]
mod tests;
