//! The leader epoch cache: the offset at which each epoch starts in a log (KIP-101, KIP-279).
//!
//! ```text
//!  offset   0 ──────────── 40 ────── 55 ─────────────── log end
//!  epoch    │ 0            │ 2       │ 3
//!           end_offset_for(0) = 40   end_offset_for(1) = (0, 40)   end_offset_for(3) = log end
//! ```
//!
//! A follower finds where its log diverges from the leader's by requesting the end offset of its
//! last epoch. Epochs and start offsets both strictly increase. There is one entry for each leader
//! change that is still in the log, so retention limits the size.

use millrace_io::spare::Spare as _;

use crate::ids::{LeaderEpoch, Offset};

/// A leader epoch and its start offset.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct EpochEntry {
    /// The leader epoch that starts here.
    pub epoch: LeaderEpoch,
    /// The offset of the epoch's first record.
    pub start_offset: Offset,
}

/// A leader epoch and its end offset.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct EpochEnd {
    /// The largest known epoch that does not exceed the requested one.
    pub epoch: LeaderEpoch,
    /// The offset after the epoch's last record.
    pub end_offset: Offset,
}

/// Whether a change is to be written to `leader-epoch-checkpoint`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum EpochChange {
    /// The entries did not change.
    Unchanged,
    /// The entries changed, so the file is out of date.
    Changed,
}

/// The epochs of one partition's log, oldest first.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LeaderEpochs {
    entries: Vec<EpochEntry>,
}

impl LeaderEpochs {
    /// Creates a cache without epochs.
    pub const fn new() -> Self {
        Self { entries: Vec::new() }
    }

    /// The epochs, oldest first.
    pub fn entries(&self) -> &[EpochEntry] {
        &self.entries
    }

    /// The epoch that is being written.
    pub fn latest(&self) -> Option<EpochEntry> {
        self.entries.last().copied()
    }

    /// Records that `entry.epoch` starts at `entry.start_offset`.
    ///
    /// - Nothing changes if the epoch is already the latest and does not now start earlier.
    /// - Conflicting entries, those with a later start or a higher epoch, are dropped. An earlier
    ///   start of the same epoch is kept, because its records are still in the log.
    /// - A negative epoch or offset causes a panic.
    #[inline]
    pub fn assign(&mut self, entry: EpochEntry) -> EpochChange {
        assert!(
            entry.epoch.0 >= 0 && entry.start_offset.0 >= 0,
            "epoch {} cannot start at {}",
            entry.epoch,
            entry.start_offset
        );

        if let Some(latest) = self.latest()
            && latest.epoch == entry.epoch
            && latest.start_offset <= entry.start_offset
        {
            return EpochChange::Unchanged;
        }
        self.replace_from(entry)
    }

    #[cold]
    fn replace_from(&mut self, entry: EpochEntry) -> EpochChange {
        while let Some(last) = self.entries.last()
            && (last.epoch > entry.epoch || last.start_offset >= entry.start_offset)
        {
            self.entries.pop();
        }
        // The epoch has an earlier start, so only the removal above has changed the entries.
        if self.latest().is_some_and(|latest| latest.epoch == entry.epoch) {
            return EpochChange::Changed;
        }

        self.entries.reserve_first();
        self.entries.push(entry);
        EpochChange::Changed
    }

    /// Returns the end of `epoch` in this log, as defined for OffsetForLeaderEpoch.
    ///
    /// - The latest epoch ends at `log_end_offset`.
    /// - For an epoch between known ones, the result is the largest epoch below it, which ends
    ///   where the next one starts.
    /// - An epoch below all known ones is returned unchanged and ends where the first known one
    ///   starts.
    /// - The result is `None` if the epoch is undefined or above all known ones. Kafka then
    ///   responds with -1 for both fields.
    pub fn end_offset_for(&self, epoch: LeaderEpoch, log_end_offset: Offset) -> Option<EpochEnd> {
        if epoch == LeaderEpoch::NONE {
            return None;
        }
        if self.latest()?.epoch == epoch {
            return Some(EpochEnd { epoch, end_offset: log_end_offset });
        }

        let above = self.entries.partition_point(|entry| entry.epoch <= epoch);
        let end_offset = self.entries.get(above)?.start_offset;
        let floor = above.checked_sub(1).and_then(|index| self.entries.get(index));
        Some(EpochEnd { epoch: floor.map_or(epoch, |entry| entry.epoch), end_offset })
    }

