//! Kafka's controller role: a node that has controller listeners, is configured or formatted as a
//! voter, registers with the active controller, and need not be a broker. Source: KIP-631, KIP-853,
//! KIP-919.

use millrace_config::membership::StaticVoter;
use millrace_io::ticket::Ticket;
use millrace_net::messages::controller_registration::{
    ControllerRegistrationRequest, Feature, Listener,
};
use millrace_quorum::Voters;
use millrace_replication::control::Voter;
use millrace_replication::controller::{
    CONTROLLERS_SINCE, METADATA_VERSION, Refusal, RefusalKind, supported_features,
};
use millrace_wire::Uuid;

use crate::context::{AdminRequest, AdminResponse};
use crate::metadata::MetadataMut;
use crate::metadata::quorum::QuorumNode;
use crate::metadata::registration::TIMEOUT_MS;
use crate::network::Channel;
use crate::setup::Setup;

impl MetadataMut<'_> {
    /// Registers this controller with the active one, once. Returns true if it sent a request.
    pub(super) fn maybe_register_controller(&mut self) -> bool {
        let Some(member) = &self.state.member else { return false };
        if self.cx.setup.controller_role().is_none()
            || member.is_controller_registered
            || member.observer.image().feature_level(METADATA_VERSION) < CONTROLLERS_SINCE
        {
            return false;
        }

        let listeners = self.cx.setup.controller_endpoints.iter().map(|endpoint| Listener {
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
            controller_id: self.cx.setup.node_id,
            incarnation_id: member.incarnation,
            zk_migration_ready: false,
            listeners: listeners.collect(),
            features: features.collect(),
        };
        self.network.call(self.cx, Channel::Controller, &request, 0, TIMEOUT_MS)
    }

    /// Moves the voter set into the log if `request` raises `kraft.version`, a feature that Raft
    /// manages itself. If that fails, it responds with an error and returns false.
    pub(super) fn maybe_raise_kraft_version(
        &mut self,
        ticket: Ticket,
        request: &AdminRequest,
    ) -> bool {
        let log = self.state.quorum.as_deref_mut().and_then(QuorumNode::log);
        let Some(log) = log.filter(|log| log.quorum().voters().kraft_version == 0) else {
            return true;
        };
        if !self
            .state
            .controller
            .as_ref()
            .is_some_and(|controller| controller.raises_kraft_version(request))
        {
            return true;
        }

        let is_raised = log.raise_kraft_version(self.cx.now, &mut self.cx.ops).is_ok();
        self.settle_quorum();

        if !is_raised {
            let message =
                "Invalid update version 1 for feature kraft.version. Not all voters have \
                           said that they support it; start them all, and try again."
                    .to_owned();
            let refusal = Refusal { kind: RefusalKind::InvalidUpdateVersion, message };
            self.cx.respond_admin(ticket, AdminResponse::Refused(refusal), 0);
        }
        is_raised
    }
}

/// Returns the initial voters, which apply until the log contains a voter set.
pub(super) fn configured_voters(setup: &Setup) -> Voters {
    let Some(role) = setup.controller_role() else {
        return Voters { kraft_version: 1, all: Vec::new() };
    };
    let all = role.voters.iter().map(|StaticVoter { id, host, port }| Voter {
        id: *id,
        directory_id: Uuid::ZERO,
        endpoints: vec![(setup.quorum_listener().to_owned(), host.clone(), *port)],
        kraft_versions: (0, 0),
    });
    Voters { kraft_version: 0, all: all.collect() }
}
