//! The transaction coordinator for one partition of `__transaction_state`, as a state machine
//! without a clock, files or sockets.
//!
//! ```text
//! From                To              Event
//! (unknown id)        Empty           InitProducerId
//! Empty, Complete*    Ongoing         partitions are added
//! Ongoing             Prepare*        EndTxn
//! Ongoing             PrepareAbort    timeout, or another producer initializes the same id
//! Prepare*            Complete*       all markers are written
//! ```
//!
//! - A change is written to the log first, then applied in memory, and then acknowledged. A commit
//!   is decided once `PrepareCommit` is in the log; the markers and `CompleteCommit` only carry it
//!   out. A prepared transaction is therefore never reverted or timed out, and is completed after a
//!   restart.
//! - Each transactional id has at most one change in flight. Requests that add partitions wait
//!   briefly for it, and all others get a retriable error.
//! - The producer epoch fences old producers. InitProducerId bumps it, and so does every abort that
//!   the producer did not request.
//! - Every record is one that Apache Kafka would write at the same point, so a Kafka coordinator
//!   can take over the log.
//!
//! The caller maps transactional ids to partitions, and the log engine applies the markers. Source:
//! KIP-98, KIP-360, KIP-588, KIP-890.

#![forbid(unsafe_code)]

mod confirm;
mod end;
mod init;
pub mod records;
mod request;
mod state;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::Range;
use std::sync::Arc;

use confirm::Unconfirmed;
use end::EndAction;
use init::{INIT_WAIT_MS, InitRequest};
use millrace_collections::CollectTree as _;
use millrace_io::ticket::Ticket;
use millrace_io::{Mono, Now, WallMs};
use millrace_net::ErrorCode;
use millrace_wire::{Reader, TopicPartition, WireError, Writer};
use records::transaction_log_key::TransactionLogKey;
use records::transaction_log_value::TransactionLogValue;
pub use request::{Decision, Producer, Protocol, TxnDescription, TxnRequest, TxnResponse};
pub use state::Status;
use state::{AddRequest, Change, EPOCH_LAST, TimeoutTracking, Txn};

/// The internal topic that stores the state of transactional ids.
pub const TRANSACTION_TOPIC: &str = "__transaction_state";
/// The delay before a failed marker or record is retried, in ms.
const RETRY_MS: u64 = 200;
/// The only version of a record's key.
const KEY_VERSION: i16 = 0;

/// The transaction coordinator's configuration.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TxnConfig {
    /// The longest transaction timeout that a producer may request, in ms.
    pub timeout_ms_max: i32,
    /// How often open transactions are checked for timeouts, in ms.
    pub check_ms: u64,
    /// How long a transactional id may stay unused before it expires, in ms.
    pub expiration_ms: i64,
    /// How often expired transactional ids are removed, in ms.
    pub expiration_check_ms: u64,
    /// How long a request that adds partitions waits for the previous transaction to complete, in
    /// ms.
    pub add_wait_ms: u64,
    /// The cluster's `transaction.version` level.
    pub version: i16,
    /// Whether the log has other replicas, one of which may have taken over without this
    /// coordinator knowing.
    pub is_replicated: bool,
    /// The producer ids below this one are from before `cluster recover`. Partitions may know later
    /// epochs of them than the coordinator does.
    pub first_trusted_id: i64,
}

/// An action that the coordinator's owner must perform. The owner must eventually report the result
/// of each `Append` and `Mark`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Effect {
    /// Append a record to the partition's log, then call [`TxnCoordinator::on_appended`].
    Append {
        /// The transactional id that the record belongs to.
        transactional_id: Arc<str>,
        /// The record's key.
        key: Vec<u8>,
        /// The record's value. `None` is a tombstone that removes the id.
        value: Option<Vec<u8>>,
    },
    /// Append a transaction marker to a partition's log, then call [`TxnCoordinator::on_marked`].
    Mark {
        /// The transactional id whose transaction the marker ends.
        transactional_id: Arc<str>,
        /// The partition to write the marker to.
        partition: TopicPartition,
        /// The producer id and epoch for the marker's batch.
        producer: Producer,
        /// Whether the marker commits or aborts.
        decision: Decision,
        /// The transaction protocol version that the producer used.
        protocol: Protocol,
    },
    /// Send the response to a request.
    Reply {
        /// The ticket that was passed in with the request.
        ticket: Ticket,
        /// The response to send.
        response: TxnResponse,
    },
    /// Log that a transaction is being aborted because it timed out.
    TimedOut {
        /// The transactional id of that transaction.
        transactional_id: Arc<str>,
    },
}

