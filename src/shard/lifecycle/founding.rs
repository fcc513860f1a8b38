//! Keeps a node from running a second cluster at the address of a member of an existing one.
//!
//! The members of a cluster redial each other's addresses ten times a second (`cluster/probes.rs`). A node with
//! an empty disk therefore listens for `millrace.discovery.ms` before it creates a cluster. If a member calls,
//! the process ends and reports where the cluster is; `main` records that and joins.
//!
//! If all nodes have the same `--join` list, the first of them also waits until each of the others has called
//! with an empty disk. A member that is merely down never does that.

use std::collections::BTreeSet;
use std::sync::Arc;

use millrace_net::ApiKey;
use millrace_net::messages::api_versions::{ApiVersionsRequest, Caller};
use millrace_replication::Image;

use super::super::{Due, Request, Shard, Turn};
use super::LifecycleMessage;
use crate::config::membership::host_and_port;
use crate::shard::cluster::Control;
use crate::shard::message_batch::Message;

/// How far the creation of a cluster is (shard 0 only).
#[derive(Debug, Default)]
pub(super) enum Founding {
    /// This process has not found an empty disk.
    #[default]
    No,
    /// The node listens for other nodes.
    Waiting {
        /// The addresses of the nodes that have called with an empty disk.
        empty: BTreeSet<String>,
        has_listened: bool,
    },
    /// This process has created the cluster.
    Done,
}

impl Shard {
    /// Starts the wait before a cluster is created. Returns false if the start may continue.
    pub(super) fn wait_before_founding(&mut self, turn: &Turn) -> bool {
        let discovery = &self.setup.discovery;
        let (wait_ms, peers) = (discovery.wait_ms, discovery.founding_peers);
        if !matches!(self.lifecycle.founding, Founding::No) || wait_ms == 0 && peers == 0 {
            return false;
        }
        self.lifecycle.founding = Founding::Waiting { empty: BTreeSet::new(), has_listened: false };
        self.deadlines.add(turn.now.mono.plus_ms(wait_ms), Due::Founding);
        if peers > 0 {
            self.note(format!(
                "this node creates the cluster when the other {peers} nodes of --join have started with empty \
                 data directories; if the cluster exists, this node joins it as soon as a member is up"
            ));
        }
        let (image, cluster_id) = (Arc::new(Image::empty()), self.cluster_id());
        self.send_all(|| Message::Lifecycle(LifecycleMessage::Known(Arc::clone(&image))));
        self.send_all(|| {
            Message::Lifecycle(LifecycleMessage::Control(Control::Own, Arc::clone(&cluster_id)))
        });
        true
    }

    pub(in crate::shard) fn on_founding_due(&mut self, turn: &mut Turn) {
        if let Founding::Waiting { has_listened, .. } = &mut self.lifecycle.founding {
            *has_listened = true;
        }
        self.maybe_found(turn);
    }

    fn maybe_found(&mut self, turn: &mut Turn) {
        if let Founding::Waiting { empty, has_listened: true } = &self.lifecycle.founding
            && empty.len() >= self.setup.discovery.founding_peers
            && !self.is_stopping()
        {
            self.lifecycle.founding = Founding::Done;
            self.open_metadata(turn);
        }
    }

    /// Shard 0: another node has probed this one, which is in no quorum.
    pub(in crate::shard) fn on_probed_while_alone(&mut self, turn: &mut Turn, caller: &Caller) {
        let address = host_and_port(&caller.host, caller.port);
        if caller.cluster_id.is_empty() {
            let peers = self.setup.discovery.founding_peers;
            if let Founding::Waiting { empty, .. } = &mut self.lifecycle.founding
                && empty.len() < peers
                && empty.insert(address.clone())
            {
                self.note(format!(
                    "the node at {address} has started with an empty data directory"
                ));
            }
            return self.maybe_found(turn);
        }
        let is_same_cluster = *caller.cluster_id == *self.cluster_id();
        let is_stale = is_same_cluster && caller.has_voters;
        let is_conflict = match self.lifecycle.founding {
            Founding::Waiting { .. } => true,
            Founding::Done => !is_same_cluster || is_stale,
            Founding::No => is_stale && self.setup.discovery.wait_ms > 0,
        };
        if is_conflict && caller.expected_id >= 0 && self.setup.membership.is_none() {
            let (id, cluster) = (caller.expected_id, &caller.cluster_id);
            let reason = format!(
                "the node at {address} knows this address as node {id} of cluster {cluster}"
            );
            self.counters.found_cluster.publish(Arc::new(Some(address)));
            self.send_all(|| Message::Lifecycle(LifecycleMessage::Exit));
            self.fail_start(reason);
        }
    }

    /// Whether a request is served before a node that is alone is ready: only the greeting and the login of other
    /// nodes are. Clients must not see the features and users of a cluster that does not exist yet.
    pub(in crate::shard) fn is_for_founding(&self, request: &Request) -> bool {
        // A node that has no id yet calls with the command-line client.
        let awaits_peers = self.setup.discovery.founding_peers > 0;
        let is_node = |name: &str| name == "millrace" || awaits_peers && name == "millrace-cli";
        if request.to.api == ApiKey::ApiVersions {
            let body = request.decode::<ApiVersionsRequest>();
            return body.is_ok_and(|it| is_node(&it.client_software_name));
        }
        let software = self.clients.get(request.to.client).and_then(|it| it.software.as_ref());
        [ApiKey::SaslHandshake, ApiKey::SaslAuthenticate].contains(&request.to.api)
            && software.is_some_and(|(name, _)| is_node(name))
    }
}
