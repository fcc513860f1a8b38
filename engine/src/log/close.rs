//! Clean shutdown of a log: queued batches, indexes and producer state are written and synced.

use millrace_io::{Now, Op};

use crate::event::{AppendError, LogEvent};
use crate::in_flight::Pending;
use crate::log::append::storage::Storage;
use crate::log::{Log, Phase};
use crate::segment::{OFFSET_INDEX_SUFFIX, TIME_INDEX_SUFFIX, file_name};

impl Log {
    /// Returns whether the log may still write its files. A closing log writes its queued batches.
    pub(super) const fn accepts_writes(&self) -> bool {
        matches!(self.phase, Phase::Running | Phase::Closing { .. })
    }

    /// Closes the log cleanly: writes queued batches, flushes indexes and producer state, and
    /// syncs.
    ///
    /// [`LogEvent::Closed`] follows, immediately if the log is unmodified. After that event,
    /// [`Self::checkpoint`] returns the state for the next startup. In-flight reads fail.
    pub fn close<M>(&mut self, now: Now, ops: &mut Vec<Op<M>>) {
        if !matches!(self.phase, Phase::Running) {
            // An unfinished recovery must not count as a clean shutdown.
            if matches!(self.phase, Phase::Opening(_)) {
                self.phase = Phase::Failed;
            }
            self.events.push(LogEvent::Closed);
            return;
        }

        self.phase = Phase::Closing { has_flushed: false };
        self.fail_jobs();
        // This starts the write of a postponed `partition.metadata`, which `Closed` waits for.
        self.store_topic_id(ops);
        self.cancel_compaction(now, ops);

        self.end_turn(now, ops);
        self.maybe_flush_for_close(now, ops);
        self.maybe_closed();
    }

    /// Starts the final flushes and sync of a clean shutdown once nothing is queued.
    pub(super) fn maybe_flush_for_close<M>(&mut self, now: Now, ops: &mut Vec<Op<M>>) {
        let is_due = matches!(self.phase, Phase::Closing { has_flushed: false })
            && self.compaction.is_none()
            && self.held.is_empty()
            && self.in_flight_ops.is_empty()
            && (self.appender.is_idle() || self.storage != Storage::Healthy);
        if !is_due {
            return;
        }

        self.phase = Phase::Closing { has_flushed: true };
        // Batches are still queued only if the disk accepts no writes.
        self.abandon_appends(AppendError::NoSpace);

        if self.segments.active().max_timestamp().is_some() {
            self.segments.active_mut().index_time();
        }
        for base in self.segments.working_bases() {
            self.flush_indexes(base, ops);
            self.maybe_trim(base, ops);
        }

        self.create_empty_indexes(ops);
        self.write_closing_state(ops);

        // A closing log runs no timers, so a delayed sync must be attempted now.
        self.sync.cancel_delay();
        if self.offsets.has_unsynced() {
            self.sync.request();
        }
        self.maybe_sync(now, ops);
    }

    /// Creates the active segment's index files if they have no entries. Millrace does not need
    /// them, but Apache Kafka treats a segment without them as corrupt.
    fn create_empty_indexes<M>(&mut self, ops: &mut Vec<Op<M>>) {
        let active = self.segments.active();
        if self.directory.is_missing() || active.is_flushing {
            // A flush creates both index files.
            return;
        }

        let base = active.base_offset;
        let indexes = [
            (active.offset_index.bytes_total(), OFFSET_INDEX_SUFFIX),
            (active.time_index.bytes_total(), TIME_INDEX_SUFFIX),
        ];
        for (bytes, suffix) in indexes {
            if bytes == 0 {
                let path = self.spec.dir.join(file_name(base, suffix));
                let token = self.in_flight_ops.register(Pending::Housekeeping);
                ops.push(Op::Touch { token, path });
            }
        }
    }

    /// Emits `Closed` once no operation is in flight.
    pub(super) fn maybe_closed(&mut self) {
        let is_done = matches!(self.phase, Phase::Closing { has_flushed: true })
            && self.in_flight_ops.is_empty();
        if !is_done {
            return;
        }

        self.segments.close_files();
        self.phase = Phase::Closed;
        self.events.push(LogEvent::Closed);
    }
}
