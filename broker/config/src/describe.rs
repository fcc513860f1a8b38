//! Builds the results of DescribeConfigs: each setting of a resource with its value and source.

use std::collections::BTreeSet;

use millrace_collections::CollectTree as _;
use millrace_logging::LogLevels;
use millrace_replication::Image;
use millrace_replication::config_key::{ConfigKey, UpdateMode};
use millrace_replication::image::{Overrides, Partition};

use super::layers::any_key;
use super::tables::{
    BROKER, CLIENT_METRICS, GROUP, TOPIC, broker_key, group_synonym, is_always_described,
    is_listed_synonym, topic_synonym,
};
use super::view::{LayerValue, Source, View};

/// Whether a setting is described as read-only.
const READ_ONLY: bool = true;
const WRITABLE: bool = false;

/// The protocol's code for the type of a setting that has no definition.
const UNKNOWN_KIND: i8 = 0;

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
pub struct SettingDescription {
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
pub type NameFilter<'a> = Option<&'a [&'a str]>;

fn is_wanted(wanted: NameFilter<'_>, name: &str) -> bool {
    wanted.is_none_or(|names| names.contains(&name))
}

fn is_set(overrides: Option<&Overrides>, name: &str) -> bool {
    overrides.is_some_and(|overrides| overrides.contains_key(name))
}

/// Describes the requested settings of a topic that exists, sorted by name.
pub fn describe_stored_topic(
    view: &View<'_>,
    image: &Image,
    topic: &str,
    wanted: NameFilter<'_>,
) -> Vec<SettingDescription> {
    let partitions = image.topic(topic).into_iter().flat_map(|topic| topic.partitions());
    let replicas = partitions.map(Partition::settled_replica_count).min().unwrap_or(1);
    describe_topic(view, image.topic_config(topic), replicas, wanted)
}

/// Describes the requested settings of a topic with this number of replicas, sorted by name.
pub fn describe_topic(
    view: &View<'_>,
    overrides: Option<&Overrides>,
    replicas: usize,
    wanted: NameFilter<'_>,
) -> Vec<SettingDescription> {
    TOPIC
        .iter()
        .filter(|key| is_set(overrides, key.name) || is_always_described(key))
        .filter(|key| is_wanted(wanted, key.name))
        .map(|key| describe_topic_setting(view, overrides, replicas, key))
        .collect()
}

fn describe_topic_setting(
    view: &View<'_>,
    overrides: Option<&Overrides>,
    replicas: usize,
    key: &'static ConfigKey,
) -> SettingDescription {
    let mut layers = view.all_of_topic(overrides, key.name);
    if key.name == "min.insync.replicas"
        && let Some(default) = layers.first_mut().filter(|layer| layer.source == Source::Default)
    {
        default.value = view.min_isr(overrides).with_replicas(replicas).to_string();
        default.written = default.value.clone().into();
    }
    if key.name == "segment.bytes"
        && let Some(bytes) = super::topic::compressed_segment_bytes(view, overrides)
    {
        // A tool that manages the topic must read the value that it has set.
        for layer in layers.iter_mut().filter(|layer| layer.source != Source::Topic) {
            layer.value = bytes.to_string();
        }
    }
    let value = layers.first().map(|layer| layer.value.clone());

    layers.retain(|layer| layer.name == key.name || is_listed_synonym(layer.name));
    match topic_synonym(key.name) {
        // Kafka's list of broker values starts with the topic setting's direct counterpart.
        // A synonym in another unit is not listed before it or without it.
        Some(counterpart) => {
            let start = layers.iter().take_while(|layer| layer.source == Source::Topic).count();
            let unlisted =
                layers[start..].iter().take_while(|layer| layer.name != counterpart).count();
            layers.drain(start..start + unlisted);
        }
        // Kafka also lists no default for a setting that exists only for topics.
        None => layers.retain(|layer| layer.source != Source::Default),
    }

    SettingDescription { value, ..describe_known(key, &layers, WRITABLE) }
}

/// Describes the requested settings of this broker, sorted by name. Unknown names that are set are
/// included.
pub fn describe_broker(view: &View<'_>, wanted: NameFilter<'_>) -> Vec<SettingDescription> {
    let mut names: BTreeSet<&str> =
        BROKER.iter().filter(|key| is_always_described(key)).map(|key| key.name).collect_tree();
    names.extend(view.statics.iter().map(|(name, _)| name));
    for overrides in [view.broker, view.cluster].into_iter().flatten() {
        names.extend(overrides.keys().map(String::as_str));
    }

    names
        .into_iter()
        .filter(|name| is_wanted(wanted, name))
        .map(|name| {
            let mut layers = view.all(name);
            // A synonym in another unit is not listed before the name itself.
            let unlisted = layers.iter().take_while(|layer| layer.name != name).count();
            layers.drain(..unlisted);

            match broker_key(name) {
                Some(key) => {
                    let mut description =
                        describe_known(key, &layers, key.update == UpdateMode::ReadOnly);
                    description.value = own_value(&layers, name, key);
                    description
                }
                None => describe_listener_setting(view, name, layers),
            }
        })
        .collect()
}

/// Lists the values of a listener-prefixed setting, followed by those of the unprefixed setting.
/// The value is reported as written, because Kafka's configuration does not know the prefixed name.
fn describe_listener_setting<'a>(
    view: &View<'a>,
    name: &'a str,
    mut layers: Vec<LayerValue<'a>>,
) -> SettingDescription {
    let Some(key) = any_key(name).filter(|key| key.name != name) else {
        return describe_unknown(name, &layers);
    };

    layers.extend(view.all(key.name));
    let description = describe_known(key, &layers, READ_ONLY);
    let written = layers.first().map(|layer| layer.written.to_string());
    // A sensitive setting has no value, and must not get one here.
    SettingDescription {
        name: name.to_owned(),
        value: description.value.and(written),
        ..description
    }
}

/// Returns the value under the setting's own name. As in Kafka, it is null if only a synonym is
/// set.
fn own_value(layers: &[LayerValue<'_>], name: &str, key: &ConfigKey) -> Option<String> {
    if key.is_sensitive() {
        return None;
    }
    layers.iter().find(|layer| layer.name == name).map(|layer| key.normalize(&layer.written))
}

/// Describes the cluster-wide dynamic broker settings. Only those that are set are returned.
pub fn describe_cluster(
    cluster: Option<&Overrides>,
    wanted: NameFilter<'_>,
) -> Vec<SettingDescription> {
    describe_overrides(cluster, wanted, any_key, Source::DynamicDefaultBroker)
}

/// Describes the requested loggers with their effective levels.
pub fn describe_loggers(levels: &LogLevels, wanted: NameFilter<'_>) -> Vec<SettingDescription> {
    let loggers = levels.all().filter(|(name, _)| is_wanted(wanted, name));
    let descriptions = loggers.map(|(name, level)| SettingDescription {
        name: name.to_owned(),
        value: Some(level.name().to_owned()),
        source: Source::BrokerLogger,
        read_only: false,
        sensitive: false,
        synonyms: Vec::new(),
        kind: UNKNOWN_KIND,
        documentation: None,
    });
    descriptions.collect()
}

/// Describes the requested settings of a group.
pub fn describe_group(
    view: &View<'_>,
    overrides: Option<&Overrides>,
    wanted: NameFilter<'_>,
) -> Vec<SettingDescription> {
    GROUP
        .iter()
        .filter(|key| is_set(overrides, key.name) || is_always_described(key))
        .filter(|key| is_wanted(wanted, key.name))
        .map(|key| {
            let mut layers: Vec<_> = override_of(overrides, key.name, Source::Group).collect();
            match group_synonym(key.name) {
                Some(broker) => layers.extend(view.all(broker)),
                None => layers.extend(built_in(key)),
            }

            for layer in &mut layers {
                layer.value = key.normalize(&layer.value);
            }
            describe_known(key, &layers, WRITABLE)
        })
        .collect()
}

/// Describes the requested settings of a client metrics subscription.
pub fn describe_client_metrics(
    overrides: Option<&Overrides>,
    wanted: NameFilter<'_>,
) -> Vec<SettingDescription> {
    CLIENT_METRICS
        .iter()
        .filter(|key| is_wanted(wanted, key.name))
        .map(|key| {
            let layers: Vec<_> = override_of(overrides, key.name, Source::ClientMetrics).collect();
            let mut description = describe_known(key, &layers, WRITABLE);
            description.value = description.value.or_else(|| key.default.map(str::to_owned));
            description
        })
        .collect()
}

fn override_of<'a>(
    overrides: Option<&'a Overrides>,
    name: &'a str,
    source: Source,
) -> impl Iterator<Item = LayerValue<'a>> {
    let value = overrides.and_then(|overrides| overrides.get(name));
    value.map(|value| layer_value(name, value, source)).into_iter()
}

