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
use millrace_collections::SharedSort as _;
use millrace_config::{View, setting};
use millrace_engine::{Durability, Log, LogConfig, ValidatedBatch};
use millrace_io::ticket::Ticket;
use millrace_io::{Completion, Mono};
use millrace_logging::target;
use millrace_net::messages::vote::VoteRequest;
use millrace_quorum::metadata_log::{Event, MetadataLog, Spec, StartError, Starting};
use millrace_quorum::wire::requests::{self, Message};
use millrace_quorum::wire::{PRE_VOTE_FROM, responses};
use millrace_quorum::{
    Address, Config, Fault, Joining, LogEnd, Request, Response, ResponseBody, ResponseStatus,
    VoteKind, Voters,
};
use millrace_replication::control::{Voter, read_kraft_voters};
use millrace_replication::{BrokerId, Image};
use millrace_wire::Uuid;
use tracing::info;

use crate::context::{
    Context, Control, MessageBatch, MetadataLogPayload, MetadataLogResponse, QuorumResponse,
    TokenOwner,
};
use crate::metadata::controller::{Controller, snapshot};
use crate::metadata::controller_role::configured_voters;
use crate::metadata::member::{CONTROLLER_CHANNELS, Member};
use crate::metadata::{
    Metadata, MetadataEvent, MetadataMessage, MetadataMut, MetadataNotice, MetadataReply, Timer,
};
use crate::network::{Channel, InFlightRequest};
use crate::setup::Setup;

/// The connection's request timeout. Raft tries another node sooner.
const TIMEOUT_MS: u64 = 5_000;
/// The longest silence that a long poll explains, once Raft has abandoned the request.
const ABANDONED_MS: u64 = 1_000;
/// How long a joining node follows before it asks to become a voter, and between such requests.
const INTRODUCTION_MS: u64 = 300;
/// An election within this time after the leader was late is taken for a result of that.
const SUSPECTED_MS: u64 = 2_000;
/// The default name of the controller listener in Apache Kafka.
const KAFKAS_LISTENER: &str = "CONTROLLER";

/// This node's Raft state (shard 0 only).
#[derive(Debug)]
pub(crate) struct QuorumNode {
    stage: Stage,
    /// The Raft events that have not been handled yet.
    events: VecDeque<Event>,
    /// Whether `settle_quorum` is running. Handling an event can call it again.
    is_settling: bool,
    /// The pending request to each node. There is at most one per channel.
    requested: BTreeMap<Channel, PendingRequest>,
    /// The bootstrap servers.
    servers: Vec<(String, u16)>,
    /// The epoch in which this node leads, and the offset of its first record in that epoch.
    leads: Option<(i32, i64)>,
    /// The most recent leader other than this node.
    previous_leader: Option<BrokerId>,
    /// Until when an election may be due to a short pause of that leader, and not to its exit.
    suspected_until: Mono,
    deadline: Option<Mono>,
    /// The bytes committed since the last snapshot.
    bytes_since_snapshot: u64,
    /// The voters that were last logged.
    reported: Vec<i32>,
}

#[derive(Debug)]
enum Stage {
    Opening(Box<Starting>),
    Open(Box<MetadataLog>),
}

#[derive(Debug)]
struct PendingRequest {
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
    let mut controller_listeners =
        View::of(&setup.statics).list(setting!("controller.listener.names"));
    controller_listeners.push(KAFKAS_LISTENER.to_owned());
    let is_controller_listener = |name: &str| {
        controller_listeners.iter().any(|listener| listener.eq_ignore_ascii_case(name))
    };
    let has_broker_listener =
        |voter: &Voter| voter.endpoints.iter().any(|(name, ..)| !is_controller_listener(name));
    voters.iter().any(has_broker_listener)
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
    /// - `stored`: the local metadata, committed or not. It supplies the other nodes' last
    ///   addresses.
    /// - `log`: the log, if it is already open.
    pub(crate) fn start_in_quorum(&mut self, directory: Uuid, stored: &Image, log: Option<Log>) {
        self.state.controller = None;
        let member = self.state.member.get_or_insert_with(|| Box::new(Member::new()));
        member.directory = directory;
        self.state.relocation.record_addresses(stored, self.cx.setup.quorum_listener());

        let others = stored.brokers().filter(|broker| broker.id.0 != self.cx.setup.node_id);
        let others = others.filter_map(|broker| broker.endpoint(self.cx.setup.quorum_listener()));
        let servers = others.map(|endpoint| (endpoint.host.clone(), endpoint.port)).collect();
        let voters = configured_voters(&self.cx.setup);
        self.open_quorum_log(directory, voters, servers, log);

        let servers = self.state.quorum.iter().flat_map(|quorum| &quorum.servers);
        let mut servers: Vec<String> =
            servers.map(|(host, port)| format!("{host}:{port}")).collect();
        servers.sort_shared();
        servers.dedup();
        info!(
            target: target::QUORUM,
            "looking for the quorum at {}; clients wait until it is found",
            servers.join(" or ")
        );

        // Until the quorum is reached, requests are authorized with the last known metadata.
        let stored = Arc::new(stored.clone());
        self.cx.send_all(|| MetadataNotice::StoredImage(Arc::clone(&stored)));
        self.report_control(Control::Elsewhere);
        let checks_duplicates = true;
        self.start_probes(checks_duplicates);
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
        let member = Member::serving(&self.cx.setup, &image, directory, directories);
        self.state.member = Some(Box::new(member));
        let mut voters = configured_voters(&self.cx.setup);
        if voters.all.is_empty() {
            let own = own_voter(&self.cx.setup, directory);
            voters = Voters { kraft_version: 1, all: own.into_iter().collect() };
        }

        self.open_quorum_log(directory, voters, Vec::new(), Some(log));
        self.report_control(Control::Elected);
        let checks_duplicates = false;
        self.start_probes(checks_duplicates);
        self.open_controller_channels();
        self.execute_actions();
        true
    }

