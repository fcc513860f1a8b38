//! One shard: a thread's worth of broker. Takes completions, gives operations, never waits.
//!
//! It owns some connections and some partitions, and composes what the pure crates decide. Not
//! here: what any one API does (`handlers/`), the cluster's state (`controller.rs`, on shard 0).
//! The rooms of this file: `clients` (connections), `requests` (what waits), `partitions` (the
//! owned logs), `dispatch` (which handler), `lifecycle` (start, checkpoints, stop).
//!
//! One turn:
//!
//! ```text
//! completions ─▶ frames, file results, mail
//!      deadlines ─▶ time-outs, log timers, checkpoints
//!          until nothing moves: answers to requests, next requests of connections
//!              partitions that were touched: one vectored write each
//!                  connections with ready replies: one send each
//!                      letters: one mail per shard
//! ```
//!
//! Invariants: an op is emitted in the turn that decided it; nothing is looked at that did not
//! change; all that waits has a deadline or something that wakes it.

mod audit;
mod authorization;
mod certificates;
pub mod client;
mod clients;
pub(crate) mod cluster;
mod compaction;
mod dispatch;
pub mod fetch_session;
mod group_loading;
mod group_snapshot;
mod groups;
mod image;
mod in_transaction;
mod lag;
mod lifecycle;
pub mod limiter;
pub mod login;
mod logins;
pub mod message_batch;
pub(crate) mod observers;
pub(crate) mod offsets_topic;
mod outbox;
mod partitions;
mod quota_use;
mod quotas;
mod reported;
mod requests;
mod secured;
mod shortage;
mod token_logins;
mod topic_tally;
pub(crate) mod topics;
mod transactions;
pub(crate) mod transactions_topic;
mod uncreated;
pub mod waiters;
mod wal;

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use bytes::Bytes;
use millrace_io::spare::Spare as _;
use millrace_io::{BufferPool, Completion, Mono, Now, Op, ShardId, SocketId};
use millrace_net::messages::api_versions::ApiVersion;
use millrace_replication::{BrokerId, Image, Principal};

pub(crate) use authorization::unless_denied;
pub(crate) use certificates::{Wanted, wanted};
pub use cluster::ReplicationUse;
pub(crate) use dispatch::{HANDLED, Request};
pub use groups::GroupState;
pub(crate) use lifecycle::{LifecycleMessage, failure_text};
pub(crate) use logins::scram_id;
pub(crate) use partitions::owner_of;
pub(crate) use reported::Telling;
pub(crate) use requests::{Pending, ReplyTo};

use clients::connection_limits;

use crate::controller::Controller;
use crate::handlers::produce;
use crate::metrics::counters::Counters;
use crate::metrics::slowest::SLOW_NS_MIN;
use crate::setup::Setup;
use crate::shard::client::Client;
use crate::shard::fetch_session::FetchSessions;
use crate::shard::limiter::ConnectionLimiter;
use crate::shard::message_batch::{Message, MessageBatch, OwnerResponse, PartitionId};
use crate::shard::topics::Topics;
use crate::shard::waiters::Waiters;
use millrace_io::deadlines::Deadlines;
use millrace_io::slab::{Key, Slab};
use millrace_io::ticket::{REQUESTS_MAX, Ticket};
use millrace_replication::random::Random;
use millrace_tls::Names;

/// Token owners below this are the shard's own; logs have those above.
pub(crate) const LOG_OWNER_BASE: u32 = 16;
/// Token owner of the operations around start and stop.
pub(crate) const LIFECYCLE_OWNER: u32 = 0;
/// Token owner of the metadata log.
pub(crate) const METADATA_OWNER: u32 = 1;
/// Token owner of the controller's other files.
pub(crate) const CONTROLLER_OWNER: u32 = 2;
/// Token owner of the reads that load group coordinators.
pub(crate) const GROUPS_OWNER: u32 = 3;
/// Token owner of the files that tell up to where logs are compacted.
pub(crate) const COMPACTION_OWNER: u32 = 4;

