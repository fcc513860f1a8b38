//! Dispatches a log's completions and timers to its components, and collects their operations.
//!
//! This is the log's top layer. It depends on every component, and no component depends on it.

use millrace_io::deadlines::earliest;
use millrace_io::{Completion, Mono, Now, Op};

use crate::event::LogEvent;
use crate::in_flight::{Outcome, Pending};
use crate::log::append::storage::Storage;
use crate::log::{Log, MoveState, Phase};

impl Log {
    /// Handles the completion of one of this log's operations.
    pub fn on_completion<M>(
        &mut self,
        now: Now,
        completion: Completion<M>,
        ops: &mut Vec<Op<M>>,
        events: &mut Vec<LogEvent>,
    ) {
        let Some((token, outcome)) = Outcome::of(completion) else {
            // A log submits only file operations.
            return;
        };
        let Some(pending) = self.in_flight_ops.take(token) else {
            panic!("a completion nobody waits for: {token:?}");
        };

        // Events use the caller's vector, so that thousands of logs do not each retain capacity.
        events.append(&mut self.events);
        std::mem::swap(events, &mut self.events);

        let committed = self.committed_offset();
        let was_syncing = self.sync.is_running();
        self.dispatch(now, pending, outcome, ops);
        self.sync.record_end(was_syncing, now.mono);

        self.sync_marker.maybe_store_failure(&self.spec.dir, &mut self.in_flight_ops, ops);
        self.maybe_end_recovery(now, ops);
        self.maybe_resume_retention(now, ops);
        self.resume_swap(now, ops);
        self.end_turn(now, ops);
        self.acknowledge_committed(committed);
        self.maybe_flush_for_close(now, ops);
        self.maybe_closed();
        self.maybe_rename_directory(ops);
        self.maybe_deleted();

        self.check_invariants();
        std::mem::swap(events, &mut self.events);
    }

    fn dispatch<M>(&mut self, now: Now, pending: Pending, outcome: Outcome, ops: &mut Vec<Op<M>>) {
        match pending {
            Pending::DirectoryOwnerRead => self.on_directory_owner_read(now, outcome.read(), ops),
            Pending::DirectoryCreated => self.on_directory_created(now, outcome.done(), ops),
            Pending::MetadataWritten => self.on_metadata_file_written(outcome.done()),
            Pending::EpochsWritten => {
                let result = outcome.done();
                if result.is_err() && self.is_running() {
                    self.epochs.on_write_failed();
                }
                self.on_metadata_file_written(result);
            }
            Pending::SnapshotWritten { offset } => {
                self.on_snapshot(offset, outcome.done(), ops);
            }
            Pending::StartMarked { offset } => self.on_start_marked(offset, outcome.done(), ops),
            Pending::SegmentOpened { base } => {
                self.on_segment_opened(now, base, outcome.opened(), ops);
            }
            Pending::NextOpened { base } => self.on_next_opened(base, outcome.opened()),
            Pending::NextRemoved { .. }
            | Pending::Truncation
            | Pending::TruncationSynced
            | Pending::Probed => {
                self.on_space_step(now, &pending, outcome.done(), ops);
            }
            Pending::Written => self.on_written(now, outcome, ops),
            Pending::HeldFlushed => self.on_held_flushed(now, outcome, ops),
            Pending::Synced { base, bytes } => self.on_synced(base, bytes, outcome.done()),
            Pending::DirectorySynced => self.on_directory_synced(now, outcome.done()),
            Pending::SyncMarked => self.on_sync_marked(now, outcome.done(), ops),
            Pending::SyncUnmarked => self.on_sync_unmarked(ops),
            Pending::Reserved { base, end, length } => {
                self.disk.settle(length);
                self.on_reserved(base, end, outcome.done(), ops);
            }
            Pending::IndexOpened(flush) => flush.on_opened(self, outcome.opened(), ops),
            Pending::IndexTruncated(flush, file) => {
                flush.on_truncated(self, file, outcome.done(), ops);
            }
            Pending::IndexTruncationSynced(flush, file) => {
                flush.on_truncation_synced(self, file, outcome.done(), ops);
            }
            Pending::IndexWritten(flush, file) => flush.on_written(self, file, outcome.done(), ops),
            Pending::IndexSynced(flush) => flush.on_synced(self, outcome.done(), ops),
            Pending::IndexRead { base, kind } => {
                self.on_index_read(base, kind, outcome.read(), ops);
            }
            Pending::IndexLookup(lookup) => self.on_lookup_step(lookup, outcome, ops),
            Pending::Rebuild { base } => self.on_rebuild_read(base, outcome.read(), ops),
            Pending::TxnIndex(step) => self.on_txn_index(now, step, outcome, ops),
            Pending::JobRead { job } => self.on_job_read(job, outcome.read(), ops),
            Pending::JobSearched { job } => self.on_job_searched(job, outcome.computed(), ops),
            Pending::JobPrefetched { job, bytes } => {
                self.on_job_prefetched(job, bytes, outcome.done(), ops);
            }
            Pending::Recovery(step) => self.on_recovery(now, step, outcome, ops),
            Pending::Compaction(step) => self.on_compaction(now, step, outcome, ops),
            Pending::SegmentDeleted { base, mode } => {
                self.on_segment_deleted(now, base, mode, outcome.done(), ops);
            }
            Pending::DeletedFileRenamed { file } => {
                self.on_deleted_file_renamed(file, outcome.done(), ops);
                self.maybe_free_early(now, ops);
            }
            Pending::PlaceholderCreated { file } => self.on_placeholder_created(file, ops),
            Pending::Trimmed { base } => self.on_trimmed(base),
            Pending::Housekeeping => {}
            Pending::DirectoryRenamed { to } => self.on_directory_renamed(to, outcome.done(), ops),
            Pending::DirectoryRemoved { path } => self.on_directory_removed(path, outcome.done()),
        }
    }

