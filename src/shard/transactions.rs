//! The transaction coordinators of a shard: one for each partition of `__transaction_state` it owns.
//!
//! This file is the coordinators' world: it loads them once clients are served, hands asks to them, appends
//! what they want appended, and keeps their deadlines. What they decide is in `millrace-transactions`, what
//! their decisions are to the partitions written to in `in_transaction.rs`.

mod hanging;

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use millrace_engine::Durability;
use millrace_io::slab::Key;
use millrace_io::ticket::Ticket;
use millrace_io::{Completion, Mono, Now, Op, Token, WallMs};
use millrace_net::ErrorCode;
use millrace_replication::BrokerId;
use millrace_transactions::{
    Effect, Marked, Place, TRANSACTION_TOPIC, TxnConfig, TxnCoordinator, TxnRequest,
};

use super::{Due, Pending, Shard, TRANSACTIONS_OWNER, Turn};
use crate::config::topic_config;
use crate::controller::{AdminRequest, AdminResponse};
use crate::shard::cluster::Acks;
use crate::shard::message_batch::{
    EndTransaction, Message, MessageBatch, OwnerRequest, OwnerResponse, PartitionId, PartitionRead,
    Watch,
};
use crate::shard::offsets_topic::{self, Entry};
use crate::shard::transactions_topic;

/// Bytes of log read at a time; one batch comes whole even if it is larger.
const LOAD_BYTES: u32 = 256 << 10;
/// The pause after a failure to load, ms.
const RETRY_MS: u64 = 1_000;
/// With fewer producer ids left than this, the next block is asked for.
const IDS_MIN: i64 = 100;

/// A coordinator and what is kept for it.
#[derive(Debug)]
struct Hosted {
    coordinator: TxnCoordinator,
    deadline: Option<Mono>,
    /// When it is loaded on, after a failure.
    retry_at: Option<Mono>,
    /// The first offset that is not replayed yet.
    next_offset: i64,
    /// Tells this one from an earlier one of the partition, whose answers may still come.
    incarnation: u64,
}

/// What a shard knows of transactions.
#[derive(Debug, Default)]
pub(super) struct Transactions {
    hosted: BTreeMap<PartitionId, Hosted>,
    lifetimes: u64,
    /// Clients are served: what is loaded may do its work.
    is_begun: bool,
    /// Producer ids for new transactional ids, and the block after them.
    ids: Range<i64>,
    ids_next: Range<i64>,
    is_requesting_ids: bool,
    /// Partitions of this shard in which a transaction may be open.
    open: BTreeSet<PartitionId>,
    has_timer: bool,
    inquiry: hanging::Inquiry,
    /// When serving began: the time of transactions whose records claim to be from the future.
    since: WallMs,
}

/// What an answer is for.
#[derive(Debug)]
pub(crate) enum TxnPending {
    /// Where the next records of a coordinator lie, then they themselves.
    Load(PartitionId, u64),
    /// A state's record.
    Append {
        /// The coordinator, and its life.
        coordinator_partition: (PartitionId, u64),
        /// Whose state.
        transactional_id: Arc<str>,
    },
    /// A marker that a coordinator of this shard wants written.
    Mark {
        /// The coordinator, and its life.
        coordinator_partition: (PartitionId, u64),
        /// Whose transaction.
        transactional_id: Arc<str>,
        /// Where.
        place: Place,
        /// The same by id.
        partition: PartitionId,
    },
    /// A marker on its way into a log of this shard in which groups live.
    Marker {
        /// The log's partition.
        partition: PartitionId,
        /// What ends.
        end: EndTransaction,
        /// Who wants it written.
        requester: Ticket,
    },
    /// A marker of a transaction that no coordinator knows.
    Stray,
    /// A block of producer ids.
    Ids,
}

impl Shard {
    /// The partition that coordinates a transactional id; none while the topic does not exist.
    pub(crate) fn transaction_coordinator_of(&self, transactional_id: &str) -> Option<PartitionId> {
        offsets_topic::coordinator_partition_of(&self.image, TRANSACTION_TOPIC, transactional_id)
    }

