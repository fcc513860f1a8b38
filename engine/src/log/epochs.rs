//! A log's leader epochs, and whether their file is current.

use std::ops::Deref;

use bytes::Bytes;

use crate::checkpoint_file::write_epochs;
use crate::leader_epoch::{EpochChange, EpochEntry, LeaderEpochs};
use crate::{LeaderEpoch, Offset};

/// The leader epochs of a log. Every change outside recovery marks their file as dirty.
#[derive(Debug, Default)]
pub(crate) struct StoredEpochs {
    epochs: LeaderEpochs,
    /// Whether the epochs changed since their file was written.
    is_dirty: bool,
}

impl StoredEpochs {
    pub(crate) const fn is_dirty(&self) -> bool {
        self.is_dirty
    }

    /// Records the leader epoch of an appended batch, and marks the file dirty if the epoch is new.
    #[inline]
    pub(crate) fn record(&mut self, epoch: LeaderEpoch, start_offset: Offset) {
        // Legacy messages have no leader epoch.
        if epoch.0 < 0 {
            return;
        }
        if self.epochs.assign(EpochEntry { epoch, start_offset }) == EpochChange::Changed {
            self.is_dirty = true;
        }
    }

    /// Drops the epochs that start at or after the new log end.
    pub(crate) fn truncate_from_end(&mut self, end: Offset) {
        self.is_dirty |= self.epochs.truncate_from_end(end) == EpochChange::Changed;
    }

    /// Drops the epochs that end at or before the new log start.
    pub(crate) fn truncate_from_start(&mut self, start: Offset) {
        self.is_dirty |= self.epochs.truncate_from_start(start) == EpochChange::Changed;
    }

    /// Returns the file's new content, which the caller must write.
    pub(crate) fn begin_write(&mut self) -> Bytes {
        debug_assert!(self.is_dirty, "the epoch file is current");
        self.is_dirty = false;
        Bytes::from(write_epochs(&self.epochs))
    }

    pub(crate) const fn on_write_failed(&mut self) {
        self.is_dirty = true;
    }

    /// Returns the pairs of epoch and start offset that a checkpoint stores.
    pub(crate) fn to_checkpoint(&self) -> Vec<(i32, i64)> {
        let pair = |entry: &EpochEntry| (entry.epoch.0, entry.start_offset.0);
        self.epochs.entries().iter().map(pair).collect()
    }

    /// Replaces the epochs with a checkpoint's pairs of epoch and start offset.
    pub(crate) fn restore_from_checkpoint(&mut self, entries: &[(i32, i64)]) {
        self.epochs = LeaderEpochs::new();
        for (epoch, start) in entries {
            if *epoch >= 0 && *start >= 0 {
                let entry = EpochEntry { epoch: LeaderEpoch(*epoch), start_offset: Offset(*start) };
                self.epochs.assign(entry);
            }
        }
    }

    /// Replaces the epochs of a log that is being recovered.
    pub(crate) fn restore(&mut self, epochs: LeaderEpochs) {
        self.epochs = epochs;
    }

    /// Limits the epochs to the recovered log, and compares them with the content of their file.
    pub(crate) fn end_recovery(&mut self, log_end: Offset, file: Option<&Bytes>) {
        self.epochs.truncate_from_end(log_end);
        self.is_dirty = file != Some(&Bytes::from(write_epochs(&self.epochs)));
    }
}

impl Deref for StoredEpochs {
    type Target = LeaderEpochs;

    #[inline]
    fn deref(&self) -> &LeaderEpochs {
        &self.epochs
    }
}
