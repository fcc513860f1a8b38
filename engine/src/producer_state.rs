//! A partition's state for idempotent and transactional producers (KIP-98).
//!
//! Each producer has an epoch, its last five batches (sequence numbers, offsets and timestamp), the
//! epoch of the coordinator that last ended a transaction, and the first offset of its open
//! transaction. This state classifies an append as new, duplicate, out of order or fenced.
//!
//! | Batch | Result |
//! | --- | --- |
//! | unknown producer | appended, with any sequence number |
//! | older epoch | `InvalidEpoch` (47) |
//! | newer epoch | appended if its sequence number is 0, otherwise error 45 |
//! | same epoch, one of the last five batches | duplicate, with the original offset |
//! | same epoch, next sequence number (wraps to 0) | appended |
//! | same epoch, any other sequence number | `OutOfOrder` (45) |
//! | not transactional, during an open transaction | `NotTransactional` (48) |
//!
//! The log calls [`ProducerState::check`] for each client batch. It calls [`ProducerState::record`]
//! for every batch that is appended or replayed by recovery. The state depends only on the log's
//! content, so a snapshot plus the log's tail reproduces it, except that Kafka's snapshots keep
//! only one batch per producer.
//!
//! A producer is removed only when it expires, because a retry from an evicted producer would be
//! stored twice. Memory is limited by rejecting new producers instead
//! ([`ProducerState::check_producer_limit`]).

mod changes;

use std::collections::{BTreeMap, VecDeque};

use self::changes::Changes;
use crate::batch::BatchHeader;
use crate::ids::{Offset, ProducerId};

/// The number of batches tracked per producer. Clients have at most five requests in flight
/// (KIP-98), so they retry an older batch only after a change of leader.
pub(crate) const BATCHES_PER_PRODUCER: usize = 5;

/// The epoch of an unknown producer. Kafka: `NO_PRODUCER_EPOCH`.
pub(crate) const NO_PRODUCER_EPOCH: i16 = -1;

/// The metadata of a recent batch, used to detect duplicates.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct BatchMetadata {
    /// The sequence number of the batch's last record.
    pub last_sequence: i32,
    /// The offset of the batch's last record.
    pub last_offset: Offset,
    /// The last offset minus the first. The same delta applies to sequence numbers.
    pub offset_delta: i32,
    /// The batch's largest timestamp in milliseconds.
    pub timestamp: i64,
}

impl BatchMetadata {
    /// Returns the first record's sequence number. Sequence numbers wrap from 2^31 - 1 to 0.
    pub(crate) const fn base_sequence(&self) -> i32 {
        self.last_sequence.wrapping_sub(self.offset_delta) & i32::MAX
    }

    /// Returns the offset of the batch's first record.
    pub const fn base_offset(&self) -> Offset {
        self.last_offset.plus(-(self.offset_delta as i64))
    }
}

/// The state of one producer in a partition.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ProducerEntry {
    /// The producer's latest known epoch.
    pub epoch: i16,
    /// The epoch of the coordinator that last ended one of the producer's transactions, or -1.
    pub coordinator_epoch: i32,
    /// The largest timestamp of the producer's last append, in milliseconds. Expiry is based on it.
    pub last_timestamp: i64,
    /// The first offset of the producer's open transaction, if any.
    pub txn_first_offset: Option<Offset>,
    /// The offset of the producer's last batch or marker.
    last_seen: Offset,
    batches: [BatchMetadata; BATCHES_PER_PRODUCER],
    batch_count: usize,
}

impl ProducerEntry {
    const fn unknown() -> Self {
        Self {
            epoch: NO_PRODUCER_EPOCH,
            coordinator_epoch: -1,
            last_timestamp: -1,
            txn_first_offset: None,
            last_seen: Offset(-1),
            batches: [BatchMetadata {
                last_sequence: -1,
                last_offset: Offset(-1),
                offset_delta: 0,
                timestamp: -1,
            }; BATCHES_PER_PRODUCER],
            batch_count: 0,
        }
    }