    /// Connects this node's broker to the active controller.
    pub(super) fn open_controller_channels(&mut self) {
        for channel in CONTROLLER_CHANNELS {
            self.network.open_channel(self.cx, channel);
        }
    }

    /// Starts opening the quorum's log, or adopts `log` if it is open. The `configured` voters
    /// apply until the log has a voter set, and `servers` precede the configured bootstrap servers.
    fn open_quorum_log(
        &mut self,
        directory: Uuid,
        configured: Voters,
        mut servers: Vec<(String, u16)>,
        log: Option<Log>,
    ) {
        let Some(own) = own_voter(&self.cx.setup, directory) else {
            return self.cx.fail("the inter-broker listener is not advertised".to_owned());
        };

        let controllers = self
            .cx
            .setup
            .membership()
            .into_iter()
            .flat_map(|membership| membership.controllers.clone());
        servers.extend(controllers);
        let address = |(host, port): &(String, u16)| Address { host: host.clone(), port: *port };
        let quorum = Config {
            bootstrap_servers: servers.iter().map(address).collect(),
            ..quorum_config(&self.cx.setup, own)
        };
        let spec = Spec {
            directory: self.cx.metadata_directory(),
            log_owner: TokenOwner::Metadata.id(),
            files_owner: TokenOwner::Quorum.id(),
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
            previous_leader: None,
            suspected_until: Mono(0),
            deadline: None,
            bytes_since_snapshot: 0,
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

    /// Takes the log if it has just finished opening, and in either case handles the Raft events.
    fn on_quorum_opened(&mut self, opened: Result<Option<MetadataLog>, StartError>) {
        match (opened, &mut self.state.quorum) {
            (Ok(Some(log)), Some(quorum)) => quorum.stage = Stage::Open(Box::new(log)),
            (Ok(_), _) => {}
            (Err(error), _) => return self.cx.fail_all(error.to_string()),
        }
        self.settle_quorum();
    }

    /// Handles all Raft events in order, including those that the handling itself produces.
    pub(super) fn settle_quorum(&mut self) {
        // A nested call leaves the events to the loop that is already running.
        if self.state.quorum.as_ref().is_none_or(|quorum| quorum.is_settling) {
            return;
        }

        loop {
            while let Some(event) = self.next_quorum_event() {
                self.on_quorum_event(event);
            }
            self.find_leader();
            self.maybe_write_quorum_snapshot();
            self.publish_metadata();
            self.maybe_report_caught_up();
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
        let next = next.map(|deadline| deadline.max(self.cx.now.mono.plus_ms(1)));
        self.state.deadlines.reset(&mut quorum.deadline, next, Timer::Quorum);
    }

    /// Logs changes of the voter set, so that operators know which nodes may be stopped.
    fn report_voters(&mut self) {
        let Some(log) = self.state.quorum_log().filter(|log| log.quorum().is_caught_up()) else {
            return;
        };
        let voters: Vec<i32> = log.quorum().voters().all.iter().map(|voter| voter.id.0).collect();

        let Some(quorum) = &mut self.state.quorum else { return };
        if !voters.is_empty() && quorum.reported != voters {
            let names: Vec<String> = voters.iter().map(ToString::to_string).collect();
            quorum.reported = voters;
            self.state.events.push_back(MetadataEvent::VotersChanged);
            info!(target: target::QUORUM, "quorum voters: {}", names.join(", "));
        }
    }

    /// Takes the next Raft event, and updates the controller's view of the log's end. It also sets
    /// `is_settling`, which [`Self::settle_quorum`] clears.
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
                self.request_from_node(call, to, address, request);
            }
            Event::Reply { ticket, status, response, content } => {
                respond_to_node(
                    self.cx,
                    Ticket::unpack(ticket),
                    QuorumResponse { status, response, content },
                );
            }
            Event::Loaded(id, bytes) => self.load_snapshot(id, &bytes),
            Event::Committed(batch) => {
                let Some(member) = &mut self.state.member else { return };
                let end = LogEnd { offset: batch.next_offset, epoch: batch.epoch };
                if let Err(error) = member.observer.replay_committed(end, &batch.bytes) {
                    return self.cx.fail_all(format!(
                        "the cluster's metadata cannot be read at offset {}: {error}",
                        batch.base_offset
                    ));
                }

                let Some(quorum) = &mut self.state.quorum else { return };
                quorum.bytes_since_snapshot += batch.bytes.len() as u64;
                // A commit in this node's own epoch proves that it has all earlier records.
                if quorum.leads.is_some_and(|leads| leads <= (batch.epoch, batch.base_offset)) {
                    self.start_controlling();
                }

                if let Some(controller) = &mut self.state.controller {
                    if !batch.controls.is_empty()
                        && let Some(member) = &self.state.member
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
                    quorum.previous_leader = leader.or(quorum.previous_leader);
                }
                self.stop_controlling();
            }
            Event::Fatal(reason) => self.cx.fail_all(reason),
        }
    }

