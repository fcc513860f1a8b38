//! Opens a log whose oldest segments an earlier version has deleted without moving the partition's start.
//!
//! ```text
//! partition start ── only on other replicas ── log start ── in this log ── log end
//! ```
//!
//! An empty marker file was durable before the first segment went, so no later process mistakes the
//! log's start for the partition's. Such a process assumes offset 0 until another replica corrects it.

use bytes::Bytes;
use millrace_io::{DirEntry, IoError, Op};

use crate::Offset;
use crate::event::{DeletedRecords, DeletionCause, LogEvent};
use crate::in_flight::Pending;
use crate::log::Log;
use crate::log::retention::deletions::Shortening;

const MARKER_FILE: &str = "millrace.shortened";

impl Shortening {
    /// Looks for the marker in a listing of the log's directory.
    pub(crate) fn on_listed(&mut self, entries: &[DirEntry]) {
        if *self == Self::Unmarked && entries.iter().any(|entry| entry.name == MARKER_FILE) {
            *self = Self::Marked { partition_start: Offset(0) };
        }
    }
}

impl Log {
    /// Returns the start offset that clients and other replicas must see.
    #[inline]
    pub fn partition_start_offset(&self) -> Offset {
        if let Shortening::Marked { partition_start } = self.deletions.shortening {
            return partition_start.min(self.offsets.log_start());
        }
        self.offsets.log_start()
    }

    /// Returns whether this replica has deleted records that its partition still has.
    pub fn is_shortened(&self) -> bool {
        self.partition_start_offset() < self.offsets.log_start()
    }

    /// Deletes the committed records below `end` from this replica only. Returns false if the
    /// caller must try again later.
    pub(super) fn shorten_to<M>(&mut self, end: Offset, ops: &mut Vec<Op<M>>) -> bool {
        match self.deletions.shortening {
            _ if !self.is_running() => return false,
            Shortening::Marking { .. } | Shortening::Unmarking => return false,
            Shortening::Unmarked => {
                self.deletions.shortening = Shortening::Marking { end };
                self.write_metadata_file(MARKER_FILE, Bytes::new(), Pending::ShorteningMarker, ops);
            }
            Shortening::Marked { partition_start } => {
                self.offsets.advance_log_start(end.max(self.offsets.log_start()));
                // The empty range makes the owner store the new start, but reports no loss.
                self.move_partition_start(
                    partition_start..partition_start,
                    DeletionCause::RetentionDisk,
                );
                self.delete_below_log_start(ops);
            }
        }
        true
    }

    /// Records and reports that the partition has lost these offsets.
    pub(in crate::log) fn move_partition_start(
        &mut self,
        deleted: std::ops::Range<Offset>,
        cause: DeletionCause,
    ) {
        if let Shortening::Marked { partition_start } = &mut self.deletions.shortening {
            *partition_start = deleted.end;
        }

        let deleted = DeletedRecords { from: deleted.start, to: deleted.end, cause };
        self.events.push(LogEvent::LogStartAdvanced(deleted));
    }

    /// Removes the marker once the partition's start has reached the log's.
    pub(super) fn maybe_unmark_shortening<M>(&mut self, ops: &mut Vec<Op<M>>) {
        if matches!(self.deletions.shortening, Shortening::Marked { .. }) && !self.is_shortened() {
            self.deletions.shortening = Shortening::Unmarking;
            let token = self.in_flight_ops.register(Pending::ShorteningMarker);
            ops.push(Op::Remove { token, path: self.spec.dir.join(MARKER_FILE) });
        }
    }

    /// Handles the write or the removal of the marker. A marker that a failure leaves behind only
    /// makes the next process ask for the partition's start.
    pub(in crate::log) fn on_shortening_marker<M>(
        &mut self,
        result: Result<(), IoError>,
        ops: &mut Vec<Op<M>>,
    ) {
        let Shortening::Marking { end } = std::mem::take(&mut self.deletions.shortening) else {
            return;
        };

        self.on_metadata_file_written(result);
        if result.is_ok() {
            let partition_start = self.offsets.log_start();
            self.deletions.shortening = Shortening::Marked { partition_start };
            self.shorten_to(end, ops);
        }
    }
}
