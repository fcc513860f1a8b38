//! A node among several controllers: it keeps its copy of the metadata log, votes, and controls the cluster
//! while it leads.
//!
//! ```text
//!  requests of nodes ─▶ MetadataLog ─▶ Send: through a channel to each node   Reply: to the shard that asked
//!                            ├─▶ Committed ─▶ the observer of this node's broker ─▶ an image for all shards
//!                            └─▶ Lead, and its first record committed ─▶ a controller, until another one leads
//! ```
//!
//! This node's broker speaks to the controller as on any other node, through a connection, if need be to itself.
//! Source: KIP-595, KIP-853.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use bytes::Bytes;
use millrace_engine::{Log, ValidatedBatch};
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

use super::channels::{Channel, Sent};
use super::controller_role::configured_voters;
use super::lifecycle::NOT_SERVED;
use super::{Control, Member};
use crate::config::View;
use crate::controller::{Controller, snapshot};
use crate::setup::Setup;
use crate::shard::lifecycle::metadata_log_config;
use crate::shard::message_batch::{Message, MessageBatch};
use crate::shard::observers::{Found, MetadataLogResponse, Said};
use crate::shard::{Due, LifecycleMessage, METADATA_OWNER, QUORUM_OWNER, Shard, Turn};

/// How long a node may take to answer, ms; the quorum itself asks another one sooner.
const TIMEOUT_MS: u64 = 5_000;
/// How long a node that joins follows before it asks for a vote, and before it asks again, ms.
const INTRODUCTION_MS: u64 = 300;
/// What Apache Kafka's controllers call the listener where they speak to each other, unless they are told.
const KAFKAS_LISTENER: &str = "CONTROLLER";

/// This node in the quorum (shard 0 only).
#[derive(Debug)]
pub(in crate::shard) struct QuorumNode {
    stage: Stage,
    /// What happened and is not taken in yet.
    events: VecDeque<Event>,
    is_settling: bool,
    /// What other nodes are asked; one thing each.
    requested: BTreeMap<Channel, Requested>,
    servers: Vec<(String, u16)>,
    /// The epoch that it leads, and the offset of its first record there.
    leads: Option<(i32, i64)>,
    /// Who else led last.
    before: Option<BrokerId>,
    deadline: Option<Mono>,
    /// Bytes committed since the last snapshot.
    bytes: u64,
    /// Who votes, as the log of the process has it.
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
    /// Until it is sent.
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

/// Whether a metadata log is one on which nodes like this one vote, and be it this one alone. Where a node has it
/// from Apache Kafka, its voters listen as controllers, and are gone.
pub(in crate::shard) fn has_quorum(setup: &Setup, image: &Image) -> bool {
    let voters = image.quorum().voters.as_ref().and_then(|value| read_kraft_voters(value).ok());
    let mut controllers = View::of(&setup.statics).list("controller.listener.names");
    controllers.push(KAFKAS_LISTENER.to_owned());
    let is_controllers = |name: &str| controllers.iter().any(|it| it.eq_ignore_ascii_case(name));
    let is_node = |voter: &Voter| voter.endpoints.iter().any(|(name, ..)| !is_controllers(name));
    voters.unwrap_or_default().iter().any(is_node)
}

impl Shard {
    /// Opens this node's copy of the metadata log, at a start. The start goes on once all is known that is
    /// committed.
    ///
    /// - `known`: what it knows, committed or not: the other nodes may be where they were.
    /// - `log`: the log itself, if it is open already.
    pub(in crate::shard) fn start_in_quorum(
        &mut self,
        turn: &mut Turn,
        known: &Image,
        log: Option<Log>,
    ) {
        self.controller = None;
        let directory = self.plan_directory_id();
        let member = self.member.get_or_insert_with(|| Box::new(Member::new()));
        member.directory = directory;
        let others = known.brokers().filter(|broker| broker.id.0 != self.setup.node_id);
        let others = others.filter_map(|broker| broker.endpoint(self.setup.quorum_listener()));
        let servers = others.map(|endpoint| (endpoint.host.clone(), endpoint.port)).collect();
        let voters = configured_voters(&self.setup);
        self.open_quorum_log(turn, (directory, voters), (servers, log));
        let servers = self.quorum.iter().flat_map(|quorum| &quorum.servers);
        let mut servers: Vec<String> =
            servers.map(|(host, port)| format!("{host}:{port}")).collect();
        servers.sort();
        servers.dedup();
        self.note(format!("clients wait until the cluster is found, at {}", servers.join(" or ")));
        // Who may ask what before there is a cluster, the last one says.
        let known = Arc::new(known.clone());
        self.send_all(|| Message::Lifecycle(LifecycleMessage::Known(Arc::clone(&known))));
        self.report_control(Control::Elsewhere);
        self.start_probes(turn, true);
    }