    fn txn_config(&self) -> TxnConfig {
        let view = topic_config::view(&self.setup, &self.image);
        transactions_topic::config(&view, &self.image)
    }

    /// A partition of the topic is this shard's: its coordinator comes to be, not loaded.
    pub(super) fn host_transactions(&mut self, id: PartitionId) {
        let config = self.txn_config();
        self.transactions.lifetimes += 1;
        let incarnation = self.transactions.lifetimes;
        let coordinator = TxnCoordinator::new(config);
        let hosted =
            Hosted { coordinator, deadline: None, retry_at: None, next_offset: 0, incarnation };
        self.transactions.hosted.insert(id, hosted);
    }

    /// The partition goes: whoever waits is to look for another coordinator.
    pub(super) fn drop_transactions(&mut self, turn: &mut Turn, id: PartitionId) {
        self.resign_transactions(turn, id);
        if let Some(Hosted { deadline: Some(at), .. }) = self.transactions.hosted.remove(&id) {
            self.deadlines.remove(at, Due::TransactionsOf(id));
        }
    }

    fn resign_transactions(&mut self, turn: &mut Turn, id: PartitionId) {
        if let Some(hosted) = self.transactions.hosted.get_mut(&id) {
            hosted.coordinator.resign();
            self.drain_transactions(turn, id);
        }
    }

    /// The shard stops: nobody is left waiting for a transaction to end.
    pub(super) fn resign_all_transactions(&mut self, turn: &mut Turn) {
        let ids: Vec<PartitionId> = self.transactions.hosted.keys().copied().collect();
        for id in ids {
            self.resign_transactions(turn, id);
        }
    }

    /// Coordinators work by a new image: its configurations hold from their next request on.
    pub(super) fn show_transactions_image(&mut self) {
        if self.transactions.hosted.is_empty() {
            return;
        }
        let config = self.txn_config();
        for hosted in self.transactions.hosted.values_mut() {
            hosted.coordinator.set_config(config);
        }
    }

    /// Clients are served from now on: coordinators load, and what is open is looked for.
    pub(super) fn begin_transactions(&mut self, turn: &mut Turn) {
        self.transactions.since = turn.now.wall;
        self.transactions.is_begun = true;
        let open = self.partitions.iter().filter(|partition| {
            !partition.has_failed && partition.log.producers().first_undecided_offset().is_some()
        });
        self.transactions.open = open.map(|partition| partition.id).collect();
        let ids: Vec<PartitionId> = self.transactions.hosted.keys().copied().collect();
        for id in ids {
            self.load_transactions(turn, id);
        }
        self.set_stray_timer(turn.now);
    }

    /// A log has opened while clients are served; a coordinator that lives in it loads.
    pub(super) fn maybe_load_transactions(&mut self, id: PartitionId) {
        if self.transactions.is_begun && self.transactions.hosted.contains_key(&id) {
            self.send(self.id, Message::LoadTransactions(id));
        }
    }

    /// Asks for the next records of a coordinator.
    pub(super) fn load_transactions(&mut self, turn: &mut Turn, id: PartitionId) {
        self.replenish_ids();
        let Some(hosted) = self.transactions.hosted.get_mut(&id) else { return };
        let Some(partition) = self.partitions.get(id) else { return };
        if partition.replica.as_ref().is_some_and(|replica| !replica.is_settled) {
            // What it could read now is not all that was committed. It is told when it is.
            return;
        }
        hosted.next_offset = hosted.next_offset.max(partition.log.log_start_offset().0);
        let request = OwnerRequest::Read(PartitionRead {
            offset: hosted.next_offset,
            bytes_max: LOAD_BYTES,
            read_committed: false,
            current_leader_epoch: -1,
            last_fetched_epoch: -1,
            watch: Watch::No,
            fetched: None,
            near: BrokerId::NONE,
        });
        let pending = TxnPending::Load(id, hosted.incarnation);
        self.request_for_transaction(turn, id, pending, request);
    }

    fn request_for_transaction(
        &mut self,
        turn: &mut Turn,
        partition: PartitionId,
        pending: TxnPending,
        request: OwnerRequest,
    ) {
        let key = self.requests.insert(Pending::Transaction(Box::new(pending)));
        let ticket = self.ticket(key, 0);
        self.request(turn, partition, ticket, request);
    }

