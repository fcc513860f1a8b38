//! Parses and resolves arguments of the form `TOPIC` or `TOPIC:0,1,2`.

use std::collections::{BTreeMap, BTreeSet};

use millrace_net::messages::metadata::{MetadataResponsePartition, MetadataResponseTopic};
use millrace_wire::TopicPartition;

use crate::cluster::Cluster;
use crate::error::CliError;

/// The placeholder of a selector in help texts.
pub const SELECTOR: &str = "TOPIC[:P,…]";

/// The metadata of the selected partitions.
pub type Partitions = BTreeMap<TopicPartition, MetadataResponsePartition>;

/// Some partitions of a topic.
#[derive(Clone, Debug)]
pub struct Selector {
    /// The name of the topic.
    pub topic: String,
    /// An empty set selects all partitions.
    pub partitions: BTreeSet<i32>,
}

impl std::str::FromStr for Selector {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let (topic, partitions) = match text.split_once(':') {
            Some((topic, list)) => {
                (topic, list.split(',').map(|index| index.trim().parse()).collect())
            }
            None => (text, Ok(BTreeSet::new())),
        };
        match partitions {
            Ok(partitions) if !topic.is_empty() => Ok(Self { topic: topic.to_owned(), partitions }),
            Ok(_) | Err(_) => Err(format!("'{text}' is not TOPIC or TOPIC:0,1,2")),
        }
    }
}

impl Selector {
    /// Returns the topic's metadata with only the selected partitions. Fails if one does not exist.
    pub fn resolve(&self, cluster: &mut Cluster) -> Result<MetadataResponseTopic, CliError> {
        let mut topic = cluster.topic(&self.topic, Cluster::NO_CREATE)?;
        let count = topic.partitions.len();
        if let Some(missing) = self.partitions.iter().find(|index| **index as usize >= count) {
            return Err(CliError::refused(format!(
                "topic {} has no partition {missing}",
                self.topic
            ))
            .hint(format!("its partitions are 0 to {}", count.saturating_sub(1))));
        }

        topic.partitions.retain(|partition| {
            self.partitions.is_empty() || self.partitions.contains(&partition.partition_index)
        });
        Ok(topic)
    }
}

/// Returns the selected partitions, or those of all topics if there is no selector.
pub fn select(cluster: &mut Cluster, selectors: &[Selector]) -> Result<Partitions, CliError> {
    if selectors.is_empty() {
        return Ok(flatten(cluster.metadata(None)?.topics));
    }
    selectors
        .iter()
        .map(|selector| selector.resolve(cluster))
        .collect::<Result<_, _>>()
        .map(flatten)
}

/// Returns the metadata of all partitions of `topics`, by topic and index.
pub fn flatten(topics: Vec<MetadataResponseTopic>) -> Partitions {
    let mut partitions = Partitions::new();
    for topic in topics {
        let name = topic.name.unwrap_or_default();
        for partition in topic.partitions {
            partitions
                .insert(TopicPartition::new(name.clone(), partition.partition_index), partition);
        }
    }
    partitions
}

/// Returns the indexes of a topic's partitions.
pub fn indexes(topic: &MetadataResponseTopic) -> Vec<i32> {
    topic.partitions.iter().map(|partition| partition.partition_index).collect()
}

/// Collects the values of each key, such as the partitions of each topic or leader.
pub fn group_by<K: Ord, V>(
    pairs: impl IntoIterator<Item = (K, V)>,
) -> impl Iterator<Item = (K, Vec<V>)> {
    let mut groups: BTreeMap<K, Vec<V>> = BTreeMap::new();
    for (key, value) in pairs {
        groups.entry(key).or_default().push(value);
    }
    groups.into_iter()
}

/// Collects the partition indexes of each topic.
pub fn group_by_topic(
    partitions: impl IntoIterator<Item = TopicPartition>,
) -> impl Iterator<Item = (String, Vec<i32>)> {
    group_by(partitions.into_iter().map(|partition| (partition.topic, partition.index)))
}
