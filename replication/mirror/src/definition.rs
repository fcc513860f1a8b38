//! The definition of a mirror, which is stored as JSON in a cluster-wide setting.

use std::ops::Range;

use millrace_replication::controller::mirror::MANAGED;
use millrace_replication::record::ConfigRecord;
use millrace_replication::{ConfigResource, Image, Record};
use millrace_text::pattern::{PatternError, compile_anchored};
use regex::Regex;
use serde::{Deserialize, Serialize};

use crate::MirrorError;

/// The size limit of the settings as JSON. It keeps a definition within one Kafka string.
const SETTINGS_BYTES_MAX: usize = 24_000;
/// The size limit of a compiled pattern.
const COMPILED_BYTES_MAX: usize = 1 << 21;

/// What the operator chooses for a mirror.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Settings {
    /// The source's bootstrap addresses, as `host:port`.
    pub from: Vec<String>,
    /// The pattern of the topics to copy.
    pub topics: String,
    /// The pattern of the topics to leave out.
    pub exclude: String,
    /// The pattern of the groups whose offsets are copied.
    pub groups: String,
    /// The limit for the whole cluster in bytes per second, or 0 for none.
    pub throttle: u64,
    /// The replication factor of new topics. Without it, the source's applies as far as possible.
    pub replication_factor: Option<i16>,
    /// How often topics, their settings and group offsets are copied.
    pub sync_interval_ms: u64,
}

impl Settings {
    /// Returns the default settings for copying `topics`.
    pub fn new(from: Vec<String>, topics: String) -> Self {
        Self {
            from,
            topics,
            exclude: String::new(),
            groups: ".*".to_owned(),
            throttle: 0,
            replication_factor: None,
            sync_interval_ms: 5_000,
        }
    }

    /// Whether the group pattern selects groups that only a listing of the source can find.
    pub fn has_unnamed_groups(&self) -> bool {
        literal_names(&self.groups).count() < alternatives(&self.groups).count()
    }

    /// Whether the topic pattern selects topics that only a listing of the source can find.
    pub(crate) fn has_unnamed_topics(&self) -> bool {
        literal_names(&self.topics).count() < alternatives(&self.topics).count()
    }

    /// Checks settings that are about to be stored. It is stricter than [`Self::compile`].
    pub(crate) fn validate(&self) -> Result<(), MirrorError> {
        self.compile()?;

        for pattern in [&self.topics, &self.exclude, &self.groups] {
            compile_anchored(&alternation(pattern), COMPILED_BYTES_MAX)
                .map_err(|error| invalid_pattern(pattern, &error))?;
        }
        Ok(())
    }

    /// Validates the settings and compiles their patterns.
    pub fn compile(&self) -> Result<Filter, MirrorError> {
        if self.from.is_empty() || self.from.iter().any(|address| split_address(address).is_none())
        {
            return Err(MirrorError::InvalidAddress);
        }
        if self.topics.trim().is_empty() {
            return Err(MirrorError::EmptyTopicPattern);
        }
        // The throttle is in bytes per second, and 0 disables it.
        if (1..1_000).contains(&self.throttle) {
            return Err(MirrorError::ThrottleTooLow);
        }
        if self.replication_factor.is_some_and(|factor| factor < 1) {
            return Err(MirrorError::InvalidReplicationFactor);
        }
        if !(100..=3_600_000).contains(&self.sync_interval_ms) {
            return Err(MirrorError::InvalidSyncInterval);
        }
        if to_json(self).len() > SETTINGS_BYTES_MAX {
            return Err(MirrorError::PatternsTooLong);
        }

        Ok(Filter {
            topics: compile(&self.topics)?,
            exclude: compile(&self.exclude)?,
            groups: compile(&self.groups)?,
        })
    }
}

/// Splits `host:port`, and removes the brackets of an IPv6 address.
pub fn split_address(address: &str) -> Option<(&str, u16)> {
    let (host, port) = address.rsplit_once(':').filter(|(host, _)| !host.is_empty())?;
    Some((host.trim_matches(['[', ']']), port.parse().ok()?))
}

/// The compiled patterns of a mirror.
#[derive(Clone, Debug)]
pub struct Filter {
    topics: Regex,
    exclude: Regex,
    groups: Regex,
}

impl Filter {
    /// Whether a topic is to be copied. Names that begin with `__` belong to brokers and vendors.
    pub fn has_topic(&self, name: &str) -> bool {
        !name.starts_with("__") && self.topics.is_match(name) && !self.exclude.is_match(name)
    }

    /// Whether a group's offsets are to be copied.
    pub fn has_group(&self, name: &str) -> bool {
        self.groups.is_match(name)
    }
}

/// Splits a list of regular expressions at the commas outside of braces and brackets.
fn alternatives(pattern: &str) -> impl Iterator<Item = &str> {
    let mut depth = 0;
    let parts = pattern.split(move |symbol| {
        match symbol {
            '{' | '[' => depth += 1,
            '}' | ']' => depth -= 1,
            _ => {}
        }
        symbol == ',' && depth == 0
    });
    parts.map(str::trim).filter(|part| !part.is_empty())
}

