//! Decides which connections may read the metadata log and call the controller APIs.
//!
//! The metadata log holds SCRAM credentials and secret settings, and the controller APIs change the membership
//! of the cluster, so these checks apply with and without an authorizer. `docs/ACCESS.md` states the rules.

use millrace_authorizer::{CLUSTER_NAME, Operation, ResourceKind};
use millrace_io::Mono;
use millrace_io::slab::Key;
use millrace_net::ApiKey;
use millrace_replication::control::read_kraft_voters;
use millrace_replication::{Principal, SecurityProtocol};
use millrace_tls::{Certificate, ClientAuth};

use crate::config::{View, topic_config};
use crate::setup::BoundListener;
use crate::shard::Shard;
use crate::shard::audit::Audited;
use crate::shard::client::Client;

/// The setting that lists the principals of nodes that do not share this node's identity.
const NODE_PRINCIPALS: &str = "millrace.node.principals";

/// Whether a connection is treated as one from another node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::shard) enum NodeAccess {
    /// The connection may call the controller APIs, subject to the authorizer.
    Granted,
    /// The listener serves nodes, but the SASL login has not completed.
    LoginPending,
    /// The listener serves nodes, but the principal is not that of a node.
    WrongPrincipal,
    /// The listener does not serve nodes.
    WrongListener,
}

impl Shard {
    /// Classifies a connection by its listener and its principal.
    pub(in crate::shard) fn node_access(&self, key: Key) -> NodeAccess {
        let Some((client, listener)) = self.clients.get(key).zip(self.listener_of(key)) else {
            return NodeAccess::WrongListener;
        };
        if self.setup.controller_role().is_some() {
            let is_granted = self.is_at_controller(key);
            return if is_granted { NodeAccess::Granted } else { NodeAccess::WrongListener };
        }
        if !self.is_node_listener(&listener.name) {
            return NodeAccess::WrongListener;
        }
        let is_node = match listener.security.protocol {
            SecurityProtocol::Plaintext => true,
            SecurityProtocol::Ssl => {
                self.is_node_certificate(client, listener) || self.is_declared_node(key, client)
            }
            SecurityProtocol::SaslPlaintext | SecurityProtocol::SaslSsl => {
                let Some(login) = client.login.as_ref().filter(|login| login.is_in()) else {
                    return NodeAccess::LoginPending;
                };
                // Without an authorizer, any user can create a delegation token for any owner.
                !login.is_by_token
                    && (self.is_node_user(&client.principal) || self.is_declared_node(key, client))
            }
        };
        if is_node { NodeAccess::Granted } else { NodeAccess::WrongPrincipal }
    }

    /// Returns whether the connection may make a request that is reserved for nodes, and logs a refusal.
    pub(crate) fn admit_node_request(&mut self, now: Mono, key: Key, api: ApiKey) -> bool {
        let advice = match self.node_access(key) {
            NodeAccess::Granted => return true,
            NodeAccess::WrongListener => {
                format!("nodes must connect to listener {}", self.setup.quorum_listener())
            }
            NodeAccess::LoginPending | NodeAccess::WrongPrincipal => {
                format!("if this principal belongs to a node, add it to {NODE_PRINCIPALS}")
            }
        };
        if let Some((client, listener)) = self.clients.get(key).zip(self.listener_of(key)) {
            let line = format!(
                "{} from {} is denied access to the metadata log and the controller APIs on listener {} \
                 ({api:?}); {advice}",
                client.principal,
                client.peer.ip(),
                listener.name
            );
            self.audit(now, Audited::Refusal, line);
        }
        false
    }

    /// The inter-broker listener serves nodes. While a cluster changes that listener one node at a time, so
    /// does the listener that any voter has recorded as its first endpoint.
    fn is_node_listener(&self, name: &str) -> bool {
        name == self.setup.inter_broker || {
            let voters = self.image.quorum().voters.as_ref();
            let voters = voters.and_then(|value| read_kraft_voters(value).ok()).unwrap_or_default();
            voters.iter().filter_map(|voter| voter.endpoints.first()).any(|(it, ..)| it == name)
        }
    }

    /// Whether this node logs in to other nodes as `principal`.
    fn is_node_user(&self, principal: &Principal) -> bool {
        let login = self.setup.to_brokers.as_ref().ok().and_then(|it| it.login.as_ref());
        login.is_some_and(|login| Principal::user(&login.user) == *principal)
    }

    /// Whether the operator has declared the principal a node, by the setting or through the authorizer.
    /// `allow.everyone.if.no.acl.found` declares nothing.
    fn is_declared_node(&self, key: Key, client: &Client) -> bool {
        let listed = self.setup.statics.get(NODE_PRINCIPALS).unwrap_or_default();
        let cluster = (ResourceKind::Cluster, CLUSTER_NAME);
        listed.split(';').any(|it| it.trim() == client.principal.as_str())
            || self.with_requester(key, false, |authorization, requester| {
                authorization.allows_explicitly(requester, Operation::ClusterAction, cluster)
            })
    }

    /// Whether a TLS listener without SASL accepts the peer as a node.
    fn is_node_certificate(&self, client: &Client, listener: &BoundListener) -> bool {
        let session = client.channel.as_ref().and_then(|channel| channel.session());
        let Some(shown) = session.and_then(|session| session.peer_certificates().first()) else {
            let view = topic_config::view(&self.setup, &self.image);
            let auth = view.at_listener(&listener.name, "ssl.client.auth");
            let auth = auth.and_then(|it| ClientAuth::from_name(it.trim())).unwrap_or_default();
            return auth == ClientAuth::None;
        };
        let secured = self.setup.secured.get(usize::from(client.listener)).and_then(Option::as_ref);
        self.has_dedicated_node_listener()
            || secured.and_then(|it| it.own_principal()).is_some_and(|it| it == client.principal)
            || Certificate::read(shown).is_ok_and(|it| self.names_other_node(&it, &listener.name))
    }

    /// Whether the operator has named an inter-broker listener and clients have another one.
    fn has_dedicated_node_listener(&self) -> bool {
        View::of(&self.setup.statics).text_not_empty("inter.broker.listener.name").is_some()
            && self.setup.listeners.iter().any(|it| it.name != self.setup.inter_broker)
    }

    /// Whether the certificate is issued for the host of a registered broker on another machine. This node
    /// would accept such a certificate from that broker on an outgoing connection as well.
    fn names_other_node(&self, certificate: &Certificate, listener: &str) -> bool {
        let own = self.setup.endpoints.iter().find(|it| it.name == listener).map(|it| &it.host);
        let hosts = self.image.brokers().filter_map(|it| Some(&it.endpoint(listener)?.host));
        hosts.filter(|host| Some(*host) != own).any(|host| {
            let names = certificate.alternative_names.iter().filter_map(|it| it.split_once(':'));
            let mut names = names.map(|(_, name)| name).chain(certificate.common_name.as_deref());
            names.any(|name| name.eq_ignore_ascii_case(host))
        })
    }
}