/// The result of writing a transaction marker.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MarkerResult {
    /// The marker is in the log, or the partition no longer exists.
    Done,
    /// The write failed with a temporary error and will be retried.
    Retry,
    /// The marker was rejected because a newer coordinator is active. This one stops completing the
    /// transaction.
    Refused,
}

/// The time at which a parked request stops waiting.
#[derive(Debug)]
struct ParkedDeadline {
    at: Mono,
    transactional_id: Arc<str>,
    ticket: Ticket,
}

/// The size of a coordinator's state.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TxnCounts {
    /// The number of transactional ids.
    pub ids: usize,
    /// The number of ids with an open transaction or change.
    pub open: usize,
}

/// The transactional ids of one `__transaction_state` partition. The crate documentation describes
/// the state machine.
#[derive(Debug)]
pub struct TxnCoordinator {
    txns: BTreeMap<Arc<str>, Txn>,
    /// The ids with an open transaction or a change in flight.
    open: BTreeSet<Arc<str>>,
    config: TxnConfig,
    is_loaded: bool,
    now: Now,
    /// The deadlines of parked requests, earliest first. They then get a retriable error.
    parked_deadlines: VecDeque<ParkedDeadline>,
    /// The waiting InitProducerId requests, oldest first.
    waiting_inits: VecDeque<InitRequest>,
    unconfirmed: Unconfirmed,
    check_at: Option<Mono>,
    expire_at: Option<Mono>,
    is_expiry_paused: bool,
    effects: Vec<Effect>,
}

impl TxnCoordinator {
    /// Creates a coordinator that has not loaded its partition.
    pub const fn new(config: TxnConfig) -> Self {
        Self {
            txns: BTreeMap::new(),
            open: BTreeSet::new(),
            config,
            is_loaded: false,
            now: Now { mono: Mono(0), wall: WallMs(0) },
            parked_deadlines: VecDeque::new(),
            waiting_inits: VecDeque::new(),
            unconfirmed: Unconfirmed::new(),
            check_at: None,
            expire_at: None,
            is_expiry_paused: false,
            effects: Vec::new(),
        }
    }

    /// Replaces the configuration.
    pub const fn set_config(&mut self, config: TxnConfig) {
        self.config = config;
    }

    /// Applies an encoded record while loading. Records must be passed in log order, before
    /// [`Self::on_loaded`].
    ///
    /// A record with an unknown type, version or state is skipped.
    pub fn replay(&mut self, key: &[u8], value: Option<&[u8]>) -> Result<(), WireError> {
        let mut reader = Reader::new(key);
        // A second load must not replace newer states.
        if self.is_loaded || reader.i16()? != TransactionLogKey::TYPE {
            return Ok(());
        }

        let id = TransactionLogKey::decode(&mut reader, KEY_VERSION)?.transactional_id;
        let Some(value) = value else {
            self.txns.remove(id.as_str());
            return Ok(());
        };

        let mut reader = Reader::new(value);
        let version = reader.i16()?;
        if version > TransactionLogValue::VERSION_MAX {
            return Ok(());
        }

        let value = TransactionLogValue::decode(&mut reader, version)?;
        if let Some(status) = Status::from_code(value.transaction_status) {
            self.txns.insert(Arc::from(id), Txn::new(value, status));
        }
        Ok(())
    }

    /// Finishes loading, starts accepting requests and resumes prepared transactions.
    pub fn on_loaded(&mut self, now: Now, unused_ids: &mut Range<i64>) {
        self.now = now;
        if self.is_loaded {
            return;
        }

        self.is_loaded = true;
        self.expire_at = Some(now.mono.plus_ms(self.config.expiration_check_ms.max(1)));
        for (id, txn) in self.txns.iter_mut().filter(|(_, txn)| txn.is_open()) {
            txn.timeout_tracking =
                Some(TimeoutTracking { since: now.mono, is_loaded: true, is_reported: false });
            self.open.insert(Arc::clone(id));
        }

        for id in self.open.clone() {
            self.begin_marking(&id);
        }

        self.schedule_check();
        self.on_producer_ids(now, unused_ids);
    }

