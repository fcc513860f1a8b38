//! The hidden topic settings that mark the reassignments which the balancer has started.
//!
//! A mark names the target replicas, and counts only while the partition is moving to exactly those.
//! It lets a new controller recognize the move, and makes the new replicas throttle themselves. One
//! that is left behind has no effect.

use crate::image::{Image, Partition, Topic};
use crate::record::{ConfigRecord, Record};
use crate::types::{BrokerId, ResourceType};

/// The prefix of the settings. The partition's index follows it.
pub const SETTING: &str = "millrace.balancer.move.";

/// Returns the record that marks the move of a partition to `target`, or that removes the mark.
pub fn mark(topic: &str, index: i32, target: Option<&[BrokerId]>) -> Record {
    Record::Config(ConfigRecord {
        resource_type: ResourceType::Topic.id(),
        resource_name: topic.to_owned(),
        name: format!("{SETTING}{index}"),
        value: target.map(|target| join(target.iter())),
    })
}

/// Whether the partition has a reassignment in progress that the balancer has started.
pub fn is_in_flight(image: &Image, topic: &str, partition: &Partition) -> bool {
    if partition.adding_replicas.is_empty() {
        return false;
    }

    let name = format!("{SETTING}{}", partition.index);
    let target = partition.replicas.iter().filter(|id| !partition.removing_replicas.contains(id));
    image.topic_config(topic).and_then(|overrides| overrides.get(&name)) == Some(&join(target))
}

/// Returns all partitions that have a mark. O(topics with settings).
pub fn marked(image: &Image) -> impl Iterator<Item = (&Topic, &Partition)> {
    let of_topics = image.configs().filter(|(resource, _)| resource.kind == ResourceType::Topic);
    of_topics.flat_map(move |(resource, overrides)| {
        overrides.keys().filter_map(move |name| {
            let index = name.strip_prefix(SETTING)?.parse().ok()?;
            let topic = image.topic(&resource.name)?;
            Some((&**topic, topic.partition(index)?))
        })
    })
}

fn join<'a>(ids: impl Iterator<Item = &'a BrokerId>) -> String {
    ids.map(ToString::to_string).collect::<Vec<_>>().join(",")
}
