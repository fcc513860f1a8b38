//! Responds to the request with which `millrace user` finds the logins other than SCRAM.

use std::collections::BTreeSet;

use millrace_authorizer::Operation;
use millrace_collections::CollectTree as _;
use millrace_sasl::Mechanism;
use millrace_status::report::{LoginKind, LoginReport};

use crate::api::Handler;
use crate::metrics::report;
use crate::network::ReplyTo;
use crate::settings::common::broker_listeners;

impl Handler<'_> {
    /// Lists user names without their passwords.
    pub(super) fn report_logins(&mut self, to: &ReplyTo) {
        let setup = &self.cx.setup;
        let mut report = report::empty(setup);
        let mut add = |kind, user: &str, listener: &str| {
            report.logins.push(LoginReport::new(kind, user, listener));
        };

        for (listener, security) in broker_listeners(setup, &self.cx.view()) {
            let Some(sasl) = security.sasl else { continue };
            for user in sasl.users.keys() {
                add(LoginKind::Plain, user, listener);
            }
            if sasl.bearer.is_some() {
                add(LoginKind::Bearer, "", listener);
            }
        }

        // A node that runs alone logs in nowhere.
        for listener in BTreeSet::from([&*setup.inter_broker, setup.quorum_listener()]) {
            let login = setup.peer_config(listener).and_then(|config| config.login.as_ref());
            if let Some(login) = login
                && matches!(login.mechanism, Mechanism::Scram(_))
                && self.cx.has_peers
            {
                add(LoginKind::OwnScram, &login.user, listener);
            }
        }

        // Only a client that may delete users learns who owns tokens.
        if self.network.may_cluster_quietly(to.client, Operation::Alter) {
            let valid = self.cx.image.delegation_tokens();
            let valid = valid.filter(|token| token.expiration_timestamp > self.cx.now.wall.0);
            for owner in valid
                .filter_map(|token| token.owner.strip_prefix("User:"))
                .collect_tree::<BTreeSet<_>>()
            {
                add(LoginKind::DelegationToken, owner, "");
            }
        }

        self.send_report(to, report);
    }
}
