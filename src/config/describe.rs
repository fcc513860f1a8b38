//! Builds the results of DescribeConfigs: each setting of a resource with its value and source.

use std::collections::BTreeSet;

use millrace_replication::config_key::{ConfigKey, UpdateMode};
use millrace_replication::image::Overrides;

use super::layers::any_key;
use super::tables::{
    BROKER, CLIENT_METRICS, GROUP, TOPIC, broker_key, group_synonym, is_always_described,
    is_listed_synonym, topic_synonym,
};
use super::view::{Found, Source, View};
use crate::logging::LogLevels;

/// A value that would take effect if the values of higher precedence were removed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Synonym {
    /// The name under which the value is set. It may differ from the requested name.
    pub name: String,
    /// The value. `None` if it is sensitive.
    pub value: Option<String>,
    /// The layer that sets the value.
    pub source: Source,
}

/// One setting of a resource.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Described {
    /// The name of the setting.
    pub name: String,
    /// The effective value. `None` if it is null or sensitive.
    pub value: Option<String>,
    /// The layer that sets the effective value.
    pub source: Source,
    /// Whether the setting cannot be changed at run time.
    pub read_only: bool,
    /// Whether the value must be hidden.
    pub sensitive: bool,
    /// All values, starting with the effective one.
    pub synonyms: Vec<Synonym>,
    /// The protocol's code for the type, or 0 for an unknown setting.
    pub kind: i8,
    /// The description, if the setting is known.
    pub documentation: Option<&'static str>,
}

/// The requested setting names. `None` requests all settings.
pub type Wanted<'a> = Option<&'a [&'a str]>;

fn is_wanted(wanted: Wanted<'_>, name: &str) -> bool {
    wanted.is_none_or(|names| names.contains(&name))
}

fn is_set(overrides: Option<&Overrides>, name: &str) -> bool {
    overrides.is_some_and(|overrides| overrides.contains_key(name))
}

/// Describes the requested settings of a topic, sorted by name.
pub fn describe_topic(
    view: &View<'_>,
    overrides: Option<&Overrides>,
    wanted: Wanted<'_>,
) -> Vec<Described> {
    TOPIC
        .iter()
        .filter(|key| is_set(overrides, key.name) || is_always_described(key))
        .filter(|key| is_wanted(wanted, key.name))
        .map(|key| {
            let mut found = view.all_of_topic(overrides, key.name);
            let value = found.first().map(|found| found.value.clone());
            found.retain(|found| found.name == key.name || is_listed_synonym(found.name));
            match topic_synonym(key.name) {
                // Kafka's list of broker values starts with the topic setting's direct counterpart.
                // A synonym in another unit is not listed before it or without it.
                Some(broker) => {
                    let own = found.iter().take_while(|it| it.source == Source::Topic).count();
                    let others = found[own..].iter().take_while(|it| it.name != broker).count();
                    found.drain(own..own + others);
                }
                // Kafka also lists no default for a setting that exists only for topics.
                None => found.retain(|found| found.source != Source::Default),
            }
            Described { value, ..described(key, &found, false) }
        })
        .collect()
}

/// Describes the requested settings of this broker, sorted by name. Unknown names that are set are
/// included.
pub fn describe_broker(view: &View<'_>, wanted: Wanted<'_>) -> Vec<Described> {
    let mut names: BTreeSet<&str> =
        BROKER.iter().filter(|key| is_always_described(key)).map(|key| key.name).collect();
    names.extend(view.statics.iter().map(|(name, _)| name));
    for overrides in [view.broker, view.cluster].into_iter().flatten() {
        names.extend(overrides.keys().map(String::as_str));
    }
    names
        .into_iter()
        .filter(|name| is_wanted(wanted, name))
        .map(|name| {
            let mut found = view.all(name);
            // A synonym in another unit is not listed before the name itself.
            let others = found.iter().take_while(|found| found.name != name).count();
            found.drain(..others);
            match broker_key(name) {
                Some(key) => {
                    let mut described = described(key, &found, key.update == UpdateMode::ReadOnly);
                    described.value = own_value(&found, name, key);
                    described
                }
                None => of_listener(view, name, found),
            }
        })
        .collect()
}

/// Lists the values of a listener-prefixed setting, followed by those of the unprefixed setting.
/// The value is reported as written, because Kafka's configuration does not know the prefixed name.
fn of_listener<'a>(view: &View<'a>, name: &'a str, mut found: Vec<Found<'a>>) -> Described {
    let Some(key) = any_key(name).filter(|key| key.name != name) else {
        return unknown(name, &found);
    };
    found.extend(view.all(key.name));
    let described = described(key, &found, true);
    let written = found.first().map(|found| found.written.to_owned());
    Described { name: name.to_owned(), value: described.value.and(written), ..described }
}

