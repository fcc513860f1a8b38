//! The tables that define all settings, and the synonyms between them.
//!
//! The entries are in the submodules `broker` and `topic`. Tests check that they are sorted, that
//! their defaults are valid, that their status matches the code, and that `docs/CONFIG.md` is up to
//! date.

mod broker;
mod topic;

use millrace_replication::config_key::{ConfigKey, ConfigTables, Status, find_key};

pub use broker::{AUTHORIZER, BROKER};
pub(crate) use topic::CLIENT_METRICS;
pub use topic::{GROUP, TOPIC};

/// The least `segment.bytes` and `log.segment.bytes`.
pub const SEGMENT_BYTES_MIN: i32 = 1 << 20;

/// Defines a table. Each entry is `"name" Kind default, rule, update mode, status,
/// "documentation";`.
macro_rules! keys {
    ($($name:literal $kind:ident $default:expr, $rule:expr, $update:ident, $status:expr, $doc:literal;)*) => {
        &[$(ConfigKey {
            name: $name,
            kind: ConfigKind::$kind,
            default: $default,
            rule: $rule,
            update: UpdateMode::$update,
            status: $status,
            doc: $doc,
        },)*]
    };
}
use keys;

/// The tables against which the controller validates changes.
pub const TABLES: ConfigTables =
    ConfigTables { topic: TOPIC, broker: BROKER, group: GROUP, client_metrics: CLIENT_METRICS };

/// The conversion from a synonym's value to the unit of the setting that it replaces.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Unit {
    /// The value is unchanged.
    Same,
    /// The value is in milliseconds, and any negative value means unlimited.
    Milliseconds,
    /// The value is converted from minutes to milliseconds.
    Minutes,
    /// The value is converted from hours to milliseconds.
    Hours,
}

impl Unit {
    /// Converts a value. The result saturates at `i64::MAX`.
    pub(crate) fn convert(self, value: &str) -> String {
        let factor: i64 = match self {
            Self::Same => return value.to_owned(),
            Self::Milliseconds => 1,
            Self::Minutes => 60_000,
            Self::Hours => 3_600_000,
        };

        match value.trim().parse::<i64>() {
            // "Unlimited" is -1 in every unit.
            Ok(number) if number < 0 => "-1".to_owned(),
            Ok(number) => number.saturating_mul(factor).to_string(),
            Err(_) => value.to_owned(),
        }
    }
}

/// Broker settings with their synonyms in other units, in order of precedence.
const BROKER_SYNONYMS: [(&str, &[(&str, Unit)]); 4] = [
    (
        "log.flush.interval.ms",
        &[("log.flush.interval.ms", Unit::Same), ("log.flush.scheduler.interval.ms", Unit::Same)],
    ),
    (
        "log.retention.ms",
        &[
            ("log.retention.ms", Unit::Milliseconds),
            ("log.retention.minutes", Unit::Minutes),
            ("log.retention.hours", Unit::Hours),
        ],
    ),
    (
        "log.roll.jitter.ms",
        &[("log.roll.jitter.ms", Unit::Same), ("log.roll.jitter.hours", Unit::Hours)],
    ),
    ("log.roll.ms", &[("log.roll.ms", Unit::Same), ("log.roll.hours", Unit::Hours)]),
];

/// Synonyms from which Kafka takes values but which it does not list in DescribeConfigs.
const UNLISTED_SYNONYMS: [&str; 2] = ["log.flush.scheduler.interval.ms", "log.roll.jitter.hours"];

/// Whether DescribeConfigs lists `synonym` among the synonyms of another setting.
pub(crate) fn is_listed_synonym(synonym: &str) -> bool {
    !UNLISTED_SYNONYMS.contains(&synonym)
}

/// Whether DescribeConfigs returns a setting even if it is not set.
pub(crate) fn is_always_described(key: &ConfigKey) -> bool {
    !matches!(key.status, Status::Internal | Status::InternalUsed)
}

/// Maps each topic setting to the broker setting that supplies its default. Topic settings that are
/// not listed have none.
const TOPIC_SYNONYMS: [(&str, &str); 37] = [
    ("cleanup.policy", "log.cleanup.policy"),
    ("compression.gzip.level", "compression.gzip.level"),
    ("compression.lz4.level", "compression.lz4.level"),
    ("compression.type", "compression.type"),
    ("compression.zstd.level", "compression.zstd.level"),
    ("delete.retention.ms", "log.cleaner.delete.retention.ms"),
    ("file.delete.delay.ms", "log.segment.delete.delay.ms"),
    ("flush.messages", "log.flush.interval.messages"),
    ("flush.ms", "log.flush.interval.ms"),
    ("index.interval.bytes", "log.index.interval.bytes"),
    ("local.retention.bytes", "log.local.retention.bytes"),
    ("local.retention.ms", "log.local.retention.ms"),
    ("max.compaction.lag.ms", "log.cleaner.max.compaction.lag.ms"),
    ("max.decompressed.message.bytes", "max.decompressed.message.bytes"),
    ("max.message.bytes", "message.max.bytes"),
    ("message.timestamp.after.max.ms", "log.message.timestamp.after.max.ms"),
    ("message.timestamp.before.max.ms", "log.message.timestamp.before.max.ms"),
    ("message.timestamp.type", "log.message.timestamp.type"),
    ("millrace.durability", "millrace.durability"),
    ("millrace.merge.ms", "millrace.merge.ms"),
    ("millrace.retention.min.ms", "millrace.retention.min.ms"),
    ("millrace.segment.compression", "millrace.segment.compression"),
    ("millrace.segment.compression.lag.ms", "millrace.segment.compression.lag.ms"),
    ("millrace.validation", "millrace.validation"),
    ("min.cleanable.dirty.ratio", "log.cleaner.min.cleanable.ratio"),
    ("min.compaction.lag.ms", "log.cleaner.min.compaction.lag.ms"),
    ("min.insync.replicas", "min.insync.replicas"),
    ("preallocate", "log.preallocate"),
    ("remote.copy.lag.bytes", "log.remote.copy.lag.bytes"),
    ("remote.copy.lag.ms", "log.remote.copy.lag.ms"),
    ("retention.bytes", "log.retention.bytes"),
    ("retention.ms", "log.retention.ms"),
    ("segment.bytes", "log.segment.bytes"),
    ("segment.index.bytes", "log.index.size.max.bytes"),
    ("segment.jitter.ms", "log.roll.jitter.ms"),
    ("segment.ms", "log.roll.ms"),
    ("unclean.leader.election.enable", "unclean.leader.election.enable"),
];

