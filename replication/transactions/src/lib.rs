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

mod begin;
mod confirm;
mod end;
pub mod records;
mod request;
mod state;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::Range;
use std::sync::Arc;

use millrace_io::ticket::Ticket;
use millrace_io::{Mono, Now, WallMs};
use millrace_net::ErrorCode;
use millrace_wire::{Reader, WireError, Writer};

use begin::BEGIN_WAIT_MS;
use confirm::Unconfirmed;
use end::Ending;
use records::transaction_log_key::TransactionLogKey;
use records::transaction_log_value::TransactionLogValue;
pub use request::{Decision, Described, Place, Producer, Protocol, TxnRequest, TxnResponse};
pub use state::Status;
use state::{Change, EPOCH_LAST, Known, Txn};

/// The internal topic that stores the state of transactional ids.
pub const TRANSACTION_TOPIC: &str = "__transaction_state";
/// The delay before a failed marker or record is retried, in ms.
const RETRY_MS: u64 = 200;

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
    pub timeout_ms: u64,
    /// The cluster's `transaction.version` level.
    pub version: i16,
    /// Whether the log has other replicas, one of which may have taken over without this coordinator knowing.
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
        place: Place,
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
pub enum Marked {
    /// The marker is in the log, or the partition no longer exists.
    Done,
    /// The write failed with a temporary error and will be retried.
    NotYet,
    /// The marker was rejected because a newer coordinator is active. This one stops completing the
    /// transaction.
    Refused,
}

/// The transactional ids of one `__transaction_state` partition. The crate documentation describes
/// the state machine.
#[derive(Debug)]
pub struct TxnCoordinator {
    ids: BTreeMap<Arc<str>, Txn>,
    /// The ids with an open transaction or a change in flight.
    open: BTreeSet<Arc<str>>,
    config: TxnConfig,
    is_loaded: bool,
    now: Now,
    /// The deadlines of parked requests, earliest first. They then get a retriable error.
    timeout: VecDeque<(Mono, Arc<str>, Ticket)>,
    /// The waiting InitProducerId requests with their deadlines, earliest first.
    beginners: VecDeque<(Mono, Ticket, TxnRequest)>,
    unconfirmed: Unconfirmed,
    check_at: Option<Mono>,
    expire_at: Option<Mono>,
    effects: Vec<Effect>,
}

impl TxnCoordinator {
    /// Creates a coordinator that has not loaded its partition.
    pub const fn new(config: TxnConfig) -> Self {
        Self {
            ids: BTreeMap::new(),
            open: BTreeSet::new(),
            config,
            is_loaded: false,
            now: Now { mono: Mono(0), wall: WallMs(0) },
            timeout: VecDeque::new(),
            beginners: VecDeque::new(),
            unconfirmed: Unconfirmed::new(),
            check_at: None,
            expire_at: None,
            effects: Vec::new(),
        }
    }

    /// Replaces the configuration.
    pub const fn set_config(&mut self, config: TxnConfig) {
        self.config = config;
    }

    /// Applies an encoded record while loading. Records must be passed in log order, before
    /// [`Self::loaded`].
    ///
    /// A record with an unknown type, version or state is skipped.
    pub fn replay(&mut self, key: &[u8], value: Option<&[u8]>) -> Result<(), WireError> {
        let mut reader = Reader::new(key);
        // A second load must not replace newer states.
        if self.is_loaded || reader.i16()? != TransactionLogKey::TYPE {
            return Ok(());
        }
        let id = TransactionLogKey::decode(&mut reader, 0)?.transactional_id;
        let Some(value) = value else {
            self.ids.remove(id.as_str());
            return Ok(());
        };
        let mut reader = Reader::new(value);
        let version = reader.i16()?;
        if version > TransactionLogValue::VERSION_MAX {
            return Ok(());
        }
        let value = TransactionLogValue::decode(&mut reader, version)?;
        if let Some(status) = Status::of_code(value.transaction_status) {
            self.ids.insert(Arc::from(id), Txn::new(value, status));
        }
        Ok(())
    }