    /// Does something for a transactional id of this shard.
    pub(super) fn run_transaction_request(
        &mut self,
        turn: &mut Turn,
        id: PartitionId,
        ticket: Ticket,
        request: TxnRequest,
    ) {
        self.replenish_ids();
        let transactions = &mut self.transactions;
        if let Some(hosted) = transactions.hosted.get_mut(&id) {
            hosted.coordinator.on_request(turn.now, &mut transactions.ids, ticket, request);
            self.drain_transactions(turn, id);
        } else {
            let response = Box::new(request.refuse(ErrorCode::NotCoordinator));
            self.respond(ticket, OwnerResponse::Transaction(response));
        }
    }

    /// Sees to it that there are producer ids when one is needed.
    fn replenish_ids(&mut self) {
        let transactions = &mut self.transactions;
        if transactions.ids.is_empty() {
            transactions.ids = std::mem::take(&mut transactions.ids_next);
        }
        let left = transactions.ids.end - transactions.ids.start;
        if left < IDS_MIN && transactions.ids_next.is_empty() && !transactions.is_requesting_ids {
            transactions.is_requesting_ids = true;
            let key = self.requests.insert(Pending::Transaction(Box::new(TxnPending::Ids)));
            self.request_from_controller(key, AdminRequest::ProducerIds, None);
        }
    }

    /// A block of producer ids has come, or has not.
    pub(super) fn on_transaction_ids(&mut self, turn: &mut Turn, response: &AdminResponse) {
        self.transactions.is_requesting_ids = false;
        let AdminResponse::ProducerIds(Ok(block)) = response else { return };
        self.transactions.ids_next = block.first..block.first + block.len;
        self.replenish_ids();
        let hosted = self.transactions.hosted.iter().map(|(id, hosted)| (*id, hosted.incarnation));
        for coordinator_partition in hosted.collect::<Vec<_>>() {
            self.with_transactions(turn, coordinator_partition, TxnCoordinator::on_ids);
        }
    }

    /// A partition has answered.
    pub(super) fn on_transaction_response(
        &mut self,
        turn: &mut Turn,
        key: Key,
        response: OwnerResponse,
    ) {
        let Some(Pending::Transaction(pending)) = self.requests.get(key) else { return };
        if let TxnPending::Marker { .. } = &**pending {
            self.on_marker_response(turn, key, response);
            return;
        }
        if let (TxnPending::Load(..), OwnerResponse::Read(Ok(done))) = (&**pending, &response)
            && let Some(plan) = &done.plan
        {
            turn.ops.push(Op::Read {
                token: Token { owner: TRANSACTIONS_OWNER, seq: key.slot },
                file: plan.file.clone(),
                position: plan.position,
                length: plan.length,
            });
            return;
        }
        let Some(Pending::Transaction(pending)) = self.requests.remove(key) else { return };
        let result = match response {
            OwnerResponse::Read(read) => read.map(|_| ()),
            OwnerResponse::Appended(appended) => {
                appended.map(|_| ()).map_err(|failure| failure.error)
            }
            OwnerResponse::Offset(_)
            | OwnerResponse::EpochEnd(_)
            | OwnerResponse::DeletedRecords(_)
            | OwnerResponse::Producers(_)
            | OwnerResponse::Size(_)
            | OwnerResponse::Group(_)
            | OwnerResponse::Unverified(_)
            | OwnerResponse::Transaction(_) => return,
        };
        match *pending {
            TxnPending::Load(id, incarnation) => match result {
                // Nothing is left to read.
                Ok(()) => self.with_transactions(turn, (id, incarnation), TxnCoordinator::loaded),
                Err(error) => self.retry_load(turn, (id, incarnation), error.name()),
            },
            TxnPending::Append { coordinator_partition, transactional_id } => {
                self.with_transactions(turn, coordinator_partition, |coordinator, now, _| {
                    coordinator.on_appended(now, &transactional_id, result);
                });
            }
            TxnPending::Mark { coordinator_partition, transactional_id, place, partition } => {
                let marked = match result {
                    Ok(()) => Marked::Done,
                    Err(_) if self.image.topic_by_id(partition.topic).is_none() => Marked::Done,
                    Err(
                        ErrorCode::InvalidProducerEpoch | ErrorCode::TransactionCoordinatorFenced,
                    ) => Marked::Refused,
                    Err(_) => Marked::NotYet,
                };
                self.with_transactions(turn, coordinator_partition, |coordinator, now, _| {
                    coordinator.on_marked(now, &transactional_id, &place, marked);
                });
            }
            // One that is not in the log is tried again by the timer.
            TxnPending::Stray | TxnPending::Ids | TxnPending::Marker { .. } => {}
        }
    }

