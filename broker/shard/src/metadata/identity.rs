//! The receiving side of a probe (`probes.rs`): what a node reports about itself, and to whom.

use millrace_io::ShardId;
use millrace_net::messages::api_versions::{Caller, Responder};
use millrace_replication::image::Endpoint;
use millrace_wire::Uuid;

use crate::context::Context;
use crate::metadata::{Metadata, MetadataNotice};
use crate::network::{Network, ReplyTo, Route};

impl Metadata {
    /// Returns the reply to the `caller` field of an ApiVersions request, and reports a node's
    /// probe to shard 0. The reply is empty for clients.
    pub(crate) fn respond_to_probe(
        &mut self,
        cx: &mut Context,
        network: &Network,
        to: &ReplyTo,
        caller: Caller,
    ) -> Responder {
        if caller.host.is_empty() || !network.has_logged_in(to.client) {
            return Responder::default();
        }

        // A caller at a controller listener must not be directed to the inter-broker listener.
        let controller_endpoint = match network.listener_of(cx, to.client) {
            Some(listener) if cx.setup.manages_own_quorum() => {
                cx.setup.controller_endpoint(&listener.name)
            }
            Some(_) | None => None,
        };
        let Some(own) = controller_endpoint.map(route_to).or_else(|| own_route(cx)) else {
            return Responder::default();
        };

        let mut is_node = network.is_node_connection(cx, to);
        if is_node && network.is_locked_out(cx, to.client) {
            is_node = false;
            // Such a caller may keep an empty node from creating a second cluster. Without the id
            // that it expects here, it can neither stop another node nor draw it into its cluster.
            if !cx.is_member() && caller.has_voters && !caller.cluster_id.is_empty() {
                let caller = Caller { expected_id: -1, ..caller.clone() };
                cx.send(ShardId(0), MetadataNotice::Probed(caller));
            }
        }

        let is_same_cluster = *caller.cluster_id == *cx.cluster_id;
        // While the inter-broker listener changes, nodes also connect to the other listeners.
        if !is_node && !is_same_cluster {
            return Responder::default();
        }

        let is_duplicate =
            |(id, process): &(i32, Uuid)| *id == caller.node_id && *process != caller.process_id;
        let responder = Responder {
            cluster_id: cx.cluster_id.to_string(),
            node_id: cx.setup.node_id,
            process_id: self.identity.process_id,
            directory_id: self.identity.directory_id,
            listener: own.listener,
            host: own.host,
            port: own.port,
            has_voters: self.identity.has_voters,
            has_duplicate: is_same_cluster && self.identity.running.iter().any(is_duplicate),
            is_admitted: !self.identity.is_checking,
            is_starting: !cx.is_serving(),
        };

        if is_node {
            cx.send(ShardId(0), MetadataNotice::Probed(caller));
        }
        responder
    }
}

/// Returns the address at which other nodes reach this one.
pub(super) fn own_route(cx: &Context) -> Option<Route> {
    cx.setup.quorum_endpoint().map(route_to)
}

pub(super) fn route_to(endpoint: &Endpoint) -> Route {
    Route { listener: endpoint.name.clone(), host: endpoint.host.clone(), port: endpoint.port }
}
