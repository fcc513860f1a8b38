//! Merges the static layers (file, environment and flags) into one validated set of settings.

mod flags;
mod image;
mod names;
mod warnings;

use std::collections::BTreeMap;
use std::path::Path;

use millrace_quorum::placement::MANUAL_NODES;
use millrace_replication::config_key::{ConfigKey, Status, find_key};
use millrace_replication::placement::DRAINED_NODES;
use millrace_text::redact::holds_secret;
use millrace_text::units::setting_number;

use super::authorization::{mixed_listeners, open_listeners};
use super::broker::BrokerConfig;
use super::jaas_file::JaasFile;
use super::tables::{AUTHORIZER, BROKER, broker_key};
use super::{env, providers};

pub use flags::Flags;
use flags::{advertise, apply_flags};
use names::UnknownNames;
pub(super) use names::stored_name;
use warnings::{
    disabled_features, has_trailing_comment, is_quoted, quoted, surprising_defaults,
    trailing_comments, unknown_listeners, without_tls,
};

/// The place where a static setting was set.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Origin {
    /// A built-in default of a local node, which listens on the loopback interface and stores its
    /// data in `./data`.
    Local,
    /// A line of the properties file.
    File {
        /// The line number, starting at 1.
        line: usize,
    },
    /// An environment variable.
    Environment {
        /// The name of the variable.
        variable: String,
    },
    /// A command-line flag.
    Flag,
}

impl std::fmt::Display for Origin {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Local => f.write_str("built in"),
            Self::File { line } => write!(f, "line {line} of the file"),
            Self::Environment { variable } => write!(f, "environment variable {variable}"),
            Self::Flag => f.write_str("flag"),
        }
    }
}

/// A value and where it was set.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Setting {
    /// The value as written.
    pub value: String,
    /// The place where it was set.
    pub origin: Origin,
}

/// All settings from the file, the environment and the flags, by name.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Statics {
    settings: BTreeMap<String, Setting>,
    jaas_file: Option<JaasFile>,
}

impl Statics {
    /// The JAAS file that the environment names.
    pub(super) const fn jaas_file(&self) -> Option<&JaasFile> {
        self.jaas_file.as_ref()
    }

    /// Returns the value of a setting, if it is set.
    pub fn get(&self, name: &str) -> Option<&str> {
        self.settings.get(name).map(|setting| setting.value.as_str())
    }

    /// Whether a setting has another value than its default. Kafka's own files restate many defaults,
    /// so only such a value replaces what Millrace would choose.
    pub fn differs_from_default(&self, name: &str) -> bool {
        let (Some(value), Some(key)) = (self.get(name), broker_key(name)) else { return false };
        key.default != Some(key.normalize(value).as_str())
    }

    /// Returns a setting if an environment variable has set it.
    fn variable(&self, name: &str) -> Option<&Setting> {
        let setting = self.settings.get(name)?;
        matches!(setting.origin, Origin::Environment { .. }).then_some(setting)
    }

    /// Returns all settings, sorted by name.
    pub fn iter(&self) -> impl Iterator<Item = (&str, &Setting)> {
        self.settings.iter().map(|(name, setting)| (name.as_str(), setting))
    }

    /// Builds settings as if they were given by flags. Tests and the simulator use this.
    pub fn of<'a>(settings: impl IntoIterator<Item = (&'a str, &'a str)>) -> Self {
        let mut statics = Self::default();
        for (name, value) in settings {
            statics.set(name, value, Origin::Flag);
        }
        statics
    }

    pub(super) fn set(&mut self, name: &str, value: &str, origin: Origin) {
        let setting = Setting { value: value.to_owned(), origin };
        self.settings.insert(name.to_owned(), setting);
    }

    /// Copies `from` to its alias `to`, unless `to` is already set.
    fn copy_to_alias(&mut self, from: &str, to: &str) {
        if let Some(setting) = self.settings.get(from).cloned()
            && !self.settings.contains_key(to)
        {
            self.settings.insert(to.to_owned(), setting);
        }
    }

    /// Builds the error for an invalid value. `expected` completes the phrase "must be".
    pub(super) fn refuse(&self, name: &str, expected: &str) -> ConfigError {
        let setting = self.settings.get(name);
        ConfigError::Value {
            name: name.to_owned(),
            value: setting.map(|setting| redacted(name, &setting.value)),
            origin: setting.map(|setting| setting.origin.clone()),
            expected: expected.to_owned(),
        }
    }
}

