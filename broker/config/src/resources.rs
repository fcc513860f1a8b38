//! Validation of dynamic settings beyond their types, such as the broker's bounds on group settings
//! and the syntax of client metrics selectors. Sources: KIP-848, KIP-932, KIP-1071, KIP-714.

use millrace_quorum::placement::MANUAL_NODES;
use millrace_replication::config_key::{ConfigKey, Expected};
use millrace_replication::controller::tier;
use millrace_replication::image::Overrides;
use millrace_replication::placement::DRAINED_NODES;
use millrace_replication::{Image, ResourceType};

use super::jaas_file::JaasConfigError;
use super::key::NumberKey;
use super::layers::any_key;
use super::sasl::check_jaas;
use super::tables::topic_key;
use super::view::{Source, View};
use crate::setting;

/// Each bounded group setting, with the broker settings that hold its minimum and maximum.
const GROUP_BOUNDS: &[(&str, Option<NumberKey>, Option<NumberKey>)] = &[
    (
        "consumer.assignment.interval.ms",
        Some(setting!("group.consumer.min.assignment.interval.ms")),
        Some(setting!("group.consumer.max.assignment.interval.ms")),
    ),
    (
        "consumer.heartbeat.interval.ms",
        Some(setting!("group.consumer.min.heartbeat.interval.ms")),
        Some(setting!("group.consumer.max.heartbeat.interval.ms")),
    ),
    (
        "consumer.session.timeout.ms",
        Some(setting!("group.consumer.min.session.timeout.ms")),
        Some(setting!("group.consumer.max.session.timeout.ms")),
    ),
    (
        "share.assignment.interval.ms",
        Some(setting!("group.share.min.assignment.interval.ms")),
        Some(setting!("group.share.max.assignment.interval.ms")),
    ),
    (
        "share.delivery.count.limit",
        Some(setting!("group.share.min.delivery.count.limit")),
        Some(setting!("group.share.max.delivery.count.limit")),
    ),
    (
        "share.heartbeat.interval.ms",
        Some(setting!("group.share.min.heartbeat.interval.ms")),
        Some(setting!("group.share.max.heartbeat.interval.ms")),
    ),
    (
        "share.partition.max.record.locks",
        Some(setting!("group.share.min.partition.max.record.locks")),
        Some(setting!("group.share.max.partition.max.record.locks")),
    ),
    (
        "share.record.lock.duration.ms",
        Some(setting!("group.share.min.record.lock.duration.ms")),
        Some(setting!("group.share.max.record.lock.duration.ms")),
    ),
    (
        "share.session.timeout.ms",
        Some(setting!("group.share.min.session.timeout.ms")),
        Some(setting!("group.share.max.session.timeout.ms")),
    ),
    (
        "streams.assignment.interval.ms",
        Some(setting!("group.streams.min.assignment.interval.ms")),
        Some(setting!("group.streams.max.assignment.interval.ms")),
    ),
    (
        "streams.heartbeat.interval.ms",
        Some(setting!("group.streams.min.heartbeat.interval.ms")),
        Some(setting!("group.streams.max.heartbeat.interval.ms")),
    ),
    ("streams.num.standby.replicas", None, Some(setting!("group.streams.max.standby.replicas"))),
    ("streams.num.warmup.replicas", None, Some(setting!("group.streams.max.warmup.replicas"))),
    (
        "streams.task.offset.interval.ms",
        Some(setting!("group.streams.min.task.offset.interval.ms")),
        None,
    ),
    (
        "streams.session.timeout.ms",
        Some(setting!("group.streams.min.session.timeout.ms")),
        Some(setting!("group.streams.max.session.timeout.ms")),
    ),
];

