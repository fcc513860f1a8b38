//! The checkpoints and other state that the previous process left, used to open logs quickly. All
//! shards share one copy.
//!
//! Entries are keyed by the log directory that holds them and the partition directory's name, so
//! they stay valid if a log directory is moved or reordered in the configuration.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use millrace_collections::CollectTree as _;
use millrace_engine::checkpoint_file::{OffsetEntry, read_offsets};
use millrace_engine::wal::replay::Tail;
use millrace_engine::{Offset, Opening, OtherReplicas, PartitionCheckpoint, ShardCheckpoint};
use millrace_io::ShardId;
use millrace_replication::image::Partition;
use millrace_replication::{BrokerId, Image};
use millrace_wire::{PartitionId, Uuid};

use crate::context::owners::Owners;

/// The offsets in one kind of Kafka checkpoint file, by log directory, topic and partition.
pub(super) type Offsets = BTreeMap<(usize, String, i32), Offset>;

/// The on-disk state found at startup.
#[derive(Debug, Default)]
pub(crate) struct StartupState {
    /// The id of each log directory, or `None` if it is not in use.
    pub(crate) directory_ids: Vec<Option<Uuid>>,
    /// None of the log directories that the node had registered is present.
    pub(crate) has_new_disks: bool,
    /// The location of each of this node's partitions.
    pub locations: BTreeMap<PartitionId, Location>,
    /// The shard that opens each of them.
    pub owners: Owners,
    /// The partitions in each checkpoint file, by log directory and shard, until owners are chosen.
    checkpointed: BTreeMap<(usize, u16), Vec<PartitionId>>,
    /// The checkpoint files with a partition that their shard does not own, by log directory and shard.
    pub reassigned: Vec<(usize, u16)>,
    /// The entries of each partition in the write-ahead logs.
    pub tails: BTreeMap<PartitionId, Vec<Tail>>,
    /// Stray directories that could not be renamed, by log directory and name.
    pub(crate) occupied: BTreeSet<(usize, String)>,
    /// The `-future` directories, each with its partition if the move is to start again.
    pub futures: Vec<(Option<PartitionId>, usize, String)>,
    /// The directories that finished moves have replaced.
    pub replaced: Vec<(PartitionId, usize, String)>,
    /// The entry names in each log directory.
    pub names: Vec<BTreeSet<String>>,
    /// For each log directory, the broker epoch of the previous process if it shut down cleanly.
    pub clean: Vec<Option<i64>>,
    /// For each log directory, the newest broker epoch in its checkpoints.
    epochs: BTreeMap<usize, i64>,
    /// True if Millrace checkpoints exist, which means that the previous process was not Kafka.
    has_checkpoints: bool,
    /// The log directories that hold version 1 checkpoint files.
    v1_checkpoint_dirs: BTreeSet<usize>,
    /// Keyed by log directory and partition directory. Version 1 entries have no log directory.
    checkpoints: BTreeMap<(Option<usize>, String), Entry>,
    /// The number of entries that were added to `checkpoints`, including those replaced since.
    entries_read: usize,
    /// Kafka's recovery points.
    pub recovery_points: Offsets,
    pub log_starts: Offsets,
    pub high_watermarks: Offsets,
    pub cleaned: Offsets,
}

/// The checkpoint of one partition.
#[derive(Clone, Debug)]
struct Entry {
    topic: Uuid,
    /// True if the page cache still holds the data written before the checkpoint.
    is_cached: bool,
    /// The broker epoch of the writer; see [`ShardCheckpoint::broker_epoch`].
    broker_epoch: Option<i64>,
    state: PartitionCheckpoint,
}

impl StartupState {
    /// Adds a checkpoint file from log directory `dir`. `cache_id` identifies that directory's page
    /// cache contents. Version 1 files have only the boot id, which does not show a new mount.
    pub(crate) fn add_checkpoint(
        &mut self,
        dir: usize,
        cache_id: u128,
        checkpoint: ShardCheckpoint,
    ) {
        let ShardCheckpoint { cache_id: written_cache_id, broker_epoch, partitions } = checkpoint;
        if let Some(epoch) = broker_epoch {
            let newest = self.epochs.entry(dir).or_insert(epoch);
            *newest = epoch.max(*newest);
        } else {
            self.v1_checkpoint_dirs.insert(dir);
        }

        self.entries_read += partitions.len();
        for (directory, topic, state) in partitions {
            // A version 1 entry holds the full path, and a later one only the directory's name.
            let (key, is_cached) = match directory.rsplit_once('/') {
                None => ((Some(dir), directory), written_cache_id == cache_id),
                Some((_, name)) => ((None, name.to_owned()), false),
            };
            self.checkpoints
                .insert(key, Entry { topic: Uuid(topic), is_cached, broker_epoch, state });
        }
    }

