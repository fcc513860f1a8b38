//! Captures a log's state for the shard checkpoint.

use std::ops::Range;

use crate::checkpoint::{PartitionCheckpoint, SegmentCheckpoint};
use crate::log::recovery::state::PendingTruncation;
use crate::log::{Log, Phase};
use crate::{Offset, producer_snapshot};

impl Log {
    /// Returns the state that a later startup needs to open this log without reading it.
    pub fn checkpoint(&self) -> PartitionCheckpoint {
        PartitionCheckpoint {
            segments: self.segment_checkpoints().collect(),
            producers: self.written_producers(),
            ..PartitionCheckpoint::summary_of(self)
        }
    }

    /// Returns the state of the synced segments that a pending or running truncation leaves alone.
    /// Without it, a crash would make the next startup verify the whole log.
    pub fn checkpoint_during_truncation(&self) -> Option<PartitionCheckpoint> {
        let (mut state, count) = match (&self.phase, &self.pending_truncation) {
            (Phase::Opening(recovery), _) => (recovery.untouched()?.clone(), recovery.kept_count()),
            (Phase::Running, Some(PendingTruncation::To(end))) => self.summary_below(*end)?,
            _ => return None,
        };
        state.segments.extend(self.segment_checkpoints_of(0..count));
        Some(state)
    }

    /// Returns the number of the synced segments before the one with `offset`, or 0 if they have no
    /// records.
    pub(super) fn synced_count_below(&self, offset: Offset) -> usize {
        let count = self.segments.index_of(offset.min(self.recovery_point()));
        if self.segments.base_at(count) > Some(self.offsets.log_start()) { count } else { 0 }
    }

    /// Returns the summary and the number of the segments that [`Self::synced_count_below`] counts.
    pub(super) fn summary_below(&self, offset: Offset) -> Option<(PartitionCheckpoint, usize)> {
        let count = self.synced_count_below(offset);
        let end = self.segments.base_at(count)?.0;
        let mut state = PartitionCheckpoint::summary_of(self);
        // The records of a compacted segment may end before the next segment begins.
        if count == 0 || !self.is_uncompacted() {
            return None;
        }

        state.epochs.retain(|(_, start)| *start < end);
        let summary = PartitionCheckpoint {
            high_watermark: state.high_watermark.min(end),
            written: end,
            recovery_point: end,
            producers_offset: -1,
            ..state
        };
        Some((summary, count))
    }

    /// Returns a snapshot of the producers that have changed since the previous call, and the ids of
    /// those that were removed. Returns `None` if that is unknown, as after a recovery.
    pub(crate) fn take_changed_producers(&mut self) -> Option<(Vec<u8>, Vec<i64>)> {
        let unwritten = self.producers_before_unwritten().into_keys().collect();
        let ids = self.producers.take_changed(self.offsets.written(), unwritten)?;
        if ids.is_empty() {
            return Some((Vec::new(), Vec::new()));
        }

        let earlier = self.producers_before_unwritten();
        let written = |id| {
            let entry = self.producers.entry(id)?;
            earlier.get(&id).copied().unwrap_or(Some(entry))
        };
        let changed = ids.iter().filter_map(|id| Some((*id, written(*id)?)));
        let removed = ids.iter().filter(|id| written(**id).is_none()).map(|id| id.0);
        Some((producer_snapshot::encode_entries(ids.len(), changed), removed.collect()))
    }

    pub(crate) fn segment_checkpoints(&self) -> impl Iterator<Item = SegmentCheckpoint> {
        let count = if self.directory.is_missing() { 0 } else { self.segments.len() };
        (0..count).map(|index| self.segment_checkpoint(index))
    }

    pub(super) fn segment_checkpoints_of(&self, indexes: Range<usize>) -> Vec<SegmentCheckpoint> {
        if self.directory.is_missing() {
            return Vec::new();
        }
        indexes.map(|index| self.segment_checkpoint(index)).collect()
    }

    pub(crate) fn segment_checkpoint(&self, index: usize) -> SegmentCheckpoint {
        SegmentCheckpoint::of(&self.segments[index], self.abort_count(index))
    }
}

impl PartitionCheckpoint {
    /// Returns a log's state without its segments and producers.
    pub(crate) fn summary_of(log: &Log) -> Self {
        let deletions_from =
            log.compacted.deletions_from().filter(|_| log.spec.config.cleanup_compact);
        Self {
            segments: Vec::new(),
            log_start: log.offsets.log_start().0,
            high_watermark: log.offsets.high_watermark().0,
            written: log.offsets.written().0,
            recovery_point: log.recovery_point().0,
            epochs: log.epochs.to_checkpoint(),
            // This excludes unwritten batches, which may fail and have their offsets reused.
            producers_offset: log.offsets.written().0,
            producers: Vec::new(),
            is_from_earlier_boot: false,
            deletions_from: deletions_from.map(|offset| offset.0),
        }
    }
}
