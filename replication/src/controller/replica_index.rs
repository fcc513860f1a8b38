//! An index from brokers to their replicas.
//!
//! It is derived from the image. With it, the cost of a broker state change is proportional to that
//! broker's partitions instead of all partitions.

use std::collections::{BTreeMap, BTreeSet};

use millrace_wire::PartitionId;

use crate::image::{Image, ImageDelta, Partition, Topic};
use crate::types::BrokerId;

/// The replicas and leader count of each broker, and the set of leaderless partitions.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct ReplicaIndex {
    replicas: BTreeMap<BrokerId, BTreeSet<PartitionId>>,
    /// The number of partitions that each broker leads. Brokers that lead none have no entry.
    leaderships: BTreeMap<BrokerId, usize>,
    leaderless: BTreeSet<PartitionId>,
}

impl ReplicaIndex {
    /// Builds the index of a whole image. O(partitions).
    pub(super) fn of(image: &Image) -> Self {
        let mut index = Self::default();
        for topic in image.topics() {
            index.add_topic(topic);
        }
        index
    }

    /// Updates the index with `delta`, the change since the image `before`. O(changes).
    pub(super) fn follow(&mut self, before: &Image, delta: &ImageDelta) {
        for topic in &delta.deleted_topics {
            for partition in topic.partitions() {
                self.remove(PartitionId::new(topic.id, partition.index), partition);
            }
        }
        for topic in &delta.created_topics {
            self.add_topic(topic);
        }

        for (topic, index) in delta.created_partitions.iter().chain(&delta.changed_partitions) {
            let key = PartitionId::new(topic.id, *index);
            let old = before.topic_by_id(topic.id).and_then(|topic| topic.partition(*index));
            if let Some(old) = old {
                self.remove(key, old);
            }
            if let Some(new) = topic.partition(*index) {
                self.add(key, new);
            }
        }
    }

    /// The partitions of which a broker has a replica.
    pub(super) fn replicas_of(&self, broker: BrokerId) -> impl Iterator<Item = PartitionId> + '_ {
        self.replicas.get(&broker).into_iter().flatten().copied()
    }

    /// The partitions without a leader.
    pub(super) fn leaderless(&self) -> impl Iterator<Item = PartitionId> + '_ {
        self.leaderless.iter().copied()
    }

    /// Whether a broker leads any partition.
    pub(super) fn leads(&self, broker: BrokerId) -> bool {
        self.leaderships.contains_key(&broker)
    }

    fn add_topic(&mut self, topic: &Topic) {
        for partition in topic.partitions() {
            self.add(PartitionId::new(topic.id, partition.index), partition);
        }
    }

    fn add(&mut self, key: PartitionId, partition: &Partition) {
        for broker in &partition.replicas {
            self.replicas.entry(*broker).or_default().insert(key);
        }
        if partition.leader == BrokerId::NONE {
            self.leaderless.insert(key);
        } else {
            *self.leaderships.entry(partition.leader).or_default() += 1;
        }
    }

    fn remove(&mut self, key: PartitionId, partition: &Partition) {
        for broker in &partition.replicas {
            if let Some(replicas) = self.replicas.get_mut(broker) {
                replicas.remove(&key);
                if replicas.is_empty() {
                    self.replicas.remove(broker);
                }
            }
        }

        self.leaderless.remove(&key);
        if let Some(count) = self.leaderships.get_mut(&partition.leader) {
            *count -= 1;
            if *count == 0 {
                self.leaderships.remove(&partition.leader);
            }
        }
    }
}
