//! Clean shutdown of a log: queued batches, indexes and producer state are written and synced.

use millrace_io::{Now, Op};

use crate::Offset;
use crate::append::queue::Storage;
use crate::event::{AppendError, LogEvent};
use crate::log::{Log, Phase};
use crate::segment::{LazyFile, OFFSET_INDEX_SUFFIX, TIME_INDEX_SUFFIX, file_name};
use crate::wires::Pending;

impl Log {
    pub(crate) const fn phase_takes_writes(&self) -> bool {
        matches!(self.phase, Phase::Running | Phase::Closing)
    }

    /// Closes the log cleanly: writes queued batches, flushes indexes and producer state, and
    /// syncs.
    ///
    /// [`LogEvent::Closed`] follows, immediately if the log is unmodified. After that event,
    /// [`Self::checkpoint`] returns the state for the next startup. In-flight reads fail.
    pub fn close<M>(&mut self, now: Now, ops: &mut Vec<Op<M>>) {
        if !matches!(self.phase, Phase::Running) {
            if matches!(self.phase, Phase::Opening(_)) {
                self.phase = Phase::Failed;
            }
            self.events.push(LogEvent::Closed);
            return;
        }
        self.phase = Phase::Closing;
        self.fail_jobs();
        self.store_topic_id(ops);
        self.janitor.is_flushed = false;
        self.give_up_compaction(now, ops);
        self.end_turn(now, ops);
        self.maybe_flush_for_close(now, ops);
        self.maybe_closed();
    }

    /// Starts the final flushes and sync of a clean shutdown once nothing is queued.
    pub(crate) fn maybe_flush_for_close<M>(&mut self, now: Now, ops: &mut Vec<Op<M>>) {
        let is_due = matches!(self.phase, Phase::Closing)
            && !self.janitor.is_flushed
            && self.compaction.is_none()
            && self.cover.held.is_empty()
            && self.wires.count() == 0
            && (self.appender.is_idle() || self.appender.storage != Storage::Healthy);
        if !is_due {
            return;
        }
        self.janitor.is_flushed = true;
        self.abandon_appends(AppendError::NoSpace);
        if self.active().max_timestamp.is_some() {
            self.active_mut().index_time();
        }
        let bases: Vec<Offset> = self.segments.iter().map(|segment| segment.base_offset).collect();
        for base in bases {
            self.flush_indexes(base, ops);
            self.maybe_trim(base, ops);
        }
        self.make_empty_indexes(ops);
        self.write_closing_state(ops);
        self.sync.retry_at = None;
        if self.durable < self.written {
            self.sync.is_wanted = true;
        }
        self.maybe_sync(now, ops);
    }

    /// Creates the active segment's index files if they have no entries. Millrace does not need
    /// them, but Apache Kafka treats a segment without them as corrupt.
    fn make_empty_indexes<M>(&mut self, ops: &mut Vec<Op<M>>) {
        let active = self.active();
        if self.appender.is_directory_missing || active.is_flushing {
            // A flush creates both index files.
            return;
        }
        let (base, offsets, times) =
            (active.base_offset, active.offsets.bytes_total(), active.times.bytes_total());
        for (bytes, suffix) in [(offsets, OFFSET_INDEX_SUFFIX), (times, TIME_INDEX_SUFFIX)] {
            if bytes == 0 {
                let path = self.spec.dir.join(file_name(base, suffix));
                let token = self.wires.token(Pending::Housekeeping);
                ops.push(Op::Touch { token, path });
            }
        }
    }

    /// Emits `Closed` once no operation is in flight.
    pub(crate) fn maybe_closed(&mut self) {
        let is_done = matches!(self.phase, Phase::Closing)
            && self.janitor.is_flushed
            && self.wires.count() == 0;
        if !is_done {
            return;
        }
        for segment in &mut self.segments {
            segment.file = LazyFile::Closed;
        }
        self.phase = Phase::Closed;
        self.events.push(LogEvent::Closed);
    }
}
