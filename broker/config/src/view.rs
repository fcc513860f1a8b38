//! Resolves a setting over all layers, giving its effective value and the source of that value.

use std::borrow::Cow;

use millrace_properties::split_list;
use millrace_replication::config_key::{ConfigKey, parse_bool};
use millrace_replication::defaults::MinIsr;
use millrace_replication::image::Overrides;
use millrace_replication::{BrokerId, Image};

use super::key::{FlagKey, FractionKey, ListKey, NumberKey, SettingKey, TextKey};
use super::layers::{Statics, any_key};
use super::shared_defaults::{self, Members};
use super::tables::{broker_key, broker_synonyms, topic_key, topic_synonym};
use millrace_net::quota::WindowConfig;

/// The source of a value. The discriminants are the codes of DescribeConfigs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(i8)]
pub enum Source {
    /// The topic's own override.
    Topic = 1,
    /// The dynamic configuration of this broker.
    DynamicBroker = 2,
    /// The cluster-wide dynamic configuration.
    DynamicDefaultBroker = 3,
    /// The file, the environment or a flag.
    StaticBroker = 4,
    /// The built-in default.
    Default = 5,
    /// The log level of a logger.
    BrokerLogger = 6,
    /// A client metrics subscription's own value.
    ClientMetrics = 7,
    /// A group's own value.
    Group = 8,
}

impl Source {
    /// Returns the code in the protocol.
    pub const fn id(self) -> i8 {
        self as i8
    }
}

/// A value in one of the layers.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LayerValue<'a> {
    /// The name it was found under.
    pub name: &'a str,
    /// The value as written there.
    pub written: Cow<'a, str>,
    /// The value in the unit of the requested name, formatted as Kafka reports it.
    pub value: String,
    /// The layer that holds the value.
    pub source: Source,
}

/// The layers that a broker configuration is resolved over.
#[derive(Clone, Copy, Debug)]
pub struct View<'a> {
    /// The settings from the file, the environment and the flags.
    pub statics: &'a Statics,
    /// This broker's dynamic configuration.
    pub broker: Option<&'a Overrides>,
    /// The cluster-wide dynamic configuration.
    pub cluster: Option<&'a Overrides>,
    /// The other brokers, with which this node shares the defaults for topics.
    pub members: Option<Members<'a>>,
}

impl<'a> View<'a> {
    /// Returns a view without dynamic configuration.
    pub const fn of(statics: &'a Statics) -> Self {
        Self { statics, broker: None, cluster: None, members: None }
    }

    /// Returns the view of the node `own_id` in a cluster. `is_broker` is false for a node that is only
    /// a controller.
    pub fn in_cluster(
        statics: &'a Statics,
        image: &'a Image,
        own_id: BrokerId,
        is_broker: bool,
    ) -> Self {
        Self {
            statics,
            broker: image.broker_config(own_id),
            cluster: image.cluster_config(),
            members: Some(Members { image, own_id, is_broker, removed: None }),
        }
    }