/// Returns a value for display, with secrets hidden.
fn redacted(name: &str, value: &str) -> String {
    if is_secret(name) { "(hidden)".to_owned() } else { value.to_owned() }
}

pub(super) fn is_secret(name: &str) -> bool {
    any_key(name).is_some_and(ConfigKey::is_sensitive)
}

/// The reason why a configuration is invalid.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ConfigError {
    /// A value is invalid.
    Value {
        /// The name of the setting.
        name: String,
        /// The value. `None` if it is not set.
        value: Option<String>,
        /// The place where it was set.
        origin: Option<Origin>,
        /// The valid values, as a phrase that completes "must be".
        expected: String,
    },
    /// The file is not in properties syntax.
    Syntax {
        /// The line number, starting at 1.
        line: usize,
    },
    /// A name is misspelled, or values that are each valid conflict with one another.
    Invalid(String),
    /// Settings enable features that this broker does not support.
    Unsupported(Vec<UnsupportedSetting>),
}

/// A setting that enables an unsupported feature.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct UnsupportedSetting {
    /// The name of the setting, including any listener prefix.
    pub name: String,
    /// The place where it was set.
    pub origin: Origin,
    /// The effect that the setting has in Kafka, as a phrase that completes "it would".
    pub effect: &'static str,
}

impl std::fmt::Display for ConfigError {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Value { name, value, origin, expected } => {
                match value {
                    Some(value) => write!(f, "{name} = '{value}'")?,
                    None => write!(f, "{name} is not set")?,
                }
                if let Some(origin) = origin {
                    write!(f, " ({origin})")?;
                }
                write!(f, ": must be {expected}")
            }
            Self::Syntax { line } => {
                write!(f, "line {line} of the file: \\u must be followed by four hex digits")
            }
            Self::Invalid(message) => f.write_str(message),
            Self::Unsupported(settings) => {
                let mut previous_effect = None;
                for UnsupportedSetting { name, origin, effect } in settings {
                    let separator = if previous_effect.is_some() { "; " } else { "" };
                    let phrase = if previous_effect == Some(effect) { "too" } else { effect };
                    write!(f, "{separator}{name} ({origin}) would {phrase}")?;
                    previous_effect = Some(effect);
                }

                let them = if settings.len() == 1 { "it" } else { "them" };
                write!(
                    f,
                    ". Millrace does not support that: remove {them} if you do not need the feature, or keep \
                     Apache Kafka for this node"
                )
            }
        }
    }
}

impl std::error::Error for ConfigError {}

/// Reads a whole file.
pub(crate) type ReadFile = fn(&Path) -> std::io::Result<Vec<u8>>;

/// The inputs from which a configuration is loaded. The caller does all I/O.
#[derive(Clone, Debug, Default)]
pub struct Inputs<'a> {
    /// The text of the properties file, if there is one.
    pub file: Option<&'a str>,
    /// The text of the container image's own properties file, if the broker runs in that image.
    pub image_file: Option<&'a str>,
    /// The names and values of all environment variables.
    pub environment: &'a [(String, String)],
    /// The command-line flags.
    pub flags: Flags,
    /// Reads a file that a value refers to. If this is `None`, such a value is an error.
    pub read: Option<ReadFile>,
    /// Whether `./data` holds broker data.
    pub has_local_data: bool,
    /// Whether Kafka's default directory, `/tmp/kafka-logs`, holds broker data.
    pub has_default_data: bool,
}