    /// The records of a coordinator that were asked for.
    pub(super) fn on_transaction_completion(
        &mut self,
        turn: &mut Turn,
        completion: Completion<MessageBatch>,
    ) {
        let Completion::Read { token, result } = completion else { return };
        let Some(key) = self.requests.key_at(token.seq) else { return };
        let Some(Pending::Transaction(pending)) = self.requests.get(key) else { return };
        let TxnPending::Load(id, incarnation) = **pending else { return };
        self.requests.remove(key);
        let bytes: Bytes = match result {
            Ok(bytes) => bytes,
            Err(error) => return self.retry_load(turn, (id, incarnation), &error.to_string()),
        };
        let hosted = self
            .transactions
            .hosted
            .get_mut(&id)
            .filter(|hosted| hosted.incarnation == incarnation);
        let Some(hosted) = hosted else { return };
        let coordinator = &mut hosted.coordinator;
        let (next, unread) = offsets_topic::decode(&bytes, hosted.next_offset, |entry| {
            // These records are in no transaction themselves.
            let Entry::Record { key, value, .. } = entry else { return Ok(()) };
            coordinator.replay(key, value)
        });
        if next <= hosted.next_offset {
            return self.retry_load(turn, (id, incarnation), "no whole batch is there");
        }
        let from = std::mem::replace(&mut hosted.next_offset, next);
        if unread > 0 {
            self.note(format!(
                "{TRANSACTION_TOPIC}-{}: {unread} records between offsets {from} and {next} cannot \
                 be read and are passed over",
                id.index
            ));
        }
        self.load_transactions(turn, id);
    }

    /// What could not be read is read again a little later: a coordinator that stays "loading" helps nobody.
    fn retry_load(&mut self, turn: &mut Turn, (id, incarnation): (PartitionId, u64), why: &str) {
        let Some(hosted) = self.transactions.hosted.get_mut(&id) else { return };
        if hosted.incarnation != incarnation {
            return;
        }
        let next = hosted.next_offset;
        hosted.retry_at = Some(turn.now.mono.plus_ms(RETRY_MS));
        self.drain_transactions(turn, id);
        self.note(format!(
            "{TRANSACTION_TOPIC}-{}: its transactions cannot be loaded from offset {next} on: {why}; \
             again in {RETRY_MS} ms",
            id.index
        ));
    }

    /// A coordinator has something to do.
    pub(super) fn on_transactions_of_due(&mut self, turn: &mut Turn, id: PartitionId) {
        self.replenish_ids();
        let transactions = &mut self.transactions;
        let Some(hosted) = transactions.hosted.get_mut(&id) else { return };
        hosted.deadline = None;
        let is_to_load = hosted.retry_at.take_if(|at| *at <= turn.now.mono).is_some();
        hosted.coordinator.on_timer(turn.now, &mut transactions.ids);
        self.drain_transactions(turn, id);
        if is_to_load {
            self.load_transactions(turn, id);
        }
    }

    fn with_transactions(
        &mut self,
        turn: &mut Turn,
        (id, incarnation): (PartitionId, u64),
        step: impl FnOnce(&mut TxnCoordinator, Now, &mut Range<i64>),
    ) {
        let Transactions { hosted, ids, .. } = &mut self.transactions;
        if let Some(hosted) = hosted.get_mut(&id).filter(|hosted| hosted.incarnation == incarnation)
        {
            step(&mut hosted.coordinator, turn.now, ids);
            self.drain_transactions(turn, id);
        }
    }