    /// No other process runs as this node: the requests that the quorum wanted to send are sent.
    pub(super) fn release_quorum(&mut self, turn: &mut Turn) {
        let waiting = self.quorum.iter().flat_map(|quorum| quorum.requested.keys().copied());
        for channel in waiting.collect::<Vec<_>>() {
            self.open_channel(turn, channel);
        }
        self.settle_quorum(turn);
    }

    /// A node that was the only controller becomes the first of several, while it serves. False if something is
    /// under way that has to end first.
    pub(in crate::shard) fn begin_quorum(&mut self, turn: &mut Turn) -> bool {
        if !self.is_serving() || self.is_leaving || self.home.is_leaving() {
            return false;
        }
        let Some(controller) = &mut self.controller else { return false };
        let directory = controller.directory();
        let image = Arc::clone(&controller.image);
        let Some(log) = controller.hand_over(turn.now) else { return false };
        let directories = self.partitions.directory_ids.iter().flatten().copied().collect();
        let member = Member::serving(&self.setup, &image, (directory, directories));
        self.member = Some(Box::new(member));
        let own = own_voter(&self.setup, directory);
        let voters = Voters { kraft_version: 1, all: own.into_iter().collect() };
        self.open_quorum_log(turn, (directory, voters), (Vec::new(), Some(log)));
        self.report_control(Control::Elected);
        self.start_probes(turn, false);
        self.open_channel(turn, Channel::Controller);
        self.open_channel(turn, Channel::Forwarding);
        self.open_channel(turn, Channel::Isr);
        self.execute_actions(turn);
        true
    }

