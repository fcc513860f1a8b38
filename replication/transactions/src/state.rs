//! One transactional id: what the log says of it, and which records may follow.

use std::collections::BTreeMap;

use millrace_io::ticket::Ticket;
use millrace_io::{Mono, Now, WallMs};

use crate::records::transaction_log_value::{PartitionsSchema, TransactionLogValue};
use crate::request::{Decision, Described, Place, Producer, Protocol, TxnRequest, TxnResponse};

/// Where a transactional id stands. Kafka's names and numbers; the numbers are in the log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(i8)]
pub enum Status {
    /// It has a producer that began nothing yet.
    Empty = 0,
    /// A transaction is open.
    Ongoing = 1,
    /// It is decided that the transaction counts.
    PrepareCommit = 2,
    /// It is decided that it does not.
    PrepareAbort = 3,
    /// All its partitions know that it counts.
    CompleteCommit = 4,
    /// All its partitions know that it does not.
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

    /// The state of that number; `None` for one that never is in the log.
    pub(crate) fn of_code(code: i8) -> Option<Self> {
        Self::ALL.get(usize::try_from(code).ok()?).copied()
    }

    /// Kafka's name.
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

    /// What was decided and is not yet told to all partitions.
    pub(crate) const fn decision(self) -> Option<Decision> {
        match self {
            Self::PrepareCommit => Some(Decision::Commit),
            Self::PrepareAbort => Some(Decision::Abort),
            Self::Empty | Self::Ongoing | Self::CompleteCommit | Self::CompleteAbort => None,
        }
    }
}

/// A record on its way into the log, and what happens when it is there.
#[derive(Clone, Debug)]
pub(crate) struct Change {
    /// None forgets the id.
    pub(crate) value: Option<TransactionLogValue>,
    pub(crate) last_epoch: i16,
    pub(crate) then: Vec<(Ticket, TxnResponse)>,
}

/// See [`Txn::known_open`].
#[derive(Clone, Copy, Debug)]
pub(crate) struct Known {
    pub(crate) since: Mono,
    /// It was open when the log was read.
    pub(crate) is_loaded: bool,
    /// The operator was told that its time is over.
    pub(crate) is_reported: bool,
}

/// What is known of one transactional id.
#[derive(Clone, Debug)]
pub(crate) struct Txn {
    /// As it is in the log; an epoch of -1 while nothing is.
    pub(crate) value: TransactionLogValue,
    pub(crate) status: Status,
    /// The epoch before the present one, for a request that comes again; -1 if there is none. The log
    /// has it under a tag of Millrace's own, which Kafka passes over (KAFKA-20357).
    pub(crate) last_epoch: i16,
    /// Since when this process knows its transaction to be open.
    pub(crate) known_open: Option<Known>,
    pub(crate) change: Option<Change>,
    /// Partitions that do not know the decision, and whether a marker is on its way.
    pub(crate) unmarked: BTreeMap<Place, bool>,
    /// Requests that wait until the last transaction has ended.
    pub(crate) parked: Vec<(Ticket, TxnRequest)>,
}

/// The epoch that stands in markers only.
pub(crate) const EPOCH_MAX: i16 = i16::MAX;
/// The last epoch that a producer is given.
pub(crate) const EPOCH_LAST: i16 = EPOCH_MAX - 1;

impl Txn {
    pub(crate) const fn new(value: TransactionLogValue, status: Status) -> Self {
        Self {
            last_epoch: value.last_producer_epoch,
            value,
            status,
            known_open: None,
            change: None,
            unmarked: BTreeMap::new(),
            parked: Vec::new(),
        }
    }

    /// An id that nobody has used: its first record is not in the log.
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

    pub(crate) fn is_open(&self) -> bool {
        self.status == Status::Ongoing || self.status.decision().is_some() || self.change.is_some()
    }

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

