//! The clean end of a log: what is queued is written, indexes and producers are stored, all is synced.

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

    /// Ends the log cleanly: writes what is queued, flushes indexes and producers, syncs.
    ///
    /// [`LogEvent::Closed`] follows, at once for a log that nobody touched; then
    /// [`Self::checkpoint`] is what the next start needs. Reads under way fail.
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
        self.janitor.is_flushed = false;
        self.give_up_compaction(now, ops);
        self.end_turn(now, ops);
        self.maybe_flush_for_close(now, ops);
        self.maybe_closed();
    }

    /// Once nothing is queued: the last flushes and the sync of a clean stop.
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

    /// Makes the indexes of the active segment that have no entry. Nobody here needs the files, but Apache
    /// Kafka takes a segment without them for damaged.
    fn make_empty_indexes<M>(&mut self, ops: &mut Vec<Op<M>>) {
        let active = self.active();
        if self.appender.is_directory_missing || active.is_flushing {
            // A flush makes both.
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

    /// Tells `Closed` once nothing is under way any more.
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
