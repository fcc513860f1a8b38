//! Renames stray partition directories at startup, as Kafka does.
//!
//! A directory is a stray if the metadata does not assign that partition to this node, or if its
//! `partition.metadata` has the id of another topic with the same name. It is renamed to
//! `<topic>-<partition>.<32 hex digits>-stray` and left for the operator, unless its replica was
//! only replaced (`reclaim.rs`). Directories that were being deleted (`…-delete`) are removed.
//!
//! A replica whose topic was deleted while the node was down is removed too, but only if startup has
//! replayed that deletion. Metadata that was recovered from an old copy also lacks topics.
//!
//! Only directories that look like partitions are renamed. The topic id is read only if no Millrace
//! checkpoint vouches for the directory. A directory without `partition.metadata` is accepted,
//! because the process may have crashed while creating it. Kafka treats it as a stray, because
//! Kafka never writes a record before that file.
//!
//! `placing.rs` checks that the metadata is recent enough to identify strays.
//!
//! Source: Kafka's `LogManager.isStrayKraftReplica`, KIP-858.

use std::collections::BTreeMap;
use std::path::PathBuf;

use millrace_engine::partition_metadata::{PARTITION_METADATA_FILE, read_partition_metadata};
use millrace_io::task::Io;
use millrace_io::{Details, DirEntry, IoError};
use millrace_logging::target;
use millrace_quorum::METADATA_DIRECTORY;
use millrace_replication::{BrokerId, Image};
use millrace_wire::Uuid;
use tracing::warn;

use crate::context::PartitionId;
use crate::context::move_id::{DELETE, MoveId, split_suffixed, suffixed_name};
use crate::lifecycle::Supervisor;
use crate::lifecycle::dirs::is_partition;
use crate::lifecycle::load::TEXT_BYTES_MAX;
use crate::lifecycle::prepare::Rename;
use crate::lifecycle::reclaim::ReplacedReplica;
use crate::setup::Setup;

pub(super) const STRAY: &str = "stray";

/// The topic ids of strays, by log directory and name.
pub(super) type StrayTopics = BTreeMap<(usize, String), Uuid>;

/// The directories whose names are not enough to accept them. Each number is a log directory.
#[derive(Default)]
pub(super) struct Suspects {
    /// These are left over from interrupted deletions.
    leftovers: Vec<PathBuf>,
    /// This node has no partitions with these names.
    unknown: Vec<(usize, String)>,
    /// These have the name of a partition, but may belong to an earlier topic.
    unverified: Vec<(usize, String, PartitionId)>,
}

/// What the suspects turned out to be. Each number is a log directory.
#[derive(Default)]
pub(super) struct Inspection {
    pub(super) partitions: Vec<(usize, PartitionId)>,
    pub(super) strays: Vec<(usize, String)>,
    pub(super) topics: StrayTopics,
}

/// The classification of a directory by its name alone.
enum DirectoryKind {
    /// The name is not that of a partition.
    Other,
    /// The directory is left over from an interrupted deletion.
    Leftover,
    /// This node has no partition with that name.
    Stray,
    /// The name matches this partition of the node.
    Named(PartitionId),
}

/// Decides from its name alone whether a directory holds one of `node`'s replicas.
fn classify(image: &Image, node: BrokerId, directory: &str) -> DirectoryKind {
    if split_suffixed(directory, DELETE).is_some() {
        return DirectoryKind::Leftover;
    }

    let Some((topic, index)) = partition_of(directory) else { return DirectoryKind::Other };
    match image.topic(topic) {
        Some(topic)
            if topic
                .partition(index)
                .is_some_and(|partition| partition.replicas.contains(&node)) =>
        {
            DirectoryKind::Named(PartitionId { topic: topic.id, index })
        }
        Some(_) | None => DirectoryKind::Stray,
    }
}

/// Parses a directory name as a topic and partition.
pub(super) fn partition_of(directory: &str) -> Option<(&str, i32)> {
    if directory == METADATA_DIRECTORY {
        return None;
    }
    let (topic, index) = directory.rsplit_once('-')?;
    let index = index.parse::<i32>().ok().filter(|index| *index >= 0)?;
    (!topic.is_empty()).then_some((topic, index))
}

