//! The static layers: file, environment and flags become one set of settings, or a refusal.

mod flags;
mod warnings;

use std::collections::BTreeMap;
use std::path::Path;

use millrace_replication::config_key::{ConfigKey, Status, find_key};

use super::authorization::open_listeners;
use super::broker::BrokerConfig;
use super::env;
use super::jaas_file::JaasFile;
use super::properties;
use super::providers;
use super::tables::{AUTHORIZER, broker_key};

pub use flags::Flags;
use flags::{advertise, apply_flags};
use warnings::{is_quoted, of_no_listener, quoted, surprising_defaults, unknown, without_tls};

/// Where a static setting was made.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Origin {
    /// For a node without any file: listens on the loopback interface, data in `./data`.
    Local,
    /// A line of the properties file.
    File {
        /// From 1.
        line: usize,
    },
    /// An environment variable.
    Environment {
        /// Its name.
        variable: String,
    },
    /// A flag of the command line.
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
    /// As written.
    pub value: String,
    /// By whom.
    pub origin: Origin,
}

/// Everything set by file, environment and flags, by name.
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

    /// The value set for a name.
    pub fn get(&self, name: &str) -> Option<&str> {
        self.settings.get(name).map(|setting| setting.value.as_str())
    }

    /// Everything that is set, by name.
    pub fn iter(&self) -> impl Iterator<Item = (&str, &Setting)> {
        self.settings.iter().map(|(name, setting)| (name.as_str(), setting))
    }

    /// Settings as if given by flags; for tests and the simulator.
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

    /// Sets `to` as `from` is set, unless it is set itself: the two are one configuration.
    fn mirror(&mut self, from: &str, to: &str) {
        if let Some(setting) = self.settings.get(from).cloned()
            && !self.settings.contains_key(to)
        {
            self.settings.insert(to.to_owned(), setting);
        }
    }

    /// The refusal of a name's value, with the place it was set at.
    pub(super) fn refuse(&self, name: &str, right: &str) -> ConfigError {
        let setting = self.settings.get(name);
        ConfigError::Value {
            name: name.to_owned(),
            value: setting.map(|setting| shown(name, &setting.value)),
            origin: setting.map(|setting| setting.origin.clone()),
            right: right.to_owned(),
        }
    }
}

/// A value as it may be printed.
fn shown(name: &str, value: &str) -> String {
    let hidden = match broker_key(base_name(name)) {
        Some(key) => key.is_sensitive(),
        // A slip in a secret's name must not print the secret.
        None => ["password", "secret", "jaas", "key"].iter().any(|part| name.contains(part)),
    };
    if hidden { "(hidden)".to_owned() } else { value.to_owned() }
}

/// Why a configuration is refused.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ConfigError {
    /// A value breaks its rule.
    Value {
        /// The configuration.
        name: String,
        /// The value; none when it is not set.
        value: Option<String>,
        /// Where it was set.
        origin: Option<Origin>,
        /// What would be right, to follow "must be".
        right: String,
    },
    /// A flag names a configuration that does not exist.
    UnknownFlag {
        /// The name as given.
        name: String,
        /// The value as given.
        value: String,
        /// What was probably meant.
        nearest: Option<&'static str>,
    },
    /// The file is not in properties syntax.
    Syntax {
        /// From 1.
        line: usize,
    },
    /// Values that are right one by one break a rule between them.
    Together(String),
    /// Settings that somebody relies on, and this broker cannot do.
    Promises(Vec<Promised>),
}

/// A setting whose meaning is a promise that this broker cannot keep.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Promised {
    /// The configuration, with a listener's prefix if it has one.
    pub name: String,
    /// Where it was set.
    pub origin: Origin,
    /// What it would do, to follow "it would ".
    pub promise: &'static str,
}

