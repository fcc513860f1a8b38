//! Locates each partition. It belongs to the log directory that contains its directory, whatever
//! that log directory's current path is.
//!
//! ```text
//! found in       directory in the metadata                   result
//! ─────────────  ──────────────────────────────────────────  ──────────────────────────────
//! one log dir    any                                         served from there
//! several        any                                         startup fails: one is a copy
//! none           an online one                               created there (never started)
//! none           a missing one, or marked as lost            offline until the disk returns
//! none           unassigned; all registered dirs are online  created in the emptiest dir
//! none           unassigned; a registered dir is missing     offline: it may be in that dir
//! ```
//!
//! A partition that would be offline is created empty if no configured log directory is missing and
//! another broker has a complete replica, because that indicates a replaced disk. If all disks were
//! replaced and the controller elects by comparing logs, any other replica is enough.
//!
//! This module does no I/O. Source: KIP-858, Kafka's `LogManager.loadLog` (duplicate partitions).

use std::collections::{BTreeMap, BTreeSet};

use millrace_engine::OtherReplicas;
use millrace_replication::placement::{Availability, Disk, DiskPlacer};
use millrace_replication::{BrokerId, Image, directory};
use millrace_wire::Uuid;

use crate::context::{Location, PartitionId, other_replicas};

/// The locations of all partitions of this node.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct Locations {
    pub by_partition: BTreeMap<PartitionId, Location>,
    /// The partitions whose directory in the metadata is outdated, with the actual directory id.
    pub assigned: Vec<(PartitionId, Uuid)>,
    /// The offline partitions by directory id, or under [`directory::LOST`] if that is unknown.
    pub offline: BTreeMap<Uuid, Vec<String>>,
}

/// A partition that exists in two log directories.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Duplicate {
    pub directory: String,
    pub dirs: [usize; 2],
}

/// What must exist on other brokers for a lost replica to be created empty.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Source {
    /// A replica that is known to have all committed records.
    CompleteReplica,
    /// Any replica. The controller never elects the empty one.
    AnyReplica,
}

/// What decides where, and whether, a partition without a directory is created.
pub(super) struct Rules {
    pub needed: Source,
    /// Whether each log directory takes new replicas.
    pub availability: Vec<Availability>,
    /// The partitions that were moved to a missing log directory, which the metadata may not know.
    pub moved_away: BTreeSet<PartitionId>,
}

/// Whether the node had registered log directories, and none of them is among `dirs`.
pub(super) fn are_all_new(image: &Image, node: BrokerId, dirs: &[Option<Uuid>]) -> bool {
    let registered = image.broker(node).map_or_default(|broker| broker.log_dirs.as_slice());
    !registered.is_empty() && registered.iter().all(|id| !dirs.contains(&Some(*id)))
}

