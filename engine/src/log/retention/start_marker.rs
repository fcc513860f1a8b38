//! Makes the start of a tiered log durable before the segments below it are deleted.
//!
//! Any other log starts at its first segment at the earliest. A tiered log expects the earlier
//! records in the tier, so it would take records that were deleted before their upload for a gap.
//! Checkpoints cannot prevent that, because they are periodic and not synced.
//!
//! The marker is an empty file, which fits on a full disk. It is named after the segment that
//! contains the log start offset, and is valid only while that segment exists.

use millrace_io::{DirEntry, IoError};

use crate::Offset;
use crate::segment::{START_SUFFIX, parse_file_name};

/// Returns the offsets of the start markers in a directory.
pub(crate) fn start_markers(entries: &[DirEntry]) -> impl Iterator<Item = Offset> {
    let files = entries.iter().filter(|entry| entry.name.ends_with(START_SUFFIX));
    files.filter_map(|entry| parse_file_name(&entry.name)).map(|(base, _)| base)
}

/// The state of a log's start marker. Offset 0 needs no marker.
#[derive(Debug, Default)]
pub(crate) struct StartMarker {
    /// The offset of the marker on disk.
    stored: Offset,
    /// The offset of the last write that has ended, even if it failed.
    attempted: Offset,
    is_writing: bool,
}

impl StartMarker {
    pub(crate) const fn stored_at(base: Offset) -> Self {
        Self { stored: base, attempted: base, is_writing: false }
    }

    /// Returns whether the segments below `end` may be deleted.
    pub(super) fn allows_deletion_below(&self, end: Offset) -> bool {
        !self.is_writing || end <= self.attempted
    }

    /// Allows a failed write to be repeated.
    pub(super) const fn forget_failure(&mut self) {
        self.attempted = self.stored;
    }

    /// Returns whether the segment at `base` needs a marker, which the caller must then write.
    pub(super) fn begin_write(&mut self, base: Offset, log_start: Offset) -> bool {
        // Offset 0 needs no marker, and neither does a log that starts in the tier.
        let needs_marker = base > Offset(0) && base <= log_start;
        if self.is_writing || base == self.attempted || !needs_marker {
            return false;
        }

        self.is_writing = true;
        true
    }

    /// Records the result of a write. Returns the offset of the marker that it has replaced.
    pub(super) fn end_write(
        &mut self,
        base: Offset,
        result: Result<(), IoError>,
    ) -> Option<Offset> {
        debug_assert!(self.is_writing, "no start marker was being written");
        self.is_writing = false;
        self.attempted = base;
        result.ok()?;

        let previous = std::mem::replace(&mut self.stored, base);
        // Offset 0 means that no marker was stored.
        (previous != base && previous > Offset(0)).then_some(previous)
    }
}
