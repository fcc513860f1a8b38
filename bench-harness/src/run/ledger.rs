//! Detects lost, duplicated, reordered and corrupted records.
//!
//! Each producer numbers its records per partition from 0. A consumer tracks the next expected
//! number and the gaps before it. A record that fills a gap was reordered. One that arrives again
//! is a duplicate. An acknowledged record that is still missing at the end is lost.

use std::collections::BTreeMap;

use millrace_load::plan::stamp::Stamp;

/// Identifies one producer's records in one partition, as the partition and the producer's number.
pub(crate) type Lane = (i32, u32);

/// The findings of one consumer, or of several that share the partitions.
#[derive(Clone, Debug, Default)]
pub(crate) struct ConsumerLedger {
    lanes: BTreeMap<Lane, ConsumedLane>,
    is_unordered: bool,
    /// The number of corrupted records.
    pub corrupted: u64,
    /// The number of records from other runs or clients.
    pub foreign: u64,
    /// The number of duplicated records.
    pub duplicated: u64,
    /// The number of records that arrived after a later one.
    pub reordered: u64,
    /// Descriptions of the first problems of each kind.
    pub examples: Vec<String>,
}

/// How far one lane was read.
#[derive(Clone, Debug, Default)]
struct ConsumedLane {
    next: u64,
    /// The start and end of each gap below `next`.
    missing: BTreeMap<u64, u64>,
}

/// The maximum number of examples that are kept.
const EXAMPLES_MAX: usize = 8;

impl ConsumerLedger {
    /// Creates empty findings. With `is_unordered`, records may arrive in any order, as from a queue.
    pub(crate) fn new(is_unordered: bool) -> Self {
        Self { is_unordered, ..Self::default() }
    }

    /// Registers a record, and returns whether it is new.
    pub(crate) fn record(&mut self, partition: i32, offset: i64, stamp: &Stamp) -> bool {
        let consumed = self.lanes.entry((partition, stamp.producer)).or_default();
        let number = stamp.number;
        if number == consumed.next {
            consumed.next += 1;
            return true;
        }
        if number > consumed.next {
            consumed.missing.insert(consumed.next, number);
            consumed.next = number + 1;
            return true;
        }

        // An earlier number either fills a gap or is a duplicate.
        let gap = consumed.missing.range(..=number).next_back().map(|(from, to)| (*from, *to));
        let (problem, count, is_new) = match gap {
            Some((from, to)) if number < to => {
                consumed.missing.remove(&from);
                if from < number {
                    consumed.missing.insert(from, number);
                }
                if number + 1 < to {
                    consumed.missing.insert(number + 1, to);
                }
                if self.is_unordered {
                    return true;
                }
                ("reordered", &mut self.reordered, true)
            }
            Some(_) | None => ("duplicated", &mut self.duplicated, false),
        };

        *count += 1;
        let producer = stamp.producer;
        self.report(|| {
            format!(
                "{problem}: record {number} of producer {producer}, partition {partition}, offset {offset}"
            )
        });
        is_new
    }

    /// Registers a record with an invalid checksum.
    pub(crate) fn record_corrupted(&mut self, partition: i32, offset: i64) {
        self.corrupted += 1;
        self.report(|| format!("corrupted: partition {partition}, offset {offset}"));
    }

    fn report(&mut self, example: impl FnOnce() -> String) {
        if self.examples.len() < EXAMPLES_MAX {
            self.examples.push(example());
        }
    }

    /// Merges the findings of a consumer of other partitions.
    pub(crate) fn add(&mut self, other: Self) {
        self.lanes.extend(other.lanes);
        self.corrupted += other.corrupted;
        self.foreign += other.foreign;
        self.duplicated += other.duplicated;
        self.reordered += other.reordered;
        self.examples.extend(other.examples);
        self.examples.truncate(EXAMPLES_MAX);
    }
}

/// The number of records sent in each lane, and those that were not acknowledged.
#[derive(Clone, Debug, Default)]
pub(crate) struct ProducerLedger {
    lanes: BTreeMap<Lane, ProducedLane>,
}

#[derive(Clone, Debug, Default)]
struct ProducedLane {
    sent: u64,
    /// The start and end of each range that was rejected or got no response.
    unacknowledged: BTreeMap<u64, u64>,
}

/// The acknowledged records that a consumer group has not received.
#[derive(Clone, Debug, Default)]
pub(crate) struct Missing {
    /// The number of records that the group should have seen.
    pub lost: u64,
    /// The number of records after the point at which the group stopped.
    pub unread: u64,
    /// Descriptions of the first lost records.
    pub examples: Vec<String>,
}

impl ProducerLedger {
    /// Registers that all records of a lane below `end` were sent.
    pub(crate) fn sent(&mut self, lane: Lane, end: u64) {
        let produced = self.lanes.entry(lane).or_default();
        produced.sent = produced.sent.max(end);
    }

    /// Registers that the records `from..to` of a lane were not acknowledged.
    pub(crate) fn unacknowledged(&mut self, lane: Lane, from: u64, to: u64) {
        self.lanes.entry(lane).or_default().unacknowledged.insert(from, to);
    }

    /// Merges the records of other producers.
    pub(crate) fn add(&mut self, other: Self) {
        self.lanes.extend(other.lanes);
    }

