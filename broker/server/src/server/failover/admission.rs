//! Decides whether this node would still admit the other nodes after a restart.

use std::net::IpAddr;

use millrace_authorizer::{
    Authorizer, AuthorizerConfig, CLUSTER_NAME, Operation, Requester, ResourceKind,
};
use millrace_config::{BrokerConfig, ListenerSecurity, PeerConfig, Statics, View};
use millrace_replication::{Image, Principal};
use millrace_sasl::{Mechanism, Secret};
use millrace_shard::settings::topic_config;
use millrace_shard::setup::Setup;
use millrace_shard::shared::failover::PeerIdentity;
use millrace_wire::SecurityProtocol;

/// Why a node would be refused.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum Refusal {
    #[error("the listener would be missing, or have another security protocol")]
    Listener,
    #[error("its SASL mechanism would not be enabled")]
    Mechanism,
    #[error("its PLAIN user would be missing, or have another password")]
    Password,
    #[error("it would lack ClusterAction; keep it in super.users")]
    Unauthorized,
    #[error("it would not count as a node; add it to millrace.node.principals")]
    NotANode,
}

/// The rules by which one configuration admits nodes.
pub(super) struct Admission<'a> {
    view: View<'a>,
    protocols: Vec<(&'a str, SecurityProtocol)>,
    authorizer: Option<Authorizer>,
    /// The listener at which only certain SASL users count as nodes.
    restricted_listener: Option<&'a str>,
    own_user: Option<Principal>,
}

/// The protocol and the PLAIN password with which a peer is admitted.
#[derive(PartialEq)]
struct Entry {
    protocol: SecurityProtocol,
    password: Option<Secret>,
}

impl<'a> Admission<'a> {
    pub(super) fn running(setup: &'a Setup, image: &'a Image) -> Self {
        let listeners = setup.listeners.iter();
        Self {
            view: topic_config::view(setup, image),
            protocols: listeners
                .map(|listener| (&*listener.name, listener.security.protocol))
                .collect(),
            authorizer: authorizer(setup.security.authorizer.as_ref(), image),
            restricted_listener: setup.manages_own_quorum().then(|| setup.quorum_listener()),
            own_user: user_of(setup.to_brokers.as_ref().ok()),
        }
    }

    /// Returns the rules after a restart with this configuration. The dynamic settings stay.
    pub(super) fn restarted(
        &self,
        config: &'a BrokerConfig,
        statics: &'a Statics,
        image: &Image,
    ) -> Self {
        let listeners = config.listeners.bound.iter();
        Self {
            view: View { statics, ..self.view },
            protocols: listeners.map(|listener| (&*listener.name, listener.protocol)).collect(),
            authorizer: authorizer(config.authorizer.as_ref(), image),
            restricted_listener: self.restricted_listener,
            own_user: user_of(config.to_brokers.as_ref().ok()),
        }
    }

    /// Fails if these rules admit the peer, and the `next` ones do not.
    pub(super) fn check_change(
        &self,
        next: &Self,
        peer: &PeerIdentity,
        host: IpAddr,
    ) -> Result<(), Refusal> {
        // The peer itself reports that it is refused now.
        let Ok(current) = self.admit(peer, host) else { return Ok(()) };

        let changed = next.admit(peer, host)?;
        if changed.protocol != current.protocol {
            return Err(Refusal::Listener);
        }
        if changed == current { Ok(()) } else { Err(Refusal::Password) }
    }

    fn admit(&self, peer: &PeerIdentity, host: IpAddr) -> Result<Entry, Refusal> {
        let PeerIdentity { listener, principal, mechanism } = peer;
        let bound = self.protocols.iter().find(|(name, _)| name == listener);
        let &(_, protocol) = bound.ok_or(Refusal::Listener)?;

        let mut password = None;
        if let Some(mechanism) = mechanism {
            let security = ListenerSecurity::resolve(&self.view, listener, protocol).ok();
            let sasl = security.and_then(|security| security.sasl).ok_or(Refusal::Listener)?;
            if !sasl.mechanisms.contains(mechanism) {
                return Err(Refusal::Mechanism);
            }
            if *mechanism == Mechanism::Plain {
                password = Some(sasl.users.get(principal.name()).ok_or(Refusal::Password)?.clone());
            }
        }

        let requester = Requester { principal, host };
        let cluster = ResourceKind::Cluster.named(CLUSTER_NAME);
        let mut is_declared = false;
        if let Some(authorizer) = &self.authorizer {
            if !authorizer.allows(requester, Operation::ClusterAction, cluster) {
                return Err(Refusal::Unauthorized);
            }
            is_declared =
                authorizer.allows_explicitly(requester, Operation::ClusterAction, cluster);
        }

        let listed = self.view.statics.get("millrace.node.principals").unwrap_or_default();
        let is_node = is_declared
            || self.own_user.as_ref() == Some(principal)
            || listed.split(';').any(|entry| entry.trim() == principal.as_str());
        if mechanism.is_some() && self.restricted_listener == Some(listener) && !is_node {
            return Err(Refusal::NotANode);
        }
        Ok(Entry { protocol, password })
    }
}

fn authorizer(config: Option<&AuthorizerConfig>, image: &Image) -> Option<Authorizer> {
    config.map(|config| Authorizer::new(config.clone(), image.acls()))
}

fn user_of(config: Option<&PeerConfig>) -> Option<Principal> {
    Some(Principal::user(&config?.login.as_ref()?.user))
}
