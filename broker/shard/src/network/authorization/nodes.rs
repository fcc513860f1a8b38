//! Decides which connections may read the metadata log and call the controller APIs.
//!
//! The metadata log holds SCRAM credentials and secret settings, and the controller APIs change the
//! membership of the cluster, so these checks apply with and without an authorizer.
//! `docs/ACCESS.md` states the rules.

use millrace_authorizer::{CLUSTER_NAME, Operation, ResourceKind};
use millrace_config::{View, setting};
use millrace_io::Mono;
use millrace_io::slab::Key;
use millrace_logging::target;
use millrace_net::api_versions::{Advertised, Listeners};
use millrace_net::{ApiKey, ErrorCode};
use millrace_replication::Principal;
use millrace_replication::control::read_kraft_voters;
use millrace_tls::{Certificate, ClientAuth};
use millrace_wire::SecurityProtocol;
use tracing::warn;

use crate::context::Context;
use crate::network::Network;
use crate::network::audit::AuditKind;
use crate::network::client::Client;
use crate::network::reply::ReplyTo;
use crate::settings::topic_config;
use crate::setup::BoundListener;

/// The setting that lists the principals of nodes that do not share this node's identity.
pub(super) const NODE_PRINCIPALS: &str = "millrace.node.principals";

/// Whether a connection is treated as one from another node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum NodeAccess {
    /// The connection may call the controller APIs, subject to the authorizer.
    Granted,
    /// The listener serves nodes, but the SASL login has not completed.
    LoginPending,
    /// The listener serves nodes, but the principal is not that of a node.
    WrongPrincipal,
    /// The listener does not serve nodes.
    WrongListener,
}

impl Network {
    /// Classifies a connection by its listener and its principal.
    fn node_access(&self, cx: &Context, key: Key) -> NodeAccess {
        let Some((client, listener)) = self.clients.get(key).zip(self.listener_of(cx, key)) else {
            return NodeAccess::WrongListener;
        };
        // A peer that is locked out is refused when its request runs, after startup has decided.
        if self.is_on_controller_listener(cx, key) {
            return NodeAccess::Granted;
        }
        // A node with the controller role serves other nodes only on its controller listeners.
        if cx.setup.controller_role().is_some() || !is_node_listener(cx, &listener.name) {
            return NodeAccess::WrongListener;
        }

        self.access_by_identity(cx, key, client, listener)
    }

    /// Returns whether the connection has a listener of nodes and the principal of a node.
    pub(crate) fn has_node_identity(&self, cx: &Context, key: Key) -> bool {
        let Some((client, listener)) = self.clients.get(key).zip(self.listener_of(cx, key)) else {
            return false;
        };
        let is_granted = self.is_on_controller_listener(cx, key)
            || is_node_listener(cx, &listener.name)
                && self.access_by_identity(cx, key, client, listener) == NodeAccess::Granted;
        is_granted
            && self.has_logged_in(key)
            && !self.is_locked_out(cx, key)
            && self.may_cluster_quietly(key, Operation::ClusterAction)
    }

    /// Classifies a connection on a listener of nodes by its principal.
    fn access_by_identity(
        &self,
        cx: &Context,
        key: Key,
        client: &Client,
        listener: &BoundListener,
    ) -> NodeAccess {
        let is_node = match listener.security.protocol {
            SecurityProtocol::Plaintext => true,
            SecurityProtocol::Ssl => {
                is_node_certificate(cx, client, listener) || self.is_declared_node(cx, key, client)
            }
            SecurityProtocol::SaslPlaintext | SecurityProtocol::SaslSsl => {
                let Some(login) = client.login.as_ref().filter(|login| login.is_authenticated())
                else {
                    return NodeAccess::LoginPending;
                };
                // Without an authorizer, any user can create a delegation token for any owner.
                login.token_id.is_none()
                    && (is_node_user(cx, &client.principal)
                        || self.is_declared_node(cx, key, client))
            }
        };
        if is_node { NodeAccess::Granted } else { NodeAccess::WrongPrincipal }
    }

