//! The group, transaction and share coordinators of a shard, on one runtime, and its share
//! partitions.
//!
//! A coordinator runs on the shard that owns its partition of an internal topic, while this broker
//! leads that partition. The state machines are in `millrace-groups`, `millrace-share` and
//! `millrace-transactions`.

mod group_config;
mod group_events;
mod group_loading;
mod group_memory;
mod group_snapshot;
pub(crate) mod groups;
mod lag;
mod latest_records;
mod markers;
pub(crate) mod offsets_topic;
mod remote;
mod replica_snapshots;
mod runtime;
pub(crate) mod shares;
mod transactions;
pub(crate) mod transactions_topic;
mod unread;

pub(crate) use groups::{coordinator_of, coordinators};
pub(crate) use remote::remote_leader_of;
pub(crate) use transactions::transaction_coordinator_of;

use std::collections::BTreeSet;
use std::ops::Range;
use std::sync::Arc;

use millrace_engine::DeletionCause;
use millrace_groups::GroupCoordinator;
use millrace_io::deadlines::Deadlines;
use millrace_io::slab::{Key, Slab};
use millrace_io::ticket::{REQUESTS_MAX, Ticket};
use millrace_io::{Completion, Mono, ShardId, Token};
use millrace_net::ErrorCode;
use millrace_replication::{BrokerId, ImageDelta};
use millrace_share::{ClosedSession, SHARE_STATE_TOPIC, ShareKey};
use millrace_transactions::{MarkerResult, TRANSACTION_TOPIC, TxnCoordinator};

use crate::context::{
    Context, EndTransaction, Message, MessageBatch, OFFSETS_TOPIC, OwnerRequest, OwnerResponse,
    PartitionId, TopicPartition,
};
use crate::coordinators::group_memory::GroupMemory;
use crate::coordinators::lag::LagRounds;
use crate::coordinators::remote::Remotes;
use crate::coordinators::replica_snapshots::{Build, ReplicaSnapshots, Stage};
use crate::coordinators::runtime::{Instance, Runtime, append_result};
use crate::coordinators::shares::{ShareTimer, Shares};
use crate::coordinators::transactions::{Transactions, txn_config};
use crate::network::{Channel, Network, PeerEvent};
use crate::replicas::{Replicas, refuse};

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Timer {
    /// A group snapshot checks again whether its log is durable.
    GroupSnapshot(PartitionId),
    /// The replicas are checked for snapshots that are due.
    ReplicaSnapshots,
    /// Consumer lag is computed.
    GroupLag,
    /// The partitions are checked for hanging transactions.
    Transactions,
    Share(ShareTimer),
}

#[derive(Debug)]
pub(crate) enum CoordinatorMessage {
    /// Requests the producer ids of the receiver's open transactions. The response repeats the
    /// number.
    RequestOpenTransactions(u64),
    /// The response to a [`Self::RequestOpenTransactions`]. It is sent only if all coordinators are
    /// loaded.
    OpenTransactions(u64, BTreeSet<i64>),
    /// Requests the offsets of the receiver's partitions. The response repeats `number`.
    RequestWatermarks { number: u64, partitions: Vec<PartitionId> },
    /// The log start offset and the high watermark of each requested partition that exists.
    Watermarks { number: u64, watermarks: Vec<(PartitionId, Range<i64>)> },
    /// These offsets of a partition were deleted.
    RecordsDeleted(PartitionId, Range<i64>, DeletionCause),
    /// Requests that the receiver measure the memory of its group members.
    MeasureGroups,
    /// A share session was opened, which shard 0 counts.
    ShareSessionOpened,
    /// A share session has ended.
    ShareSessionClosed(ClosedSession),
}

/// Work in flight, other than the runtime's reads and appends.
#[derive(Debug)]
enum Pending {
    /// The leader of a partition is asked for its log start offset.
    RemoteStart(PartitionId),
    /// A coordinator's snapshot is being read.
    SnapshotLoad(Instance),
    /// A replica's snapshot is being built.
    ReplicaSnapshot(Box<(Build, Stage)>),
    /// A group coordinator's snapshot is being written.
    GroupSnapshot(Instance),
    /// The regular expressions of a group are being matched against the topics.
    GroupResolve(Instance, Arc<str>),
    /// A share group waits for a change of its state for a partition.
    GroupShareState(Instance, Arc<str>, PartitionId),
    /// The lag metrics wait for the summary of a share partition.
    ShareProgress(ShareKey),
    /// A transaction coordinator of this shard waits for a marker to be written to a partition.
    Mark {
        coordinator: Instance,
        transactional_id: Arc<str>,
        topic_partition: TopicPartition,
        partition: PartitionId,
    },
    /// A marker is being appended to the partition of a group coordinator of this shard.
    Marker { partition: PartitionId, end: EndTransaction, requester: Ticket },
    /// A hanging transaction is being aborted. If that fails, the timer retries it.
    AbortHanging,
    /// A share coordinator's log is being pruned. If that fails, the next round covers it.
    Prune,
    /// A block of producer ids was requested from the controller.
    Ids,
}

