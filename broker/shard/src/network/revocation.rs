//! Closes the connections whose credential has been deleted.
//!
//! A login is checked only once, so a deleted user would otherwise be served for as long as it stays
//! connected. A changed password closes nothing, which lets an operator change it before the
//! clients have the new one. Nodes keep their connections too: without them the quorum would fail,
//! and the user could never be created again.

use std::collections::BTreeSet;

use millrace_config::SaslConfig;
use millrace_io::slab::Key;
use millrace_logging::target;
use millrace_sasl::Mechanism;
use tracing::{info, warn};

use crate::context::Context;
use crate::network::Network;
use crate::network::audit::AuditKind;
use crate::network::client::Client;
use crate::network::logins::scram_id;
use crate::network::token_logins::token_holder;

impl Network {
    /// Checks every session against the image and the listeners' users. `deleted` has the SCRAM
    /// credentials that were deleted since the last check, some of which may exist again.
    pub(crate) fn revoke_sessions(&mut self, cx: &mut Context, deleted: &BTreeSet<(String, i8)>) {
        let sessions = self.clients.iter().filter(|(_, client)| client.login.is_some());
        for key in sessions.map(|(key, _)| key).collect::<Vec<_>>() {
            let Some(client) = self.clients.get_mut(key) else { continue };
            let Some(config) = self.logins.config(client.listener) else { continue };

            if !client.closing && !revalidate(cx, config, client, deleted) {
                self.revoke_session(cx, key);
            }
        }
    }

    fn revoke_session(&mut self, cx: &mut Context, key: Key) {
        let Some(client) = self.clients.get(key) else { return };
        let user = &client.principal;
        let peer = client.peer;

        if client.is_node {
            if let Some(omitted) = self.audit.admit(cx.now.mono, AuditKind::Refusal) {
                warn!(
                    target: target::SECURITY,
                    %peer,
                    %user,
                    omitted,
                    "keeping a node's connection although its credential was deleted; create the \
                     user again, or that node cannot reconnect"
                );
            }
            return;
        }

        if let Some(omitted) = self.audit.admit(cx.now.mono, AuditKind::Refusal) {
            info!(
                target: target::SECURITY,
                %peer,
                %user,
                omitted,
                "closing a connection whose credential was deleted or has expired"
            );
        }
        // The request that deleted the credential may be this connection's, and gets its response.
        // A waiting fetch would return later records.
        if client.has_long_poll() {
            self.close_client(cx, key);
        } else {
            self.close_client_after_replies(key);
        }
    }
}

/// Returns whether a connection may stay. The session of a token is also limited to the token's
/// expiry time, which its owner can bring forward.
fn revalidate(
    cx: &Context,
    config: &SaslConfig,
    client: &mut Client,
    deleted: &BTreeSet<(String, i8)>,
) -> bool {
    let Some(login) = &mut client.login else { return true };
    if let Some(id) = &login.token_id {
        let Some((_, until)) = token_holder(cx, id, cx.now.wall) else { return false };
        let remaining_ms = u64::try_from(until.0.saturating_sub(cx.now.wall.0)).unwrap_or(0);
        login.shorten(cx.now.mono.plus_ms(remaining_ms));
        return true;
    }

    let user = client.principal.name();
    match login.mechanism() {
        // A listener on which PLAIN has been disabled does not know its users.
        Some(Mechanism::Plain) => {
            config.users.contains_key(user) || !config.mechanisms.contains(&Mechanism::Plain)
        }
        Some(Mechanism::Scram(hash)) => {
            cx.image.scram_credential(user, scram_id(hash)).is_some()
                && !deleted.contains(&(user.to_owned(), scram_id(hash)))
        }
        // The identity provider has the users of OAUTHBEARER. A first login is checked when it ends.
        Some(Mechanism::Bearer) | None => true,
    }
}
