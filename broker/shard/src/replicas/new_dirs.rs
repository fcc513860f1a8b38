//! Chooses the log directories of the new replicas for which the controller has chosen none: those
//! of a reassignment, and all under Apache Kafka's controller.
//!
//! Every shard chooses for all replicas of the node, so that they do not all take the same emptiest
//! directory. Only the owner's choice takes effect.

use std::collections::BTreeMap;

use millrace_replication::image::{Partition, Topic};
use millrace_replication::placement::{Availability, Disk, DiskPlacer};
use millrace_replication::{BrokerId, ImageDelta, directory};
use millrace_wire::Uuid;

use crate::context::{Context, DiskSpace, PartitionId, TopicPartition};

/// The most log directories that are remembered for replicas that do not exist yet.
const PREFERENCES_MAX: usize = 100_000;

#[derive(Debug, Default)]
pub(super) struct NewDirs {
    /// The choices that the metadata may not show yet.
    chosen: BTreeMap<PartitionId, Uuid>,
    /// The operator's choices for replicas that do not exist yet. Every shard has all of them,
    /// because the owner depends on the topic id.
    preferences: BTreeMap<TopicPartition, usize>,
}

impl NewDirs {
    pub(super) fn prefer(&mut self, partition: TopicPartition, dir: usize) {
        if self.preferences.len() >= PREFERENCES_MAX {
            self.preferences.pop_first();
        }
        self.preferences.insert(partition, dir);
    }

    pub(super) fn take_preference(&mut self, topic: &str, index: i32) -> Option<usize> {
        // This avoids copying the name for each partition that is opened.
        if self.preferences.is_empty() {
            return None;
        }
        self.preferences.remove(&TopicPartition::new(topic, index))
    }

    /// Chooses log directories for an image's new replicas, and forgets the earlier choices that
    /// the image now records.
    pub(super) fn apply(&mut self, cx: &Context, delta: &ImageDelta) {
        if cx.directory_ids.len() < 2 {
            return;
        }

        let node = BrokerId(cx.setup.node_id);
        self.chosen.retain(|id, _| {
            cx.partition_metadata(*id).is_some_and(|partition| is_unassigned(partition, node))
        });

        let disks = self.disks(cx);
        // The controller may not know yet that a directory is cordoned or has been replaced.
        let lacks_disk = |partition: &Partition| {
            let assigned = partition.directory(node);
            partition.replicas.contains(&node)
                && !disks
                    .iter()
                    .any(|disk| disk.id == assigned && disk.availability != Availability::Closed)
        };

        let mut wanted: Vec<(&Topic, i32)> = Vec::new();
        for topic in &delta.created_topics {
            let partitions = topic.partitions().filter(|partition| lacks_disk(partition));
            wanted.extend(partitions.map(|partition| (&**topic, partition.index)));
        }
        for (topic, index) in &delta.created_partitions {
            if topic.partition(*index).is_some_and(lacks_disk) {
                wanted.push((topic, *index));
            }
        }
        for (topic, index) in &delta.changed_partitions {
            if topic.partition(*index).is_some_and(|partition| is_unassigned(partition, node))
                && !self.chosen.contains_key(&PartitionId { topic: topic.id, index: *index })
            {
                wanted.push((topic, *index));
            }
        }

        let mut placer = DiskPlacer::new(disks);
        for replicas in wanted.chunk_by(|(first, _), (second, _)| first.id == second.id) {
            let (topic, _) = replicas[0];
            let id = |index| PartitionId { topic: topic.id, index };
            placer.begin_topic(topic.partitions().map(|partition| {
                let chosen = self.chosen.get(&id(partition.index)).copied();
                chosen.unwrap_or_else(|| partition.directory(node))
            }));
            for (_, index) in replicas {
                self.chosen.extend(placer.add_replica().map(|disk| (id(*index), disk)));
            }
        }
    }

    /// Returns the index of the log directory for a replica, unless all are offline.
    pub(super) fn choice(&self, cx: &Context, id: PartitionId) -> Option<usize> {
        let index_of = |disk: Uuid| cx.directory_ids.iter().position(|id| *id == Some(disk));
        // A replica that is rebuilt has no choice yet, and a chosen directory may have failed.
        let chosen = self.chosen.get(&id).copied().and_then(index_of);
        chosen.or_else(|| index_of(DiskPlacer::new(self.disks(cx)).add_replica()?))
    }

    /// Returns the online log directories for placement. Their replica counts include the choices
    /// that the metadata does not have yet.
    fn disks(&self, cx: &Context) -> Vec<Disk> {
        let node = BrokerId(cx.setup.node_id);
        let mut availability = cx.log_dir_availability(&cx.image);
        for (state, id) in availability.iter_mut().zip(&cx.directory_ids) {
            if id.is_none() {
                *state = Availability::Closed;
            }
        }
        avoid_filling_disks(&mut availability, &cx.disk_space);

        let dirs = cx.directory_ids.iter().zip(availability);
        let disks = dirs.filter_map(|(id, availability)| {
            let id = (*id)?;
            let unrecorded = self.chosen.values().filter(|chosen| **chosen == id).count();
            Some(Disk { id, availability, replicas: cx.image.replica_count(node, id) + unrecorded })
        });
        disks.collect()
    }
}

/// Whether `node` has a replica for which the metadata names no directory.
pub(super) fn is_unassigned(partition: &Partition, node: BrokerId) -> bool {
    partition.replicas.contains(&node)
        && [directory::MIGRATING, directory::UNASSIGNED].contains(&partition.directory(node))
}

/// Treats the filling disks as nearly full if another disk is open, because a reassigned replica
/// brings its data. The balancer plans with the same limit of 75%.
fn avoid_filling_disks(availability: &mut [Availability], spaces: &[Option<DiskSpace>]) {
    let is_filling = |dir: usize| {
        let space = spaces.get(dir).copied().flatten();
        space.is_some_and(|space| space.bytes_usable < space.bytes_total / 4)
    };
    let open = (0..availability.len()).filter(|dir| availability[*dir] == Availability::Open);
    let (filling, roomy): (Vec<usize>, Vec<usize>) = open.partition(|dir| is_filling(*dir));

    if !roomy.is_empty() {
        for dir in filling {
            availability[dir] = Availability::NearlyFull;
        }
    }
}

#[cfg(test)]
mod tests {
    use millrace_replication::placement::Availability::{Closed, NearlyFull, Open};

    use super::{DiskSpace, avoid_filling_disks};

    #[test]
    fn a_filling_disk_is_avoided_only_if_a_better_one_is_open() {
        let space =
            |bytes_usable| Some(DiskSpace { bytes_total: 100, bytes_usable, is_read_only: false });

        for (free, mut availability, expected) in [
            ([14, 100], [Open, Open], [NearlyFull, Open]),
            ([25, 100], [Open, Open], [Open, Open]),
            ([14, 5], [Open, NearlyFull], [Open, NearlyFull]),
            ([14, 100], [Open, Closed], [Open, Closed]),
        ] {
            avoid_filling_disks(&mut availability, &free.map(space));
            assert_eq!(availability, expected, "{free:?}");
        }
    }
}
