//! Probes: standing connections on which a node learns which process listens at another node's
//! address.
//!
//! A probe repeats an ApiVersions request with Millrace's own tagged fields, which Apache Kafka
//! ignores. The replies give three things that the metadata log cannot give:
//!
//! - **Routes.** A node is dialed where a probe reaches the listener that it reports. The quorum
//!   therefore forms again after all addresses have changed, and while nodes disagree on
//!   `inter.broker.listener.name`.
//! - **Duplicates.** A starting node takes no part in the quorum while another process runs under
//!   its id, or if it is a copy of a running cluster (`relocation.rs`).
//! - **Discovery.** A node that starts with an empty disk is contacted at once
//!   (`lifecycle/founding.rs`).
//!
//! A node probes the configured addresses, the voters and the nodes that probe it. The active
//! controller also probes every broker.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::Bytes;
use millrace_collections::CollectTree as _;
use millrace_io::Mono;
use millrace_logging::target;
use millrace_net::messages::api_versions::{ApiVersionsRequest, Caller, Responder};
use millrace_replication::BrokerId;
use millrace_wire::Uuid;
use tracing::warn;

use crate::context::Identity;
use crate::metadata::identity::own_route;
use crate::metadata::quorum::is_joined_quorum;
use crate::metadata::{MetadataMessage, MetadataMut, Timer};
use crate::network::{Channel, InFlightRequest, Network, Route, can_dial, greeting};
use crate::setup::Setup;

/// The interval between the requests of a probe, ms.
const INTERVAL_MS: u64 = 500;
/// A process that does not reply within this time no longer counts as running, ms.
const TIMEOUT_MS: u64 = 5_000;
/// How long startup waits for silent addresses while no node has replied, ms.
const START_WAIT_MS: u64 = 3_000;
/// The same wait after another node has replied.
const START_WAIT_AFTER_REPLY_MS: u64 = 1_000;
/// How long the address of a node that probes this one stays a target, ms.
const CALLER_MS: u64 = 10_000;
/// The request number of a probe. The greeting of a channel has number 0.
const REQUEST: u64 = 1;
/// The first version of ApiVersions that has tagged fields.
const TAGGED_VERSION: i16 = 3;
/// The interval between checks of whether the metadata log is open, ms.
const LOG_POLL_MS: u64 = 10;

#[derive(Debug)]
struct Probe {
    route: Route,
    /// The node that the metadata has at this address, or -1.
    expected_id: i32,
    /// The last reply on the current connection, if a node of this cluster sent it.
    reply: Option<Responder>,
    /// Whether the probe has received a reply or has failed at least once.
    has_outcome: bool,
}

impl Probe {
    /// Whether this probe's address leads to the quorum listener that its node reports. With `--join`,
    /// another port may be a former inter-broker listener.
    fn reaches_listener(&self, setup: &Setup, reply: &Responder) -> bool {
        self.route.listener == reply.listener
            && (self.route.port == reply.port || !setup.manages_own_quorum())
    }
}

fn reported_route(reply: &Responder) -> Route {
    Route { listener: reply.listener.clone(), host: reply.host.clone(), port: reply.port }
}

/// The probes of a node (shard 0 only).
#[derive(Debug, Default)]
pub(crate) struct Probes {
    all: BTreeMap<u32, Probe>,
    last_number: u32,
    /// The nodes that probe this one, and when they did so last.
    callers: BTreeMap<i32, (Route, Mono)>,
    /// When the check for a duplicate began. `None` before it begins and after it has passed.
    checks_since: Option<Mono>,
    has_logged_duplicate: bool,
    deadline: Option<Mono>,
}

impl Probes {
    /// Whether the node has yet to rule out that another process runs under its id.
    pub(super) const fn is_checking(&self) -> bool {
        self.checks_since.is_some()
    }

    pub(super) fn target(&self, number: u32) -> Option<Route> {
        self.all.get(&number).map(|probe| probe.route.clone())
    }

    fn replies(&self) -> impl Iterator<Item = &Responder> {
        self.all.values().filter_map(|probe| probe.reply.as_ref())
    }

    /// The probes to which node `id` replies, with their replies.
    fn claims(&self, id: BrokerId) -> impl Iterator<Item = (&Probe, &Responder)> {
        let replies = self.all.values().filter_map(|probe| Some((probe, probe.reply.as_ref()?)));
        replies.filter(move |(_, reply)| reply.node_id == id.0)
    }

