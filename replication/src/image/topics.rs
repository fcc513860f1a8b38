//! The topics of an image, with the indexes that keep the cost of a change independent of their
//! number.

use std::ops::Bound;
use std::sync::Arc;

use millrace_wire::Uuid;
use rpds::RedBlackTreeSetSync;

use super::{Partition, ReplayError, SharedMap, Topic};
use crate::controller::{collision_key, is_internal_topic};
use crate::types::BrokerId;
use crate::visits;

#[derive(Clone, Debug, Default, PartialEq)]
pub(super) struct Topics {
    by_name: SharedMap<Arc<str>, Arc<Topic>>,
    by_id: SharedMap<Uuid, Arc<Topic>>,
    /// The collision key and the name of each topic for which the two differ.
    dotted_names: RedBlackTreeSetSync<(String, Arc<str>)>,
    /// The number of replicas in each log directory that has any.
    replica_counts: SharedMap<(BrokerId, Uuid), usize>,
    /// The counts of each broker that has a replica of a topic that is not internal.
    broker_counts: SharedMap<BrokerId, BrokerCounts>,
    partition_count: usize,
}

/// The number of a broker's replicas, and of those that are the preferred leader.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct BrokerCounts {
    pub(crate) replicas: usize,
    pub(crate) leaders: usize,
}

impl Topics {
    pub(super) fn by_name(&self, name: &str) -> Option<&Arc<Topic>> {
        self.by_name.get(name)
    }

    pub(super) fn by_id(&self, id: Uuid) -> Option<&Arc<Topic>> {
        self.by_id.get(&id)
    }

    pub(super) fn iter(&self) -> impl DoubleEndedIterator<Item = &Arc<Topic>> {
        self.by_name.values().inspect(visits::record)
    }

    pub(super) fn iter_from<'a>(&'a self, from: &str) -> impl Iterator<Item = &'a Arc<Topic>> {
        let range = self.by_name.range::<str, _>((Bound::Included(from), Bound::Unbounded));
        range.map(|(_, topic)| topic).inspect(visits::record)
    }

    pub(super) fn len(&self) -> usize {
        self.by_name.size()
    }

    pub(super) const fn partition_count(&self) -> usize {
        self.partition_count
    }

    pub(super) fn replica_count(&self, broker: BrokerId, directory: Uuid) -> usize {
        self.replica_counts.get(&(broker, directory)).copied().unwrap_or(0)
    }

    pub(super) fn broker_counts(&self, broker: BrokerId) -> BrokerCounts {
        self.broker_counts.get(&broker).copied().unwrap_or_default()
    }

    /// Returns the name of a topic that equals `key` once its dots are replaced by underscores.
    pub(super) fn name_with_collision_key(&self, key: &str) -> Option<&str> {
        if let Some(topic) = self.by_name(key) {
            return Some(&topic.name);
        }
        let (next_key, name) = self.dotted_names.range((key.to_owned(), Arc::from(""))..).next()?;
        (next_key == key).then_some(name)
    }

    pub(super) fn create(&mut self, name: &str, id: Uuid) -> Result<(), ReplayError> {
        if self.by_name.contains_key(name) || self.by_id.contains_key(&id) {
            return Err(ReplayError::TopicExists(name.to_owned()));
        }

        let name: Arc<str> = name.into();
        // Only a name with a dot differs from its collision key, and so needs an index entry.
        if name.contains('.') {
            self.dotted_names.insert_mut((collision_key(&name), Arc::clone(&name)));
        }
        self.store(Topic { name, id, partitions: SharedMap::default() });
        Ok(())
    }

    pub(super) fn remove(&mut self, id: Uuid) -> Result<Arc<Topic>, ReplayError> {
        let topic = Arc::clone(self.by_id(id).ok_or(ReplayError::UnknownTopic(id))?);
        self.by_id.remove_mut(&id);
        self.by_name.remove_mut(&topic.name);
        if topic.name.contains('.') {
            self.dotted_names.remove_mut(&(collision_key(&topic.name), Arc::clone(&topic.name)));
        }

        for partition in topic.partitions() {
            self.subtract_from_counts(partition);
            self.update_broker_counts(&topic.name, &partition.replicas, &[]);
        }
        Ok(topic)
    }

    /// Adds or replaces a partition of the topic with this id.
    pub(super) fn set_partition(
        &mut self,
        id: Uuid,
        partition: Partition,
    ) -> Result<(), ReplayError> {
        let mut topic = Topic::clone(self.by_id(id).ok_or(ReplayError::UnknownTopic(id))?);
        self.add_to_counts(&partition);
        let replaced = topic.partition(partition.index);
        if let Some(replaced) = replaced {
            self.subtract_from_counts(replaced);
        }
        let old_replicas = replaced.map_or(&[][..], |replaced| &replaced.replicas);
        self.update_broker_counts(&topic.name, old_replicas, &partition.replicas);

        topic.partitions.insert_mut(partition.index, partition);
        self.store(topic);
        Ok(())
    }

    fn store(&mut self, topic: Topic) {
        let topic = Arc::new(topic);
        self.by_id.insert_mut(topic.id, Arc::clone(&topic));
        self.by_name.insert_mut(Arc::clone(&topic.name), topic);
    }

    /// Accounts for a partition whose replicas change from `old` to `new`.
    fn update_broker_counts(&mut self, topic: &str, old: &[BrokerId], new: &[BrokerId]) {
        if old == new || is_internal_topic(topic) {
            return;
        }

        for (position, id) in new.iter().enumerate() {
            // The first replica is the preferred leader.
            let leaders = usize::from(position == 0);
            if let Some(counts) = self.broker_counts.get_mut(id) {
                counts.replicas += 1;
                counts.leaders += leaders;
            } else {
                self.broker_counts.insert_mut(*id, BrokerCounts { replicas: 1, leaders });
            }
        }

        for (position, id) in old.iter().enumerate() {
            let counts = self.broker_counts.get_mut(id).expect("the replica was counted");
            counts.replicas -= 1;
            counts.leaders -= usize::from(position == 0);
            if counts.replicas == 0 {
                self.broker_counts.remove_mut(id);
            }
        }
    }

    fn add_to_counts(&mut self, partition: &Partition) {
        self.partition_count += 1;
        for key in replica_directories(partition) {
            match self.replica_counts.get_mut(&key) {
                Some(count) => *count += 1,
                None => self.replica_counts.insert_mut(key, 1),
            }
        }
    }

    fn subtract_from_counts(&mut self, partition: &Partition) {
        self.partition_count -= 1;
        for key in replica_directories(partition) {
            let count = self.replica_counts.get_mut(&key).expect("the replica was counted");
            *count -= 1;
            if *count == 0 {
                self.replica_counts.remove_mut(&key);
            }
        }
    }
}

fn replica_directories(partition: &Partition) -> impl Iterator<Item = (BrokerId, Uuid)> {
    partition.replicas.iter().copied().zip(partition.directories.iter().copied())
}