/// Token owner of the reads that load transactions' states.
pub(crate) const TRANSACTIONS_OWNER: u32 = 5;

/// Token owner of the operations of secured connections.
const CHANNEL_OWNER: u32 = 6;

/// Token owner of what renews certificates.
const CERTIFICATES_OWNER: u32 = 7;
/// Renewals of certificates that can be under way: each is a request, or a look.
const RENEWALS_MAX: u32 = REQUESTS_MAX;

/// Token owner of what is hashed for logins.
const LOGINS_OWNER: u32 = 9;

/// Token owner of connections to other nodes.
pub(crate) const PEERS_OWNER: u32 = 8;

/// Token owner of the files beside a metadata log that several controllers keep.
pub(crate) const QUORUM_OWNER: u32 = 10;

/// Token owner of write-ahead logs.
pub const WAL_OWNER: u32 = 11;
/// Token owner of their replay at a start.
const REPLAY_OWNER: u32 = 12;

/// Token owner of the background scrub.
const SCRUB_OWNER: u32 = 15;

/// Connections one shard takes (`max.connections` bounds them below this).
const CLIENTS_MAX: u32 = 1 << 20;

/// What a step is given and gives: the clocks, read once, and the ops to run.
pub(crate) struct Turn<'a> {
    /// The time of the turn.
    pub now: Now,
    /// Where operations go.
    pub ops: &'a mut Vec<Op<MessageBatch>>,
}

/// What has a deadline.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Due {
    /// A waiting request times out.
    Request(Key),
    /// A log wants its timer, by partition slot.
    Log(u32),
    /// Connections are looked through for idle ones.
    IdleClients,
    /// Retention is enforced.
    Retention,
    /// Idle producers are expired.
    ProducerExpiry,
    /// The background scrub continues.
    Scrub,
    /// The shard's partitions are checkpointed.
    Checkpoint,
    /// The first checkpoint after an unclean stop is tried again.
    Renewal,
    /// Kafka's checkpoint files are written.
    OffsetFiles,
    /// A connection that waits may come in.
    ConnectionLimiter,
    /// The controller has something to do.
    Controller,
    /// The quorum has.
    Quorum,
    /// The probes of other nodes are repeated.
    Probes,
    /// A node with an empty disk has listened long enough for an existing cluster.
    Founding,
    /// A compaction may go on, or the next one begin.
    Compaction,
    /// A group coordinator has something to do.
    Groups(PartitionId),
    /// A coordinator whose loading failed tries again.
    GroupLoad(PartitionId),
    /// A snapshot of a coordinator waits for its log to be durable.
    GroupSnapshot(PartitionId),
    /// Consumer lag is to be told.
    GroupLag,
    /// A transaction coordinator has something to do.
    TransactionsOf(PartitionId),
    /// Transactions that nobody ends are looked for.
    Transactions,
    /// What clients used is to be told to the other shards.
    Quotas,
    /// What clients used is to be told to whoever watches.
    QuotaUse,
    /// The files of certificates are looked at.
    Certificates,
    /// A handshake takes too long.
    Handshake(Key),
    /// A connection has waited for long enough.
    Throttled(Key),
    /// Connections beyond the rate of their address are closed.
    HeldSockets,
    /// Ready replies wait no longer for others.
    HeldReplies,
    /// A connection to another node is to be tried again, or takes too long.
    Channel(cluster::Channel),
    /// The controller is to hear of this broker.
    Heartbeat,
    /// Followers may lag.
    Replicas,
    /// Whoever reads the metadata log is answered, whatever there is.
    Observers,
    /// Sessions of brokers may have ended (shard 0 of the controller only).
    Sessions,
    /// Partitions of a leader have rested.
    Follow(BrokerId),
    /// The files of new logs take too long.
    Making,
    /// Stopping takes too long.
    Stop,
    /// A socket is closed, whether its last record has gone out or not.
    Parting(SocketId),
}

