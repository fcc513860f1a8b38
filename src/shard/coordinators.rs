//! The group and transaction coordinators of a shard, on one runtime.
//!
//! A coordinator runs on the shard that owns its partition of an internal topic, while this broker
//! leads that partition. The state machines are in `millrace-coordinator` and
//! `millrace-transactions`.

mod group_loading;
mod group_snapshot;
pub(crate) mod groups;
mod lag;
mod markers;
pub(crate) mod offsets_topic;
mod remote;
mod runtime;
mod transactions;
pub(crate) mod transactions_topic;

pub(crate) use groups::{coordinator_of, coordinators};
pub(crate) use transactions::transaction_coordinator_of;

use std::collections::BTreeSet;
use std::ops::Range;
use std::sync::Arc;

use millrace_coordinator::GroupCoordinator;
use millrace_io::deadlines::{Deadlines, earliest};
use millrace_io::slab::{Key, Slab};
use millrace_io::ticket::{REQUESTS_MAX, Ticket};
use millrace_io::{Completion, Mono, ShardId, Token};
use millrace_net::ErrorCode;
use millrace_replication::{BrokerId, ImageDelta};
use millrace_transactions::{Marked, Place, TRANSACTION_TOPIC, TxnCoordinator};

use crate::shard::context::{
    ComponentMessage, Context, EndTransaction, GROUPS_OWNER, Message, MessageBatch, OFFSETS_TOPIC,
    OwnerRequest, OwnerResponse, PartitionId, TRANSACTIONS_OWNER, owner_of,
};
use crate::shard::coordinators::lag::{LagRounds, report_watermarks};
use crate::shard::coordinators::remote::Remotes;
use crate::shard::coordinators::runtime::{Instance, Runtime, append_result};
use crate::shard::coordinators::transactions::{Transactions, txn_config};
use crate::shard::network::{Channel, Network, PeerEvent};
use crate::shard::replicas::Replicas;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Timer {
    /// A group snapshot checks again whether its log is durable.
    GroupSnapshot(PartitionId),
    /// Consumer lag is computed.
    GroupLag,
    /// The partitions are checked for hanging transactions.
    Transactions,
}

#[derive(Debug)]
pub(crate) enum CoordinatorMessage {
    /// Requests the producer ids of the receiver's open transactions. The response repeats the
    /// number.
    WhoseTransactions(u64),
    /// The response to a [`Self::WhoseTransactions`]. It is sent only if all coordinators are
    /// loaded.
    TransactionsOf(u64, BTreeSet<i64>),
    /// Requests the offsets of the receiver's partitions. The response repeats `number`.
    RequestWatermarks { from: ShardId, number: u64, partitions: Vec<PartitionId> },
    /// The log start offset and the high watermark of each requested partition that exists.
    Watermarks { number: u64, watermarks: Vec<(PartitionId, Range<i64>)> },
}

impl ComponentMessage for CoordinatorMessage {}

/// Work in flight, other than the runtime's reads and appends.
#[derive(Debug)]
enum Pending {
    /// A group coordinator's snapshot is being read.
    GroupLoad(Instance),
    /// A group coordinator's snapshot is being written.
    GroupSnapshot(Instance),
    /// The regular expressions of a group are being matched against the topics.
    GroupResolve(Instance, Arc<str>),
    /// A transaction coordinator of this shard waits for a marker to be written to a partition.
    Mark { coordinator: Instance, transactional_id: Arc<str>, place: Place, partition: PartitionId },
    /// A marker is being appended to the partition of a group coordinator of this shard.
    Marker { partition: PartitionId, end: EndTransaction, requester: Ticket },
    /// A hanging transaction is being aborted. If that fails, the timer retries it.
    Stray,
    /// A block of producer ids was requested from the controller.
    Ids,
}

pub(crate) struct Coordinators {
    groups: Runtime<GroupCoordinator>,
    /// The partition whose snapshot is being written. The shard writes one at a time.
    snapshot_of: Option<PartitionId>,
    lag: LagRounds,
    txns: Runtime<TxnCoordinator>,
    transactions: Transactions,
    remotes: Remotes,
    requests: Slab<Pending>,
    deadlines: Deadlines<Timer>,
}

impl Coordinators {
    pub(crate) fn new() -> Self {
        Self {
            groups: Runtime::new(),
            snapshot_of: None,
            lag: LagRounds::default(),
            txns: Runtime::new(),
            transactions: Transactions::default(),
            remotes: Remotes::default(),
            requests: Slab::new(REQUESTS_MAX),
            deadlines: Deadlines::default(),
        }
    }

