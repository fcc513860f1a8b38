//! Runs this node's part in the Raft quorum: it keeps a copy of the metadata log, votes, and runs
//! the active controller while it is the leader.
//!
//! ```text
//! Raft requests ─▶ MetadataLog ─┬─▶ Send ──────▶ the channel to that node
//!                               ├─▶ Reply ─────▶ the shard that received the request
//!                               ├─▶ Committed ─▶ the observer ─▶ an image for all shards
//!                               └─▶ Lead ──────▶ a controller, after the first commit
//! ```
//!
//! This node's broker always reaches the controller over a connection, even when the controller is
//! in the same process. Source: KIP-595, KIP-853.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use bytes::Bytes;
use millrace_engine::{Durability, Log, LogConfig, ValidatedBatch};
use millrace_io::ticket::Ticket;
use millrace_io::{Completion, Mono};
use millrace_net::messages::vote::VoteRequest;
use millrace_quorum::metadata_log::{Event, MetadataLog, Spec, Starting};
use millrace_quorum::wire::requests::Message;
use millrace_quorum::wire::{PRE_VOTE_FROM, requests, responses};
use millrace_quorum::{
    Address, Config, Fault, Joining, Known, LogEnd, Request, Response, ResponseBody, VoteKind,
    Voters,
};
use millrace_replication::control::{Voter, read_kraft_voters};
use millrace_replication::{BrokerId, Image};
use millrace_wire::Uuid;
use tracing::info;

use crate::config::View;
use crate::logging::target;
use crate::setup::Setup;
use crate::shard::context::{
    Context, Control, Found, METADATA_OWNER, MessageBatch, MetadataLogResponse, QUORUM_OWNER, Said,
};
use crate::shard::metadata::controller::{Controller, snapshot};
use crate::shard::metadata::controller_role::configured_voters;
use crate::shard::metadata::member::Member;
use crate::shard::metadata::{
    Metadata, MetadataEvent, MetadataMessage, MetadataMut, MetadataNotice, MetadataReply, Timer,
};
use crate::shard::network::{Channel, Sent};

/// The connection's request timeout. Raft tries another node sooner.
const TIMEOUT_MS: u64 = 5_000;
/// How long a joining node follows before it asks to become a voter, and between such requests.
const INTRODUCTION_MS: u64 = 300;
/// The default name of the controller listener in Apache Kafka.
const KAFKAS_LISTENER: &str = "CONTROLLER";

/// This node's Raft state (shard 0 only).
#[derive(Debug)]
pub(crate) struct QuorumNode {
    stage: Stage,
    /// The Raft events that have not been handled yet.
    events: VecDeque<Event>,
    is_settling: bool,
    /// The pending request to each node. There is at most one per channel.
    requested: BTreeMap<Channel, Requested>,
    servers: Vec<(String, u16)>,
    /// The epoch in which this node leads, and the offset of its first record in that epoch.
    leads: Option<(i32, i64)>,
    /// The most recent leader other than this node.
    before: Option<BrokerId>,
    deadline: Option<Mono>,
    /// The bytes committed since the last snapshot.
    bytes: u64,
    /// The voters that were last logged.
    reported: Vec<i32>,
}

#[derive(Debug)]
enum Stage {
    Opening(Box<Starting>),
    Open(Box<MetadataLog>),
}

#[derive(Debug)]
struct Requested {
    call: u64,
    address: Address,
    /// The request, until it is sent.
    request: Option<Request>,
}

impl QuorumNode {
    pub(super) fn log(&mut self) -> Option<&mut MetadataLog> {
        match &mut self.stage {
            Stage::Open(log) => Some(log),
            Stage::Opening(_) => None,
        }
    }
}

/// The listener at which the nodes of a quorum reach each other.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum QuorumListener {
    InterBroker,
    Controller,
}

/// Whether the voters in a metadata log, even just this node, are those of a cluster that was formed
/// with `--join`. All other voters have only controller listeners.
pub(crate) fn has_quorum(setup: &Setup, image: &Image) -> bool {
    let voters = image.quorum().voters.as_ref().and_then(|value| read_kraft_voters(value).ok());
    is_joined_quorum(setup, &voters.unwrap_or_default())
}

