//! Assignment of replicas to log directories.
//!
//! The controller chooses the directory of a new replica. A broker sends AssignReplicasToDirs to
//! report where it found or created a replica. A combined broker and controller needs no request.
//! Source: KIP-858, KIP-1066.

use std::collections::{BTreeMap, BTreeSet};

use millrace_wire::Uuid;

use super::cluster_state::ClusterState;
use super::heartbeats::check_epoch;
use super::leaderships::{plan_partitions, unchanged};
use super::partition_plan::{PartitionPlan, Passing};
use super::{Decision, METADATA_VERSION, Refusal, RefusalKind};
use crate::image::{BrokerRegistration, Image, Partition, Topic};
use crate::record::{BrokerRegistrationChangeRecord, PartitionChangeRecord, Record};
use crate::types::{BrokerId, directory};

/// The first `metadata.version` level in which directories can be cordoned (closed to new
/// replicas).
pub(super) const CORDONED_SINCE: i16 = 30;

/// Returns the records that assign a broker's replicas to the directories where it found them.
///
/// `found` yields topic id, partition and directory id. Partitions that are not in the image are
/// skipped.
pub fn assign_directories(
    image: &Image,
    broker: BrokerId,
    found: impl IntoIterator<Item = ((Uuid, i32), Uuid)>,
) -> Vec<Record> {
    let record = |((topic, index), directory): ((Uuid, i32), Uuid)| {
        let partition = image.topic_by_id(topic)?.partition(index)?;
        let place = partition.replicas.iter().position(|id| *id == broker)?;
        let mut directories = partition.directories.clone();
        directories.resize(partition.replicas.len(), directory::UNASSIGNED);
        directories[place] = directory;
        let mut change = PartitionChangeRecord::none(topic, index);
        change.directories = Some(directories);
        Some(Record::PartitionChange(change))
    };
    found.into_iter().filter_map(record).collect()
}

/// A replica that a broker has found in one of its log directories.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FoundReplica {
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
    found: &[FoundReplica],
) -> Result<Decision<()>, Refusal> {
    let registration = check_epoch(state.image(), broker, broker_epoch)?;
    let mut decision = Decision { records: Vec::new(), responses: Vec::with_capacity(found.len()) };
    let mut assigned = BTreeSet::new();
    for FoundReplica { directory, topic, partition } in found {
        let response = find_replica(state.image(), broker, (*topic, *partition));
        decision.responses.push(response.map(|(topic, partition)| {
            if !assigned.insert((topic.id, partition.index)) {
                return;
            }
            let is_online = registration.is_online(*directory);
            let passing = if is_online { Passing::Nobody } else { Passing::Gone(broker) };
            let rules = state.topic_rules(&topic.name);
            let mut plan = PartitionPlan::new(state, rules, (topic, partition), passing);
            plan.found = Some((broker, *directory));
            decision.records.extend(plan.record().map(Record::PartitionChange));
        }));
    }
    Ok(decision)
}

fn find_replica(
    image: &Image,
    broker: BrokerId,
    (id, index): (Uuid, i32),
) -> Result<(&Topic, &Partition), Refusal> {
    let topic = image.topic_by_id(id).ok_or_else(|| {
        Refusal::new(RefusalKind::UnknownTopicId, format!("no topic has the id {id}"))
    })?;
    let partition = topic.partition(index).ok_or_else(|| {
        let why = format!("topic {} has no partition {index}", topic.name);
        Refusal::new(RefusalKind::UnknownTopicOrPartition, why)
    })?;
    if partition.replicas.contains(&broker) {
        return Ok((topic, partition));
    }
    let why = format!("broker {broker} has no replica of {}-{index}", topic.name);
    Err(Refusal::new(RefusalKind::NotLeaderOrFollower, why))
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
    let lies_there = |(_, it): (&Topic, &Partition)| lost.contains(&it.directory(broker.id));
    let own = state.replicas.replicas_of(broker.id);
    let there = own.filter(|key| state.partition(*key).is_some_and(lies_there));
    let change = unchanged(broker.id, broker.epoch);
    let change = BrokerRegistrationChangeRecord { log_dirs: remaining, ..change };
    plan_partitions(state, Passing::Gone(broker.id), None, there).chain([change.into()]).collect()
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
    let known = broker.cordoned_log_dirs.as_deref().unwrap_or_default();

    let cordoned = cordoned.filter(|it| can_cordon(image) && it.as_slice() != known)?.clone();
    let change = unchanged(broker.id, broker.epoch);
    Some(BrokerRegistrationChangeRecord { cordoned_log_dirs: Some(cordoned), ..change }.into())
}

/// Assigns each new replica to the broker's directory with the fewest replicas. A replica stays
/// unassigned if its broker has registered no directories.
pub(super) fn choose_directories(image: &Image, records: &mut [Record]) {
    let mut counts: Option<DirectoryCounts> = None;
    for record in records {
        let Record::Partition(partition) = record else { continue };
        let counts = counts.get_or_insert_with(|| count(image));
        for (broker, directory) in partition.replicas.iter().zip(&mut partition.directories) {
            let own = counts.get_mut(broker).into_iter().flatten();
            if let Some((id, count)) = own.min_by_key(|(id, count)| (**count, **id)) {
                *count += 1;
                *directory = *id;
            }
        }
    }
}

/// For each broker, the replica count of every directory that accepts new replicas.
type DirectoryCounts = BTreeMap<BrokerId, BTreeMap<Uuid, usize>>;

/// Counts replicas per directory.
fn count(image: &Image) -> DirectoryCounts {
    let open = |broker: &BrokerRegistration| {
        let cordoned = broker.cordoned_log_dirs.clone().unwrap_or_default();
        let ids = broker.log_dirs.iter().filter(|id| !cordoned.contains(id));
        (broker.id, ids.map(|id| (*id, image.replica_count(broker.id, *id))).collect())
    };
    image.brokers().map(open).collect()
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
    fn new_replicas_go_where_the_fewest_are_and_count_from_then_on() {
        let unassigned = [directory::UNASSIGNED; 2];
        let mut records: Vec<Record> = (3..8).map(|index| partition(index, &unassigned)).collect();
        choose_directories(&image(), &mut records);
        let chosen = records.iter().map(|record| {
            if let Record::Partition(it) = record {
                (it.directories[0], it.directories[1].0)
            } else {
                panic!("a partition")
            }
        });
        let unknown = directory::UNASSIGNED;
        let expected = [12, 12, 11, 12, 11].map(|id| (unknown, id));
        assert_eq!(chosen.collect::<Vec<_>>(), expected);
    }

    #[test]
    fn what_a_broker_has_found_changes_its_own_replicas_only() {
        let found = [((TOPIC, 1), Uuid(12)), ((TOPIC, 2), Uuid(11)), ((Uuid(7), 0), Uuid(11))];
        let records = assign_directories(&image(), NODE, found);
        let changes = records.iter().map(|record| {
            if let Record::PartitionChange(it) = record {
                (it.partition_id, it.directories.clone())
            } else {
                panic!("a change")
            }
        });
        let expected =
            [(1, Some(vec![Uuid(99), Uuid(12)])), (2, Some(vec![directory::UNASSIGNED, Uuid(11)]))];
        assert_eq!(changes.collect::<Vec<_>>(), expected);
    }
}