    /// Returns the tracked batches, oldest first.
    pub fn batches(&self) -> &[BatchMetadata] {
        self.batches.get(..self.batch_count).unwrap_or_default()
    }

    /// Returns the newest tracked batch.
    pub(crate) fn last_batch(&self) -> Option<&BatchMetadata> {
        self.batches().last()
    }

    /// Returns the offset of the producer's last batch or marker, or -1 if it is unknown.
    pub const fn last_seen(&self) -> Offset {
        self.last_seen
    }

    /// Returns the last sequence number, or -1 if no batch of this epoch is tracked.
    pub fn last_sequence(&self) -> i32 {
        self.last_batch().map_or(-1, |batch| batch.last_sequence)
    }

    /// Sets the epoch. A new one restarts the sequence numbers, so the batches are dropped.
    fn enter_epoch(&mut self, epoch: i16) {
        if self.epoch != epoch {
            self.epoch = epoch;
            self.batch_count = 0;
        }
    }

    fn push(&mut self, batch: BatchMetadata) {
        if self.batch_count == BATCHES_PER_PRODUCER {
            self.batches.copy_within(1.., 0);
            self.batch_count -= 1;
        }
        if let Some(slot) = self.batches.get_mut(self.batch_count) {
            *slot = batch;
            self.batch_count += 1;
        }
        self.last_timestamp = batch.timestamp;
    }
}

/// The action for a client batch that passed the producer checks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Admission {
    /// The batch is new and must be appended.
    Append,
    /// The batch is already in the log. As in Kafka, the response has no error and the original
    /// offset and timestamp.
    Duplicate(BatchMetadata),
}

/// The reason that a batch fails the producer checks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ProducerError {
    /// A newer instance of the producer has written. Kafka: 47 INVALID_PRODUCER_EPOCH.
    InvalidEpoch {
        /// The ID of the producer whose batch was rejected.
        producer_id: ProducerId,
        /// The batch's epoch.
        epoch: i16,
        /// The producer's latest known epoch.
        current: i16,
    },
    /// An earlier batch is missing. Kafka: 45 OUT_OF_ORDER_SEQUENCE_NUMBER.
    OutOfOrder {
        /// The ID of the producer whose batch was rejected.
        producer_id: ProducerId,
        /// The batch's first sequence.
        base_sequence: i32,
        /// The last sequence in the log, or -1.
        last_sequence: i32,
    },
    /// A new epoch that does not start at sequence 0. Kafka: 45 OUT_OF_ORDER_SEQUENCE_NUMBER.
    NewEpochNotAtZero {
        /// The ID of the producer whose batch was rejected.
        producer_id: ProducerId,
        /// The batch's epoch.
        epoch: i16,
        /// The batch's first sequence.
        base_sequence: i32,
        /// The producer's previous epoch.
        current: i16,
    },
    /// A non-transactional batch arrived during an open transaction. Kafka: 48 INVALID_TXN_STATE.
    NotTransactional {
        /// The ID of the producer whose batch was rejected.
        producer_id: ProducerId,
    },
    /// A marker from a coordinator that was replaced. Kafka: 52 TRANSACTION_COORDINATOR_FENCED.
    CoordinatorFenced {
        /// The ID of the producer whose batch was rejected.
        producer_id: ProducerId,
        /// The marker's coordinator epoch.
        coordinator_epoch: i32,
        /// The latest known coordinator epoch.
        current: i32,
    },
    /// The producer is new and the partition has reached its producer limit. Kafka has no such
    /// limit.
    TooManyProducers {
        /// The number of producers that the partition tracks.
        count: usize,
    },
}

