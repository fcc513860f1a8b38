//! Messages about settings that are valid but probably unintended.

use millrace_properties::split_list;
use millrace_replication::config_key::Status;

use super::{Inputs, LISTENER_PREFIX, Origin, Setting, Statics, any_key, base_name};
use crate::listeners::Listeners;
use crate::{View, setting, topic};

/// Warns about a default directory or listener that the operator may not expect.
pub(super) fn surprising_defaults(statics: &Statics, inputs: &Inputs<'_>) -> Vec<String> {
    let is_set = |name: &str| statics.get(name).is_some();
    let is_local =
        |name: &str| statics.settings.get(name).is_some_and(|set| set.origin == Origin::Local);
    let mut warnings = Vec::new();

    if is_local("log.dirs") && inputs.has_default_data && !inputs.has_local_data {
        warnings.push(
            "log.dirs is not set: the broker starts empty in ./data, although /tmp/kafka-logs \
             holds broker data; to use that, pass --data-dir /tmp/kafka-logs"
                .to_owned(),
        );
    }
    if inputs.file.is_none() {
        return warnings;
    }

    if !is_set("log.dirs") && !is_set("log.dir") {
        let local = if inputs.has_local_data {
            "; ./data also holds broker data, which is not used"
        } else {
            ""
        };
        warnings.push(format!(
            "log.dirs is not set: the data is in Kafka's default directory, /tmp/kafka-logs, \
             and a reboot may delete it{local}; set log.dirs, or pass --data-dir"
        ));
    }

    if !is_set("listeners") {
        warnings.push(
            "listeners is not set: the broker listens on port 9092 of \
             every interface, as in Kafka; to allow only local clients, set \
             listeners=PLAINTEXT://127.0.0.1:9092, or pass --listen 127.0.0.1:9092"
                .to_owned(),
        );
    }

    let may_have_peers = ["broker.id", "millrace.join", "node.id"].into_iter().any(is_set);
    if is_local("listeners") && (may_have_peers || !is_set("log.dirs")) {
        warnings.push(
            "listeners is not set: only this host can connect; for other hosts, set \
             listeners=PLAINTEXT://:9092"
                .to_owned(),
        );
    }
    warnings
}

/// Names each setting that turns off something that Millrace does by default.
pub(super) fn disabled_features(statics: &Statics) -> Vec<String> {
    let view = View::of(statics);
    let detects_slow_nodes = view.number(setting!("millrace.slow.follower.ms")) > 0
        && view.number(setting!("millrace.stall.timeout.ms")) > 0;
    let is_fixed = |key| view.number(key) > 0;
    let has_large_segments =
        view.number(setting!("log.segment.bytes")) > i64::from(topic::COMPRESSED_SEGMENT_BYTES);
    let has_roll_time = !topic::is_default(&view, None, "segment.ms");

    let features = [
        ("replica.lag.time.max.ms", detects_slow_nodes, "the early removal of slow followers"),
        ("broker.session.timeout.ms", detects_slow_nodes, "the early fence of silent brokers"),
        (
            "controller.quorum.fetch.timeout.ms",
            detects_slow_nodes,
            "the early election that replaces a slow controller",
        ),
        ("replica.fetch.max.bytes", true, "the growth of fetches from distant nodes"),
        ("replica.fetch.response.max.bytes", true, "larger responses from distant nodes"),
        (
            "socket.send.buffer.bytes",
            is_fixed(setting!("socket.send.buffer.bytes")),
            "the kernel's sizing of send buffers",
        ),
        (
            "socket.receive.buffer.bytes",
            is_fixed(setting!("socket.receive.buffer.bytes")),
            "the kernel's sizing of receive buffers",
        ),
        ("log.segment.bytes", has_large_segments, topic::SMALL_SEGMENTS),
        ("log.roll.ms", has_roll_time, topic::EARLY_CLOSE),
        (
            "log.roll.hours",
            has_roll_time && statics.get("log.roll.ms").is_none(),
            topic::EARLY_CLOSE,
        ),
    ];

    let disabled = features
        .into_iter()
        .filter(|(name, applies, _)| *applies && statics.differs_from_default(name));
    disabled
        .filter_map(|(name, _, feature)| {
            let Setting { value, origin } = statics.settings.get(name)?;
            Some(format!("{name}={} ({origin}) turns off {feature}", value.trim()))
        })
        .collect()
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
