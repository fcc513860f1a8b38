//! Releases the open files, loaded indexes and buffers of an idle log, and those of the sealed
//! segments that a busy log no longer uses.

use millrace_io::{Mono, Now, Op, Token};

use crate::in_flight::Pending;
use crate::log::append::storage::Storage;
use crate::log::index_loading::OPEN_SEGMENTS_MAX;
use crate::log::{Log, MoveState, Phase};
use crate::segment::{LazyFile, Segment};

/// The idle time in milliseconds after which a log closes its files and frees memory.
pub(crate) const IDLE_MS: u64 = 30_000;

/// The interval in milliseconds at which unused sealed segments are released.
const RELEASE_INTERVAL_MS: u64 = 5_000;

/// When file descriptors are scarce, a log is synced after this many idle milliseconds.
pub(crate) const SHED_IDLE_MS: u64 = 500;

/// Which logs are synced so that their files can be closed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Shedding {
    /// Descriptors are scarce, so the logs that have not been used for a moment are synced.
    Idle,
    /// Another log is waiting for a descriptor, so all logs are synced.
    Urgent,
}

/// Why a running log opens a file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OpenPurpose {
    /// The file is a segment for which no append is waiting.
    Read,
    /// The file is the active segment, and an append is waiting for it.
    Append,
    /// A roll, a sync, an index flush or a compaction needs the file, and closes one when it ends.
    Maintenance,
    /// The file is the empty segment of a new log, and no request is waiting for it.
    Creation,
}

impl Log {
    /// Returns the purpose of an open that is in flight, or `None` if the log is not running.
    pub fn open_purpose(&self, token: Token) -> Option<OpenPurpose> {
        if !self.is_running() {
            return None;
        }
        let pending = self.in_flight_ops.get(token)?;
        if matches!(pending, Pending::IndexLookup(_)) {
            return Some(OpenPurpose::Read);
        }
        let Pending::SegmentOpened { base } = *pending else {
            return Some(OpenPurpose::Maintenance);
        };

        Some(if self.segments.find(base).is_some_and(Segment::is_unsynced) {
            OpenPurpose::Maintenance
        } else if base == self.segments.active().base_offset && !self.appender.is_idle() {
            OpenPurpose::Append
        } else if self.segments.len() == 1 && self.segments.active().bytes == 0 {
            OpenPurpose::Creation
        } else {
            OpenPurpose::Read
        })
    }

    /// Returns whether the log is being opened.
    pub const fn is_opening(&self) -> bool {
        matches!(self.phase, Phase::Opening(_))
    }

    /// Returns whether the log is working to open, close or delete its files. It cannot shed any
    /// of them until that ends.
    pub fn is_in_transition(&self) -> bool {
        !self.is_running() && !self.in_flight_ops.is_empty()
    }

    /// Returns when [`Self::maybe_release`] has work, if the log holds any resources.
    #[inline]
    pub(super) fn release_deadline(&self) -> Option<Mono> {
        let idle_at = self.activity.last_used().plus_ms(IDLE_MS);
        if self.segments.has_sealed_resources() {
            return Some(idle_at.min(self.activity.last_release().plus_ms(RELEASE_INTERVAL_MS)));
        }

        let holds_resources = self.reader.holds_resources()
            || self.aborted.holds_resources()
            || self.segments.active().holds_resources();
        holds_resources.then_some(idle_at)
    }

    /// Releases everything if the log is idle, and otherwise its unused sealed segments.
    pub(super) fn maybe_release<M>(&mut self, now: Now, ops: &mut Vec<Op<M>>) {
        if !self.is_running() || self.release_deadline().is_none_or(|due| now.mono < due) {
            return;
        }

        self.activity.record_release(now.mono);
        if now.mono >= self.activity.last_used().plus_ms(IDLE_MS) {
            return self.become_idle(now, ops);
        }

        // Entries whose flush has failed would otherwise stay in memory while the log is busy.
        if self.storage == Storage::Healthy && self.move_state != MoveState::Paused {
            self.flush_sealed_indexes(ops);
        }
        self.release_unused_segments(now);
    }

    /// Frees the indexes and closes the files of the sealed segments that nothing is using.
    pub(super) fn release_unused_segments(&mut self, now: Now) {
        // Recovery needs the files that it has scanned.
        if !self.is_running() {
            return;
        }

        // A job on a slow disk must keep its segment, however long ago it began.
        let now = if self.reader.is_busy() { self.activity.last_used() } else { now.mono };
        self.segments.release_unused(now, OPEN_SEGMENTS_MAX);
    }

    /// Flushes indexes, closes files and frees memory, which leaves little more than the struct.
    fn become_idle<M>(&mut self, now: Now, ops: &mut Vec<Op<M>>) {
        // Resources that wait for a sync or flush are released by a later call.
        self.activity.record_use(now.mono);
        if !self.appender.is_idle() || self.reader.is_busy() || !self.held.is_empty() {
            return;
        }

        let is_unsynced =
            self.offsets.has_unsynced() || self.segments.working_set().any(Segment::is_unsynced);
        if is_unsynced {
            self.sync.request();
            self.maybe_sync(now, ops);
        }

        self.maybe_write_epochs(ops);
        for base in self.segments.working_bases() {
            self.flush_indexes(base, ops);
            if !is_unsynced {
                self.maybe_trim(base, ops);
            }
        }

        self.segments.update_working_set(|segment| {
            // A pinned segment cannot be reopened, because compaction is still renaming its files.
            if segment.is_pinned {
                return;
            }
            let is_syncing = is_unsynced || segment.is_unsynced();
            if !is_syncing && !segment.reservation.is_reserving() && segment.file.get().is_some() {
                segment.file = LazyFile::Closed;
            }
            if !segment.is_loading {
                segment.offset_index.unload();
                segment.time_index.unload();
            }
        });

        self.appender.shrink();
        self.held.reset();
        self.cover.forget_demand_count();
        self.prefetcher.shrink();
        self.reader.shrink();
        self.unload_aborted();
        self.segments.shrink_working_set();
        self.events.shrink_to_fit();
    }

    /// Closes files that are not needed, because file descriptors are scarce.
    ///
    /// This covers segments that are synced and not in use. It also starts a sync, so that a later
    /// call can close the other files.
    pub fn shed_files(&mut self, now: Now, shedding: Shedding) {
        if !matches!(self.phase, Phase::Running) || self.sync.is_running() {
            return;
        }

        let is_quiet = self.appender.is_idle()
            && self.storage == Storage::Healthy
            && self.offsets.durable() == self.offsets.written();
        let may_sync = shedding == Shedding::Urgent
            || now.mono >= self.activity.last_used().plus_ms(SHED_IDLE_MS);
        if self.offsets.has_unsynced() && may_sync {
            self.sync.request();
        }

        let active = self.segments.active().base_offset;
        self.segments.update_working_set(|segment| {
            segment.offset_index.close_file();

            let is_busy = segment.is_pinned
                || segment.reservation.is_busy()
                || segment.is_loading
                || segment.is_unsynced()
                || (segment.base_offset == active && !is_quiet);
            // A file that a reader shares would stay open, and the next use would open it twice.
            if !is_busy && segment.file.get().is_some_and(|file| !file.is_shared()) {
                segment.file = LazyFile::Closed;
            }
        });
    }
}