/// A validated configuration and its warnings.
#[derive(Clone, Debug)]
pub struct Loaded {
    /// The static settings, over which the dynamic layers are resolved later.
    pub statics: Statics,
    /// The configuration that applies until the dynamic settings are known.
    pub config: BrokerConfig,
    /// The cluster id that the environment sets; see [`env::CLUSTER_ID`].
    pub cluster_id: Option<String>,
    /// Warnings to log, such as unknown names and surprising defaults.
    pub warnings: Vec<String>,
    /// The known settings that are set but have no effect. They are logged in one line.
    pub accepted: Vec<String>,
    /// A line for each setting whose value turns off something that Millrace does by default.
    pub disabled_features: Vec<String>,
}

/// Merges and validates the layers.
pub fn load(inputs: &Inputs<'_>) -> Result<Loaded, ConfigError> {
    let mut statics = Statics { jaas_file: JaasFile::load(inputs), ..Statics::default() };
    let mut unknown = UnknownNames::default();
    // Kafka starts only with one of the two settings below.
    let mut is_kafka_node = false;
    let mut set = |name: &str, value: &str, origin: Origin| {
        is_kafka_node |= matches!(name, "process.roles" | "zookeeper.connect");
        match stored_name(name) {
            Some(name) => statics.set(name, value, origin),
            None => unknown.record(name, &origin),
        }
    };

    let file = millrace_properties::parse(inputs.file.unwrap_or_default())
        .map_err(|error| ConfigError::Syntax { line: error.line })?;
    for property in file {
        set(&property.key, &property.value, Origin::File { line: property.line });
    }
    for (variable, value) in inputs.environment {
        if let Some(name) = env::config_name(variable) {
            let origin = Origin::Environment { variable: variable.clone() };
            set(&name, value, origin);
        }
    }

    let mut warnings = unknown.finish()?;
    check_misplaced_secrets(&statics)?;

    image::complete_listeners(&mut statics, inputs, is_kafka_node);
    warnings.extend(image::apply_secret_files(&mut statics, inputs)?);
    set_local_defaults(&mut statics, inputs, is_kafka_node);
    apply_flags(&mut statics, &inputs.flags)?;
    warnings.extend(super::logging::apply_rust_log(&mut statics, inputs.environment));
    // This precedes the providers, whose values are not lines of the file.
    warnings.extend(trailing_comments(&statics));
    warnings.extend(providers::resolve(&mut statics, inputs)?);
    // The flags and the providers have added values.
    check_misplaced_secrets(&statics)?;
    advertise(&mut statics, &inputs.flags);

    convert_units(&mut statics);
    check_values(&statics)?;
    warnings.extend(quoted(&statics));
    warnings.extend(surprising_defaults(&statics, inputs));

    statics.copy_to_alias("node.id", "broker.id");
    statics.copy_to_alias("broker.id", "node.id");
    let config = BrokerConfig::resolve(&super::View::of(&statics))?;
    if let Some(read) = inputs.read {
        super::drill::check_directories(&super::View::of(&statics), &config, read)?;
    }

    warnings.extend(unknown_listeners(&statics, &config.listeners));
    warnings.extend(without_tls(&statics, &config.listeners));
    warnings.extend(mixed_listeners(&super::View::of(&statics), &config.listeners));
    warnings.extend(open_listeners(config.authorizer.as_ref(), &config.listeners));
    warnings.extend(super::assumed::missing_security_settings(&super::View::of(&statics), &config));

    let cluster_id = env::cluster_id(inputs.environment, &mut warnings)
        .or_else(|| image::default_cluster_id(inputs, &config));
    Ok(Loaded {
        accepted: accepted(&statics, &config),
        disabled_features: disabled_features(&statics),
        statics,
        config,
        cluster_id,
        warnings,
    })
}