    /// A route on which node `id` responds, or else the one that it reports. If two processes claim
    /// the id, the one at the recorded `host` and `port` wins.
    pub(super) fn route_to(
        &self,
        setup: &Setup,
        id: BrokerId,
        host: &str,
        port: u16,
    ) -> Option<Route> {
        let is_recorded = |route: &Route| route.host == host && route.port == port;
        // Any other address comes last, because it may be a name that several nodes share.
        let (probe, reply) = self.claims(id).max_by_key(|(probe, reply)| {
            let reported = reported_route(reply);
            (is_recorded(&probe.route), is_recorded(&reported), probe.route == reported)
        })?;

        let is_direct = probe.reaches_listener(setup, reply);
        Some(if is_direct { probe.route.clone() } else { reported_route(reply) })
    }

    /// Whether a node that reports `route` already responds at its recorded address.
    fn has_recorded_route(&self, setup: &Setup, id: BrokerId, route: &Route) -> bool {
        self.claims(id).any(|(probe, reply)| {
            probe.expected_id == id.0
                && probe.reaches_listener(setup, reply)
                && reported_route(reply) == *route
        })
    }

    /// Whether node `id` responds. Unless `directory` is zero, it must have that metadata directory.
    pub(super) fn reaches(&self, network: &Network, id: BrokerId, directory: Uuid) -> bool {
        self.all.iter().any(|(number, probe)| match &probe.reply {
            Some(reply) => {
                reply.node_id == id.0 && [Uuid::ZERO, reply.directory_id].contains(&directory)
            }
            // Apache Kafka and older versions do not identify themselves.
            None => probe.expected_id == id.0 && network.peers().is_ready(Channel::Probe(*number)),
        })
    }

    /// Returns a node at one of the `abandoned` addresses that also runs elsewhere: as this process,
    /// whose id is `own_id`, or as one that a probe reaches.
    fn find_original(&self, abandoned: &BTreeSet<Route>, own_id: i32) -> Option<&Responder> {
        let is_original = |reply: &&Responder| abandoned.contains(&reported_route(reply));
        self.replies().filter(is_original).find(|original| {
            let mut copies = self.replies().filter(|reply| !is_original(reply));
            original.node_id == own_id || copies.any(|copy| copy.node_id == original.node_id)
        })
    }

    fn has_reply_at(&self, route: &Route) -> bool {
        self.all.values().any(|probe| probe.route == *route && probe.reply.is_some())
    }

    /// The id of the metadata directory of node `id`, if a probe reaches that node.
    pub(super) fn directory_of(&self, id: BrokerId) -> Option<Uuid> {
        self.replies().find(|reply| reply.node_id == id.0).map(|reply| reply.directory_id)
    }
}