/// The reason why a dynamic setting is rejected.
#[derive(Debug, thiserror::Error)]
#[expect(missing_docs, reason = "the messages describe the variants")]
pub enum SettingError {
    #[error("{name}: DLQ topic name must not start with '__'")]
    ReservedTopic { name: String },
    #[error("{name} must not contain duplicate tag keys.")]
    DuplicateTags { name: String },
    #[error("{name} is {number}, must be at least {min}, {bound}")]
    BelowBrokerBound { name: String, number: i64, min: NumberKey, bound: i64 },
    #[error("{name} is {number}, must be at most {max}, {bound}")]
    AboveBrokerBound { name: String, number: i64, max: NumberKey, bound: i64 },
    #[error("{name} would {unsupported_feature}, which Millrace does not support")]
    Unsupported { name: String, unsupported_feature: &'static str },
    #[error("Cannot update these configs dynamically: [{name}]")]
    NotDynamic { name: String },
    #[error("{name} applies to the whole cluster; set it for all brokers")]
    NotPerBroker { name: String },
    #[error("{DRAINED_NODES} must be comma-separated broker ids")]
    DrainedNodes,
    #[error("{MANUAL_NODES} must be comma-separated broker ids")]
    ManualNodes,
    #[error("{name}: {error}")]
    Jaas { name: String, error: JaasConfigError },
    #[error("{name} must be {expected}")]
    Invalid { name: String, expected: Expected },
    #[error("{name} is {current}: {number} must be from {min} to {max}")]
    ThreadCount { name: String, current: i64, number: i64, min: i64, max: i64 },
    #[error("{name} is {number}, must be at least {min}")]
    TooSmall { name: String, number: i64, min: i64 },
    #[error("share.auto.offset.reset is '{value}', must be latest, earliest or by_duration:PERIOD")]
    OffsetReset { value: String },
    #[error("'{part}' is not FIELD=PATTERN")]
    NotASelector { part: String },
    #[error(
        "'{field}' is not one of {}", CLIENT_FIELDS.join(", ")
    )]
    UnknownField { field: String },
    #[error("'{pattern}' is not a regular expression")]
    InvalidPattern { pattern: String },
    #[error("{session} must be greater than {heartbeat}")]
    SessionTooShort { session: &'static str, heartbeat: &'static str },
}

/// Checks a group setting against the broker's bounds. The error describes the valid values.
/// Non-numeric values and unbounded settings pass, because they are validated elsewhere.
pub fn check_group_value(view: &View<'_>, name: &str, value: &str) -> Result<(), SettingError> {
    if name == "share.auto.offset.reset" {
        return check_offset_reset(value.trim());
    }
    if name == "errors.deadletterqueue.topic.name" && value.trim().starts_with("__") {
        return Err(SettingError::ReservedTopic { name: name.to_owned() });
    }
    if name == "streams.rack.aware.assignment.tags" {
        let tags: Vec<&str> = value.split(',').map(str::trim).collect();
        if tags.iter().enumerate().any(|(index, tag)| tags[..index].contains(tag)) {
            return Err(SettingError::DuplicateTags { name: name.to_owned() });
        }
    }

    let bounds = GROUP_BOUNDS.iter().find(|(bounded, ..)| *bounded == name);
    let (Some(&(_, min, max)), Ok(number)) = (bounds, value.trim().parse::<i64>()) else {
        return Ok(());
    };
    if let Some(min) = min
        && number < view.number(min)
    {
        return Err(SettingError::BelowBrokerBound {
            name: name.to_owned(),
            number,
            min,
            bound: view.number(min),
        });
    }
    if let Some(max) = max
        && number > view.number(max)
    {
        return Err(SettingError::AboveBrokerBound {
            name: name.to_owned(),
            number,
            max,
            bound: view.number(max),
        });
    }
    Ok(())
}