/// Returns the value under the setting's own name. As in Kafka, it is null if only a synonym is
/// set.
fn own_value(found: &[Found<'_>], name: &str, key: &ConfigKey) -> Option<String> {
    if key.is_sensitive() {
        return None;
    }
    found.iter().find(|found| found.name == name).map(|found| key.plain(found.written))
}

/// Describes the cluster-wide dynamic broker settings. Only those that are set are returned.
pub fn describe_cluster(cluster: Option<&Overrides>, wanted: Wanted<'_>) -> Vec<Described> {
    stored(cluster, wanted, any_key, Source::DynamicDefaultBroker)
}

/// Describes the requested loggers with their effective levels.
pub fn describe_loggers(levels: &LogLevels, wanted: Wanted<'_>) -> Vec<Described> {
    let loggers = levels.all().filter(|(name, _)| wanted.is_none_or(|names| names.contains(name)));
    let described = loggers.map(|(name, level)| Described {
        name: name.to_owned(),
        value: Some(level.name().to_owned()),
        source: Source::BrokerLogger,
        read_only: false,
        sensitive: false,
        synonyms: Vec::new(),
        kind: 0,
        documentation: None,
    });
    described.collect()
}

/// Describes the requested settings of a group.
pub fn describe_group(
    view: &View<'_>,
    overrides: Option<&Overrides>,
    wanted: Wanted<'_>,
) -> Vec<Described> {
    GROUP
        .iter()
        .filter(|key| is_set(overrides, key.name) || is_always_described(key))
        .filter(|key| is_wanted(wanted, key.name))
        .map(|key| {
            let mut found: Vec<_> = own(overrides, key.name, Source::Group).collect();
            match group_synonym(key.name) {
                Some(broker) => found.extend(view.all(broker)),
                None => found.extend(built_in(key)),
            }
            for found in &mut found {
                found.value = key.plain(&found.value);
            }
            described(key, &found, false)
        })
        .collect()
}

/// Describes the requested settings of a client metrics subscription.
pub fn describe_client_metrics(
    overrides: Option<&Overrides>,
    wanted: Wanted<'_>,
) -> Vec<Described> {
    CLIENT_METRICS
        .iter()
        .filter(|key| is_wanted(wanted, key.name))
        .map(|key| {
            let found: Vec<_> = own(overrides, key.name, Source::ClientMetrics).collect();
            let mut described = described(key, &found, false);
            described.value = described.value.or_else(|| key.default.map(str::to_owned));
            described
        })
        .collect()
}

fn own<'a>(
    overrides: Option<&'a Overrides>,
    name: &'a str,
    source: Source,
) -> impl Iterator<Item = Found<'a>> {
    let value = overrides.and_then(|overrides| overrides.get(name));
    value.map(|value| found_at(name, value, source)).into_iter()
}

fn built_in(key: &'static ConfigKey) -> Option<Found<'static>> {
    key.default.map(|value| found_at(key.name, value, Source::Default))
}

fn found_at<'a>(name: &'a str, value: &'a str, source: Source) -> Found<'a> {
    Found { name, written: value, value: value.trim().to_owned(), source }
}

fn stored(
    overrides: Option<&Overrides>,
    wanted: Wanted<'_>,
    key: impl Fn(&str) -> Option<&'static ConfigKey>,
    source: Source,
) -> Vec<Described> {
    overrides
        .into_iter()
        .flatten()
        .filter(|(name, _)| is_wanted(wanted, name))
        .map(|(name, value)| {
            // The value is reported as written, because nothing has parsed it.
            let found = [Found { name, written: value, value: value.clone(), source }];
            match key(name) {
                Some(key) => Described {
                    name: name.clone(),
                    ..described(key, &found, key.name != name.as_str())
                },
                None => unknown(name, &found),
            }
        })
        .collect()
}

fn described(key: &'static ConfigKey, found: &[Found<'_>], read_only: bool) -> Described {
    let hidden = key.is_sensitive();
    let show = |value: &str| (!hidden).then(|| value.to_owned());
    Described {
        name: key.name.to_owned(),
        value: found.first().and_then(|found| show(&found.value)),
        source: found.first().map_or(Source::Default, |found| found.source),
        read_only,
        sensitive: hidden,
        synonyms: synonyms(found, hidden),
        kind: key.kind.id(),
        documentation: Some(key.doc),
    }
}

/// Describes an unknown setting. It may hold a secret, so its value is hidden.
fn unknown(name: &str, found: &[Found<'_>]) -> Described {
    Described {
        name: name.to_owned(),
        value: None,
        source: found.first().map_or(Source::Default, |found| found.source),
        read_only: true,
        sensitive: true,
        synonyms: synonyms(found, true),
        kind: 0,
        documentation: None,
    }
}

fn synonyms(found: &[Found<'_>], hidden: bool) -> Vec<Synonym> {
    found
        .iter()
        .map(|found| Synonym {
            name: found.name.to_owned(),
            // A topic's own value needs no unit conversion.
            value: (!hidden).then(|| {
                let is_own = found.source == Source::Topic;
                if is_own { found.value.clone() } else { found.written.to_owned() }
            }),
            source: found.source,
        })
        .collect()
}

#[cfg(test)]
mod tests;