impl std::fmt::Display for ConfigError {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Value { name, value, origin, right } => {
                match value {
                    Some(value) => write!(f, "{name} = '{value}'")?,
                    None => write!(f, "{name} is not set")?,
                }
                if let Some(origin) = origin {
                    write!(f, " ({origin})")?;
                }
                write!(f, ": must be {right}")
            }
            Self::UnknownFlag { name, value, nearest } => {
                write!(f, "{name} = '{value}' (flag): unknown setting")?;
                match nearest {
                    Some(nearest) => write!(f, "; did you mean {nearest}?"),
                    None => Ok(()),
                }
            }
            Self::Syntax { line } => {
                write!(f, "line {line} of the file: \\u must be followed by four hex digits")
            }
            Self::Together(what) => f.write_str(what),
            Self::Promises(promised) => {
                let mut before = "";
                for Promised { name, origin, promise } in promised {
                    let so = if *promise == before {
                        "would too".to_owned()
                    } else {
                        format!("would {promise}")
                    };
                    let comma = if before.is_empty() { "" } else { "; " };
                    write!(f, "{comma}{name} ({origin}) {so}")?;
                    before = promise;
                }
                let them = if promised.len() == 1 { "it" } else { "them" };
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

/// Gives a file's bytes, or says why it cannot.
pub type ReadFile = fn(&Path) -> Result<Vec<u8>, String>;

/// What a configuration is loaded from. The caller has read it, or says how to.
#[derive(Clone, Debug, Default)]
pub struct Inputs<'a> {
    /// The text of the properties file, if there is one.
    pub file: Option<&'a str>,
    /// All environment variables, name and value.
    pub environment: &'a [(String, String)],
    /// The command line.
    pub flags: Flags,
    /// Reads a file that a value refers to; without it such a value is refused.
    pub read: Option<ReadFile>,
    /// `./data` holds a broker's data.
    pub has_local_data: bool,
    /// `/tmp/kafka-logs`, Kafka's default, does.
    pub has_default_data: bool,
}

/// A configuration, and what there is to say about it.
#[derive(Clone, Debug)]
pub struct Loaded {
    /// The settings, for the layers that come later.
    pub statics: Statics,
    /// What the broker runs with until dynamic configurations are known.
    pub config: BrokerConfig,
    /// The cluster id that the environment sets; see [`env::CLUSTER_ID`].
    pub cluster_id: Option<String>,
    /// One line each: names that nobody knows, and defaults that may surprise.
    pub warnings: Vec<String>,
    /// Names that are set, known, and have no meaning here; for one log line.
    pub accepted: Vec<String>,
}

/// Puts the layers together and checks them.
pub fn load(inputs: &Inputs<'_>) -> Result<Loaded, ConfigError> {
    let mut statics = Statics { jaas_file: JaasFile::load(inputs), ..Statics::default() };
    let mut warnings = Vec::new();
    let mut set = |statics: &mut Statics, name: &str, value: &str, origin: Origin| {
        if !is_known(name) {
            warnings.push(unknown(name, &origin));
        }
        statics.set(name, value, origin);
    };
    for property in properties::parse(inputs.file.unwrap_or_default())
        .map_err(|bad| ConfigError::Syntax { line: bad.line })?
    {
        set(&mut statics, &property.key, &property.value, Origin::File { line: property.line });
    }
    for (variable, value) in inputs.environment {
        if let Some(name) = env::config_name(variable) {
            let origin = Origin::Environment { variable: variable.clone() };
            set(&mut statics, &name, value, origin);
        }
    }
    set_local_defaults(&mut statics, inputs);
    apply_flags(&mut statics, &inputs.flags)?;
    warnings.extend(super::logging::apply_rust_log(&mut statics, inputs.environment));
    warnings.extend(providers::resolve(&mut statics, inputs)?);
    advertise(&mut statics, &inputs.flags);
    check_values(&statics)?;
    warnings.extend(quoted(&statics));
    if inputs.file.is_some() {
        warnings.extend(surprising_defaults(&statics, inputs));
    }
    statics.mirror("node.id", "broker.id");
    statics.mirror("broker.id", "node.id");
    let config = BrokerConfig::resolve(&super::View::of(&statics))?;
    warnings.extend(of_no_listener(&statics, &config.listeners));
    warnings.extend(without_tls(&statics, &config.listeners));
    warnings.extend(open_listeners(config.authorizer.as_ref(), &config.listeners));
    warnings.extend(super::assumed::assumed(&super::View::of(&statics), &config));
    let cluster_id = env::cluster_id(inputs.environment, &mut warnings);
    Ok(Loaded { accepted: accepted(&statics, &config), statics, config, cluster_id, warnings })
}

/// Without a file the broker is a local one, unless the environment describes a node, as in a
/// container, where the loopback interface would be of no use. A local broker stays one when its
/// first file says neither: it would come up empty, and open to the network.
fn set_local_defaults(statics: &mut Statics, inputs: &Inputs<'_>) {
    const NODE: [&str; 5] =
        ["advertised.listeners", "broker.id", "listeners", "node.id", "process.roles"];
    if inputs.file.is_some() && (!inputs.has_local_data || inputs.has_default_data) {
        return;
    }
    if NODE.iter().all(|name| statics.get(name).is_none()) {
        statics.set("listeners", "PLAINTEXT://127.0.0.1:9092", Origin::Local);
    }
    if ["log.dirs", "log.dir"].iter().all(|name| statics.get(name).is_none()) {
        statics.set("log.dirs", "data", Origin::Local);
    }
}

/// The name behind a listener's and a mechanism's prefix:
/// `listener.name.external.ssl.key.password` is `ssl.key.password` of one listener,
/// `listener.name.external.plain.sasl.jaas.config` `sasl.jaas.config` of one mechanism of it.
pub(crate) fn base_name(name: &str) -> &str {
    let Some((_, rest)) = name.strip_prefix(OF_LISTENER).and_then(|rest| rest.split_once('.'))
    else {
        return name;
    };
    match rest.split_once('.') {
        Some((_, inner)) if broker_key(rest).is_none() && broker_key(inner).is_some() => inner,
        Some(_) | None => rest,
    }
}

/// What settings of one listener begin with.
const OF_LISTENER: &str = "listener.name.";

/// Prefixes under which plug-ins of Kafka find configurations of their own.
const PLUG_IN_PREFIXES: [&str; 3] = ["config.providers.", "rlmm.config.", "rsm.config."];

/// The entry of a name, whatever prefix it has, and of those that Kafka's authorizer looks up.
pub(super) fn any_key(name: &str) -> Option<&'static ConfigKey> {
    broker_key(base_name(name)).or_else(|| find_key(AUTHORIZER, name))
}

