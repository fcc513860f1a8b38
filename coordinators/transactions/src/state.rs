//! The state of one transactional id, and the records for its transitions.

use std::collections::BTreeMap;

use millrace_io::ticket::Ticket;
use millrace_io::{Mono, Now, WallMs};
use millrace_wire::TopicPartition;

use crate::records::transaction_log_value::{PartitionsSchema, TransactionLogValue};
use crate::request::{Decision, Producer, Protocol, TxnDescription, TxnResponse};

/// The state of a transactional id, with Kafka's names. The discriminants are stored in the log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(i8)]
pub enum Status {
    /// The producer is initialized and has not started a transaction.
    Empty = 0,
    /// A transaction is open.
    Ongoing = 1,
    /// The commit is decided, and its markers are being written.
    PrepareCommit = 2,
    /// The abort is decided, and its markers are being written.
    PrepareAbort = 3,
    /// All partitions have the commit marker.
    CompleteCommit = 4,
    /// All partitions have the abort marker.
    CompleteAbort = 5,
}

impl Status {
    const ALL: [Self; 6] = [
        Self::Empty,
        Self::Ongoing,
        Self::PrepareCommit,
        Self::PrepareAbort,
        Self::CompleteCommit,
        Self::CompleteAbort,
    ];

    /// Returns the state with this id, or `None` for an id that never appears in the log.
    pub(crate) fn from_code(code: i8) -> Option<Self> {
        Self::ALL.get(usize::try_from(code).ok()?).copied()
    }

    /// Returns the state's name in the Kafka protocol.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Empty => "Empty",
            Self::Ongoing => "Ongoing",
            Self::PrepareCommit => "PrepareCommit",
            Self::PrepareAbort => "PrepareAbort",
            Self::CompleteCommit => "CompleteCommit",
            Self::CompleteAbort => "CompleteAbort",
        }
    }

    /// Returns the decision of a prepared transaction, whose markers are not all written yet.
    pub(crate) const fn decision(self) -> Option<Decision> {
        match self {
            Self::PrepareCommit => Some(Decision::Commit),
            Self::PrepareAbort => Some(Decision::Abort),
            Self::Empty | Self::Ongoing | Self::CompleteCommit | Self::CompleteAbort => None,
        }
    }
}

/// A request that adds partitions to a transaction.
#[derive(Clone, Debug)]
pub(crate) struct AddRequest {
    pub(crate) ticket: Ticket,
    pub(crate) producer: Producer,
    pub(crate) partitions: Vec<TopicPartition>,
    pub(crate) protocol: Protocol,
}

/// A record that is being appended, and the responses to send when it is committed.
#[derive(Clone, Debug)]
pub(crate) struct Change {
    /// The new state. `None` removes the id.
    pub(crate) value: Option<TransactionLogValue>,
    pub(crate) last_epoch: i16,
    pub(crate) responses: Vec<(Ticket, TxnResponse)>,
}

/// The timeout tracking of an open transaction; see [`Txn::timeout_tracking`].
#[derive(Clone, Copy, Debug)]
pub(crate) struct TimeoutTracking {
    pub(crate) since: Mono,
    /// Whether the transaction was already open when the log was loaded.
    pub(crate) is_loaded: bool,
    /// Whether the transaction's timeout has been logged.
    pub(crate) is_reported: bool,
}

/// The state of one transactional id.
#[derive(Clone, Debug)]
pub(crate) struct Txn {
    /// The last committed record's value. The epoch is -1 until the first record is committed.
    pub(crate) value: TransactionLogValue,
    pub(crate) status: Status,
    /// The previous epoch, used to recognize retries, or -1. It is stored in a Millrace-specific
    /// tagged field, which Kafka skips (KAFKA-20357).
    pub(crate) last_epoch: i16,
    /// When this process first saw the current transaction open.
    pub(crate) timeout_tracking: Option<TimeoutTracking>,
    pub(crate) change: Option<Change>,
    /// The partitions that still need a marker, and whether one is in flight.
    pub(crate) unmarked: BTreeMap<TopicPartition, bool>,
    /// The requests that are waiting for the previous transaction or change to complete.
    pub(crate) parked: Vec<AddRequest>,
}