/// Keeps the broker on the loopback interface and its data in `./data`, unless Kafka's defaults are
/// expected: with the file of a Kafka node, or with any file in the container image.
fn set_local_defaults(statics: &mut Statics, inputs: &Inputs<'_>, is_kafka_node: bool) {
    let has_file = inputs.file.is_some();
    let has_kafkas_defaults = has_file && (is_kafka_node || inputs.image_file.is_some());

    // Variables describe a node in a container, where the loopback interface would be useless.
    let is_reachable = has_kafkas_defaults
        || is_kafka_node
        || ["broker.id", "node.id"].iter().any(|name| statics.variable(name).is_some())
        || ["advertised.listeners", "listeners"].iter().any(|name| statics.get(name).is_some());
    if !is_reachable {
        statics.set("listeners", "PLAINTEXT://127.0.0.1:9092", Origin::Local);
    }

    // A broker stays with the data that it has, or it would start empty.
    let uses_kafkas_directory =
        (has_file && inputs.has_default_data) || (has_kafkas_defaults && !inputs.has_local_data);
    let is_configured = ["log.dirs", "log.dir"].iter().any(|name| statics.get(name).is_some());
    if !is_configured && !uses_kafkas_directory {
        statics.set("log.dirs", "data", Origin::Local);
    }
}

/// Fails if a value that messages and DescribeConfigs show holds a secret.
fn check_misplaced_secrets(statics: &Statics) -> Result<(), ConfigError> {
    let secret_names: Vec<&str> =
        BROKER.iter().filter(|key| key.is_sensitive()).map(|key| key.name).collect();

    for (name, Setting { value, origin }) in statics.iter() {
        // The value of a plug-in's setting is never shown.
        let is_shown = !is_secret(name) && !name.ends_with('*');
        if is_shown && holds_secret(value, secret_names.iter().copied()) {
            return Err(ConfigError::Invalid(format!(
                "{name} ({origin}) holds a secret of another setting; give each its own line"
            )));
        }
    }
    Ok(())
}

/// Removes the listener and mechanism prefixes from a name.
/// `listener.name.external.ssl.key.password` becomes `ssl.key.password`, and
/// `listener.name.external.plain.sasl.jaas.config` becomes `sasl.jaas.config`.
pub fn base_name(name: &str) -> &str {
    let Some((_, rest)) = name.strip_prefix(LISTENER_PREFIX).and_then(|rest| rest.split_once('.'))
    else {
        return name;
    };
    // The next part is a mechanism only if the name is unknown with it and known without it.
    match rest.split_once('.') {
        Some((_, inner)) if broker_key(rest).is_none() && broker_key(inner).is_some() => inner,
        Some(_) | None => rest,
    }
}

/// The prefix of per-listener settings.
const LISTENER_PREFIX: &str = "listener.name.";

/// Looks up the definition of a broker or authorizer setting, ignoring any listener prefix.
pub fn any_key(name: &str) -> Option<&'static ConfigKey> {
    broker_key(base_name(name)).or_else(|| find_key(AUTHORIZER, name))
}

/// The settings that have no effect, in general or in the roles of this node.
fn accepted(statics: &Statics, config: &BrokerConfig) -> Vec<String> {
    let of_other_role: &[&str] = match &config.membership {
        Some(member) if member.is_broker_only() => &CONTROLLER_PREFIXES,
        Some(member) if member.controller_role.as_ref().is_some_and(|role| !role.has_broker) => {
            &BROKER_PREFIXES
        }
        Some(_) | None => &[],
    };

    let names = statics.iter().map(|(name, _)| name);
    let is_of_other_role = |name: &str| of_other_role.iter().any(|prefix| name.starts_with(prefix));
    names.filter(|name| has_no_effect(name) || is_of_other_role(name)).map(str::to_owned).collect()
}

