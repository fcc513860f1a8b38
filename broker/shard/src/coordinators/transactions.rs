//! Runs transaction coordinators on the runtime, one for each partition of `__transaction_state`,
//! and executes their effects.

pub(crate) mod hanging;

use std::collections::BTreeSet;
use std::ops::Range;
use std::sync::Arc;

use millrace_collections::CollectTree as _;
use millrace_io::slab::Key;
use millrace_io::ticket::Ticket;
use millrace_io::{Mono, Now, WallMs};
use millrace_logging::target;
use millrace_net::ErrorCode;
use millrace_transactions::{
    Effect, MarkerResult, TRANSACTION_TOPIC, TxnConfig, TxnCoordinator, TxnRequest,
};
use millrace_wire::WireError;
use tracing::info;

use crate::context::{
    AdminRequest, AdminResponse, Context, EndTransaction, OwnerRequest, OwnerResponse, PartitionId,
    Recipient, TokenOwner, TopicPartition,
};
use crate::coordinators::group_snapshot::Snapshots;
use crate::coordinators::offsets_topic::{self, Entry};
use crate::coordinators::runtime::{Event, Hosted, Instance, StateMachine};
use crate::coordinators::{CoordinatorsMut, Pending, transactions_topic};
use crate::settings::topic_config;

/// The next block of producer ids is requested when fewer than this many are left.
const IDS_MIN: i64 = 100;

/// The state that a shard's transaction coordinators share.
#[derive(Debug, Default)]
pub(super) struct Transactions {
    /// Whether the shard serves clients. Coordinators load only from then on.
    is_begun: bool,
    /// The producer ids for new transactional ids. `ids_next` is the following block.
    ids: Range<i64>,
    ids_next: Range<i64>,
    is_requesting_ids: bool,
    /// The partitions of this shard that may have an open transaction.
    open: BTreeSet<PartitionId>,
    has_timer: bool,
    inquiry: hanging::Inquiry,
    /// When serving began. It replaces transaction timestamps that lie in the future.
    since: WallMs,
}

impl StateMachine for TxnCoordinator {
    const TOPIC: &'static str = TRANSACTION_TOPIC;
    const CONTENT: &'static str = "transactions";
    const RECIPIENT: Recipient = Recipient::Transactions;
    const OWNER: TokenOwner = TokenOwner::Transactions;
    /// A transactional id has at most one append in flight.
    type Append = Arc<str>;
    type Snapshots = Snapshots;

    fn replay_entry(&mut self, _: Now, entry: Entry<'_>) -> Result<(), WireError> {
        // The records of this topic are not transactional, so it has no markers.
        let Entry::Record { key, value, .. } = entry else { return Ok(()) };
        self.replay(key, value)
    }

    fn deadline(&self) -> Option<Mono> {
        self.next_deadline()
    }
}