    /// Returns whether the connection may make a request that is reserved for nodes. It is then
    /// marked as a node's if it has that identity. A refusal is logged.
    pub(crate) fn admit_node_request(
        &mut self,
        cx: &mut Context,
        now: Mono,
        key: Key,
        api: ApiKey,
    ) -> bool {
        let advice = match self.node_access(cx, key) {
            NodeAccess::Granted => {
                self.recognize_node(cx, key);
                return true;
            }
            NodeAccess::WrongListener => {
                format!("nodes must connect to listener {}", cx.setup.quorum_listener())
            }
            NodeAccess::LoginPending | NodeAccess::WrongPrincipal => {
                format!("if this principal belongs to a node, add it to {NODE_PRINCIPALS}")
            }
        };

        if let Some((client, listener)) = self.clients.get(key).zip(self.listener_of(cx, key))
            && let Some(omitted) = self.audit.admit(now, AuditKind::Refusal)
        {
            warn!(
                target: target::AUTHORIZER,
                listener = listener.name,
                ?api,
                omitted,
                "{} from {} is denied access to the metadata log and the controller APIs; \
                 {advice}",
                client.principal,
                client.peer.ip()
            );
        }
        false
    }

    /// Whether the operator has declared the principal a node, by the setting or through the
    /// authorizer. `allow.everyone.if.no.acl.found` declares nothing.
    fn is_declared_node(&self, cx: &Context, key: Key, client: &Client) -> bool {
        let cluster = ResourceKind::Cluster.named(CLUSTER_NAME);
        is_listed_node(cx, &client.principal)
            || self.with_requester(key, super::DENY_WITHOUT_AUTHORIZER, |authorizer, requester| {
                authorizer.allows_explicitly(requester, Operation::ClusterAction, cluster)
            })
    }

    /// Returns true if the connection arrived on a controller listener.
    pub(crate) fn is_on_controller_listener(&self, cx: &Context, client: Key) -> bool {
        !cx.setup.controller_endpoints.is_empty()
            && self
                .listener_of(cx, client)
                .is_some_and(|listener| cx.setup.controller_endpoint(&listener.name).is_some())
    }

    /// Whether this node serves an API on the listener of a connection, given that the peer may
    /// call it.
    pub(crate) fn is_served(&self, cx: &Context, client: Key, api: Advertised) -> bool {
        match api.listeners {
            Listeners::All => true,
            Listeners::Broker => !self.is_on_controller_listener(cx, client),
            Listeners::Controller => {
                api.key != ApiKey::ControllerRegistration
                    || cx.setup.controller_role().is_some()
                    || self.is_on_controller_listener(cx, client)
            }
        }
    }

    /// Returns true if ApiVersions lists an API. A node requests the list before its SASL login.
    pub(crate) fn is_offered(&self, cx: &Context, client: Key, api: Advertised) -> bool {
        self.is_served(cx, client, api)
            && (api.listeners != Listeners::Controller
                || matches!(
                    self.node_access(cx, client),
                    NodeAccess::Granted | NodeAccess::LoginPending
                ))
    }

    /// Returns the error that rejects another node's request as a whole, if any. `cluster_id` is
    /// the cluster id in the request, if it has one.
    pub(crate) fn refusal_of_node(
        &self,
        cx: &Context,
        to: &ReplyTo,
        cluster_id: Option<&str>,
    ) -> Option<ErrorCode> {
        if self.has_authorizer() && !self.may_cluster(to.client, Operation::ClusterAction) {
            Some(ErrorCode::ClusterAuthorizationFailed)
        } else if cluster_id.is_some_and(|id| *id != *cx.cluster_id) {
            Some(ErrorCode::InconsistentClusterId)
        } else {
            None
        }
    }

    /// Whether the connection has completed its SASL login, or its listener needs none.
    pub(crate) fn has_logged_in(&self, client: Key) -> bool {
        let Some(client) = self.clients.get(client) else { return false };
        client.login.as_ref().is_none_or(|login| login.is_authenticated())
    }