/// Returns the names under which a broker setting is looked up, in order. Most settings have only
/// their own name.
pub(crate) fn broker_synonyms(name: &str) -> Vec<(&str, Unit)> {
    match BROKER_SYNONYMS.iter().find(|(primary, _)| *primary == name) {
        Some((_, synonyms)) => synonyms.to_vec(),
        // A synonym of lower precedence is also looked up only under its own name, and keeps its unit.
        None => vec![(name, Unit::Same)],
    }
}

/// Returns the broker setting that supplies the default of a topic setting, if there is one.
pub fn topic_synonym(name: &str) -> Option<&'static str> {
    TOPIC_SYNONYMS.iter().find(|(topic, _)| *topic == name).map(|(_, broker)| *broker)
}

/// Returns the broker setting that supplies the default of a group setting, if there is one.
pub(crate) fn group_synonym(name: &str) -> Option<&'static str> {
    if name == "streams.assignor.name" {
        return Some("group.streams.assignors");
    }

    BROKER
        .iter()
        .map(|key| key.name)
        .find(|broker| broker.strip_prefix("group.").is_some_and(|rest| rest == name))
}

/// Returns the definition of a broker setting.
pub fn broker_key(name: &str) -> Option<&'static ConfigKey> {
    find_key(BROKER, name)
}

/// Whether a broker setting can have this value.
pub(super) fn is_valid(name: &str, value: &str) -> bool {
    broker_key(name).is_some_and(|key| key.check(value).is_ok())
}

/// Returns the definition of a topic setting.
pub fn topic_key(name: &str) -> Option<&'static ConfigKey> {
    find_key(TOPIC, name)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_table_is_sorted_without_repeats_and_its_defaults_pass_its_rules() {
        for table in [BROKER, TOPIC, GROUP, CLIENT_METRICS] {
            for pair in table.windows(2) {
                assert!(pair[0].name < pair[1].name, "{} {}", pair[0].name, pair[1].name);
            }
            for key in table {
                if let Some(default) = key.default {
                    // This includes Kafka's empty defaults of the two quorum lists and its limits
                    // of -1.
                    assert_eq!(key.check(default), Ok(()), "{} = {default}", key.name);
                }
                assert!(key.doc.ends_with('.'), "{}", key.name);
            }
        }
    }

    /// Collects the code under a directory, without tests and without the files that only list or
    /// validate settings.
    fn read_code(path: &std::path::Path, code: &mut String) {
        let skipped = [
            "tests",
            "tests.rs",
            "tables",
            "tables.rs",
            "config/src/resources.rs",
            "shared_defaults.rs",
        ];
        if skipped.iter().any(|name| path.ends_with(name)) {
            return;
        }

        if path.is_dir() {
            for entry in std::fs::read_dir(path).unwrap() {
                read_code(&entry.unwrap().path(), code);
            }
        } else if path.extension().is_some_and(|extension| extension == "rs") {
            let text = std::fs::read_to_string(path).unwrap();
            code.push_str(text.split("#[cfg(test)]\nmod tests").next().unwrap());
        }
    }

    /// The status column of `docs/CONFIG.md` must agree with the code: a setting is `used` exactly
    /// if the broker reads it, by its own name or as a synonym of a setting that it reads.
    #[test]
    fn a_setting_is_marked_as_used_exactly_if_the_code_reads_it() {
        let root = std::path::Path::new(env!("CARGO_MANIFEST_DIR")).join("../..");
        let mut code = String::new();
        // The group coordinator and tiered storage read some of their settings themselves.
        for directory in [
            "src",
            "broker",
            "coordinators/groups/src",
            "replication/src/controller/tier.rs",
            "tier/store/src",
        ] {
            read_code(&root.join(directory), &mut code);
        }

        let is_named = |name: &str| code.contains(&format!("\"{name}\""));
        let defaults = TOPIC_SYNONYMS.iter().filter(|(topic, _)| is_named(topic));
        let synonyms: Vec<_> = defaults.flat_map(|(_, broker)| broker_synonyms(broker)).collect();

        let keys = [AUTHORIZER, BROKER, TOPIC, GROUP].into_iter().flatten();
        let wrong = keys.filter(|key| {
            let is_read = is_named(key.name) || synonyms.iter().any(|(name, _)| *name == key.name);
            is_read != matches!(key.status, Status::Used | Status::InternalUsed)
        });
        assert_eq!(wrong.map(|key| key.name).collect::<Vec<_>>(), [""; 0]);
    }

    #[test]
    fn every_synonym_names_configurations_that_exist() {
        for (topic, broker) in TOPIC_SYNONYMS {
            assert!(topic_key(topic).is_some(), "{topic}");
            assert!(broker_key(broker).is_some(), "{broker}");
        }

        for (_, synonyms) in BROKER_SYNONYMS {
            for (name, _) in synonyms {
                assert!(broker_key(name).is_some(), "{name}");
            }
        }
    }
}