    /// Finishes loading, starts accepting requests and resumes prepared transactions.
    pub fn loaded(&mut self, now: Now, ids: &mut Range<i64>) {
        self.now = now;
        if std::mem::replace(&mut self.is_loaded, true) {
            return;
        }
        self.expire_at = Some(now.mono.plus_ms(self.config.expiration_check_ms.max(1)));
        for (id, txn) in self.ids.iter_mut().filter(|(_, txn)| txn.is_open()) {
            txn.known_open = Some(Known { since: now.mono, is_loaded: true, is_reported: false });
            self.open.insert(Arc::clone(id));
        }
        for id in self.open.clone() {
            self.begin_marking(&id);
        }
        self.set_check();
        self.on_ids(now, ids);
    }

    /// True once [`Self::loaded`] was called.
    pub const fn is_loaded(&self) -> bool {
        self.is_loaded
    }

    /// Returns and clears the pending effects, in order.
    pub fn take_effects(&mut self) -> Vec<Effect> {
        std::mem::take(&mut self.effects)
    }

    /// Returns when [`Self::on_timer`] must be called next.
    pub fn next_deadline(&self) -> Option<Mono> {
        let timeout = self.timeout.front().map(|(at, ..)| *at);
        let beginner = self.beginners.front().map(|(at, ..)| *at);
        [timeout, beginner, self.check_at, self.expire_at].into_iter().flatten().min()
    }

    /// Returns the ids of producers with an unfinished transaction, which only this coordinator may
    /// end.
    pub fn open_producers(&self) -> impl Iterator<Item = i64> {
        self.open.iter().filter_map(|id| Some(self.ids.get(id)?.value.producer_id))
    }

    /// Returns the number of known transactional ids, and the number with an open transaction or
    /// change.
    pub fn counts(&self) -> (usize, usize) {
        (self.ids.len(), self.open.len())
    }

    fn reply(&mut self, ticket: Ticket, response: TxnResponse) {
        if self.config.is_replicated && confirm::is_final_refusal(&response) {
            return self.reply_once_confirmed(ticket, response);
        }
        self.effects.push(Effect::Reply { ticket, response });
    }

    /// Handles a request. Exactly one [`Effect::Reply`] follows, now or later.
    ///
    /// `ids` is the range of unused producer ids, from which one is taken when needed.
    pub fn on_request(
        &mut self,
        now: Now,
        ids: &mut Range<i64>,
        ticket: Ticket,
        request: TxnRequest,
    ) {
        self.now = now;
        if let TxnRequest::Init { .. } = request {
            self.begin(ids, now.mono.plus_ms(BEGIN_WAIT_MS), ticket, request);
            return;
        }
        if !self.is_loaded {
            self.reply(ticket, request.refuse(ErrorCode::CoordinatorLoadInProgress));
            return;
        }
        let is_nameless = request.transactional_id() == Some("");
        match request {
            TxnRequest::Add { .. } | TxnRequest::Verify { .. } | TxnRequest::End { .. }
                if is_nameless =>
            {
                self.reply(ticket, request.refuse(ErrorCode::InvalidRequest));
            }
            // InitProducerId was handled above.
            TxnRequest::Init { .. } => {}
            TxnRequest::Add { ref transactional_id, .. } => {
                match self.ids.get_key_value(transactional_id.as_str()) {
                    Some((id, _)) => {
                        let id = Arc::clone(id);
                        self.add(&id, vec![(ticket, request)]);
                        let parked = self.ids.get(&id).map(|txn| txn.parked.as_slice());
                        if parked.is_some_and(|all| all.iter().any(|(it, _)| *it == ticket)) {
                            let until = self.now.mono.plus_ms(self.config.timeout_ms);
                            self.timeout.push_back((until, id, ticket));
                        }
                    }
                    None => {
                        let error = ErrorCode::InvalidProducerIdMapping;
                        self.reply(ticket, TxnResponse::Added(Err(error)));
                    }
                }
            }
            TxnRequest::Verify { transactional_id, producer, partitions } => {
                let missing = self.verify_partitions(&transactional_id, producer, &partitions);
                self.reply(ticket, TxnResponse::Missing(missing));
            }
            TxnRequest::End { transactional_id, producer, decision, protocol } => {
                self.end(ids, ticket, &transactional_id, (producer, decision, protocol));
            }
            TxnRequest::Describe { transactional_id } => {
                let known = self.ids.get(transactional_id.as_str());
                let described = known.map(|txn| Box::new(txn.describe(&transactional_id)));
                let described = described.ok_or(ErrorCode::TransactionalIdNotFound);
                self.reply(ticket, TxnResponse::Described(described));
            }
            TxnRequest::List { states, producer_ids, open_ms } => {
                let is_wanted = |txn: &&Described| {
                    let age_ms = self.now.wall.0.saturating_sub(txn.start_ms);
                    (states.is_empty() || states.iter().any(|state| state == txn.status.name()))
                        && (producer_ids.is_empty() || producer_ids.contains(&txn.producer.id))
                        && (open_ms < 0 || (txn.start_ms >= 0 && age_ms > open_ms))
                };
                let all = self.ids.iter().map(|(id, txn)| txn.describe(id));
                let listed = all.filter(|txn| is_wanted(&txn)).collect();
                self.reply(ticket, TxnResponse::Listed(Ok(listed)));
            }
        }
    }

