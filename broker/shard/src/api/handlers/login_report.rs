//! Responds to the ApiVersions request with which `millrace user` finds the logins other than SCRAM.

use std::collections::BTreeSet;

use millrace_authorizer::Operation;
use millrace_net::ErrorCode;
use millrace_net::messages::api_versions::{ApiVersionsResponse, NodeReport, SettingReport};
use millrace_sasl::Mechanism;
use millrace_status::logins::LoginKind;

use crate::api::Handler;
use crate::network::{Need, ReplyTo};
use crate::settings::common::broker_listeners;

impl Handler<'_> {
    /// Lists user names without their passwords. The list of SCRAM users needs the same permission.
    pub(super) fn report_logins(&mut self, to: &ReplyTo) {
        if !self.may_request_report(to, Need::Either(Operation::Alter, Operation::Describe)) {
            return self.refuse_report(to, ErrorCode::ClusterAuthorizationFailed);
        }

        let setup = &self.cx.setup;
        let mut settings = Vec::new();
        let mut add = |kind: LoginKind, user: &str, listener: Option<&str>| {
            let value = listener.map(str::to_owned);
            settings.push(SettingReport {
                name: user.to_owned(),
                value,
                source: kind.name().to_owned(),
            });
        };

        for (listener, security) in broker_listeners(setup, &self.cx.view()) {
            let Some(sasl) = security.sasl else { continue };
            for user in sasl.users.keys() {
                add(LoginKind::Plain, user, Some(listener));
            }
            if sasl.bearer.is_some() {
                add(LoginKind::Bearer, "", Some(listener));
            }
        }

        // A node that runs alone logs in nowhere.
        for listener in BTreeSet::from([&*setup.inter_broker, setup.quorum_listener()]) {
            let login = setup.peer_config(listener).and_then(|config| config.login.as_ref());
            if let Some(login) = login
                && matches!(login.mechanism, Mechanism::Scram(_))
                && self.cx.has_peers
            {
                add(LoginKind::OwnScram, &login.user, Some(listener));
            }
        }

        // Only a client that may delete users learns who owns tokens.
        if self.network.may_cluster_quietly(to.client, Operation::Alter) {
            let valid = self.cx.image.delegation_tokens();
            let valid = valid.filter(|token| token.expiration_timestamp > self.cx.now.wall.0);
            for owner in
                valid.filter_map(|token| token.owner.strip_prefix("User:")).collect::<BTreeSet<_>>()
            {
                add(LoginKind::DelegationToken, owner, None);
            }
        }

        let report = NodeReport { settings, ..self.empty_report() };
        self.reply(to, &ApiVersionsResponse { report, ..Default::default() });
    }
}