    /// True once [`Self::on_loaded`] was called.
    pub const fn is_loaded(&self) -> bool {
        self.is_loaded
    }

    /// Returns and clears the pending effects, in order.
    pub fn take_effects(&mut self) -> Vec<Effect> {
        std::mem::take(&mut self.effects)
    }

    /// Returns when [`Self::on_timer`] must be called next.
    pub fn next_deadline(&self) -> Option<Mono> {
        let parked = self.parked_deadlines.front().map(|deadline| deadline.at);
        let init = self.waiting_inits.front().map(|request| request.deadline);
        [parked, init, self.check_at, self.expire_at].into_iter().flatten().min()
    }

    /// Returns the ids of producers with an unfinished transaction, which only this coordinator may
    /// end.
    pub fn open_producers(&self) -> impl Iterator<Item = i64> {
        self.open.iter().filter_map(|id| Some(self.txns.get(id)?.value.producer_id))
    }

    /// Returns the number of known transactional ids, and the number with an open transaction or
    /// change.
    pub fn counts(&self) -> TxnCounts {
        TxnCounts { ids: self.txns.len(), open: self.open.len() }
    }

    /// Sends a response. With a replicated log, an error that is fatal for the producer first waits
    /// for proof that this coordinator still leads.
    fn reply(&mut self, ticket: Ticket, response: TxnResponse) {
        if self.config.is_replicated && confirm::is_final_refusal(&response) {
            return self.reply_once_confirmed(ticket, response);
        }
        self.effects.push(Effect::Reply { ticket, response });
    }

    /// Handles a request. Exactly one [`Effect::Reply`] follows, now or later.
    ///
    /// `unused_ids` is the range of unused producer ids, from which one is taken when needed.
    pub fn on_request(
        &mut self,
        now: Now,
        unused_ids: &mut Range<i64>,
        ticket: Ticket,
        request: TxnRequest,
    ) {
        self.now = now;
        let is_nameless = request.transactional_id() == Some("");

        match request {
            TxnRequest::Init { transactional_id, timeout_ms, producer: expected } => {
                let deadline = now.mono.plus_ms(INIT_WAIT_MS);
                let request =
                    InitRequest { ticket, deadline, transactional_id, timeout_ms, expected };
                self.init_or_wait(unused_ids, request);
            }
            _ if !self.is_loaded => {
                self.reply(ticket, request.refuse(ErrorCode::CoordinatorLoadInProgress));
            }
            TxnRequest::Add { .. } | TxnRequest::Verify { .. } | TxnRequest::End { .. }
                if is_nameless =>
            {
                self.reply(ticket, request.refuse(ErrorCode::InvalidRequest));
            }
            TxnRequest::Add { transactional_id, producer, partitions, protocol } => {
                self.add_or_park(
                    &transactional_id,
                    AddRequest { ticket, producer, partitions, protocol },
                );
            }
            TxnRequest::Verify { transactional_id, producer, partitions } => {
                let missing = self.verify_partitions(&transactional_id, producer, &partitions);
                self.reply(ticket, TxnResponse::Missing(missing));
            }
            TxnRequest::End { transactional_id, producer, decision, protocol } => {
                let result =
                    self.end(unused_ids, ticket, &transactional_id, producer, decision, protocol);
                if let Err(error) = result {
                    self.reply(ticket, TxnResponse::Producer(Err(error)));
                }
            }
            TxnRequest::Describe { transactional_id } => {
                let txn = self.txns.get(transactional_id.as_str());
                let described = txn.map(|txn| Box::new(txn.describe(&transactional_id)));
                let described = described.ok_or(ErrorCode::TransactionalIdNotFound);
                self.reply(ticket, TxnResponse::Described(described));
            }
            TxnRequest::List { states, producer_ids, open_ms } => {
                let listed = self.list(&states, &producer_ids, open_ms);
                self.reply(ticket, TxnResponse::Listed(Ok(listed)));
            }
        }
    }