    /// Handles requests that add partitions to a transaction. Requests that must wait are parked,
    /// and the others are written as one record.
    fn add(&mut self, id: &Arc<str>, requests: Vec<(Ticket, TxnRequest)>) {
        let Some(txn) = self.ids.get_mut(id) else { return };
        let (mut added, mut then, mut how) = (Vec::new(), Vec::new(), Protocol::V1);
        let mut responses = Vec::new();
        for (ticket, request) in requests {
            let TxnRequest::Add { producer, partitions, protocol, .. } = &request else { continue };
            // The producer already has the epoch for its next transaction, but the last one is not
            // complete.
            let is_next = txn.status.decision().is_some() && *producer == Txn::after(&txn.value);
            if txn.change.is_some() || is_next {
                txn.parked.push((ticket, request));
            } else if producer.id != txn.value.producer_id {
                responses.push((ticket, Err(ErrorCode::InvalidProducerIdMapping)));
            } else if producer.epoch != txn.value.producer_epoch {
                responses.push((ticket, Err(ErrorCode::ProducerFenced)));
            } else if txn.has_all(partitions) {
                responses.push((ticket, Ok(())));
            } else {
                added.extend(partitions.iter().cloned());
                then.push((ticket, TxnResponse::Added(Ok(()))));
                how = *protocol;
            }
        }
        let value = (!then.is_empty()).then(|| txn.with(&added, how, self.now.wall));
        let last_epoch = txn.last_epoch;
        for (ticket, result) in responses {
            self.reply(ticket, TxnResponse::Added(result));
        }
        if value.is_some() {
            self.change(id, Change { value, last_epoch, then });
        }
    }

    fn verify_partitions(
        &self,
        id: &str,
        producer: Producer,
        partitions: &[Place],
    ) -> Result<Vec<Place>, ErrorCode> {
        let txn = self.ids.get(id).filter(|txn| txn.value.producer_id == producer.id);
        let txn = txn.ok_or(ErrorCode::InvalidProducerIdMapping)?;
        if txn.value.producer_epoch != producer.epoch {
            return Err(ErrorCode::ProducerFenced);
        }
        if txn.status.decision().is_some() {
            return Err(ErrorCode::ConcurrentTransactions);
        }
        Ok(txn.missing(partitions).cloned().collect())
    }