    /// Sends a request to the coordinator of a partition, or a marker to the partition's leader.
    /// The receiver may be on this shard, on another shard or on another broker.
    pub(crate) fn request(
        &mut self,
        cx: &mut Context,
        network: &mut Network,
        replicas: &mut Replicas,
        partition: PartitionId,
        ticket: Ticket,
        request: OwnerRequest,
    ) {
        let Some(request) = self.request_elsewhere(cx, network, partition, ticket, request) else {
            return;
        };
        let owner = owner_of(partition, cx.setup.shards);
        if owner == cx.id {
            self.serve(cx, network, replicas, partition, ticket, request);
        } else {
            cx.send(owner, Message::OwnerRequest { partition, ticket, request });
        }
    }

    /// Serves a request for one of this shard's partitions that involves a coordinator.
    pub(crate) fn serve(
        &mut self,
        cx: &mut Context,
        network: &mut Network,
        replicas: &mut Replicas,
        id: PartitionId,
        ticket: Ticket,
        request: OwnerRequest,
    ) {
        if let Some(requests) = replicas.deferred_requests(id) {
            return requests.push((ticket, request));
        }
        if replicas.admit_request(cx, id, ticket, &request).is_none() {
            return;
        }
        #[expect(clippy::wildcard_enum_match_arm, reason = "the log serves all other requests")]
        match request {
            OwnerRequest::Group(request) => {
                self.run_group_request(cx, replicas, id, ticket, *request);
            }
            OwnerRequest::GroupInTransaction { request, producer, verified } => {
                let partition = replicas.partitions().get(id);
                match partition.and_then(|it| it.refuses_transaction(producer, None, verified)) {
                    Some(response) => cx.respond(ticket, response),
                    None => self.run_group_request(cx, replicas, id, ticket, *request),
                }
            }
            OwnerRequest::Transaction(request) => {
                self.run_transaction_request(cx, network, replicas, id, ticket, *request);
            }
            OwnerRequest::EndTransaction(end) => {
                self.end_transaction_here(cx, replicas, id, ticket, end);
            }
            request => replicas.request_locally(cx, id, ticket, request),
        }
    }

    /// Creates the coordinator of a partition that this broker now leads, if it has one.
    pub(crate) fn on_became_leader(
        &mut self,
        cx: &mut Context,
        network: &mut Network,
        replicas: &mut Replicas,
        id: PartitionId,
        is_new: bool,
    ) {
        self.on_resigned(cx, network, replicas, id);
        match cx.image.topic_by_id(id.topic).map(|topic| &*topic.name) {
            Some(OFFSETS_TOPIC) => self.host_groups(cx, replicas, id, is_new),
            Some(TRANSACTION_TOPIC) => self.txns.host(id, TxnCoordinator::new(txn_config(cx))),
            _ => {}
        }
    }

    /// Loads the coordinator of a partition, if it has one.
    pub(crate) fn on_readable(
        &mut self,
        cx: &mut Context,
        replicas: &mut Replicas,
        id: PartitionId,
    ) {
        self.load_groups(cx, replicas, id);
        self.load_transactions(cx, replicas, id);
    }

    /// Removes the coordinator of a partition. Its waiting requests fail with NOT_COORDINATOR.
    pub(crate) fn on_resigned(
        &mut self,
        cx: &mut Context,
        network: &mut Network,
        replicas: &mut Replicas,
        id: PartitionId,
    ) {
        self.drop_groups(cx, replicas, id);
        self.resign_transactions(cx, network, replicas, id);
        self.txns.remove(id);
    }

    /// Fails the requests that wait for other clients, which cannot connect during shutdown.
    pub(crate) fn resign_all(
        &mut self,
        cx: &mut Context,
        network: &mut Network,
        replicas: &mut Replicas,
    ) {
        for id in self.groups.ids() {
            self.resign_groups(cx, replicas, id);
        }
        for id in self.txns.ids() {
            self.resign_transactions(cx, network, replicas, id);
        }
    }

    pub(crate) fn apply_delta(
        &mut self,
        cx: &mut Context,
        replicas: &mut Replicas,
        delta: &ImageDelta,
    ) {
        self.show_groups_image(cx);
        self.show_transactions_image(cx);
        let deleted = delta.deleted_topics.iter().map(|it| (it.name.as_ref(), it.id));
        self.drop_offsets_of(cx, replicas, &deleted.collect::<Vec<_>>());
    }

