//! Tracks which producer snapshots a log has on disk.

use crate::Offset;

/// The state of a log's producer snapshot files.
#[derive(Debug, Default)]
pub(crate) struct Snapshots {
    /// The newest offset at which producer state is stored. A snapshot that is still being written
    /// does not count.
    stored_end: Offset,
    retry: SnapshotRetry,
    /// The offset of the newest snapshot that may not be at a segment's base offset.
    loose: Option<Offset>,
    /// A snapshot that was written in place of a segment's own, which failed. It stays as long as
    /// its segment, because a truncation removes all later snapshots.
    substitute: Option<Offset>,
    /// No other snapshot that is not at a base offset lies above this offset.
    untracked_max: Offset,
}

/// The retry state of a producer snapshot. On a full disk, segments are deleted without the
/// snapshot, but only after one retry.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum SnapshotRetry {
    /// The last snapshot was written.
    #[default]
    None,
    /// The last snapshot failed, and is retried before segments are deleted.
    Due,
    /// The retry is in flight, and segment deletion waits for it.
    InFlight,
}

impl Snapshots {
    /// Returns the offset below which no segment is needed to rebuild the producer state.
    pub(crate) const fn stored_end(&self) -> Offset {
        self.stored_end
    }

    pub(crate) const fn retry(&self) -> SnapshotRetry {
        self.retry
    }

    /// Returns the offset of the newest snapshot that may not be at a segment's base offset.
    pub(super) const fn loose(&self) -> Option<Offset> {
        self.loose
    }

    /// Records a written snapshot. Returns the previous one, which is now obsolete unless a segment
    /// starts there.
    pub(super) fn on_written(&mut self, offset: Offset) -> Option<Offset> {
        let previous = self.loose.replace(offset);
        let obsolete = previous.filter(|old| *old != offset && Some(*old) != self.substitute);

        // A retry replaces a segment's failed snapshot, so it is kept as long as that segment.
        if self.retry == SnapshotRetry::InFlight {
            self.substitute.get_or_insert(offset);
        }
        obsolete
    }

    /// Lets the segments below `offset` be deleted, whether or not its snapshot was written.
    pub(super) fn on_attempt_ended(&mut self, offset: Offset) {
        self.stored_end = self.stored_end.max(offset);
        self.retry = SnapshotRetry::None;
    }

    pub(super) const fn schedule_retry(&mut self) {
        self.retry = SnapshotRetry::Due;
    }

    pub(crate) fn begin_retry(&mut self) {
        debug_assert_eq!(self.retry, SnapshotRetry::Due);
        self.retry = SnapshotRetry::InFlight;
    }

    /// Takes the substitute snapshot if its segment was deleted.
    pub(crate) fn take_substitute_below(&mut self, first_base: Offset) -> Option<Offset> {
        self.substitute.take_if(|offset| *offset < first_base)
    }

    /// Records the offset of the producer state that recovery has loaded.
    pub(crate) const fn restore_stored_end(&mut self, offset: Offset) {
        self.stored_end = offset;
    }

    /// Records a snapshot that recovery has found between two base offsets.
    pub(crate) fn restore_loose(&mut self, offset: Offset) {
        if let Some(other) = self.loose.filter(|other| *other != offset) {
            self.on_untracked(other.min(offset));
        }
        self.loose = self.loose.max(Some(offset));
    }

    /// Records a snapshot that may exist, although it has failed or is obsolete.
    pub(super) fn on_untracked(&mut self, offset: Offset) {
        self.untracked_max = self.untracked_max.max(offset);
    }

    /// Returns the snapshots that may not be at a base offset, if they include all above `end`.
    pub(super) fn tracked(&self, end: Offset) -> Option<impl Iterator<Item = Offset>> {
        (self.untracked_max <= end).then(|| self.loose.into_iter().chain(self.substitute))
    }

    /// Forgets the snapshots above `end`, which recovery has removed.
    pub(super) fn truncate(&mut self, end: Offset) {
        self.loose.take_if(|offset| *offset > end);
        self.substitute.take_if(|offset| *offset > end);
        self.untracked_max = self.untracked_max.min(end);
    }

    /// Forgets what an interrupted recovery has restored.
    pub(crate) const fn restart_recovery(&mut self) {
        self.stored_end = Offset(0);
        self.loose = None;
    }
}