fn built_in(key: &'static ConfigKey) -> Option<LayerValue<'static>> {
    key.default.map(|value| layer_value(key.name, value, Source::Default))
}

fn layer_value<'a>(name: &'a str, value: &'a str, source: Source) -> LayerValue<'a> {
    LayerValue { name, written: value.into(), value: value.trim().to_owned(), source }
}

/// Describes only the settings in `overrides`. `key` looks up the definition of a setting.
fn describe_overrides(
    overrides: Option<&Overrides>,
    wanted: NameFilter<'_>,
    key: impl Fn(&str) -> Option<&'static ConfigKey>,
    source: Source,
) -> Vec<SettingDescription> {
    overrides
        .into_iter()
        .flatten()
        .filter(|(name, _)| is_wanted(wanted, name))
        .map(|(name, value)| {
            // The value is reported as written, because nothing has parsed it.
            let layers = [LayerValue { name, written: value.into(), value: value.clone(), source }];
            match key(name) {
                // A name with a listener prefix differs from its key's, and is shown as read-only.
                Some(key) => SettingDescription {
                    name: name.clone(),
                    ..describe_known(key, &layers, key.name != name.as_str())
                },
                None => describe_unknown(name, &layers),
            }
        })
        .collect()
}

/// Describes a known setting. `layers` starts with the effective value.
fn describe_known(
    key: &'static ConfigKey,
    layers: &[LayerValue<'_>],
    read_only: bool,
) -> SettingDescription {
    let hidden = key.is_sensitive();
    SettingDescription {
        name: key.name.to_owned(),
        value: if hidden { None } else { layers.first().map(|layer| layer.value.clone()) },
        source: layers.first().map_or(Source::Default, |layer| layer.source),
        read_only,
        sensitive: hidden,
        synonyms: synonyms(layers, hidden),
        kind: key.kind.id(),
        documentation: Some(key.doc),
    }
}

/// Describes an unknown setting. It may hold a secret, so its value is hidden.
fn describe_unknown(name: &str, layers: &[LayerValue<'_>]) -> SettingDescription {
    let hidden = true;
    SettingDescription {
        name: name.to_owned(),
        value: None,
        source: layers.first().map_or(Source::Default, |layer| layer.source),
        read_only: true,
        sensitive: hidden,
        synonyms: synonyms(layers, hidden),
        kind: UNKNOWN_KIND,
        documentation: None,
    }
}

fn synonyms(layers: &[LayerValue<'_>], hidden: bool) -> Vec<Synonym> {
    layers
        .iter()
        .map(|layer| Synonym {
            name: layer.name.to_owned(),
            value: if hidden {
                None
            } else if layer.source == Source::Topic {
                // A topic's own value needs no unit conversion.
                Some(layer.value.clone())
            } else {
                Some(layer.written.to_string())
            },
            source: layer.source,
        })
        .collect()
}

#[cfg(test)]
mod tests;
