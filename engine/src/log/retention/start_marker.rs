//! Makes the start of a log durable. Checkpoints cannot do that, because they are periodic and not
//! synced. Two cases need it:
//!
//! - Records that a client has deleted must not return after a crash.
//! - A tiered log expects the records before its first segment in the tier, so it would take those
//!   that retention deleted before their upload for a gap.
//!
//! The marker is an empty file, which fits on a full disk. The log starts at the offset in its name,
//! or later. Segments are deleted only after the marker is written.

use std::ops::Range;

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
    /// The start that was last requested, and the start before the first request that still waits.
    requested: Range<Offset>,
}

impl StartMarker {
    pub(crate) fn stored_at(offset: Offset) -> Self {
        Self { stored: offset, attempted: offset, ..Self::default() }
    }

    /// Returns whether a marker on disk could make the log start after `offset`.
    pub(crate) fn exceeds(&self, offset: Offset) -> bool {
        self.stored.max(self.requested.end) > offset
    }

    /// Records that a request deletes these offsets, so that their end needs a marker.
    pub(super) fn require(&mut self, deleted: Range<Offset>) {
        self.requested = self.unstored_from().unwrap_or(deleted.start)..deleted.end;
    }

    /// Returns the first offset whose requested deletion waits for the marker, if there is one.
    pub(super) fn unstored_from(&self) -> Option<Offset> {
        let is_waiting = self.is_writing && self.attempted < self.requested.end;
        is_waiting.then(|| self.requested.start.max(self.attempted))
    }

    /// Returns whether the segments below `end` may be deleted.
    pub(super) fn allows_deletion_below(&self, end: Offset) -> bool {
        !self.is_writing || end <= self.attempted
    }

    /// Allows a failed write to be repeated.
    pub(super) const fn forget_failure(&mut self) {
        self.attempted = self.stored;
    }

    /// Returns the offset of the marker that the caller must write, which is at least `least`.
    pub(super) fn begin_write(&mut self, least: Offset) -> Option<Offset> {
        let offset = least.max(self.requested.end);
        if self.is_writing || offset <= self.attempted {
            return None;
        }

        self.is_writing = true;
        Some(offset)
    }

    /// Records the result of a write. Returns the offset of the marker that it has replaced.
    pub(super) fn end_write(
        &mut self,
        offset: Offset,
        result: Result<(), IoError>,
    ) -> Option<Offset> {
        debug_assert!(self.is_writing, "no start marker was being written");
        self.is_writing = false;
        self.attempted = offset;
        result.ok()?;

        let previous = std::mem::replace(&mut self.stored, offset);
        // Offset 0 means that no marker was stored.
        (previous != offset && previous > Offset(0)).then_some(previous)
    }
}