    /// The epoch of the record at `offset`; `None` below the first known start.
    pub fn epoch_of(&self, offset: Offset) -> Option<LeaderEpoch> {
        let above = self.entries.partition_point(|entry| entry.start_offset <= offset);
        above.checked_sub(1).and_then(|index| self.entries.get(index)).map(|entry| entry.epoch)
    }

    /// Removes the epochs that start at or after the new log end offset.
    pub fn truncate_from_end(&mut self, end_offset: Offset) -> EpochChange {
        let keep = self.entries.partition_point(|entry| entry.start_offset < end_offset);
        if end_offset.0 < 0 || keep == self.entries.len() {
            return EpochChange::Unchanged;
        }
        self.entries.truncate(keep);
        EpochChange::Changed
    }

    /// Removes the epochs that end before the new log start offset. The epoch that contains
    /// `start_offset` now starts there.
    pub(crate) fn truncate_from_start(&mut self, start_offset: Offset) -> EpochChange {
        let above = self.entries.partition_point(|entry| entry.start_offset <= start_offset);
        let Some(index) = above.checked_sub(1) else { return EpochChange::Unchanged };
        if index == 0
            && self.entries.first().is_some_and(|first| first.start_offset == start_offset)
        {
            return EpochChange::Unchanged;
        }

        self.entries.drain(..index);
        if let Some(first) = self.entries.first_mut() {
            first.start_offset = start_offset;
        }
        EpochChange::Changed
    }

