//! Distinguishes a node that has moved to a new address from a copy whose original still runs.
//!
//! Both have the same disk and the same settings, so only the old addresses can show the difference.
//! Startup probes them at two points:
//!
//! - **Before the first Raft request,** if neither the node's address nor any configured one is in
//!   its metadata. A node id that responds at an old and at a new address proves a copy.
//! - **Before the logs are opened,** if the node is a controller that has obtained its metadata
//!   without the old addresses, as a single node or a static voter does.
//!
//! A copy stays idle instead of exiting. A supervisor would restart it until an attempt coincided
//! with a restart of the original, whose place it would then take.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use millrace_collections::CollectTree as _;
use millrace_config::{View, drill};
use millrace_logging::target;
use millrace_net::messages::api_versions::{ApiVersionsRequest, Responder};
use millrace_replication::{BrokerId, Image};
use millrace_text::host_and_port;
use millrace_wire::Uuid;
use tracing::error;

use crate::metadata::identity::{own_route, route_to};
use crate::metadata::{MetadataEvent, MetadataMut};
use crate::network::{Channel, PeerEvent, Route, can_dial};

/// The channel to this node's previous address. The standing probes are numbered from 1.
pub(super) const PREVIOUS_ADDRESS: Channel = Channel::Probe(0);

/// What startup knows about a change of this node's address (shard 0 only).
#[derive(Debug, Default)]
pub(super) struct Relocation {
    /// The brokers' addresses in the metadata with which the node has started.
    stored: BTreeMap<BrokerId, Route>,
    check: Check,
}

/// The check of this node's previous address.
#[derive(Debug, Default)]
enum Check {
    #[default]
    NotStarted,
    /// The address is being probed, after which the event continues startup.
    Probing(Route, MetadataEvent),
    Passed,
    /// The original runs, so this process does nothing more.
    Failed,
}

impl Relocation {
    pub(super) fn record_addresses(&mut self, stored: &Image, listener: &str) {
        self.stored = stored
            .brokers()
            .filter_map(|broker| Some((broker.id, route_to(broker.endpoint(listener)?))))
            .collect_tree();
    }

    pub(super) const fn is_copy(&self) -> bool {
        matches!(self.check, Check::Failed)
    }
}

impl MetadataMut<'_> {
    /// Returns the addresses in a starting node's metadata, if they include neither its own nor a
    /// configured one. Otherwise the set is empty.
    pub(super) fn abandoned_routes(&self) -> BTreeSet<Route> {
        if !self.state.probes.is_checking() {
            return BTreeSet::new();
        }
        let Some(log) = self.state.quorum_log() else { return BTreeSet::new() };
        let setup = &self.cx.setup;

        // The voter set is current, while the brokers may come from an older snapshot.
        let mut recorded = self.state.relocation.stored.clone();
        for voter in &log.quorum().voters().all {
            let endpoint =
                voter.endpoints.iter().find(|(name, ..)| name == setup.quorum_listener());
            if let Some((listener, host, port)) = endpoint.cloned() {
                recorded.insert(voter.id, Route { listener, host, port });
            }
        }

        let mut current = self.configured_routes().chain(own_route(self.cx));
        let recorded: BTreeSet<_> = recorded.into_values().collect_tree();
        if current.any(|route| recorded.contains(&route)) { BTreeSet::new() } else { recorded }
    }

    /// Returns whether startup must wait for a probe of this node's previous address. If no original
    /// runs there, [`MetadataEvent::CaughtUp`] then repeats the arguments.
    pub(crate) fn check_previous_address(
        &mut self,
        image: &Arc<Image>,
        deleted_topics: &BTreeSet<Uuid>,
    ) -> bool {
        match self.state.relocation.check {
            Check::NotStarted => {}
            Check::Passed => return false,
            Check::Probing(..) | Check::Failed => return true,
        }
        let Some(route) = self.previous_route(image) else { return false };

        let image = Arc::clone(image);
        let event = MetadataEvent::CaughtUp { image, deleted_topics: deleted_topics.clone() };
        self.state.relocation.check = Check::Probing(route, event);
        self.network.open_channel(self.cx, PREVIOUS_ADDRESS);
        true
    }

    /// Returns the address at which this controller last registered, if it has left that address
    /// and an original there could be harmed.
    fn previous_route(&self, image: &Image) -> Option<Route> {
        let setup = &self.cx.setup;
        let id = BrokerId(setup.node_id);
        let voters = self.state.quorum_log().map_or(0, |log| log.quorum().voters().all.len());
        let is_unchecked =
            setup.controller_role().is_some() || (self.state.has_controller() && voters <= 1);
        let can_harm = setup.tier.is_some() || image.brokers().any(|broker| broker.id != id);
        if !is_unchecked || !can_harm || drill::is_enabled(&View::of(&setup.statics)) {
            return None;
        }

        let own = own_route(self.cx)?;
        let as_controller = image.controllers().filter(|controller| controller.id == id);
        let endpoint = as_controller
            .flat_map(|controller| &controller.endpoints)
            .find(|endpoint| endpoint.name == own.listener)
            .or_else(|| image.broker(id)?.endpoint(&own.listener))?;
        let previous = route_to(endpoint);
        (previous != own && can_dial(self.cx, &own.listener)).then_some(previous)
    }

    /// Handles an event of [`PREVIOUS_ADDRESS`], which gets a single attempt.
    pub(super) fn on_previous_address_event(&mut self, event: PeerEvent) {
        let Check::Probing(route, _) = &self.state.relocation.check else { return };
        let response = match event {
            PeerEvent::NeedsRoute => {
                return self.network.dial(self.cx, PREVIOUS_ADDRESS, Some(route.clone()), None);
            }
            PeerEvent::Ready => return self.identify(PREVIOUS_ADDRESS, -1),
            PeerEvent::Response(sent, frame) => sent.response::<ApiVersionsRequest>(&frame),
            PeerEvent::Lost => None,
        };
        self.network.close_channel(self.cx, PREVIOUS_ADDRESS);

        let check = std::mem::replace(&mut self.state.relocation.check, Check::Passed);
        if let Some(responder) = response.map(|response| response.responder)
            && self.is_peer(&responder)
            && responder.node_id == self.cx.setup.node_id
        {
            self.stay_idle(&responder);
        } else if let Check::Probing(_, event) = check {
            self.state.events.push_back(event);
        }
    }

    /// Ends this copy's startup. It still responds to probes, by which other copies recognize
    /// themselves even if their own originals are down.
    pub(super) fn stay_idle(&mut self, original: &Responder) {
        let reason = format!(
            "this node is a copy and stays idle, because node {} of its cluster still runs at {}. \
             For a restore drill, set millrace.drill.nodes to the addresses of the copies. To \
             replace the original, stop it and restart this node",
            original.node_id,
            host_and_port(&original.host, original.port)
        );
        error!(target: target::CLUSTER, "{reason}");
        self.cx.counters.idle_reason.get_or_init(|| reason);

        self.state.relocation.check = Check::Failed;
        self.network.close_channel(self.cx, PREVIOUS_ADDRESS);
        self.stop_probes();
    }
}