    /// Describes the ids that match the filters of [`TxnRequest::List`].
    fn list(&self, states: &[String], producer_ids: &[i64], open_ms: i64) -> Vec<TxnDescription> {
        let matches = |txn: &TxnDescription| {
            let age_ms = self.now.wall.0.saturating_sub(txn.start_ms);
            (states.is_empty() || states.iter().any(|state| state == txn.status.name()))
                && (producer_ids.is_empty() || producer_ids.contains(&txn.producer.id))
                && (open_ms < 0 || (txn.start_ms >= 0 && age_ms > open_ms))
        };

        self.txns.iter().map(|(id, txn)| txn.describe(id)).filter(matches).collect()
    }

    /// Returns the shared copy of a transactional id, if the id exists.
    fn shared_id(&self, id: &str) -> Option<Arc<str>> {
        self.txns.get_key_value(id).map(|(id, _)| Arc::clone(id))
    }

    /// Handles a new request that adds partitions, and starts its timeout if it has to wait.
    fn add_or_park(&mut self, id: &str, request: AddRequest) {
        let ticket = request.ticket;
        let Some(id) = self.shared_id(id) else {
            return self
                .reply(ticket, TxnResponse::Added(Err(ErrorCode::InvalidProducerIdMapping)));
        };
        self.add(&id, vec![request]);

        if let Some(txn) = self.txns.get(&id)
            && txn.parked.iter().any(|parked| parked.ticket == ticket)
        {
            let at = self.now.mono.plus_ms(self.config.add_wait_ms);
            self.parked_deadlines.push_back(ParkedDeadline { at, transactional_id: id, ticket });
        }
    }

    /// Handles requests that add partitions to a transaction. Requests that must wait are parked,
    /// and the others are written as one record.
    fn add(&mut self, id: &Arc<str>, requests: Vec<AddRequest>) {
        let Some(txn) = self.txns.get_mut(id) else { return missing_txn(id) };
        let mut added = Vec::new();
        let mut protocol = Protocol::V1;
        let mut after_commit = Vec::new();
        let mut immediate = Vec::new();

        for request in requests {
            let AddRequest { ticket, producer, .. } = request;
            // The producer already has the epoch for its next transaction, but the last one is not
            // complete.
            let is_next =
                txn.status.decision().is_some() && producer == Txn::producer_after(&txn.value);
            if txn.change.is_some() || is_next {
                txn.parked.push(request);
            } else if producer.id != txn.value.producer_id {
                immediate.push((ticket, Err(ErrorCode::InvalidProducerIdMapping)));
            } else if producer.epoch != txn.value.producer_epoch {
                immediate.push((ticket, Err(ErrorCode::ProducerFenced)));
            } else if txn.has_all(&request.partitions) {
                immediate.push((ticket, Ok(())));
            } else {
                added.extend(request.partitions);
                after_commit.push((ticket, TxnResponse::Added(Ok(()))));
                protocol = request.protocol;
            }
        }

        let change = if after_commit.is_empty() {
            None
        } else {
            let value = txn.add_record(&added, protocol, self.now.wall);
            Some(Change { value: Some(value), last_epoch: txn.last_epoch, responses: after_commit })
        };

        for (ticket, result) in immediate {
            self.reply(ticket, TxnResponse::Added(result));
        }
        if let Some(change) = change {
            self.append_change(id, change);
        }
    }

    /// Returns those of `partitions` that are not in the producer's open transaction.
    fn verify_partitions(
        &self,
        id: &str,
        producer: Producer,
        partitions: &[TopicPartition],
    ) -> Result<Vec<TopicPartition>, ErrorCode> {
        let txn = self.txns.get(id).filter(|txn| txn.value.producer_id == producer.id);
        let txn = txn.ok_or(ErrorCode::InvalidProducerIdMapping)?;

        if txn.value.producer_epoch != producer.epoch {
            return Err(ErrorCode::ProducerFenced);
        }
        if txn.status.decision().is_some() {
            return Err(ErrorCode::ConcurrentTransactions);
        }
        Ok(txn.missing(partitions).cloned().collect())
    }

