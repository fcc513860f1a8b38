//! Keeps anonymous peers out of the controller listener of a node that authenticates its clients.
//!
//! Kafka's usual settings have a PLAINTEXT controller listener, which neither a single node nor a
//! cluster formed with `--join` uses. Refusing only the admin APIs there would protect nothing: a
//! peer that counts as a node can read the credentials in the metadata log, and act as any user
//! through Envelope. A quorum that runs on that listener needs its peers, so it admits them.

use millrace_config::security::authenticates;
use millrace_io::slab::Key;
use millrace_logging::target;
use millrace_net::ApiKey;
use millrace_replication::Principal;
use tracing::warn;

use super::nodes::{NODE_PRINCIPALS, is_listed_node};
use crate::context::Context;
use crate::network::Network;
use crate::network::audit::AuditKind;
use crate::settings::topic_config;

impl Network {
    /// Whether a connection may do no more than request the API versions. During startup, this
    /// changes if the node finds a quorum in its stored state.
    #[inline]
    pub(crate) fn is_locked_out(&self, cx: &Context, key: Key) -> bool {
        !cx.setup.controller_endpoints.is_empty()
            && cx.setup.controller_role().is_none()
            && self.is_on_controller_listener(cx, key)
            && self.bypasses_authentication(cx, key)
    }

    /// Whether a connection is anonymous although a listener of this node authenticates its clients.
    #[cold]
    fn bypasses_authentication(&self, cx: &Context, key: Key) -> bool {
        let Some(client) = self.clients.get(key) else { return false };
        // A SASL listener restricts its connections itself until they have logged in.
        let is_anonymous = client.login.is_none() && client.principal == Principal::anonymous();
        // `super.users` is no consent, because Kafka needs that entry even on a single node.
        if !is_anonymous || is_listed_node(cx, &client.principal) {
            return false;
        }

        let view = topic_config::view(&cx.setup, &cx.image);
        let mut listeners = cx.setup.listeners.iter();
        listeners.any(|listener| authenticates(&view, &listener.name, listener.security.protocol))
    }

    /// Logs the refusal of a request, with the ways to admit a node.
    pub(crate) fn report_lockout(&mut self, cx: &Context, key: Key, api: ApiKey) {
        if let Some((client, listener)) = self.clients.get(key).zip(self.listener_of(cx, key))
            && let Some(omitted) = self.audit.admit(cx.now.mono, AuditKind::Refusal)
        {
            warn!(
                target: target::AUTHORIZER,
                listener = listener.name,
                ?api,
                omitted,
                "an anonymous peer at {} is denied access to the controller listener, because \
                 this node authenticates its clients; to admit other nodes, give that listener \
                 SASL or client certificates, or add {} to {NODE_PRINCIPALS} if only nodes reach it",
                client.peer.ip(),
                client.principal
            );
        }
    }
}