/// How much a disk holds, bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DiskSpace {
    /// In all.
    pub bytes_total: u64,
    /// What may still be written.
    pub bytes_usable: u64,
    /// Nothing can be written to it.
    pub is_read_only: bool,
}

/// One shard's state.
pub struct Shard {
    pub(crate) id: ShardId,
    pub(crate) setup: Arc<Setup>,
    pub(crate) image: Arc<Image>,
    pub(crate) pool: BufferPool,
    pub(crate) random: Random,
    pub(crate) counters: Arc<Counters>,
    pub(crate) clients: Slab<Client>,
    /// Who connections speak for that have not logged in.
    anonymous: Principal,
    logins: logins::Logins,
    audit: audit::Audit,
    /// Who decides what clients may do, if somebody does.
    authorization: Option<Box<authorization::Authorization>>,
    /// Connection keys by the driver's socket slot.
    sockets: Vec<Option<Key>>,
    pub(crate) requests: Slab<Pending>,
    pub(crate) deadlines: Deadlines<Due>,
    pub(crate) waiters: Waiters,
    pub(crate) sessions: FetchSessions,
    pub(crate) partitions: partitions::Partitions,
    wals: wal::Wals,
    pub(crate) controller: Option<Controller>,
    /// What others know of this broker, where it is one of several (shard 0 only).
    member: Option<Box<cluster::Member>>,
    /// Its part in a quorum of controllers, if it has one (shard 0 only).
    quorum: Option<Box<cluster::QuorumNode>>,
    pub(crate) control: cluster::Control,
    readiness: clients::Readiness,
    peers: cluster::Channels,
    probes: cluster::Probes,
    identity: Arc<cluster::Identity>,
    followers: cluster::Followers,
    reports: cluster::Reports,
    throttles: cluster::Throttles,
    remotes: cluster::Remotes,
    home: cluster::Location,
    /// Who reads the metadata log here (shard 0 only).
    observers: observers::Observers,
    /// Other brokers are registered, or are to be: partitions may have replicas there.
    pub(crate) has_peers: bool,
    /// Who leads the quorum that this node has a part in, if anybody.
    pub(crate) active_controller: BrokerId,
    /// What the controller serves, where it is another node.
    pub(crate) controller_apis: Option<Arc<[ApiVersion]>>,
    /// A stop waits for the controller.
    is_leaving: bool,
    groups: groups::Groups,
    lag: lag::LagRounds,
    transactions: transactions::Transactions,
    compactions: compaction::Compactions,
    quotas: quotas::Quotas,
    quota_use: quota_use::QuotaReport,
    shortage: shortage::Shortage,
    uncreated: uncreated::Uncreated,
    lifecycle: lifecycle::Lifecycle,
    pub(crate) produce_spares: produce::Spares,
    /// Frames between their connection and its queue; empty otherwise.
    frames: Vec<Bytes>,
    /// Letters of this turn.
    outbox: outbox::Outbox,
    /// Answers to this shard's own requests.
    responses: VecDeque<(Ticket, OwnerResponse)>,
    /// Letters to itself, of the kinds that are not answers.
    inbox: VecDeque<Message>,
    /// Secured connections whose channels have something to do.
    channels: Vec<Key>,
    /// Sockets on which a last record is under way, and when they are closed at the latest.
    parting: BTreeMap<SocketId, Mono>,
    channel_names: Names,
    renewals: Slab<certificates::Renewal>,
    /// Why the last certificate was not taken, as the log has it.
    kept_reported: Option<String>,
    /// Connections with requests that may run.
    runnable: VecDeque<Key>,
    /// Connections with replies that may leave.
    flushable: Vec<Key>,
    /// Connections whose replies began to wait for others, see [`client::Client::hold`].
    held: Vec<Key>,
    /// Connections that were paused because the shard holds too much.
    starved: VecDeque<Key>,
    /// Bytes of requests received and not answered.
    request_bytes: usize,
    /// Connections each shard has or is about to get (shard 0 only).
    loads: Vec<u32>,
    /// Who may connect (shard 0 only).
    limiter: Option<ConnectionLimiter>,
    limiter_deadline: Option<Mono>,
    /// The shard's block of producer ids.
    pub(crate) producer_ids: std::ops::Range<i64>,
    pub(crate) topics: Topics,
    /// Of each log dir's disk, as far as it is known.
    pub(crate) disk_space: Vec<Option<DiskSpace>>,
    /// Faster requests than this are none of the slowest of the present minute, ns.
    slow_ns_min: u64,
    slow_period: u64,
    /// Why the process must end, if it must.
    failure: Option<String>,
}