    /// Records which partitions a shard of the previous process owned in log directory `dir`.
    pub(crate) fn add_owner(&mut self, dir: usize, shard: u16, checkpoint: &ShardCheckpoint) {
        let ids = checkpoint.partitions.iter().filter_map(|(directory, topic, _)| {
            let (_, index) = directory.rsplit_once('-')?;
            Some(PartitionId { topic: Uuid(*topic), index: index.parse().ok()? })
        });
        self.checkpointed.insert((dir, shard), ids.collect());
    }

    /// Chooses the owners of the partitions, and finds the checkpoints that disagree with them.
    pub(crate) fn choose_owners(&mut self, image: &Image, node: BrokerId, shards: u16) {
        let mut files = std::mem::take(&mut self.checkpointed);
        // The renewal keeps the files of other shards until the end in any case.
        files.retain(|(_, shard), _| *shard < shards);

        let previous =
            files.iter().flat_map(|((_, shard), ids)| ids.iter().map(|id| (*id, ShardId(*shard))));
        self.owners = Owners::at_startup(image, node, shards, previous);

        files.retain(|(_, shard), ids| {
            ids.iter().any(|id| self.owners.get(*id) != Some(ShardId(*shard)))
        });
        self.reassigned = files.into_keys().collect();
    }

    /// Returns the newest broker epoch that is recorded in a log directory.
    pub(crate) fn newest_epoch(&self, dir: usize) -> Option<i64> {
        self.clean.get(dir).copied().flatten().max(self.epochs.get(&dir).copied())
    }

    /// Returns the broker epoch at which all log directories were shut down cleanly, or -1.
    pub(crate) fn stopped_epoch(&self) -> i64 {
        let mut epochs = self.clean.iter().map(|epoch| epoch.unwrap_or(-1));
        let first = epochs.next().unwrap_or(-1);
        if epochs.all(|epoch| epoch == first) { first } else { -1 }
    }

    /// Sets `has_checkpoints`. Call this after all log directories have been listed.
    pub(crate) fn detect_checkpoints(&mut self) {
        self.has_checkpoints = !self.checkpointed_shards().is_empty();
    }

    /// Returns a partition directory's checkpoint. Other log directories are searched too, because
    /// the operator may have moved the partition.
    fn checkpoint(&self, dir: usize, directory: &str, topic: Uuid) -> Option<&Entry> {
        let entry_in = |dir| {
            let entry = self.checkpoints.get(&(dir, directory.to_owned()));
            entry.filter(|entry| entry.topic == topic)
        };
        let others = || self.used_dirs().find_map(|other| entry_in(Some(other)));
        entry_in(Some(dir)).or_else(|| entry_in(None)).or_else(others)
    }

    /// Returns true if a partition directory has no checkpoint in this log directory. If it has one
    /// in another, its files are copies.
    fn is_foreign(&self, dir: usize, directory: &str) -> bool {
        let has_entry_in = |dir| self.checkpoints.contains_key(&(dir, directory.to_owned()));
        !has_entry_in(Some(dir)) && !has_entry_in(None)
    }

    /// Returns true if a checkpoint shows that a partition directory belongs to this topic id. A
    /// log without segments never created its directory, so the one on disk may be a deleted
    /// topic's.
    pub(crate) fn vouches_for(&self, dir: usize, directory: &str, topic: Uuid) -> bool {
        let checkpoint = self.checkpoint(dir, directory, topic);
        checkpoint.is_some_and(|entry| !entry.state.segments.is_empty())
    }

    /// Whether a partition's directory may have taken the place of a lost one.
    pub(crate) fn may_be_replaced(
        &self,
        location: Location,
        directory: &str,
        topic: Uuid,
        has_peers: bool,
    ) -> bool {
        let (Location::Found(dir) | Location::New(dir)) = location else { return false };
        if self.checkpoint(dir, directory, topic).is_some() {
            // The directory is missing, although the checkpoint shows that it had segments.
            return location == Location::New(dir) && self.vouches_for(dir, directory, topic);
        }

        // Without a checkpoint, a single node that has crashed had only just created the partition.
        let is_from_kafka = !self.has_checkpoints && !self.recovery_points.is_empty();
        !is_from_kafka && (has_peers || self.clean.iter().any(Option::is_some))
    }

