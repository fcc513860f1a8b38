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
use millrace_replication::{BrokerId, Image, directory};
use millrace_wire::Uuid;

use crate::shard::context::{Location, PartitionId, other_replicas};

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
    pub cordoned: Vec<usize>,
    /// The partitions that were moved to a missing log directory, which the metadata may not know.
    pub moved_away: BTreeSet<PartitionId>,
}

/// Whether the node had registered log directories, and none of them is among `dirs`.
pub(super) fn are_all_new(image: &Image, node: BrokerId, dirs: &[Option<Uuid>]) -> bool {
    let registered = image.broker(node).map(|it| it.log_dirs.as_slice()).unwrap_or_default();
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
    Rules { needed, cordoned, moved_away }: &Rules,
) -> Result<Locations, Duplicate> {
    let index_of = |id: Uuid| dirs.iter().position(|dir| *dir == Some(id));
    let registered = image.broker(node).map(|broker| broker.log_dirs.as_slice());
    let is_complete = registered.unwrap_or_default().iter().all(|id| index_of(*id).is_some());
    let mut counts = vec![0_usize; dirs.len()];
    for found in directories.values().flatten() {
        counts[*found] += 1;
    }
    let mut locations = Locations::default();
    for (topic, partition) in
        image.topics().flat_map(|topic| topic.partitions().map(move |it| (topic, it)))
    {
        let Some(place) = partition.replicas.iter().position(|id| *id == node) else { continue };
        let id = PartitionId { topic: topic.id, index: partition.index };
        let recorded = partition.directories.get(place).copied().unwrap_or(directory::MIGRATING);
        let said = if moved_away.contains(&id) { directory::LOST } else { recorded };
        let is_said =
            ![directory::MIGRATING, directory::UNASSIGNED, directory::LOST].contains(&said);
        let directory = || format!("{}-{}", topic.name, partition.index);
        let can_be_copied = || {
            dirs.iter().all(Option::is_some)
                && match other_replicas(partition, node) {
                    OtherReplicas::Complete => true,
                    OtherReplicas::Lagging => *needed == Source::AnyReplica,
                    OtherReplicas::None => false,
                }
        };
        let home = match directories.get(&id).map_or(&[][..], Vec::as_slice) {
            [only] => Location::Found(*only),
            [first, second, ..] => {
                return Err(Duplicate { directory: directory(), dirs: [*first, *second] });
            }
            [] if is_said && let Some(dir) = index_of(said) => Location::New(dir),
            [] if !is_said && said != directory::LOST && is_complete || can_be_copied() => {
                emptiest(dirs, &counts, cordoned).map_or(Location::Offline, Location::New)
            }
            [] => Location::Offline,
        };
        let is_in = match home {
            Location::Found(dir) => dirs[dir].unwrap_or(said),
            Location::New(dir) => {
                counts[dir] += 1;
                dirs[dir].unwrap_or(said)
            }
            Location::Offline => {
                let lost = if is_said { said } else { directory::LOST };
                locations.offline.entry(lost).or_default().push(directory());
                lost
            }
        };
        if is_in != recorded {
            locations.assigned.push((id, is_in));
        }
        locations.by_partition.insert(id, home);
    }
    Ok(locations)
}

/// Returns the usable log directory with the fewest partitions, which is Kafka's choice too.
fn emptiest(dirs: &[Option<Uuid>], counts: &[usize], cordoned: &[usize]) -> Option<usize> {
    let used = (0..dirs.len()).filter(|index| dirs[*index].is_some());
    used.min_by_key(|index| (cordoned.contains(index), counts[*index]))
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
            cordoned: Vec::new(),
            moved_away: BTreeSet::new(),
        };
        super::find(image, node, dirs, directories, &rules)
    }

    fn locations(found: &Locations) -> Vec<Location> {
        found.by_partition.values().copied().collect()
    }

    #[test]
    fn the_folder_counts_whatever_the_order_and_whatever_the_metadata_says() {
        let image = image(&[A, B], &[A, B, directory::UNASSIGNED, C]);
        let directories = BTreeMap::from([
            (id(0), vec![1]),
            (id(1), vec![0]),
            (id(2), vec![0]),
            (id(3), vec![1]),
        ]);
        let found = find(&image, NODE, &[Some(B), Some(A)], &directories).expect("one each");
        assert_eq!(
            locations(&found),
            [Location::Found(1), Location::Found(0), Location::Found(0), Location::Found(1)]
        );
        assert_eq!(found.assigned, [(id(2), B), (id(3), A)]);
        assert!(found.offline.is_empty());
    }

    #[test]
    fn a_new_disk_gets_what_others_have_and_nothing_else() {
        let mut draft = ImageDraft::new(&image(&[A], &[A, A]));
        let mut change = PartitionChangeRecord::none(TOPIC, 1);
        change.isr = Some(vec![NODE, BrokerId(7)]);
        draft.replay(4, &Record::PartitionChange(change)).expect("it follows");
        let image = draft.finish().0;
        let found = find(&image, NODE, &[Some(B)], &BTreeMap::new()).expect("none twice");
        assert_eq!(locations(&found), [Location::Offline, Location::New(0)]);
        assert_eq!(found.assigned, [(id(1), B)]);
        let found = find(&image, NODE, &[Some(B), None], &BTreeMap::new()).expect("none twice");
        assert_eq!(
            locations(&found),
            [Location::Offline, Location::Offline],
            "its disk may be that one"
        );
    }

    #[test]
    fn what_was_in_a_missing_dir_is_offline_and_never_made_anew() {
        let image = image(&[A, B], &[A, B, directory::UNASSIGNED, directory::LOST]);
        let found = find(&image, NODE, &[Some(A), None], &BTreeMap::new()).expect("none twice");
        assert_eq!(
            locations(&found),
            [Location::New(0), Location::Offline, Location::Offline, Location::Offline]
        );
        // A second startup without the directory knows it only from this assignment.
        assert_eq!(found.assigned, [(id(2), directory::LOST)]);
        let lost = vec!["t-2".to_owned(), "t-3".to_owned()];
        let offline = [(directory::LOST, lost), (B, vec!["t-1".to_owned()])];
        assert_eq!(found.offline, BTreeMap::from(offline));
    }

    #[test]
    fn what_was_never_begun_is_made_in_the_emptiest_dir() {
        let image = image(&[A], &[directory::UNASSIGNED, directory::MIGRATING, A]);
        let directories = BTreeMap::from([(id(2), vec![0])]);
        let found = find(&image, NODE, &[Some(A), Some(B)], &directories).expect("one each");
        assert_eq!(locations(&found), [Location::New(1), Location::New(0), Location::Found(0)]);
        assert_eq!(found.assigned, [(id(0), B), (id(1), A)]);
    }

    #[test]
    fn a_partition_in_two_dirs_is_told() {
        let directories = BTreeMap::from([(id(0), vec![0, 2])]);
        let found = find(&image(&[A], &[A]), NODE, &[Some(A), Some(B), Some(C)], &directories);
        assert_eq!(found, Err(Duplicate { directory: "t-0".to_owned(), dirs: [0, 2] }));
    }
}