/// Checks that a group's own settings leave its members time for a heartbeat in each session.
pub fn check_group_times(view: &View<'_>, own: &Overrides) -> Result<(), SettingError> {
    for keys in [
        [
            setting!("group.consumer.session.timeout.ms"),
            setting!("group.consumer.heartbeat.interval.ms"),
        ],
        [setting!("group.share.session.timeout.ms"), setting!("group.share.heartbeat.interval.ms")],
        [
            setting!("group.streams.session.timeout.ms"),
            setting!("group.streams.heartbeat.interval.ms"),
        ],
    ] {
        let own_name = |key: NumberKey| key.name().trim_start_matches("group.");
        let names = keys.map(own_name);
        let [session, heartbeat] = keys.map(|key| {
            let own = own.get(own_name(key)).and_then(|value| value.trim().parse().ok());
            own.unwrap_or_else(|| view.number(key))
        });

        if session <= heartbeat && names.iter().any(|name| own.contains_key(*name)) {
            return Err(SettingError::SessionTooShort { session: names[0], heartbeat: names[1] });
        }
    }
    Ok(())
}

/// The thread counts, which one dynamic change may at most double or halve.
const THREADS: [NumberKey; 6] = [
    setting!("background.threads"),
    setting!("log.cleaner.threads"),
    setting!("num.io.threads"),
    setting!("num.network.threads"),
    setting!("num.recovery.threads.per.data.dir"),
    setting!("num.replica.fetchers"),
];
/// The minimum size of the key map of each cleaner thread.
const DEDUPE_BYTES_MIN: i64 = 1 << 20;

/// Returns a warning for each item that Apache Kafka stored in the metadata and this broker cannot
/// honor: ACLs without an authorizer, and settings of unsupported features.
pub fn unsupported_metadata_warnings(image: &Image, has_authorizer: bool) -> Vec<String> {
    let mut warnings = Vec::new();
    let entries = image.acls().count();
    if entries > 0 && !has_authorizer {
        warnings.push(format!(
            "the cluster metadata has {entries} access control entries, but they are not enforced \
             because authorizer.class.name is not set: every client may read, write and manage topics"
        ));
    }

    for (resource, overrides) in image.configs() {
        if tier::is_set(overrides, tier::ENABLE) && tier::tier_id(image, &resource.name).is_none() {
            warnings.push(format!(
                "remote.storage.enable was set for {} by Apache Kafka: Millrace cannot read that \
                 tier, serves only the local segments and uploads nothing",
                resource.name
            ));
        }

        for (name, value) in overrides {
            let key = match resource.kind {
                ResourceType::Topic => topic_key(name),
                ResourceType::Broker => any_key(name),
                ResourceType::BrokerLogger | ResourceType::Group | ResourceType::ClientMetrics => {
                    None
                }
            };
            if let Some(unsupported_feature) = key.and_then(|key| key.unsupported_feature(value)) {
                let scope = match resource.name.as_str() {
                    "" => "all brokers",
                    name => name,
                };
                warnings.push(format!(
                    "{name} is set in the cluster metadata for {scope}: it would {unsupported_feature}, \
                     which Millrace does not support"
                ));
            }
        }
    }
    warnings
}

/// Returns a warning for each static setting that a different value in the metadata overrides.
/// A cluster automatically stores the `min.insync.replicas` of its brokers' files there.
pub fn overridden_settings(view: &View<'_>) -> Vec<String> {
    let overridden = view.statics.iter().filter_map(|(name, _)| {
        let values = view.own_layers(name);
        let own = values.iter().find(|layer| layer.source == Source::StaticBroker)?;
        let effective = values.first().filter(|layer| layer.value != own.value)?;
        let scope =
            if effective.source == Source::DynamicBroker { "this node" } else { "all brokers" };
        Some(format!(
            "the configured value of {name} is overridden by a dynamic setting for {scope}; \
             change that setting with millrace config or kafka-configs.sh"
        ))
    });
    overridden.collect()
}

/// Applies Kafka's additional checks to a dynamic broker setting. The error describes the valid
/// values. Non-numeric values pass, because their type is validated elsewhere.
pub fn check_broker_value(view: &View<'_>, name: &str, value: &str) -> Result<(), SettingError> {
    if let Some(key) = any_key(name) {
        check_against_key(key, name, value)?;
    }

    let Ok(number) = value.trim().parse() else { return Ok(()) };
    check_broker_number(view, name, number)
}

