//! Resolves at startup the moves between log directories that the previous process did not finish.
//!
//! ```text
//! besides the -future directory, there is                   result
//! ────────────────────────────────────────────────────────  ─────────────────────────────────
//! a -delete directory of the same move                      the copy takes the partition's name
//! the partition's directory                                 the move starts again
//! neither; Kafka made it and the metadata names its disk    the copy takes the partition's name
//! neither                                                   it is kept for the operator
//! no such replica in the metadata                           it is removed
//! ```
//!
//! Source: Kafka's `LogManager.recoverAbandonedFutureLogs`.

use std::collections::BTreeSet;

use millrace_collections::{CollectTree as _, SharedSort as _};
use millrace_io::task::Io;
use millrace_logging::target;
use millrace_replication::{BrokerId, Image};
use millrace_wire::Uuid;
use tracing::{info, warn};

use crate::context::PartitionId;
use crate::context::move_id::{DELETE, FUTURE, MoveId, split_suffixed, suffixed_name};
use crate::lifecycle::Supervisor;
use crate::lifecycle::errors::StartError;
use crate::lifecycle::prepare::{Rename, sync_dirs};
use crate::lifecycle::strays::partition_of;
use crate::setup::Setup;

/// The replica that a directory of a move belongs to.
struct Replica {
    id: PartitionId,
    /// The name of its directory.
    name: String,
    /// Its log directory according to the metadata.
    assigned: Uuid,
}

/// A directory of a move.
struct Remnant {
    dir: usize,
    name: String,
    unique: MoveId,
    replica: Option<Replica>,
}

/// The file operations that complete the committed moves.
pub(super) struct CommittedMoves {
    /// The log directories in which a rename to `-delete` has committed a move.
    sources: BTreeSet<usize>,
    /// The copies that take the names of their partitions.
    promotions: Vec<Rename>,
}

/// Makes the renames that committed the moves durable, and then lets the copies take over.
pub(super) async fn complete_moves(
    io: &Io,
    setup: &Setup,
    moves: CommittedMoves,
) -> Result<(), StartError> {
    sync_dirs(io, setup, moves.sources).await?;

    let mut renames = Vec::new();
    for Rename { dir, from, to } in moves.promotions {
        let parent = &setup.dir(dir).path;
        info!(target: target::STORAGE, partition = to, "completing the move to {}", parent.display());
        renames.push((dir, io.rename(parent.join(from), parent.join(to))));
    }

    for (dir, rename) in renames {
        rename.await.map_err(|error| StartError::directory(setup.dir(dir), error))?;
    }
    Ok(())
}