/// A shard's share of the broker's fetch sessions.
fn fetch_sessions(id: ShardId, setup: &Setup, seed: u32) -> FetchSessions {
    let sessions_max = setup.fetch_sessions_max / usize::from(setup.shards);
    FetchSessions::new(sessions_max, id.0, setup.shards, seed)
}

impl Shard {
    /// Shard `id` of `setup.shards`, before its first step. `seed` decides all that is random.
    #[expect(clippy::too_many_lines, reason = "one line for each field")]
    pub fn new(id: ShardId, setup: Arc<Setup>, seed: u64) -> Self {
        assert!(id.0 < setup.shards, "shard {} of {}", id.0, setup.shards);
        let mut random = Random::new(seed ^ u64::from(id.0).wrapping_mul(0x9e37_79b9_7f4a_7c15));
        let sessions = fetch_sessions(id, &setup, random.u32());
        let (image, is_member) = (Arc::new(Image::empty()), setup.membership.is_some());
        let controller = (id.0 == 0 && !is_member).then(|| Controller::new(&setup, random.u64()));
        Self {
            id,
            image: Arc::clone(&image),
            pool: BufferPool::new(setup.pool_class_bytes_max),
            counters: Arc::new(Counters::default()),
            clients: Slab::new(CLIENTS_MAX),
            anonymous: Principal::anonymous(),
            logins: logins::Logins::new(&setup),
            audit: audit::Audit::default(),
            authorization: setup
                .authorizer
                .clone()
                .map(|config| Box::new(authorization::Authorization::new(config))),
            sockets: Vec::new(),
            requests: Slab::new(REQUESTS_MAX),
            deadlines: Deadlines::default(),
            waiters: Waiters::default(),
            sessions,
            partitions: partitions::Partitions::new(),
            wals: wal::Wals::default(),
            controller,
            member: (id.0 == 0 && is_member).then(|| Box::new(cluster::Member::new())),
            quorum: None,
            control: if is_member { cluster::Control::Elsewhere } else { cluster::Control::Own },
            readiness: clients::Readiness::default(),
            peers: cluster::Channels::default(),
            probes: cluster::Probes::default(),
            identity: Arc::new(cluster::Identity::new(seed)),
            followers: cluster::Followers::default(),
            reports: cluster::Reports::default(),
            throttles: cluster::Throttles::default(),
            remotes: cluster::Remotes::default(),
            home: cluster::Location::default(),
            observers: observers::Observers::default(),
            has_peers: is_member,
            active_controller: BrokerId::NONE,
            controller_apis: None,
            is_leaving: false,
            groups: groups::Groups::default(),
            lag: lag::LagRounds::default(),
            transactions: transactions::Transactions::default(),
            compactions: compaction::Compactions::new((random.u64(), random.u64())),
            random,
            quotas: quotas::Quotas::new(&setup),
            quota_use: quota_use::QuotaReport::default(),
            shortage: shortage::Shortage::default(),
            uncreated: uncreated::Uncreated::default(),
            lifecycle: lifecycle::Lifecycle::new(setup.shards),
            produce_spares: produce::Spares::default(),
            frames: Vec::new(),
            outbox: outbox::Outbox::new(setup.shards),
            responses: VecDeque::new(),
            inbox: VecDeque::new(),
            channels: Vec::new(),
            parting: BTreeMap::new(),
            channel_names: Names::new(CHANNEL_OWNER),
            renewals: Slab::new(RENEWALS_MAX),
            kept_reported: None,
            runnable: VecDeque::new(),
            flushable: Vec::new(),
            held: Vec::new(),
            starved: VecDeque::new(),
            request_bytes: 0,
            loads: vec![0; usize::from(setup.shards)],
            limiter: (id.0 == 0).then(|| ConnectionLimiter::new(connection_limits(&setup, &image))),
            limiter_deadline: None,
            producer_ids: 0..0,
            topics: Topics::default(),
            disk_space: Vec::new(),
            slow_ns_min: SLOW_NS_MIN,
            slow_period: 0,
            failure: None,
            setup,
        }
    }