    fn load_snapshot(&mut self, id: LogEnd, bytes: &Bytes) {
        let Some(member) = &mut self.state.member else { return };
        if id.offset <= member.observer.replayed().offset {
            return;
        }

        if let Err(error) = member.observer.load_snapshot(id, bytes) {
            let end = id.offset;
            self.cx.fail_all(format!("the cluster's snapshot {end} cannot be read: {error}"));
        }
    }

    /// Starts or resumes the controller, once this node leads and has replayed the whole log.
    fn start_controlling(&mut self) {
        if let Some(controller) = &mut self.state.controller {
            return controller.resume(self.cx.now, &mut self.cx.ops);
        }
        let (Some(member), Some(quorum)) = (&self.state.member, &mut self.state.quorum) else {
            return;
        };

        let image = Arc::new(member.observer.image().clone());
        let next_offset = quorum.log().map_or(0, |log| log.quorum().log().end().offset);
        let seed = self.cx.random.u64();
        let previous_leader = quorum.previous_leader.take();
        // A leader that was only slow keeps its whole session.
        let vanished =
            if self.cx.now.mono < quorum.suspected_until { None } else { previous_leader };
        let mut controller =
            Controller::leading(&self.cx.setup, seed, image, self.cx.now, vanished);
        controller.set_next_offset(next_offset);
        let bootstrap_records = self.state.bootstrap_records.clone();
        controller.activate(self.cx.now, &mut self.cx.ops, bootstrap_records);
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
        for action in controller.resign() {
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
            self.redial_controller();
        }
    }

