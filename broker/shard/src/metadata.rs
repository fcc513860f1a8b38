//! The cluster's metadata, mostly on shard 0: the metadata log and its quorum, the controller while
//! this node is the active one, and the broker's registration with the controller.

mod actions;
mod balancing;
pub(crate) mod controller;
mod controller_role;
mod forward;
mod health;
pub(crate) mod history;
mod identity;
mod lease;
mod local_controller;
mod log_fetcher;
mod log_server;
mod member;
mod probes;
mod proposals;
mod quorum;
mod registration;
mod relocation;
mod reports;
mod restart;
mod view;
mod voter_placement;
mod witness;

pub(crate) use controller::snapshot::BOOTSTRAP_FILE;
pub(crate) use controller::{Registration, snapshot};
pub(crate) use quorum::{has_quorum, metadata_log_config};

use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;

use bytes::Bytes;
use millrace_io::deadlines::Deadlines;
use millrace_io::slab::Slab;
use millrace_io::ticket::{REQUESTS_MAX, Ticket};
use millrace_io::{Mono, ShardId};
use millrace_net::messages::api_versions::{ApiVersion, Caller};
use millrace_replication::{BrokerId, Image, ImageDelta, Record};
use millrace_status::forecast::DiskHistory;
use millrace_wire::Uuid;

use crate::context::{
    Context, Control, Forwarded, Identity, IsrDecision, MetadataLogRequest, MetadataLogResponse,
    NodeCondition, PartitionId,
};
use crate::metadata::balancing::Balancing;
use crate::metadata::controller::Controller;
use crate::metadata::forward::RemoteRequest;
use crate::metadata::health::Health;
use crate::metadata::local_controller::{LocalClient, Proposed};
use crate::metadata::log_server::LogServer;
use crate::metadata::member::Member;
use crate::metadata::probes::Probes;
use crate::metadata::quorum::QuorumNode;
use crate::metadata::relocation::Relocation;
use crate::metadata::reports::CollectedReports;
use crate::metadata::voter_placement::VoterPlacement;
use crate::network::Network;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Timer {
    /// The timer of a single node's metadata log.
    Controller,
    /// The timer of the quorum.
    Quorum,
    /// The probes of other nodes are repeated.
    Probes,
    /// The broker sends a heartbeat.
    Heartbeat,
    /// Fetches of the metadata log time out.
    LogServer,
    /// The controller checks the sessions of brokers.
    Sessions,
    /// Requests to a remote controller time out.
    Forwarding,
    /// The health of this node and of other brokers is checked.
    Health,
}

#[derive(Debug)]
pub(crate) enum MetadataMessage {
    /// A client's request, to be forwarded to the active controller.
    Forward { ticket: Ticket, request: Forwarded },
    /// A request from another node that reads the metadata log or takes part in its quorum.
    MetadataLog { ticket: Ticket, request: MetadataLogRequest },
    /// The quorum has a new leader, or none.
    ActiveController(BrokerId),
    /// The API versions of the active controller, which limit those of forwarded APIs.
    Controls(Arc<[ApiVersion]>),
    /// What this node reports to the probes of other nodes.
    Identity(Arc<Identity>),
    /// The node has become sick or has recovered.
    Condition(NodeCondition),
    /// A shard has responded to the check of a witness.
    Witnessed,
    /// A heartbeat has brought a broker's encoded report for the balancer.
    Load { broker: BrokerId, epoch: i64, report: Bytes },
}

/// The response to a [`MetadataMessage`], for the request that waits with the ticket.
#[derive(Debug)]
pub(crate) enum MetadataReply {
    /// The header and body of the active controller's response, or `None` if none responded.
    Forwarded(Ticket, Option<Bytes>),
    Log(Ticket, MetadataLogResponse),
}

/// A change in the cluster that the lifecycle of a shard must follow.
#[derive(Debug)]
pub(crate) enum MetadataNotice {
    /// The broker is registered, and the receiver starts to serve clients.
    Serve,
    /// The metadata has changed.
    Image(Arc<Image>, Arc<ImageDelta>),
    /// The last image that this node stored. It authenticates and authorizes other nodes until the
    /// quorum is found.
    StoredImage(Arc<Image>),
    /// The active controller and the cluster id are known, or have changed.
    Control(Control, Arc<str>),
    /// Another node has probed the sender.
    Probed(Caller),
    /// `acks=1` need not wait for the ISR until this time, or until a revocation.
    LeaseGranted(Option<Mono>),
    /// `acks=1` must wait for the ISR. The receiver confirms the revocation with this number.
    LeaseRevoked(u64),
    /// No controller responds, so no ISR can shrink, and this node may have the last copy of any record.
    Isolated,
    /// The controlled shutdown is complete, and the receiver stops.
    Leave,
}

/// What other components must react to.
#[derive(Debug)]
pub(crate) enum MetadataEvent {
    /// The nodes named by `--join` have reported their cluster id.
    Joined,
    /// This node has caught up with the committed metadata, and has replayed these deletions on the way.
    CaughtUp { image: Arc<Image>, deleted_topics: BTreeSet<Uuid> },
    /// The set of voters has changed.
    VotersChanged,
    /// The controller has decided on an ISR proposal. This is sent to the shard that made it.
    IsrDecision(PartitionId, IsrDecision),
}