/// Checks a value that is set or appended for the balancer or for replica placement. `broker` is
/// empty for all brokers.
pub fn check_cluster_value(broker: &str, name: &str, value: &str) -> Result<(), SettingError> {
    // One broker's value would apply only while that broker is the controller.
    if !broker.is_empty() && (name.starts_with("millrace.balancer.") || name == MANUAL_NODES) {
        return Err(SettingError::NotPerBroker { name: name.to_owned() });
    }
    if name == DRAINED_NODES && !is_id_list(value) {
        return Err(SettingError::DrainedNodes);
    }
    if name == MANUAL_NODES && !is_id_list(value) {
        return Err(SettingError::ManualNodes);
    }
    Ok(())
}

/// Whether a comma-separated list has only broker ids.
pub(super) fn is_id_list(list: &str) -> bool {
    let is_id = |entry: &str| entry.parse::<i32>().is_ok_and(|id| id >= 0);
    list.split(',').map(str::trim).all(|entry| entry.is_empty() || is_id(entry))
}

/// Checks a dynamic value of `key`. `name` is the key's name, with or without a listener's prefix.
fn check_against_key(key: &ConfigKey, name: &str, value: &str) -> Result<(), SettingError> {
    if let Some(unsupported_feature) = key.unsupported_feature(value) {
        return Err(SettingError::Unsupported { name: name.to_owned(), unsupported_feature });
    }

    let has_prefix = key.name != name;
    // Token settings must not change at run time: a request could otherwise make the broker
    // read any file or contact any reachable server. The controller rejects the unprefixed
    // names.
    if has_prefix && key.name.starts_with("sasl.oauthbearer.") {
        return Err(SettingError::NotDynamic { name: name.to_owned() });
    }

    if key.name == "sasl.jaas.config" && !value.trim().is_empty() {
        check_jaas(value).map_err(|error| SettingError::Jaas { name: name.to_owned(), error })?;
    }

    // The controller does not validate listener-prefixed settings.
    if has_prefix {
        key.check(value)
            .map_err(|expected| SettingError::Invalid { name: name.to_owned(), expected })?;
    }
    Ok(())
}

/// Checks the limits that apply to a number only when it is changed at run time.
fn check_broker_number(view: &View<'_>, name: &str, number: i64) -> Result<(), SettingError> {
    // As in Kafka, one change can at most halve or double a thread count.
    if let Some(key) = THREADS.iter().copied().find(|threads| threads.name() == name) {
        let current = view.number(key);
        let min = (current / 2).max(1);
        let max = current.saturating_mul(2);
        if !(min..=max).contains(&number) {
            return Err(SettingError::ThreadCount {
                name: name.to_owned(),
                current,
                number,
                min,
                max,
            });
        }
    }

    let min = match name {
        "log.cleaner.dedupe.buffer.size" => {
            DEDUPE_BYTES_MIN.saturating_mul(view.number(setting!("log.cleaner.threads")))
        }
        // Negative values mean unlimited.
        "log.retention.ms" if number == 0 => 1,
        "log.roll.ms" => 1,
        "log.roll.jitter.ms" => 0,
        _ => return Ok(()),
    };

    if number < min {
        return Err(SettingError::TooSmall { name: name.to_owned(), number, min });
    }
    Ok(())
}

fn check_offset_reset(value: &str) -> Result<(), SettingError> {
    if super::offset_reset::OffsetReset::parse(value).is_some() {
        return Ok(());
    }
    Err(SettingError::OffsetReset { value: value.to_owned() })
}

/// The client attributes that a client metrics subscription can match.
pub const CLIENT_FIELDS: [&str; 6] = [
    "client_id",
    "client_instance_id",
    "client_software_name",
    "client_software_version",
    "client_source_address",
    "client_source_port",
];