    fn end(
        &mut self,
        ids: &mut Range<i64>,
        ticket: Ticket,
        id: &str,
        (producer, decision, protocol): (Producer, Decision, Protocol),
    ) {
        let ending = match self.ids.get_key_value(id) {
            None => Err(ErrorCode::InvalidProducerIdMapping),
            Some((_, txn)) if txn.change.is_some() => Err(ErrorCode::ConcurrentTransactions),
            Some((id, txn)) => match end::judge(txn, producer, decision, protocol) {
                Ending::Refuse(error) => Err(error),
                Ending::Done => Ok((Arc::clone(id), None)),
                Ending::Decide => {
                    let raises = protocol == Protocol::V2;
                    let next_id = if raises && txn.value.producer_epoch == EPOCH_LAST {
                        ids.next().map(Some).ok_or(ErrorCode::CoordinatorLoadInProgress)
                    } else {
                        Ok(None)
                    };
                    next_id.map(|next_id| {
                        let value = txn.prepared(decision, raises, next_id, self.now.wall);
                        (Arc::clone(id), Some(value))
                    })
                }
            },
        };
        match ending {
            Err(error) => self.reply(ticket, TxnResponse::Producer(Err(error))),
            Ok((id, None)) => {
                let producer = self.ids.get(&id).map_or(producer, Txn::producer);
                self.reply(ticket, TxnResponse::Producer(Ok(producer)));
            }
            Ok((id, Some(value))) => {
                let then = vec![(ticket, TxnResponse::Producer(Ok(Txn::after(&value))))];
                self.change(&id, Change { value: Some(value), last_epoch: producer.epoch, then });
            }
        }
    }

    /// Aborts an open transaction on the coordinator's initiative and fences its producer.
    ///
    /// `last_epoch` is the epoch with which that producer may still call InitProducerId, or -1.
    /// Returns `false` if the abort must wait because the epochs are exhausted and no producer id
    /// is available.
    fn maybe_abort(&mut self, ids: &mut Range<i64>, id: &Arc<str>, last_epoch: i16) -> bool {
        let Some(txn) = self.ids.get(id) else { return false };
        let is_last = txn.value.producer_epoch >= EPOCH_LAST && self.config.version >= 2;
        let next_id = if is_last { ids.next() } else { None };
        if is_last && next_id.is_none() {
            return false;
        }
        let value = txn.prepared(Decision::Abort, true, next_id, self.now.wall);
        self.change(id, Change { value: Some(value), last_epoch, then: Vec::new() });
        true
    }

    /// Appends a new state. It takes effect when the append is committed.
    fn change(&mut self, id: &Arc<str>, mut change: Change) {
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
        if let Some(txn) = self.ids.get_mut(id) {
            txn.change = Some(change);
        }
        self.open.insert(Arc::clone(id));
        self.set_check();
    }

    /// Returns the topics in the id's in-flight [`Effect::Append`] record.
    pub fn topics_in_change(&self, id: &str) -> impl Iterator<Item = &str> {
        let value = self.ids.get(id).and_then(|txn| txn.change.as_ref()?.value.as_ref());
        let partitions = value.and_then(|value| value.transaction_partitions.as_ref());
        partitions.into_iter().flatten().map(|it| it.topic.as_str())
    }

    /// Whether the id's in-flight record assigns a new producer id or epoch.
    pub fn is_producer_in_change(&self, id: &str) -> bool {
        let producer = |value: &TransactionLogValue| (value.producer_id, value.producer_epoch);
        self.ids.get(id).is_some_and(|txn| {
            let next = txn.change.as_ref().and_then(|change| change.value.as_ref());
            next.is_some_and(|next| producer(next) != producer(&txn.value))
        })
    }

