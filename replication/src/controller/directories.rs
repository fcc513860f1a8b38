//! Assignment of replicas to log directories.
//!
//! The controller chooses the directory of a new replica. A broker sends AssignReplicasToDirs to
//! report where it found or created a replica. A combined broker and controller needs no request.
//! Source: KIP-858, KIP-1066.

use std::collections::{BTreeMap, BTreeSet};

use millrace_wire::{PartitionId, Uuid};

use super::cluster_state::ClusterState;
use super::heartbeats::check_epoch;
use super::leaderships::{plan_partitions, unchanged};
use super::partition_plan::{BrokerTransition, PartitionPlan};
use super::{Decision, METADATA_VERSION, Refusal, RefusalKind};
use crate::image::{BrokerRegistration, Image, Partition, Topic};
use crate::placement::{DiskPlacer, FullDirs, disks};
use crate::record::{BrokerRegistrationChangeRecord, PartitionChangeRecord, Record};
use crate::types::{BrokerId, directory};

/// The first `metadata.version` level in which brokers register their log directories, and replicas
/// are assigned to them.
pub(super) const DIRECTORIES_SINCE: i16 = 17;
/// The first `metadata.version` level in which directories can be cordoned (closed to new
/// replicas).
pub(super) const CORDONED_SINCE: i16 = 30;

/// Returns the records that assign a broker's replicas to the directories where it found them.
///
/// `replicas` yields topic id, partition and directory id. Partitions that are not in the image are
/// skipped.
pub fn assign_directories(
    image: &Image,
    broker: BrokerId,
    replicas: impl IntoIterator<Item = (PartitionId, Uuid)>,
) -> Vec<Record> {
    let record = |(PartitionId { topic, index }, directory)| {
        let partition = image.topic_by_id(topic)?.partition(index)?;
        let position = partition.replicas.iter().position(|id| *id == broker)?;
        let mut directories = partition.directories.clone();
        directories.resize(partition.replicas.len(), directory::UNASSIGNED);
        directories[position] = directory;

        let mut change = PartitionChangeRecord::none(topic, index);
        change.directories = Some(directories);
        Some(Record::PartitionChange(change))
    };
    replicas.into_iter().filter_map(record).collect()
}

/// A replica that a broker has found in one of its log directories.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ReplicaDirectory {
    /// The directory id.
    pub directory: Uuid,
    /// The topic id.
    pub topic: Uuid,
    /// The partition's index.
    pub partition: i32,
}

/// Handles AssignReplicasToDirs. A replica that is assigned to a failed directory leaves the ISR.
pub fn assign_replicas(
    state: &ClusterState,
    broker: BrokerId,
    broker_epoch: i64,
    replicas: &[ReplicaDirectory],
) -> Result<Decision<()>, Refusal> {
    let registration = check_epoch(state.image(), broker, broker_epoch)?;

    let mut decision = Decision::with_capacity(replicas.len());
    let mut assigned = BTreeSet::new();
    for ReplicaDirectory { directory, topic, partition } in replicas {
        let replica = find_replica(state.image(), broker, *topic, *partition);
        // If the request lists a replica twice, only its first entry takes effect.
        if let Ok((topic, partition)) = replica
            && assigned.insert(PartitionId::new(topic.id, partition.index))
        {
            let is_online = registration.is_online(*directory);
            let transition =
                if is_online { BrokerTransition::None } else { BrokerTransition::Stopped(broker) };
            let mut plan = PartitionPlan::new(state, topic, partition, transition);
            plan.new_directory = Some((broker, *directory));
            decision.records.extend(plan.record().map(Record::PartitionChange));
        }
        decision.responses.push(replica.map(|_| ()));
    }
    Ok(decision)
}

fn find_replica(
    image: &Image,
    broker: BrokerId,
    id: Uuid,
    index: i32,
) -> Result<(&Topic, &Partition), Refusal> {
    let topic = image.topic_by_id(id).ok_or_else(|| {
        Refusal::new(RefusalKind::UnknownTopicId, format!("no topic has the id {id}"))
    })?;
    let partition = topic.partition(index).ok_or_else(|| {
        let message = format!("topic {} has no partition {index}", topic.name);
        Refusal::new(RefusalKind::UnknownTopicOrPartition, message)
    })?;

    if partition.replicas.contains(&broker) {
        return Ok((topic, partition));
    }
    let message = format!("broker {broker} has no replica of {}-{index}", topic.name);
    Err(Refusal::new(RefusalKind::NotLeaderOrFollower, message))
}

/// Returns the records for failed log directories. Their replicas leave the ISR and lose
/// leadership.
///
/// `remaining` lists the broker's directories that are still online, and must not be empty.
pub(super) fn plan_lost_directories(
    state: &ClusterState,
    broker: &BrokerRegistration,
    remaining: Vec<Uuid>,
) -> Vec<Record> {
    let lost: Vec<Uuid> =
        broker.log_dirs.iter().copied().filter(|id| !remaining.contains(id)).collect();
    let offline =
        state.partitions_of(broker.id, |partition| lost.contains(&partition.directory(broker.id)));

    let change = unchanged(broker.id, broker.epoch);
    let change = BrokerRegistrationChangeRecord { log_dirs: remaining, ..change };
    plan_partitions(state, BrokerTransition::Stopped(broker.id), None, offline)
        .chain([change.into()])
        .collect()
}

/// Whether the cluster's `metadata.version` supports cordoned directories.
pub fn can_cordon(image: &Image) -> bool {
    image.feature_level(METADATA_VERSION) >= CORDONED_SINCE
}

