//! What the tiered topic would hold without a tier, and what was written to the compacted one.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use millrace_engine::{BatchHeader, BatchIter, Log, ProducerId};
use millrace_net::messages::fetch::PartitionData;

use super::Checked;

/// The first timestamp. It is half a day early, so that a clock that is set back rejects nothing.
pub(crate) const EARLY_MS: i64 = 1_767_182_400_000;

/// The offset, the key and the value of a record of the compacted topic.
pub(super) type KeyedRecord = (i64, u8, Option<u8>);

/// All records of a batch have the same timestamp.
pub(super) struct Batch {
    pub header: BatchHeader,
    pub bytes: Bytes,
    /// The first offset of the batch's transaction, if it is a data batch in one.
    transaction: Option<i64>,
}

/// The outcome depends only on the offset, so a transaction ends alike in every history.
pub(super) const fn is_aborted(first_offset: i64) -> bool {
    first_offset % 2 == 0
}

#[derive(Default)]
pub(super) struct Model {
    pub batches: Vec<Batch>,
    /// The records below this offset may be deleted.
    pub deletable: i64,
    pub retention_bytes: Option<usize>,
    /// The records of the compacted topic.
    pub keyed: Vec<KeyedRecord>,
}

impl Model {
    pub(super) fn end(&self) -> i64 {
        self.batches.last().map_or(0, |batch| batch.header.next_offset().0)
    }

    /// Returns the batch that contains `offset`, and all later ones.
    pub(super) fn batches_from(&self, offset: i64) -> &[Batch] {
        &self.batches
            [self.batches.partition_point(|batch| batch.header.next_offset().0 <= offset)..]
    }

    /// Returns a producer's batches, the newest first.
    fn batches_of(&self, producer: i64) -> impl Iterator<Item = &Batch> {
        self.batches.iter().rev().filter(move |batch| batch.header.producer_id.0 == producer)
    }

    pub(super) fn next_sequence(&self, producer: i64) -> i32 {
        self.batches_of(producer)
            .find(|batch| !batch.header.is_control())
            .map_or(0, |batch| batch.header.last_sequence() + 1)
    }

    /// Returns whether a replica may have a producer's marker but none of its batches. As in Kafka,
    /// it then expects sequence 0, and a real producer would start a new epoch.
    pub(super) fn may_forget(&self, producer: i64) -> bool {
        let last = self.batches_of(producer).find(|batch| !batch.header.is_control());
        last.is_some_and(|batch| batch.header.base_offset.0 < self.deletable)
    }

    /// Returns the first offset of a producer's open transaction.
    pub(super) fn open_transaction(&self, producer: i64) -> Option<i64> {
        self.batches_of(producer).next()?.transaction
    }

    /// Returns a timestamp to search for: that of the batch at `offset`, plus one at an odd offset.
    pub(super) fn timestamp_near(&self, offset: i64) -> i64 {
        self.batches_from(offset)
            .first()
            .map_or(EARLY_MS, |batch| batch.header.max_timestamp + offset % 2)
    }

    /// Appends batches that were read from the end of the log.
    pub(super) fn extend(&mut self, records: &Bytes) -> Checked {
        for batch in BatchIter::new(records) {
            let header = batch.header;
            let producer = batch.header.producer_id.0;
            let is_data = !header.is_control();
            if header.base_offset.0 != self.end()
                || is_data && header.base_sequence != self.next_sequence(producer)
            {
                return Err(format!("a batch is lost or duplicated before {header:?}"));
            }

            let transaction = if is_data && header.is_transactional() {
                Some(self.open_transaction(producer).unwrap_or(self.end()))
            } else {
                None
            };
            self.batches.push(Batch { header, bytes: records.slice_ref(batch.bytes), transaction });
        }

        self.apply_retention();
        Ok(())
    }

    /// Marks the batches as deletable that precede the newest `retention_bytes` of the log.
    pub(super) fn apply_retention(&mut self) {
        let mut kept = 0;
        let oldest = self.batches.iter().rev().find(|batch| {
            kept += batch.bytes.len();
            self.retention_bytes.is_some_and(|limit| kept >= limit)
        });
        self.deletable = self.deletable.max(oldest.map_or(0, |batch| batch.header.base_offset.0));
    }

    /// Forgets the records from `end` on, which a disaster has taken.
    pub(super) fn truncate(&mut self, end: i64) {
        self.batches.retain(|batch| batch.header.next_offset().0 <= end);
    }

    /// Checks that `records` continue the log at `offset`. Returns the offset after them.
    pub(super) fn check_records(&self, mut offset: i64, records: &[u8]) -> Checked<i64> {
        for batch in BatchIter::new(records) {
            let base = batch.header.base_offset.0;
            // The records may skip offsets that retention is allowed to delete.
            let Some(expected) = self.batches_from(offset.max(base.min(self.deletable))).first()
            else {
                break;
            };
            if expected.bytes != batch.bytes {
                return Err(format!(
                    "offset {offset} has {:?}, not {:?}",
                    batch.header, expected.header
                ));
            }
            offset = batch.header.next_offset().0;
        }
        Ok(offset)
    }

    /// Checks that a `read_committed` consumer skips exactly the aborted batches of a response.
    pub(super) fn check_aborted(&self, data: &PartitionData) -> Checked {
        let mut listed = data.aborted_transactions.clone().unwrap_or_default();
        let mut skipped = BTreeSet::new();
        for batch in BatchIter::new(data.records.as_deref().unwrap_or_default()) {
            let offset = batch.header.base_offset.0;
            let producer = batch.header.producer_id.0;
            skipped.extend(
                listed
                    .extract_if(.., |aborted| aborted.first_offset <= offset)
                    .map(|aborted| aborted.producer_id),
            );

            if batch.header.is_control() {
                skipped.remove(&producer);
            } else if let Some(first) =
                self.batches_from(offset).first().and_then(|expected| expected.transaction)
                && offset >= self.deletable
                && skipped.contains(&producer) != is_aborted(first)
            {
                return Err(format!("the transaction at offset {offset} has the wrong outcome"));
            }
        }
        Ok(())
    }

    /// Checks that a replica knows the producers and the epochs, even of records that it never had.
    pub(super) fn check_replica(&self, log: &Log) -> Checked {
        // The first batch is skipped, because the log may start inside it.
        for Batch { header, .. } in self
            .batches_from(self.deletable)
            .iter()
            .skip(1)
            .filter(|batch| !batch.header.is_control())
        {
            let ProducerId(id) = header.producer_id;
            let state = log
                .producers()
                .entry(header.producer_id)
                .map(|entry| (entry.last_sequence() + 1, entry.txn_first_offset));
            if state != Some((self.next_sequence(id), None)) {
                return Err(format!("a replica has {state:?} for producer {id}"));
            }
            if log.epoch_of(header.base_offset) != Some(header.leader_epoch) {
                return Err(format!("a replica has {:?} for {header:?}", log.epochs()));
            }
        }
        Ok(())
    }
}

/// Returns the latest value of each key that is not deleted.
pub(super) fn latest_values(records: &[KeyedRecord]) -> BTreeMap<u8, u8> {
    let latest: BTreeMap<_, _> = records.iter().map(|(_, key, value)| (*key, *value)).collect();
    latest.into_iter().filter_map(|(key, value)| Some((key, value?))).collect()
}