    fn open_quorum_log(
        &mut self,
        turn: &mut Turn,
        (directory, configured): (Uuid, Voters),
        (mut servers, log): (Vec<(String, u16)>, Option<Log>),
    ) {
        let Some(own) = own_voter(&self.setup, directory) else {
            return self.fail_start("the listener between nodes is not advertised".to_owned());
        };
        let named = self.setup.membership.iter().flat_map(|it| it.controllers.clone());
        servers.extend(named);
        let address = |(host, port): &(String, u16)| Address { host: host.clone(), port: *port };
        let quorum = Config {
            bootstrap_servers: servers.iter().map(address).collect(),
            ..quorum_config(&self.setup, own)
        };
        let spec = Spec {
            directory: self.metadata_directory(),
            log_owner: METADATA_OWNER,
            files_owner: QUORUM_OWNER,
            log: metadata_log_config(),
            quorum,
            configured,
            seed: self.random.u64(),
        };
        let starting = match log {
            Some(log) => Starting::adopt(spec, log, turn.ops),
            None => Starting::open(spec, turn.ops),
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

    /// All shards are told who decides.
    fn report_control(&mut self, control: Control) {
        self.counters.active_controller.set(self.controller.is_some().into());
        let cluster_id = self.cluster_id();
        self.send_all(|| {
            Message::Lifecycle(LifecycleMessage::Control(control, Arc::clone(&cluster_id)))
        });
    }

    /// Something that the metadata log asked for is done.
    pub(in crate::shard) fn on_quorum_completion(
        &mut self,
        turn: &mut Turn,
        completion: Completion<MessageBatch>,
    ) {
        let Some(quorum) = &mut self.quorum else { return };
        let opened = match &mut quorum.stage {
            Stage::Opening(starting) => starting.on_completion(turn.now, turn.ops, completion),
            Stage::Open(log) => {
                log.on_completion(turn.now, turn.ops, completion);
                Ok(None)
            }
        };
        self.on_quorum_opened(turn, opened);
    }

    pub(in crate::shard) fn on_quorum_due(&mut self, turn: &mut Turn) {
        let Some(quorum) = &mut self.quorum else { return };
        quorum.deadline = None;
        let opened = match &mut quorum.stage {
            Stage::Opening(starting) => starting.on_time(turn.now, turn.ops),
            Stage::Open(log) => {
                log.on_time(turn.now, turn.ops);
                Ok(None)
            }
        };
        self.on_quorum_opened(turn, opened);
    }

    fn on_quorum_opened(&mut self, turn: &mut Turn, opened: Result<Option<MetadataLog>, String>) {
        match opened {
            Ok(Some(log)) => {
                if let Some(quorum) = &mut self.quorum {
                    quorum.stage = Stage::Open(Box::new(log));
                }
            }
            Ok(None) => {}
            Err(reason) => return self.end_by_quorum(reason),
        }
        self.settle_quorum(turn);
    }

    fn end_by_quorum(&mut self, reason: String) {
        self.send_all(|| Message::Lifecycle(LifecycleMessage::Exit));
        self.fail_start(reason);
    }

    /// Takes in what happened, in its order, whatever follows from it meanwhile.
    pub(super) fn settle_quorum(&mut self, turn: &mut Turn) {
        if self.quorum.as_ref().is_none_or(|quorum| quorum.is_settling) {
            return;
        }
        loop {
            while let Some(event) = self.next_quorum_event() {
                self.on_quorum_event(turn, event);
            }
            self.find_leader(turn);
            self.maybe_keep_snapshot(turn);
            self.publish_metadata();
            self.maybe_end_learning(turn);
            if !self.settle_change(turn) {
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
        // In the future in any case: deadlines that are due are worked off in a loop.
        let next = next.map(|at| at.max(turn.now.mono.plus_ms(1)));
        self.deadlines.reset(&mut quorum.deadline, next, Due::Quorum);
    }

    /// Whoever runs the nodes sees here which of them may die.
    fn report_voters(&mut self) {
        let log = self.quorum_log().filter(|log| log.quorum().is_caught_up());
        let voters = log.map(|log| log.quorum().voters().all.iter().map(|voter| voter.id.0));
        let Some(voters) = voters.map(Iterator::collect::<Vec<i32>>) else { return };
        let Some(quorum) = &mut self.quorum else { return };
        if !voters.is_empty() && quorum.reported != voters {
            let names: Vec<String> = voters.iter().map(ToString::to_string).collect();
            quorum.reported = voters;
            self.count_replicas();
            self.note(format!("nodes that vote who controls the cluster: {}", names.join(", ")));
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

    fn on_quorum_event(&mut self, turn: &mut Turn, event: Event) {
        match event {
            Event::Send { call, to, address, request } => {
                self.request_from_node(turn, (call, to), address, request);
            }
            Event::Reply { ticket, known, response, content } => {
                self.respond_to_node(Ticket::unpack(ticket), Said { known, response, content });
            }
            Event::Loaded(id, bytes) => self.load_snapshot(id, &bytes),
            Event::Committed(batch) => {
                let Some(member) = &mut self.member else { return };
                let end = (batch.next_offset, batch.epoch);
                if let Err(error) = member.observer.take_committed(end, &batch.bytes) {
                    return self.end_by_quorum(format!(
                        "the cluster's metadata cannot be read at offset {}: {error}",
                        batch.base_offset
                    ));
                }
                let Some(quorum) = &mut self.quorum else { return };
                quorum.bytes += batch.bytes.len() as u64;
                if quorum.leads.is_some_and(|leads| leads <= (batch.epoch, batch.base_offset)) {
                    self.control(turn);
                }
                if let Some(controller) = &mut self.controller {
                    if let Some(member) =
                        self.member.as_ref().filter(|_| !batch.controls.is_empty())
                    {
                        controller.take_quorum_of(member.observer.image());
                    }
                    controller.on_committed(turn.now, turn.ops, batch.base_offset);
                    self.execute_actions(turn);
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
                self.stop_controlling(turn);
            }
            Event::End(reason) => self.end_by_quorum(reason),
        }
    }

    fn load_snapshot(&mut self, id: LogEnd, bytes: &Bytes) {
        let Some(member) = &mut self.member else { return };
        if id.offset <= member.observer.replayed().0 {
            return;
        }
        if let Err(error) = member.observer.take_snapshot((id.offset, id.epoch), bytes) {
            let end = id.offset;
            self.end_by_quorum(format!("the cluster's snapshot {end} cannot be read: {error}"));
        }
    }

    /// This node was elected and knows all that there is: it decides, if it does not already.
    fn control(&mut self, turn: &mut Turn) {
        if let Some(controller) = &mut self.controller {
            return controller.go_on(turn.now, turn.ops);
        }
        let (Some(member), Some(quorum)) = (&self.member, &mut self.quorum) else { return };
        let image = Arc::new(member.observer.image().clone());
        let next_offset = match &quorum.stage {
            Stage::Open(log) => log.quorum().log().end().offset,
            Stage::Opening(_) => 0,
        };
        let (seed, now) = (self.random.u64(), (turn.now, quorum.before.take()));
        let mut controller = Controller::leading(&self.setup, seed, image, now);
        controller.set_next_offset(next_offset);
        let mut formatted = self.formatted();
        if let Some(records) = formatted.as_mut().filter(|_| self.setup.has_broker()) {
            // With these its own broker could not start, and nobody would be there to switch them off.
            records.retain(
                |it| !matches!(it, Record::FeatureLevel(it) if NOT_SERVED.contains(&&*it.name)),
            );
        }
        controller.activate(turn.now, turn.ops, formatted);
        self.controller = Some(controller);
        self.apply_quotas(turn.now.mono);
        self.note("this node controls the cluster".to_owned());
        self.report_control(Control::Elected);
        self.execute_actions(turn);
    }

    /// Another node leads, or none.
    fn stop_controlling(&mut self, turn: &mut Turn) {
        let Some(mut controller) = self.controller.take() else { return };
        self.note("this node controls the cluster no longer".to_owned());
        self.report_control(Control::Elsewhere);
        for action in controller.give_up() {
            self.grant(turn, action);
        }
    }

    /// This node's broker speaks to whoever leads. Where that one is may be learnt later than who it is.
    fn find_leader(&mut self, turn: &mut Turn) {
        let Some(quorum) = self.quorum_log().map(MetadataLog::quorum) else { return };
        let leader = quorum.known_leader().map(|(id, address)| (id, address.host, address.port));
        let epoch = quorum.epoch();
        let Some(member) = &mut self.member else { return };
        let id = leader.as_ref().map_or(BrokerId::NONE, |(id, ..)| *id);
        if member.observer.follow(leader, epoch) {
            self.send_all(|| Message::Lifecycle(LifecycleMessage::ActiveController(id)));
            for channel in [Channel::Controller, Channel::Forwarding, Channel::Isr] {
                self.lose_channel(turn, channel);
                self.set_channel_deadline(channel, Some(turn.now.mono));
            }
        }
    }

    /// The controller appends what it has decided.
    pub(in crate::shard) fn append_to_quorum(
        &mut self,
        turn: &mut Turn,
        batch: &ValidatedBatch,
        expected: i64,
    ) {
        let Some(quorum) = &mut self.quorum else { return };
        let epoch = quorum.leads.map_or(-1, |(epoch, _)| epoch);
        let Some(log) = quorum.log() else { return };
        match log.append(turn.now, turn.ops, (epoch, batch)) {
            Ok(base_offset) => {
                assert_eq!(base_offset, expected, "what was decided belongs at its offset");
                if let Some(controller) = &mut self.controller {
                    controller.on_appended(base_offset);
                }
            }
            // It leads no longer, and will be told so; or its disk failed, which ends the process.
            Err(_) => self.resign_quorum(turn),
        }
        self.settle_quorum(turn);
    }

    fn resign_quorum(&mut self, turn: &mut Turn) {
        if let Some(log) = self.quorum.as_mut().and_then(|quorum| quorum.log()) {
            log.resign(turn.now, turn.ops);
        }
        self.stop_controlling(turn);
    }

    /// This node is to stop: somebody else is to lead, and soon.
    pub(super) fn leave_quorum(&mut self, turn: &mut Turn) {
        if let Some(log) = self.quorum.as_mut().and_then(|quorum| quorum.log()) {
            log.stop(turn.now, turn.ops);
        }
        self.settle_quorum(turn);
    }

    /// Who waits for a change is answered once all shards know it; while there are none that could, at once.
    /// True if something was settled.
    fn settle_change(&mut self, turn: &mut Turn) -> bool {
        let Some(member) = &self.member else { return false };
        let (applied, is_publishing) = (member.applied, member.is_publishing());
        let Some(controller) = &mut self.controller else { return false };
        let is_known = |offset| offset <= applied || !is_publishing;
        if !controller.awaits().is_some_and(is_known) {
            return false;
        }
        controller.on_applied(turn.now, turn.ops);
        self.execute_actions(turn);
        true
    }

    fn maybe_keep_snapshot(&mut self, turn: &mut Turn) {
        let (Some(member), Some(quorum)) = (&self.member, &mut self.quorum) else { return };
        if quorum.bytes < self.setup.metadata_snapshot_bytes {
            return;
        }
        let (offset, epoch) = member.observer.replayed();
        // Not while a metadata transaction is open.
        let Some(bytes) = snapshot::write(member.observer.image(), turn.now.wall) else { return };
        quorum.bytes = 0;
        if let Some(log) = quorum.log() {
            log.keep_snapshot(turn.ops, LogEnd { offset, epoch }, bytes);
        }
    }

    /// A node asks something; the answer goes to the shard that it came to.
    pub(in crate::shard) fn on_node_request(
        &mut self,
        turn: &mut Turn,
        ticket: Ticket,
        request: Request,
    ) {
        let log = self.quorum.as_mut().and_then(|quorum| quorum.log());
        let Some(log) = log.filter(|_| !self.probes.is_checking()) else {
            return self.refuse_node(ticket, Fault::BrokerNotAvailable);
        };
        log.on_request(turn.now, turn.ops, (ticket.pack(), request));
        self.settle_quorum(turn);
    }

    pub(in crate::shard) fn refuse_node(&mut self, ticket: Ticket, fault: Fault) {
        let known = Known { fault: Some(fault), epoch: -1, leader: None, address: None };
        self.respond_to_node(
            ticket,
            Said { known, response: Response::Nothing, content: <_>::default() },
        );
    }

    fn respond_to_node(&mut self, ticket: Ticket, said: Said) {
        let response = MetadataLogResponse::of(Found::Said(Box::new(said)));
        self.send(ticket.origin, Message::Metadata { ticket, response });
    }

    /// Whether this node is one of several controllers, or is about to be.
    pub(in crate::shard) const fn has_quorum(&self) -> bool {
        self.quorum.is_some()
    }

    /// The quorum as it stands, if this node has a part in it.
    pub fn quorum_log(&self) -> Option<&MetadataLog> {
        match &self.quorum.as_ref()?.stage {
            Stage::Open(log) => Some(log),
            Stage::Opening(_) => None,
        }
    }

    fn request_from_node(
        &mut self,
        turn: &mut Turn,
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
        // A late reply to the last request would be in the way. A slow connect is worth waiting for.
        let route = self.route_of(channel);
        if has_given_up && !route.is_some_and(|it| self.peers.is_dialing(channel, &it)) {
            self.close_channel(turn, channel);
        }
        self.open_channel(turn, channel);
        self.send_requested(turn, channel);
    }

    /// Where a node of the quorum is reached.
    pub(super) fn quorum_address(&self, channel: Channel) -> Option<(String, u16)> {
        let address = &self.quorum.as_ref()?.requested.get(&channel)?.address;
        Some((address.host.clone(), address.port))
    }

    /// Asks a node what it is to be asked, if it can be.
    pub(super) fn send_requested(&mut self, turn: &mut Turn, channel: Channel) {
        if !self.peers.is_ready(channel) {
            return;
        }
        let cluster_id = self.cluster_id();
        let requested = self.quorum.as_mut().and_then(|quorum| quorum.requested.get_mut(&channel));
        let Some(requested) = requested else { return };
        let (call, Some(request)) = (requested.call, requested.request.take()) else { return };
        let is_pre_vote = matches!(request, Request::Vote { kind: VoteKind::Pre, .. });
        let knows_pre_votes = self.version_for::<VoteRequest>(channel) >= Some(PRE_VOTE_FROM);
        let with = (call, TIMEOUT_MS);
        let listener = self.setup.quorum_listener();
        let is_sent = match requests::write(&cluster_id, listener, request) {
            _ if is_pre_vote && !knows_pre_votes => false,
            requests::Message::Vote(it) => self.call(turn, channel, &it, with),
            requests::Message::BeginQuorumEpoch(it) => self.call(turn, channel, &it, with),
            requests::Message::EndQuorumEpoch(it) => self.call(turn, channel, &it, with),
            requests::Message::Fetch(it) => self.call(turn, channel, &it, with),
            requests::Message::FetchSnapshot(it) => self.call(turn, channel, &it, with),
            requests::Message::AddRaftVoter(it) => self.call(turn, channel, &it, with),
            requests::Message::RemoveRaftVoter(it) => self.call(turn, channel, &it, with),
            requests::Message::UpdateRaftVoter(it) => self.call(turn, channel, &it, with),
            requests::Message::ApiVersions(it) => {
                self.call::<ApiVersionsRequest>(turn, channel, &it, with)
            }
        };
        if !is_sent {
            // It is older than what it was to be asked.
            let fault = Some(Fault::UnsupportedVersion);
            let known = Known { fault, epoch: -1, leader: None, address: None };
            self.take_response_of(turn, channel, (call, known, ResponseBody::Nothing));
        }
    }

    /// A node of the quorum has answered.
    pub(super) fn on_node_response(
        &mut self,
        turn: &mut Turn,
        channel: Channel,
        (sent, frame): (Sent, &Bytes),
    ) {
        match responses::read(frame, (sent.key, sent.version)) {
            Ok((known, response)) => {
                self.take_response_of(turn, channel, (sent.number, known, response));
            }
            Err(_) => self.lose_channel(turn, channel),
        }
    }

    fn take_response_of(
        &mut self,
        turn: &mut Turn,
        channel: Channel,
        response: (u64, Known, ResponseBody),
    ) {
        let Some(quorum) = &mut self.quorum else { return };
        quorum.requested.remove(&channel);
        if let Some(log) = quorum.log() {
            log.on_response(turn.now, turn.ops, response);
        }
        self.settle_quorum(turn);
    }

    /// A node of the quorum is not there, or no longer. It is tried again when the quorum has something to ask.
    pub(super) fn on_node_lost(&mut self, turn: &mut Turn, channel: Channel) {
        self.close_channel(turn, channel);
        let Some(quorum) = &mut self.quorum else { return };
        let requested = quorum.requested.remove(&channel);
        if let (Some(requested), Some(log)) = (requested, quorum.log()) {
            log.on_lost(turn.now, turn.ops, requested.call);
        }
        self.settle_quorum(turn);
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

/// This node as others are to know it, first by the listener at which voters speak to each other.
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