    /// The shard's counters, to be read from elsewhere.
    pub fn counters(&self) -> Arc<Counters> {
        Arc::clone(&self.counters)
    }

    /// Runs one turn to completion: takes all `completions`, appends to `ops`.
    pub fn step(
        &mut self,
        now: Now,
        completions: &mut Vec<Completion<MessageBatch>>,
        ops: &mut Vec<Op<MessageBatch>>,
    ) {
        let turn = &mut Turn { now, ops };
        self.wals.begin_turn();
        self.begin_lifecycle(turn);
        for completion in completions.drain(..) {
            self.on_completion(turn, completion);
        }
        self.on_deadlines(turn);
        self.settle(turn);
        // A phase may end in the settling of the one before it, with nothing else to wake us.
        while self.advance_lifecycle(turn) {
            self.settle(turn);
        }
        self.outbox.post(turn.ops);
        self.responses.release_spare();
        self.inbox.release_spare();
    }

    /// Why the process must end, once something has happened that it cannot go on after.
    pub fn failure(&self) -> Option<&str> {
        self.failure.as_deref()
    }

    /// Tells how full the disks of the log dirs are, in the order of the log dirs; none where
    /// nobody knows. Whoever drives the shard measures it; without, clients are told that it is
    /// not known.
    pub fn set_disk_space(&mut self, space: Vec<Option<DiskSpace>>) {
        self.disk_space = space;
        self.avoid_read_only_dirs();
    }

    /// When the shard wants its next turn, at the latest.
    pub fn next_deadline(&self) -> Option<Mono> {
        self.deadlines.next().into_iter().chain(self.wals.next_deadline()).min()
    }

    fn on_completion(&mut self, turn: &mut Turn, completion: Completion<MessageBatch>) {
        match completion {
            Completion::Connected { token, result } => self.on_connected(turn, token, result),
            Completion::Accepted { socket, listener, peer, local } => {
                self.on_accepted(turn, socket, listener, (peer, local));
            }
            Completion::Received { socket, data } => self.on_received(turn, socket, data),
            Completion::Filled { socket, buffer } => self.on_filled(turn, socket, buffer),
            Completion::Sent { socket } => self.on_sent(turn, socket),
            Completion::Closed { socket, reason: _ } => self.on_closed(turn, socket),
            Completion::MessageBatch { from, message_batch: MessageBatch { mut messages, .. } } => {
                for message in messages.drain(..) {
                    self.on_message(turn, from, message);
                }
                self.outbox.reuse(messages);
            }
            Completion::Stop => self.begin_stop(turn),
            Completion::Opened { token, .. }
            | Completion::Read { token, .. }
            | Completion::Wrote { token, .. }
            | Completion::Done { token, .. }
            | Completion::Listed { token, .. }
            | Completion::Computed { token, .. } => match token.owner {
                LIFECYCLE_OWNER => self.on_lifecycle_completion(turn, completion),
                // What was begun for the log that this node had alone.
                CONTROLLER_OWNER if self.has_quorum() => {}
                METADATA_OWNER | CONTROLLER_OWNER => {
                    self.on_controller_completion(turn, completion);
                }
                QUORUM_OWNER => self.on_quorum_completion(turn, completion),
                GROUPS_OWNER => self.on_group_completion(turn, completion),
                TRANSACTIONS_OWNER => self.on_transaction_completion(turn, completion),
                CERTIFICATES_OWNER => self.on_certificates_completion(turn, token, completion),
                CHANNEL_OWNER => self.on_channel_completion(token, completion),
                LOGINS_OWNER => self.on_token_hashed(turn, token, completion),
                PEERS_OWNER => self.on_login_step(turn, token, completion),
                WAL_OWNER => self.on_wal_completion(turn, token, completion),
                REPLAY_OWNER => self.on_replay_completion(turn, token, completion),
                SCRUB_OWNER => self.on_scrub_completion(turn, completion),
                COMPACTION_OWNER => self.on_cleaner_completion(turn, completion),
                owner => self.on_log_completion(turn, owner - LOG_OWNER_BASE, completion),
            },
        }
    }

