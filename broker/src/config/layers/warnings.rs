//! Warnings about settings that are valid but probably unintended.

use millrace_replication::config_key::{Status, split_list};

use super::{Inputs, LISTENER_PREFIX, Origin, Setting, Statics, any_key, base_name};
use crate::config::listeners::Listeners;
use crate::config::tables::{BROKER, group_synonym, topic_synonym};
use millrace_text::nearest;

/// Warns about Kafka defaults that apply because a file omits a setting and that differ from the
/// defaults without a file.
pub(super) fn surprising_defaults(statics: &Statics, inputs: &Inputs<'_>) -> Vec<String> {
    let is_set = |name: &str| statics.get(name).is_some();
    let mut warnings = Vec::new();

    if !is_set("log.dirs") && !is_set("log.dir") {
        let local = if inputs.has_local_data {
            "; ./data also holds broker data, which is not used"
        } else {
            ""
        };
        warnings.push(format!(
            "log.dirs is not set: with a configuration file the data is in /tmp/kafka-logs, as \
             in Kafka, and a reboot may delete it{local}; set log.dirs, or pass --data-dir"
        ));
    }

    if !is_set("listeners") {
        warnings.push(
            "listeners is not set: with a configuration file the broker listens on port 9092 of \
             every interface, as in Kafka; to allow only local clients, set \
             listeners=PLAINTEXT://127.0.0.1:9092, or pass --listen 127.0.0.1:9092"
                .to_owned(),
        );
    }
    warnings
}

/// Warns about settings for a listener that does not exist. Kafka expects the listener name in
/// lower case here.
pub(super) fn unknown_listeners(statics: &Statics, listeners: &Listeners) -> Vec<String> {
    // Remote controllers have a listener that this node does not bind.
    let controllers = split_list(statics.get("controller.listener.names").unwrap_or_default());
    let own = listeners.broker_listeners().map(|listener| listener.name.as_str());
    let names: Vec<String> = own.chain(controllers).map(str::to_ascii_lowercase).collect();

    let mut warnings = Vec::new();
    for (name, setting) in statics.iter() {
        if let Some(rest) = name.strip_prefix(LISTENER_PREFIX)
            && let Some((listener, _)) = rest.split_once('.')
            && !names.iter().any(|name| name == listener)
        {
            warnings.push(format!(
                "{name} ({}): there is no listener '{listener}'; the listeners are {}",
                setting.origin,
                names.join(", ")
            ));
        }
    }
    warnings
}

/// Warns if TLS settings are present but no listener uses TLS, because the operator may believe
/// that connections are encrypted.
pub(super) fn without_tls(statics: &Statics, listeners: &Listeners) -> Option<String> {
    if listeners.security.values().any(|security| security.tls.is_some()) {
        return None;
    }

    let is_tls_setting = |name: &str| {
        base_name(name).starts_with("ssl.")
            && any_key(name).is_some_and(|key| key.status == Status::Used)
    };

    // Kafka's container images set some of these to an empty value.
    let mut set = statics.iter().filter(|(_, setting)| !setting.value.trim().is_empty());
    let (name, setting) = set.find(|(name, _)| is_tls_setting(name))?;
    Some(format!(
        "{name} ({}): no listener uses SSL, so connections are not encrypted",
        setting.origin
    ))
}

/// Returns the warning for an unknown name, with a suggestion if there is one.
pub(super) fn unknown(name: &str, origin: &Origin) -> String {
    let hint = if REMOVED.contains(&name) {
        "; Kafka 4 no longer has it".to_owned()
    } else if let Some(nearest) = suggestion(name) {
        format!("; did you mean {nearest}?")
    } else {
        String::new()
    };
    format!("{name} ({origin}): unknown setting{hint}")
}

/// Returns the broker setting that was probably meant. For a topic or group setting, that is the
/// broker setting that supplies its default.
pub(super) fn suggestion(name: &str) -> Option<&'static str> {
    let synonym = topic_synonym(name).or_else(|| group_synonym(name));
    synonym.or_else(|| nearest(name, BROKER.iter().map(|key| key.name)))
}

/// Kafka 3 settings that were removed but are still common in configuration files.
const REMOVED: [&str; 17] = [
    "control.plane.listener.name",
    "controlled.shutdown.max.retries",
    "controlled.shutdown.retry.backoff.ms",
    "inter.broker.protocol.version",
    "leader.imbalance.per.broker.percentage",
    "log.message.downconversion.enable",
    "log.message.format.version",
    "log.message.timestamp.difference.max.ms",
    "password.encoder.secret",
    "reserved.broker.max.id",
    "zookeeper.clientCnxnSocket",
    "zookeeper.connect",
    "zookeeper.connection.timeout.ms",
    "zookeeper.max.in.flight.requests",
    "zookeeper.metadata.migration.enable",
    "zookeeper.session.timeout.ms",
    "zookeeper.set.acl",
];

/// Whether a value is enclosed in quotes.
pub(super) fn is_quoted(value: &str) -> bool {
    let value = value.trim();
    value.len() > 1
        && ['"', '\''].iter().any(|quote| value.starts_with(*quote) && value.ends_with(*quote))
}

/// Warns about quoted values. Neither a properties file nor the environment removes quotes, so they
/// could end up in a directory name.
pub(super) fn quoted(statics: &Statics) -> Vec<String> {
    let settings = statics.iter().filter(|(_, setting)| is_quoted(&setting.value));
    settings
        .map(|(name, setting)| {
            format!("{name} ({}): the quotes are part of the value; remove them", setting.origin)
        })
        .collect()
}

/// Whether a line of a file seems to end in a comment. Only whole lines can be comments there.
pub(super) fn has_trailing_comment(setting: &Setting) -> bool {
    let mut later_words = setting.value.split_whitespace().skip(1);
    matches!(setting.origin, Origin::File { .. }) && later_words.any(|word| word.starts_with('#'))
}

/// Warns about comments after values, which could end up in a directory name or a password.
pub(super) fn trailing_comments(statics: &Statics) -> Vec<String> {
    let settings = statics.iter().filter(|(_, setting)| has_trailing_comment(setting));
    settings
        .map(|(name, setting)| {
            format!(
                "{name} ({}): the '#' and the text after it are part of the value; a comment needs \
                 a line of its own",
                setting.origin
            )
        })
        .collect()
}
