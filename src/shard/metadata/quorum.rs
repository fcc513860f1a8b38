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
use millrace_net::messages::api_versions::ApiVersionsRequest;
use millrace_net::messages::vote::VoteRequest;
use millrace_quorum::metadata_log::{Event, MetadataLog, Spec, Starting};
use millrace_quorum::wire::{PRE_VOTE_FROM, requests, responses};
use millrace_quorum::{
    Address, Config, Fault, Joining, Known, LogEnd, Request, Response, ResponseBody, VoteKind,
    Voters,
};
use millrace_replication::control::{Voter, read_kraft_voters};
use millrace_replication::{BrokerId, Image, Record};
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
use crate::shard::metadata::registration::NOT_SERVED;
use crate::shard::metadata::{
    Metadata, MetadataEvent, MetadataMessage, MetadataNotice, MetadataReply, Timer,
};
use crate::shard::network::{Channel, Network, Sent};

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

/// Whether the voters in a metadata log are Millrace nodes, even just this one. In a log that was
/// taken over from Apache Kafka, the voters have only controller listeners and no longer run.
pub(crate) fn has_quorum(setup: &Setup, image: &Image) -> bool {
    let voters = image.quorum().voters.as_ref().and_then(|value| read_kraft_voters(value).ok());
    let mut controllers = View::of(&setup.statics).list("controller.listener.names");
    controllers.push(KAFKAS_LISTENER.to_owned());
    let is_controllers = |name: &str| controllers.iter().any(|it| it.eq_ignore_ascii_case(name));
    let is_node = |voter: &Voter| voter.endpoints.iter().any(|(name, ..)| !is_controllers(name));
    voters.unwrap_or_default().iter().any(is_node)
}

impl Metadata {
    /// Opens this node's copy of the metadata log. Startup continues once it has all committed
    /// records.
    ///
    /// - `known`: the local metadata, committed or not. It supplies the other nodes' last
    ///   addresses.
    /// - `log`: the log, if it is already open.
    pub(crate) fn start_in_quorum(
        &mut self,
        cx: &mut Context,
        directory: Uuid,
        known: &Image,
        log: Option<Log>,
    ) {
        self.controller = None;
        let member = self.member.get_or_insert_with(|| Box::new(Member::new()));
        member.directory = directory;
        let others = known.brokers().filter(|broker| broker.id.0 != cx.setup.node_id);
        let others = others.filter_map(|broker| broker.endpoint(cx.setup.quorum_listener()));
        let servers = others.map(|endpoint| (endpoint.host.clone(), endpoint.port)).collect();
        let voters = configured_voters(&cx.setup);
        self.open_quorum_log(cx, (directory, voters), (servers, log));
        let servers = self.quorum.iter().flat_map(|quorum| &quorum.servers);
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
        cx.send_all(|| MetadataNotice::Known(Arc::clone(&known)));
        self.report_control(cx, Control::Elsewhere);
        self.start_probes(cx, true);
    }

    /// Sends the Raft requests that were held back during the check for a duplicate node.
    pub(super) fn release_quorum(&mut self, cx: &mut Context, network: &mut Network) {
        let waiting = self.quorum.iter().flat_map(|quorum| quorum.requested.keys().copied());
        for channel in waiting.collect::<Vec<_>>() {
            network.open_channel(cx, channel);
        }
        self.settle_quorum(cx, network);
    }

    /// Turns a running standalone controller into the first voter of a quorum. Returns false if
    /// work in flight must finish first.
    pub(super) fn begin_quorum(&mut self, cx: &mut Context, network: &mut Network) -> bool {
        if !cx.is_serving() || self.is_leaving || self.local.is_leaving() {
            return false;
        }
        let Some(controller) = &mut self.controller else { return false };
        let directory = controller.directory();
        let image = Arc::clone(&controller.image);
        let Some(log) = controller.hand_over(cx.now) else { return false };
        let directories = cx.directory_ids.iter().flatten().copied().collect();
        let member = Member::serving(&cx.setup, &image, (directory, directories));
        self.member = Some(Box::new(member));
        let own = own_voter(&cx.setup, directory);
        let voters = Voters { kraft_version: 1, all: own.into_iter().collect() };
        self.open_quorum_log(cx, (directory, voters), (Vec::new(), Some(log)));
        self.report_control(cx, Control::Elected);
        self.start_probes(cx, false);
        network.open_channel(cx, Channel::Controller);
        network.open_channel(cx, Channel::Forwarding);
        network.open_channel(cx, Channel::Isr);
        self.execute_actions(cx, network);
        true
    }