impl std::fmt::Display for ProducerError {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::InvalidEpoch { producer_id, epoch, current } => {
                write!(
                    f,
                    "epoch {epoch} of producer {producer_id} is older than the current epoch \
                     {current}"
                )
            }
            Self::OutOfOrder { producer_id, base_sequence, last_sequence } => write!(
                f,
                "sequence {base_sequence} of producer {producer_id} does not follow {last_sequence}"
            ),
            Self::NewEpochNotAtZero { producer_id, epoch, base_sequence, current } => write!(
                f,
                "epoch {epoch} of producer {producer_id} follows {current} and starts at \
                 sequence {base_sequence}, not 0"
            ),
            Self::NotTransactional { producer_id } => {
                write!(f, "producer {producer_id} has an open transaction")
            }
            Self::CoordinatorFenced { producer_id, coordinator_epoch, current } => write!(
                f,
                "coordinator epoch {coordinator_epoch} for producer {producer_id} is older than \
                 the current epoch {current}"
            ),
            Self::TooManyProducers { count } => write!(
                f,
                "the partition tracks {count} producer ids and accepts no new ones until some \
                 expire; reuse producers, lower producer.id.expiration.ms or raise \
                 millrace.producer.ids.max"
            ),
        }
    }
}

impl std::error::Error for ProducerError {}

/// A transaction that a marker ended, for the transaction index.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CompletedTxn {
    /// The producer that ran the transaction.
    pub producer_id: ProducerId,
    /// The offset of the transaction's first record.
    pub first_offset: Offset,
    /// The offset of the transaction's marker.
    pub last_offset: Offset,
    /// Whether it was committed or aborted.
    pub outcome: TxnOutcome,
    /// The first offset that is still undecided after this transaction, as stored in the index.
    pub last_stable_offset: Offset,
}

/// How a transaction ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TxnOutcome {
    /// The transaction's records are visible to all consumers.
    Committed,
    /// The transaction's records are skipped by `read_committed` consumers.
    Aborted,
}

/// The content of a transaction marker (control record type 0 or 1).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct EndTxn {
    /// Whether the marker commits or aborts the transaction.
    pub outcome: TxnOutcome,
    /// Epoch of the coordinator that wrote it.
    pub coordinator_epoch: i32,
    /// The marker record's timestamp in milliseconds.
    pub timestamp: i64,
}

/// All producers of one partition.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ProducerState {
    producers: BTreeMap<ProducerId, ProducerEntry>,
    /// Open transactions by their first offset.
    ongoing: BTreeMap<Offset, ProducerId>,
    /// Maps the first offset of each ended transaction to its marker's offset, until the high
    /// watermark passes the marker.
    unreplicated: BTreeMap<Offset, Offset>,
    /// The sequence numbers at which unknown producers must resume. See [`Self::record_rejected`].
    refused: VecDeque<Refused>,
    changes: Changes,
}

/// A rejected batch of an unknown producer, which the producer will retry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Refused {
    producer_id: ProducerId,
    epoch: i16,
    base_sequence: i32,
}

/// The maximum number of unknown producers whose first rejected batch is tracked.
const REFUSED_MAX: usize = 1024;

impl ProducerState {
    /// Rejects a batch from a new producer if `producers_max` producers are already tracked.
    pub(crate) fn check_producer_limit(
        &self,
        header: &BatchHeader,
        producers_max: usize,
    ) -> Result<(), ProducerError> {
        let id = header.producer_id;
        let count = self.producers.len();
        if count >= producers_max && id.is_some() && !self.producers.contains_key(&id) {
            return Err(ProducerError::TooManyProducers { count });
        }
        Ok(())
    }

    /// Checks a client's batch before it is appended.
    ///
    /// - A batch without a producer ID always gets [`Admission::Append`].
    /// - Only a coordinator's batches (transactional offset commits) pass validation with a
    ///   negative sequence number. For those, only the epoch is checked.
    pub fn check(&self, header: &BatchHeader) -> Result<Admission, ProducerError> {
        let producer_id = header.producer_id;
        if !producer_id.is_some() {
            return Ok(Admission::Append);
        }
        let Some(entry) = self.producers.get(&producer_id) else {
            // An unknown producer may start at any sequence, but must not skip a rejected batch.
            return self.check_refused(header).map(|()| Admission::Append);
        };

        if header.base_sequence < 0 {
            check_epoch(producer_id, header.producer_epoch, entry)?;
        } else {
            if let Some(batch) = find_duplicate(entry, header) {
                return Ok(Admission::Duplicate(*batch));
            }
            check_epoch(producer_id, header.producer_epoch, entry)?;
            check_sequence(header, entry)?;
        }

        if entry.txn_first_offset.is_some() && !header.is_transactional() {
            return Err(ProducerError::NotTransactional { producer_id });
        }
        Ok(Admission::Append)
    }