    /// Returns a partition's location, or `None` if this node has no replica of it.
    pub(crate) fn location(&self, partition: PartitionId) -> Option<Location> {
        self.locations.get(&partition).copied()
    }

    /// Returns the parameters for opening a partition's log.
    ///
    /// Kafka's checkpoint files identify topics by name, so their log start offset and recovery
    /// point may belong to a deleted topic of the same name. They are trusted only after a clean
    /// shutdown, or if Kafka wrote them, because Kafka rewrites them when it deletes a topic.
    /// Otherwise the Millrace checkpoint applies, which has the topic id.
    ///
    /// After a clean shutdown, a Millrace checkpoint applies only if that shutdown wrote it,
    /// because another process, such as Apache Kafka, may have used the directory since.
    pub(crate) fn opening(
        &self,
        dir: usize,
        directory: &str,
        topic: &str,
        id: PartitionId,
    ) -> Opening {
        let offset = |map: &Offsets| {
            let offset_in = |dir| map.get(&(dir, topic.to_owned(), id.index)).copied();
            let others = || self.used_dirs().find_map(offset_in);
            offset_in(dir).or_else(others).unwrap_or(Offset(0))
        };

        let stopped_epoch = self.clean.get(dir).copied().flatten();
        let is_current = |entry: &&Entry| match (stopped_epoch, entry.broker_epoch) {
            (Some(stopped_epoch), Some(written)) => stopped_epoch == written,
            (None, _) | (_, None) => true,
        };
        let checkpoint = self.checkpoint(dir, directory, id.topic).filter(is_current);

        let mut opening = Opening {
            is_clean: stopped_epoch.is_some(),
            is_same_boot: checkpoint
                .is_some_and(|entry| entry.is_cached && !self.is_foreign(dir, directory)),
            checkpoint: checkpoint.map(|entry| entry.state.clone()),
            tails: self.tails.get(&id).cloned().unwrap_or_default(),
            ..Opening::default()
        };
        if stopped_epoch.is_some() || !self.has_checkpoints {
            opening.recovery_point = offset(&self.recovery_points);
            opening.log_start = offset(&self.log_starts);
            opening.high_watermark = offset(&self.high_watermarks);
            opening.cleaned_to = offset(&self.cleaned);
        } else if let Some(entry) = checkpoint {
            opening.high_watermark = Offset(entry.state.high_watermark);
            // The cleaner checkpoint is safe to use: it is rewritten when a topic is deleted.
            opening.cleaned_to = offset(&self.cleaned);
        }
        opening
    }

    /// Returns true if a log directory has a version 1 checkpoint, which covers all log
    /// directories.
    pub(crate) fn has_v1_checkpoint(&self, dir: usize) -> bool {
        self.v1_checkpoint_dirs.contains(&dir)
    }

    /// Returns true if the checkpoints could outlive the data that they describe, and so must be
    /// replaced before anything is appended. See `renewal.rs`.
    pub(crate) fn has_stale_checkpoints(&self, shards: u16) -> bool {
        let checkpointed = self.checkpointed_shards();
        let is_clean = self.used_dirs().all(|dir| self.clean[dir].is_some());
        if checkpointed.is_empty() {
            // Kafka's file of recovery points applies until a shard checkpoint supersedes it.
            return !is_clean && !self.recovery_points.is_empty();
        }

        let has_v1_checkpoints = !self.v1_checkpoint_dirs.is_empty();
        let has_same_shards = checkpointed.iter().copied().eq(0..shards);
        !is_clean || has_v1_checkpoints || !has_same_shards
    }

    /// Returns true if the previous process shut down cleanly with the same number of shards and
    /// wrote its checkpoints during that shutdown.
    pub(crate) fn is_clean_restart(&self, shards: u16) -> bool {
        let is_current =
            |dir| self.epochs.get(&dir).is_some_and(|epoch| self.clean[dir] == Some(*epoch));
        !self.has_stale_checkpoints(shards) && self.used_dirs().all(is_current)
    }