/// The maximum epoch, which appears only in markers.
pub(crate) const EPOCH_MAX: i16 = i16::MAX;
/// The last epoch that a producer is given.
pub(crate) const EPOCH_LAST: i16 = EPOCH_MAX - 1;

impl Txn {
    pub(crate) const fn new(value: TransactionLogValue, status: Status) -> Self {
        Self {
            last_epoch: value.last_producer_epoch,
            value,
            status,
            timeout_tracking: None,
            change: None,
            unmarked: BTreeMap::new(),
            parked: Vec::new(),
        }
    }

    /// Creates the state of a new transactional id that has no record in the log yet.
    pub(crate) fn unused(producer_id: i64) -> Self {
        let value = TransactionLogValue {
            producer_id,
            producer_epoch: -1,
            transaction_start_timestamp_ms: -1,
            ..TransactionLogValue::default()
        };
        Self::new(value, Status::Empty)
    }

    pub(crate) const fn producer(&self) -> Producer {
        Producer { id: self.value.producer_id, epoch: self.value.producer_epoch }
    }

    /// Whether a transaction is unfinished or a change is in flight.
    pub(crate) fn is_open(&self) -> bool {
        self.status == Status::Ongoing || self.status.decision().is_some() || self.change.is_some()
    }

    /// Returns the current record with a new status, as the base of the next record.
    fn next(&self, status: Status, now: WallMs) -> TransactionLogValue {
        TransactionLogValue {
            previous_producer_id: self.value.producer_id,
            next_producer_id: -1,
            next_producer_epoch: -1,
            transaction_status: status as i8,
            transaction_last_update_timestamp_ms: now.0,
            ..self.value.clone()
        }
    }

    /// Returns the record for InitProducerId.
    pub(crate) fn init_record(
        &self,
        producer: Producer,
        timeout_ms: i32,
        now: WallMs,
    ) -> TransactionLogValue {
        // A retry keeps the previous id, by which a further retry is recognized.
        let is_retry = producer == self.producer();
        let previous =
            if is_retry { self.value.previous_producer_id } else { self.value.producer_id };
        TransactionLogValue {
            producer_id: producer.id,
            previous_producer_id: previous,
            producer_epoch: producer.epoch,
            transaction_timeout_ms: timeout_ms,
            transaction_partitions: None,
            transaction_start_timestamp_ms: -1,
            ..self.next(Status::Empty, now)
        }
    }

    /// Whether a transaction is open and includes all these partitions. Without an open transaction
    /// it is `false` even for an empty list.
    pub(crate) fn has_all(&self, partitions: &[TopicPartition]) -> bool {
        self.status == Status::Ongoing && self.missing(partitions).next().is_none()
    }