    fn on_message(&mut self, turn: &mut Turn, from: ShardId, message: Message) {
        match message {
            Message::OwnerRequest { partition, ticket, request: query } => {
                self.request_locally(turn, partition, ticket, query);
            }
            Message::OwnerResponse { ticket, response } => {
                self.responses.push_back((ticket, response));
            }
            Message::Wake(ticket) => self.on_wake(turn, ticket),
            Message::Unwatch(waiter) => self.unwatch_here(waiter),
            Message::Admin { ticket, request: query, charge } => {
                self.on_admin_request(turn, ticket, (query, charge));
            }
            Message::AdminResponse { ticket, response, wait_ms } => {
                self.on_admin_response(turn, ticket, response, wait_ms);
            }
            Message::Elsewhere(ticket) => self.on_elsewhere(turn, ticket),
            Message::LoadGroups(partition) => self.load_groups(turn, partition),
            Message::LoadTransactions(partition) => self.load_transactions(turn, partition),
            Message::WhoseTransactions(round) => self.report_transactions(from, round),
            Message::TransactionsOf(round, known) => self.on_transactions_of(from, round, known),
            Message::RequestWatermarks { from, number, partitions } => {
                self.report_watermarks(from, number, &partitions);
            }
            Message::Watermarks { number, watermarks } => self.on_watermarks(number, watermarks),
            Message::QuotaUsage(news) => self.on_quota_usage(turn, &news),
            Message::Lifecycle(message) => self.on_lifecycle_message(turn, from, message),
            Message::Cleaned(key, offset) => self.on_cleaned(turn, key, offset),
            Message::Gone(listener, ip) => self.on_gone(turn, from, (listener, ip)),
            Message::Forward { ticket, request } => self.on_forward(turn, ticket, request),
            Message::Forwarded { ticket, response } => {
                self.finish_forwarded(turn, ticket, response);
            }
            Message::Propose { from, partition, proposal } => {
                self.on_propose(turn, from, partition, proposal);
            }
            Message::Reports(reports) => self.on_reports(turn, from, reports),
            Message::Decided { partition, decided } => self.on_decided(turn, partition, decided),
            Message::MetadataLog { ticket, request: query } => {
                self.on_metadata_request(turn, ticket, query);
            }
            Message::Metadata { ticket, response } => self.finish_metadata(turn, ticket, response),
        }
    }