    /// A producer begins, or begins anew.
    pub(crate) fn begun(
        &self,
        producer: Producer,
        timeout_ms: i32,
        now: WallMs,
    ) -> TransactionLogValue {
        let is_again = producer == self.producer();
        let previous =
            if is_again { self.value.previous_producer_id } else { self.value.producer_id };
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

    /// True if all of these are in the transaction. Where none is open, not even nothing is.
    pub(crate) fn has_all(&self, partitions: &[Place]) -> bool {
        self.status == Status::Ongoing && self.missing(partitions).next().is_none()
    }

    /// Those of the partitions that are not in the transaction.
    pub(crate) fn missing<'a>(
        &'a self,
        partitions: &'a [Place],
    ) -> impl Iterator<Item = &'a Place> {
        let topics = self.value.transaction_partitions.as_deref().unwrap_or_default();
        let topics = if self.status == Status::Ongoing { topics } else { &[] };
        partitions.iter().filter(move |(name, index)| {
            !topics.iter().any(|it| it.topic == *name && it.partition_ids.contains(index))
        })
    }

    /// The transaction has these partitions, too.
    pub(crate) fn with(
        &self,
        partitions: &[Place],
        protocol: Protocol,
        now: WallMs,
    ) -> TransactionLogValue {
        let mut value = self.next(Status::Ongoing, now);
        if self.status != Status::Ongoing {
            value.transaction_start_timestamp_ms = now.0;
            value.transaction_partitions = None;
        }
        let topics = value.transaction_partitions.get_or_insert_default();
        for (name, index) in partitions {
            let at = topics.iter().position(|it| it.topic == *name).unwrap_or_else(|| {
                let topic = name.clone();
                topics.push(PartitionsSchema { topic, partition_ids: Vec::new() });
                topics.len() - 1
            });
            let indexes = &mut topics[at].partition_ids;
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

    /// It is decided how the transaction ends.
    ///
    /// - `raises`: its producer's epoch rises with it.
    /// - `next_id`: the producer goes on under this id, as its epochs are used up.
    pub(crate) fn prepared(
        &self,
        decision: Decision,
        raises: bool,
        next_id: Option<i64>,
        now: WallMs,
    ) -> TransactionLogValue {
        let status = match decision {
            Decision::Commit => Status::PrepareCommit,
            Decision::Abort => Status::PrepareAbort,
        };
        let mut value = self.next(status, now);
        if self.status != Status::Ongoing {
            // Nothing was written in it.
            value.transaction_start_timestamp_ms = now.0;
            value.transaction_partitions = None;
        }
        value.transaction_partitions.get_or_insert_default();
        if raises {
            value.producer_epoch = value.producer_epoch.saturating_add(1);
        } else {
            // However the partitions were added: they would refuse markers of v2 that do not raise it.
            value.client_transaction_version = 0;
        }
        value.next_producer_id = next_id.unwrap_or(-1);
        value
    }

    /// All partitions know how it ended.
    pub(crate) fn completed(&self, now: WallMs) -> TransactionLogValue {
        let status = match self.status.decision() {
            Some(Decision::Commit) => Status::CompleteCommit,
            Some(Decision::Abort) | None => Status::CompleteAbort,
        };
        let mut value = self.next(status, now);
        value.transaction_partitions = Some(Vec::new());
        if self.value.next_producer_id >= 0 {
            value.producer_id = self.value.next_producer_id;
            value.producer_epoch = self.value.next_producer_epoch.max(0);
        }
        value
    }

    /// How the producer goes on after this value.
    pub(crate) fn after(value: &TransactionLogValue) -> Producer {
        if value.next_producer_id >= 0 {
            Producer { id: value.next_producer_id, epoch: value.next_producer_epoch.max(0) }
        } else {
            Producer { id: value.producer_id, epoch: value.producer_epoch }
        }
    }

    /// Whether an undecided transaction has taken its time. The wall clock may jump: it is asked only about
    /// the time before this process, and whatever it says, the time since counts.
    pub(crate) fn is_over(&self, now: Now) -> bool {
        let Some(known) = self.known_open.filter(|_| self.status == Status::Ongoing) else {
            return false;
        };
        let timeout_ms = self.value.transaction_timeout_ms;
        let start_ms = self.value.transaction_start_timestamp_ms;
        now.mono > known.since.plus_ms(u64::from(timeout_ms.unsigned_abs()))
            || known.is_loaded && start_ms.saturating_add(timeout_ms.into()) < now.wall.0
    }

    pub(crate) fn describe(&self, transactional_id: &str) -> Described {
        let topics = self.value.transaction_partitions.iter().flatten();
        Described {
            transactional_id: transactional_id.to_owned(),
            status: self.status,
            producer: self.producer(),
            timeout_ms: self.value.transaction_timeout_ms,
            start_ms: self.value.transaction_start_timestamp_ms,
            topics: topics.map(|it| (it.topic.clone(), it.partition_ids.clone())).collect(),
        }
    }
}