    /// Returns the number of acknowledged records.
    pub(crate) fn acknowledged(&self) -> u64 {
        let unacknowledged = |lane: &ProducedLane| {
            lane.unacknowledged.iter().map(|(from, to)| to - from).sum::<u64>()
        };
        self.lanes.values().map(|lane| lane.sent - unacknowledged(lane)).sum()
    }

    /// Returns the acknowledged records that `consumer_ledger` lacks.
    ///
    /// `reached_end` is whether the consumer reached the ends of the partitions. If it did not, only
    /// gaps before a consumed record count as lost.
    pub(crate) fn missing(&self, consumer_ledger: &ConsumerLedger, reached_end: bool) -> Missing {
        let Missing { mut lost, mut unread, mut examples } = Missing::default();
        let nothing = ConsumedLane::default();

        for (lane, produced) in &self.lanes {
            let consumed = consumer_ledger.lanes.get(lane).unwrap_or(&nothing);
            let mut gaps: Vec<(u64, u64)> =
                consumed.missing.iter().map(|(from, to)| (*from, *to)).collect();
            if consumed.next < produced.sent && reached_end {
                gaps.push((consumed.next, produced.sent));
            } else if consumed.next < produced.sent {
                let remaining = produced.sent - consumed.next;
                unread += remaining - produced.unacknowledged_within(consumed.next, produced.sent);
            }

            for (from, to) in gaps {
                let unacknowledged = produced.unacknowledged_within(from, to);
                lost += to - from - unacknowledged;
                if unacknowledged < to - from && examples.len() < EXAMPLES_MAX {
                    let (partition, producer) = lane;
                    examples.push(format!(
                        "lost: {} records starting at {from} of producer {producer}, \
                         partition {partition}",
                        to - from - unacknowledged
                    ));
                }
            }
        }
        Missing { lost, unread, examples }
    }
}

impl ProducedLane {
    /// Returns how many of the records `from..to` were not acknowledged.
    fn unacknowledged_within(&self, from: u64, to: u64) -> u64 {
        let until_to = self.unacknowledged.range(..to);
        until_to.map(|(start, end)| (*end).min(to).saturating_sub((*start).max(from))).sum()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(numbers: &[u64]) -> ConsumerLedger {
        let mut consumer_ledger = ConsumerLedger::default();
        for number in numbers {
            consumer_ledger.record(
                0,
                0,
                &Stamp { run: 1, producer: 2, number: *number, due_ns: 0 },
            );
        }
        consumer_ledger
    }

    fn written(sent: u64, unacknowledged: &[(u64, u64)]) -> ProducerLedger {
        let mut producer_ledger = ProducerLedger::default();
        producer_ledger.sent((0, 2), sent);
        for (from, to) in unacknowledged {
            producer_ledger.unacknowledged((0, 2), *from, *to);
        }
        producer_ledger
    }

    /// Returns how many of ten records were duplicated, reordered and lost.
    fn count_problems(numbers: &[u64], unacknowledged: &[(u64, u64)]) -> (u64, u64, u64) {
        let consumer_ledger = read(numbers);
        let Missing { lost, examples, .. } =
            written(10, unacknowledged).missing(&consumer_ledger, true);
        assert_eq!(lost > 0, !examples.is_empty());
        (consumer_ledger.duplicated, consumer_ledger.reordered, lost)
    }

    #[test]
    fn duplicates_reordering_and_loss_are_counted_separately() {
        assert_eq!(count_problems(&[0, 1, 2, 3, 4, 5, 6, 7, 8, 9], &[]), (0, 0, 0));
        assert_eq!(count_problems(&[0, 1, 2, 4, 5, 6, 7, 8, 9], &[]), (0, 0, 1));
        assert_eq!(count_problems(&[0, 1, 2, 3, 4, 5, 6, 7], &[]), (0, 0, 2), "the end");
        assert_eq!(count_problems(&[], &[]), (0, 0, 10), "nothing came");
        assert_eq!(count_problems(&[0, 1, 2, 3, 3, 4, 5, 6, 7, 8, 9], &[]), (1, 0, 0));
        assert_eq!(count_problems(&[0, 1, 3, 2, 4, 5, 6, 7, 8, 9], &[]), (0, 1, 0));
        assert_eq!(
            count_problems(&[0, 5, 6, 7, 3, 3, 8, 9], &[]),
            (1, 1, 3),
            "3 came late and twice"
        );
    }

    #[test]
    fn records_after_an_early_stop_are_unread_and_not_lost() {
        // Record 2 is lost. Records 5 to 9 are unread, except for the unacknowledged record 8.
        let Missing { lost, unread, .. } =
            written(10, &[(8, 9)]).missing(&read(&[0, 1, 3, 4]), false);
        assert_eq!((lost, unread), (1, 4));
    }

    #[test]
    fn unacknowledged_records_are_not_lost() {
        assert_eq!(count_problems(&[0, 1, 2, 7, 8, 9], &[(3, 7)]), (0, 0, 0));
        assert_eq!(count_problems(&[0, 1, 2, 7, 8, 9], &[(4, 6)]), (0, 0, 2));
        assert_eq!(count_problems(&[0, 1, 2], &[(2, 5), (8, 20)]), (0, 0, 3), "5, 6 and 7");
        assert_eq!(written(10, &[(4, 6)]).acknowledged(), 8);
    }
}