    /// Records that a batch was rejected with a retriable error, such as a full disk or a timeout.
    ///
    /// An unknown producer may start at any sequence number. Without this record, its next
    /// in-flight batch would be accepted first, and the rejected batch could never be appended.
    pub fn record_rejected(&mut self, header: &BatchHeader) {
        let BatchHeader { producer_id, producer_epoch: epoch, base_sequence, .. } = *header;
        let is_first = producer_id.is_some()
            && base_sequence >= 0
            && !self.producers.contains_key(&producer_id)
            && self.refused_of(producer_id, epoch).is_none();
        if is_first {
            self.refused.truncate(REFUSED_MAX - 1);
            self.refused.push_front(Refused { producer_id, epoch, base_sequence });
        }
    }

    fn refused_of(&self, producer_id: ProducerId, epoch: i16) -> Option<&Refused> {
        self.refused
            .iter()
            .find(|refused| refused.producer_id == producer_id && refused.epoch == epoch)
    }

    /// Checks that an unknown producer's batch does not skip one that was rejected.
    fn check_refused(&self, header: &BatchHeader) -> Result<(), ProducerError> {
        let BatchHeader { producer_id, producer_epoch: epoch, base_sequence, .. } = *header;
        match self.refused_of(producer_id, epoch) {
            Some(refused) if base_sequence > refused.base_sequence => {
                let last_sequence = refused.base_sequence - 1;
                Err(ProducerError::OutOfOrder { producer_id, base_sequence, last_sequence })
            }
            _ => Ok(()),
        }
    }

    /// Checks a transaction marker before it is appended.
    pub(crate) fn check_marker(
        &self,
        header: &BatchHeader,
        marker: EndTxn,
    ) -> Result<(), ProducerError> {
        let producer_id = header.producer_id;
        let Some(entry) = self.producers.get(&producer_id) else { return Ok(()) };
        check_epoch(producer_id, header.producer_epoch, entry)?;
        if marker.coordinator_epoch < entry.coordinator_epoch {
            return Err(ProducerError::CoordinatorFenced {
                producer_id,
                coordinator_epoch: marker.coordinator_epoch,
                current: entry.coordinator_epoch,
            });
        }
        Ok(())
    }

    /// Checks a marker that bumps the producer epoch, in addition to [`Self::check_marker`]. If it
    /// carries the current epoch it is a retry, and must not end a transaction that began since.
    pub(crate) fn check_raised(&self, header: &BatchHeader) -> Result<(), ProducerError> {
        let BatchHeader { producer_id, producer_epoch: epoch, .. } = *header;
        // The maximum epoch appears only in markers and cannot be bumped.
        match self.producers.get(&producer_id) {
            Some(entry) if self.is_in_transaction(producer_id, epoch) && epoch < i16::MAX => {
                Err(ProducerError::InvalidEpoch { producer_id, epoch, current: entry.epoch })
            }
            Some(_) | None => Ok(()),
        }
    }

    /// Whether a producer has a transaction open in this epoch.
    pub fn is_in_transaction(&self, producer_id: ProducerId, epoch: i16) -> bool {
        let entry = self.producers.get(&producer_id);
        entry.is_some_and(|entry| entry.txn_first_offset.is_some() && entry.epoch == epoch)
    }

