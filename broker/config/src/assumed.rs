//! Warnings about security settings that are missing but that this broker can do without. Such a
//! setting may have been lost by accident, and Apache Kafka or a second node would need it.

use super::sasl::entries;
use super::{BrokerConfig, View};
use crate::setting;

/// Returns one warning per missing setting. There are none without TLS or SASL.
pub(super) fn missing_security_settings(view: &View<'_>, config: &BrokerConfig) -> Vec<String> {
    let mut warnings = Vec::new();
    for (name, security) in &config.listeners.security {
        for mechanism in security.sasl.iter().flat_map(|sasl| &sasl.mechanisms) {
            if entries(view, name, *mechanism).is_ok_and(|entries| entries.is_empty()) {
                let mechanism = mechanism.name();
                warnings.push(format!(
                    "listener {name}: {mechanism} is enabled without a sasl.jaas.config; Apache Kafka needs one"
                ));
            }
        }

        if security.tls.is_some() {
            warnings.extend(missing_store_types(view, name));
        }
    }

    warnings.extend(missing_inter_broker_setting(view, config));
    warnings
}

/// Warns about each store of a listener that has no configured type and is not named `*.jks`.
fn missing_store_types(view: &View<'_>, listener: &str) -> Vec<String> {
    let mut warnings = Vec::new();
    for (kind, location) in [
        ("ssl.keystore.type", setting!("ssl.keystore.location")),
        ("ssl.truststore.type", setting!("ssl.truststore.location")),
    ] {
        let is_set = view.statics.get(kind).is_some() || view.of_listener(listener, kind).is_some();
        if !is_set
            && let Some(file) = view.at_listener(listener, location)
            && file.rsplit('.').next() != Some("jks")
        {
            warnings.push(format!(
                "listener {listener}: {kind} is not set; the format of {file} is detected, whereas Apache Kafka assumes JKS"
            ));
        }
    }
    warnings
}

/// Warns if the configured inter-broker listener cannot be dialed, or if a secured one was chosen
/// by default among several.
fn missing_inter_broker_setting(view: &View<'_>, config: &BrokerConfig) -> Option<String> {
    const LISTENER: &str = "inter.broker.listener.name";
    const PROTOCOL: &str = "security.inter.broker.protocol";

    if view.statics.get(LISTENER).is_some() || view.statics.get(PROTOCOL).is_some() {
        let error = config.to_brokers.as_ref().err()?;
        return Some(format!("no node can join this one: {error}"));
    }

    let listener = &config.listeners.inter_broker;
    let security = config.listeners.security.get(listener)?;
    let has_tls_or_sasl = security.tls.is_some() || security.sasl.is_some();
    if has_tls_or_sasl && config.listeners.broker_listeners().count() > 1 {
        return Some(format!(
            "{LISTENER} is not set; other nodes are expected at listener {listener}"
        ));
    }
    None
}
