//! The topics of an image, with the indexes that keep the cost of a change independent of their
//! number.

use std::ops::Bound;
use std::sync::Arc;

use millrace_wire::Uuid;
use rpds::RedBlackTreeSetSync;

use super::{Partition, ReplayError, SharedMap, Topic};
use crate::controller::collision_key;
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
    partition_count: usize,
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
        if let Some(replaced) = topic.partition(partition.index) {
            self.subtract_from_counts(replaced);
        }

        topic.partitions.insert_mut(partition.index, partition);
        self.store(topic);
        Ok(())
    }

    fn store(&mut self, topic: Topic) {
        let topic = Arc::new(topic);
        self.by_id.insert_mut(topic.id, Arc::clone(&topic));
        self.by_name.insert_mut(Arc::clone(&topic.name), topic);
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