/// Returns the new name of a stray directory.
fn stray_name(directory: &str, unique: u128) -> String {
    let (topic, index) = partition_of(directory).unwrap_or((directory, 0));
    suffixed_name(topic, index, unique, STRAY)
}

/// Whether a directory could be listed and has the files of a partition.
pub(super) fn holds_partition(listing: Result<Vec<DirEntry>, IoError>) -> bool {
    listing.is_ok_and(|entries| is_partition(entries.iter().map(|entry| entry.name.as_str())))
}

/// Inspects all suspects concurrently. One that cannot be read is never a stray.
pub(super) async fn inspect(io: &Io, setup: &Setup, suspects: Suspects) -> Inspection {
    for path in suspects.leftovers {
        // Startup does not wait for the removal. If it fails, the next startup repeats it.
        drop(io.remove(path));
    }

    let mut listings = Vec::new();
    for (dir, directory) in suspects.unknown {
        let path = setup.dir(dir).path.join(&directory);
        let read = io.read_whole(path.join(PARTITION_METADATA_FILE), TEXT_BYTES_MAX);
        listings.push((dir, directory, io.list(path, Details::All), read));
    }

    let mut reads = Vec::new();
    for (dir, directory, id) in suspects.unverified {
        let path = setup.dir(dir).path.join(&directory).join(PARTITION_METADATA_FILE);
        reads.push((dir, directory, id, io.read_whole(path, TEXT_BYTES_MAX)));
    }

    let mut inspection = Inspection::default();
    for (dir, directory, listing, read) in listings {
        let topic = read.await.ok().and_then(|content| read_partition_metadata(&content).ok());
        if holds_partition(listing.await) {
            inspection.topics.extend(topic.map(|topic| ((dir, directory.clone()), topic)));
            inspection.strays.push((dir, directory));
        }
    }
    for (dir, directory, id, read) in reads {
        let topic = read.await.ok().and_then(|content| topic_id(&content, &directory));
        if let Some(topic) = topic.filter(|topic| *topic != id.topic) {
            inspection.topics.insert((dir, directory.clone()), topic);
            inspection.strays.push((dir, directory));
        } else {
            inspection.partitions.push((dir, id));
        }
    }
    inspection
}

/// Returns the topic id in the `partition.metadata` of `directory`.
fn topic_id(content: &[u8], directory: &str) -> Option<Uuid> {
    match read_partition_metadata(content) {
        Ok(topic) => Some(topic),
        Err(error) => {
            warn!(
                target: target::STORAGE,
                partition = %directory,
                "cannot read {PARTITION_METADATA_FILE}: {error}; assuming that the directory \
                 belongs to the topic of that name"
            );
            None
        }
    }
}

