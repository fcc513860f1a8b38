//! A mirrored topic as the metadata has it, and its original at the source.

use std::collections::BTreeMap;
use std::sync::Arc;

use millrace_net::messages::describe_configs::DescribeConfigsResourceResult;
use millrace_net::messages::metadata::MetadataResponseTopic;
use millrace_replication::config_key::{ConfigKey, find_key};
use millrace_replication::controller::mirror::{EFFECTIVE_SETTINGS, NAME, followed_settings};
use millrace_replication::image::{Overrides, Topic};
use millrace_replication::{ConfigResource, Image, Record};
use millrace_wire::Uuid;
use serde::{Deserialize, Serialize};

use crate::definition::setting;

/// The hidden topic setting with the id of the source's topic.
pub(crate) const SOURCE_ID: &str = "millrace.mirror.source.id";
/// The prefix of the hidden topic settings that record why a partition has stopped.
pub(crate) const FAILED: &str = "millrace.mirror.failed.";
/// The settings that are copied only when a topic is created, because they depend on the cluster.
const INITIAL_SETTINGS: [&str; 6] = [
    "flush.messages",
    "flush.ms",
    "millrace.durability",
    "millrace.segment.compression",
    "millrace.segment.compression.lag.ms",
    "min.insync.replicas",
];
/// The settings that are copied only at creation, and only if this cluster has an object store.
pub(crate) const TIER_SETTINGS: [&str; 3] =
    ["local.retention.bytes", "local.retention.ms", "remote.storage.enable"];
/// The `config_source` of a topic's own override in DescribeConfigs.
const TOPIC_SOURCE: i8 = 1;

/// A topic that a mirror writes.
#[derive(Clone, Copy, Debug)]
pub struct MirroredTopic<'a> {
    /// The topic in this cluster.
    pub topic: &'a Arc<Topic>,
    overrides: &'a Overrides,
}

impl<'a> MirroredTopic<'a> {
    /// Returns the topics of a mirror, in name order.
    pub fn all(image: &'a Image, mirror: &'a str) -> impl Iterator<Item = Self> {
        let marked = image.configs().filter(|(_, overrides)| overrides.contains_key(NAME));
        marked.filter_map(move |(resource, _)| Self::named(image, mirror, &resource.name))
    }

    /// Returns a topic if this mirror writes it.
    pub fn named(image: &'a Image, mirror: &str, name: &str) -> Option<Self> {
        let topic = image.topic(name)?;
        let overrides = image.topic_config(name)?;
        (overrides.get(NAME)? == mirror).then_some(Self { topic, overrides })
    }

    /// Returns the id of the source's topic, which is zero if the source had no topic ids.
    pub fn source_id(self) -> Uuid {
        self.overrides.get(SOURCE_ID).and_then(|id| id.parse().ok()).unwrap_or(Uuid::ZERO)
    }

    /// Whether the source's topic with this id is the one that was copied. If the source had no
    /// topic ids, any id matches.
    pub fn is_copy_of(self, id: Uuid) -> bool {
        [Uuid::ZERO, id].contains(&self.source_id())
    }

    /// Returns why a partition has stopped, if it has.
    pub fn failure(self, index: i32) -> Option<&'a String> {
        self.overrides.get(&format!("{FAILED}{index}"))
    }

    /// Whether the topic has all partitions and settings of its original.
    pub fn matches_source(self, source: &SourceTopic) -> bool {
        !self.lacks_partitions(source) && self.setting_changes(source).is_empty()
    }

    pub(crate) fn lacks_partitions(self, source: &SourceTopic) -> bool {
        usize::try_from(source.partitions).is_ok_and(|count| count > self.topic.partition_count())
    }

    pub(crate) fn setting_changes(self, source: &SourceTopic) -> Vec<Record> {
        followed_settings()
            .filter(|name| self.overrides.get(*name) != source.settings.get(*name))
            .map(|name| topic_setting(&source.name, name, source.settings.get(name).cloned()))
            .collect()
    }

    /// Returns the records that remove the settings with a prefix.
    pub(crate) fn removal(self, prefix: &str) -> Vec<Record> {
        let names = self.overrides.keys().filter(|name| name.starts_with(prefix));
        names.map(|name| topic_setting(&self.topic.name, name, None)).collect()
    }
}

pub(crate) fn topic_setting(topic: &str, name: &str, value: Option<String>) -> Record {
    setting(ConfigResource::topic(topic), name.to_owned(), value)
}

/// A topic of the source.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SourceTopic {
    pub(crate) name: String,
    pub(crate) id: u128,
    pub(crate) partitions: i32,
    pub(crate) replicas: usize,
    /// The highest leader epoch of any partition.
    pub(crate) leader_epoch: i32,
    pub(crate) settings: BTreeMap<String, String>,
}

impl SourceTopic {
    /// Describes a topic from the source's metadata, without its settings.
    pub fn new(topic: &MetadataResponseTopic) -> Self {
        let partitions = || topic.partitions.iter();
        Self {
            name: topic.name.clone().unwrap_or_default(),
            id: topic.topic_id.0,
            // A Kafka array has fewer than `i32::MAX` items.
            partitions: i32::try_from(topic.partitions.len()).unwrap_or(i32::MAX),
            replicas: partitions()
                .map(|partition| partition.replica_nodes.len())
                .min()
                .unwrap_or(1),
            leader_epoch: partitions().map(|partition| partition.leader_epoch).fold(0, i32::max),
            settings: BTreeMap::new(),
        }
    }

    /// Adds the settings that are copied. A value that `table` does not allow is left out.
    pub fn add_settings(
        &mut self,
        table: &[ConfigKey],
        settings: Vec<DescribeConfigsResourceResult>,
    ) {
        for DescribeConfigsResourceResult { name, value, config_source, .. } in settings {
            let mut copied = followed_settings().chain(INITIAL_SETTINGS).chain(TIER_SETTINGS);
            let is_copied = EFFECTIVE_SETTINGS.contains(&name.as_str())
                || config_source == TOPIC_SOURCE && copied.any(|copied_name| copied_name == name);
            if is_copied
                && let Some(value) = value
                && find_key(table, &name).is_some_and(|key| key.check(&value).is_ok())
            {
                self.settings.insert(name, value);
            }
        }
    }
}
