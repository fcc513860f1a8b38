//! What a log gives back that nobody uses: files, indexes, memory.

use millrace_io::{Now, Op};

use crate::Offset;
use crate::append::queue::Storage;
use crate::log::{Log, Phase};
use crate::segment::{LazyFile, Segment};
use crate::sync::pass::LazyHeld;

/// After this time without a call a log closes its files and frees what it can, ms.
pub(crate) const IDLE_MS: u64 = 30_000;

/// A log that nobody called for so long is synced where descriptors are short, ms.
pub(crate) const SHED_REST_MS: u64 = 500;

impl Log {
    /// True if there is something that an idle log would give back.
    pub(crate) fn is_holding(&self) -> bool {
        let holds = |segment: &Segment| {
            segment.file.get().is_some()
                || segment.offsets.memory_bytes() > 0
                || segment.times.memory_bytes() > 0
        };
        let is_any = self.reader.is_holding() || self.aborted.is_holding();
        is_any || self.segments.iter().any(holds)
    }

    /// Flushes indexes, closes files, frees memory: an idle log is a struct and a few bytes.
    pub(crate) fn become_idle<M>(&mut self, now: Now, ops: &mut Vec<Op<M>>) {
        // Not everything goes in one step: a sync or a flush must end first, then it comes here again.
        self.last_activity = now.mono;
        if !self.appender.is_idle() || self.reader.is_busy() || !self.cover.held.is_empty() {
            return;
        }
        let is_unsynced =
            self.durable < self.written || self.segments.iter().any(Segment::is_unsynced);
        if is_unsynced {
            self.sync.is_wanted = true;
            self.maybe_sync(now, ops);
        }
        let bases: Vec<Offset> = self.segments.iter().map(|segment| segment.base_offset).collect();
        for base in bases {
            self.flush_indexes(base, ops);
            if !is_unsynced {
                self.maybe_trim(base, ops);
            }
        }
        for segment in &mut self.segments {
            if segment.is_pinned {
                continue;
            }
            let is_syncing = is_unsynced || segment.is_unsynced();
            if !is_syncing && !segment.is_reserving && segment.file.get().is_some() {
                segment.file = LazyFile::Closed;
            }
            if !segment.is_loading {
                segment.offsets.unload();
                segment.times.unload();
            }
        }
        self.appender.shrink();
        self.cover.held = LazyHeld::default();
        self.reader.shrink();
        self.aborted.shrink();
        self.events.shrink_to_fit();
    }

    /// Closes the files that are only kept open in case, because descriptors are short elsewhere:
    /// those of segments that are synced and that nothing is being done to. Who reads from one
    /// keeps it. What was written some time ago is synced, for the next time.
    pub fn shed_files(&mut self, now: Now) {
        if !matches!(self.phase, Phase::Running) || self.sync.is_running() {
            return;
        }
        let is_quiet = self.appender.is_idle()
            && self.appender.storage == Storage::Healthy
            && self.durable == self.written;
        let is_at_rest = now.mono >= self.last_activity.plus_ms(SHED_REST_MS);
        self.sync.is_wanted |= self.durable < self.written && is_at_rest;
        let active = self.segments.len() - 1;
        for (index, segment) in self.segments.iter_mut().enumerate() {
            let is_busy = segment.is_pinned
                || segment.is_reserving
                || segment.is_trimming
                || segment.is_loading
                || segment.is_unsynced()
                || (index == active && !is_quiet);
            if !is_busy && segment.file.get().is_some() {
                segment.file = LazyFile::Closed;
            }
        }
    }
}