impl Supervisor<'_> {
    /// Classifies all directories by name, and returns those for which the name is not enough.
    pub(super) fn classify_directories(&mut self, image: &Image) -> Suspects {
        let start = &mut self.lifecycle.start;
        let mut suspects = Suspects::default();

        for (dir, directory) in std::mem::take(&mut start.directories) {
            match classify(image, BrokerId(self.cx.setup.node_id), &directory) {
                DirectoryKind::Other => {
                    self.lifecycle.replaced.extend(ReplacedReplica::named(image, dir, &directory));
                }
                DirectoryKind::Leftover => {
                    suspects.leftovers.push(self.cx.setup.log_dirs[dir].path.join(directory));
                }
                DirectoryKind::Stray => suspects.unknown.push((dir, directory)),
                DirectoryKind::Named(id)
                    if start.on_disk.vouches_for(dir, &directory, id.topic) =>
                {
                    start.partition_dirs.entry(id).or_default().push(dir);
                }
                DirectoryKind::Named(id) => suspects.unverified.push((dir, directory, id)),
            }
        }
        suspects
    }

    /// Makes a stray of each copy on a disk that returns after the replica was rebuilt on another.
    pub(super) fn resolve_returned_disks(&mut self, image: &Image, topics: &mut StrayTopics) {
        let node = BrokerId(self.cx.setup.node_id);
        let Some(broker) = image.broker(node) else { return };
        let ids: Vec<_> =
            (0..self.cx.setup.log_dirs.len()).map(|dir| self.directory_id(dir)).collect();
        let was_offline = |dir: &usize| ids[*dir].is_some_and(|id| !broker.is_online(id));

        let start = &mut self.lifecycle.start;
        for (id, dirs) in start.partition_dirs.iter_mut().filter(|(_, dirs)| dirs.len() > 1) {
            let Some(topic) = image.topic_by_id(id.topic) else { continue };
            let Some(partition) = topic.partition(id.index) else { continue };
            // Without another replica nothing was rebuilt, and only the operator can choose a copy.
            if partition.replicas.len() == 1 {
                continue;
            }

            let assigned = Some(partition.directory(node));
            let is_outdated = |dir: &usize| was_offline(dir) && ids[*dir] != assigned;
            if dirs.iter().all(is_outdated) {
                continue;
            }
            for dir in dirs.extract_if(.., |dir| is_outdated(dir)) {
                let stray = (dir, format!("{}-{}", topic.name, id.index));
                topics.insert(stray.clone(), topic.id);
                start.strays.push(stray);
            }
        }
    }

    /// Chooses the new names of the stray directories.
    pub(super) fn plan_stray_renames(
        &mut self,
        image: &Image,
        topics: &StrayTopics,
    ) -> Vec<Rename> {
        let start = &mut self.lifecycle.start;
        let mut renames = Vec::new();

        for (dir, from) in std::mem::take(&mut start.strays) {
            start.on_disk.names[dir].remove(&from);
            start.renamed_in.insert(dir);

            // A directory that no checkpoint lists may be a backup that the operator has put there.
            let topic_id = topics.get(&(dir, from.clone()));
            if topic_id.is_some_and(|id| {
                start.deleted_topics.contains(id) && start.on_disk.vouches_for(dir, &from, *id)
            }) && let Some((topic, index)) = partition_of(&from)
            {
                let to = suffixed_name(topic, index, self.cx.random.uuid().0, DELETE);
                renames.push(Rename { dir, from, to });
                continue;
            }

            let current = partition_of(&from).and_then(|(name, index)| {
                image.topic(name).filter(|topic| topic.partition(index).is_some())
            });
            let unique = match current {
                Some(topic) if topic_id == Some(&topic.id) => {
                    MoveId::new(topic.id, self.cx.random.u64()).0
                }
                Some(_) | None => self.cx.random.uuid().0,
            };
            let to = stray_name(&from, unique);
            self.lifecycle.replaced.extend(ReplacedReplica::named(image, dir, &to));
            renames.push(Rename { dir, from, to });
        }
        renames
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stray_name_matches_kafka_and_fits_the_name_limit() {
        let unique = 0xab;
        let hex = "000000000000000000000000000000ab";
        assert_eq!(stray_name("a-b-7", unique), format!("a-b-7.{hex}-stray"));

        let long = format!("{}-12", "t".repeat(249));
        let name = stray_name(&long, unique);
        assert_eq!(name.len(), 255);
        assert!(name.ends_with(&format!("t-12.{hex}-stray")));
    }

    #[test]
    fn directories_are_classified_by_name() {
        let image = Image::empty();
        let kind_of = |directory: &str| match classify(&image, BrokerId(1), directory) {
            DirectoryKind::Other => "other",
            DirectoryKind::Leftover => "leftover",
            DirectoryKind::Stray => "stray",
            DirectoryKind::Named(_) => "named",
        };

        for directory in ["lost+found", "a-b", "-0", "t-x1", METADATA_DIRECTORY, "t-0.12-delete"] {
            assert_eq!(kind_of(directory), "other", "{directory}");
        }

        let hex = "000000000000000000000000000000ab";
        assert_eq!(kind_of(&format!("t-0.{hex}-delete")), "leftover");
        assert_eq!(kind_of(&format!("t-0.{hex}-stray")), "other");
        assert_eq!(kind_of("t-0"), "stray");
        assert_eq!(kind_of("a-b-12"), "stray");
    }
}