    fn open_quorum_log(
        &mut self,
        cx: &mut Context,
        (directory, configured): (Uuid, Voters),
        (mut servers, log): (Vec<(String, u16)>, Option<Log>),
    ) {
        let Some(own) = own_voter(&cx.setup, directory) else {
            return cx.fail("the inter-broker listener is not advertised".to_owned());
        };
        let named = cx.setup.membership.iter().flat_map(|it| it.controllers.clone());
        servers.extend(named);
        let address = |(host, port): &(String, u16)| Address { host: host.clone(), port: *port };
        let quorum = Config {
            bootstrap_servers: servers.iter().map(address).collect(),
            ..quorum_config(&cx.setup, own)
        };
        let spec = Spec {
            directory: cx.metadata_directory(),
            log_owner: METADATA_OWNER,
            files_owner: QUORUM_OWNER,
            log: metadata_log_config(),
            quorum,
            configured,
            seed: cx.random.u64(),
        };
        let starting = match log {
            Some(log) => Starting::adopt(spec, log, &mut cx.ops),
            None => Starting::open(spec, &mut cx.ops),
        };
        self.quorum = Some(Box::new(QuorumNode {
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
    fn report_control(&mut self, cx: &mut Context, control: Control) {
        cx.counters.active_controller.set(self.controller.is_some().into());
        let cluster_id = Arc::clone(&cx.cluster_id);
        cx.send_all(|| MetadataNotice::Control(control, Arc::clone(&cluster_id)));
    }

    /// Handles the completion of a metadata log operation.
    pub(super) fn on_quorum_completion(
        &mut self,
        cx: &mut Context,
        network: &mut Network,
        completion: Completion<MessageBatch>,
    ) {
        let Some(quorum) = &mut self.quorum else { return };
        let opened = match &mut quorum.stage {
            Stage::Opening(starting) => starting.on_completion(cx.now, &mut cx.ops, completion),
            Stage::Open(log) => {
                log.on_completion(cx.now, &mut cx.ops, completion);
                Ok(None)
            }
        };
        self.on_quorum_opened(cx, network, opened);
    }

    pub(super) fn on_quorum_due(&mut self, cx: &mut Context, network: &mut Network) {
        let Some(quorum) = &mut self.quorum else { return };
        quorum.deadline = None;
        let opened = match &mut quorum.stage {
            Stage::Opening(starting) => starting.on_time(cx.now, &mut cx.ops),
            Stage::Open(log) => {
                log.on_time(cx.now, &mut cx.ops);
                Ok(None)
            }
        };
        self.on_quorum_opened(cx, network, opened);
    }

    fn on_quorum_opened(
        &mut self,
        cx: &mut Context,
        network: &mut Network,
        opened: Result<Option<MetadataLog>, String>,
    ) {
        match opened {
            Ok(Some(log)) => {
                if let Some(quorum) = &mut self.quorum {
                    quorum.stage = Stage::Open(Box::new(log));
                }
            }
            Ok(None) => {}
            Err(reason) => return cx.fail_all(reason),
        }
        self.settle_quorum(cx, network);
    }

    /// Handles all Raft events in order, including those that the handling itself produces.
    pub(super) fn settle_quorum(&mut self, cx: &mut Context, network: &mut Network) {
        if self.quorum.as_ref().is_none_or(|quorum| quorum.is_settling) {
            return;
        }
        loop {
            while let Some(event) = self.next_quorum_event() {
                self.on_quorum_event(cx, network, event);
            }
            self.find_leader(cx, network);
            self.maybe_keep_snapshot(cx);
            self.publish_metadata(cx);
            self.maybe_end_learning();
            if !self.settle_change(cx, network) {
                break;
            }
        }
        self.report_voters();
        let Some(quorum) = &mut self.quorum else { return };
        quorum.is_settling = false;
        let next = match &quorum.stage {
            Stage::Opening(starting) => starting.next_deadline(),
            Stage::Open(log) => log.next_deadline(),
        };
        // A deadline that is already due would make the timer loop run forever.
        let next = next.map(|at| at.max(cx.now.mono.plus_ms(1)));
        self.deadlines.reset(&mut quorum.deadline, next, Timer::Quorum);
    }

    /// Logs changes of the voter set, so that operators know which nodes may be stopped.
    fn report_voters(&mut self) {
        let log = self.quorum_log().filter(|log| log.quorum().is_caught_up());
        let voters = log.map(|log| log.quorum().voters().all.iter().map(|voter| voter.id.0));
        let Some(voters) = voters.map(Iterator::collect::<Vec<i32>>) else { return };
        let Some(quorum) = &mut self.quorum else { return };
        if !voters.is_empty() && quorum.reported != voters {
            let names: Vec<String> = voters.iter().map(ToString::to_string).collect();
            quorum.reported = voters;
            self.events.push_back(MetadataEvent::VotersChanged);
            info!(target: target::QUORUM, "quorum voters: {}", names.join(", "));
        }
    }

    fn next_quorum_event(&mut self) -> Option<Event> {
        let quorum = self.quorum.as_mut()?;
        quorum.is_settling = true;
        let events = quorum.log()?.take_events();
        quorum.events.extend(events);
        let next_offset = quorum.log()?.quorum().log().end().offset;
        let event = quorum.events.pop_front();
        if let Some(controller) = &mut self.controller {
            controller.set_next_offset(next_offset);
        }
        event
    }

    fn on_quorum_event(&mut self, cx: &mut Context, network: &mut Network, event: Event) {
        match event {
            Event::Send { call, to, address, request } => {
                self.request_from_node(cx, network, (call, to), address, request);
            }
            Event::Reply { ticket, known, response, content } => {
                respond_to_node(cx, Ticket::unpack(ticket), Said { known, response, content });
            }
            Event::Loaded(id, bytes) => self.load_snapshot(cx, id, &bytes),
            Event::Committed(batch) => {
                let Some(member) = &mut self.member else { return };
                let end = (batch.next_offset, batch.epoch);
                if let Err(error) = member.observer.take_committed(end, &batch.bytes) {
                    return cx.fail_all(format!(
                        "the cluster's metadata cannot be read at offset {}: {error}",
                        batch.base_offset
                    ));
                }
                let Some(quorum) = &mut self.quorum else { return };
                quorum.bytes += batch.bytes.len() as u64;
                if quorum.leads.is_some_and(|leads| leads <= (batch.epoch, batch.base_offset)) {
                    self.control(cx, network);
                }
                if let Some(controller) = &mut self.controller {
                    if let Some(member) =
                        self.member.as_ref().filter(|_| !batch.controls.is_empty())
                    {
                        controller.take_quorum_of(member.observer.image());
                    }
                    controller.on_committed(cx.now, &mut cx.ops, batch.base_offset);
                    self.execute_actions(cx, network);
                }
            }
            Event::Lead { epoch, offset } => {
                if let Some(quorum) = &mut self.quorum {
                    quorum.leads = Some((epoch, offset));
                }
            }
            Event::Follow { leader, .. } => {
                if let Some(quorum) = &mut self.quorum {
                    quorum.leads = None;
                    quorum.before = leader.or(quorum.before);
                }
                self.stop_controlling(cx, network);
            }
            Event::End(reason) => cx.fail_all(reason),
        }
    }

    fn load_snapshot(&mut self, cx: &mut Context, id: LogEnd, bytes: &Bytes) {
        let Some(member) = &mut self.member else { return };
        if id.offset <= member.observer.replayed().0 {
            return;
        }
        if let Err(error) = member.observer.take_snapshot((id.offset, id.epoch), bytes) {
            let end = id.offset;
            cx.fail_all(format!("the cluster's snapshot {end} cannot be read: {error}"));
        }
    }

    /// Starts or resumes the controller, once this node leads and has replayed the whole log.
    pub(crate) fn control(&mut self, cx: &mut Context, network: &mut Network) {
        if let Some(controller) = &mut self.controller {
            return controller.go_on(cx.now, &mut cx.ops);
        }
        let (Some(member), Some(quorum)) = (&self.member, &mut self.quorum) else { return };
        let image = Arc::new(member.observer.image().clone());
        let next_offset = match &quorum.stage {
            Stage::Open(log) => log.quorum().log().end().offset,
            Stage::Opening(_) => 0,
        };
        let (seed, now) = (cx.random.u64(), (cx.now, quorum.before.take()));
        let mut controller = Controller::leading(&cx.setup, seed, image, now);
        controller.set_next_offset(next_offset);
        let mut formatted = self.formatted();
        if let Some(records) = formatted.as_mut().filter(|_| cx.setup.has_broker()) {
            // These features would keep this node's broker from starting, and no other broker would
            // be there to disable them.
            records.retain(
                |it| !matches!(it, Record::FeatureLevel(it) if NOT_SERVED.contains(&&*it.name)),
            );
        }
        controller.activate(cx.now, &mut cx.ops, formatted);
        self.controller = Some(controller);
        self.update_mutation_quotas(cx);
        info!(
            target: target::CONTROLLER,
            "this node is now the active controller and controls the cluster"
        );
        self.report_control(cx, Control::Elected);
        self.execute_actions(cx, network);
    }

    /// Discards the controller after this node has lost the leadership.
    fn stop_controlling(&mut self, cx: &mut Context, network: &mut Network) {
        let Some(mut controller) = self.controller.take() else { return };
        info!(target: target::CONTROLLER, "this node is no longer the active controller");
        self.report_control(cx, Control::Elsewhere);
        for action in controller.give_up() {
            self.execute(cx, network, action);
        }
    }

    /// Points the broker's controller channels at the current leader. The leader's address may
    /// become known later than its id.
    fn find_leader(&mut self, cx: &mut Context, network: &mut Network) {
        let Some(quorum) = self.quorum_log().map(MetadataLog::quorum) else { return };
        let leader = quorum.known_leader().map(|(id, address)| (id, address.host, address.port));
        let epoch = quorum.epoch();
        let Some(member) = &mut self.member else { return };
        let id = leader.as_ref().map_or(BrokerId::NONE, |(id, ..)| *id);
        if member.observer.follow(leader, epoch) {
            cx.send_all(|| MetadataMessage::ActiveController(id));
            for channel in [Channel::Controller, Channel::Forwarding, Channel::Isr] {
                network.lose_channel(cx, channel);
                network.set_channel_deadline(channel, Some(cx.now.mono));
            }
        }
    }

    /// Appends the controller's batch to the Raft log.
    pub(super) fn append_to_quorum(
        &mut self,
        cx: &mut Context,
        network: &mut Network,
        batch: &ValidatedBatch,
        expected: i64,
    ) {
        let Some(quorum) = &mut self.quorum else { return };
        let epoch = quorum.leads.map_or(-1, |(epoch, _)| epoch);
        let Some(log) = quorum.log() else { return };
        match log.append(cx.now, &mut cx.ops, (epoch, batch)) {
            Ok(base_offset) => {
                assert_eq!(base_offset, expected, "the batch is not at the planned offset");
                if let Some(controller) = &mut self.controller {
                    controller.on_appended(base_offset);
                }
            }
            // Either the leadership was lost and an event follows, or the disk failed fatally.
            Err(_) => self.resign_quorum(cx, network),
        }
        self.settle_quorum(cx, network);
    }

    fn resign_quorum(&mut self, cx: &mut Context, network: &mut Network) {
        if let Some(log) = self.quorum.as_mut().and_then(|quorum| quorum.log()) {
            log.resign(cx.now, &mut cx.ops);
        }
        self.stop_controlling(cx, network);
    }

    /// Resigns before shutdown, so that another leader is elected quickly.
    pub(super) fn leave_quorum(&mut self, cx: &mut Context, network: &mut Network) {
        if let Some(log) = self.quorum.as_mut().and_then(|quorum| quorum.log()) {
            log.stop(cx.now, &mut cx.ops);
        }
        self.settle_quorum(cx, network);
    }

    /// Completes the controller's change once all shards have applied it, or immediately if images
    /// are not being published. Returns true if a change was completed.
    fn settle_change(&mut self, cx: &mut Context, network: &mut Network) -> bool {
        let Some(member) = &self.member else { return false };
        let (applied, is_publishing) = (member.applied, member.is_publishing());
        let Some(controller) = &mut self.controller else { return false };
        let is_known = |offset| offset <= applied || !is_publishing;
        if !controller.awaits().is_some_and(is_known) {
            return false;
        }
        controller.on_applied(cx.now, &mut cx.ops);
        self.execute_actions(cx, network);
        true
    }

    fn maybe_keep_snapshot(&mut self, cx: &mut Context) {
        let (Some(member), Some(quorum)) = (&self.member, &mut self.quorum) else { return };
        if quorum.bytes < cx.setup.metadata_snapshot_bytes {
            return;
        }
        let (offset, epoch) = member.observer.replayed();
        // No snapshot is possible during a metadata transaction.
        let Some(bytes) = snapshot::write(member.observer.image(), cx.now.wall) else { return };
        quorum.bytes = 0;
        if let Some(log) = quorum.log() {
            log.keep_snapshot(&mut cx.ops, LogEnd { offset, epoch }, bytes);
        }
    }

    /// Passes a node's request to Raft. The response goes to the shard that received the request.
    pub(super) fn on_node_request(
        &mut self,
        cx: &mut Context,
        network: &mut Network,
        ticket: Ticket,
        request: Request,
    ) {
        let log = self.quorum.as_mut().and_then(|quorum| quorum.log());
        let Some(log) = log.filter(|_| !self.probes.is_checking()) else {
            return refuse_node(cx, ticket, Fault::BrokerNotAvailable);
        };
        log.on_request(cx.now, &mut cx.ops, (ticket.pack(), request));
        self.settle_quorum(cx, network);
    }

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

    fn request_from_node(
        &mut self,
        cx: &mut Context,
        network: &mut Network,
        (call, to): (u64, Option<BrokerId>),
        address: Address,
        request: Request,
    ) {
        let Some(quorum) = &mut self.quorum else { return };
        let place = || {
            let is_it =
                |(host, port): &(String, u16)| *host == address.host && *port == address.port;
            quorum.servers.iter().position(is_it).unwrap_or(0)
        };
        let channel = to.map_or_else(|| Channel::Server(place()), Channel::Voter);
        let requested = Requested { call, address, request: Some(request) };
        let has_given_up = quorum.requested.insert(channel, requested).is_some();
        if self.probes.is_checking() {
            return;
        }
        // A late reply to the previous request would block the channel, so it is reopened. A
        // connection attempt in progress is kept.
        let route = self.route_of(cx, channel);
        if has_given_up && !route.is_some_and(|it| network.peers().is_dialing(channel, &it)) {
            network.close_channel(cx, channel);
        }
        network.open_channel(cx, channel);
        self.send_requested(cx, network, channel);
    }

    /// Returns the address of the quorum node on a channel.
    pub(super) fn quorum_address(&self, channel: Channel) -> Option<(String, u16)> {
        let address = &self.quorum.as_ref()?.requested.get(&channel)?.address;
        Some((address.host.clone(), address.port))
    }

    /// Sends a channel's pending request if the channel is ready.
    pub(super) fn send_requested(
        &mut self,
        cx: &mut Context,
        network: &mut Network,
        channel: Channel,
    ) {
        if !network.peers().is_ready(channel) {
            return;
        }
        let cluster_id = Arc::clone(&cx.cluster_id);
        let requested = self.quorum.as_mut().and_then(|quorum| quorum.requested.get_mut(&channel));
        let Some(requested) = requested else { return };
        let (call, Some(request)) = (requested.call, requested.request.take()) else { return };
        let is_pre_vote = matches!(request, Request::Vote { kind: VoteKind::Pre, .. });
        let knows_pre_votes = network.version_for::<VoteRequest>(channel) >= Some(PRE_VOTE_FROM);
        let with = (call, TIMEOUT_MS);
        let listener = cx.setup.quorum_listener();
        let is_sent = match requests::write(&cluster_id, listener, request) {
            _ if is_pre_vote && !knows_pre_votes => false,
            requests::Message::Vote(it) => network.call(cx, channel, &it, with),
            requests::Message::BeginQuorumEpoch(it) => network.call(cx, channel, &it, with),
            requests::Message::EndQuorumEpoch(it) => network.call(cx, channel, &it, with),
            requests::Message::Fetch(it) => network.call(cx, channel, &it, with),
            requests::Message::FetchSnapshot(it) => network.call(cx, channel, &it, with),
            requests::Message::AddRaftVoter(it) => network.call(cx, channel, &it, with),
            requests::Message::RemoveRaftVoter(it) => network.call(cx, channel, &it, with),
            requests::Message::UpdateRaftVoter(it) => network.call(cx, channel, &it, with),
            requests::Message::ApiVersions(it) => {
                network.call::<ApiVersionsRequest>(cx, channel, &it, with)
            }
        };
        if !is_sent {
            // The peer is too old to support the request.
            let fault = Some(Fault::UnsupportedVersion);
            let known = Known { fault, epoch: -1, leader: None, address: None };
            self.take_response_of(cx, network, channel, (call, known, ResponseBody::Nothing));
        }
    }

    pub(super) fn on_node_response(
        &mut self,
        cx: &mut Context,
        network: &mut Network,
        channel: Channel,
        (sent, frame): (Sent, &Bytes),
    ) {
        match responses::read(frame, (sent.key, sent.version)) {
            Ok((known, response)) => {
                self.take_response_of(cx, network, channel, (sent.number, known, response));
            }
            Err(_) => network.lose_channel(cx, channel),
        }
    }

    fn take_response_of(
        &mut self,
        cx: &mut Context,
        network: &mut Network,
        channel: Channel,
        response: (u64, Known, ResponseBody),
    ) {
        let Some(quorum) = &mut self.quorum else { return };
        quorum.requested.remove(&channel);
        if let Some(log) = quorum.log() {
            log.on_response(cx.now, &mut cx.ops, response);
        }
        self.settle_quorum(cx, network);
    }

    /// Closes the channel to an unreachable node. The next Raft request reopens it.
    pub(super) fn on_node_lost(
        &mut self,
        cx: &mut Context,
        network: &mut Network,
        channel: Channel,
    ) {
        network.close_channel(cx, channel);
        let Some(quorum) = &mut self.quorum else { return };
        let requested = quorum.requested.remove(&channel);
        if let (Some(requested), Some(log)) = (requested, quorum.log()) {
            log.on_lost(cx.now, &mut cx.ops, requested.call);
        }
        self.settle_quorum(cx, network);
    }
}

fn quorum_config(setup: &Setup, own: Voter) -> Config {
    let view = View::of(&setup.statics);
    let time = |name| u64::try_from(view.number(name)).unwrap_or(0).max(1);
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
        ..Config::new(own)
    }
}

/// Returns this node's voter record. Its first endpoint is the quorum listener.
fn own_voter(setup: &Setup, directory_id: Uuid) -> Option<Voter> {
    let first = setup.quorum_endpoint()?;
    let others = setup.controller_endpoints.iter().filter(|it| *it != first);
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
    respond_to_node(
        cx,
        ticket,
        Said { known, response: Response::Nothing, content: <_>::default() },
    );
}