/// Locates each partition of `node`.
///
/// - `dirs`: the id of each log directory, or `None` if it is not in use.
/// - `directories`: the log directories in which each partition was found.
pub(super) fn find(
    image: &Image,
    node: BrokerId,
    dirs: &[Option<Uuid>],
    directories: &BTreeMap<PartitionId, Vec<usize>>,
    Rules { needed, availability, moved_away }: &Rules,
) -> Result<Locations, Duplicate> {
    let index_of = |id: Uuid| dirs.iter().position(|dir| *dir == Some(id));
    let registered = image.broker(node).map(|broker| broker.log_dirs.as_slice());
    let are_all_online = registered.unwrap_or_default().iter().all(|id| index_of(*id).is_some());
    let mut placer = DiskPlacer::new(dirs.iter().enumerate().filter_map(|(dir, id)| {
        let replicas = directories.values().filter(|found| found.contains(&dir)).count();
        Some(Disk { id: (*id)?, availability: availability[dir], replicas })
    }));
    let mut placed_topic = None;

    let mut locations = Locations::default();
    for (topic, partition) in
        image.topics().flat_map(|topic| topic.partitions().map(move |partition| (topic, partition)))
    {
        let Some(position) = partition.replicas.iter().position(|id| *id == node) else { continue };
        let id = PartitionId { topic: topic.id, index: partition.index };
        let recorded = partition.directories.get(position).copied().unwrap_or(directory::MIGRATING);
        let expected = if moved_away.contains(&id) { directory::LOST } else { recorded };
        let is_assigned =
            ![directory::MIGRATING, directory::UNASSIGNED, directory::LOST].contains(&expected);

        let was_never_created = !is_assigned && expected != directory::LOST && are_all_online;
        let directory = || format!("{}-{}", topic.name, partition.index);
        let can_be_copied = || {
            dirs.iter().all(Option::is_some)
                && match other_replicas(partition, node) {
                    OtherReplicas::Complete => true,
                    OtherReplicas::Lagging => *needed == Source::AnyReplica,
                    OtherReplicas::None => false,
                }
        };

        let location = match directories.get(&id).map_or(&[][..], Vec::as_slice) {
            [only] => Location::Found(*only),
            [first, second, ..] => {
                return Err(Duplicate { directory: directory(), dirs: [*first, *second] });
            }
            [] if is_assigned && let Some(dir) = index_of(expected) => Location::New(dir),
            [] if was_never_created || can_be_copied() => {
                // Before a topic's first new replica, the placer learns where its others are.
                if placed_topic.replace(topic.id) != Some(topic.id) {
                    let of_topic =
                        PartitionId { index: 0, ..id }..=PartitionId { index: i32::MAX, ..id };
                    let found = directories.range(of_topic).flat_map(|(_, found)| found);
                    placer.begin_topic(found.filter_map(|dir| dirs[*dir]));
                }
                placer.add_replica().and_then(index_of).map_or(Location::Offline, Location::New)
            }
            [] => Location::Offline,
        };

        // The metadata is corrected where it names another directory than the actual one.
        let actual = match location {
            Location::Found(dir) | Location::New(dir) => dirs[dir].unwrap_or(expected),
            Location::Offline => {
                let lost = if is_assigned { expected } else { directory::LOST };
                locations.offline.entry(lost).or_default().push(directory());
                lost
            }
        };
        if actual != recorded {
            locations.assigned.push((id, actual));
        }
        locations.by_partition.insert(id, location);
    }
    Ok(locations)
}

#[cfg(test)]
mod tests {
    use super::*;
    use millrace_replication::record::{
        PartitionChangeRecord, PartitionRecord, RegisterBrokerRecord, TopicRecord,
    };
    use millrace_replication::{ImageDraft, Record};

    const NODE: BrokerId = BrokerId(1);
    const TOPIC: Uuid = Uuid(100);
    const A: Uuid = Uuid(11);
    const B: Uuid = Uuid(12);
    const C: Uuid = Uuid(13);

    /// Builds an image whose node has the `registered` log directories, and one partition for each
    /// entry of `directories`.
    fn image(registered: &[Uuid], directories: &[Uuid]) -> std::sync::Arc<Image> {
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
            log_dirs: registered.to_vec(),
            cordoned_log_dirs: None,
        };

        let mut records = vec![
            Record::RegisterBroker(registration),
            Record::Topic(TopicRecord { name: "t".to_owned(), topic_id: TOPIC }),
        ];
        for (index, directory) in (0..).zip(directories) {
            records.push(Record::Partition(PartitionRecord {
                partition_id: index,
                topic_id: TOPIC,
                replicas: vec![BrokerId(7), NODE],
                isr: vec![NODE],
                removing_replicas: Vec::new(),
                adding_replicas: Vec::new(),
                leader: NODE,
                leader_epoch: 0,
                partition_epoch: 0,
                directories: vec![Uuid(99), *directory],
                leader_recovery_state: 0,
                eligible_leader_replicas: None,
                last_known_elr: None,
            }));
        }