    /// Appends the controller's batch to the Raft log. `expected` is the base offset with which the
    /// controller has planned it.
    pub(super) fn append_to_quorum(&mut self, batch: &ValidatedBatch, expected: i64) {
        let Some(quorum) = &mut self.state.quorum else { return };
        let epoch = quorum.leads.map_or(-1, |(epoch, _)| epoch);
        let Some(log) = quorum.log() else { return };

        match log.append(self.cx.now, &mut self.cx.ops, epoch, batch) {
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

    /// Reports to Raft that a node is late as a follower. If it leads the quorum and a majority of the
    /// voters finds it late, they elect another without waiting for the fetch timeout.
    pub(crate) fn suspect_voter(&mut self, id: BrokerId) {
        let timeout = setting!("controller.quorum.fetch.timeout.ms");
        let is_chosen = self.cx.setup.statics.differs_from_default(timeout.name());
        let Some(quorum) = &mut self.state.quorum else { return };
        let Some(log) = quorum.log() else { return };

        if !is_chosen && log.suspect(self.cx.now, &mut self.cx.ops, id) {
            quorum.suspected_until = self.cx.now.mono.plus_ms(SUSPECTED_MS);
            self.settle_quorum();
        }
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
        let applied = member.applied;
        let is_publishing = member.is_publishing();
        let Some(controller) = &mut self.state.controller else { return false };
        let is_applied = |offset| offset <= applied || !is_publishing;
        if !controller.awaited_offset().is_some_and(is_applied) {
            return false;
        }

        controller.on_applied(self.cx.now, &mut self.cx.ops);
        self.execute_actions();
        true
    }

    fn maybe_write_quorum_snapshot(&mut self) {
        let (Some(member), Some(quorum)) = (&self.state.member, &mut self.state.quorum) else {
            return;
        };
        if quorum.bytes_since_snapshot < self.cx.setup.storage.metadata_snapshot_bytes {
            return;
        }

        let end = member.observer.replayed();
        // No snapshot is possible during a metadata transaction.
        let Some(bytes) = snapshot::write(member.observer.image(), self.cx.now.wall) else {
            return;
        };

        quorum.bytes_since_snapshot = 0;
        if let Some(log) = quorum.log() {
            log.write_snapshot(&mut self.cx.ops, end, bytes);
        }
    }

    /// Passes a node's request to Raft. The response goes to the shard that received the request.
    pub(super) fn on_node_request(&mut self, ticket: Ticket, request: Request) {
        if !self.state.probes.is_checking()
            && let Some(log) = self.state.quorum.as_deref_mut().and_then(QuorumNode::log)
        {
            log.on_request(self.cx.now, &mut self.cx.ops, ticket.pack(), request);
            self.settle_quorum();
        } else {
            refuse_node(self.cx, ticket, Fault::BrokerNotAvailable);
        }
    }

    /// Sends a Raft request to the voter `to`, or without one to the bootstrap server at `address`.
    fn request_from_node(
        &mut self,
        call: u64,
        to: Option<BrokerId>,
        address: Address,
        request: Request,
    ) {
        let Some(quorum) = &mut self.state.quorum else { return };
        let is_at_address =
            |(host, port): &(String, u16)| *host == address.host && *port == address.port;
        let channel = match to {
            Some(voter) => Channel::Voter(voter),
            None => Channel::Server(quorum.servers.iter().position(is_at_address).unwrap_or(0)),
        };

        let requested = PendingRequest { call, address, request: Some(request) };
        let replaces_request = quorum.requested.insert(channel, requested).is_some();
        // `release_quorum` sends the request once no duplicate of this node has been found.
        if self.state.probes.is_checking() {
            return;
        }

        if replaces_request && !self.is_worth_keeping(channel) {
            self.network.close_channel(self.cx, channel);
        }
        self.network.open_channel(self.cx, channel);
        self.send_requested(channel);
    }

    /// Whether a channel on which Raft has abandoned a request may still work.
    fn is_worth_keeping(&mut self, channel: Channel) -> bool {
        let route = self.route_of(channel);
        let peers = self.network.peers();
        let silent_since = peers.silent_since(channel);

        route.is_some_and(|route| peers.uses_route(channel, &route))
            && silent_since.is_none_or(|since| since.plus_ms(ABANDONED_MS) > self.cx.now.mono)
    }

    /// Returns the address of the quorum node on a channel.
    pub(super) fn quorum_address(&self, channel: Channel) -> Option<(String, u16)> {
        let address = &self.state.quorum.as_ref()?.requested.get(&channel)?.address;
        Some((address.host.clone(), address.port))
    }

    /// Sends a channel's pending request if the channel is ready and idle.
    pub(super) fn send_requested(&mut self, channel: Channel) {
        if !self.network.peers().is_ready(channel) || !self.network.peers().is_idle(channel) {
            return;
        }

        let cluster_id = Arc::clone(&self.cx.cluster_id);
        let requested =
            self.state.quorum.as_mut().and_then(|quorum| quorum.requested.get_mut(&channel));
        let Some(requested) = requested else { return };
        let Some(request) = requested.request.take() else { return };
        let call = requested.call;

        let is_pre_vote = matches!(request, Request::Vote { kind: VoteKind::Pre, .. });
        let knows_pre_votes =
            self.network.version_for::<VoteRequest>(channel) >= Some(PRE_VOTE_FROM);
        let listener = self.cx.setup.quorum_listener();
        let is_sent = match requests::write(&cluster_id, listener, request) {
            _ if is_pre_vote && !knows_pre_votes => false,
            Message::Vote(request) => {
                self.network.call(self.cx, channel, &request, call, TIMEOUT_MS)
            }
            Message::BeginQuorumEpoch(request) => {
                self.network.call(self.cx, channel, &request, call, TIMEOUT_MS)
            }
            Message::EndQuorumEpoch(request) => {
                self.network.call(self.cx, channel, &request, call, TIMEOUT_MS)
            }
            Message::Fetch(request) => {
                self.network.call(self.cx, channel, &request, call, TIMEOUT_MS)
            }
            Message::FetchSnapshot(request) => {
                self.network.call(self.cx, channel, &request, call, TIMEOUT_MS)
            }
            Message::AddRaftVoter(request) => {
                self.network.call(self.cx, channel, &request, call, TIMEOUT_MS)
            }
            Message::RemoveRaftVoter(request) => {
                self.network.call(self.cx, channel, &request, call, TIMEOUT_MS)
            }
            Message::UpdateRaftVoter(request) => {
                self.network.call(self.cx, channel, &request, call, TIMEOUT_MS)
            }
            Message::ApiVersions(request) => {
                self.network.call(self.cx, channel, &request, call, TIMEOUT_MS)
            }
        };

        if !is_sent {
            // The peer is too old to support the request.
            let fault = Some(Fault::UnsupportedVersion);
            let status = ResponseStatus { fault, epoch: -1, leader: None, address: None };
            self.deliver_response(channel, call, status, ResponseBody::Nothing);
        }
    }

    /// Keeps Raft from timing out while a response arrives.
    pub(crate) fn on_node_progress(&mut self, channel: Channel) {
        let Some(quorum) = &mut self.state.quorum else { return };
        let call = quorum.requested.get(&channel).map(|requested| requested.call);
        if let (Some(call), Some(log)) = (call, quorum.log()) {
            log.on_progress(self.cx.now, call);
        }
    }

    pub(super) fn on_node_response(
        &mut self,
        channel: Channel,
        sent: InFlightRequest,
        frame: &Bytes,
    ) {
        match responses::read(frame, sent.key, sent.version) {
            Ok((status, body)) => self.deliver_response(channel, sent.number, status, body),
            Err(_) => self.network.reset_channel(self.cx, channel),
        }
    }

    fn deliver_response(
        &mut self,
        channel: Channel,
        call: u64,
        status: ResponseStatus,
        body: ResponseBody,
    ) {
        let Some(quorum) = &mut self.state.quorum else { return };
        if quorum.requested.get(&channel).is_some_and(|requested| requested.call != call) {
            // The response belongs to an abandoned request, for which the next one has waited.
            return self.send_requested(channel);
        }

        quorum.requested.remove(&channel);
        if let Some(log) = quorum.log() {
            log.on_response(self.cx.now, &mut self.cx.ops, call, status, body);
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
    let joins = setup.controller_role().is_none()
        || view.flag(setting!("controller.quorum.auto.join.enable"));
    Config {
        joining: if joins { Joining::Automatic } else { Joining::Manual },
        election_timeout_ms: time(setting!("controller.quorum.election.timeout.ms")),
        election_backoff_ms_max: time(setting!("controller.quorum.election.backoff.max.ms")),
        fetch_timeout_ms: time(setting!("controller.quorum.fetch.timeout.ms")),
        request_timeout_ms: time(setting!("controller.quorum.request.timeout.ms")),
        retry_backoff_ms: time(setting!("controller.quorum.retry.backoff.ms")),
        introduction_ms: INTRODUCTION_MS,
        awaits_metadata: setup.discovery.awaits_metadata,
        ..Config::new(own)
    }
}

/// Returns this node's voter record. Its first endpoint is the quorum listener.
fn own_voter(setup: &Setup, directory_id: Uuid) -> Option<Voter> {
    let first = setup.quorum_endpoint()?;
    let mut endpoints = vec![first];
    if setup.controller_role().is_some() {
        endpoints.extend(setup.controller_endpoints.iter().filter(|endpoint| *endpoint != first));
    }

    Some(Voter {
        id: BrokerId(setup.node_id),
        directory_id,
        endpoints: endpoints
            .iter()
            .map(|endpoint| (endpoint.name.clone(), endpoint.host.clone(), endpoint.port))
            .collect(),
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

fn respond_to_node(cx: &mut Context, ticket: Ticket, response: QuorumResponse) {
    let response = MetadataLogResponse::of(MetadataLogPayload::QuorumResponse(Box::new(response)));
    cx.send(ticket.origin, MetadataReply::Log(ticket, response));
}

pub(super) fn refuse_node(cx: &mut Context, ticket: Ticket, fault: Fault) {
    let status = ResponseStatus { fault: Some(fault), epoch: -1, leader: None, address: None };
    let response = QuorumResponse { status, response: Response::Nothing, content: <_>::default() };
    respond_to_node(cx, ticket, response);
}