/// Returns the parts of a pattern that are plain names. A dot is taken literally.
pub fn literal_names(pattern: &str) -> impl Iterator<Item = String> {
    let is_plain = |symbol: char| symbol.is_alphanumeric() || "._-".contains(symbol);
    let parts = alternatives(pattern).map(|part| part.replace(r"\.", "."));
    parts.filter(move |part| part.chars().all(is_plain))
}

/// Converts a comma-separated list of regular expressions into a single one.
fn alternation(pattern: &str) -> String {
    alternatives(pattern).collect::<Vec<_>>().join("|")
}

/// Compiles a comma-separated list of Java patterns, each of which must match a whole name.
fn compile(pattern: &str) -> Result<Regex, MirrorError> {
    let joined = alternation(pattern);
    let regex = compile_anchored(&joined, COMPILED_BYTES_MAX).or_else(|error| {
        // Earlier versions stored patterns such as `a)|(b` and `[[:alpha:]]`.
        let anchored = format!("^(?:{joined})$");
        millrace_text::pattern::compile(&anchored, COMPILED_BYTES_MAX).or(Err(error))
    });
    regex.map_err(|error| invalid_pattern(pattern, &error))
}

fn invalid_pattern(pattern: &str, error: &PatternError) -> MirrorError {
    MirrorError::InvalidPattern { pattern: pattern.to_owned(), reason: error.to_string() }
}

/// The stage of a mirror's lifecycle.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum State {
    /// The mirror follows its source.
    Mirroring,
    /// The mirror has no connection to its source.
    Paused,
    /// The mirror follows its source, and is promoted once it has everything.
    Draining,
    /// The leaders prepare their logs for producers. This cannot be undone.
    Promoting,
    /// All topics are ordinary topics.
    Promoted,
}

impl State {
    /// Whether the brokers fetch from the source.
    pub const fn is_following(self) -> bool {
        matches!(self, Self::Mirroring | Self::Draining)
    }

    /// Whether the mirror will never follow its source again.
    pub const fn is_detached(self) -> bool {
        matches!(self, Self::Promoting | Self::Promoted)
    }
}

/// A mirror, without its credentials.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Mirror {
    /// The mirror's name.
    pub name: String,
    /// Increases with each change of the state or the settings. Brokers then reconnect, so a report
    /// with this version describes the source as it was after the change.
    pub version: i64,
    /// The stage of the mirror's lifecycle.
    pub state: State,
    /// The operator's settings.
    pub settings: Settings,
    /// Whether TLS or SASL settings were given.
    pub has_security: bool,
    /// The id of the source, from the first contact.
    pub source_cluster_id: Option<String>,
    /// Producer ids that this cluster never assigns.
    pub reserved_producer_ids: Range<i64>,
    /// Whether the promotion did not wait for the source.
    #[serde(default)]
    pub is_forced: bool,
}

impl Mirror {
    /// Returns all mirrors of a cluster.
    pub fn all(image: &Image) -> impl Iterator<Item = Self> {
        let settings = image.cluster_config().into_iter().flatten();
        let definitions = settings.filter(|(name, _)| is_definition(name));
        definitions.filter_map(|(_, value)| serde_json::from_str(value).ok())
    }

    /// Returns the record that stores the mirror.
    pub(crate) fn record(&self) -> Record {
        cluster_setting(format!("{MANAGED}{}", self.name), Some(to_json(self)))
    }

    /// Returns the record that stores the mirror's next version.
    pub(crate) fn next_version(self, state: State) -> Record {
        Self { state, version: self.version + 1, ..self }.record()
    }
}

/// Whether a cluster-wide setting holds a [`Mirror`], and therefore no secret.
pub fn is_definition(setting: &str) -> bool {
    setting.strip_prefix(MANAGED).is_some_and(|name| !name.contains('.'))
}

pub(crate) fn to_json(value: &impl Serialize) -> String {
    serde_json::to_string(value).expect("all map keys are strings or numbers")
}

pub(crate) fn cluster_setting(name: String, value: Option<String>) -> Record {
    setting(ConfigResource::cluster_default(), name, value)
}

pub(crate) fn setting(resource: ConfigResource, name: String, value: Option<String>) -> Record {
    let resource_type = resource.kind.id();
    let resource_name = resource.name;
    Record::Config(ConfigRecord { resource_type, resource_name, name, value })
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::{MirrorError, Settings};

    #[test]
    fn patterns_have_their_meaning_in_java() {
        let settings = Settings::new(vec!["source:9092".to_owned()], r"[\w-.]+\Q.\Ea".to_owned());

        assert_matches!(settings.validate(), Ok(()));
        assert!(settings.compile().unwrap().has_topic("web-1.a"));
    }

    #[test]
    fn unbalanced_pattern_is_refused_but_a_stored_one_still_compiles() {
        let settings = Settings::new(vec!["source:9092".to_owned()], "a)|(b".to_owned());

        assert_matches!(settings.validate(), Err(MirrorError::InvalidPattern { .. }));
        let topics = settings.compile().unwrap().topics;
        assert!(topics.is_match("a-suffix") && topics.is_match("prefix-b"));
    }
}
