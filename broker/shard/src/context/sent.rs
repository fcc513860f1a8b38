//! Counts the bytes of records that a shard sends to consumers, by partition.
//!
//! The owner of a partition cannot count them, because a fetch may repeat or discard its reads.

use std::collections::BTreeMap;

use crate::context::PartitionId;

/// The bytes sent since the last tally.
#[derive(Debug, Default)]
pub(crate) struct SentBytes {
    /// The position in `counts` for each replica number. It is valid if the id there matches.
    positions: Vec<u32>,
    counts: Vec<(PartitionId, u64)>,
    by_id: BTreeMap<PartitionId, u64>,
}

impl SentBytes {
    /// Counts without a search. `number` is the `replica_number` of the read.
    #[inline]
    pub(crate) fn add(&mut self, number: u32, id: &PartitionId, bytes: u32) {
        let position = self.positions.get(number as usize);
        match position.and_then(|position| self.counts.get_mut(*position as usize)) {
            Some((counted_id, count)) if counted_id == id => *count += u64::from(bytes),
            _ => self.insert(number as usize, id, bytes),
        }
    }

    #[cold]
    fn insert(&mut self, number: usize, id: &PartitionId, bytes: u32) {
        self.positions.resize(self.positions.len().max(number + 1), 0);
        // A position that does not fit is harmless, because `add` compares the id that it finds.
        self.positions[number] = u32::try_from(self.counts.len()).unwrap_or(0);
        self.counts.push((*id, bytes.into()));
    }

    /// Counts for a caller that has no replica number.
    pub(crate) fn add_by_id(&mut self, id: PartitionId, bytes: u64) {
        *self.by_id.entry(id).or_default() += bytes;
    }

    /// Returns the counts and resets them. A partition may occur more than once.
    pub(crate) fn take(&mut self) -> Vec<(PartitionId, u64)> {
        let Self { mut counts, by_id, .. } = std::mem::take(self);
        counts.extend(by_id);
        counts
    }
}