/// Validates the `match` setting of a client metrics subscription: comma-separated FIELD=PATTERN
/// entries.
pub fn check_client_match(value: &str) -> Result<(), SettingError> {
    for part in value.split(',').map(str::trim).filter(|part| !part.is_empty()) {
        let pair = part.split_once('=').map(|(field, pattern)| (field.trim(), pattern.trim()));
        let Some((field, pattern)) = pair.filter(|(_, pattern)| !pattern.is_empty()) else {
            return Err(SettingError::NotASelector { part: part.to_owned() });
        };

        if !CLIENT_FIELDS.contains(&field) {
            return Err(SettingError::UnknownField { field: field.to_owned() });
        }
        if !is_valid_pattern(pattern) {
            return Err(SettingError::InvalidPattern { pattern: pattern.to_owned() });
        }
    }
    Ok(())
}

/// Detects common mistakes in a regular expression: unbalanced brackets, a repetition without an
/// operand, and a trailing backslash. It is not compiled, because the Kafka brokers of a cluster
/// support constructs that Millrace does not.
fn is_valid_pattern(pattern: &str) -> bool {
    let mut open_groups = 0_u32;
    let mut in_class = false;
    let mut can_repeat = false;

    let mut characters = pattern.chars();
    while let Some(character) = characters.next() {
        match character {
            '\\' => {
                let Some(_escaped) = characters.next() else { return false };
                can_repeat = true;
            }
            ']' if in_class => {
                in_class = false;
                can_repeat = true;
            }
            _ if in_class => {}
            '[' => in_class = true,
            '(' => {
                open_groups += 1;
                can_repeat = false;
            }
            ')' if open_groups == 0 => return false,
            ')' => {
                open_groups -= 1;
                can_repeat = true;
            }
            // `?` needs no operand, because it also starts constructs such as `(?i)`.
            '*' | '+' if !can_repeat => return false,
            '|' => can_repeat = false,
            _ => can_repeat = true,
        }
    }

    open_groups == 0 && !in_class
}

#[cfg(test)]
mod tests {
    use millrace_replication::record::{AccessControlEntryRecord, ConfigRecord};
    use millrace_replication::{ImageDraft, Record};
    use millrace_wire::Uuid;

    use super::*;
    use crate::Statics;
    use crate::tables::GROUP;

    #[test]
    fn every_bound_is_a_configuration_that_exists() {
        for (name, ..) in GROUP_BOUNDS {
            assert!(GROUP.iter().any(|key| key.name == *name), "{name}");
        }
    }

    #[test]
    fn a_groups_times_stay_within_the_brokers_bounds() {
        let statics = Statics::default();
        let view = View::of(&statics);
        let check = |value| check_group_value(&view, "consumer.session.timeout.ms", value);
        // By default, the broker allows session timeouts from 45 to 60 seconds.
        assert!(check("45000").is_ok() && check("60000").is_ok());
        assert!(check("44999").is_err() && check("60001").is_err());
        assert!(check("x").is_ok(), "the type is validated elsewhere");

        // The interval must be below the session timeout, whose default is 45 seconds.
        let own = |ms: &str| [("share.heartbeat.interval.ms".to_owned(), ms.to_owned())].into();
        assert!(check_group_times(&view, &own("44999")).is_ok());
        assert!(check_group_times(&view, &own("45000")).is_err());
    }

    #[test]
    fn dynamic_settings_are_validated_as_in_kafka() {
        let statics = Statics::default();
        let view = View::of(&statics);
        let is_valid = |name: &str, value: &str| check_broker_value(&view, name, value).is_ok();

        // A thread count may at most halve or double its default: 8, 3 and 1 in the first rows.
        // Among the invalid values, an empty string is a placeholder that is skipped.
        for (name, valid, invalid) in [
            ("num.io.threads", ["4", "16"], ["3", "17"]),
            ("num.network.threads", ["1", "6"], ["0", "7"]),
            ("log.cleaner.threads", ["1", "2"], ["0", "3"]),
            ("log.cleaner.dedupe.buffer.size", ["1048576", "9999999"], ["1048575", "-1"]),
            ("log.retention.ms", ["1", "-1"], ["0", " 0"]),
            ("log.roll.ms", ["1", "2"], ["0", "-1"]),
            ("log.roll.jitter.ms", ["0", "1"], ["-1", "-2"]),
            ("log.cleaner.io.buffer.size", ["1", "0"], ["", ""]),
            ("sasl.jaas.config", ["", " "], ["x", "y"]),
            ("listener.name.a.ssl.engine.factory.class", ["", " "], ["/k", "x"]),
            ("listener.name.a.max.connections", ["1", "9"], ["0", "many"]),
        ] {
            assert!(valid.iter().all(|value| is_valid(name, value)), "{name}");
            let is_rejected = |value: &&str| value.is_empty() || !is_valid(name, value);
            assert!(invalid.iter().all(is_rejected), "{name}");
        }
    }