    /// Reports the result of an [`Effect::Append`].
    pub fn on_appended(&mut self, now: Now, id: &str, result: Result<(), ErrorCode>) {
        self.now = now;
        if id == confirm::ID {
            return self.on_confirmed(result);
        }
        let Some((id, _)) = self.ids.get_key_value(id) else { return };
        let id = Arc::clone(id);
        let Some(txn) = self.ids.get_mut(&id) else { return };
        let Some(Change { value, last_epoch, then }) = txn.change.take() else { return };
        match (result, value) {
            (Ok(()), Some(value)) => {
                let before = txn.status;
                txn.status = Status::of_code(value.transaction_status).unwrap_or(before);
                if txn.status == Status::Ongoing && before != Status::Ongoing {
                    txn.known_open =
                        Some(Known { since: now.mono, is_loaded: false, is_reported: false });
                }
                (txn.value, txn.last_epoch) = (value, last_epoch);
            }
            (Ok(()), None) => {
                self.forget(&id);
                return;
            }
            (Err(_), _) => self.check_soon(),
        }
        for (ticket, response) in then {
            let response = match result {
                Ok(()) => response,
                Err(error) => response.failed(append_error(error)),
            };
            self.reply(ticket, response);
        }
        if self.ids.get(&id).is_some_and(|txn| txn.value.producer_epoch < 0) {
            // The id's first record failed, so the id does not exist in the log.
            self.forget(&id);
            return;
        }
        if result.is_ok() {
            self.begin_marking(&id);
        }
        self.on_settled(&id);
    }

    fn forget(&mut self, id: &Arc<str>) {
        self.open.remove(id);
        let parked = self.ids.remove(id).map(|txn| txn.parked).unwrap_or_default();
        for (ticket, request) in parked {
            self.reply(ticket, request.refuse(ErrorCode::InvalidProducerIdMapping));
        }
    }

    /// Retries the parked requests after a change has finished. They may be parked again.
    fn on_settled(&mut self, id: &Arc<str>) {
        let Some(txn) = self.ids.get_mut(id) else { return };
        let parked = std::mem::take(&mut txn.parked);
        self.add(id, parked);
        if self.ids.get(id).is_some_and(|txn| !txn.is_open()) {
            self.open.remove(id);
        }
    }

    /// Starts writing markers to all partitions of a prepared transaction.
    fn begin_marking(&mut self, id: &Arc<str>) {
        let Some(txn) = self.ids.get_mut(id) else { return };
        if txn.status.decision().is_none() {
            return;
        }
        let topics = txn.value.transaction_partitions.iter().flatten();
        let places = topics.flat_map(|topic| {
            topic.partition_ids.iter().map(|index| ((topic.topic.clone(), *index), false))
        });
        txn.unmarked = places.collect();
        self.mark(id);
    }

    /// Sends the markers that are not in flight, and completes the transaction once all are
    /// written.
    fn mark(&mut self, id: &Arc<str>) {
        let Some(txn) = self.ids.get_mut(id) else { return };
        let Some(decision) = txn.status.decision().filter(|_| txn.change.is_none()) else { return };
        let producer = txn.producer();
        let protocol =
            if txn.value.client_transaction_version >= 2 { Protocol::V2 } else { Protocol::V1 };
        for (place, is_in_flight) in &mut txn.unmarked {
            if std::mem::replace(is_in_flight, true) {
                continue;
            }
            self.effects.push(Effect::Mark {
                transactional_id: Arc::clone(id),
                place: place.clone(),
                producer,
                decision,
                protocol,
            });
        }
        if txn.unmarked.is_empty() {
            let (value, last_epoch) = (txn.completed(self.now.wall), txn.last_epoch);
            self.change(id, Change { value: Some(value), last_epoch, then: Vec::new() });
        }
    }

    /// Reports the result of an [`Effect::Mark`].
    pub fn on_marked(&mut self, now: Now, id: &str, place: &Place, marked: Marked) {
        self.now = now;
        let Some((id, _)) = self.ids.get_key_value(id) else { return };
        let id = Arc::clone(id);
        let Some(txn) = self.ids.get_mut(&id) else { return };
        let is_trusted = txn.value.producer_id >= self.config.first_trusted_id;
        match marked {
            Marked::Refused if is_trusted => {}
            // The partition has a later epoch, so it got its marker before the recovery.
            Marked::Done | Marked::Refused => {
                txn.unmarked.remove(place);
                if txn.unmarked.is_empty() {
                    self.mark(&id);
                }
            }
            Marked::NotYet => {
                if let Some(is_in_flight) = txn.unmarked.get_mut(place) {
                    *is_in_flight = false;
                    self.check_soon();
                }
            }
        }
    }