    /// Checks that epochs and offsets strictly increase. For the simulator and tests.
    pub fn verify(&self) {
        for pair in self.entries.windows(2) {
            let [before, after] = pair else { continue };
            assert!(before.epoch < after.epoch, "epochs {} and {}", before.epoch, after.epoch);
            assert!(
                before.start_offset < after.start_offset,
                "epoch {} starts at {}, epoch {} at {}",
                before.epoch,
                before.start_offset,
                after.epoch,
                after.start_offset
            );
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn entry(epoch: i32, start_offset: i64) -> EpochEntry {
        EpochEntry { epoch: LeaderEpoch(epoch), start_offset: Offset(start_offset) }
    }

    fn epochs(entries: &[(i32, i64)]) -> LeaderEpochs {
        let mut epochs = LeaderEpochs::new();
        for (epoch, start_offset) in entries {
            epochs.assign(entry(*epoch, *start_offset));
        }
        epochs.verify();
        epochs
    }

    /// Returns the epoch and its end offset in a log that ends at offset 99.
    fn end(epochs: &LeaderEpochs, epoch: i32) -> Option<(i32, i64)> {
        epochs
            .end_offset_for(LeaderEpoch(epoch), Offset(99))
            .map(|end| (end.epoch.0, end.end_offset.0))
    }

    #[test]
    fn an_epoch_ends_where_the_next_one_starts() {
        let cache = epochs(&[(2, 10), (4, 40), (5, 55)]);
        assert_eq!(end(&cache, -1), None);
        assert_eq!(end(&cache, 0), Some((0, 10)), "below all: the first start");
        assert_eq!(end(&cache, 2), Some((2, 40)));
        assert_eq!(end(&cache, 3), Some((2, 40)), "between: the one below");
        assert_eq!(end(&cache, 5), Some((5, 99)), "the latest: the log's end");
        assert_eq!(end(&cache, 6), None, "above all: unknown");
        assert_eq!(end(&LeaderEpochs::new(), 0), None);
    }

    #[test]
    fn assigning_again_changes_nothing_and_contradictions_are_dropped() {
        let mut cache = epochs(&[(2, 10), (4, 40)]);
        assert_eq!(cache.assign(entry(4, 41)), EpochChange::Unchanged);
        assert_eq!(cache.assign(entry(4, 30)), EpochChange::Changed);
        assert_eq!(cache.entries(), [entry(2, 10), entry(4, 30)]);

        // Nothing was written under epoch 4, so epoch 6 takes its place.
        assert_eq!(cache.assign(entry(6, 30)), EpochChange::Changed);
        assert_eq!(cache.entries(), [entry(2, 10), entry(6, 30)]);
        assert_eq!(cache.assign(entry(3, 50)), EpochChange::Changed);
        assert_eq!(cache.entries(), [entry(2, 10), entry(3, 50)]);

        // A former leader that has lost its tail fetches more records of epoch 2.
        assert_eq!(cache.assign(entry(2, 50)), EpochChange::Changed);
        assert_eq!(cache.entries(), [entry(2, 10)]);
    }

    #[test]
    fn truncation_keeps_the_epoch_that_the_edge_lies_in() {
        let cache = epochs(&[(2, 10), (4, 40), (5, 55)]);
        let truncate_end = |offset| {
            let mut truncated = cache.clone();
            (truncated.truncate_from_end(Offset(offset)), truncated.entries.len())
        };
        assert_eq!(truncate_end(56), (EpochChange::Unchanged, 3));
        assert_eq!(truncate_end(55), (EpochChange::Changed, 2));
        assert_eq!(truncate_end(11), (EpochChange::Changed, 1));
        assert_eq!(truncate_end(0), (EpochChange::Changed, 0));
        assert_eq!(truncate_end(-1), (EpochChange::Unchanged, 3));

        let truncate_start = |offset| {
            let mut truncated = cache.clone();
            let change = truncated.truncate_from_start(Offset(offset));
            (change, truncated.entries[0], truncated.entries.len())
        };
        assert_eq!(truncate_start(9), (EpochChange::Unchanged, entry(2, 10), 3));
        assert_eq!(truncate_start(10), (EpochChange::Unchanged, entry(2, 10), 3));
        assert_eq!(truncate_start(39), (EpochChange::Changed, entry(2, 39), 3));
        assert_eq!(truncate_start(40), (EpochChange::Changed, entry(4, 40), 2));
        assert_eq!(truncate_start(1000), (EpochChange::Changed, entry(5, 1000), 1));
    }

    proptest! {
        #[test]
        fn epochs_agree_with_a_list_of_each_offsets_epoch(
            terms in proptest::collection::vec((1_i32..4, 0_i64..6), 1..12),
            requested in 0_i32..40,
            start in 0_i64..80,
        ) {
            let mut cache = LeaderEpochs::new();
            let mut log: Vec<i32> = Vec::new();
            let mut epoch = -1;
            for (step, length) in terms {
                epoch += step;
                if length > 0 {
                    cache.assign(entry(epoch, i64::try_from(log.len()).expect("small")));
                }
                log.extend((0..length).map(|_| epoch));
                cache.verify();
            }

            let log_end = Offset(i64::try_from(log.len()).expect("small"));
            for (offset, expected) in (0_i64..).zip(&log) {
                prop_assert_eq!(cache.epoch_of(Offset(offset)), Some(LeaderEpoch(*expected)));
            }

            if let Some(end) = cache.end_offset_for(LeaderEpoch(requested), log_end) {
                // The end separates the epochs up to the requested one from all later epochs.
                let split = log.iter().filter(|epoch| **epoch <= requested).count();
                prop_assert_eq!(end.end_offset.0, i64::try_from(split).expect("small"));
            }

            let start = start.min(log_end.0);
            cache.truncate_from_start(Offset(start));
            cache.verify();
            for (offset, expected) in (0_i64..).zip(&log).skip_while(|(offset, _)| *offset < start) {
                prop_assert_eq!(cache.epoch_of(Offset(offset)), Some(LeaderEpoch(*expected)));
            }
        }
    }
}