    /// Updates the state for a data batch that was appended or recovered.
    ///
    /// - `header` is the header as stored, with its final offsets and timestamps.
    /// - No checks are made, because the log is authoritative. Control batches and batches without
    ///   a producer ID are ignored.
    pub fn record(&mut self, header: &BatchHeader) {
        let producer_id = header.producer_id;
        if !producer_id.is_some() || header.is_control() {
            return;
        }
        if !self.refused.is_empty() {
            self.refused.retain(|refused| refused.producer_id != producer_id);
        }

        // A lookup is cheaper than the entry API, and almost always succeeds.
        let entry = match self.producers.get_mut(&producer_id) {
            Some(entry) => entry,
            None => self.producers.entry(producer_id).or_insert_with(ProducerEntry::unknown),
        };
        self.changes.on_batch(producer_id, entry.last_seen);
        entry.enter_epoch(header.producer_epoch);
        entry.push(BatchMetadata {
            last_sequence: header.last_sequence(),
            last_offset: header.last_offset(),
            offset_delta: header.last_offset_delta,
            timestamp: header.max_timestamp,
        });
        entry.last_seen = header.last_offset();

        if header.is_transactional() && entry.txn_first_offset.is_none() {
            entry.txn_first_offset = Some(header.base_offset);
            self.ongoing.insert(header.base_offset, producer_id);
        }
    }

    /// Updates the state for a transaction marker that was appended or recovered.
    ///
    /// Returns the transaction that it ends, or `None` if the producer had none open here.
    pub fn record_marker(&mut self, header: &BatchHeader, marker: EndTxn) -> Option<CompletedTxn> {
        let producer_id = header.producer_id;
        if !producer_id.is_some() {
            return None;
        }
        // This special marker makes the log forget all producers without an open transaction.
        if producer_id == ProducerId::RESET {
            self.producers.retain(|_, entry| entry.txn_first_offset.is_some());
            self.changes = Changes::default();
            return None;
        }

        let entry = self.producers.entry(producer_id).or_insert(ProducerEntry::unknown());
        self.changes.on_batch(producer_id, entry.last_seen);
        entry.enter_epoch(header.producer_epoch);
        entry.coordinator_epoch = marker.coordinator_epoch;
        entry.last_timestamp = marker.timestamp;
        entry.last_seen = header.last_offset();

        let first_offset = entry.txn_first_offset.take()?;
        let last_offset = header.last_offset();
        self.ongoing.remove(&first_offset);
        self.unreplicated.insert(first_offset, last_offset);

        let undecided = self.first_undecided_offset();
        Some(CompletedTxn {
            producer_id,
            first_offset,
            last_offset,
            outcome: marker.outcome,
            last_stable_offset: undecided.unwrap_or(last_offset.next()),
        })
    }

    /// Returns the first offset of the earliest transaction that has no marker.
    pub fn first_undecided_offset(&self) -> Option<Offset> {
        self.ongoing.keys().next().copied()
    }

    /// Returns the first offset of a transaction that is undecided or whose marker is at or above
    /// the high watermark. The last stable offset is the smaller of this and the high watermark.
    pub(crate) fn first_unstable_offset(&self) -> Option<Offset> {
        let unreplicated = self.unreplicated.keys().next().copied();
        match (self.first_undecided_offset(), unreplicated) {
            (Some(undecided), Some(unreplicated)) => Some(undecided.min(unreplicated)),
            (undecided, unreplicated) => undecided.or(unreplicated),
        }
    }

    /// Drops ended transactions whose marker is below the high watermark or the log start offset.
    pub fn on_high_watermark(&mut self, high_watermark: Offset) {
        if !self.unreplicated.is_empty() {
            self.unreplicated.retain(|_, marker| *marker >= high_watermark);
        }
    }

    /// Removes idle producers and returns their number.
    ///
    /// `is_active` receives the timestamp and the offset of a producer's last batch. A producer with an
    /// open transaction never expires.
    pub fn expire(&mut self, is_active: impl Fn(i64, Offset) -> bool) -> usize {
        let before = self.producers.len();
        self.producers.retain(|id, entry| {
            let is_kept = entry.txn_first_offset.is_some()
                || is_active(entry.last_timestamp, entry.last_seen);
            if !is_kept {
                self.changes.add(*id);
            }
            is_kept
        });

        self.changes.limit(self.producers.len());
        before - self.producers.len()
    }