    /// Handles the response to a ticket of `Recipient::Coordinators`.
    pub(crate) fn on_response(
        &mut self,
        cx: &mut Context,
        network: &mut Network,
        replicas: &mut Replicas,
        key: Key,
        response: OwnerResponse,
    ) {
        match self.requests.remove(key) {
            Some(Pending::Mark { coordinator, transactional_id, place, partition }) => {
                let marked = match append_result(response) {
                    Some(Ok(_)) => Marked::Done,
                    _ if cx.image.topic_by_id(partition.topic).is_none() => Marked::Done,
                    Some(Err(
                        ErrorCode::InvalidProducerEpoch | ErrorCode::TransactionCoordinatorFenced,
                    )) => Marked::Refused,
                    _ => Marked::NotYet,
                };
                self.with_transactions(
                    cx,
                    network,
                    replicas,
                    coordinator,
                    |coordinator, now, _| {
                        coordinator.on_marked(now, &transactional_id, &place, marked);
                    },
                );
            }
            Some(Pending::Marker { partition, end, requester }) => {
                self.on_marker_appended(cx, replicas, partition, end, &response);
                cx.respond(requester, response);
            }
            _ => {}
        }
    }

    pub(crate) fn on_completion(
        &mut self,
        cx: &mut Context,
        replicas: &mut Replicas,
        token: Token,
        completion: Completion<MessageBatch>,
    ) {
        match token.owner {
            GROUPS_OWNER => self.groups.on_completion(cx, replicas, completion),
            TRANSACTIONS_OWNER => self.txns.on_completion(cx, replicas, completion),
            _ => match self.requests.key_at(token.seq).and_then(|key| self.requests.remove(key)) {
                Some(Pending::GroupLoad(of)) if self.groups.instance_mut(of).is_some() => {
                    self.on_snapshot_load_completion(cx, replicas, of.0, completion);
                }
                Some(Pending::GroupSnapshot(of)) if self.groups.instance_mut(of).is_some() => {
                    self.on_snapshot_completion(cx, replicas, of.0, completion);
                }
                Some(Pending::GroupResolve(of, group)) => {
                    self.on_groups_resolved(cx, replicas, of, &group, completion);
                }
                _ => {}
            },
        }
    }

    pub(crate) fn on_message(
        &mut self,
        cx: &mut Context,
        replicas: &Replicas,
        from: ShardId,
        message: CoordinatorMessage,
    ) {
        match message {
            CoordinatorMessage::WhoseTransactions(round) => {
                self.report_transactions(cx, from, round);
            }
            CoordinatorMessage::TransactionsOf(round, known) => {
                self.on_transactions_of(from, round, known);
            }
            CoordinatorMessage::RequestWatermarks { from, number, partitions } => {
                report_watermarks(cx, replicas, from, number, &partitions);
            }
            CoordinatorMessage::Watermarks { number, watermarks } => {
                self.on_watermarks(cx, number, watermarks);
            }
        }
    }

    /// Handles an event of the channel for transaction requests to another broker.
    pub(crate) fn on_peer_event(
        &mut self,
        cx: &mut Context,
        network: &mut Network,
        broker: BrokerId,
        event: PeerEvent,
    ) {
        match event {
            PeerEvent::NeedsRoute => network.dial_broker(cx, Channel::Transactions(broker), broker),
            PeerEvent::Ready => self.request_from_broker(cx, network, broker),
            PeerEvent::Response(sent, frame) => self.on_broker_response(cx, broker, sent, &frame),
            PeerEvent::Lost => self.on_broker_lost(cx, network, broker),
        }
    }

    pub(crate) fn next_deadline(&self) -> Option<Mono> {
        earliest([self.deadlines.next(), self.groups.next_deadline(), self.txns.next_deadline()])
    }

    /// Runs at least one of the timers that are due.
    pub(crate) fn on_timer(
        &mut self,
        cx: &mut Context,
        network: &mut Network,
        replicas: &mut Replicas,
    ) {
        if let Some(id) = self.groups.on_timer(cx, replicas) {
            self.on_groups_due(cx, replicas, id);
        } else if let Some(id) = self.txns.on_timer(cx, replicas) {
            self.on_transactions_of_due(cx, network, replicas, id);
        } else if let Some(timer) = self.deadlines.pop_due(cx.now.mono) {
            match timer {
                Timer::GroupSnapshot(id) => self.on_group_snapshot_due(cx, replicas, id),
                Timer::GroupLag => self.on_group_lag_due(cx),
                Timer::Transactions => self.on_transactions_due(cx, network, replicas),
            }
        }
    }
}
