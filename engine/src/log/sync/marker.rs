//! The `sync-pending` marker file, which exists while an fsync is not known to have succeeded.
//!
//! A process may be killed before it learns that an fsync failed. Without the marker, the next
//! process would trust the page cache and a later fsync that succeeds but proves nothing.

use std::path::Path;

use millrace_io::{FileRef, Op};

use crate::in_flight::{InFlightOps, Pending};
use crate::segment::SYNC_PENDING_FILE;

/// The marker of one log, and the operations that wait for it.
#[derive(Debug, Default)]
pub(crate) struct SyncMarker {
    state: State,
    /// Whether an fsync failed, which the next recovery must know.
    has_sync_failed: bool,
    /// Syncs outside a pass that wait for the marker or for the pass to end, and truncations that
    /// wait for the marker.
    deferred: Vec<(Pending, FileRef)>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum State {
    /// The marker does not exist.
    #[default]
    Absent,
    /// The marker is being created.
    Creating,
    /// The marker exists.
    Present,
    /// There is no space for the marker and the log is closing, so the pass runs without it.
    Skipped,
    /// The marker is being removed.
    Removing,
}

impl SyncMarker {
    /// Returns whether a sync may start, and starts creating the marker if it is absent.
    pub(crate) fn ensure<M>(
        &mut self,
        dir: &Path,
        in_flight_ops: &mut InFlightOps,
        ops: &mut Vec<Op<M>>,
    ) -> bool {
        if self.state == State::Absent {
            self.create(dir, in_flight_ops, ops);
        }
        matches!(self.state, State::Present | State::Skipped)
    }

    fn create<M>(&mut self, dir: &Path, in_flight_ops: &mut InFlightOps, ops: &mut Vec<Op<M>>) {
        self.state = State::Creating;
        let token = in_flight_ops.register(Pending::SyncMarked);
        ops.push(Op::Touch { token, path: dir.join(SYNC_PENDING_FILE) });
    }

    /// Removes the marker once all syncs have succeeded.
    #[inline]
    pub(crate) fn maybe_remove<M>(
        &mut self,
        dir: &Path,
        in_flight_ops: &mut InFlightOps,
        ops: &mut Vec<Op<M>>,
    ) {
        let is_needed = |pending: &Pending| pending.is_sync() || pending.is_write_cleanup();
        if self.state == State::Present && !in_flight_ops.any(is_needed) {
            self.state = State::Removing;
            let token = in_flight_ops.register(Pending::SyncUnmarked);
            ops.push(Op::Remove { token, path: dir.join(SYNC_PENDING_FILE) });
        }
    }

    pub(crate) fn is_present(&self) -> bool {
        self.state == State::Present
    }

    /// Records that the marker was created, or that recovery has found it.
    pub(crate) const fn on_present(&mut self) {
        self.state = State::Present;
    }

    /// Records that the marker was removed, or could not be created.
    pub(crate) const fn on_absent(&mut self) {
        self.state = State::Absent;
    }

    /// Lets a closing log sync without the marker, which could not be created.
    pub(crate) fn skip(&mut self) {
        debug_assert_eq!(self.state, State::Creating);
        self.state = State::Skipped;
    }

    pub(crate) const fn on_sync_failed(&mut self) {
        self.has_sync_failed = true;
    }

    /// After a failed fsync, leaves the marker to warn the next recovery that the page cache may
    /// hold data that the disk lacks. It matters only during this boot, so it needs no sync.
    #[inline]
    pub(crate) fn maybe_store_failure<M>(
        &mut self,
        dir: &Path,
        in_flight_ops: &mut InFlightOps,
        ops: &mut Vec<Op<M>>,
    ) {
        if !self.has_sync_failed || matches!(self.state, State::Creating | State::Removing) {
            return;
        }

        self.has_sync_failed = false;
        if self.state != State::Present {
            self.create(dir, in_flight_ops, ops);
        }
    }

    /// Postpones a sync or a truncation of `file`.
    pub(crate) fn defer(&mut self, pending: Pending, file: FileRef) {
        debug_assert!(pending.is_sync() || matches!(pending, Pending::Truncation));
        self.deferred.push((pending, file));
    }

    pub(crate) const fn has_deferred(&self) -> bool {
        !self.deferred.is_empty()
    }

    pub(crate) fn any_deferred(&self, predicate: impl Fn(&Pending) -> bool) -> bool {
        self.deferred.iter().any(|(pending, _)| predicate(pending))
    }

    pub(crate) fn take_deferred(&mut self) -> Vec<(Pending, FileRef)> {
        std::mem::take(&mut self.deferred)
    }

    /// Forgets what an interrupted recovery has found or postponed.
    pub(crate) fn restart_recovery(&mut self) {
        *self = Self { has_sync_failed: self.has_sync_failed, ..Self::default() };
    }
}
