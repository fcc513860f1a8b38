//! The quorum's view of the log: its start and end, the offsets of each epoch, and the synced
//! offset.
//!
//! ```text
//!        start            epoch 3         epoch 7     synced   end
//!  snapshot ┃─────────────┃───────────────┃───────────┊────────┃
//! ```

use crate::message::LogEnd;

/// A leader epoch and the offset of its first record.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct EpochStart {
    /// The leader epoch.
    pub epoch: i32,
    /// The offset of the epoch's first record.
    pub start_offset: i64,
}

/// The offset range, leader epochs and synced offset of the metadata log.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Epochs {
    /// The log start offset, and the epoch of the last record before it.
    start: LogEnd,
    starts: Vec<EpochStart>,
    end: i64,
    synced: i64,
}

impl Epochs {
    /// Describes the log that was found at startup.
    ///
    /// - `start`: the log start, which is the end of a snapshot or all zeros.
    /// - `starts`: the log's epochs in ascending order.
    /// - `end`: the log end offset. All records below it must be synced.
    pub fn new(start: LogEnd, starts: Vec<EpochStart>, end: i64) -> Self {
        assert!(end >= start.offset, "a log that ends at {end} begins at {}", start.offset);
        assert!(starts.is_sorted_by(|a, b| a.epoch < b.epoch && a.start_offset < b.start_offset));
        Self { start, starts, end, synced: end }
    }

    /// Returns the log start offset and the epoch before it.
    pub const fn start(&self) -> LogEnd {
        self.start
    }

    /// Returns the log end offset and the epoch of the last record.
    pub fn end(&self) -> LogEnd {
        self.position(self.end)
    }

    /// Returns the end of the synced part of the log.
    pub fn synced(&self) -> LogEnd {
        self.position(self.synced)
    }

    /// Asserts that the offsets and the epochs are in order.
    pub(crate) fn check_invariants(&self) {
        debug_assert!(self.start.offset <= self.end && self.synced <= self.end, "{self:?}");
        debug_assert!(self.starts.is_sorted_by(|a, b| a.epoch < b.epoch), "{self:?}");
        debug_assert!(self.starts.is_sorted_by_key(|start| start.start_offset), "{self:?}");
    }

    /// Returns `offset` together with the epoch of the record before it.
    pub(crate) fn position(&self, offset: i64) -> LogEnd {
        let below = self.starts.iter().rev().find(|start| start.start_offset < offset);
        LogEnd { epoch: below.map_or(self.start.epoch, |start| start.epoch), offset }
    }

    /// Returns the latest epoch that is not greater than `epoch`, and its end offset. A log whose
    /// last epoch is `epoch` can match this log at most up to there. Source: KIP-279.
    pub fn end_of(&self, epoch: i32) -> LogEnd {
        let count = self.starts.partition_point(|start| start.epoch <= epoch);
        let offset = self.starts.get(count).map_or(self.end, |next| next.start_offset);
        let latest = count.checked_sub(1).and_then(|last| self.starts.get(last));
        LogEnd { epoch: latest.map_or(self.start.epoch, |start| start.epoch), offset }
    }

    pub(crate) fn append(&mut self, epoch: i32, next_offset: i64) {
        assert!(next_offset > self.end, "an append to {next_offset} behind {}", self.end);
        let last = self.starts.last().map_or(-1, |start| start.epoch);
        assert!(epoch >= last, "epoch {epoch} behind {last}");

        if epoch > last {
            self.starts.push(EpochStart { epoch, start_offset: self.end });
        }
        self.end = next_offset;
    }

    pub(crate) fn sync(&mut self, offset: i64) {
        self.synced = self.synced.max(offset.min(self.end));
    }

    pub(crate) fn truncate(&mut self, end: i64) {
        assert!(end >= self.start.offset, "cut to {end}, below {}", self.start.offset);
        self.starts.retain(|start| start.start_offset < end);
        self.end = self.end.min(end);
        self.synced = self.synced.min(end);
    }

    /// Advances the log start after the records in a snapshot were deleted.
    pub(crate) fn begin_at(&mut self, start: LogEnd) {
        if start.offset <= self.start.offset || start.offset > self.end {
            return;
        }

        let epoch = self.position(start.offset).epoch;
        self.start = LogEnd { epoch, offset: start.offset };

        // The epoch that contains the new start is kept, and begins there.
        let first_later = self.starts.iter().position(|entry| entry.start_offset > start.offset);
        let obsolete = first_later.unwrap_or(self.starts.len()).saturating_sub(1);
        self.starts.drain(..obsolete);
        if let Some(first) = self.starts.first_mut() {
            first.start_offset = first.start_offset.max(start.offset);
        }
        if self.end == start.offset {
            self.starts.clear();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns an unsynced log with the offsets 0 to 5 in epoch 1, and 6 to 8 in epoch 3.
    fn log() -> Epochs {
        let mut log = Epochs::default();
        for (epoch, next) in [(1, 4), (1, 6), (3, 9)] {
            log.append(epoch, next);
        }
        log
    }

    #[test]
    fn an_epoch_ends_where_the_next_one_begins() {
        let log = log();
        assert_eq!(log.end_of(0), LogEnd { epoch: 0, offset: 0 });
        assert_eq!(log.end_of(1), LogEnd { epoch: 1, offset: 6 });
        assert_eq!(log.end_of(2), LogEnd { epoch: 1, offset: 6 });
        assert_eq!(log.end_of(9), LogEnd { epoch: 3, offset: 9 });
        assert_eq!(log.end(), LogEnd { epoch: 3, offset: 9 });
        assert_eq!(log.synced(), LogEnd::default());
    }

    #[test]
    fn truncation_drops_later_epochs_and_lowers_the_synced_offset() {
        let mut log = log();
        log.sync(9);
        log.truncate(6);
        assert_eq!(log.end(), LogEnd { epoch: 1, offset: 6 });
        assert_eq!(log.synced(), log.end());

        log.sync(9);
        assert_eq!(log.synced().offset, 6);
        log.append(2, 7);

        assert_eq!(log.end_of(2), LogEnd { epoch: 2, offset: 7 });
    }

    #[test]
    fn a_log_that_begins_later_knows_the_epoch_before() {
        let mut log = log();
        log.begin_at(LogEnd { epoch: 1, offset: 5 });
        assert_eq!(log.start(), LogEnd { epoch: 1, offset: 5 });
        assert_eq!(log.end_of(1), LogEnd { epoch: 1, offset: 6 });

        log.begin_at(LogEnd { epoch: 3, offset: 9 });
        assert_eq!((log.start(), log.end()), (log.end(), log.end()));
        assert_eq!(log.end_of(3), LogEnd { epoch: 3, offset: 9 });
    }
}
