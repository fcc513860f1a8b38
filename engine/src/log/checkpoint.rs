//! Captures a log's state for the shard checkpoint.

use crate::checkpoint::{PartitionCheckpoint, SegmentCheckpoint};
use crate::log::Log;

impl Log {
    /// Returns the state that a later startup needs to open this log without reading it.
    pub fn checkpoint(&self) -> PartitionCheckpoint {
        PartitionCheckpoint::of(self)
    }
}

impl PartitionCheckpoint {
    pub(crate) fn of(log: &Log) -> Self {
        let segments = if log.appender.is_directory_missing { &[] } else { &log.segments[..] };
        Self {
            segments: segments.iter().map(SegmentCheckpoint::of).collect(),
            log_start: log.log_start.0,
            high_watermark: log.high_watermark.0,
            written: log.written.0,
            recovery_point: log.recovery_point().0,
            epochs: log.epoch_entries(),
            // This excludes unwritten batches, which may fail and have their offsets reused.
            producers_offset: log.written.0,
            producers: log.written_producers(),
        }
    }
}