    /// Returns true if the previous process crashed and the page cache survived. Every partition
    /// must also exist and have at most one checkpoint, so that its recovery can tell whether it has
    /// diverged (`renewal.rs`).
    pub(crate) fn is_process_crash(&self) -> bool {
        // There are as many names as entries only if every entry is cached and no name repeats.
        let cached = self.checkpoints.iter().filter(|(_, entry)| entry.is_cached);
        let names: BTreeSet<&String> = cached.map(|((_, name), _)| name).collect_tree();
        names.len() == self.entries_read
            && self.clean.iter().all(Option::is_none)
            && !self.locations.values().any(|location| matches!(location, Location::New(_)))
    }

    /// Returns the indexes of the log directories that are in use.
    pub(crate) fn used_dirs(&self) -> impl Iterator<Item = usize> {
        (0..self.directory_ids.len()).filter(|dir| self.directory_ids[*dir].is_some())
    }

    /// Returns the shards that have a checkpoint file in any log directory.
    pub(crate) fn checkpointed_shards(&self) -> BTreeSet<u16> {
        self.checkpoint_files().map(|(_, shard)| shard).collect_tree()
    }

    /// Returns the log directory and shard of every checkpoint file.
    pub(crate) fn checkpoint_files(&self) -> impl Iterator<Item = (usize, u16)> {
        self.names.iter().enumerate().flat_map(|(dir, names)| {
            let shards = names.iter().filter_map(|name| checkpointed_shard(name));
            shards.map(move |shard| (dir, shard))
        })
    }
}

/// Adds the entries of a Kafka checkpoint file. A corrupt file adds none, so its logs are
/// recovered.
pub(crate) fn add_offsets(map: &mut Offsets, dir: usize, bytes: &[u8]) {
    for OffsetEntry { topic, partition, offset } in read_offsets(bytes).unwrap_or_default() {
        map.insert((dir, topic, partition), offset);
    }
}

/// The offsets of one log, for Kafka's checkpoint files.
#[derive(Clone, Debug)]
pub(crate) struct LogOffsets {
    /// The index of the log directory.
    pub log_dir: usize,
    pub topic: Arc<str>,
    pub partition: i32,
    /// Everything below this offset is flushed to disk.
    pub recovery_point: Offset,
    pub log_start: Offset,
    pub high_watermark: Offset,
    /// True if the log has failed, so that its directory does not count as cleanly shut down.
    pub is_failed: bool,
}

/// The log directory of a partition.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Location {
    /// The partition's directory exists in this log directory.
    Found(usize),
    /// The partition does not exist yet and will be created in this log directory.
    New(usize),
    /// The partition is in a log directory that is offline.
    Offline,
}

/// Classifies the replicas that brokers other than `node` hold of a partition.
pub(crate) fn other_replicas(partition: &Partition, node: BrokerId) -> OtherReplicas {
    if partition.isr.iter().chain(&partition.eligible_leader_replicas).any(|id| *id != node) {
        OtherReplicas::Complete
    } else if partition.replicas.iter().any(|id| *id != node) {
        OtherReplicas::Lagging
    } else {
        OtherReplicas::None
    }
}

/// The number of an empty checkpoint that belongs to no shard. Versions that derive owners from
/// topic ids take it for a change of the shard count, and so replace all checkpoints at startup.
pub(crate) const MARKER_SHARD: u16 = u16::MAX;

const PREFIX: &str = "millrace-shard-";

const SUFFIX: &str = ".checkpoint";

/// Returns the shard number if `name` is the file name of a shard checkpoint.
pub(crate) fn checkpointed_shard(name: &str) -> Option<u16> {
    let shard = name.strip_prefix(PREFIX)?.strip_suffix(SUFFIX)?.parse().ok()?;
    (shard != MARKER_SHARD).then_some(shard)
}

pub(crate) fn checkpoint_name(shard: u16) -> String {
    format!("{PREFIX}{shard}{SUFFIX}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn checkpointed_shard_parses_only_checkpoint_names() {
        assert_eq!(checkpointed_shard(&checkpoint_name(0)), Some(0));
        assert_eq!(checkpointed_shard("millrace-shard-12.checkpoint"), Some(12));
        assert_eq!(checkpointed_shard("millrace-shard-0.checkpoint.tmp"), None);
        assert_eq!(checkpointed_shard("millrace-shard-.checkpoint"), None);
        assert_eq!(checkpointed_shard(&checkpoint_name(MARKER_SHARD)), None);
        assert_eq!(checkpointed_shard("topic-0"), None);
    }
}
