//! Captures a log's state for the shard checkpoint.

use crate::checkpoint::{PartitionCheckpoint, SegmentCheckpoint};
use crate::log::Log;

impl Log {
    /// Returns the state that a later startup needs to open this log without reading it.
    pub fn checkpoint(&self) -> PartitionCheckpoint {
        PartitionCheckpoint::of(self)
    }

    pub(super) fn segment_checkpoints(&self) -> Vec<SegmentCheckpoint> {
        let segments = if self.directory.is_missing() { &[] } else { &self.segments[..] };
        let describe = |(index, segment)| SegmentCheckpoint::of(segment, self.abort_count(index));
        segments.iter().enumerate().map(describe).collect()
    }
}

impl PartitionCheckpoint {
    pub(crate) fn of(log: &Log) -> Self {
        let deletions_from =
            log.compacted.deletions_from().filter(|_| log.spec.config.cleanup_compact);
        Self {
            segments: log.segment_checkpoints(),
            log_start: log.offsets.log_start().0,
            high_watermark: log.offsets.high_watermark().0,
            written: log.offsets.written().0,
            recovery_point: log.recovery_point().0,
            epochs: log.epochs.to_checkpoint(),
            // This excludes unwritten batches, which may fail and have their offsets reused.
            producers_offset: log.offsets.written().0,
            producers: log.written_producers(),
            is_from_earlier_boot: false,
            deletions_from: deletions_from.map(|offset| offset.0),
        }
    }
}
