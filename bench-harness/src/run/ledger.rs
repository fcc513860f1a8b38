//! Detects lost, duplicated, reordered and corrupted records.
//!
//! Each producer numbers its records per partition from 0. A consumer tracks the next expected
//! number and the gaps before it. A record that fills a gap was reordered. One that arrives again
//! is a duplicate. An acknowledged record that is still missing at the end is lost.

use std::collections::BTreeMap;

use super::stamp::Stamp;

/// Identifies one producer's records in one partition.
pub type Lane = (i32, u32);

/// The findings of one consumer, or of several that share the partitions.
#[derive(Clone, Debug, Default)]
pub struct Readings {
    lanes: BTreeMap<Lane, Reading>,
    is_unordered: bool,
    /// The number of corrupted records.
    pub changed: u64,
    /// The number of records from other runs or clients.
    pub foreign: u64,
    /// The number of duplicated records.
    pub doubled: u64,
    /// The number of records that arrived after a later one.
    pub reordered: u64,
    /// Descriptions of the first problems of each kind.
    pub examples: Vec<String>,
}

/// How far one lane was read.
#[derive(Clone, Debug, Default)]
struct Reading {
    next: u64,
    /// Numbers below `next` that did not come: start and end of each gap.
    missing: BTreeMap<u64, u64>,
}

/// The most examples that are kept.
const EXAMPLES_MAX: usize = 8;

impl Readings {
    /// Creates empty findings. With `is_unordered`, records may arrive in any order, as from a queue.
    pub fn new(is_unordered: bool) -> Self {
        Self { is_unordered, ..Self::default() }
    }

    /// Registers a record, and returns whether it is new.
    pub fn take(&mut self, partition: i32, offset: i64, stamp: &Stamp) -> bool {
        let reading = self.lanes.entry((partition, stamp.producer)).or_default();
        let number = stamp.number;
        if number == reading.next {
            reading.next += 1;
            return true;
        }
        if number > reading.next {
            reading.missing.insert(reading.next, number);
            reading.next = number + 1;
            return true;
        }
        let gap = reading.missing.range(..=number).next_back().map(|(from, to)| (*from, *to));
        let (what, count, is_new) = match gap {
            Some((from, to)) if number < to => {
                reading.missing.remove(&from);
                if from < number {
                    reading.missing.insert(from, number);
                }
                if number + 1 < to {
                    reading.missing.insert(number + 1, to);
                }
                if self.is_unordered {
                    return true;
                }
                ("reordered", &mut self.reordered, true)
            }
            Some(_) | None => ("duplicated", &mut self.doubled, false),
        };
        *count += 1;
        let producer = stamp.producer;
        self.report(|| {
            format!(
                "{what}: record {number} of producer {producer}, partition {partition}, offset {offset}"
            )
        });
        is_new
    }

    /// Registers a record with an invalid checksum.
    pub fn take_changed(&mut self, partition: i32, offset: i64) {
        self.changed += 1;
        self.report(|| format!("corrupted: partition {partition}, offset {offset}"));
    }

    fn report(&mut self, example: impl FnOnce() -> String) {
        if self.examples.len() < EXAMPLES_MAX {
            self.examples.push(example());
        }
    }

    /// Merges the findings of a consumer of other partitions.
    pub fn add(&mut self, other: Self) {
        self.lanes.extend(other.lanes);
        self.changed += other.changed;
        self.foreign += other.foreign;
        self.doubled += other.doubled;
        self.reordered += other.reordered;
        self.examples.extend(other.examples);
        self.examples.truncate(EXAMPLES_MAX);
    }
}

/// The number of records sent in each lane, and those that were not acknowledged.
#[derive(Clone, Debug, Default)]
pub struct Writings {
    lanes: BTreeMap<Lane, Writing>,
}

#[derive(Clone, Debug, Default)]
struct Writing {
    sent: u64,
    /// Start and end of what was refused, or whose answer never came.
    unacknowledged: BTreeMap<u64, u64>,
}

impl Writings {
    /// Registers that all records of a lane below `end` were sent.
    pub fn sent(&mut self, lane: Lane, end: u64) {
        let writing = self.lanes.entry(lane).or_default();
        writing.sent = writing.sent.max(end);
    }

    /// Registers that the records `from..to` of a lane were not acknowledged.
    pub fn unacknowledged(&mut self, lane: Lane, from: u64, to: u64) {
        self.lanes.entry(lane).or_default().unacknowledged.insert(from, to);
    }

    /// Merges the records of other producers.
    pub fn add(&mut self, other: Self) {
        self.lanes.extend(other.lanes);
    }