/// Like [`has_quorum`], for a given voter set.
pub(super) fn is_joined_quorum(setup: &Setup, voters: &[Voter]) -> bool {
    let mut controllers = View::of(&setup.statics).list("controller.listener.names");
    controllers.push(KAFKAS_LISTENER.to_owned());
    let is_controllers = |name: &str| controllers.iter().any(|it| it.eq_ignore_ascii_case(name));
    let is_node = |voter: &Voter| voter.endpoints.iter().any(|(name, ..)| !is_controllers(name));
    voters.iter().any(is_node)
}

impl Metadata {
    /// Whether this node takes part in a quorum or is opening its log to do so.
    pub(crate) const fn has_quorum(&self) -> bool {
        self.quorum.is_some()
    }

    /// The quorum's metadata log, if this node has it open.
    pub(crate) fn quorum_log(&self) -> Option<&MetadataLog> {
        match &self.quorum.as_ref()?.stage {
            Stage::Open(log) => Some(log),
            Stage::Opening(_) => None,
        }
    }
}

impl MetadataMut<'_> {
    /// Opens this node's copy of the metadata log. Startup continues once it has all committed
    /// records.
    ///
    /// - `known`: the local metadata, committed or not. It supplies the other nodes' last
    ///   addresses.
    /// - `log`: the log, if it is already open.
    pub(crate) fn start_in_quorum(&mut self, directory: Uuid, known: &Image, log: Option<Log>) {
        self.state.controller = None;
        let member = self.state.member.get_or_insert_with(|| Box::new(Member::new()));
        member.directory = directory;
        let others = known.brokers().filter(|broker| broker.id.0 != self.cx.setup.node_id);
        let others = others.filter_map(|broker| broker.endpoint(self.cx.setup.quorum_listener()));
        let servers = others.map(|endpoint| (endpoint.host.clone(), endpoint.port)).collect();
        let voters = configured_voters(&self.cx.setup);
        self.open_quorum_log((directory, voters), (servers, log));
        let servers = self.state.quorum.iter().flat_map(|quorum| &quorum.servers);
        let mut servers: Vec<String> =
            servers.map(|(host, port)| format!("{host}:{port}")).collect();
        servers.sort();
        servers.dedup();
        info!(
            target: target::QUORUM,
            "looking for the quorum at {}; clients wait until it is found",
            servers.join(" or ")
        );
        // Until the quorum is reached, requests are authorized with the last known metadata.
        let known = Arc::new(known.clone());
        self.cx.send_all(|| MetadataNotice::Known(Arc::clone(&known)));
        self.report_control(Control::Elsewhere);
        self.start_probes(true);
    }

    /// Sends the Raft requests that were held back during the check for a duplicate node.
    pub(super) fn release_quorum(&mut self) {
        let waiting = self.state.quorum.iter().flat_map(|quorum| quorum.requested.keys().copied());
        for channel in waiting.collect::<Vec<_>>() {
            self.network.open_channel(self.cx, channel);
        }
        self.settle_quorum();
    }

    /// Turns a running standalone controller into the first voter of a quorum. Returns false if
    /// work in flight must finish first.
    pub(super) fn begin_quorum(&mut self, listener: QuorumListener) -> bool {
        if !self.cx.is_serving() || self.state.is_leaving || self.state.local.is_leaving {
            return false;
        }
        let Some(controller) = &mut self.state.controller else { return false };
        let directory = controller.directory();
        let image = Arc::clone(&controller.image);
        let Some(log) = controller.hand_over(self.cx.now) else { return false };
        if listener == QuorumListener::Controller {
            self.cx.setup.controller_quorum.enter();
            info!(target: target::QUORUM, "another node uses the controller listener, so this node starts a quorum");
        }

        let directories = self.cx.directory_ids.iter().flatten().copied().collect();
        let member = Member::serving(&self.cx.setup, &image, (directory, directories));
        self.state.member = Some(Box::new(member));
        let mut voters = configured_voters(&self.cx.setup);
        if voters.all.is_empty() {
            let own = own_voter(&self.cx.setup, directory);
            voters = Voters { kraft_version: 1, all: own.into_iter().collect() };
        }

        self.open_quorum_log((directory, voters), (Vec::new(), Some(log)));
        self.report_control(Control::Elected);
        self.start_probes(false);
        self.network.open_channel(self.cx, Channel::Controller);
        self.network.open_channel(self.cx, Channel::Forwarding);
        self.network.open_channel(self.cx, Channel::Isr);
        self.execute_actions();
        true
    }

    fn open_quorum_log(
        &mut self,
        (directory, configured): (Uuid, Voters),
        (mut servers, log): (Vec<(String, u16)>, Option<Log>),
    ) {
        let Some(own) = own_voter(&self.cx.setup, directory) else {
            return self.cx.fail("the inter-broker listener is not advertised".to_owned());
        };
        let named = self.cx.setup.membership().into_iter().flat_map(|it| it.controllers.clone());
        servers.extend(named);
        let address = |(host, port): &(String, u16)| Address { host: host.clone(), port: *port };
        let quorum = Config {
            bootstrap_servers: servers.iter().map(address).collect(),
            ..quorum_config(&self.cx.setup, own)
        };
        let spec = Spec {
            directory: self.cx.metadata_directory(),
            log_owner: METADATA_OWNER,
            files_owner: QUORUM_OWNER,
            log: metadata_log_config(),
            quorum,
            configured,
            seed: self.cx.random.u64(),
        };
        let starting = match log {
            Some(log) => Starting::adopt(spec, log, &mut self.cx.ops),
            None => Starting::open(spec, &mut self.cx.ops),
        };
        self.state.quorum = Some(Box::new(QuorumNode {
            stage: Stage::Opening(Box::new(starting)),
            events: VecDeque::new(),
            is_settling: false,
            requested: BTreeMap::new(),
            servers,
            leads: None,
            before: None,
            deadline: None,
            bytes: 0,
            reported: Vec::new(),
        }));
    }

    /// Notifies all shards of whether this node is the active controller.
    fn report_control(&mut self, control: Control) {
        self.cx.counters.active_controller.set(self.state.controller.is_some().into());
        let cluster_id = Arc::clone(&self.cx.cluster_id);
        self.cx.send_all(|| MetadataNotice::Control(control, Arc::clone(&cluster_id)));
    }

    /// Handles the completion of a metadata log operation.
    pub(super) fn on_quorum_completion(&mut self, completion: Completion<MessageBatch>) {
        let Some(quorum) = &mut self.state.quorum else { return };
        let opened = match &mut quorum.stage {
            Stage::Opening(starting) => {
                starting.on_completion(self.cx.now, &mut self.cx.ops, completion)
            }
            Stage::Open(log) => {
                log.on_completion(self.cx.now, &mut self.cx.ops, completion);
                Ok(None)
            }
        };
        self.on_quorum_opened(opened);
    }

    pub(super) fn on_quorum_due(&mut self) {
        let Some(quorum) = &mut self.state.quorum else { return };
        quorum.deadline = None;
        let opened = match &mut quorum.stage {
            Stage::Opening(starting) => starting.on_time(self.cx.now, &mut self.cx.ops),
            Stage::Open(log) => {
                log.on_time(self.cx.now, &mut self.cx.ops);
                Ok(None)
            }
        };
        self.on_quorum_opened(opened);
    }

    fn on_quorum_opened(&mut self, opened: Result<Option<MetadataLog>, String>) {
        match (opened, &mut self.state.quorum) {
            (Ok(Some(log)), Some(quorum)) => quorum.stage = Stage::Open(Box::new(log)),
            (Ok(_), _) => {}
            (Err(reason), _) => return self.cx.fail_all(reason),
        }
        self.settle_quorum();
    }

    /// Handles all Raft events in order, including those that the handling itself produces.
    pub(super) fn settle_quorum(&mut self) {
        if self.state.quorum.as_ref().is_none_or(|quorum| quorum.is_settling) {
            return;
        }
        loop {
            while let Some(event) = self.next_quorum_event() {
                self.on_quorum_event(event);
            }
            self.find_leader();
            self.maybe_keep_snapshot();
            self.publish_metadata();
            self.maybe_end_learning();
            if !self.settle_change() {
                break;
            }
        }
        self.report_voters();
        let Some(quorum) = &mut self.state.quorum else { return };
        quorum.is_settling = false;
        let next = match &quorum.stage {
            Stage::Opening(starting) => starting.next_deadline(),
            Stage::Open(log) => log.next_deadline(),
        };
        // A deadline that is already due would make the timer loop run forever.
        let next = next.map(|at| at.max(self.cx.now.mono.plus_ms(1)));
        self.state.deadlines.reset(&mut quorum.deadline, next, Timer::Quorum);
    }

    /// Logs changes of the voter set, so that operators know which nodes may be stopped.
    fn report_voters(&mut self) {
        let log = self.state.quorum_log().filter(|log| log.quorum().is_caught_up());
        let voters = log.map(|log| log.quorum().voters().all.iter().map(|voter| voter.id.0));
        let Some(voters) = voters.map(Iterator::collect::<Vec<i32>>) else { return };
        let Some(quorum) = &mut self.state.quorum else { return };
        if !voters.is_empty() && quorum.reported != voters {
            let names: Vec<String> = voters.iter().map(ToString::to_string).collect();
            quorum.reported = voters;
            self.state.events.push_back(MetadataEvent::VotersChanged);
            info!(target: target::QUORUM, "quorum voters: {}", names.join(", "));
        }
    }

    fn next_quorum_event(&mut self) -> Option<Event> {
        let quorum = self.state.quorum.as_mut()?;
        quorum.is_settling = true;
        let events = quorum.log()?.take_events();
        quorum.events.extend(events);
        let next_offset = quorum.log()?.quorum().log().end().offset;
        let event = quorum.events.pop_front();
        if let Some(controller) = &mut self.state.controller {
            controller.set_next_offset(next_offset);
        }
        event
    }

    fn on_quorum_event(&mut self, event: Event) {
        match event {
            Event::Send { call, to, address, request } => {
                self.request_from_node((call, to), address, request);
            }
            Event::Reply { ticket, known, response, content } => {
                respond_to_node(self.cx, Ticket::unpack(ticket), Said { known, response, content });
            }
            Event::Loaded(id, bytes) => self.load_snapshot(id, &bytes),
            Event::Committed(batch) => {
                let Some(member) = &mut self.state.member else { return };
                let end = (batch.next_offset, batch.epoch);
                if let Err(error) = member.observer.take_committed(end, &batch.bytes) {
                    return self.cx.fail_all(format!(
                        "the cluster's metadata cannot be read at offset {}: {error}",
                        batch.base_offset
                    ));
                }
                let Some(quorum) = &mut self.state.quorum else { return };
                quorum.bytes += batch.bytes.len() as u64;
                if quorum.leads.is_some_and(|leads| leads <= (batch.epoch, batch.base_offset)) {
                    self.control();
                }
                if let Some(controller) = &mut self.state.controller {
                    if let Some(member) =
                        self.state.member.as_ref().filter(|_| !batch.controls.is_empty())
                    {
                        controller.take_quorum_of(member.observer.image());
                    }
                    controller.on_committed(self.cx.now, &mut self.cx.ops, batch.base_offset);
                    self.execute_actions();
                }
            }
            Event::Lead { epoch, offset } => {
                if let Some(quorum) = &mut self.state.quorum {
                    quorum.leads = Some((epoch, offset));
                }
            }
            Event::Follow { leader, .. } => {
                if let Some(quorum) = &mut self.state.quorum {
                    quorum.leads = None;
                    quorum.before = leader.or(quorum.before);
                }
                self.stop_controlling();
            }
            Event::End(reason) => self.cx.fail_all(reason),
        }
    }

    fn load_snapshot(&mut self, id: LogEnd, bytes: &Bytes) {
        let Some(member) = &mut self.state.member else { return };
        if id.offset <= member.observer.replayed().0 {
            return;
        }
        if let Err(error) = member.observer.take_snapshot((id.offset, id.epoch), bytes) {
            let end = id.offset;
            self.cx.fail_all(format!("the cluster's snapshot {end} cannot be read: {error}"));
        }
    }

    /// Starts or resumes the controller, once this node leads and has replayed the whole log.
    fn control(&mut self) {
        if let Some(controller) = &mut self.state.controller {
            return controller.go_on(self.cx.now, &mut self.cx.ops);
        }
        let (Some(member), Some(quorum)) = (&self.state.member, &mut self.state.quorum) else {
            return;
        };
        let image = Arc::new(member.observer.image().clone());
        let next_offset = quorum.log().map_or(0, |log| log.quorum().log().end().offset);
        let (seed, now) = (self.cx.random.u64(), (self.cx.now, quorum.before.take()));
        let mut controller = Controller::leading(&self.cx.setup, seed, image, now);
        controller.set_next_offset(next_offset);
        let formatted = self.state.formatted.clone();
        controller.activate(self.cx.now, &mut self.cx.ops, formatted);
        self.state.controller = Some(controller);
        self.update_mutation_quotas(&self.cx.image.quota_entities());
        info!(
            target: target::CONTROLLER,
            "this node is now the active controller and controls the cluster"
        );
        self.report_control(Control::Elected);
        self.execute_actions();
    }

    /// Discards the controller after this node has lost the leadership.
    fn stop_controlling(&mut self) {
        let Some(mut controller) = self.state.controller.take() else { return };
        info!(target: target::CONTROLLER, "this node is no longer the active controller");
        self.report_control(Control::Elsewhere);
        for action in controller.give_up() {
            self.execute(action);
        }
    }

    /// Points the broker's controller channels at the current leader. The leader's address may
    /// become known later than its id.
    fn find_leader(&mut self) {
        let Some(quorum) = self.state.quorum_log().map(MetadataLog::quorum) else { return };
        let leader = quorum.known_leader().map(|(id, address)| (id, address.host, address.port));
        let epoch = quorum.epoch();
        let Some(member) = &mut self.state.member else { return };
        let id = leader.as_ref().map_or(BrokerId::NONE, |(id, ..)| *id);
        if member.observer.follow(leader, epoch) {
            self.cx.send_all(|| MetadataMessage::ActiveController(id));
            for channel in [Channel::Controller, Channel::Forwarding, Channel::Isr] {
                self.network.lose_channel(self.cx, channel);
                self.network.set_channel_deadline(channel, Some(self.cx.now.mono));
            }
        }
    }

    /// Appends the controller's batch to the Raft log.
    pub(super) fn append_to_quorum(&mut self, batch: &ValidatedBatch, expected: i64) {
        let Some(quorum) = &mut self.state.quorum else { return };
        let epoch = quorum.leads.map_or(-1, |(epoch, _)| epoch);
        let Some(log) = quorum.log() else { return };
        match log.append(self.cx.now, &mut self.cx.ops, (epoch, batch)) {
            Ok(base_offset) => {
                assert_eq!(base_offset, expected, "the batch is not at the planned offset");
                if let Some(controller) = &mut self.state.controller {
                    controller.on_appended(base_offset);
                }
            }
            // Either the leadership was lost and an event follows, or the disk failed fatally.
            Err(_) => self.resign_quorum(),
        }
        self.settle_quorum();
    }

    pub(super) fn resign_quorum(&mut self) {
        if let Some(log) = self.state.quorum.as_mut().and_then(|quorum| quorum.log()) {
            log.resign(self.cx.now, &mut self.cx.ops);
        }
        self.stop_controlling();
    }

    /// Resigns before shutdown, so that another leader is elected quickly.
    pub(super) fn leave_quorum(&mut self) {
        if let Some(log) = self.state.quorum.as_mut().and_then(|quorum| quorum.log()) {
            log.stop(self.cx.now, &mut self.cx.ops);
        }
        self.settle_quorum();
    }

    /// Completes the controller's change once all shards have applied it, or immediately if images
    /// are not being published. Returns true if a change was completed.
    fn settle_change(&mut self) -> bool {
        let Some(member) = &self.state.member else { return false };
        let (applied, is_publishing) = (member.applied, member.is_publishing());
        let Some(controller) = &mut self.state.controller else { return false };
        let is_known = |offset| offset <= applied || !is_publishing;
        if !controller.awaits().is_some_and(is_known) {
            return false;
        }
        controller.on_applied(self.cx.now, &mut self.cx.ops);
        self.execute_actions();
        true
    }

    fn maybe_keep_snapshot(&mut self) {
        let (Some(member), Some(quorum)) = (&self.state.member, &mut self.state.quorum) else {
            return;
        };
        if quorum.bytes < self.cx.setup.metadata_snapshot_bytes {
            return;
        }
        let (offset, epoch) = member.observer.replayed();
        // No snapshot is possible during a metadata transaction.
        let Some(bytes) = snapshot::write(member.observer.image(), self.cx.now.wall) else {
            return;
        };
        quorum.bytes = 0;
        if let Some(log) = quorum.log() {
            log.keep_snapshot(&mut self.cx.ops, LogEnd { offset, epoch }, bytes);
        }
    }

    /// Passes a node's request to Raft. The response goes to the shard that received the request.
    pub(super) fn on_node_request(&mut self, ticket: Ticket, request: Request) {
        let log = self.state.quorum.as_mut().and_then(|quorum| quorum.log());
        let Some(log) = log.filter(|_| !self.state.probes.is_checking()) else {
            return refuse_node(self.cx, ticket, Fault::BrokerNotAvailable);
        };
        log.on_request(self.cx.now, &mut self.cx.ops, (ticket.pack(), request));
        self.settle_quorum();
    }

    fn request_from_node(
        &mut self,
        (call, to): (u64, Option<BrokerId>),
        address: Address,
        request: Request,
    ) {
        let Some(quorum) = &mut self.state.quorum else { return };
        let place = || {
            let is_it =
                |(host, port): &(String, u16)| *host == address.host && *port == address.port;
            quorum.servers.iter().position(is_it).unwrap_or(0)
        };
        let channel = to.map_or_else(|| Channel::Server(place()), Channel::Voter);
        let requested = Requested { call, address, request: Some(request) };
        let has_given_up = quorum.requested.insert(channel, requested).is_some();
        if self.state.probes.is_checking() {
            return;
        }
        // A late reply to the previous request would block the channel, so it is reopened. A
        // connection attempt in progress is kept.
        let route = self.route_of(channel);
        if has_given_up && !route.is_some_and(|it| self.network.peers().is_dialing(channel, &it)) {
            self.network.close_channel(self.cx, channel);
        }
        self.network.open_channel(self.cx, channel);
        self.send_requested(channel);
    }

    /// Returns the address of the quorum node on a channel.
    pub(super) fn quorum_address(&self, channel: Channel) -> Option<(String, u16)> {
        let address = &self.state.quorum.as_ref()?.requested.get(&channel)?.address;
        Some((address.host.clone(), address.port))
    }

    /// Sends a channel's pending request if the channel is ready.
    pub(super) fn send_requested(&mut self, channel: Channel) {
        if !self.network.peers().is_ready(channel) {
            return;
        }
        let cluster_id = Arc::clone(&self.cx.cluster_id);
        let requested =
            self.state.quorum.as_mut().and_then(|quorum| quorum.requested.get_mut(&channel));
        let Some(requested) = requested else { return };
        let (call, Some(request)) = (requested.call, requested.request.take()) else { return };
        let is_pre_vote = matches!(request, Request::Vote { kind: VoteKind::Pre, .. });
        let knows_pre_votes =
            self.network.version_for::<VoteRequest>(channel) >= Some(PRE_VOTE_FROM);
        let with = (call, TIMEOUT_MS);
        let listener = self.cx.setup.quorum_listener();
        let is_sent = match requests::write(&cluster_id, listener, request) {
            _ if is_pre_vote && !knows_pre_votes => false,
            Message::Vote(it) => self.network.call(self.cx, channel, &it, with),
            Message::BeginQuorumEpoch(it) => self.network.call(self.cx, channel, &it, with),
            Message::EndQuorumEpoch(it) => self.network.call(self.cx, channel, &it, with),
            Message::Fetch(it) => self.network.call(self.cx, channel, &it, with),
            Message::FetchSnapshot(it) => self.network.call(self.cx, channel, &it, with),
            Message::AddRaftVoter(it) => self.network.call(self.cx, channel, &it, with),
            Message::RemoveRaftVoter(it) => self.network.call(self.cx, channel, &it, with),
            Message::UpdateRaftVoter(it) => self.network.call(self.cx, channel, &it, with),
            Message::ApiVersions(it) => self.network.call(self.cx, channel, &it, with),
        };
        if !is_sent {
            // The peer is too old to support the request.
            let fault = Some(Fault::UnsupportedVersion);
            let known = Known { fault, epoch: -1, leader: None, address: None };
            self.take_response_of(channel, (call, known, ResponseBody::Nothing));
        }
    }

    pub(super) fn on_node_response(&mut self, channel: Channel, (sent, frame): (Sent, &Bytes)) {
        match responses::read(frame, (sent.key, sent.version)) {
            Ok((known, response)) => self.take_response_of(channel, (sent.number, known, response)),
            Err(_) => self.network.lose_channel(self.cx, channel),
        }
    }

    fn take_response_of(&mut self, channel: Channel, response: (u64, Known, ResponseBody)) {
        let Some(quorum) = &mut self.state.quorum else { return };
        quorum.requested.remove(&channel);
        if let Some(log) = quorum.log() {
            log.on_response(self.cx.now, &mut self.cx.ops, response);
        }
        self.settle_quorum();
    }

    /// Closes the channel to an unreachable node. The next Raft request reopens it.
    pub(super) fn on_node_lost(&mut self, channel: Channel) {
        self.network.close_channel(self.cx, channel);
        let Some(quorum) = &mut self.state.quorum else { return };
        let requested = quorum.requested.remove(&channel);
        if let (Some(requested), Some(log)) = (requested, quorum.log()) {
            log.on_lost(self.cx.now, &mut self.cx.ops, requested.call);
        }
        self.settle_quorum();
    }
}

