//! The settings that all brokers need in common, because they decide what a leader or a
//! coordinator accepts and keeps.

use std::collections::{BTreeMap, BTreeSet};

use millrace_collections::CollectTree as _;
use millrace_config::{ListenerSecurity, View, setting};
use millrace_sasl::scram;
use millrace_status::report::{CommonSetting, ListenerIssuer, PeerReport};

use crate::setup::Setup;

/// Those that `shared_defaults.rs` has too can differ only from a broker that declares nothing. A
/// setting whose default has changed must not be listed, or a rolling upgrade would stop.
const SETTINGS: &[&str] = &[
    "auto.create.topics.enable",
    "compression.type",
    "group.consumer.assignors",
    "group.consumer.max.size",
    "group.coordinator.rebalance.protocols",
    "group.max.session.timeout.ms",
    "group.max.size",
    "group.min.session.timeout.ms",
    "group.share.max.size",
    "group.streams.max.size",
    "log.cleaner.delete.retention.ms",
    "log.cleaner.min.compaction.lag.ms",
    "log.cleanup.policy",
    "log.message.timestamp.before.max.ms",
    "log.message.timestamp.type",
    "log.retention.bytes",
    "log.retention.ms",
    "max.decompressed.message.bytes",
    "message.max.bytes",
    "millrace.small.request.max.bytes",
    "millrace.validation",
    "min.insync.replicas",
    "offset.metadata.max.bytes",
    "offsets.retention.minutes",
    "socket.request.max.bytes",
    "transaction.max.timeout.ms",
    "transactional.id.expiration.ms",
    "unclean.leader.election.enable",
];

/// Returns this node's values. A node without the broker role has none.
pub fn values(setup: &Setup, view: &View<'_>) -> Vec<CommonSetting> {
    if !setup.has_broker() {
        return Vec::new();
    }

    let mut values = general_values(view);
    let authorizer = setup.security.authorizer.as_ref();
    values.push(value("an authorizer", authorizer.is_some()));
    if let Some(authorizer) = authorizer {
        values.push(value("super.users", joined(&authorizer.super_users)));
        values.push(value("allow.everyone.if.no.acl.found", authorizer.allows_if_no_entry));
    }
    values.push(value("an object store", setup.tier.is_some()));
    values.push(value("delegation tokens", setup.security.delegation.is_some()));

    let listeners = broker_listeners(setup, view);
    let protocols =
        listeners.iter().map(|(name, security)| format!("{name}:{:?}", security.protocol));
    values.push(value("listeners", joined(protocols)));
    for (name, security) in &listeners {
        values.extend(listener_values(view, name, security));
    }
    values
}

fn general_values(view: &View<'_>) -> Vec<CommonSetting> {
    let effective = |name| view.all(name).into_iter().next().map(|layer| layer.value);
    SETTINGS.iter().map(|name| value(name, effective(name).unwrap_or_default())).collect()
}

fn listener_values(view: &View<'_>, name: &str, security: &ListenerSecurity) -> Vec<CommonSetting> {
    let mut keys = Vec::new();
    let mut values = Vec::new();
    let at_listener = |key: &str| format!("{key} of listener {name}");

    if security.tls.is_some() {
        keys.extend([setting!("ssl.client.auth"), setting!("ssl.principal.mapping.rules")]);
    }
    if let Some(sasl) = &security.sasl {
        let mechanisms = sasl.mechanisms.iter().map(|mechanism| mechanism.name());
        values.push(value(&at_listener("sasl.enabled.mechanisms"), joined(mechanisms)));
        if sasl.bearer.is_some() {
            let audience = view.at_listener(name, setting!("sasl.oauthbearer.expected.audience"));
            let label = at_listener("sasl.oauthbearer.expected.audience");
            values.push(value(&label, audience.unwrap_or_default()));
            keys.push(setting!("sasl.oauthbearer.expected.issuer"));
            keys.push(setting!("sasl.oauthbearer.sub.claim.name"));
        }
    }

    for key in keys {
        values
            .push(value(&at_listener(key.name()), view.at_listener(name, key).unwrap_or_default()));
    }
    values
}