    /// Handles EndTxn. `Ok` means that the response was sent, or follows when the record is
    /// committed.
    fn end(
        &mut self,
        unused_ids: &mut Range<i64>,
        ticket: Ticket,
        id: &str,
        producer: Producer,
        decision: Decision,
        protocol: Protocol,
    ) -> Result<(), ErrorCode> {
        let (id, txn) = self.txns.get_key_value(id).ok_or(ErrorCode::InvalidProducerIdMapping)?;
        if txn.change.is_some() {
            return Err(ErrorCode::ConcurrentTransactions);
        }

        match end::evaluate(txn, producer, decision, protocol) {
            EndAction::Refuse(error) => return Err(error),
            EndAction::Done => self.reply(ticket, TxnResponse::Producer(Ok(txn.producer()))),
            EndAction::Decide => {
                let bumps_epoch = protocol == Protocol::V2;
                let next_id = if bumps_epoch && txn.value.producer_epoch == EPOCH_LAST {
                    Some(unused_ids.next().ok_or(ErrorCode::CoordinatorLoadInProgress)?)
                } else {
                    None
                };

                let value = txn.prepare_record(decision, bumps_epoch, next_id, self.now.wall);
                let responses =
                    vec![(ticket, TxnResponse::Producer(Ok(Txn::producer_after(&value))))];
                let change = Change { value: Some(value), last_epoch: producer.epoch, responses };
                self.append_change(&Arc::clone(id), change);
            }
        }
        Ok(())
    }

    /// Aborts an open transaction on the coordinator's initiative and fences its producer.
    ///
    /// `last_epoch` is the epoch with which that producer may still call InitProducerId, or -1.
    /// Returns `false` if the abort must wait because the epochs are exhausted and no producer id
    /// is available.
    fn maybe_abort(&mut self, unused_ids: &mut Range<i64>, id: &Arc<str>, last_epoch: i16) -> bool {
        let Some(txn) = self.txns.get(id) else {
            missing_txn(id);
            return false;
        };

        let needs_new_id = txn.value.producer_epoch >= EPOCH_LAST && self.config.version >= 2;
        let next_id = if needs_new_id { unused_ids.next() } else { None };
        if needs_new_id && next_id.is_none() {
            return false;
        }

        // This abort bumps the epoch with either protocol, because that fences the producer.
        let value = txn.prepare_record(Decision::Abort, true, next_id, self.now.wall);
        self.append_change(id, Change { value: Some(value), last_epoch, responses: Vec::new() });
        true
    }

    /// Appends a new state. It takes effect when the append is committed.
    fn append_change(&mut self, id: &Arc<str>, mut change: Change) {
        // Records use the flexible version 1 from `transaction.version` 1 on.
        let version = i16::from(self.config.version >= 1);
        let value = change.value.as_mut().map(|value| {
            value.last_producer_epoch = change.last_epoch;
            let mut writer = Writer::new();
            writer.i16(version);
            value.encode(&mut writer, version);
            writer.into_vec()
        });

        let transactional_id = Arc::clone(id);
        self.effects.push(Effect::Append { transactional_id, key: key_of(id), value });
        if let Some(txn) = self.txns.get_mut(id) {
            debug_assert!(txn.change.is_none(), "{id} has two changes in flight");
            txn.change = Some(change);
        }
        self.open.insert(Arc::clone(id));
        self.schedule_check();
    }

    /// Returns the topics in the id's in-flight [`Effect::Append`] record.
    pub fn topics_in_change(&self, id: &str) -> impl Iterator<Item = &str> {
        let value = self.txns.get(id).and_then(|txn| txn.change.as_ref()?.value.as_ref());
        let partitions = value.and_then(|value| value.transaction_partitions.as_ref());
        partitions.into_iter().flatten().map(|topic| topic.topic.as_str())
    }

    /// Whether the id's in-flight record assigns a new producer id or epoch.
    pub fn is_producer_in_change(&self, id: &str) -> bool {
        let producer = |value: &TransactionLogValue| (value.producer_id, value.producer_epoch);
        self.txns.get(id).is_some_and(|txn| {
            let next = txn.change.as_ref().and_then(|change| change.value.as_ref());
            next.is_some_and(|next| producer(next) != producer(&txn.value))
        })
    }

