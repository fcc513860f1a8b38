//! Lets a running log continue in a copy of its directory.
//!
//! ```text
//! begin_move ─▶ copy ─▶ pause_writes ─▶ try_freeze ─▶ last copy, renames ─▶ relocate ─▶ end_move
//! ```
//!
//! A *frozen* log has no open file and no write in flight, so all its further I/O begins with an
//! operation on a path. The caller holds those operations back until the move ends, and redirects
//! them if it succeeds. To the log, that looks like a slow disk, so every method may be called.

use std::path::{Path, PathBuf};

use millrace_io::{Now, Op};

use crate::Offset;
use crate::in_flight::Pending;
use crate::log::append::storage::Storage;
use crate::log::{Log, MoveState};

impl Log {
    /// Suspends compaction, so that segments only grow. After a pause, it lets writes continue.
    pub fn begin_move<M>(&mut self, now: Now, ops: &mut Vec<Op<M>>) {
        self.move_state = MoveState::Copying;
        self.cancel_compaction(now, ops);
    }

    /// Ends a move, whether or not it has succeeded. The caller must then end the log's turn.
    pub const fn end_move(&mut self) {
        self.move_state = MoveState::No;
    }

    /// Returns whether the directory exists and no segment is being rewritten.
    pub fn can_be_copied(&self) -> bool {
        self.is_running()
            && self.pending_truncation.is_none()
            && self.compaction.is_none()
            && !self.directory.is_missing()
    }

    /// Keeps new batches in the queue, and invalidates the log's entries in the write-ahead log,
    /// which stays in the old log directory. The caller must then end the log's turn.
    pub const fn pause_writes(&mut self) {
        self.move_state = MoveState::Paused;
    }

    /// Ends the turn of a log whose writes are paused.
    #[cold]
    pub(super) fn end_paused_turn<M>(&mut self, now: Now, ops: &mut Vec<Op<M>>) {
        if self.storage != Storage::Healthy {
            self.advance_space_recovery(now, ops);
        }
        if !self.appender.has_in_flight() {
            // This starts the invalidation. `try_freeze` waits for its result.
            self.ensure_wal_writes_voided();
        }
        self.maybe_flush_held(now, ops);
        self.maybe_sync(now, ops);
    }

    /// Closes the files of a paused log and returns true, if its directory has stopped changing.
    pub fn try_freeze(&mut self) -> bool {
        let is_read = |pending: &Pending| {
            matches!(pending, Pending::JobRead { .. } | Pending::JobPrefetched { .. })
                || matches!(pending, Pending::IndexLookup(lookup) if lookup.file.is_some())
        };
        let is_quiet = self.can_be_copied()
            && !self.in_flight_ops.any(|pending| !is_read(pending))
            && !self.appender.has_in_flight()
            && !self.next_segment.is_pending()
            && matches!(self.storage, Storage::Healthy | Storage::Full { .. })
            && !self.sync_marker.has_deferred()
            && self.held.is_empty()
            && self.cover.is_void();

        if is_quiet {
            self.segments.close_files();
        }
        is_quiet
    }

    /// Continues in the log directory `to`, which has a synced copy of the frozen log's directory.
    pub fn relocate(&mut self, to: &Path) {
        let from = self.spec.dir.parent().map_or_default(Path::to_owned);
        for pending in self.in_flight_ops.iter_mut() {
            if let Pending::DeletedFileRenamed { file: path }
            | Pending::DirectoryRenamed { to: path } = pending
            {
                rebase(path, &from, to);
            }
        }
        for path in self.deletions.paths_mut() {
            rebase(path, &from, to);
        }
        rebase(&mut self.spec.dir, &from, to);

        // The copy has no preallocated blocks, and may not be in the page cache.
        for segment in self.segments.iter_mut_from(0) {
            segment.reservation.on_copied();
        }
        self.segments.shrink_working_set();
        self.reader.forget_recent();
        self.set_hot_mark(self.offsets.written());
    }

    /// Returns the offset below which the log is compacted.
    pub const fn compacted_offset(&self) -> Offset {
        self.compacted.cleaned_to()
    }
}

/// Replaces the prefix `from` of a path with `to`.
pub fn rebase(path: &mut PathBuf, from: &Path, to: &Path) {
    if let Ok(rest) = path.strip_prefix(from) {
        *path = to.join(rest);
    }
}
