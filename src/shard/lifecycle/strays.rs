//! Folders of partitions that the cluster does not have: renamed at the start, as Kafka does.
//!
//! A folder is a stray if its topic is not in the metadata (or has no such partition on this node), or if its
//! `partition.metadata` names another topic than the one that has its name now. It becomes
//! `<topic>-<partition>.<32 hex digits>-stray` and is left alone from then on: an operator looks at
//! it, or moves it away. Folders that were being deleted (`…-delete`) are removed.
//!
//! Only what looks like a partition's folder is renamed: others are somebody's own. The id is read only
//! where no checkpoint of ours vouches for the folder. A folder without
//! `partition.metadata` is taken for ours: the process died while it made it. Kafka takes that one
//! for a stray, because it never writes a record before that file.
//!
//! Whether the metadata may be believed about strays is asked in `placing.rs`.
//!
//! Source: Kafka's `LogManager.isStrayKraftReplica`, KIP-858.

use millrace_engine::partition_metadata::{PARTITION_METADATA_FILE, read_partition_metadata};
use millrace_io::{Details, Op, Token};
use millrace_replication::{BrokerId, Image};

use crate::setup::METADATA_DIRECTORY;
use crate::shard::context::partition::PartitionId;
use crate::shard::context::tokens::LIFECYCLE_OWNER;
use crate::shard::lifecycle::Supervisor;
use crate::shard::lifecycle::dirs::is_partition;
use crate::shard::lifecycle::postponed::Job;
use crate::shard::lifecycle::start::{Outcome, TEXT_BYTES_MAX, What};

/// A file name cannot be longer, bytes.
const NAME_BYTES_MAX: usize = 255;
/// The token number of removals that nobody waits for.
const SEQ_REMOVAL: u32 = (1 << 29) - 1;

/// A folder that has to be looked into.
#[derive(Clone, Debug)]
pub(crate) struct Suspect {
    pub(super) dir: usize,
    pub(super) directory: String,
    /// The partition that has its name; none if the cluster has none, or is not known yet.
    pub(super) partition: Option<PartitionId>,
}

/// What is known of a folder by its name alone.
enum Judged {
    /// It is no partition's.
    Other,
    /// What was being deleted.
    Leftover,
    /// This node has no partition of that name.
    Stray,
    /// There is this one.
    Named(PartitionId),
}

fn judge(image: &Image, node: BrokerId, directory: &str) -> Judged {
    if let Some((_, rest)) = directory.rsplit_once('.')
        && let Some(unique) = rest.strip_suffix("-delete")
        && unique.len() == 32
        && unique.bytes().all(|byte| byte.is_ascii_hexdigit())
    {
        return Judged::Leftover;
    }
    let Some((topic, index)) = partition_of(directory) else { return Judged::Other };
    match image.topic(topic) {
        Some(topic) if topic.partition(index).is_some_and(|it| it.replicas.contains(&node)) => {
            Judged::Named(PartitionId { topic: topic.id, index })
        }
        Some(_) | None => Judged::Stray,
    }
}

/// The topic and partition that a folder of this name would be of.
pub(super) fn partition_of(directory: &str) -> Option<(&str, i32)> {
    if directory == METADATA_DIRECTORY {
        return None;
    }
    let (topic, index) = directory.rsplit_once('-')?;
    let index = index.parse::<i32>().ok().filter(|index| *index >= 0)?;
    (!topic.is_empty()).then_some((topic, index))
}

/// The name that a stray folder gets.
fn stray_name(directory: &str, unique: u128) -> String {
    let (topic, index) = directory.rsplit_once('-').unwrap_or((directory, "0"));
    let suffix = format!("-{index}.{unique:032x}-stray");
    // Names of topics are ASCII.
    let kept = topic.get(..topic.len().min(NAME_BYTES_MAX - suffix.len())).unwrap_or(topic);
    format!("{kept}{suffix}")
}