    /// Whether a request comes from an authorized node on the quorum's or a controller listener.
    pub(crate) fn is_node_connection(&self, cx: &Context, to: &ReplyTo) -> bool {
        let listener = self.listener_of(cx, to.client);
        (listener.is_some_and(|listener| listener.name == cx.setup.quorum_listener())
            || self.is_on_controller_listener(cx, to.client))
            && self.node_access(cx, to.client) == NodeAccess::Granted
            && self.refusal_of_node(cx, to, None).is_none()
    }
}

/// The inter-broker listener serves nodes. While a cluster changes that listener one node at a
/// time, so does the listener that any voter has recorded as its first endpoint.
fn is_node_listener(cx: &Context, name: &str) -> bool {
    if name == cx.setup.inter_broker {
        return true;
    }

    let voters = cx.image.quorum().voters.as_ref();
    let voters = voters.and_then(|value| read_kraft_voters(value).ok()).unwrap_or_default();
    voters.iter().filter_map(|voter| voter.endpoints.first()).any(|(listener, ..)| listener == name)
}

/// Whether `millrace.node.principals` lists a principal.
pub(super) fn is_listed_node(cx: &Context, principal: &Principal) -> bool {
    let listed = cx.setup.statics.get(NODE_PRINCIPALS).unwrap_or_default();
    listed.split(';').any(|entry| entry.trim() == principal.as_str())
}

/// Whether this node logs in to other nodes as `principal`.
fn is_node_user(cx: &Context, principal: &Principal) -> bool {
    let login = cx.setup.to_brokers.as_ref().ok().and_then(|config| config.login.as_ref());
    login.is_some_and(|login| Principal::user(&login.user) == *principal)
}

/// Whether the operator has named an inter-broker listener and clients have another one.
fn has_dedicated_node_listener(cx: &Context) -> bool {
    View::of(&cx.setup.statics).text_not_empty(setting!("inter.broker.listener.name")).is_some()
        && cx.setup.listeners.iter().any(|listener| {
            listener.name != cx.setup.inter_broker
                && cx.setup.controller_endpoint(&listener.name).is_none()
        })
}

/// Whether the certificate is issued for the host of a registered broker on another machine. This
/// node would accept such a certificate from that broker on an outgoing connection as well.
fn names_other_node(cx: &Context, certificate: &Certificate, listener: &str) -> bool {
    let own = cx
        .setup
        .endpoints
        .iter()
        .find(|endpoint| endpoint.name == listener)
        .map(|endpoint| &endpoint.host);
    let hosts = cx.image.brokers().filter_map(|broker| Some(&broker.endpoint(listener)?.host));
    hosts.filter(|host| Some(*host) != own).any(|host| {
        // An alternative name has the form `TYPE:name`.
        let names = certificate.alternative_names.iter().filter_map(|name| name.split_once(':'));
        let mut names = names.map(|(_, name)| name).chain(certificate.common_name.as_deref());
        names.any(|name| name.eq_ignore_ascii_case(host))
    })
}

/// Whether a TLS listener without SASL accepts the peer as a node.
fn is_node_certificate(cx: &Context, client: &Client, listener: &BoundListener) -> bool {
    let session = client.tls.as_ref().and_then(|channel| channel.session());
    let Some(presented) = session.and_then(|session| session.peer_certificates().first()) else {
        // A listener that requests no certificates cannot distinguish nodes, so it accepts all.
        let view = topic_config::view(&cx.setup, &cx.image);
        let auth = view.at_listener(&listener.name, setting!("ssl.client.auth"));
        let auth = auth.and_then(|name| ClientAuth::from_name(name.trim())).unwrap_or_default();
        return auth == ClientAuth::None;
    };

    let tls = cx.setup.shared.tls.get(usize::from(client.listener)).and_then(Option::as_ref);
    has_dedicated_node_listener(cx)
        || tls.and_then(|tls| tls.own_principal()).is_some_and(|own| own == client.principal)
        || Certificate::read(presented)
            .is_ok_and(|certificate| names_other_node(cx, &certificate, &listener.name))
}
