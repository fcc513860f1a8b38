//! The rate limit on repeated log lines.

use std::collections::BTreeMap;

use tracing::Level;

use super::bursts::Bursts;
use super::record::Record;
use super::target;

/// The number of distinct messages that are counted in one window. Further ones are not limited.
const MESSAGES_MAX: usize = 1024;

/// Counts the lines of one window by level, target, partition and message.
#[derive(Debug)]
pub(super) struct Repeats {
    /// The number of equal lines that pass in one window; 0 means no limit.
    limit: u64,
    counts: BTreeMap<LineKey, u64>,
    bursts: Bursts,
}

/// The parts of a record that are equal in its repeats.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
struct LineKey {
    level: Level,
    target: &'static str,
    partition: Option<String>,
    message: String,
}

impl Repeats {
    pub(super) fn new(limit: u32) -> Self {
        Self { limit: limit.into(), counts: BTreeMap::new(), bursts: Bursts::default() }
    }

    /// Counts a line and returns whether to write it. `DEBUG` and `TRACE` lines always pass,
    /// because the operator enabled them to see every event. So do the lines of the audit log.
    pub(super) fn admit(&mut self, record: &Record) -> bool {
        if self.limit == 0 || record.level > Level::INFO || record.target == target::AUDIT {
            return true;
        }
        if let Some(is_admitted) = self.bursts.admit(record) {
            return is_admitted;
        }

        let key = LineKey {
            level: record.level,
            target: record.target,
            partition: record.partition.clone(),
            message: record.message.clone(),
        };
        // A line that the full table cannot count is written.
        if self.counts.len() >= MESSAGES_MAX && !self.counts.contains_key(&key) {
            return true;
        }

        let count = self.counts.entry(key).or_default();
        *count += 1;
        *count <= self.limit
    }

    pub(super) fn is_empty(&self) -> bool {
        self.counts.is_empty() && self.bursts.is_empty()
    }

    /// Starts a new window. Returns one summary for each message that exceeded the limit.
    pub(super) fn end_window(&mut self) -> Vec<Record> {
        let counts = std::mem::take(&mut self.counts).into_iter();
        let exceeded = counts.filter(|(_, count)| *count > self.limit);
        let summaries = exceeded.map(|(key, count)| Record {
            partition: key.partition,
            fields: vec![("suppressed", (count - self.limit).into())],
            ..Record::new(key.level, key.target, key.message)
        });
        summaries.chain(self.bursts.end_window()).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn record(level: Level, partition: usize, peer: usize) -> Record {
        Record {
            partition: Some(format!("t-{partition}")),
            fields: vec![("peer", peer.into())],
            ..Record::new(level, "x", "failed".to_owned())
        }
    }

    #[test]
    fn repeats_are_summarized_whatever_their_fields() {
        let mut repeats = Repeats::new(2);
        let admitted = [1, 2, 3, 4, 5].map(|peer| repeats.admit(&record(Level::WARN, 0, peer)));
        assert_eq!(admitted, [true, true, false, false, false]);
        assert!(repeats.admit(&record(Level::WARN, 1, 1)), "another partition is no repeat");

        let summaries: Vec<_> = repeats.end_window().iter().map(Record::to_string).collect();
        assert_eq!(summaries, ["WARN  x: t-0: failed suppressed=3"]);
        assert!(repeats.admit(&record(Level::WARN, 0, 1)), "a new window has begun");
    }

    #[test]
    fn debug_lines_and_a_limit_of_zero_are_not_limited() {
        for (limit, level) in [(1, Level::DEBUG), (0, Level::WARN)] {
            let mut repeats = Repeats::new(limit);
            assert!((0..5).all(|_| repeats.admit(&record(level, 0, 0))));
        }
    }

    #[test]
    fn distinct_messages_pass_and_use_bounded_memory() {
        let mut repeats = Repeats::new(1);
        assert!((0..2 * MESSAGES_MAX).all(|partition| repeats.admit(&record(
            Level::WARN,
            partition,
            0
        ))));
        assert_eq!(repeats.counts.len(), MESSAGES_MAX);
    }
}