impl Supervisor<'_> {
    /// Returns the directories whose names end with `suffix`, each with the replica of this node
    /// that it belongs to, if there is one.
    fn remnants(&self, suffix: &str) -> Vec<Remnant> {
        let start = &self.lifecycle.start;
        let node = BrokerId(self.cx.setup.node_id);
        let parse = |(dir, name): &(usize, String)| {
            let (partition, unique) = split_suffixed(name, suffix)?;
            let (prefix, index) = partition_of(partition)?;
            let unique = MoveId(unique);

            // A long topic name is shortened in the directory's name.
            let topics = start.image.as_ref()?.topics_from(prefix);
            let topic = topics
                .take_while(|topic| suffixed_name(&topic.name, index, unique.0, suffix) == *name)
                .find(|topic| !unique.is_own() || unique.is_of(topic.id));
            let replica = topic.and_then(|topic| {
                let partition = topic
                    .partition(index)
                    .filter(|partition| partition.replicas.contains(&node))?;
                Some(Replica {
                    id: PartitionId { topic: topic.id, index },
                    name: format!("{}-{index}", topic.name),
                    assigned: partition.directory(node),
                })
            });
            Some(Remnant { dir: *dir, name: name.clone(), unique, replica })
        };

        start.directories.iter().filter_map(parse).collect()
    }

    /// Decides what happens to each `-future` and `-delete` directory, as in the module's table.
    pub(super) fn resolve_moves(&mut self) -> CommittedMoves {
        let mut replaced = self.remnants(DELETE);
        replaced.retain(|remnant| remnant.unique.is_own());
        let sources = replaced.iter().map(|remnant| remnant.dir).collect_tree();
        replaced.retain(|remnant| remnant.replica.is_some());
        let committed: BTreeSet<MoveId> =
            replaced.iter().map(|remnant| remnant.unique).collect_tree();

        let mut promotions = Vec::new();
        let mut futures = self.remnants(FUTURE);
        // Committed copies come first, so that the other copies find the partition's directory.
        futures.sort_shared_by_key(|remnant| !committed.contains(&remnant.unique));
        for Remnant { dir, name, unique, replica } in futures {
            let Some(replica) = replica else {
                self.lifecycle.start.on_disk.futures.push((None, dir, name));
                continue;
            };

            let exists = self.has_directory(&replica.name);
            // A copy that Kafka made takes over if the metadata names its log directory and the
            // partition has no other directory.
            let is_assigned = !unique.is_own() && self.directory_id(dir) == Some(replica.assigned);
            if committed.contains(&unique) || (is_assigned && !exists) {
                self.record_promotion(dir, replica.name.clone());
                promotions.push(Rename { dir, from: name, to: replica.name });
            } else if exists {
                self.lifecycle.start.on_disk.futures.push((Some(replica.id), dir, name));
            } else {
                warn!(
                    target: target::STORAGE,
                    "{}: this unfinished copy is kept, because the directory of its partition is missing",
                    self.cx.setup.log_dirs[dir].path.join(name).display()
                );
            }
        }

        // The search for strays would remove the `-delete` directories, so it must not see these.
        let names: BTreeSet<_> = replaced.iter().map(|remnant| &remnant.name).collect_tree();
        self.lifecycle.start.directories.retain(|(_, name)| !names.contains(name));
        for Remnant { dir, name, replica, .. } in replaced {
            let Some(replica) = replica else { continue };
            if self.has_directory(&replica.name) {
                self.lifecycle.start.on_disk.replaced.push((replica.id, dir, name));
            } else {
                self.lifecycle.start.moved_away.insert(replica.id);
            }
        }
        CommittedMoves { sources, promotions }
    }

    fn has_directory(&self, name: &str) -> bool {
        self.lifecycle.start.on_disk.names.iter().any(|names| names.contains(name))
    }

    /// Records that a copy will become the partition directory `name`.
    fn record_promotion(&mut self, dir: usize, name: String) {
        let start = &mut self.lifecycle.start;
        start.on_disk.names[dir].insert(name.clone());
        start.directories.push((dir, name));
        start.renamed_in.insert(dir);
    }

    /// Kafka renames the copy first, so its crash can leave a partition in two log directories. The
    /// one that the metadata does not name becomes a stray.
    pub(super) fn resolve_kafka_duplicates(&mut self, image: &Image) {
        let ids: Vec<_> =
            (0..self.cx.setup.log_dirs.len()).map(|dir| self.directory_id(dir)).collect();
        let start = &mut self.lifecycle.start;
        // A Millrace checkpoint or a clean shutdown rules out a crash of Kafka.
        if start.on_disk.checkpoint_files().next().is_some() || start.on_disk.stopped_epoch() >= 0 {
            return;
        }

        for (id, dirs) in start.partition_dirs.iter_mut().filter(|(_, dirs)| dirs.len() == 2) {
            let Some(topic) = image.topic_by_id(id.topic) else { continue };
            let assigned = topic
                .partition(id.index)
                .map(|partition| partition.directory(BrokerId(self.cx.setup.node_id)));
            if let Some(kept) = dirs.iter().position(|dir| ids[*dir] == assigned) {
                let other_dir = dirs.remove(1 - kept);
                start.strays.push((other_dir, format!("{}-{}", topic.name, id.index)));
            }
        }
    }
}