    /// Processes the timers that have expired.
    pub fn on_timer(&mut self, now: Now, ids: &mut Range<i64>) {
        self.now = now;
        while self.timeout.front().is_some_and(|(at, ..)| *at <= now.mono)
            && let Some((_, id, ticket)) = self.timeout.pop_front()
        {
            let Some(txn) = self.ids.get_mut(&id) else { continue };
            if let Some(at) = txn.parked.iter().position(|(parked, _)| *parked == ticket) {
                let (ticket, request) = txn.parked.remove(at);
                self.reply(ticket, request.refuse(ErrorCode::ConcurrentTransactions));
            }
        }
        self.send_beginners_away();
        if self.check_at.is_some_and(|at| at <= now.mono) {
            self.check_at = None;
            self.look_at_open(ids);
            self.set_check();
        }
        if self.expire_at.is_some_and(|at| at <= now.mono) {
            self.expire_at = Some(now.mono.plus_ms(self.config.expiration_check_ms.max(1)));
            self.expire();
        }
    }

    fn set_check(&mut self) {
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
    fn look_at_open(&mut self, ids: &mut Range<i64>) {
        for id in self.open.clone() {
            let Some(txn) = self.ids.get(&id).filter(|txn| txn.change.is_none()) else { continue };
            if txn.status.decision().is_some() {
                self.mark(&id);
            } else if txn.is_over(self.now)
                // No other producer has replaced this one, so it may reinitialize with its epoch
                // (KIP-588).
                && self.maybe_abort(ids, &id, txn.value.producer_epoch)
                && self.is_news(&id)
            {
                self.effects.push(Effect::TimedOut { transactional_id: id });
            }
        }
    }

    /// Returns `true` once per transaction, so that a timeout is logged once even if the abort is
    /// retried.
    fn is_news(&mut self, id: &str) -> bool {
        let known = self.ids.get_mut(id).and_then(|txn| txn.known_open.as_mut());
        known.is_some_and(|known| !std::mem::replace(&mut known.is_reported, true))
    }

    /// Removes the transactional ids that have been unused for the expiration time.
    fn expire(&mut self) {
        let before = self.now.wall.0.saturating_sub(self.config.expiration_ms);
        let is_old =
            |txn: &Txn| !txn.is_open() && txn.value.transaction_last_update_timestamp_ms < before;
        let old = self.ids.iter().filter(|(_, txn)| is_old(txn));
        for id in old.map(|(id, _)| Arc::clone(id)).collect::<Vec<_>>() {
            self.change(&id, Change { value: None, last_epoch: -1, then: Vec::new() });
        }
    }

    /// Resigns as coordinator. Waiting requests fail with NOT_COORDINATOR, so that clients find the
    /// new one.
    pub fn resign(&mut self) {
        for txn in self.ids.values_mut() {
            let waiting = txn.parked.drain(..).map(|(ticket, request)| {
                let response = request.refuse(ErrorCode::NotCoordinator);
                Effect::Reply { ticket, response }
            });
            self.effects.extend(waiting);
            let then = txn.change.as_mut().map(|change| std::mem::take(&mut change.then));
            for (ticket, response) in then.unwrap_or_default() {
                let response = response.failed(ErrorCode::NotCoordinator);
                self.effects.push(Effect::Reply { ticket, response });
            }
        }
        self.drop_unconfirmed();
        self.timeout.clear();
        for (_, ticket, request) in std::mem::take(&mut self.beginners) {
            self.reply(ticket, request.refuse(ErrorCode::NotCoordinator));
        }
    }
}

/// The key of a transactional id's records.
fn key_of(id: &str) -> Vec<u8> {
    let mut key = Writer::new();
    key.i16(TransactionLogKey::TYPE);
    TransactionLogKey { transactional_id: id.to_owned() }.encode(&mut key, 0);
    key.into_vec()
}

/// Maps a log error to the code that clients get. Like Kafka's coordinator, it replaces codes that
/// producers cannot handle.
const fn append_error(error: ErrorCode) -> ErrorCode {
    #[expect(clippy::wildcard_enum_match_arm, reason = "the codes are Kafka's, most stand as is")]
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
