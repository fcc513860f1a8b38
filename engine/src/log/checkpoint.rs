//! What a later start is told of a log.

use crate::checkpoint::{PartitionCheckpoint, SegmentCheckpoint};
use crate::log::Log;

impl Log {
    /// What a later start needs to open this log without reading it.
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
            // Not the assigned end: what is on its way may fail, and others take its offsets.
            producers_offset: log.written.0,
            producers: log.written_producers(),
        }
    }
}