    #[test]
    fn unenforced_acls_and_settings_in_the_metadata_cause_warnings() {
        let mut draft = ImageDraft::new(&Image::empty());
        for (kind, resource, name, value) in [
            (ResourceType::Broker, "1", "listener.name.a.ssl.engine.factory.class", "/k"),
            (ResourceType::Broker, "", "num.io.threads", "9"),
        ] {
            let record = ConfigRecord {
                resource_type: kind.id(),
                resource_name: resource.to_owned(),
                name: name.to_owned(),
                value: Some(value.to_owned()),
            };
            draft.replay(0, &Record::Config(record)).unwrap();
        }

        let entry = AccessControlEntryRecord {
            id: Uuid(1),
            resource_type: 2,
            resource_name: "t".to_owned(),
            pattern_type: 3,
            principal: "User:a".to_owned(),
            host: "*".to_owned(),
            operation: 3,
            permission_type: 3,
        };
        draft.replay(0, &Record::AccessControlEntry(entry)).unwrap();
        let image = draft.finish().0;

        // The factory class always causes a warning, and the ACL only without an authorizer.
        assert_eq!(unsupported_metadata_warnings(&image, true).len(), 1);
        let warnings = unsupported_metadata_warnings(&image, false);
        assert_eq!(warnings.len(), 2, "{warnings:?}");
        assert!(warnings[0].contains("1 access control entries"), "{warnings:?}");
        assert!(
            warnings[1].contains("ssl.engine.factory.class is set")
                && warnings[1].contains("for 1:")
        );
    }

    #[test]
    fn a_static_setting_that_the_metadata_overrides_is_reported() {
        const NAME: &str = "min.insync.replicas";
        let statics = Statics::of([(NAME, "2"), ("log.retention.ms", "5")]);
        for (stored, count) in [("1", 1), ("2", 0)] {
            let cluster = [(NAME.to_owned(), stored.to_owned())].into();
            let warnings =
                overridden_settings(&View { cluster: Some(&cluster), ..View::of(&statics) });
            assert_eq!(warnings.len(), count, "{warnings:?}");
        }
    }

    #[test]
    fn cluster_settings_need_the_right_scope_and_broker_ids() {
        assert!(check_cluster_value("", "millrace.balancer.mode", "on").is_ok());
        assert!(check_cluster_value("2", "millrace.balancer.mode", "on").is_err());

        for (list, is_valid) in [("", true), ("0, 2", true), ("1,abc", false), ("-1", false)] {
            assert_eq!(check_cluster_value("", DRAINED_NODES, list).is_ok(), is_valid, "{list}");
            assert_eq!(check_cluster_value("", MANUAL_NODES, list).is_ok(), is_valid, "{list}");
        }
    }

    #[test]
    fn a_filter_names_a_field_and_a_pattern() {
        for valid in ["", "client_id=a.*", "client_id=a, client_source_port=(80|81)[0-9]{2}"] {
            assert!(check_client_match(valid).is_ok(), "{valid}");
        }
        for invalid in
            ["client_id", "client_id=", "nobody=x", "client_id=[", "client_id=*a", "client_id=a)"]
        {
            assert!(check_client_match(invalid).is_err(), "{invalid}");
        }
    }
}