    /// Reports the result of an [`Effect::Append`].
    pub fn on_appended(&mut self, now: Now, id: &str, result: Result<(), ErrorCode>) {
        self.now = now;
        // This write changed no state. It only tested whether this coordinator still leads.
        if id == confirm::ID {
            return self.on_confirmed(result);
        }

        // Only the result of a change in flight has an effect.
        let Some(id) = self.shared_id(id) else { return };
        let Some(txn) = self.txns.get_mut(&id) else { return missing_txn(&id) };
        let Some(Change { value, last_epoch, responses }) = txn.change.take() else { return };

        match (result, value) {
            (Ok(()), Some(value)) => {
                let before = txn.status;
                txn.status = Status::from_code(value.transaction_status).unwrap_or(before);
                if txn.status == Status::Ongoing && before != Status::Ongoing {
                    txn.timeout_tracking = Some(TimeoutTracking {
                        since: now.mono,
                        is_loaded: false,
                        is_reported: false,
                    });
                }
                txn.value = value;
                txn.last_epoch = last_epoch;
            }
            (Ok(()), None) => {
                self.forget(&id);
                return;
            }
            (Err(_), _) => self.check_soon(),
        }

        for (ticket, response) in responses {
            let response = match result {
                Ok(()) => response,
                Err(error) => response.failed(append_error(error)),
            };
            self.reply(ticket, response);
        }

        if self.txns.get(&id).is_some_and(|txn| txn.value.producer_epoch < 0) {
            // The id's first record failed, so the id does not exist in the log.
            self.forget(&id);
            return;
        }

        if result.is_ok() {
            self.begin_marking(&id);
        }
        self.on_settled(&id);
    }

    /// Removes a transactional id from memory and fails its parked requests.
    fn forget(&mut self, id: &Arc<str>) {
        self.open.remove(id);
        let parked = self.txns.remove(id).map_or_default(|txn| txn.parked);
        for request in parked {
            let error = ErrorCode::InvalidProducerIdMapping;
            self.reply(request.ticket, TxnResponse::Added(Err(error)));
        }
    }

    /// Retries the parked requests after a change has finished. They may be parked again.
    fn on_settled(&mut self, id: &Arc<str>) {
        let Some(txn) = self.txns.get_mut(id) else { return missing_txn(id) };
        let parked = std::mem::take(&mut txn.parked);
        self.add(id, parked);

        if self.txns.get(id).is_some_and(|txn| !txn.is_open()) {
            self.open.remove(id);
        }
    }

    /// Starts writing markers to all partitions of a prepared transaction.
    fn begin_marking(&mut self, id: &Arc<str>) {
        let Some(txn) = self.txns.get_mut(id) else { return missing_txn(id) };
        if txn.status.decision().is_none() {
            return;
        }

        let is_in_flight = false;
        let topics = txn.value.transaction_partitions.iter().flatten();
        let partitions = topics.flat_map(|topic| {
            topic
                .partition_ids
                .iter()
                .map(|index| (TopicPartition::new(topic.topic.clone(), *index), is_in_flight))
        });
        txn.unmarked = partitions.collect_tree();
        self.send_markers(id);
    }

    /// Sends the markers that are not in flight, and completes the transaction once all are
    /// written.
    fn send_markers(&mut self, id: &Arc<str>) {
        let Some(txn) = self.txns.get_mut(id) else { return missing_txn(id) };
        // The result of a marker may be reported after the completion has begun or finished.
        let Some(decision) = txn.status.decision() else { return };
        if txn.change.is_some() {
            return;
        }

        let producer = txn.producer();
        let protocol =
            if txn.value.client_transaction_version >= 2 { Protocol::V2 } else { Protocol::V1 };
        for (partition, is_in_flight) in &mut txn.unmarked {
            if *is_in_flight {
                continue;
            }
            *is_in_flight = true;
            self.effects.push(Effect::Mark {
                transactional_id: Arc::clone(id),
                partition: partition.clone(),
                producer,
                decision,
                protocol,
            });
        }

        if txn.unmarked.is_empty() {
            let value = txn.complete_record(self.now.wall);
            let last_epoch = txn.last_epoch;
            self.append_change(
                id,
                Change { value: Some(value), last_epoch, responses: Vec::new() },
            );
        }
    }