fn is_known(name: &str) -> bool {
    any_key(name).is_some() || PLUG_IN_PREFIXES.iter().any(|prefix| name.starts_with(prefix))
}

/// The settings that have no effect, in general or in the roles of this node.
fn accepted(statics: &Statics, config: &BrokerConfig) -> Vec<String> {
    let of_other_role: &[&str] = match &config.membership {
        Some(it) if it.is_broker_only() => &OF_CONTROLLERS,
        Some(it) if it.controller_role.as_ref().is_some_and(|role| !role.has_broker) => &OF_BROKERS,
        Some(_) | None => &[],
    };
    let names = statics.iter().map(|(name, _)| name);
    let is_of_other_role =
        |name: &str| is_known(name) && of_other_role.iter().any(|it| name.starts_with(it));
    names.filter(|name| is_idle(name) || is_of_other_role(name)).map(str::to_owned).collect()
}

/// Prefixes of the settings that only a controller reads.
const OF_CONTROLLERS: [&str; 11] = [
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
const OF_BROKERS: [&str; 15] = [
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

/// Configurations that take effect for one listener.
const OF_LISTENERS: [&str; 7] = [
    "connections.max.reauth.ms",
    "max.connection.creation.rate",
    "max.connections",
    "sasl.enabled.mechanisms",
    "sasl.jaas.config",
    "sasl.server.callback.handler.class",
    "sasl.server.max.receive.size",
];

/// True for a name that is known and has no meaning here.
fn is_idle(name: &str) -> bool {
    match any_key(name) {
        // The plug-ins that these are for cannot be loaded.
        None => name.starts_with("rlmm.") || name.starts_with("rsm."),
        Some(key) => match key.status {
            Status::Accepted | Status::Internal => true,
            Status::Used | Status::InternalUsed => {
                let is_of_listeners = OF_LISTENERS.contains(&key.name)
                    || ["ssl.", "sasl.oauthbearer."].iter().any(|it| key.name.starts_with(it));
                key.name != name && !is_of_listeners
            }
            Status::Promise(_) => false,
        },
    }
}

fn check_values(statics: &Statics) -> Result<(), ConfigError> {
    for (name, setting) in statics.iter() {
        if let Some(key) = any_key(name) {
            key.check_form(&setting.value).map_err(|right| {
                let quotes = if is_quoted(&setting.value) { ", without the quotes" } else { "" };
                statics.refuse(name, &format!("{right}{quotes}"))
            })?;
        }
    }
    check_promises(statics)
}

/// Names all settings at once that would leave somebody with less than they rely on.
fn check_promises(statics: &Statics) -> Result<(), ConfigError> {
    let promised: Vec<_> = statics
        .iter()
        .filter_map(|(name, setting)| {
            let promise = any_key(name)?.promise(&setting.value)?;
            Some(Promised { name: name.to_owned(), origin: setting.origin.clone(), promise })
        })
        .collect();
    if promised.is_empty() { Ok(()) } else { Err(ConfigError::Promises(promised)) }
}

#[cfg(test)]
mod tests;
