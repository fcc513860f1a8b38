//! Makes the start of a tiered log durable before the segments below it are deleted.
//!
//! Any other log starts at its first segment at the earliest. A tiered log expects the earlier
//! records in the tier, so it would take records that were deleted before their upload for a gap.
//! Checkpoints cannot prevent that, because they are periodic and not synced.
//!
//! The marker is an empty file, which fits on a full disk. It is named after the segment that
//! contains the log start offset, and is valid only while that segment exists.

use bytes::Bytes;
use millrace_io::{DirEntry, IoError, Op};

use crate::Offset;
use crate::in_flight::Pending;
use crate::log::Log;
use crate::segment::{START_SUFFIX, file_name, parse_file_name};

/// Returns the offsets of the start markers in a directory.
pub(crate) fn start_markers(entries: &[DirEntry]) -> impl Iterator<Item = Offset> {
    let files = entries.iter().filter(|entry| entry.name.ends_with(START_SUFFIX));
    files.filter_map(|entry| parse_file_name(&entry.name)).map(|(base, _)| base)
}

impl Log {
    /// Writes the marker if a tiered log starts in a local segment that has none.
    pub(super) fn maybe_mark_start<M>(&mut self, ops: &mut Vec<Op<M>>) {
        if self.spec.config.tier.is_none() || self.appender.is_directory_missing {
            return;
        }

        let start = self.offsets.log_start();
        let base = self.segments[self.segments.index_of(start)].base_offset;
        let marker = &mut self.deletions.start_marker;
        if marker.is_writing || base == marker.attempted || !(1..=start.0).contains(&base.0) {
            return;
        }

        marker.is_writing = true;
        let name = file_name(base, START_SUFFIX);
        self.write_metadata_file(&name, Bytes::new(), Pending::StartMarked { base }, ops);
    }

    /// Removes the previous marker, and deletes the segments that waited for the new one. A failed
    /// write does not block deletion, which must be able to free a disk without inodes.
    pub(crate) fn on_start_marked<M>(
        &mut self,
        base: Offset,
        result: Result<(), IoError>,
        ops: &mut Vec<Op<M>>,
    ) {
        let marker = &mut self.deletions.start_marker;
        let previous = marker.stored;
        marker.is_writing = false;
        marker.attempted = base;
        if result.is_ok() {
            marker.stored = base;
        }
        let is_replaced = previous != marker.stored && previous > Offset(0);

        self.on_metadata_file_written(result);
        if !self.is_running() {
            return;
        }

        if is_replaced {
            self.remove_quietly(self.spec.dir.join(file_name(previous, START_SUFFIX)), ops);
        }
        self.delete_below_log_start(ops);
    }
}