pub(crate) struct Coordinators {
    groups: Runtime<GroupCoordinator>,
    group_memory: GroupMemory,
    /// The partition whose snapshot is being written. The shard writes one at a time.
    snapshotting: Option<PartitionId>,
    replica_snapshots: ReplicaSnapshots,
    lag: LagRounds,
    remote_starts: unread::RemoteStarts,
    txns: Runtime<TxnCoordinator>,
    transactions: Transactions,
    remotes: Remotes,
    shares: Shares,
    requests: Slab<Pending>,
    deadlines: Deadlines<Timer>,
}

impl Coordinators {
    pub(crate) fn new() -> Self {
        Self {
            groups: Runtime::new(),
            group_memory: GroupMemory::default(),
            snapshotting: None,
            replica_snapshots: ReplicaSnapshots::default(),
            lag: LagRounds::default(),
            remote_starts: unread::RemoteStarts::default(),
            txns: Runtime::new(),
            transactions: Transactions::default(),
            remotes: Remotes::default(),
            shares: Shares::new(),
            requests: Slab::new(REQUESTS_MAX),
            deadlines: Deadlines::default(),
        }
    }

    pub(crate) fn next_deadline(&self) -> Option<Mono> {
        // This runs three times in each turn, and a build for size would not unroll a loop.
        let ns = |deadline: Option<Mono>| deadline.map_or(u64::MAX, |at| at.0);
        let earliest_ns = ns(self.deadlines.next())
            .min(ns(self.groups.next_deadline()))
            .min(ns(self.txns.next_deadline()))
            .min(ns(self.shares.next_deadline()));
        (earliest_ns != u64::MAX).then_some(Mono(earliest_ns))
    }
}

/// [`Coordinators`] with the components below it, borrowed for one call.
pub(crate) struct CoordinatorsMut<'a> {
    pub state: &'a mut Coordinators,
    pub cx: &'a mut Context,
    pub network: &'a mut Network,
    pub replicas: &'a mut Replicas,
}