impl CoordinatorsMut<'_> {
    pub(super) fn resign_transactions(&mut self, id: PartitionId) {
        if let Some(hosted) = self.state.txns.hosted.get_mut(&id) {
            hosted.coordinator.resign();
            self.drain_transactions(id);
        }
    }

    /// Gives the transaction coordinators new settings, which apply from their next request.
    pub(super) fn apply_image_to_transactions(&mut self) {
        if self.state.txns.hosted.is_empty() {
            return;
        }

        let config = txn_config(self.cx);
        for hosted in self.state.txns.hosted.values_mut() {
            hosted.coordinator.set_config(config);
        }
    }

    /// Loads the coordinators and finds open transactions, once the shard serves clients.
    pub(crate) fn begin_transactions(&mut self) {
        self.state.transactions.since = self.cx.now.wall;
        self.state.transactions.is_begun = true;

        let open = self.replicas.partitions().iter().filter(|partition| {
            !partition.has_failed() && partition.log.producers().first_undecided_offset().is_some()
        });
        self.state.transactions.open = open.map(|partition| partition.id).collect_tree();

        for id in self.state.txns.ids() {
            self.load_transactions(id);
        }
        self.schedule_hanging_check(self.cx.now);
    }

    /// Passes a request to a transaction coordinator of this shard.
    pub(super) fn run_transaction_request(
        &mut self,
        id: PartitionId,
        ticket: Ticket,
        request: TxnRequest,
    ) {
        self.replenish_ids();
        let transactions = &mut self.state.transactions;
        if let Some(hosted) = self.state.txns.hosted.get_mut(&id) {
            hosted.coordinator.on_request(self.cx.now, &mut transactions.ids, ticket, request);
            self.drain_transactions(id);
        } else {
            let response = Box::new(request.refuse(ErrorCode::NotCoordinator));
            self.cx.respond(ticket, OwnerResponse::Transaction(response));
        }
    }

    /// Requests the next block of producer ids before the current one runs out.
    fn replenish_ids(&mut self) {
        let transactions = &mut self.state.transactions;
        if transactions.ids.is_empty() {
            transactions.ids = std::mem::take(&mut transactions.ids_next);
        }

        let remaining = transactions.ids.end - transactions.ids.start;
        if remaining < IDS_MIN
            && transactions.ids_next.is_empty()
            && !transactions.is_requesting_ids
        {
            transactions.is_requesting_ids = true;
            let key = self.state.requests.insert(Pending::Ids);
            let ticket = self.cx.ticket(key, Recipient::Coordinators.item());
            self.cx.request_from_controller(ticket, AdminRequest::ProducerIds, None);
        }
    }

    /// Handles the controller's response to a request for producer ids.
    pub(crate) fn on_transaction_ids(&mut self, key: Key, response: &AdminResponse) {
        self.state.requests.remove(key);
        self.state.transactions.is_requesting_ids = false;

        let AdminResponse::ProducerIds(block) = response else { return };
        self.state.transactions.ids_next = block.first..block.first + block.len;
        self.replenish_ids();

        let hosted = self.state.txns.hosted.iter().map(|(id, hosted)| hosted.instance(*id));
        for instance in hosted.collect::<Vec<_>>() {
            self.with_transactions(instance, TxnCoordinator::on_producer_ids);
        }
    }

    /// Executes a transaction coordinator's pending effects.
    fn drain_transactions(&mut self, id: PartitionId) {
        let Some(hosted) = self.state.txns.hosted.get_mut(&id) else { return };
        let effects = hosted.coordinator.take_effects();
        let instance = hosted.instance(id);
        self.state.txns.schedule(id);

        for effect in effects {
            match effect {
                Effect::Append { transactional_id, key, value } => {
                    self.maybe_demand_sync(id, &transactional_id);
                    let batch = transactions_topic::encode(self.cx.now, &key, value.as_deref());
                    self.state.txns.append(self.cx, self.replicas, id, transactional_id, batch);
                }
                Effect::Mark {
                    transactional_id,
                    partition: topic_partition,
                    producer,
                    decision,
                    protocol,
                } => {
                    let partition = self.replicas.partitions().get(id);
                    let coordinator_epoch =
                        partition.map_or(0, |partition| partition.log.spec().leader_epoch.0);
                    let end = EndTransaction { producer, decision, protocol, coordinator_epoch };
                    self.mark(instance, transactional_id, topic_partition, end);
                }
                Effect::Reply { ticket, response } => {
                    self.cx.respond(ticket, OwnerResponse::Transaction(Box::new(response)));
                }
                Effect::TimedOut { transactional_id } => {
                    self.cx.counters.transactions_timed_out.add(1);
                    info!(
                        target: target::COORDINATOR,
                        %transactional_id,
                        "aborted a transaction that timed out"
                    );
                }
            }
        }

        let open: usize =
            self.state.txns.hosted.values().map(|hosted| hosted.coordinator.counts().open).sum();
        self.cx.counters.transactions_open.set(open as u64);
    }

    /// Fsyncs a transaction's state if the transaction includes a topic that is fsynced. Otherwise
    /// a power failure could keep its records and lose their commit, or replay an earlier commit
    /// over them. A new producer's state is fsynced too: its topics are not known yet, and its
    /// epoch must not be issued twice.
    fn maybe_demand_sync(&mut self, id: PartitionId, transactional_id: &str) {
        let Some(Hosted { coordinator, .. }) = self.state.txns.hosted.get(&id) else { return };
        let is_synced = |name: &str| {
            let topic = self.cx.topics.by_name(&self.cx.setup, &self.cx.image, name);
            topic.is_some_and(|topic| self.replicas.is_weaker_than(id, &topic))
        };

        let mut topics = coordinator.topics_in_change(transactional_id).peekable();
        let needs_sync = if topics.peek().is_some() {
            topics.any(is_synced)
        } else {
            // The producer may write to any topic, so one that is configured for fsync suffices.
            let configured = self.cx.image.configs().map(|(resource, _)| &*resource.name);
            coordinator.is_producer_in_change(transactional_id)
                && configured
                    .filter(|name| topic_config::sets_contract(&self.cx.image, name))
                    .any(is_synced)
        };

        if needs_sync {
            self.replicas.demand_sync(id);
        }
    }

    /// Writes a transaction marker to a partition. A deleted topic needs none.
    fn mark(
        &mut self,
        instance: Instance,
        transactional_id: Arc<str>,
        topic_partition: TopicPartition,
        end: EndTransaction,
    ) {
        let Ok(partition) = self.cx.partition_id(&topic_partition.topic, topic_partition.index)
        else {
            self.with_transactions(instance, |coordinator, now, _| {
                coordinator.on_marked(now, &transactional_id, &topic_partition, MarkerResult::Done);
            });
            return;
        };

        let pending =
            Pending::Mark { coordinator: instance, transactional_id, topic_partition, partition };
        self.send_marker(partition, pending, end);
    }

    /// Begins to load a partition's coordinator, once the shard serves clients and the high
    /// watermark covers all committed records.
    pub(super) fn load_transactions(&mut self, id: PartitionId) {
        let is_readable = self.replicas.partitions().get(id).is_some_and(|partition| {
            partition.replica.as_ref().is_none_or(|replica| replica.is_settled)
        });
        if self.state.transactions.is_begun
            && is_readable
            && self.state.txns.hosted.contains_key(&id)
        {
            self.replenish_ids();
            self.begin_load(id);
        }
    }

    fn send_marker(&mut self, partition: PartitionId, pending: Pending, end: EndTransaction) {
        let key = self.state.requests.insert(pending);
        let ticket = self.cx.ticket(key, Recipient::Coordinators.item());
        self.request(partition, ticket, OwnerRequest::EndTransaction(end));
    }

    /// Handles the response to a read or an append of a transaction coordinator.
    pub(crate) fn on_transaction_log_response(&mut self, key: Key, response: OwnerResponse) {
        let Some((id, event)) = self.state.txns.on_response(self.cx, key, response) else { return };
        let Some(Hosted { coordinator, .. }) = self.state.txns.hosted.get_mut(&id) else { return };

        match event {
            Event::Loaded(_) => {
                coordinator.on_loaded(self.cx.now, &mut self.state.transactions.ids);
            }
            Event::Appended(name, result) => {
                coordinator.on_appended(self.cx.now, &name, result.map(|_| ()));
            }
        }
        self.drain_transactions(id);
    }

    pub(super) fn on_txn_coordinator_due(&mut self, id: PartitionId) {
        self.replenish_ids();
        let Some(hosted) = self.state.txns.hosted.get_mut(&id) else { return };
        hosted.coordinator.pause_expiry(!self.cx.may_expire());
        hosted.coordinator.on_timer(self.cx.now, &mut self.state.transactions.ids);
        self.drain_transactions(id);
    }

    /// Passes an input and the unused producer ids to a coordinator, unless it has been replaced,
    /// and executes its effects.
    pub(super) fn with_transactions(
        &mut self,
        instance: Instance,
        step: impl FnOnce(&mut TxnCoordinator, Now, &mut Range<i64>),
    ) {
        if let Some(hosted) = self.state.txns.instance_mut(instance) {
            step(&mut hosted.coordinator, self.cx.now, &mut self.state.transactions.ids);
            self.drain_transactions(instance.partition);
        }
    }
}

/// Returns the coordinator partition of a transactional id, or `None` before the topic exists.
pub(crate) fn transaction_coordinator_of(
    cx: &Context,
    transactional_id: &str,
) -> Option<PartitionId> {
    offsets_topic::coordinator_partition_of(&cx.image, TRANSACTION_TOPIC, transactional_id)
}

pub(super) fn txn_config(cx: &Context) -> TxnConfig {
    let view = cx.view();
    transactions_topic::config(&view, &cx.image)
}