    /// Returns those of `partitions` that are not in the open transaction.
    pub(crate) fn missing<'a>(
        &'a self,
        partitions: &'a [TopicPartition],
    ) -> impl Iterator<Item = &'a TopicPartition> {
        let topics = self.value.transaction_partitions.as_deref().unwrap_or_default();
        let topics = if self.status == Status::Ongoing { topics } else { &[] };
        partitions.iter().filter(move |TopicPartition { topic: name, index }| {
            !topics.iter().any(|topic| topic.topic == *name && topic.partition_ids.contains(index))
        })
    }

    /// Returns the record that adds partitions to the transaction, starting one if needed.
    pub(crate) fn add_record(
        &self,
        partitions: &[TopicPartition],
        protocol: Protocol,
        now: WallMs,
    ) -> TransactionLogValue {
        let mut value = self.next(Status::Ongoing, now);
        if self.status != Status::Ongoing {
            value.transaction_start_timestamp_ms = now.0;
            value.transaction_partitions = None;
        }

        let topics = value.transaction_partitions.get_or_insert_default();
        for TopicPartition { topic: name, index } in partitions {
            let position =
                topics.iter().position(|topic| topic.topic == *name).unwrap_or_else(|| {
                    let topic = name.clone();
                    topics.push(PartitionsSchema { topic, partition_ids: Vec::new() });
                    topics.len() - 1
                });
            let indexes = &mut topics[position].partition_ids;
            if !indexes.contains(index) {
                indexes.push(*index);
            }
        }

        value.client_transaction_version = match protocol {
            Protocol::V1 => 0,
            Protocol::V2 => 2,
        };
        value
    }

    /// Returns the record that prepares a commit or an abort.
    ///
    /// - `bumps_epoch`: whether the producer epoch is bumped.
    /// - `next_id`: the producer's next id, if its epochs are exhausted.
    pub(crate) fn prepare_record(
        &self,
        decision: Decision,
        bumps_epoch: bool,
        next_id: Option<i64>,
        now: WallMs,
    ) -> TransactionLogValue {
        let status = match decision {
            Decision::Commit => Status::PrepareCommit,
            Decision::Abort => Status::PrepareAbort,
        };
        let mut value = self.next(status, now);
        if self.status != Status::Ongoing {
            // The transaction is empty.
            value.transaction_start_timestamp_ms = now.0;
            value.transaction_partitions = None;
        }
        // A prepared record has a partition list that may be empty but is never null.
        value.transaction_partitions.get_or_insert_default();

        if bumps_epoch {
            value.producer_epoch = value.producer_epoch.saturating_add(1);
        } else {
            // Use version 0 regardless of how the partitions were added: they reject version 2
            // markers that do not bump the epoch.
            value.client_transaction_version = 0;
        }
        value.next_producer_id = next_id.unwrap_or(-1);
        value
    }

    /// Returns the record that completes the transaction after all markers are written.
    pub(crate) fn complete_record(&self, now: WallMs) -> TransactionLogValue {
        let status = match self.status.decision() {
            Some(Decision::Commit) => Status::CompleteCommit,
            Some(Decision::Abort) | None => Status::CompleteAbort,
        };
        let mut value = self.next(status, now);
        value.transaction_partitions = Some(Vec::new());

        // A producer whose epochs are exhausted continues with the id from the prepared record.
        if self.value.next_producer_id >= 0 {
            value.producer_id = self.value.next_producer_id;
            value.producer_epoch = self.value.next_producer_epoch.max(0);
        }
        value
    }

    /// Returns the id and epoch that the producer must use after this record.
    pub(crate) fn producer_after(value: &TransactionLogValue) -> Producer {
        if value.next_producer_id >= 0 {
            Producer { id: value.next_producer_id, epoch: value.next_producer_epoch.max(0) }
        } else {
            Producer { id: value.producer_id, epoch: value.producer_epoch }
        }
    }

    /// Whether an ongoing transaction has timed out.
    ///
    /// The wall clock can jump, so it is used only for transactions that were loaded from the log.
    /// Monotonic time since this process first saw the transaction always counts.
    pub(crate) fn has_timed_out(&self, now: Now) -> bool {
        if self.status != Status::Ongoing {
            return false;
        }
        let Some(tracking) = self.timeout_tracking else {
            debug_assert!(false, "an ongoing transaction has no timeout tracking");
            return false;
        };

        let timeout_ms = self.value.transaction_timeout_ms;
        let start_ms = self.value.transaction_start_timestamp_ms;
        now.mono > tracking.since.plus_ms(u64::from(timeout_ms.unsigned_abs()))
            || (tracking.is_loaded && start_ms.saturating_add(timeout_ms.into()) < now.wall.0)
    }

    pub(crate) fn describe(&self, transactional_id: &str) -> TxnDescription {
        let topics = self.value.transaction_partitions.iter().flatten();
        TxnDescription {
            transactional_id: transactional_id.to_owned(),
            status: self.status,
            producer: self.producer(),
            timeout_ms: self.value.transaction_timeout_ms,
            start_ms: self.value.transaction_start_timestamp_ms,
            topics: topics
                .map(|topic| (topic.topic.clone(), topic.partition_ids.clone()))
                .collect(),
        }
    }
}