    /// Reports the result of an [`Effect::Mark`].
    pub fn on_marked(
        &mut self,
        now: Now,
        id: &str,
        partition: &TopicPartition,
        marked: MarkerResult,
    ) {
        self.now = now;
        // A late result may belong to an id that has expired.
        let Some(id) = self.shared_id(id) else { return };
        let Some(txn) = self.txns.get_mut(&id) else { return missing_txn(&id) };

        let is_trusted = txn.value.producer_id >= self.config.first_trusted_id;
        match marked {
            // A newer coordinator is active and completes the transaction.
            MarkerResult::Refused if is_trusted => {}
            // A refusal of an id from before `cluster recover` counts as done: the partition has a
            // later epoch, so it got its marker before the recovery.
            MarkerResult::Done | MarkerResult::Refused => {
                txn.unmarked.remove(partition);
                if txn.unmarked.is_empty() {
                    self.send_markers(&id);
                }
            }
            MarkerResult::Retry => {
                if let Some(is_in_flight) = txn.unmarked.get_mut(partition) {
                    *is_in_flight = false;
                    self.check_soon();
                }
            }
        }
    }

    /// Processes the timers that have expired.
    pub fn on_timer(&mut self, now: Now, unused_ids: &mut Range<i64>) {
        self.now = now;

        self.time_out_parked();
        self.time_out_inits();

        if self.check_at.is_some_and(|at| at <= now.mono) {
            self.check_at = None;
            self.check_open(unused_ids);
            self.schedule_check();
        }

        if self.expire_at.is_some_and(|at| at <= now.mono) {
            self.expire_at = Some(now.mono.plus_ms(self.config.expiration_check_ms.max(1)));
            if !self.is_expiry_paused {
                self.expire();
            }
            self.check_invariants();
        }
    }

    /// Fails the parked requests that have waited too long, with a retriable error.
    fn time_out_parked(&mut self) {
        let now = self.now.mono;
        while let Some(due) = self.parked_deadlines.pop_front_if(|deadline| deadline.at <= now) {
            // A deadline stays in the queue after its request has got a response.
            if let Some(txn) = self.txns.get_mut(&due.transactional_id)
                && let Some(index) =
                    txn.parked.iter().position(|parked| parked.ticket == due.ticket)
            {
                txn.parked.remove(index);
                self.reply(due.ticket, TxnResponse::Added(Err(ErrorCode::ConcurrentTransactions)));
            }
        }
    }

    /// Schedules the periodic check of open transactions, if there are any.
    fn schedule_check(&mut self) {
        if self.check_at.is_none() && !self.open.is_empty() {
            self.check_at = Some(self.now.mono.plus_ms(self.config.check_ms.max(1)));
        }
    }

    /// Schedules an early retry after a failure, because consumers and the producer are blocked
    /// until it succeeds.
    fn check_soon(&mut self) {
        let soon = self.now.mono.plus_ms(RETRY_MS);
        self.check_at = Some(self.check_at.map_or(soon, |at| at.min(soon)));
    }

    /// Aborts transactions that have timed out, and retries failed markers and records.
    fn check_open(&mut self, unused_ids: &mut Range<i64>) {
        for id in self.open.clone() {
            let Some(txn) = self.txns.get(&id).filter(|txn| txn.change.is_none()) else { continue };
            if txn.status.decision().is_some() {
                self.send_markers(&id);
            } else if txn.has_timed_out(self.now) {
                // No other producer has replaced this one, so it may reinitialize with its epoch
                // (KIP-588).
                let is_aborting = self.maybe_abort(unused_ids, &id, txn.value.producer_epoch);
                if is_aborting {
                    self.report_timeout(id);
                }
            }
        }
    }