    /// Returns the number of acknowledged records.
    pub fn acknowledged(&self) -> u64 {
        let not =
            |one: &Writing| one.unacknowledged.iter().map(|(from, to)| to - from).sum::<u64>();
        self.lanes.values().map(|one| one.sent - not(one)).sum()
    }

    /// Returns the numbers of lost and of unread records that `readings` lacks, and descriptions of
    /// the first lost ones.
    ///
    /// `is_whole` is whether the consumer reached the ends of the partitions. If it did not, only
    /// gaps before a consumed record count as lost.
    pub fn missing(&self, readings: &Readings, is_whole: bool) -> (u64, u64, Vec<String>) {
        let (mut lost, mut unread, mut examples) = (0, 0, Vec::new());
        let nothing = Reading::default();
        for (lane, writing) in &self.lanes {
            let reading = readings.lanes.get(lane).unwrap_or(&nothing);
            let mut gaps: Vec<(u64, u64)> =
                reading.missing.iter().map(|(from, to)| (*from, *to)).collect();
            if reading.next < writing.sent && is_whole {
                gaps.push((reading.next, writing.sent));
            } else if reading.next < writing.sent {
                let all = writing.sent - reading.next;
                unread += all - writing.unacknowledged_within(reading.next, writing.sent);
            }
            for (from, to) in gaps {
                let within = writing.unacknowledged_within(from, to);
                lost += to - from - within;
                if within < to - from && examples.len() < EXAMPLES_MAX {
                    let (partition, producer) = lane;
                    examples.push(format!(
                        "lost: {} records starting at {from} of producer {producer}, \
                         partition {partition}",
                        to - from - within
                    ));
                }
            }
        }
        (lost, unread, examples)
    }
}

impl Writing {
    fn unacknowledged_within(&self, from: u64, to: u64) -> u64 {
        let until_to = self.unacknowledged.range(..to);
        until_to.map(|(start, end)| (*end).min(to).saturating_sub((*start).max(from))).sum()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(numbers: &[u64]) -> Readings {
        let mut readings = Readings::default();
        for number in numbers {
            readings.take(0, 0, &Stamp { run: 1, producer: 2, number: *number, due_ns: 0 });
        }
        readings
    }

    fn written(sent: u64, unacknowledged: &[(u64, u64)]) -> Writings {
        let mut writings = Writings::default();
        writings.sent((0, 2), sent);
        for (from, to) in unacknowledged {
            writings.unacknowledged((0, 2), *from, *to);
        }
        writings
    }

    /// Doubled, reordered, lost of ten records.
    fn judged(numbers: &[u64], unacknowledged: &[(u64, u64)]) -> (u64, u64, u64) {
        let readings = read(numbers);
        let (lost, _, examples) = written(10, unacknowledged).missing(&readings, true);
        assert_eq!(lost > 0, !examples.is_empty());
        (readings.doubled, readings.reordered, lost)
    }

    #[test]
    fn each_kind_of_damage_is_counted_as_what_it_is() {
        assert_eq!(judged(&[0, 1, 2, 3, 4, 5, 6, 7, 8, 9], &[]), (0, 0, 0));
        assert_eq!(judged(&[0, 1, 2, 4, 5, 6, 7, 8, 9], &[]), (0, 0, 1));
        assert_eq!(judged(&[0, 1, 2, 3, 4, 5, 6, 7], &[]), (0, 0, 2), "the end");
        assert_eq!(judged(&[], &[]), (0, 0, 10), "nothing came");
        assert_eq!(judged(&[0, 1, 2, 3, 3, 4, 5, 6, 7, 8, 9], &[]), (1, 0, 0));
        assert_eq!(judged(&[0, 1, 3, 2, 4, 5, 6, 7, 8, 9], &[]), (0, 1, 0));
        assert_eq!(judged(&[0, 5, 6, 7, 3, 3, 8, 9], &[]), (1, 1, 3), "3 came late and twice");
    }

    #[test]
    fn a_reader_that_did_not_reach_the_end_has_lost_only_what_it_passed() {
        let (lost, unread, _) = written(10, &[(8, 9)]).missing(&read(&[0, 1, 3, 4]), false);
        assert_eq!((lost, unread), (1, 4));
    }

    #[test]
    fn what_nobody_acknowledged_is_not_lost() {
        assert_eq!(judged(&[0, 1, 2, 7, 8, 9], &[(3, 7)]), (0, 0, 0));
        assert_eq!(judged(&[0, 1, 2, 7, 8, 9], &[(4, 6)]), (0, 0, 2));
        assert_eq!(judged(&[0, 1, 2], &[(2, 5), (8, 20)]), (0, 0, 3), "5, 6 and 7");
        assert_eq!(written(10, &[(4, 6)]).acknowledged(), 8);
    }
}