pub(crate) struct Metadata {
    /// The controller, while this node is the active one.
    controller: Option<Controller>,
    controller_deadline: Option<Mono>,
    /// The broker's requests to the controller in its own process.
    local: LocalClient,
    requests: Slab<Option<Proposed>>,
    /// The broker's membership state, if a quorum controls the cluster.
    member: Option<Box<Member>>,
    /// This node's Raft state, if it takes part in the quorum.
    quorum: Option<Box<QuorumNode>>,
    /// The bootstrap records that `kafka-storage.sh format` wrote.
    bootstrap_records: Option<Vec<Record>>,
    log_server: LogServer,
    probes: Probes,
    relocation: Relocation,
    /// The usage of each log directory, which only shard 0 records.
    disk_histories: Vec<DiskHistory>,
    health: Health,
    lease: lease::Lease,
    identity: Arc<Identity>,
    collected: CollectedReports,
    balancing: Balancing,
    voter_placement: VoterPlacement,
    /// The API versions of the active controller, if that is another node.
    controller_apis: Option<Arc<[ApiVersion]>>,
    /// A controlled shutdown has been requested.
    is_leaving: bool,
    deadlines: Deadlines<Timer>,
    events: VecDeque<MetadataEvent>,
}

impl Metadata {
    pub(crate) fn new(cx: &mut Context, seed: u64) -> Self {
        let is_first = cx.id == ShardId(0);
        let is_member = cx.is_member();
        Self {
            controller: (is_first && !is_member)
                .then(|| Controller::new(&cx.setup, cx.random.u64())),
            controller_deadline: None,
            local: LocalClient::default(),
            requests: Slab::new(REQUESTS_MAX),
            member: (is_first && is_member).then(|| Box::new(Member::new())),
            quorum: None,
            bootstrap_records: None,
            log_server: LogServer::default(),
            probes: Probes::default(),
            relocation: Relocation::default(),
            disk_histories: Vec::new(),
            health: Health::new(cx),
            lease: lease::Lease::default(),
            identity: Arc::new(Identity::new(seed)),
            collected: CollectedReports::default(),
            balancing: Balancing::default(),
            voter_placement: VoterPlacement::default(),
            controller_apis: None,
            is_leaving: false,
            deadlines: Deadlines::default(),
            events: VecDeque::new(),
        }
    }

    pub(crate) const fn has_controller(&self) -> bool {
        self.controller.is_some()
    }

    /// Whether this shard reads the metadata from a quorum.
    pub(crate) const fn has_member(&self) -> bool {
        self.member.is_some()
    }

    pub(crate) fn controller_apis(&self) -> Option<&[ApiVersion]> {
        self.controller_apis.as_deref()
    }

    /// Keeps the first bootstrap records that startup finds.
    pub(crate) fn set_bootstrap_records(&mut self, records: Option<Vec<Record>>) {
        self.bootstrap_records = self.bootstrap_records.take().or(records);
    }

    pub(crate) const fn has_bootstrap_records(&self) -> bool {
        self.bootstrap_records.is_some()
    }

    /// Marks the controlled shutdown as complete, so that another stop request acts immediately.
    pub(crate) const fn on_left(&mut self) {
        self.is_leaving = true;
    }

    pub(crate) fn has_events(&self) -> bool {
        !self.events.is_empty()
    }

    pub(crate) fn next_event(&mut self) -> Option<MetadataEvent> {
        self.events.pop_front()
    }

    pub(crate) fn next_deadline(&self) -> Option<Mono> {
        self.deadlines.next()
    }
}

/// [`Metadata`] with the components below it, borrowed for one call.
pub(crate) struct MetadataMut<'a> {
    pub state: &'a mut Metadata,
    pub cx: &'a mut Context,
    pub network: &'a mut Network,
}

impl MetadataMut<'_> {
    pub(crate) fn on_message(&mut self, message: MetadataMessage) {
        match message {
            MetadataMessage::Forward { ticket, request } => {
                self.request_remotely(ticket, RemoteRequest::Client(request));
            }
            MetadataMessage::MetadataLog { ticket, request } => {
                self.on_metadata_request(ticket, request);
            }
            MetadataMessage::Load { broker, epoch, report } => {
                self.on_load_report(broker, epoch, report);
            }
            MetadataMessage::ActiveController(id) => self.cx.active_controller = id,
            MetadataMessage::Controls(apis) => self.state.controller_apis = Some(apis),
            MetadataMessage::Identity(identity) => self.state.identity = identity,
            MetadataMessage::Condition(condition) => self.cx.health.condition = condition,
            MetadataMessage::Witnessed => self.state.health.witnessed_at = Some(self.cx.now.mono),
        }
    }

    /// Runs the earliest timer, which must be due.
    pub(crate) fn on_timer(&mut self) {
        let Some(timer) = self.state.deadlines.pop_due(self.cx.now.mono) else { return };
        match timer {
            Timer::Controller => self.on_controller_due(),
            Timer::Quorum => self.on_quorum_due(),
            Timer::Probes => self.on_probes_due(),
            Timer::Heartbeat => self.on_heartbeat_due(),
            Timer::LogServer => self.on_observers_due(),
            Timer::Forwarding => self.on_forwarding_due(),
            Timer::Health => self.on_health_due(),
            Timer::Sessions => self.on_sessions_due(),
        }
    }
}