    /// Returns what this state knows about the batches below `end`.
    pub(crate) fn before(&self, end: Offset) -> Self {
        let mut earlier = Self::default();
        for (id, entry) in &self.producers {
            let mut entry = *entry;
            entry.batch_count = entry.batches().partition_point(|batch| batch.last_offset < end);
            entry.txn_first_offset = entry.txn_first_offset.filter(|first| *first < end);
            // A producer that was last seen after `end` is kept only if it has an earlier batch.
            if !(Offset(0)..end).contains(&entry.last_seen) {
                let Some(last) = entry.last_batch() else { continue };
                entry.last_seen = last.last_offset;
            }

            earlier.ongoing.extend(entry.txn_first_offset.map(|first| (first, *id)));
            earlier.producers.insert(*id, entry);
        }
        earlier
    }

    /// Removes all producers and transactions.
    pub fn clear(&mut self) {
        *self = Self::default();
    }

    /// Returns the producers that have changed since the previous call, or `None` if any may have.
    /// `unwritten` has the producers of the batches from `written` on.
    pub(crate) fn take_changed(
        &mut self,
        written: Offset,
        unwritten: Vec<ProducerId>,
    ) -> Option<Vec<ProducerId>> {
        self.changes.take(written, unwritten)
    }

    /// Takes over the changes of the state that this one replaces in a log that ends at `end`.
    pub(crate) fn continue_tracking(&mut self, earlier: &mut Self, end: Offset) {
        let Some(mut changed) = std::mem::take(&mut earlier.changes).take(end, Vec::new()) else {
            return;
        };

        let ids = earlier.producers.keys().chain(self.producers.keys());
        changed.extend(ids.filter(|id| earlier.entry(**id) != self.entry(**id)));
        self.changes.take(end, changed);
    }

    /// The producers in the order of their ids.
    pub fn iter(&self) -> impl Iterator<Item = (ProducerId, &ProducerEntry)> {
        self.producers.iter().map(|(producer_id, entry)| (*producer_id, entry))
    }

    /// Returns the state of one producer, if it is tracked.
    pub fn entry(&self, producer_id: ProducerId) -> Option<&ProducerEntry> {
        self.producers.get(&producer_id)
    }

    /// Returns the number of tracked producers.
    pub fn len(&self) -> usize {
        self.producers.len()
    }

    /// Returns whether no producer is tracked.
    pub fn is_empty(&self) -> bool {
        self.producers.is_empty()
    }

    /// Restores a producer from a snapshot entry. Another call for the same producer and epoch adds
    /// a newer batch.
    pub fn restore(&mut self, producer_id: ProducerId, restored: RestoredProducer) {
        let existing = self.producers.get(&producer_id);
        let existing = existing.filter(|entry| entry.epoch == restored.epoch);
        let mut entry = existing.copied().unwrap_or(ProducerEntry::unknown());

        entry.epoch = restored.epoch;
        entry.coordinator_epoch = restored.coordinator_epoch;
        if let Some(batch) = restored.last_batch {
            entry.push(batch);
            entry.last_seen = batch.last_offset;
        }
        entry.last_timestamp = restored.last_timestamp;
        entry.txn_first_offset = restored.txn_first_offset;

        if let Some(first_offset) = restored.txn_first_offset {
            self.ongoing.insert(first_offset, producer_id);
        }
        self.producers.insert(producer_id, entry);
        self.changes = Changes::default();
    }

    /// Adds what a state of later batches knows about a producer. The batches may overlap.
    pub fn merge(&mut self, producer_id: ProducerId, later: &ProducerEntry) {
        let mut entry = self.entry(producer_id).copied().unwrap_or(ProducerEntry::unknown());
        entry.enter_epoch(later.epoch);
        for batch in later.batches() {
            if entry.last_batch().is_none_or(|last| last.last_offset < batch.last_offset) {
                entry.push(*batch);
            }
        }

        let merged = ProducerEntry {
            coordinator_epoch: entry.coordinator_epoch.max(later.coordinator_epoch),
            last_seen: entry.last_seen.max(later.last_seen),
            batches: entry.batches,
            batch_count: entry.batch_count,
            ..*later
        };
        self.rewind(producer_id, Some(&merged));
    }