/// Prefixes of the settings that only a controller reads.
const CONTROLLER_PREFIXES: [&str; 11] = [
    "auto.leader.rebalance.enable",
    "broker.session.timeout.ms",
    "controller.quorum.auto.join.enable",
    "controller.quorum.election.",
    "controller.quorum.fetch.",
    "controller.quorum.request.",
    "controller.quorum.retry.",
    "controller.quota.",
    "delete.topic.enable",
    "leader.imbalance.",
    "unclean.leader.election.",
];

/// Prefixes of the settings that only a broker reads.
const BROKER_PREFIXES: [&str; 15] = [
    "auto.create.topics.enable",
    "broker.rack",
    "group.coordinator.",
    "group.initial.",
    "group.max.",
    "group.min.",
    "log.cleaner.",
    "log.retention.",
    "log.roll.",
    "log.segment.",
    "message.max.bytes",
    "offset",
    "producer.id.",
    "replica",
    "transaction",
];

/// The settings that take effect with a listener prefix.
const PER_LISTENER_SETTINGS: [&str; 7] = [
    "connections.max.reauth.ms",
    "max.connection.creation.rate",
    "max.connections",
    "sasl.enabled.mechanisms",
    "sasl.jaas.config",
    "sasl.server.callback.handler.class",
    "sasl.server.max.receive.size",
];

/// Whether a setting is known but has no effect.
fn has_no_effect(name: &str) -> bool {
    match any_key(name) {
        // These prefixes belong to plug-ins that cannot be loaded.
        None => name.starts_with("rlmm.") || name.starts_with("rsm."),
        Some(key) => match key.status {
            Status::Accepted | Status::Internal => true,
            Status::Used | Status::InternalUsed => {
                let is_of_listeners = PER_LISTENER_SETTINGS.contains(&key.name)
                    || ["ssl.", "sasl.oauthbearer."]
                        .iter()
                        .any(|prefix| key.name.starts_with(prefix));
                // The names differ if there is a listener prefix, which only some settings support.
                key.name != name && !is_of_listeners
            }
            Status::Unsupported(_) => false,
        },
    }
}

/// Replaces durations and sizes by the plain numbers that clients expect from DescribeConfigs.
/// Invalid ones stay as they were written, and [`check_values`] refuses them.
fn convert_units(statics: &mut Statics) {
    for (name, setting) in &mut statics.settings {
        if let Some(key) = any_key(name)
            && let Some(Ok(number)) = setting_number(key.name, &setting.value)
        {
            setting.value = number.to_string();
        }
    }
}

fn check_values(statics: &Statics) -> Result<(), ConfigError> {
    for (name, setting) in statics.iter() {
        if let Some(key) = any_key(name) {
            key.check_form(&setting.value).map_err(|expected| {
                let hint = if is_quoted(&setting.value) {
                    ", without the quotes"
                } else if has_trailing_comment(setting) {
                    ", without a comment on the same line"
                } else {
                    ""
                };
                let units = match setting_number(key.name, &setting.value) {
                    Some(Err(error)) if hint.is_empty() => format!("; {error}"),
                    _ => String::new(),
                };
                statics.refuse(name, &format!("{expected}{hint}{units}"))
            })?;
        }
    }

    for name in [DRAINED_NODES, MANUAL_NODES] {
        if !statics.get(name).is_none_or(super::resources::is_id_list) {
            return Err(statics.refuse(name, "comma-separated broker ids"));
        }
    }
    check_supported(statics)
}

/// Rejects settings that enable unsupported features, and reports all of them in one error.
fn check_supported(statics: &Statics) -> Result<(), ConfigError> {
    let unsupported: Vec<_> = statics
        .iter()
        .filter_map(|(name, setting)| {
            let effect = any_key(name)?.unsupported_feature(&setting.value)?;
            Some(UnsupportedSetting {
                name: name.to_owned(),
                origin: setting.origin.clone(),
                effect,
            })
        })
        .collect();
    if unsupported.is_empty() { Ok(()) } else { Err(ConfigError::Unsupported(unsupported)) }
}

#[cfg(test)]
mod tests;