impl Supervisor<'_> {
    /// Judges all folders by their names; the others are looked into.
    pub(super) fn look_for_strays(&mut self) {
        let Some(image) = self.lifecycle.start.image.clone() else { return };
        let directories = std::mem::take(&mut self.lifecycle.start.directories);
        for (dir, directory) in directories {
            match judge(&image, BrokerId(self.cx.setup.node_id), &directory) {
                Judged::Other => {}
                Judged::Leftover => {
                    let path = self.cx.setup.log_dirs[dir].path.join(&directory);
                    let token = Token { owner: LIFECYCLE_OWNER, seq: SEQ_REMOVAL };
                    self.cx.ops.push(Op::Remove { token, path });
                }
                Judged::Stray => self.look_into(Suspect { dir, directory, partition: None }),
                Judged::Named(id)
                    if self.lifecycle.start.known.vouches_for(dir, &directory, id.topic) =>
                {
                    self.lifecycle.start.places.entry(id).or_default().push(dir);
                }
                Judged::Named(id) => {
                    self.look_into(Suspect { dir, directory, partition: Some(id) });
                }
            }
        }
    }

    /// Asks for the topic's id in a folder; where no topic has its name, whether it is a partition's.
    pub(super) fn look_into(&mut self, suspect: Suspect) {
        let path = self.cx.setup.log_dirs[suspect.dir].path.join(&suspect.directory);
        let seq = if suspect.partition.is_some() {
            let path = path.join(PARTITION_METADATA_FILE);
            self.start_op(What::PartitionMetadata, suspect.dir, |token| Op::ReadWhole {
                token,
                path,
                length_max: TEXT_BYTES_MAX,
            })
        } else {
            let list = |token| Op::List { token, path, details: Details::All };
            self.start_op(What::PartitionEntries, suspect.dir, list)
        };
        self.lifecycle.start.suspects.insert(seq, suspect);
    }

    /// What there is in a suspect.
    pub(super) fn on_suspect(&mut self, suspect: Suspect, outcome: Outcome) {
        let Suspect { dir, directory, partition } = suspect;
        let start = &mut self.lifecycle.start;
        let Some(id) = partition else {
            let Outcome::Listed(Ok(names)) = outcome else { return };
            if !is_partition(names.iter().map(|(name, ..)| name.as_str())) {
                return;
            }
            if start.image.is_some() {
                start.strays.push((dir, directory));
            } else {
                start.found[dir].partition.get_or_insert(directory);
            }
            return;
        };
        if let Outcome::Read(Ok(content)) = outcome {
            match read_partition_metadata(&content) {
                Ok(topic) if topic == id.topic => {}
                Ok(_) => return start.strays.push((dir, directory)),
                Err(error) => self.cx.note(format!(
                    "{directory}: {PARTITION_METADATA_FILE}: {error}; taken for the topic of that name"
                )),
            }
        }
        self.lifecycle.start.places.entry(id).or_default().push(dir);
    }

    /// Renames the strays.
    pub(super) fn put_strays_aside(&mut self) {
        let strays = std::mem::take(&mut self.lifecycle.start.strays);
        for (dir, directory) in strays {
            let parent = self.cx.setup.log_dirs[dir].path.clone();
            let name = stray_name(&directory, self.cx.random.uuid().0);
            self.cx.note(format!(
                "{}: {directory} is of no partition that the cluster has; it is renamed to {name}",
                parent.display()
            ));
            self.lifecycle.start.known.names[dir].remove(&directory);
            let (from, to) = (parent.join(&directory), parent.join(&name));
            let rename = |token| Op::Rename { token, from, to };
            let seq = self.start_op(What::Directory, dir, rename);
            self.lifecycle.start.deferrable.insert(seq, Job::Stray { dir, directory, name });
            self.lifecycle.start.renamed_in.insert(dir);
        }
    }

    /// Makes the renames last.
    pub(super) fn sync_stray_dirs(&mut self) {
        for dir in std::mem::take(&mut self.lifecycle.start.renamed_in) {
            let path = self.cx.setup.log_dirs[dir].path.clone();
            self.start_op(What::Directory, dir, |token| Op::SyncDir { token, path });
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_stray_has_kafkas_name_and_fits() {
        let unique = 0xab;
        let hex = "000000000000000000000000000000ab";
        assert_eq!(stray_name("a-b-7", unique), format!("a-b-7.{hex}-stray"));
        let long = format!("{}-12", "t".repeat(249));
        let name = stray_name(&long, unique);
        assert_eq!(name.len(), NAME_BYTES_MAX);
        assert!(name.ends_with(&format!("t-12.{hex}-stray")));
    }

    #[test]
    fn only_folders_of_partitions_are_judged() {
        let image = Image::empty();
        let is = |directory: &str| match judge(&image, BrokerId(1), directory) {
            Judged::Other => "other",
            Judged::Leftover => "leftover",
            Judged::Stray => "stray",
            Judged::Named(_) => "named",
        };
        for directory in ["lost+found", "a-b", "-0", "t-x1", METADATA_DIRECTORY, "t-0.12-delete"] {
            assert_eq!(is(directory), "other", "{directory}");
        }
        let hex = "000000000000000000000000000000ab";
        assert_eq!(is(&format!("t-0.{hex}-delete")), "leftover");
        assert_eq!(is(&format!("t-0.{hex}-stray")), "other");
        assert_eq!(is("t-0"), "stray");
        assert_eq!(is("a-b-12"), "stray");
    }
}