    /// Returns every value of a broker setting, starting with the effective one.
    ///
    /// A higher layer takes precedence whatever its unit. Within a layer, the finer unit does. An
    /// invalid stored value is skipped.
    pub fn all(&self, name: &'a str) -> Vec<LayerValue<'a>> {
        let mut layers = self.own_layers(name);
        if let Some(default) = layers.first_mut().filter(|layer| layer.source == Source::Default)
            && let Some(value) = shared_defaults::derived_default(self, name)
        {
            default.value = value.to_string();
            default.written = value.to_string().into();
        }

        if let Some(layer) = shared_defaults::cluster_layer(self, name, &layers) {
            layers.insert(0, layer);
        }
        layers
    }

    /// Like [`Self::all`], but as if this node had no cluster.
    pub(super) fn own_layers(&self, name: &'a str) -> Vec<LayerValue<'a>> {
        let synonyms = broker_synonyms(name);
        let mut layers = Vec::new();

        for source in [
            Source::DynamicBroker,
            Source::DynamicDefaultBroker,
            Source::StaticBroker,
            Source::Default,
        ] {
            for (synonym, unit) in &synonyms {
                if let Some(written) = self.written_in(source, synonym) {
                    let value =
                        any_key(synonym).map_or(written.into(), |key| key.normalize(written));
                    let value = unit.convert(&value);
                    layers.push(LayerValue {
                        name: synonym,
                        written: written.into(),
                        value,
                        source,
                    });
                }
            }
        }
        layers
    }

    /// Returns the value that one layer has for the broker setting `name`, as it was written.
    fn written_in(&self, layer: Source, name: &str) -> Option<&'a str> {
        match layer {
            Source::DynamicBroker => valid_override(self.broker?, name),
            Source::DynamicDefaultBroker => valid_override(self.cluster?, name),
            Source::StaticBroker => self.statics.get(name),
            Source::Default => broker_key(name)?.default,
            // These layers hold no broker settings.
            Source::Topic | Source::BrokerLogger | Source::ClientMetrics | Source::Group => None,
        }
    }

    /// Returns the effective value of `listener.name.LISTENER.NAME`.
    pub fn of_listener(&self, listener: &str, name: &str) -> Option<String> {
        let name = format!("listener.name.{}.{name}", listener.to_ascii_lowercase());
        // The copy has a shorter lifetime, so that it accepts the local name.
        let view: View<'_> = *self;
        view.text_by_name(&name)
    }

    /// Returns a listener's own value, or else the value of the unprefixed setting.
    pub fn at_listener<const TYPE: u8>(
        &self,
        listener: &str,
        key: SettingKey<TYPE>,
    ) -> Option<String> {
        self.of_listener(listener, key.name()).or_else(|| self.text(key))
    }

    /// Returns every value of a topic setting, starting with the effective one. `overrides` are the
    /// topic's own settings.
    pub fn all_of_topic(
        &self,
        overrides: Option<&'a Overrides>,
        name: &'a str,
    ) -> Vec<LayerValue<'a>> {
        let key = topic_key(name);
        let own = overrides
            .and_then(|overrides| overrides.get(name))
            .filter(|value| key.is_none_or(|key| key.check(value).is_ok()))
            .map(|value| LayerValue {
                name,
                written: value.into(),
                value: key.map_or(value.trim().to_owned(), |key| key.normalize(value)),
                source: Source::Topic,
            });

        let mut layers: Vec<_> = own.into_iter().collect();
        match (topic_synonym(name), key.and_then(|key| key.default)) {
            (Some(broker), _) => layers.extend(self.all(broker)),
            (None, Some(default)) => layers.push(LayerValue {
                name,
                written: default.into(),
                value: default.to_owned(),
                source: Source::Default,
            }),
            (None, None) => {}
        }
        layers
    }

    /// Returns the `min.insync.replicas` of a topic with these settings of its own.
    pub fn min_isr(&self, overrides: Option<&'a Overrides>) -> MinIsr {
        let layers = self.all_of_topic(overrides, "min.insync.replicas");
        match (layers.first(), self.members) {
            (Some(layer), Some(members)) if layer.source == Source::Default => {
                MinIsr::default_in(members.image)
            }
            (layer, _) => {
                MinIsr::Fixed(layer.and_then(|layer| layer.value.parse().ok()).unwrap_or(1))
            }
        }
    }

    /// Whether any layer above the built-in default has a value for a broker setting.
    pub fn is_set<const TYPE: u8>(&self, key: SettingKey<TYPE>) -> bool {
        self.all(key.name()).iter().any(|layer| layer.source != Source::Default)
    }

    /// Returns the effective value of a broker setting, or `None` where Kafka has null.
    pub fn text<const TYPE: u8>(&self, key: SettingKey<TYPE>) -> Option<String> {
        self.text_by_name(key.name())
    }

    fn text_by_name(&self, name: &'a str) -> Option<String> {
        self.all(name).into_iter().next().map(|layer| layer.value)
    }

