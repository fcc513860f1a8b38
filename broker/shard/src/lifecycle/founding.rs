//! Keeps a node from creating a second cluster at the address of a member of an existing one.
//!
//! The members of a cluster redial each other ten times a second (`metadata/probes.rs`). A node
//! with an empty disk therefore listens for `millrace.discovery.ms` before it creates a cluster. If
//! a member connects, the process exits and reports the cluster's address, which `main` records and
//! then joins.
//!
//! If all nodes have the same `--join` list, the first one also waits until each of the others has
//! connected with an empty disk. A member that is merely down never does that.

use std::collections::BTreeSet;
use std::sync::Arc;

use millrace_logging::target;
use millrace_net::messages::api_versions::Caller;
use millrace_replication::Image;
use millrace_text::host_and_port;
use tracing::info;

use crate::context::Control;
use crate::lifecycle::{Supervisor, Timer};
use crate::metadata::MetadataNotice;

/// The progress of creating a cluster (shard 0 only).
#[derive(Debug, Default)]
pub(super) enum Founding {
    /// This process has not found an empty disk.
    #[default]
    No,
    /// The node listens for other nodes.
    Waiting {
        /// The addresses of the nodes that have connected with an empty disk.
        empty: BTreeSet<String>,
        has_listened: bool,
    },
    /// This process has created the cluster.
    Done,
}

impl Supervisor<'_> {
    /// Starts the wait before a cluster is created. Returns false if startup may continue.
    pub(super) fn wait_before_founding(&mut self) -> bool {
        let discovery = &self.cx.setup.discovery;
        let wait_ms = discovery.wait_ms;
        let peers = discovery.founding_peers;
        if !matches!(self.lifecycle.founding, Founding::No) || (wait_ms == 0 && peers == 0) {
            return false;
        }

        self.lifecycle.founding = Founding::Waiting { empty: BTreeSet::new(), has_listened: false };
        self.lifecycle.deadlines.add(self.cx.now.mono.plus_ms(wait_ms), Timer::Founding);
        if peers > 0 {
            info!(
                target: target::CLUSTER,
                "this node creates the cluster when the other {peers} nodes of --join have \
                 started with empty data directories; if the cluster exists, this node joins it \
                 as soon as a member is up"
            );
        }

        // These notices open the listeners, so that the probes of other nodes can arrive.
        let image = Arc::new(Image::empty());
        let cluster_id = Arc::clone(&self.cx.cluster_id);
        self.cx.send_all(|| MetadataNotice::StoredImage(Arc::clone(&image)));
        self.cx.send_all(|| MetadataNotice::Control(Control::Own, Arc::clone(&cluster_id)));
        true
    }

    pub(super) fn on_founding_due(&mut self) {
        if let Founding::Waiting { has_listened, .. } = &mut self.lifecycle.founding {
            *has_listened = true;
        }
        self.maybe_create_cluster();
    }

    /// Creates the cluster once the node has listened long enough and all its peers are empty.
    fn maybe_create_cluster(&mut self) {
        if let Founding::Waiting { empty, has_listened: true } = &self.lifecycle.founding
            && empty.len() >= self.cx.setup.discovery.founding_peers
            && !self.cx.is_stopping()
        {
            self.lifecycle.founding = Founding::Done;
            self.open_metadata();
        }
    }

    /// Handles another node's probe while this node is not in a quorum. It counts a peer with an
    /// empty disk, and ends the process if the probe shows that this node must not run alone.
    fn on_probed_while_alone(&mut self, caller: &Caller) {
        let address = host_and_port(&caller.host, caller.port);
        // A caller without a cluster id has an empty disk.
        if caller.cluster_id.is_empty() {
            let peers = self.cx.setup.discovery.founding_peers;
            if let Founding::Waiting { empty, .. } = &mut self.lifecycle.founding
                && empty.len() < peers
                && empty.insert(address.clone())
            {
                info!(
                    target: target::CLUSTER,
                    "the node at {address} has started with an empty data directory"
                );
            }
            return self.maybe_create_cluster();
        }

        let is_same_cluster = *caller.cluster_id == *self.cx.cluster_id;
        // This node's own cluster has a quorum that its disk does not know, so the disk is old.
        let is_stale = is_same_cluster && caller.has_voters;
        let is_waiting = matches!(self.lifecycle.founding, Founding::Waiting { .. });
        let is_controller = self.cx.setup.controller_endpoint(&caller.listener).is_some();
        if is_waiting && is_controller && caller.has_voters {
            return self.cx.fail_all(format!(
                "this node is a member of a cluster and must not run alone: its metadata log is \
                 empty, but the controller at {address} has a quorum; list the other controllers \
                 in controller.quorum.bootstrap.servers or controller.quorum.voters"
            ));
        }

        let is_conflict = match self.lifecycle.founding {
            Founding::Waiting { .. } => true,
            Founding::Done => !is_same_cluster || is_stale,
            Founding::No => is_stale && self.cx.setup.discovery.wait_ms > 0,
        };
        let is_known_to_caller = caller.expected_id >= 0;
        if is_conflict && is_known_to_caller && self.cx.setup.membership().is_none() {
            let id = caller.expected_id;
            let cluster = &caller.cluster_id;
            let reason = format!(
                "the node at {address} knows this address as node {id} of cluster {cluster}"
            );
            self.cx.counters.discovered_cluster.publish(Arc::new(Some(address)));
            self.cx.fail_all(reason);
        }
    }

    /// Handles another node's probe on shard 0.
    pub(super) fn on_probed(&mut self, caller: &Caller) {
        if !self.metadata.has_quorum() {
            self.on_probed_while_alone(caller);
        } else if *caller.cluster_id == *self.cx.cluster_id {
            self.metadata().probe_back(caller);
        }
    }
}