    fn on_deadlines(&mut self, turn: &mut Turn) {
        while let Some(due) = self.deadlines.pop_due(turn.now.mono) {
            match due {
                Due::Request(key) => self.on_request_due(turn, key),
                Due::Log(slot) => self.on_log_due(turn, slot),
                Due::IdleClients => self.close_idle_clients(turn),
                Due::Retention => self.enforce_retention(turn),
                Due::ProducerExpiry => self.expire_producers(turn),
                Due::Scrub => self.on_scrub_due(turn),
                Due::Checkpoint => self.on_checkpoint_due(turn),
                Due::ConnectionLimiter => self.on_limiter_due(turn),
                Due::OffsetFiles => self.on_offset_files_due(turn),
                Due::Controller => self.on_controller_due(turn),
                Due::Quorum => self.on_quorum_due(turn),
                Due::Probes => self.on_probes_due(turn),
                Due::Founding => self.on_founding_due(turn),
                Due::Compaction => self.on_compaction_due(turn),
                Due::Groups(partition) => self.on_groups_due(turn, partition),
                Due::GroupLoad(partition) => self.on_group_load_due(turn, partition),
                Due::GroupSnapshot(partition) => self.on_group_snapshot_due(turn, partition),
                Due::Quotas => self.on_quotas_due(turn),
                Due::QuotaUse => self.on_quota_use_due(turn),
                Due::Renewal => self.on_renewal_due(turn),
                Due::Certificates => self.on_certificates_due(turn),
                Due::Handshake(key) => self.on_handshake_due(turn, key),
                Due::Parting(socket) => {
                    self.end_parting(turn, socket);
                }
                Due::Throttled(key) => self.on_throttle_due(turn, key),
                Due::HeldSockets => self.close_held_sockets(turn),
                Due::HeldReplies => self.let_replies_go(),
                Due::GroupLag => self.on_group_lag_due(turn),
                Due::TransactionsOf(partition) => self.on_transactions_of_due(turn, partition),
                Due::Transactions => self.on_transactions_due(turn),
                Due::Channel(channel) => self.on_channel_due(turn, channel),
                Due::Heartbeat => self.on_heartbeat_due(turn),
                Due::Replicas => self.on_replicas_due(turn),
                Due::Observers => self.on_observers_due(turn),
                Due::Sessions => self.on_sessions_due(turn),
                Due::Follow(leader) => self.on_follow_due(turn, leader),
                Due::Making => self.maybe_report_applied(turn),
                Due::Stop => self.on_stop_due(turn),
            }
        }
    }

    /// Works until nothing moves any more: answers finish requests, which lets others run, whose
    /// appends and reads may be answered at once.
    fn settle(&mut self, turn: &mut Turn) {
        loop {
            self.run_channels(turn);
            self.run_secured_peers(turn);
            self.settle_requests(turn);
            if !self.wals.holds_replies() {
                self.flush_clients(turn);
            }
            if self.channels.is_empty() && self.peers.are_settled() {
                break;
            }
        }
    }

    fn settle_requests(&mut self, turn: &mut Turn) {
        loop {
            while let Some(message) = self.inbox.pop_front() {
                self.on_message(turn, self.id, message);
            }
            while let Some((ticket, response)) = self.responses.pop_front() {
                self.on_response(turn, ticket, response);
            }
            while let Some(key) = self.runnable.pop_front() {
                self.run_requests(turn, key);
            }
            self.run_compactions(turn);
            self.relieve_shortage(turn);
            self.end_log_turns(turn);
            if self.end_wal_turns(turn) || self.compactions.has_events() {
                continue;
            }
            if self.responses.is_empty() && self.runnable.is_empty() && self.inbox.is_empty() {
                break;
            }
        }
    }

    /// Puts a letter in the mail. To itself it arrives in the same turn.
    pub(crate) fn send(&mut self, to: ShardId, message: Message) {
        if to == self.id {
            self.inbox.push_back(message);
        } else {
            self.outbox.put(to, message);
        }
    }

    /// Puts a letter to every shard in the mail, this one included.
    pub(crate) fn send_all(&mut self, mut message: impl FnMut() -> Message) {
        for shard in 0..self.setup.shards {
            self.send(ShardId(shard), message());
        }
    }
}