    /// Moves the events from calls without an `events` argument into `events`.
    pub fn take_events(&mut self, events: &mut Vec<LogEvent>) {
        if !self.events.is_empty() {
            events.extend(std::mem::take(&mut self.events));
        }
    }

    /// Returns when [`Self::on_timer`] must next be called, if at all.
    pub fn next_deadline(&self) -> Option<Mono> {
        if let Phase::Opening(recovery) = &self.phase {
            return recovery.retry_at();
        }
        if !matches!(self.phase, Phase::Running) {
            return None;
        }

        let space = match self.storage {
            Storage::Full { retry_at } => Some(retry_at),
            Storage::Healthy | Storage::Truncating { .. } | Storage::Probing { .. } => None,
        };
        let idle = self.release_deadline();
        let swap = self.compaction.as_ref().and_then(|run| run.retry_at());
        let sync = if self.sync.is_running() { None } else { self.sync.retry_at() };
        let write = self.held.flush_deadline().or_else(|| self.sync_deadline());
        earliest([space, idle, swap, sync, write, self.deletions.deadline(&self.in_flight_ops)])
    }

    /// Runs the work that is due at [`Self::next_deadline`]. Calling it at other times is harmless.
    pub fn on_timer<M>(&mut self, now: Now, ops: &mut Vec<Op<M>>) {
        self.maybe_recover_again(now, ops);
        if !matches!(self.phase, Phase::Running) {
            return;
        }

        self.remove_due_files(now, ops);
        self.resume_swap(now, ops);
        self.end_turn(now, ops);
        self.maybe_release(now, ops);
    }

    /// Ends a turn. It submits the queued batches if no write is in flight, and starts any roll or
    /// sync that is due.
    pub fn end_turn<M>(&mut self, now: Now, ops: &mut Vec<Op<M>>) {
        if !matches!(self.phase, Phase::Running | Phase::Closing { .. }) {
            return;
        }

        // A truncation needs the writes in the write-ahead log to be synced in the segment first.
        if self.pending_truncation.is_some() {
            let is_synced = self.ensure_wal_writes_synced();
            self.maybe_flush_held(now, ops);
            if is_synced {
                self.maybe_truncate(ops);
            } else {
                self.maybe_sync(now, ops);
            }
            return;
        }

        // A roll that has begun is finished first.
        if self.move_state == MoveState::Paused && !self.next_segment.is_pending() {
            return self.end_paused_turn(now, ops);
        }

        if self.storage != Storage::Healthy {
            self.advance_space_recovery(now, ops);
        } else if self.appender.queued_count() == 0 {
            self.maybe_flush_held(now, ops);
        } else {
            self.prepare_next(ops);
            self.maybe_flush_held(now, ops);
            self.maybe_write(now, ops);
        }
        self.maybe_sync(now, ops);
    }
}
