//! Offsets that were committed in transactions that are still open.
//!
//! Their records are in the log, and take effect when the transaction commits. If several commits
//! exist for a partition, the one whose record is later in the log wins. Source: KIP-98.

use std::collections::BTreeMap;

use super::record::{OffsetKey, OffsetValue};

/// A partition that a group commits offsets for.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
struct GroupPartition {
    group: String,
    topic: String,
    partition: i32,
}

impl GroupPartition {
    fn of(key: &OffsetKey) -> Self {
        Self { group: key.group.clone(), topic: key.topic.clone(), partition: key.partition }
    }
}

#[derive(Debug)]
struct PendingOffset {
    /// A number that increases in log order.
    sequence: u64,
    value: OffsetValue,
}

/// An offset of a transaction that has ended.
pub(super) struct EndedOffset {
    pub key: OffsetKey,
    pub value: OffsetValue,
    /// The number of older pending offsets that were discarded because this one was committed.
    pub superseded: usize,
}

/// The pending offsets of all open transactions.
#[derive(Debug, Default)]
pub(super) struct TxnOffsets {
    /// The latest offset per partition, by producer id.
    producers: BTreeMap<i64, BTreeMap<GroupPartition, PendingOffset>>,
    last_sequence: u64,
}

impl TxnOffsets {
    /// True if no transaction is open.
    pub(super) fn is_empty(&self) -> bool {
        self.producers.is_empty()
    }

    /// Adds an offset of an open transaction. Returns whether it replaced one from the same
    /// transaction.
    pub(super) fn add(&mut self, producer_id: i64, key: &OffsetKey, value: OffsetValue) -> bool {
        self.last_sequence += 1;
        let pending = PendingOffset { sequence: self.last_sequence, value };
        let offsets = self.producers.entry(producer_id).or_default();
        offsets.insert(GroupPartition::of(key), pending).is_some()
    }

    /// Discards a partition's pending offsets after a non-transactional commit or a deletion, which
    /// supersedes them however their transactions end. Returns how many were discarded.
    pub(super) fn supersede(&mut self, key: &OffsetKey) -> usize {
        if self.producers.is_empty() {
            return 0;
        }
        self.remove_before(&GroupPartition::of(key), u64::MAX)
    }

    /// Discards a partition's pending offsets that precede `sequence`, and returns their count.
    fn remove_before(&mut self, key: &GroupPartition, sequence: u64) -> usize {
        let mut count = 0;
        self.producers.retain(|_, offsets| {
            if offsets.get(key).is_some_and(|pending| pending.sequence < sequence) {
                offsets.remove(key);
                count += 1;
            }
            !offsets.is_empty()
        });
        count
    }

    /// Removes and returns the offsets of a transaction that has ended.
    pub(super) fn end(&mut self, producer_id: i64, is_committed: bool) -> Vec<EndedOffset> {
        let offsets = self.producers.remove(&producer_id).unwrap_or_default();
        let ended = offsets.into_iter().map(|(key, PendingOffset { sequence, value })| {
            let superseded = if is_committed { self.remove_before(&key, sequence) } else { 0 };
            let GroupPartition { group, topic, partition } = key;
            EndedOffset { key: OffsetKey { group, topic, partition }, value, superseded }
        });
        ended.collect()
    }

    /// Whether a group has committed an offset for the partition in an open transaction.
    pub(super) fn has(&self, group: &str, topic: &str, partition: i32) -> bool {
        if self.producers.is_empty() {
            return false;
        }

        let key = GroupPartition { group: group.to_owned(), topic: topic.to_owned(), partition };
        self.producers.values().any(|offsets| offsets.contains_key(&key))
    }
}