impl MetadataMut<'_> {
    /// Starts probing. `checks_duplicates` holds Raft traffic until a duplicate is ruled out.
    pub(super) fn start_probes(&mut self, checks_duplicates: bool) {
        self.state.probes.checks_since = checks_duplicates.then_some(self.cx.now.mono);
        self.schedule_probes(self.cx.now.mono);
    }

    /// Closes the probes of a copy, and holds its Raft traffic for the rest of the process.
    pub(super) fn stop_probes(&mut self) {
        self.state.probes.checks_since = Some(self.cx.now.mono);
        self.state.deadlines.reset(&mut self.state.probes.deadline, None, Timer::Probes);
        self.update_probes();
        self.publish_identity();
    }

    fn schedule_probes(&mut self, deadline: Mono) {
        self.state.deadlines.reset(&mut self.state.probes.deadline, Some(deadline), Timer::Probes);
    }

    /// Brings the set of probes up to date and repeats their requests.
    pub(super) fn on_probes_due(&mut self) {
        self.state.probes.deadline = None;
        if self.cx.is_stopping() || self.state.relocation.is_copy() {
            return;
        }
        if self.state.quorum_log().is_none() {
            // The voters are not known before the metadata log is open.
            return self.schedule_probes(self.cx.now.mono.plus_ms(LOG_POLL_MS));
        }

        let now = self.cx.now.mono;
        self.state.probes.callers.retain(|_, (_, probed_at)| probed_at.plus_ms(CALLER_MS) > now);
        self.update_probes();
        for number in self.state.probes.all.keys().copied().collect::<Vec<_>>() {
            self.send_probe(number);
        }

        self.after_probe();
        self.publish_view();
        self.schedule_probes(now.plus_ms(INTERVAL_MS));
    }

    /// Closes the probes of addresses that are no longer targets, and opens those of new targets.
    fn update_probes(&mut self) {
        let mut wanted = self.probe_targets();
        let mut obsolete = Vec::new();
        self.state.probes.all.retain(|number, probe| {
            let Some(expected_id) = wanted.remove(&probe.route) else {
                obsolete.push(*number);
                return false;
            };
            probe.expected_id = expected_id;
            true
        });
        for number in obsolete {
            self.network.close_channel(self.cx, Channel::Probe(number));
        }

        for (route, expected_id) in wanted {
            self.state.probes.last_number += 1;
            let number = self.state.probes.last_number;
            let probe = Probe { route, expected_id, reply: None, has_outcome: false };
            self.state.probes.all.insert(number, probe);
            self.network.open_channel(self.cx, Channel::Probe(number));
        }
    }

    /// The addresses at which the settings say to look for the controllers.
    pub(super) fn configured_routes(&self) -> impl Iterator<Item = Route> {
        let setup = &self.cx.setup;
        let addresses = setup.membership().into_iter().flat_map(|member| &member.controllers);
        addresses.map(|(host, port)| Route {
            listener: setup.quorum_listener().to_owned(),
            host: host.clone(),
            port: *port,
        })
    }

    /// The addresses to probe, each with the id of the node that the metadata has there, or -1.
    fn probe_targets(&self) -> BTreeMap<Route, i32> {
        if self.state.relocation.is_copy() {
            return BTreeMap::new();
        }

        let own_listener = self.cx.setup.quorum_listener();
        let route = |listener: &str, host: &str, port| Route {
            listener: listener.to_owned(),
            host: host.to_owned(),
            port,
        };

        let known = self.configured_routes().chain(self.abandoned_routes());
        let probes = &self.state.probes;
        let callers = probes.callers.iter().filter(|(id, (route, _))| {
            !probes.has_recorded_route(&self.cx.setup, BrokerId(**id), route)
        });
        let callers = callers.map(|(_, (route, _))| route.clone());
        let mut targets: BTreeMap<_, _> =
            known.chain(callers).map(|target| (target, -1)).collect_tree();

        let voters = self.state.quorum_log().map_or(&[][..], |log| &log.quorum().voters().all);
        for voter in voters {
            let mut endpoints = voter.endpoints.iter();
            let same = endpoints.find(|(name, ..)| name == own_listener);
            if let Some((name, host, port)) = same.or_else(|| voter.endpoints.first()) {
                targets.insert(route(name, host, *port), voter.id.0);
            }
        }

        if self.cx.setup.controller_role().is_none() {
            // Without voters, the first node is the controller and all nodes probe each other.
            let probes_all = self.state.controller.is_some() || voters.is_empty();
            for broker in self.cx.image.brokers() {
                let is_wanted = probes_all || voters.iter().any(|voter| voter.id == broker.id);
                if is_wanted && let Some(endpoint) = broker.endpoint(own_listener) {
                    targets.insert(route(own_listener, &endpoint.host, endpoint.port), broker.id.0);
                }
            }
        }

        // The node's own address is probed only to detect a duplicate.
        let own = own_route(self.cx);
        targets.retain(|target, _| {
            (self.state.probes.is_checking() || Some(target) != own.as_ref())
                && can_dial(self.cx, &target.listener)
        });
        targets
    }

    /// Identifies this node to the target of probe `number`, if its channel is ready and idle.
    pub(super) fn send_probe(&mut self, number: u32) {
        let Some(probe) = self.state.probes.all.get(&number) else { return };

        // An empty node joins a caller that expects it. That needs a cluster that was formed with
        // --join, and a caller that cannot be a copy.
        let may_invite =
            self.cx.setup.controller_role().is_none() && self.abandoned_routes().is_empty();
        self.identify(Channel::Probe(number), if may_invite { probe.expected_id } else { -1 });
    }

    /// Sends a probe's request. `expected_id` is the node that should respond, or -1.
    pub(super) fn identify(&mut self, channel: Channel, expected_id: i32) {
        let Some(own) = own_route(self.cx) else { return };
        if !self.network.peers().is_idle(channel) {
            return;
        }

        let caller = Caller {
            cluster_id: self.cx.cluster_id.to_string(),
            node_id: self.cx.setup.node_id,
            process_id: self.state.identity.process_id,
            listener: own.listener,
            host: own.host,
            port: own.port,
            expected_id,
            has_voters: self.state.identity.has_voters,
        };
        let request = ApiVersionsRequest { caller, ..greeting() };
        if self.network.peers().is_ready(channel) {
            self.network.send_request(
                self.cx,
                channel,
                &request,
                TAGGED_VERSION,
                REQUEST,
                TIMEOUT_MS,
            );
        }
    }

    pub(super) fn on_probe_reply(&mut self, number: u32, sent: InFlightRequest, frame: &Bytes) {
        let Some(reply) = sent.response::<ApiVersionsRequest>(frame) else {
            return self.network.reset_channel(self.cx, Channel::Probe(number));
        };

        let responder = reply.responder;
        let is_peer = self.is_peer(&responder);
        if is_peer {
            self.cx.record_peer_clock(
                BrokerId(responder.node_id),
                reply.clock_ms,
                sent.uploaded_at,
            );
        }
        self.set_probe_outcome(number, is_peer.then_some(responder));
    }

    /// Whether a reply comes from another process of this cluster.
    pub(super) fn is_peer(&self, responder: &Responder) -> bool {
        responder.node_id >= 0
            && *responder.cluster_id == *self.cx.cluster_id
            && responder.process_id != self.state.identity.process_id
    }

    /// Records a probe's result. `reply` is `None` unless another process of this cluster
    /// responded.
    pub(super) fn set_probe_outcome(&mut self, number: u32, reply: Option<Responder>) {
        if let Some(probe) = self.state.probes.all.get_mut(&number) {
            probe.reply = reply;
            probe.has_outcome = true;
        }
        self.after_probe();
    }

    /// Probes a node of this cluster that has probed this one.
    pub(crate) fn probe_back(&mut self, caller: &Caller) {
        let route = Route {
            listener: caller.listener.clone(),
            host: caller.host.clone(),
            port: caller.port,
        };

        // A caller matters only as a route to a voter or, without voters, to the first node.
        let Some(voters) = self.state.quorum_log().map(|log| log.quorum().voters()) else { return };
        let is_needed = voters.all.is_empty() || voters.by_id(BrokerId(caller.node_id)).is_some();
        if is_needed && caller.node_id != self.cx.setup.node_id {
            let previous =
                self.state.probes.callers.insert(caller.node_id, (route, self.cx.now.mono));
            if previous.is_none() && !self.cx.is_stopping() {
                self.update_probes();
            }
        }
    }

    /// Publishes what the probes have found, and ends the check for a duplicate once it is decided.
    fn after_probe(&mut self) {
        self.publish_identity();
        let Some(since) = self.state.probes.checks_since else { return };
        if self.state.relocation.is_copy() {
            return;
        }

        let node_id = self.cx.setup.node_id;
        let abandoned = self.abandoned_routes();
        if let Some(original) = self.state.probes.find_original(&abandoned, node_id).cloned() {
            return self.stay_idle(&original);
        }

        let duplicate = self.state.probes.replies().find(|reply| reply.node_id == node_id);
        if let Some(duplicate) = duplicate {
            let reason = format!(
                "node {node_id} of this cluster is already running at {}:{}, and two processes must not run \
                 as one node. If this data directory is a copy, start the node on an empty directory and \
                 without node.id",
                duplicate.host, duplicate.port
            );
            return self.cx.fail_all(reason);
        }

        let witness = self
            .state
            .probes
            .replies()
            .find(|reply| reply.has_duplicate)
            .map(|reply| reply.node_id);
        if let Some(witness) = witness {
            if !std::mem::replace(&mut self.state.probes.has_logged_duplicate, true) {
                warn!(
                    target: target::CLUSTER,
                    "node {witness} is connected to another process with node.id {node_id}; this \
                     node waits until that process has stopped"
                );
            }
            return;
        }

        // The old cluster runs, so the configured nodes may be copies that are still starting.
        let probes = &self.state.probes;
        let is_silent = |route| !probes.has_reply_at(&route) && Some(route) != own_route(self.cx);
        if abandoned.iter().any(|route| probes.has_reply_at(route))
            && self.configured_routes().any(is_silent)
            && since.plus_ms(START_WAIT_MS) > self.cx.now.mono
        {
            return;
        }

        let has_reply = self.state.probes.replies().next().is_some();
        let wait_ms = if has_reply { START_WAIT_AFTER_REPLY_MS } else { START_WAIT_MS };
        let is_complete = self.state.probes.all.values().all(|probe| probe.has_outcome);
        if is_complete || since.plus_ms(wait_ms) <= self.cx.now.mono {
            self.state.probes.checks_since = None;
            self.publish_identity();
            self.release_quorum();
        }
    }

    /// Gives every shard what it needs to respond to a probe.
    fn publish_identity(&mut self) {
        let voters = self.state.quorum_log().map(|log| log.quorum().voters());
        let running: BTreeSet<_> = self
            .state
            .probes
            .replies()
            .filter(|reply| reply.is_admitted)
            .map(|reply| (reply.node_id, reply.process_id))
            .collect_tree();

        // A first node with Kafka's settings lists itself as a voter before it has a quorum. It would
        // take its disk for a stale copy if a node that has joined it reported that voter.
        let setup = &self.cx.setup;
        let has_voters = voters.is_some_and(|voters| match voters.all.len() {
            0 => false,
            1 => setup.controller_role().is_some() || is_joined_quorum(setup, &voters.all),
            _ => true,
        });

        let identity = Identity {
            process_id: self.state.identity.process_id,
            directory_id: self.state.member.as_ref().map_or(Uuid::ZERO, |member| member.directory),
            has_voters,
            is_checking: self.state.probes.is_checking(),
            running,
        };
        if identity != *self.state.identity {
            self.state.identity = Arc::new(identity);
            let identity = Arc::clone(&self.state.identity);
            self.cx.send_all(|| MetadataMessage::Identity(Arc::clone(&identity)));
        }
    }
}
