//! The size and write rate of topics. Each shard tallies its own logs, and the admin port combines
//! the tallies.
//!
//! The produce path counts nothing for this. A rate is derived from the change in log end offsets
//! between two tallies.

use std::collections::BTreeMap;
use std::sync::Arc;

use millrace_io::Mono;

/// The totals of several logs of one topic.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct TopicTotals {
    /// The number of logs.
    pub partitions: u64,
    /// The total size of their segments.
    pub bytes: u64,
    /// The sum of their end offsets.
    pub ends: u64,
    /// The number of offsets appended per second since the previous tally.
    pub records_per_s: u64,
}

impl TopicTotals {
    /// Adds the totals of other logs.
    pub const fn add(&mut self, other: Self) {
        self.partitions += other.partitions;
        self.bytes += other.bytes;
        // Disk size does not bound offsets, so their sum can overflow.
        self.ends = self.ends.saturating_add(other.ends);
        self.records_per_s = self.records_per_s.saturating_add(other.records_per_s);
    }
}

/// The topics of one shard at one time.
#[derive(Clone, Debug, Default)]
pub struct TopicTally {
    /// The totals, by topic name.
    pub topics: BTreeMap<Arc<str>, TopicTotals>,
    /// The number of logs of all topics.
    pub partitions: usize,
}

impl TopicTally {
    /// Tallies logs, each given as its topic, its size and its end offset. `times` holds the last
    /// time at which this tally was current, and the present time.
    #[must_use]
    pub fn next<'a>(
        &self,
        (then, now): (Mono, Mono),
        logs: impl Iterator<Item = (&'a Arc<str>, u64, u64)>,
    ) -> Self {
        let mut next = Self::default();
        for (topic, bytes, ends) in logs {
            let log = TopicTotals { partitions: 1, bytes, ends, records_per_s: 0 };
            next.topics.entry(Arc::clone(topic)).or_default().add(log);
            next.partitions += 1;
        }
        let ms = (now.since(then) / 1_000_000).max(1);
        for (topic, totals) in &mut next.topics {
            // A log that was added since then would make its whole end offset count as new records.
            let before = self.topics.get(topic).filter(|it| it.partitions == totals.partitions);
            let more = before.map_or(0, |before| totals.ends.saturating_sub(before.ends));
            totals.records_per_s = more.saturating_mul(1000).div_ceil(ms);
        }
        next
    }

    /// Whether all rates are zero, so that the tally stays valid until a log changes.
    pub fn is_at_rest(&self) -> bool {
        self.topics.values().all(|totals| totals.records_per_s == 0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_rate_is_of_logs_that_were_there_before() {
        let (old, grown) = (Arc::from("old"), Arc::from("grown"));
        let five_seconds = (Mono(0), Mono(5_000_000_000));
        let logs = [(&old, 10, 100), (&old, 20, 200), (&grown, 1, 1)];
        let first = TopicTally::default().next(five_seconds, logs.into_iter());
        assert!(first.is_at_rest());
        let logs = [(&old, 30, 600), (&old, 20, 200), (&grown, 1, 1), (&grown, 9, 9_000)];
        let second = first.next(five_seconds, logs.into_iter());
        let totals = TopicTotals { partitions: 2, bytes: 50, ends: 800, records_per_s: 100 };
        assert_eq!((second.topics["old"], second.topics["grown"].records_per_s), (totals, 0));
        assert!(!second.is_at_rest() && second.next(five_seconds, logs.into_iter()).is_at_rest());
    }
}
