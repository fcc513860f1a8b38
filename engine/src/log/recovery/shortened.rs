//! Reads the marker of an earlier format, in which a replica could delete its oldest segments alone.
//!
//! The stored start of such a log is not the partition's, and other replicas must never follow it.
//! The log therefore opens with a lost segment from offset 0, which is repaired like any other.
//!
//! A crash can bring back a checkpoint with the wrong start. The marker therefore stays until the
//! log's first segment is deleted, and each startup until then repeats the conversion.

use millrace_io::{DirEntry, Op};

use crate::Offset;
use crate::batch::HEADER_BYTES;
use crate::inventory::Loss;
use crate::log::Log;
use crate::log::recovery::changes::logs;
use crate::log::recovery::state::{OtherReplicas, Recovery};
use crate::log::retention::start_marker::start_markers;

const MARKER_FILE: &str = "millrace.shortened";

pub(super) fn has_marker(entries: &[DirEntry]) -> bool {
    entries.iter().any(|entry| entry.name == MARKER_FILE)
}

impl Recovery {
    /// Discards the stored start of a marked log, and returns the segment that it lacks.
    pub(super) fn convert_marker<M>(
        &mut self,
        log: &mut Log,
        entries: &[DirEntry],
        ops: &mut Vec<Op<M>>,
    ) -> Option<Loss> {
        log.deletions.has_shortened_marker = has_marker(entries);
        if !log.deletions.has_shortened_marker {
            return None;
        }

        // The empty file at offset 0 is that of the lost segment.
        let first = logs(entries).find(|file| *file != (Offset(0), 0)).map(|(base, _)| base);
        let Some(first) = first.filter(|first| !self.is_start_correct(entries, *first)) else {
            log.remove_shortened_marker(ops);
            return None;
        };

        // A truncation begins with a running log, whose start has been corrected.
        if self.opening.truncated_at.is_none() {
            self.opening.log_start = Offset(0);
            self.previous.inventory.log_start = Offset(0);
            if let Some(checkpoint) = &mut self.opening.checkpoint {
                checkpoint.log_start = 0;
            }
        }

        let expected_bytes = HEADER_BYTES as u64;
        let loss = Loss { base: Offset(0), end: first, found_bytes: 0, expected_bytes };
        (self.opening.log_start < first).then_some(loss)
    }

    /// Returns whether no other replica keeps records before the segment at `first`.
    fn is_start_correct(&self, entries: &[DirEntry], first: Offset) -> bool {
        // A replica deleted only whole segments alone.
        let start = self.previous.inventory.log_start;
        let is_within_segment = start > first && logs(entries).all(|(base, _)| base != start);
        // A tiered log marks its start even without a request.
        let was_requested = !self.is_tiered && start_markers(entries).any(|start| start >= first);

        is_within_segment
            || was_requested
            || self.opening.rebase.is_some()
            || self.opening.other_replicas == OtherReplicas::None
    }
}

impl Log {
    /// Removes the marker, if there is one. If that fails, the next startup only converts it again.
    pub(in crate::log) fn remove_shortened_marker<M>(&mut self, ops: &mut Vec<Op<M>>) {
        if std::mem::take(&mut self.deletions.has_shortened_marker) {
            self.remove_quietly(self.spec.dir.join(MARKER_FILE), ops);
        }
    }
}