        let mut draft = ImageDraft::new(&Image::empty());
        for (offset, record) in (0..).zip(&records) {
            draft.replay(offset, record).expect("they follow");
        }
        draft.finish().0
    }

    fn id(index: i32) -> PartitionId {
        PartitionId { topic: TOPIC, index }
    }

    fn find(
        image: &Image,
        node: BrokerId,
        dirs: &[Option<Uuid>],
        directories: &BTreeMap<PartitionId, Vec<usize>>,
    ) -> Result<Locations, Duplicate> {
        let rules = Rules {
            needed: Source::CompleteReplica,
            availability: vec![Availability::Open; dirs.len()],
            moved_away: BTreeSet::new(),
        };
        super::find(image, node, dirs, directories, &rules)
    }

    fn locations(located: &Locations) -> Vec<Location> {
        located.by_partition.values().copied().collect()
    }

    #[test]
    fn directory_on_disk_overrides_metadata_and_dir_order() {
        let image = image(&[A, B], &[A, B, directory::UNASSIGNED, C]);
        let directories = BTreeMap::from([
            (id(0), vec![1]),
            (id(1), vec![0]),
            (id(2), vec![0]),
            (id(3), vec![1]),
        ]);

        let located = find(&image, NODE, &[Some(B), Some(A)], &directories).expect("one each");

        assert_eq!(
            locations(&located),
            [Location::Found(1), Location::Found(0), Location::Found(0), Location::Found(1)]
        );
        assert_eq!(located.assigned, [(id(2), B), (id(3), A)]);
        assert!(located.offline.is_empty());
    }

    #[test]
    fn new_disk_gets_only_partitions_with_another_complete_replica() {
        // Both partitions were on disk A, which B replaces. Only partition 1 has broker 7 in sync.
        let mut draft = ImageDraft::new(&image(&[A], &[A, A]));
        let mut change = PartitionChangeRecord::none(TOPIC, 1);
        change.isr = Some(vec![NODE, BrokerId(7)]);
        draft.replay(4, &Record::PartitionChange(change)).expect("it follows");
        let image = draft.finish().0;

        let located = find(&image, NODE, &[Some(B)], &BTreeMap::new()).expect("none twice");
        assert_eq!(locations(&located), [Location::Offline, Location::New(0)]);
        assert_eq!(located.assigned, [(id(1), B)]);

        let located = find(&image, NODE, &[Some(B), None], &BTreeMap::new()).expect("none twice");
        assert_eq!(
            locations(&located),
            [Location::Offline, Location::Offline],
            "its disk may be that one"
        );
    }

    #[test]
    fn wiped_last_leader_recreates_its_replica_if_any_other_suffices() {
        let rules = Rules {
            needed: Source::AnyReplica,
            availability: vec![Availability::Open],
            moved_away: BTreeSet::new(),
        };

        let located = super::find(&image(&[A], &[A]), NODE, &[Some(B)], &BTreeMap::new(), &rules);

        assert_eq!(locations(&located.expect("none twice")), [Location::New(0)]);
    }

    #[test]
    fn partitions_of_a_missing_dir_are_offline_and_not_recreated() {
        let image = image(&[A, B], &[A, B, directory::UNASSIGNED, directory::LOST]);

        let located = find(&image, NODE, &[Some(A), None], &BTreeMap::new()).expect("none twice");
        assert_eq!(
            locations(&located),
            [Location::New(0), Location::Offline, Location::Offline, Location::Offline]
        );
        // A second startup without the directory knows it only from this assignment.
        assert_eq!(located.assigned, [(id(2), directory::LOST)]);
        let lost = vec!["t-2".to_owned(), "t-3".to_owned()];
        let offline = [(directory::LOST, lost), (B, vec!["t-1".to_owned()])];
        assert_eq!(located.offline, BTreeMap::from(offline));
    }

    #[test]
    fn uncreated_partitions_go_to_the_emptiest_dir() {
        let image = image(&[A], &[directory::UNASSIGNED, directory::MIGRATING, A]);
        let directories = BTreeMap::from([(id(2), vec![0])]);

        let located = find(&image, NODE, &[Some(A), Some(B)], &directories).expect("one each");
        assert_eq!(locations(&located), [Location::New(1), Location::New(0), Location::Found(0)]);
        assert_eq!(located.assigned, [(id(0), B), (id(1), A)]);
    }

    #[test]
    fn partition_in_two_dirs_is_reported() {
        let directories = BTreeMap::from([(id(0), vec![0, 2])]);
        let located = find(&image(&[A], &[A]), NODE, &[Some(A), Some(B), Some(C)], &directories);
        assert_eq!(located, Err(Duplicate { directory: "t-0".to_owned(), dirs: [0, 2] }));
    }
}
