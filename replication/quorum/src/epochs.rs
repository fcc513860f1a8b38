//! The log as the quorum sees it: where it begins and ends, which epoch has which offsets, what is synced.
//!
//! ```text
//!        start            epoch 3         epoch 7     synced   end
//!  snapshot ┃─────────────┃───────────────┃───────────┊────────┃
//! ```

use crate::message::LogEnd;

/// An epoch of the log, and the offset of its first record.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct EpochStart {
    /// The epoch.
    pub epoch: i32,
    /// Its first offset.
    pub start_offset: i64,
}

/// See the file's head.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Epochs {
    /// Where the log begins, and the epoch of the last record before that.
    start: LogEnd,
    starts: Vec<EpochStart>,
    end: i64,
    synced: i64,
}

impl Epochs {
    /// A log as a start finds it.
    ///
    /// - `start`: where it begins: the end of a snapshot, or zeros.
    /// - `starts`: its epochs, growing.
    /// - `end`: behind its last record; all below it is synced.
    pub fn new(start: LogEnd, starts: Vec<EpochStart>, end: i64) -> Self {
        assert!(end >= start.offset, "a log that ends at {end} begins at {}", start.offset);
        assert!(starts.is_sorted_by(|a, b| a.epoch < b.epoch && a.start_offset < b.start_offset));
        Self { start, starts, end, synced: end }
    }

    /// Where it begins.
    pub const fn start(&self) -> LogEnd {
        self.start
    }

    /// Where it ends.
    pub fn end(&self) -> LogEnd {
        self.position(self.end)
    }

    /// Where what is synced ends.
    pub fn synced(&self) -> LogEnd {
        self.position(self.synced)
    }

    pub(crate) fn position(&self, offset: i64) -> LogEnd {
        let below = self.starts.iter().rev().find(|it| it.start_offset < offset);
        LogEnd { epoch: below.map_or(self.start.epoch, |it| it.epoch), offset }
    }

    /// The newest epoch that is not above `epoch`, and where it ends: the last place up to which a log with that
    /// epoch as its last can be the same. Source: KIP-279.
    pub fn end_of(&self, epoch: i32) -> LogEnd {
        let count = self.starts.partition_point(|it| it.epoch <= epoch);
        let offset = self.starts.get(count).map_or(self.end, |next| next.start_offset);
        let found = count.checked_sub(1).and_then(|last| self.starts.get(last));
        LogEnd { epoch: found.map_or(self.start.epoch, |it| it.epoch), offset }
    }

    pub(crate) fn append(&mut self, epoch: i32, next_offset: i64) {
        assert!(next_offset > self.end, "an append to {next_offset} behind {}", self.end);
        let last = self.starts.last().map_or(-1, |it| it.epoch);
        assert!(epoch >= last, "epoch {epoch} behind {last}");
        if epoch > last {
            self.starts.push(EpochStart { epoch, start_offset: self.end });
        }
        self.end = next_offset;
    }

    pub(crate) fn sync(&mut self, offset: i64) {
        self.synced = self.synced.max(offset.min(self.end));
    }

    pub(crate) fn truncation(&mut self, end: i64) {
        assert!(end >= self.start.offset, "cut to {end}, below {}", self.start.offset);
        self.starts.retain(|it| it.start_offset < end);
        self.end = self.end.min(end);
        self.synced = self.synced.min(end);
    }

    /// The log begins later: what a snapshot has went.
    pub(crate) fn begin_at(&mut self, start: LogEnd) {
        if start.offset <= self.start.offset || start.offset > self.end {
            return;
        }
        let at = self.position(start.offset).epoch;
        self.start = LogEnd { epoch: at, offset: start.offset };
        let behind = self.starts.iter().position(|it| it.start_offset > start.offset);
        let kept = behind.unwrap_or(self.starts.len()).saturating_sub(1);
        self.starts.drain(..kept);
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
    fn a_cut_forgets_epochs_and_what_was_synced() {
        let mut log = log();
        log.sync(9);
        log.truncation(6);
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