    /// Reports a timeout once per transaction, even if the abort is retried.
    fn report_timeout(&mut self, id: Arc<str>) {
        if let Some(tracking) = self.txns.get_mut(&id).and_then(|txn| txn.timeout_tracking.as_mut())
            && !tracking.is_reported
        {
            tracking.is_reported = true;
            self.effects.push(Effect::TimedOut { transactional_id: id });
        }
    }

    /// Keeps transactional ids from expiring, while the wall clock may be wrong.
    pub const fn pause_expiry(&mut self, is_paused: bool) {
        self.is_expiry_paused = is_paused;
    }

    /// Removes the transactional ids that have been unused for the expiration time.
    fn expire(&mut self) {
        let cutoff = self.now.wall.0.saturating_sub(self.config.expiration_ms);
        let is_expired =
            |txn: &Txn| !txn.is_open() && txn.value.transaction_last_update_timestamp_ms < cutoff;
        let expired = self.txns.iter().filter(|(_, txn)| is_expired(txn));

        for id in expired.map(|(id, _)| Arc::clone(id)).collect::<Vec<_>>() {
            self.append_change(&id, Change { value: None, last_epoch: -1, responses: Vec::new() });
        }
    }

    /// Resigns as coordinator. Waiting requests fail with NOT_COORDINATOR, so that clients find the
    /// new one.
    pub fn resign(&mut self) {
        for txn in self.txns.values_mut() {
            for AddRequest { ticket, .. } in txn.parked.drain(..) {
                let response = TxnResponse::Added(Err(ErrorCode::NotCoordinator));
                self.effects.push(Effect::Reply { ticket, response });
            }

            let responses = txn.change.as_mut().map(|change| std::mem::take(&mut change.responses));
            for (ticket, response) in responses.unwrap_or_default() {
                let response = response.failed(ErrorCode::NotCoordinator);
                self.effects.push(Effect::Reply { ticket, response });
            }
        }

        self.drop_unconfirmed();
        self.parked_deadlines.clear();
        for request in std::mem::take(&mut self.waiting_inits) {
            self.reply(request.ticket, TxnResponse::Producer(Err(ErrorCode::NotCoordinator)));
        }
    }

    /// Checks the invariants of a loaded coordinator in debug builds. It visits every id.
    fn check_invariants(&self) {
        if !cfg!(debug_assertions) || !self.is_loaded {
            return;
        }

        debug_assert!(self.open.iter().all(|id| self.txns.contains_key(id)));
        for (id, txn) in &self.txns {
            debug_assert_eq!(self.open.contains(id), txn.is_open(), "{id}");
            debug_assert!(
                txn.parked.is_empty() || txn.is_open(),
                "{id}: requests wait for nothing"
            );
            if txn.status == Status::Ongoing {
                debug_assert!(txn.timeout_tracking.is_some(), "{id} would never time out");
            }
        }
    }
}

/// Asserts in debug builds. Internal callers pass only ids that they have just looked up.
#[track_caller]
fn missing_txn(id: &str) {
    debug_assert!(false, "the transactional id {id} does not exist");
}

/// The key of a transactional id's records.
fn key_of(id: &str) -> Vec<u8> {
    let mut key = Writer::new();
    key.i16(TransactionLogKey::TYPE);
    TransactionLogKey { transactional_id: id.to_owned() }.encode(&mut key, KEY_VERSION);
    key.into_vec()
}

/// Maps a log error to the code that clients get. Like Kafka's coordinator, it replaces codes that
/// producers cannot handle.
const fn append_error(error: ErrorCode) -> ErrorCode {
    #[expect(clippy::wildcard_enum_match_arm, reason = "most of Kafka's codes are passed through")]
    match error {
        ErrorCode::UnknownTopicOrPartition
        | ErrorCode::NotEnoughReplicas
        | ErrorCode::NotEnoughReplicasAfterAppend
        | ErrorCode::RequestTimedOut => ErrorCode::CoordinatorNotAvailable,
        ErrorCode::NotLeaderOrFollower | ErrorCode::KafkaStorageError => ErrorCode::NotCoordinator,
        ErrorCode::MessageTooLarge | ErrorCode::RecordListTooLarge => ErrorCode::UnknownServerError,
        other => other,
    }
}

#[cfg(test)]
mod tests;