fn quorum_config(setup: &Setup, own: Voter) -> Config {
    let view = View::of(&setup.statics);
    let time = |name| view.unsigned(name).max(1);
    let joins =
        setup.controller_role().is_none() || view.flag("controller.quorum.auto.join.enable");
    Config {
        joining: if joins { Joining::ByItself } else { Joining::WhenAdded },
        election_timeout_ms: time("controller.quorum.election.timeout.ms"),
        election_backoff_ms_max: time("controller.quorum.election.backoff.max.ms"),
        fetch_timeout_ms: time("controller.quorum.fetch.timeout.ms"),
        request_timeout_ms: time("controller.quorum.request.timeout.ms"),
        retry_backoff_ms: time("controller.quorum.retry.backoff.ms"),
        introduction_ms: INTRODUCTION_MS,
        awaits_metadata: setup.discovery.awaits_metadata,
        ..Config::new(own)
    }
}

/// Returns this node's voter record. Its first endpoint is the quorum listener.
fn own_voter(setup: &Setup, directory_id: Uuid) -> Option<Voter> {
    let first = setup.quorum_endpoint()?;
    let others = setup.controller_endpoints.iter().filter(|it| *it != first);
    let others = others.filter(|_| setup.controller_role().is_some());
    let endpoints = std::iter::once(first).chain(others);
    Some(Voter {
        id: BrokerId(setup.node_id),
        directory_id,
        endpoints: endpoints.map(|it| (it.name.clone(), it.host.clone(), it.port)).collect(),
        kraft_versions: (0, 1),
    })
}

/// The disk space reserved beyond the metadata log's end. It holds thousands of small records.
pub(crate) const METADATA_RESERVE_BYTES: u64 = 256 << 10;

/// Returns the metadata log's configuration, with or without a quorum.
pub(crate) fn metadata_log_config() -> LogConfig {
    LogConfig {
        // An acknowledged change must survive a power failure, not only a process crash.
        durability: Durability::GroupCommit,
        segment_bytes: 64 << 20,
        retention_ms: None,
        preallocate: false,
        // Operators delete topics to free space, so that must work on a full disk.
        reserve_bytes: METADATA_RESERVE_BYTES,
        ..LogConfig::default()
    }
}

fn respond_to_node(cx: &mut Context, ticket: Ticket, said: Said) {
    let response = MetadataLogResponse::of(Found::Said(Box::new(said)));
    cx.send(ticket.origin, MetadataReply::Log(ticket, response));
}

pub(super) fn refuse_node(cx: &mut Context, ticket: Ticket, fault: Fault) {
    let known = Known { fault: Some(fault), epoch: -1, leader: None, address: None };
    let said = Said { known, response: Response::Nothing, content: <_>::default() };
    respond_to_node(cx, ticket, said);
}
