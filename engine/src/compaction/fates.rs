//! Determines the transactional state of batches during compaction.
//!
//! Only data below the last stable offset is compacted, so every transaction in it has ended. The
//! transaction index lists the aborted ones, and all others were committed.
//!
//! Aborted records are removed immediately. A marker is removed `delete.retention.ms` after a pass
//! finds none of its transaction's batches. That pass also drops an abort marker's entry from the
//! `.txnindex`. A consumer that receives the entry skips the producer up to the marker, so the
//! entry must never outlive the marker. Source: KIP-98.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use crate::Offset;
use crate::batch::BatchHeader;
use crate::compaction::BatchFate;
use crate::ids::ProducerId;
use crate::log::txn_index::AbortedTxn;

/// The first offset of each aborted transaction, keyed by producer ID and marker offset.
#[derive(Clone, Debug, Default)]
pub(crate) struct Aborted(Arc<BTreeMap<(ProducerId, Offset), Offset>>);

impl Aborted {
    pub(crate) fn of(txns: impl Iterator<Item = AbortedTxn>) -> Self {
        let entries = txns.map(|txn| ((txn.producer_id, txn.last_offset), txn.first_offset));
        Self(Arc::new(entries.collect()))
    }

    /// Classifies a batch. Markers and non-transactional batches are always live.
    pub(super) fn fate_of(&self, header: &BatchHeader) -> BatchFate {
        if !header.is_transactional() || header.is_control() {
            return BatchFate::Live;
        }

        // Only the transaction of the producer's next abort marker can contain the batch.
        let id = header.producer_id;
        let next = self.0.range((id, header.base_offset)..).next();
        let is_aborted = next.is_some_and(|((producer_id, _), first)| {
            *producer_id == id && *first <= header.base_offset
        });
        if is_aborted { BatchFate::Aborted } else { BatchFate::Live }
    }

    fn has_marker(&self, header: &BatchHeader) -> bool {
        self.0.contains_key(&(header.producer_id, header.base_offset))
    }
}

/// Classifies batches, including markers, during a scan from the start of the log.
#[derive(Clone, Debug, Default)]
pub(crate) struct Fates {
    aborted: Aborted,
    /// The producers that have batches in the log since their last marker.
    with_records: BTreeSet<ProducerId>,
}

impl Fates {
    pub(crate) const fn new(aborted: Aborted) -> Self {
        Self { aborted, with_records: BTreeSet::new() }
    }

    /// Classifies the next batch. `is_last` is true for the last batch of a tracked producer.
    pub(super) fn next(&mut self, header: &BatchHeader, is_last: bool) -> BatchFate {
        if !header.is_transactional() {
            return BatchFate::Live;
        }
        if !header.is_control() {
            // An empty batch counts too, because it opens a transaction on a new replica.
            self.with_records.insert(header.producer_id);
            return self.aborted.fate_of(header);
        }

        let has_records = self.with_records.remove(&header.producer_id);
        // A replica that is built later needs the reset marker to forget the earlier producers.
        if has_records || is_last || header.producer_id == ProducerId::RESET {
            BatchFate::Live
        } else if self.aborted.has_marker(header) {
            BatchFate::IndexedMarker
        } else {
            BatchFate::OrphanMarker
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::control;
    use crate::producer_state::{EndTxn, TxnOutcome};
    use crate::{BatchBuilder, BatchFlags, BatchSpec, ProducerStamp};

    const COMMIT: EndTxn =
        EndTxn { outcome: TxnOutcome::Committed, coordinator_epoch: 0, timestamp: 1 };

    fn stamp(id: i64) -> ProducerStamp {
        ProducerStamp { id: ProducerId(id), epoch: 0, base_sequence: 0 }
    }

    fn data(id: i64, offset: i64) -> BatchHeader {
        let flags = BatchFlags { transactional: true, ..BatchFlags::default() };
        let base_offset = Offset(offset);
        let spec = BatchSpec { base_offset, flags, producer: stamp(id), ..BatchSpec::default() };
        let mut builder = BatchBuilder::new(spec);
        builder.append(1, Some(b"key"), Some(b"value"), &[]);
        BatchHeader::parse(&builder.build().unwrap()).unwrap()
    }

    fn marker(id: i64, offset: i64) -> BatchHeader {
        let header = BatchHeader::parse(&control::end_txn_batch(stamp(id), COMMIT)).unwrap();
        BatchHeader { base_offset: Offset(offset), ..header }
    }

    fn aborted(id: i64, first: i64, last: i64) -> AbortedTxn {
        AbortedTxn {
            producer_id: ProducerId(id),
            first_offset: Offset(first),
            last_offset: Offset(last),
            last_stable_offset: Offset(last),
        }
    }

    #[test]
    fn records_between_the_first_of_an_aborted_transaction_and_its_marker_are_aborted() {
        let index = Aborted::of([aborted(7, 10, 14), aborted(7, 20, 29)].into_iter());
        let fates = [9, 10, 13, 15, 19, 20, 28, 30].map(|offset| index.fate_of(&data(7, offset)));
        let live = BatchFate::Live;
        let removed = BatchFate::Aborted;
        assert_eq!(fates, [live, removed, removed, live, live, removed, removed, live]);
        assert_eq!(index.fate_of(&data(6, 12)), live, "of another producer");
        assert_eq!(index.fate_of(&data(8, 12)), live, "of another producer");
    }

    #[test]
    fn marker_stays_as_long_as_the_empty_last_batch_of_its_transaction() {
        let mut fates = Fates::default();
        // This records that producer 1 still has a batch.
        fates.next(&BatchHeader { record_count: 0, ..data(1, 0) }, true);
        assert_eq!(fates.next(&marker(1, 1), false), BatchFate::Live);
    }

    #[test]
    fn an_unneeded_marker_without_records_is_an_orphan() {
        let mut fates = Fates::new(Aborted::of([aborted(2, 1, 6)].into_iter()));
        let orphan = BatchFate::OrphanMarker;
        assert_eq!(fates.next(&data(1, 0), false), BatchFate::Live);
        assert_eq!(fates.next(&marker(1, 3), false), BatchFate::Live);
        assert_eq!(fates.next(&marker(1, 4), false), orphan, "the one before ended the records");
        assert_eq!(fates.next(&marker(2, 6), false), BatchFate::IndexedMarker);
        assert_eq!(fates.next(&marker(3, 7), true), BatchFate::Live, "the producer's last");
        assert_eq!(fates.next(&marker(3, 8), false), orphan);
        assert_eq!(fates.next(&marker(ProducerId::RESET.0, 9), false), BatchFate::Live);
    }
}