impl CoordinatorsMut<'_> {
    /// Sends a request to the coordinator of a partition, or a marker to the partition's leader.
    /// The receiver may be on this shard, on another shard or on another broker.
    pub(crate) fn request(
        &mut self,
        partition: PartitionId,
        ticket: Ticket,
        request: OwnerRequest,
    ) {
        let Some(request) = self.forward_to_leader(partition, ticket, request) else {
            return;
        };

        let owner = self.cx.owner_of(partition);
        if owner == self.cx.id {
            self.serve(partition, ticket, request);
        } else {
            self.cx.send(owner, Message::OwnerRequest { partition, ticket, request });
        }
    }

    /// Serves a request for one of this shard's partitions that involves a coordinator.
    pub(crate) fn serve(&mut self, id: PartitionId, ticket: Ticket, request: OwnerRequest) {
        // The partition's log is not open yet, so the request waits for it.
        if let Some(requests) = self.replicas.deferred_requests(id) {
            return requests.push((ticket, request));
        }
        // A request that is not admitted has already received its error response.
        if self.replicas.admit_request(self.cx, id, ticket, &request).is_none() {
            return;
        }
        if self.is_overloaded() {
            return self.cx.respond(ticket, refuse(&request, ErrorCode::RequestTimedOut));
        }

        #[expect(clippy::wildcard_enum_match_arm, reason = "the log serves all other requests")]
        match request {
            OwnerRequest::Group(request) => self.run_group_request(id, ticket, *request),
            OwnerRequest::GroupInTransaction { request, producer, verified } => {
                let partition = self.replicas.partitions().get(id);
                match partition
                    .and_then(|partition| partition.transaction_refusal(producer, None, verified))
                {
                    Some(response) => self.cx.respond(ticket, response),
                    None => self.run_group_request(id, ticket, *request),
                }
            }
            OwnerRequest::Transaction(request) => {
                self.run_transaction_request(id, ticket, *request);
            }
            OwnerRequest::Share(request) => self.run_share_request(id, ticket, *request),
            OwnerRequest::ShareState(request) => self.run_state_request(id, ticket, *request),
            OwnerRequest::EndTransaction(end) => self.end_transaction_here(id, ticket, end),
            request => self.replicas.request_locally(self.cx, id, ticket, request),
        }
    }

    /// Whether the tables of pending work must keep their room for what was already admitted. One
    /// request of a client can have a million items, each of which takes an entry.
    fn is_overloaded(&self) -> bool {
        let state = &self.state;
        let appends = state.groups.pending_count()
            + state.txns.pending_count()
            + state.shares.coordinators.pending_count();
        state.requests.len() + appends > REQUESTS_MAX as usize / 2
    }

    /// Creates the coordinator of a partition that this broker now leads, if it has one. `is_new`
    /// means that its log is new, so there is nothing to load.
    pub(crate) fn on_became_leader(&mut self, id: PartitionId, is_new: bool) {
        // A coordinator of an earlier leader epoch is removed first.
        self.on_resigned(id);
        match self.cx.image.topic_by_id(id.topic).map(|topic| &*topic.name) {
            Some(OFFSETS_TOPIC) => self.host_groups(id, is_new),
            Some(SHARE_STATE_TOPIC) => self.host_share_coordinator(id),
            Some(TRANSACTION_TOPIC) => {
                self.state.txns.host(id, TxnCoordinator::new(txn_config(self.cx)));
            }
            _ => {}
        }
    }

    /// Loads the coordinator of a partition, if it has one.
    pub(crate) fn on_readable(&mut self, id: PartitionId) {
        if self.replicas.waits_for_tier(id) {
            // The event is repeated when the wait ends.
            return;
        }

        if self.state.groups.hosted.contains_key(&id) {
            self.begin_load(id);
        }
        self.load_transactions(id);
        self.state.shares.coordinators.load(self.cx, self.replicas, id);
        self.resume_share_partitions(id);
    }

    /// Removes the coordinator of a partition. Its waiting requests fail with NOT_COORDINATOR.
    pub(crate) fn on_resigned(&mut self, id: PartitionId) {
        self.state.replica_snapshots.forget(id);
        self.drop_groups(id);
        self.resign_transactions(id);
        self.state.txns.remove(id);
        self.drop_share_coordinator(id);
        self.drop_share_partitions(id);
    }

    /// Fails the requests that wait for other clients, which cannot connect during shutdown.
    pub(crate) fn resign_all(&mut self) {
        for id in self.state.groups.ids() {
            self.with_groups(id, GroupCoordinator::resign);
        }
        for id in self.state.txns.ids() {
            self.resign_transactions(id);
        }
    }

    /// Passes a new image's settings and topic deletions to all coordinators.
    pub(crate) fn apply_delta(&mut self, delta: &ImageDelta) {
        self.apply_image_to_groups();
        self.apply_image_to_transactions();
        self.apply_share_delta(delta);

        let deleted = delta.deleted_topics.iter().map(|topic| (topic.name.as_ref(), topic.id));
        let deleted: Vec<_> = deleted.collect();
        if deleted.is_empty() {
            return;
        }
        for id in self.state.groups.ids() {
            self.with_groups(id, |coordinator, now| coordinator.on_topics_deleted(now, &deleted));
        }
    }

    /// Handles the response to a ticket of `Recipient::Coordinators`.
    pub(crate) fn on_response(&mut self, key: Key, response: OwnerResponse) {
        match self.state.requests.remove(key) {
            Some(Pending::Mark { coordinator, transactional_id, topic_partition, partition }) => {
                let marked = match append_result(response) {
                    Some(Ok(_)) => MarkerResult::Done,
                    // A deleted topic needs no marker.
                    _ if self.cx.image.topic_by_id(partition.topic).is_none() => MarkerResult::Done,
                    Some(Err(
                        ErrorCode::InvalidProducerEpoch | ErrorCode::TransactionCoordinatorFenced,
                    )) => MarkerResult::Refused,
                    _ => MarkerResult::Retry,
                };
                self.with_transactions(coordinator, |coordinator, now, _| {
                    coordinator.on_marked(now, &transactional_id, &topic_partition, marked);
                });
            }
            Some(Pending::GroupShareState(instance, group, partition)) => {
                self.on_group_share_state(instance, &group, partition, response);
            }
            Some(Pending::ReplicaSnapshot(build)) => self.on_build_response(*build, response),
            Some(Pending::RemoteStart(id)) => self.on_remote_start(id, &response),
            Some(Pending::ShareProgress(key)) => self.on_share_progress(&key, response),
            Some(Pending::Marker { partition, end, requester }) => {
                self.on_marker_appended(partition, end, &response);
                self.cx.respond(requester, response);
            }
            _ => {}
        }
    }

    pub(crate) fn on_group_log_read(&mut self, completion: Completion<MessageBatch>) {
        self.state.groups.on_completion(self.cx, self.replicas, completion);
    }

    pub(crate) fn on_transaction_log_read(&mut self, completion: Completion<MessageBatch>) {
        self.state.txns.on_completion(self.cx, self.replicas, completion);
    }

    pub(crate) fn on_share_log_read(&mut self, completion: Completion<MessageBatch>) {
        self.state.shares.coordinators.on_completion(self.cx, self.replicas, completion);
    }

    pub(crate) fn on_group_task_completion(
        &mut self,
        token: Token,
        completion: Completion<MessageBatch>,
    ) {
        // The removal of a snapshot may have no entry, because nothing waits for it.
        let Some(key) = self.state.requests.key_at(token.seq) else { return };

        match self.state.requests.remove(key) {
            Some(Pending::ReplicaSnapshot(build)) => self.on_build_completion(*build, completion),
            Some(Pending::SnapshotLoad(instance))
                if self.state.groups.instance_mut(instance).is_some()
                    || self.state.txns.instance_mut(instance).is_some() =>
            {
                self.on_snapshot_load_completion(instance.partition, completion);
            }
            Some(Pending::GroupSnapshot(instance))
                if self.state.groups.instance_mut(instance).is_some() =>
            {
                self.on_snapshot_completion(instance.partition, completion);
            }
            Some(Pending::GroupResolve(instance, group)) => {
                self.on_groups_resolved(instance, &group, completion);
            }
            // The coordinator has been removed or replaced meanwhile.
            _ => {}
        }
    }

    pub(crate) fn on_message(&mut self, from: ShardId, message: CoordinatorMessage) {
        match message {
            CoordinatorMessage::MeasureGroups => self.measure_groups(),
            CoordinatorMessage::ShareSessionOpened => self.count_share_sessions(),
            CoordinatorMessage::ShareSessionClosed(session) => {
                self.on_share_session_closed(&session);
            }
            CoordinatorMessage::RequestOpenTransactions(round) => {
                self.report_transactions(from, round);
            }
            CoordinatorMessage::OpenTransactions(round, producer_ids) => {
                self.on_open_transactions(from, round, producer_ids);
            }
            CoordinatorMessage::RequestWatermarks { number, partitions } => {
                self.report_watermarks(from, number, &partitions);
            }
            CoordinatorMessage::RecordsDeleted(id, offsets, cause) => {
                self.report_unread(id, &offsets, cause);
            }
            CoordinatorMessage::Watermarks { number, watermarks } => {
                self.on_watermarks(number, watermarks);
            }
        }
    }

    /// Handles an event of the channel for transaction requests to another broker.
    pub(crate) fn on_peer_event(&mut self, broker: BrokerId, event: PeerEvent) {
        match event {
            PeerEvent::NeedsRoute => {
                self.network.dial_broker(self.cx, Channel::Transactions(broker), broker);
            }
            PeerEvent::Ready => self.request_from_broker(broker),
            PeerEvent::Response(sent, frame) => self.on_broker_response(broker, sent, &frame),
            PeerEvent::Lost => self.on_broker_lost(broker),
        }
    }

    /// Runs at least one of the timers that are due.
    pub(crate) fn on_timer(&mut self) {
        if let Some(id) = self.state.groups.on_timer(self.cx, self.replicas) {
            let is_paused = !self.cx.may_expire();
            self.with_groups(id, |groups, now| {
                groups.pause_expiry(is_paused);
                groups.on_timer(now);
            });
        } else if let Some(id) = self.state.txns.on_timer(self.cx, self.replicas) {
            self.on_txn_coordinator_due(id);
        } else if let Some(id) = self.state.shares.coordinators.on_timer(self.cx, self.replicas) {
            self.on_share_coordinator_due(id);
        } else if let Some(timer) = self.state.deadlines.pop_due(self.cx.now.mono) {
            match timer {
                Timer::GroupSnapshot(id) => self.on_group_snapshot_due(id),
                Timer::Share(timer) => self.on_share_timer(timer),
                Timer::ReplicaSnapshots => self.on_replica_snapshots_due(),
                Timer::GroupLag => self.on_group_lag_due(),
                Timer::Transactions => self.on_transactions_due(),
            }
        }
    }
}
