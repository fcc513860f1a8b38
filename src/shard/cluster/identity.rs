//! The receiving side of a probe (`probes.rs`): what a node reports about itself, and to which callers.

use std::collections::BTreeSet;

use millrace_io::ShardId;
use millrace_io::slab::Key;
use millrace_net::messages::api_versions::{Caller, Responder};
use millrace_replication::random::Random;
use millrace_wire::Uuid;

use super::probes::Route;
use crate::shard::authorization::NodeAccess;
use crate::shard::message_batch::Message;
use crate::shard::{LifecycleMessage, ReplyTo, Shard, Turn};

/// What shard 0 knows and every shard needs to answer a probe.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Identity {
    /// Distinguishes this process from all others, also from one that runs on a copy of its disk.
    pub(super) process_id: Uuid,
    /// The id of the directory with the metadata log.
    pub(super) directory_id: Uuid,
    /// The metadata log of this node names voters.
    pub(super) has_voters: bool,
    /// This node has yet to rule out that it is a duplicate.
    pub(super) is_checking: bool,
    /// The node ids and process ids that this node's probes reach.
    pub(super) running: BTreeSet<(i32, Uuid)>,
}

impl Identity {
    /// The identity of a starting process. `seed` is the same for all its shards.
    pub(in crate::shard) fn new(seed: u64) -> Self {
        Self {
            process_id: Random::new(!seed).uuid(),
            directory_id: Uuid::ZERO,
            has_voters: false,
            is_checking: false,
            running: BTreeSet::new(),
        }
    }
}

impl Shard {
    /// Where other nodes reach this one.
    pub(super) fn own_route(&self) -> Option<Route> {
        let own = self.setup.quorum_endpoint()?;
        Some(Route { listener: own.name.clone(), host: own.host.clone(), port: own.port })
    }

    /// The reply to the `caller` field of an ApiVersions request. It is empty for clients.
    pub(crate) fn respond_to_probe(&mut self, to: &ReplyTo, caller: Caller) -> Responder {
        let is_authenticated = self.has_logged_in(to.client);
        let own = self.own_route().filter(|_| !caller.host.is_empty() && is_authenticated);
        let Some(own) = own else { return Responder::default() };
        let is_node = self.is_node_connection(to);
        let is_same_cluster = *caller.cluster_id == *self.cluster_id();
        // While the inter-broker listener changes, nodes of the cluster also call at the other listeners.
        if !is_node && !is_same_cluster {
            return Responder::default();
        }
        let is_other =
            |(id, process): &(i32, Uuid)| *id == caller.node_id && *process != caller.process_id;
        let responder = Responder {
            cluster_id: self.cluster_id().to_string(),
            node_id: self.setup.node_id,
            process_id: self.identity.process_id,
            directory_id: self.identity.directory_id,
            listener: own.listener,
            host: own.host,
            port: own.port,
            has_voters: self.identity.has_voters,
            has_duplicate: is_same_cluster && self.identity.running.iter().any(is_other),
            is_admitted: !self.identity.is_checking,
            is_starting: !self.is_serving(),
        };
        if is_node {
            self.send(ShardId(0), Message::Lifecycle(LifecycleMessage::Probed(Box::new(caller))));
        }
        responder
    }

    fn has_logged_in(&self, client: Key) -> bool {
        self.clients.get(client).is_some_and(|it| it.login.as_ref().is_none_or(|it| it.is_in()))
    }

    fn is_node_connection(&self, to: &ReplyTo) -> bool {
        self.listener_of(to.client).is_some_and(|it| it.name == self.setup.quorum_listener())
            && self.node_access(to.client) == NodeAccess::Granted
            && self.refusal_of_node(to, None).is_none()
    }

    /// Shard 0: another node has probed this one.
    pub(in crate::shard) fn on_probed(&mut self, turn: &mut Turn, caller: &Caller) {
        if !self.has_quorum() {
            self.on_probed_while_alone(turn, caller);
        } else if *caller.cluster_id == *self.cluster_id() {
            self.probe_back(turn, caller);
        }
    }
}