    /// Does what a coordinator wants done.
    fn drain_transactions(&mut self, turn: &mut Turn, id: PartitionId) {
        let Some(hosted) = self.transactions.hosted.get_mut(&id) else { return };
        let effects = hosted.coordinator.take_effects();
        let coordinator_partition = (id, hosted.incarnation);
        let deadline =
            [hosted.coordinator.next_deadline(), hosted.retry_at].into_iter().flatten().min();
        self.deadlines.reset(&mut hosted.deadline, deadline, Due::TransactionsOf(id));
        for effect in effects {
            match effect {
                Effect::Append { transactional_id, key, value } => {
                    self.maybe_demand_sync(id, &transactional_id);
                    let batch = transactions_topic::encode(turn.now, &key, value.as_deref());
                    let request = OwnerRequest::Append { batch, acks: Acks::All };
                    let pending = TxnPending::Append { coordinator_partition, transactional_id };
                    self.request_for_transaction(turn, id, pending, request);
                }
                Effect::Mark { transactional_id, place, producer, decision, protocol } => {
                    let end = EndTransaction {
                        producer,
                        decision,
                        protocol,
                        coordinator_epoch: self.epoch_of(id),
                    };
                    self.mark(turn, coordinator_partition, (transactional_id, place), end);
                }
                Effect::Reply { ticket, response } => {
                    self.respond(ticket, OwnerResponse::Transaction(Box::new(response)));
                }
                Effect::TimedOut { transactional_id } => {
                    self.counters.transactions_timed_out.add(1);
                    self.note(format!(
                        "transaction of {transactional_id:?}: aborted, as its time is over"
                    ));
                }
            }
        }
        let open: usize =
            self.transactions.hosted.values().map(|hosted| hosted.coordinator.counts().1).sum();
        self.counters.transactions_open.set(open as u64);
    }

    /// A transaction with a synced topic in it has its states synced. Else a power loss would keep its records and
    /// take their commit, or leave an earlier commit to be repeated over them. A new producer has not said yet where
    /// it writes, and its epoch must not be given out twice.
    fn maybe_demand_sync(&mut self, id: PartitionId, transactional_id: &str) {
        let Some(Hosted { coordinator, .. }) = self.transactions.hosted.get(&id) else { return };
        let is_synced = |name: &str| {
            let topic = self.topics.by_name(&self.setup, &self.image, name);
            topic.is_some_and(|topic| topic.log_config.contract() != Durability::PageCache)
        };
        let mut named = coordinator.topics_in_change(transactional_id).peekable();
        let is_wanted = if named.peek().is_some() {
            named.any(is_synced)
        } else {
            let all = self.image.topics().map(|topic| &*topic.name);
            coordinator.is_producer_in_change(transactional_id)
                && all.filter(|name| topic_config::sets_contract(&self.image, name)).any(is_synced)
        };
        if is_wanted && let Some(partition) = self.partitions.get_mut(id) {
            partition.log.demand_sync();
        }
    }

    fn epoch_of(&self, id: PartitionId) -> i32 {
        self.partitions.get(id).map_or(0, |it| it.log.spec().leader_epoch.0)
    }

    /// Has a marker written; a topic that is gone needs none.
    fn mark(
        &mut self,
        turn: &mut Turn,
        coordinator_partition: (PartitionId, u64),
        (transactional_id, place): (Arc<str>, Place),
        end: EndTransaction,
    ) {
        let topic = self.image.topic(&place.0).filter(|topic| topic.partition(place.1).is_some());
        let Some(topic) = topic.map(|topic| topic.id) else {
            self.with_transactions(turn, coordinator_partition, |coordinator, now, _| {
                coordinator.on_marked(now, &transactional_id, &place, Marked::Done);
            });
            return;
        };
        let partition = PartitionId { topic, index: place.1 };
        let pending =
            TxnPending::Mark { coordinator_partition, transactional_id, place, partition };
        self.request_for_transaction(turn, partition, pending, OwnerRequest::EndTransaction(end));
    }
}