/// Returns the record that updates a broker's cordoned directories, if they have changed.
pub fn cordon(
    image: &Image,
    broker: &BrokerRegistration,
    cordoned: Option<&Vec<Uuid>>,
) -> Option<Record> {
    let current = broker.cordoned_log_dirs.as_deref().unwrap_or_default();
    let cordoned = cordoned?;
    if !can_cordon(image) || cordoned == current {
        return None;
    }

    let change = unchanged(broker.id, broker.epoch);
    Some(
        BrokerRegistrationChangeRecord { cordoned_log_dirs: Some(cordoned.clone()), ..change }
            .into(),
    )
}

/// Assigns each new replica to a directory of its broker. A replica stays unassigned if its broker
/// has registered no directories.
pub(super) fn choose_directories(image: &Image, full: &FullDirs, records: &mut [Record]) {
    let mut placers = BTreeMap::new();
    let mut current_topics = BTreeMap::new();

    for record in records {
        let Record::Partition(partition) = record else { continue };
        let topic = partition.topic_id;
        for (id, directory) in partition.replicas.iter().zip(&mut partition.directories) {
            let placer = placers.entry(*id).or_insert_with(|| {
                DiskPlacer::new(
                    image.broker(*id).into_iter().flat_map(|broker| disks(image, broker, full)),
                )
            });
            // A broker's placer spreads one topic at a time, and starts from its existing replicas.
            if current_topics.insert(*id, topic) != Some(topic) {
                let existing =
                    image.topic_by_id(topic).into_iter().flat_map(|topic| topic.partitions());
                placer.begin_topic(existing.map(|partition| partition.directory(*id)));
            }
            *directory = placer.add_replica().unwrap_or(directory::UNASSIGNED);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::image::ImageDraft;
    use crate::record::{PartitionRecord, RegisterBrokerRecord, TopicRecord};

    const NODE: BrokerId = BrokerId(1);
    const OTHER: BrokerId = BrokerId(2);
    const TOPIC: Uuid = Uuid(100);

    fn partition(index: i32, directories: &[Uuid]) -> Record {
        Record::Partition(PartitionRecord {
            partition_id: index,
            topic_id: TOPIC,
            replicas: vec![OTHER, NODE],
            isr: vec![NODE],
            removing_replicas: Vec::new(),
            adding_replicas: Vec::new(),
            leader: NODE,
            leader_epoch: 0,
            partition_epoch: 0,
            directories: directories.to_vec(),
            leader_recovery_state: 0,
            eligible_leader_replicas: None,
            last_known_elr: None,
        })
    }

    /// Builds an image with one broker and two directories. The first directory has two partitions.
    fn image() -> std::sync::Arc<Image> {
        let registration = RegisterBrokerRecord {
            broker_id: NODE,
            is_migrating_zk_broker: false,
            incarnation_id: Uuid(5),
            broker_epoch: 0,
            end_points: Vec::new(),
            features: Vec::new(),
            rack: None,
            fenced: false,
            in_controlled_shutdown: false,
            log_dirs: vec![Uuid(11), Uuid(12)],
            cordoned_log_dirs: None,
        };
        let records = [
            Record::RegisterBroker(registration),
            Record::Topic(TopicRecord { name: "t".to_owned(), topic_id: TOPIC }),
            partition(0, &[Uuid(99), Uuid(11)]),
            partition(1, &[Uuid(99), Uuid(11)]),
            partition(2, &[]),
        ];

        let mut draft = ImageDraft::new(&Image::empty());
        for (offset, record) in (0..).zip(&records) {
            draft.replay(offset, record).expect("they follow");
        }
        draft.finish().0
    }

    #[test]
    fn new_replicas_go_to_the_directory_with_the_fewest() {
        let unassigned = [directory::UNASSIGNED; 2];
        let mut records: Vec<Record> = (3..8).map(|index| partition(index, &unassigned)).collect();
        choose_directories(&image(), &FullDirs::new(), &mut records);

        let chosen = records.iter().map(|record| {
            if let Record::Partition(partition) = record {
                (partition.directories[0], partition.directories[1].0)
            } else {
                panic!("a partition")
            }
        });
        // Directory 11 starts with two replicas and 12 with none, and the first wins a tie.
        // The first replica stays unassigned, because its broker is not registered.
        let unknown = directory::UNASSIGNED;
        let expected = [12, 12, 11, 12, 11].map(|id| (unknown, id));
        assert_eq!(chosen.collect::<Vec<_>>(), expected);
    }

    #[test]
    fn assignment_changes_only_the_reporting_brokers_replicas() {
        // Topic 7 does not exist. The other broker has partition 1 in directory 99.
        let replicas = [
            (PartitionId::new(TOPIC, 1), Uuid(12)),
            (PartitionId::new(TOPIC, 2), Uuid(11)),
            (PartitionId::new(Uuid(7), 0), Uuid(11)),
        ];
        let records = assign_directories(&image(), NODE, replicas);

        let changes = records.iter().map(|record| {
            if let Record::PartitionChange(change) = record {
                (change.partition_id, change.directories.clone())
            } else {
                panic!("a change")
            }
        });
        let expected =
            [(1, Some(vec![Uuid(99), Uuid(12)])), (2, Some(vec![directory::UNASSIGNED, Uuid(11)]))];
        assert_eq!(changes.collect::<Vec<_>>(), expected);
    }
}