/// Returns digests of this broker's secrets. They allow guessing, so only nodes may receive them.
pub fn digests(setup: &Setup, view: &View<'_>, cluster_id: &str) -> Vec<CommonSetting> {
    let mut secrets = Vec::new();
    for (name, security) in broker_listeners(setup, view) {
        let users = security.sasl.iter().flat_map(|sasl| &sasl.users);
        let users: Vec<_> =
            users.map(|(user, password)| [user, password.reveal()].join("\0")).collect();
        secrets
            .push((format!("the PLAIN users or passwords of listener {name}"), users.join("\0")));
    }

    let key = setting!("delegation.token.secret.key");
    if setup.has_broker()
        && let Some(secret) = view.text_not_empty(key)
    {
        secrets.push((key.name().to_owned(), secret));
    }

    let digest = |(name, secret): (String, String)| CommonSetting {
        name,
        value: scram::nonce(cluster_id.as_bytes(), &secret),
    };
    secrets.into_iter().map(digest).collect()
}

/// Returns the issuer of each listener's certificate. Issuers may differ, unlike the settings.
pub(crate) fn issuers(setup: &Setup) -> Vec<ListenerIssuer> {
    let issuers = setup.tls_listeners().map(|(name, tls)| ListenerIssuer {
        listener: name.to_owned(),
        issuer: tls.certificate().issuer,
    });
    issuers.collect()
}

/// Describes each setting that both nodes report with different values. It quotes no digest.
pub fn differences(own: &PeerReport, other: &PeerReport, other_id: i32) -> Vec<String> {
    let mut differences = Vec::new();
    for setting @ CommonSetting { name, value: here } in &own.settings {
        if let Some(there) = other_value(setting, &other.settings) {
            differences.push(format!("{name}: '{here}' here, but '{there}' on node {other_id}"));
        }
    }
    for digest in &own.digests {
        if other_value(digest, &other.digests).is_some() {
            differences.push(format!("it differs from node {other_id} in {}", digest.name));
        }
    }
    differences
}

/// Returns the value of a setting among another node's, if it is there and differs.
fn other_value<'a>(own: &CommonSetting, others: &'a [CommonSetting]) -> Option<&'a str> {
    let other = others.iter().find(|other| other.name == own.name)?;
    (other.value != own.value).then_some(&other.value)
}

/// Returns the settings in effect at each listener that clients may use.
pub fn broker_listeners<'a>(
    setup: &'a Setup,
    view: &View<'_>,
) -> BTreeMap<&'a str, ListenerSecurity> {
    let mut listeners = BTreeMap::new();
    for listener in &setup.listeners {
        if setup.controller_endpoint(&listener.name).is_none() {
            listeners.entry(listener.name.as_str()).or_insert_with(|| {
                let current =
                    ListenerSecurity::resolve(view, &listener.name, listener.security.protocol);
                current.unwrap_or_else(|_| listener.security.clone())
            });
        }
    }
    listeners
}

fn value(name: &str, value: impl ToString) -> CommonSetting {
    CommonSetting { name: name.to_owned(), value: value.to_string() }
}

/// Joins the items in an order that does not depend on the configured one.
fn joined(items: impl IntoIterator<Item = impl ToString>) -> String {
    let sorted: BTreeSet<_> = items.into_iter().map(|item| item.to_string()).collect_tree();
    Vec::from_iter(sorted).join(";")
}

#[cfg(test)]
mod tests {
    use millrace_config::Statics;
    use millrace_config::tables::broker_key;

    use super::*;

    fn values_of(settings: &[(&str, &str)]) -> PeerReport {
        let settings = general_values(&View::of(&Statics::of(settings.iter().copied())));
        PeerReport { settings, ..PeerReport::default() }
    }

    #[test]
    fn every_compared_setting_exists_and_is_no_secret() {
        for name in SETTINGS {
            assert!(broker_key(name).is_some_and(|key| !key.is_sensitive()), "{name}");
        }
    }

    #[test]
    fn only_effective_values_that_both_nodes_report_can_differ() {
        let own = values_of(&[("log.retention.hours", "1"), ("message.max.bytes", "5")]);
        let other = values_of(&[("log.retention.ms", "3600000")]);

        assert_eq!(
            differences(&own, &other, 2),
            ["message.max.bytes: '5' here, but '1048588' on node 2"]
        );
        assert!(differences(&own, &PeerReport::default(), 2).is_empty());
    }
}
