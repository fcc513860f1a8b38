//! Renames stray partition directories at startup, as Kafka does.
//!
//! A directory is a stray if the metadata does not assign that partition to this node, or if its
//! `partition.metadata` has the id of another topic with the same name. It is renamed to
//! `<topic>-<partition>.<32 hex digits>-stray` and left for the operator. Directories that were
//! being deleted (`…-delete`) are removed.
//!
//! Only directories that look like partitions are renamed. The topic id is read only if no Millrace
//! checkpoint vouches for the directory. A directory without `partition.metadata` is accepted,
//! because the process may have crashed while creating it. Kafka treats it as a stray, because
//! Kafka never writes a record before that file.
//!
//! `placing.rs` checks that the metadata is recent enough to identify strays.
//!
//! Source: Kafka's `LogManager.isStrayKraftReplica`, KIP-858.

use millrace_engine::partition_metadata::{PARTITION_METADATA_FILE, read_partition_metadata};
use millrace_io::{Details, IoError, Op};
use millrace_replication::{BrokerId, Image};
use tracing::warn;

use crate::logging::target;
use crate::setup::METADATA_DIRECTORY;
use crate::shard::context::move_id::{DELETE, split_suffixed, suffixed_name};
use crate::shard::context::{PartitionId, TokenOwner};
use crate::shard::lifecycle::Supervisor;
use crate::shard::lifecycle::dirs::is_partition;
use crate::shard::lifecycle::postponed::Job;
use crate::shard::lifecycle::start::{Outcome, StartupOp};

/// The token sequence number of removals whose result is ignored.
const SEQ_REMOVAL: u32 = (1 << 29) - 1;

/// A directory whose contents must be inspected.
#[derive(Clone, Debug)]
pub(crate) struct Suspect {
    pub(super) dir: usize,
    pub(super) directory: String,
    /// The partition with this name, or `None` if there is none or the metadata is not loaded yet.
    pub(super) partition: Option<PartitionId>,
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
    suffixed_name(topic, index, unique, "stray")
}

impl Supervisor<'_> {
    /// Classifies all directories by name, and inspects those for which the name is not enough.
    pub(super) fn find_strays(&mut self) {
        let Some(image) = self.lifecycle.start.image.clone() else { return };
        let directories = std::mem::take(&mut self.lifecycle.start.directories);

        for (dir, directory) in directories {
            match classify(&image, BrokerId(self.cx.setup.node_id), &directory) {
                DirectoryKind::Other => {}
                DirectoryKind::Leftover => {
                    let path = self.cx.setup.log_dirs[dir].path.join(&directory);
                    let token = TokenOwner::Lifecycle.token(SEQ_REMOVAL);
                    self.cx.ops.push(Op::Remove { token, path });
                }
                DirectoryKind::Stray => {
                    self.inspect_directory(Suspect { dir, directory, partition: None });
                }
                DirectoryKind::Named(id)
                    if self.lifecycle.start.on_disk.vouches_for(dir, &directory, id.topic) =>
                {
                    self.lifecycle.start.partition_dirs.entry(id).or_default().push(dir);
                }
                DirectoryKind::Named(id) => {
                    self.inspect_directory(Suspect { dir, directory, partition: Some(id) });
                }
            }
        }
    }

    /// Reads a directory's topic id. If no partition has its name, it lists the directory instead,
    /// to see whether it holds a partition.
    pub(super) fn inspect_directory(&mut self, suspect: Suspect) {
        let path = self.cx.setup.log_dirs[suspect.dir].path.join(&suspect.directory);
        let seq = if suspect.partition.is_some() {
            self.start_read(
                StartupOp::PartitionMetadata,
                suspect.dir,
                path.join(PARTITION_METADATA_FILE),
            )
        } else {
            let list = |token| Op::List { token, path, details: Details::All };
            self.start_op(StartupOp::PartitionEntries, suspect.dir, list)
        };
        self.lifecycle.start.suspects.insert(seq, suspect);
    }

    /// Handles the result of inspecting a directory.
    pub(super) fn on_suspect(&mut self, suspect: Suspect, outcome: Result<Outcome, IoError>) {
        let Suspect { dir, directory, partition } = suspect;
        let start = &mut self.lifecycle.start;
        let Some(id) = partition else {
            let Ok(Outcome::Listed(entries)) = outcome else { return };
            if !is_partition(entries.iter().map(|entry| entry.name.as_str())) {
                return;
            }

            // Before the metadata is loaded, a partition only shows that the directory was in use.
            if start.image.is_some() {
                start.strays.push((dir, directory));
            } else {
                start.scans[dir].partition.get_or_insert(directory);
            }
            return;
        };

        if let Ok(Outcome::Read(content)) = outcome {
            match read_partition_metadata(&content) {
                Ok(topic) if topic == id.topic => {}
                Ok(_) => return start.strays.push((dir, directory)),
                Err(error) => warn!(
                    target: target::STORAGE,
                    partition = %directory,
                    "cannot read {PARTITION_METADATA_FILE}: {error}; assuming that the directory \
                     belongs to the topic of that name"
                ),
            }
        }
        self.lifecycle.start.partition_dirs.entry(id).or_default().push(dir);
    }

    /// Renames the stray directories.
    pub(super) fn rename_strays(&mut self) {
        let strays = std::mem::take(&mut self.lifecycle.start.strays);
        for (dir, directory) in strays {
            let parent = self.cx.setup.log_dirs[dir].path.clone();
            let name = stray_name(&directory, self.cx.random.uuid().0);
            warn!(
                target: target::STORAGE,
                "{}: {directory} is not a replica of this node, as after a move or a deletion; it \
                 is renamed to {name}, which you can delete if its records are not needed",
                parent.display()
            );

            self.lifecycle.start.on_disk.names[dir].remove(&directory);
            let from = parent.join(&directory);
            let to = parent.join(&name);
            let rename = |token| Op::Rename { token, from, to };
            let seq = self.start_op(StartupOp::Directory, dir, rename);
            self.lifecycle.start.deferrable.insert(seq, Job::Stray { dir, directory, name });
            self.lifecycle.start.renamed_in.insert(dir);
        }
    }

    /// Fsyncs the log directories to make the renames durable. That includes those of a crashed
    /// process, so that a power failure cannot bring back a checkpoint that it had replaced.
    pub(super) fn sync_stray_dirs(&mut self) {
        let start = &mut self.lifecycle.start;
        let is_unclean = |dir: &usize| start.on_disk.clean[*dir].is_none();
        start.renamed_in.extend(start.on_disk.used_dirs().filter(is_unclean));

        for dir in std::mem::take(&mut start.renamed_in) {
            let path = self.cx.setup.log_dirs[dir].path.clone();
            self.start_op(StartupOp::Directory, dir, |token| Op::SyncDir { token, path });
        }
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