    /// Like [`View::text`], but also returns `None` for an empty value.
    pub fn text_not_empty<const TYPE: u8>(&self, key: SettingKey<TYPE>) -> Option<String> {
        self.text(key).map(|text| text.trim().to_owned()).filter(|text| !text.is_empty())
    }

    /// Returns the effective value as a number.
    pub fn number(&self, key: NumberKey) -> i64 {
        number(self.text(key), broker_key(key.name()), key.name())
    }

    /// Like [`View::number`], but a negative value counts as 0.
    pub fn unsigned(&self, key: NumberKey) -> u64 {
        u64::try_from(self.number(key)).unwrap_or(0)
    }

    /// Returns a quota's window from the settings for its number of samples and their length.
    pub fn quota_window(&self, samples: NumberKey, seconds: NumberKey) -> WindowConfig {
        WindowConfig {
            samples: u32::try_from(self.unsigned(samples).max(1)).unwrap_or(u32::MAX),
            sample_ms: self.unsigned(seconds).max(1).saturating_mul(1000),
        }
    }

    /// Like [`View::number`], but clamped to 32 bits.
    pub fn int(&self, key: NumberKey) -> i32 {
        clamp(self.number(key))
    }

    /// Returns the effective value of a fraction times `factor`, rounded down.
    pub fn scaled(&self, key: FractionKey, factor: u32) -> u64 {
        scaled(&self.text(key).unwrap_or_default(), factor)
    }

    /// Returns the effective value as a boolean.
    pub fn flag(&self, key: FlagKey) -> bool {
        let value = self.text(key).and_then(|text| parse_bool(&text));
        value.unwrap_or_else(|| panic!("{key} is not a boolean with a default"))
    }

    /// Returns the effective value as a list without duplicates. It is empty where Kafka has null.
    pub fn list(&self, key: ListKey) -> Vec<String> {
        self.distinct_items(key)
    }

    fn distinct_items<const TYPE: u8>(&self, key: SettingKey<TYPE>) -> Vec<String> {
        let text = self.text(key).unwrap_or_default();
        let mut list: Vec<String> = Vec::new();
        for value in split_list(&text) {
            if list.iter().all(|other| other != value) {
                list.push(value.to_owned());
            }
        }
        list
    }

    /// Returns a list of pairs. Kafka parses these differently from other lists and ignores
    /// trailing commas.
    pub(crate) fn pairs(&self, key: TextKey) -> Vec<String> {
        let mut pairs = self.distinct_items(key);
        // The list has no duplicates, so at most one entry is empty.
        pairs.pop_if(|last| last.is_empty());
        pairs
    }
}

/// Returns the dynamic value of a broker setting, unless it is invalid. Apache Kafka or another
/// version may have stored a value that this broker rejects.
pub(super) fn valid_override<'a>(overrides: &'a Overrides, name: &str) -> Option<&'a str> {
    let value = overrides.get(name)?;
    let is_invalid = any_key(name).is_some_and(|key| key.check(value).is_err());
    if is_invalid { None } else { Some(value) }
}

/// Parses a validated numeric value. A failure indicates a mistake in the tables.
pub(super) fn number(text: Option<String>, key: Option<&ConfigKey>, name: &str) -> i64 {
    let number = text.and_then(|text| text.trim().parse().ok());
    number.unwrap_or_else(|| {
        panic!("{name} ({:?}) is not a number with a default", key.map(|key| key.kind))
    })
}

/// Multiplies a fraction by `factor` and rounds down. The result saturates at 0 and `u64::MAX`.
#[allow(clippy::cast_possible_truncation, reason = "casting a float to an integer saturates")]
pub(super) fn scaled(text: &str, factor: u32) -> u64 {
    let value: f64 = text.trim().parse().unwrap_or(0.0);
    // Rounding can leave a product slightly below the exact integer.
    (value * f64::from(factor) + 1e-9) as u64
}

/// Converts a number that was validated to fit in 32 bits.
pub(super) fn clamp(number: i64) -> i32 {
    let clamped = number.clamp(i32::MIN.into(), i32::MAX.into());
    i32::try_from(clamped).unwrap_or(i32::MAX)
}
