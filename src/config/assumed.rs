//! Warnings about security settings that are missing but that this broker can do without. Such a
//! setting may have been lost by accident, and Apache Kafka or a second node would need it.

use super::sasl::entries;
use super::{BrokerConfig, View};

/// Returns one warning per missing setting. There are none without TLS or SASL.
pub(super) fn assumed(view: &View<'_>, config: &BrokerConfig) -> Vec<String> {
    let mut lines = Vec::new();
    let listeners = &config.listeners;
    for (name, security) in &listeners.security {
        for mechanism in security.sasl.iter().flat_map(|sasl| &sasl.mechanisms) {
            if entries(view, name, *mechanism).is_ok_and(|entries| entries.is_empty()) {
                let mechanism = mechanism.name();
                lines.push(format!(
                    "listener {name}: {mechanism} is enabled without a sasl.jaas.config; Apache Kafka needs one"
                ));
            }
        }
        for (kind, location) in [
            ("ssl.keystore.type", "ssl.keystore.location"),
            ("ssl.truststore.type", "ssl.truststore.location"),
        ] {
            let is_set = view.statics.get(kind).is_some() || view.of_listener(name, kind).is_some();
            let file =
                view.at_listener(name, location).filter(|_| security.tls.is_some() && !is_set);
            if let Some(file) = file.filter(|it| it.rsplit('.').next() != Some("jks")) {
                lines.push(format!(
                    "listener {name}: {kind} is not set; the format of {file} is detected, whereas Apache Kafka assumes JKS"
                ));
            }
        }
    }
    let inner = &listeners.inter_broker;
    let is_secured =
        listeners.security.get(inner).is_some_and(|it| it.tls.is_some() || it.sasl.is_some());
    let names = ["inter.broker.listener.name", "security.inter.broker.protocol"];
    if names.iter().any(|name| view.statics.get(name).is_some()) {
        lines.extend(
            config.to_brokers.as_ref().err().map(|why| format!("no node can join this one: {why}")),
        );
    } else if is_secured && listeners.of_broker().count() > 1 {
        lines
            .push(format!("{} is not set; other nodes are expected at listener {inner}", names[0]));
    }
    lines
}