    /// Rolls back a producer's state for a batch that could not be written.
    ///
    /// `before` is the producer's previous entry, or `None` if it was unknown. Batches must be
    /// rolled back in the reverse order of recording.
    pub(crate) fn rewind(&mut self, producer_id: ProducerId, before: Option<&ProducerEntry>) {
        if !producer_id.is_some() {
            return;
        }

        let after = match before {
            Some(entry) => self.producers.insert(producer_id, *entry),
            None => self.producers.remove(&producer_id),
        };
        self.changes.add(producer_id);
        self.changes.limit(self.producers.len());

        if let Some(first_offset) = after.and_then(|entry| entry.txn_first_offset) {
            self.ongoing.remove(&first_offset);
        }
        if let Some(first_offset) = before.and_then(|entry| entry.txn_first_offset) {
            self.ongoing.insert(first_offset, producer_id);
            self.unreplicated.remove(&first_offset);
        }
    }

    /// Checks all invariants with a full scan. The simulator and tests call it.
    pub fn verify(&self) {
        let open = self.producers.values().filter(|entry| entry.txn_first_offset.is_some()).count();
        assert_eq!(open, self.ongoing.len(), "open transactions and their index differ");

        for (first_offset, producer_id) in &self.ongoing {
            let entry = self.producers.get(producer_id);
            assert_eq!(
                entry.and_then(|entry| entry.txn_first_offset),
                Some(*first_offset),
                "producer {producer_id} does not know its transaction"
            );
        }
    }
}

/// One producer's entry in a snapshot.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RestoredProducer {
    /// The producer's latest known epoch.
    pub epoch: i16,
    /// The epoch of the coordinator that last ended one of the producer's transactions, or -1.
    pub coordinator_epoch: i32,
    /// The largest timestamp of the producer's last append, in milliseconds. Expiry is based on it.
    pub last_timestamp: i64,
    /// The first offset of the producer's open transaction, if any.
    pub txn_first_offset: Option<Offset>,
    /// The batch that the entry describes, if any.
    pub last_batch: Option<BatchMetadata>,
}

/// Returns the tracked batch of `entry` of which `header` is a retry.
pub fn find_duplicate<'a>(
    entry: &'a ProducerEntry,
    header: &BatchHeader,
) -> Option<&'a BatchMetadata> {
    if entry.epoch != header.producer_epoch {
        return None;
    }
    entry.batches().iter().find(|batch| {
        batch.last_sequence == header.last_sequence()
            && batch.base_sequence() == header.base_sequence
    })
}

fn check_epoch(
    producer_id: ProducerId,
    epoch: i16,
    entry: &ProducerEntry,
) -> Result<(), ProducerError> {
    if epoch < entry.epoch {
        let current = entry.epoch;
        return Err(ProducerError::InvalidEpoch { producer_id, epoch, current });
    }
    Ok(())
}

fn check_sequence(header: &BatchHeader, entry: &ProducerEntry) -> Result<(), ProducerError> {
    let BatchHeader { producer_id, producer_epoch: epoch, base_sequence, .. } = *header;
    if entry.epoch == NO_PRODUCER_EPOCH {
        return Ok(());
    }

    if epoch != entry.epoch {
        if base_sequence == 0 {
            return Ok(());
        }
        let current = entry.epoch;
        return Err(ProducerError::NewEpochNotAtZero {
            producer_id,
            epoch,
            base_sequence,
            current,
        });
    }

    // If only a marker was seen in this epoch, the last sequence is -1, so only 0 can follow.
    let last_sequence = entry.last_sequence();
    let expected = if last_sequence == i32::MAX { 0 } else { last_sequence + 1 };
    if base_sequence != expected {
        return Err(ProducerError::OutOfOrder { producer_id, base_sequence, last_sequence });
    }
    Ok(())
}

#[cfg(test)]
mod tests;
