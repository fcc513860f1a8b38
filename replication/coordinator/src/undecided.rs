//! Offsets that were committed in transactions that are still open.
//!
//! Their records are in the log, and take effect when the transaction commits. If several commits
//! exist for a partition, the one whose record is later in the log wins. Source: KIP-98.

use std::collections::BTreeMap;

use super::record::{OffsetKey, OffsetValue};

/// A group id, topic name and partition index.
type Place = (String, String, i32);

fn place_of(key: &OffsetKey) -> Place {
    (key.group.clone(), key.topic.clone(), key.partition)
}

/// The pending offsets of all open transactions.
#[derive(Debug, Default)]
pub(super) struct Undecided {
    /// For each producer, its latest offset per partition, with a sequence number in log order.
    producers: BTreeMap<i64, BTreeMap<Place, (u64, OffsetValue)>>,
    written: u64,
}

impl Undecided {
    /// True if no transaction is open.
    pub(super) fn is_empty(&self) -> bool {
        self.producers.is_empty()
    }

    /// Adds an offset of an open transaction. Returns whether it replaced one from the same
    /// transaction.
    pub(super) fn add(&mut self, producer_id: i64, key: &OffsetKey, value: OffsetValue) -> bool {
        self.written += 1;
        let of_producer = self.producers.entry(producer_id).or_default();
        of_producer.insert(place_of(key), (self.written, value)).is_some()
    }

    /// Discards a partition's pending offsets after a non-transactional commit or a deletion, which
    /// supersedes them however their transactions end. Returns how many were discarded.
    pub(super) fn supersede(&mut self, key: &OffsetKey) -> usize {
        if self.producers.is_empty() {
            return 0;
        }
        self.remove_before(&place_of(key), u64::MAX)
    }

    fn remove_before(&mut self, place: &Place, number: u64) -> usize {
        let mut count = 0;
        self.producers.retain(|_, of_producer| {
            if of_producer.get(place).is_some_and(|(other, _)| *other < number) {
                of_producer.remove(place);
                count += 1;
            }
            !of_producer.is_empty()
        });
        count
    }

    /// Removes and returns the offsets of a transaction that has ended. On commit, each comes with
    /// the number of older pending offsets that it superseded.
    pub(super) fn end(
        &mut self,
        producer_id: i64,
        is_committed: bool,
    ) -> Vec<(OffsetKey, OffsetValue, usize)> {
        let ended = self.producers.remove(&producer_id).unwrap_or_default();
        let each = ended.into_iter().map(|(place, (number, value))| {
            let older = if is_committed { self.remove_before(&place, number) } else { 0 };
            let (group, topic, partition) = place;
            (OffsetKey { group, topic, partition }, value, older)
        });
        each.collect()
    }

    /// Whether a group has committed an offset for the partition in an open transaction.
    pub(super) fn has(&self, group: &str, topic: &str, partition: i32) -> bool {
        !self.producers.is_empty() && {
            let place = (group.to_owned(), topic.to_owned(), partition);
            self.producers.values().any(|of_producer| of_producer.contains_key(&place))
        }
    }
}
