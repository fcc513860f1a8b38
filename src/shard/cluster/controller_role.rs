//! A controller in Kafka's way: it has listeners of its own, is configured or formatted as a voter, registers
//! with the active one, and need be no broker. Source: KIP-631, KIP-853, KIP-919.

use millrace_io::slab::Key;
use millrace_io::ticket::Ticket;
use millrace_net::ApiKey;
use millrace_net::api_versions::{Advertised, Listeners};
use millrace_net::messages::controller_registration::{
    ControllerRegistrationRequest, Feature, Listener,
};
use millrace_quorum::Voters;
use millrace_replication::control::Voter;
use millrace_replication::controller::{
    CONTROLLERS_SINCE, METADATA_VERSION, Refusal, RefusalKind, supported_features,
};
use millrace_wire::Uuid;

use super::channels::Channel;
use super::lifecycle::TIMEOUT_MS;
use super::quorum::QuorumNode;
use crate::controller::{AdminRequest, AdminResponse, ControllerAction};
use crate::setup::Setup;
use crate::shard::authorization::NodeAccess;
use crate::shard::{Shard, Turn};

impl Shard {
    /// Whether a connection came in at a listener for controllers.
    pub(crate) fn is_at_controller(&self, client: Key) -> bool {
        self.setup.controller_role().is_some_and(|role| {
            self.listener_of(client).is_some_and(|it| role.listeners.contains(&it.name))
        })
    }

    /// Whether this node serves an API on the listener of a connection, given that the peer may call it.
    pub(in crate::shard) fn is_served(&self, client: Key, api: Advertised) -> bool {
        match api.listeners {
            Listeners::All => true,
            Listeners::Broker => !self.is_at_controller(client),
            Listeners::Controller => {
                api.key != ApiKey::ControllerRegistration || self.setup.controller_role().is_some()
            }
        }
    }

    /// Whether ApiVersions lists an API. A node asks for the list before its SASL login.
    pub(crate) fn is_offered(&self, client: Key, api: Advertised) -> bool {
        self.is_served(client, api)
            && (api.listeners != Listeners::Controller
                || matches!(
                    self.node_access(client),
                    NodeAccess::Granted | NodeAccess::LoginPending
                ))
    }

    /// Tells the active controller of this one, once in a process. True if it is told now.
    pub(super) fn maybe_register_controller(&mut self, turn: &mut Turn) -> bool {
        let Some(member) = &self.member else { return false };
        if self.setup.controller_role().is_none()
            || member.is_controller_registered
            || member.observer.image().feature_level(METADATA_VERSION) < CONTROLLERS_SINCE
        {
            return false;
        }
        let listeners = self.setup.controller_endpoints.iter().map(|endpoint| Listener {
            name: endpoint.name.clone(),
            host: endpoint.host.clone(),
            port: endpoint.port,
            security_protocol: endpoint.security_protocol,
        });
        let features = supported_features().into_iter().map(|feature| Feature {
            name: feature.name,
            min_supported_version: feature.min_supported_version,
            max_supported_version: feature.max_supported_version,
        });
        let request = ControllerRegistrationRequest {
            controller_id: self.setup.node_id,
            incarnation_id: member.incarnation,
            zk_migration_ready: false,
            listeners: listeners.collect(),
            features: features.collect(),
        };
        self.call(turn, Channel::Controller, &request, (0, TIMEOUT_MS))
    }

    /// Moves the voters into the log if `request` raises `kraft.version`: that level is the quorum's own. False if
    /// it cannot be; then the asker is told so.
    pub(in crate::shard) fn maybe_raise_kraft_version(
        &mut self,
        turn: &mut Turn,
        ticket: Ticket,
        request: &AdminRequest,
    ) -> bool {
        let log = self.quorum.as_deref_mut().and_then(QuorumNode::log);
        let Some(log) = log.filter(|log| log.quorum().voters().kraft_version == 0) else {
            return true;
        };
        if !self.controller.as_ref().is_some_and(|it| it.raises_kraft_version(request)) {
            return true;
        }
        let is_raised = log.raise_kraft_version(turn.now, turn.ops).is_ok();
        self.settle_quorum(turn);
        if !is_raised {
            let message =
                "Invalid update version 1 for feature kraft.version. Not all voters have \
                           said that they support it; start them all, and try again."
                    .to_owned();
            let refusal = Refusal { kind: RefusalKind::InvalidUpdateVersion, message };
            self.grant(
                turn,
                ControllerAction::Response(ticket, AdminResponse::UpdatedFeatures(Err(refusal)), 0),
            );
        }
        is_raised
    }
}

/// Who votes until the log says otherwise.
pub(super) fn configured_voters(setup: &Setup) -> Voters {
    let Some(role) = setup.controller_role() else {
        return Voters { kraft_version: 1, all: Vec::new() };
    };
    let all = role.voters.iter().map(|(id, (host, port))| Voter {
        id: *id,
        directory_id: Uuid::ZERO,
        endpoints: vec![(setup.quorum_listener().to_owned(), host.clone(), *port)],
        kraft_versions: (0, 0),
    });
    Voters { kraft_version: 0, all: all.collect() }
}
