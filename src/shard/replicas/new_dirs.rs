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

use crate::shard::context::{Context, PartitionId};

/// The choices that the metadata may not show yet.
#[derive(Debug, Default)]
pub(super) struct NewDirs {
    chosen: BTreeMap<PartitionId, Uuid>,
}

impl NewDirs {
    /// Chooses for the new replicas of an image, and forgets the choices that it has recorded.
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

    fn disks(&self, cx: &Context) -> Vec<Disk> {
        let node = BrokerId(cx.setup.node_id);
        let dirs = cx.directory_ids.iter().zip(cx.log_dir_availability(&cx.image));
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
