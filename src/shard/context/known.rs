//! What the last process left, for opening logs quickly. The same for all shards.
//!
//! Everything is found by the log dir that it lies in and the folder's name, so a dir that was moved, or
//! stands elsewhere in the list, finds its own.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use millrace_engine::checkpoint_file::{OffsetEntry, read_offsets};
use millrace_engine::{Offset, Opening, OtherReplicas, PartitionCheckpoint, ShardCheckpoint};
use millrace_io::IoError;
use millrace_replication::image::Partition;
use millrace_replication::{BrokerId, Image};
use millrace_wire::Uuid;

use crate::shard::context::partition::PartitionId;
use crate::shard::lifecycle::files::checkpointed_shard;

/// Offsets of one of Kafka's files, by log dir, topic and partition.
pub(super) type Offsets = BTreeMap<(usize, String, i32), Offset>;

/// See the file's head.
#[derive(Debug, Default)]
pub(crate) struct Known {
    /// Ids of the log dirs; none for one that is not used.
    pub(crate) directory_ids: Vec<Option<Uuid>>,
    /// None of the log directories that the node had registered is present.
    pub(crate) has_new_disks: bool,
    /// Where each partition of this node is.
    pub locations: BTreeMap<PartitionId, Location>,
    /// Partitions that could not be given what a write-ahead log has of them.
    pub replay_errors: BTreeMap<PartitionId, IoError>,
    /// Folders that are of no partition and could not be renamed: log dir and name.
    pub(crate) occupied: BTreeSet<(usize, String)>,
    /// Per log dir: the names in it.
    pub names: Vec<BTreeSet<String>>,
    /// Per log dir, if the last process there stopped cleanly: the epoch of its registration.
    pub clean: Vec<Option<i64>>,
    /// Per log dir: the newest epoch in which its checkpoints were written.
    epochs: BTreeMap<usize, i64>,
    /// There are checkpoints of Millrace's own: the last process here was not Kafka's.
    has_checkpoints: bool,
    /// Log dirs with files of version 1.
    by_path_in: BTreeSet<usize>,
    /// By log dir and folder; by folder alone from files of version 1.
    checkpoints: BTreeMap<(Option<usize>, String), Entry>,
    /// Kafka's recovery points.
    pub recovery_points: Offsets,
    pub log_starts: Offsets,
    pub high_watermarks: Offsets,
    pub cleaned: Offsets,
}

/// What a checkpoint has of one partition.
#[derive(Clone, Debug)]
struct Entry {
    topic: Uuid,
    /// The page cache has what was written then.
    is_cached: bool,
    /// Who wrote it; see [`ShardCheckpoint::broker_epoch`].
    broker_epoch: Option<i64>,
    state: PartitionCheckpoint,
}

impl Known {
    /// Takes a checkpoint file of a log dir in.
    ///
    /// - `cache_id`: of that dir.
    /// - `boot_id`, `log_dirs`: the machine's boot, and the log dirs' paths. In version 1 they identify
    ///   what the page cache has.
    pub(crate) fn add_checkpoint(
        &mut self,
        (dir, cache_id): (usize, u128),
        (boot_id, log_dirs): (u128, &[String]),
        checkpoint: ShardCheckpoint,
    ) {
        let ShardCheckpoint { cache_id: written_at, broker_epoch, partitions } = checkpoint;
        if let Some(epoch) = broker_epoch {
            let newest = self.epochs.entry(dir).or_insert(epoch);
            *newest = epoch.max(*newest);
        }
        if broker_epoch.is_none() {
            self.by_path_in.insert(dir);
        }
        for (directory, topic, state) in partitions {
            let (key, is_cached) = match directory.rsplit_once('/') {
                None => ((Some(dir), directory), written_at == cache_id),
                Some((parent, name)) => {
                    let is_there = log_dirs.iter().any(|dir| dir == parent);
                    ((None, name.to_owned()), is_there && written_at == boot_id)
                }
            };
            self.checkpoints
                .insert(key, Entry { topic: Uuid(topic), is_cached, broker_epoch, state });
        }
    }

    /// The epoch of the newest registration that a log dir has seen, as far as it tells.
    pub(crate) fn newest_epoch(&self, dir: usize) -> Option<i64> {
        self.clean.get(dir).copied().flatten().max(self.epochs.get(&dir).copied())
    }

    /// The registration under which all log dirs were left cleanly; -1 if they were not.
    pub(crate) fn stopped_epoch(&self) -> i64 {
        let mut epochs = self.clean.iter().map(|epoch| epoch.unwrap_or(-1));
        let first = epochs.next().unwrap_or(-1);
        if epochs.all(|epoch| epoch == first) { first } else { -1 }
    }

    /// Notes whether there are checkpoints, once all names are known.
    pub(crate) fn note_checkpoints(&mut self) {
        self.has_checkpoints = !self.checkpointed_shards().is_empty();
    }

    /// What the last process left of a folder. Somebody may have moved it here from another log dir.
    fn checkpoint(&self, dir: usize, directory: &str, topic: Uuid) -> Option<&Entry> {
        let of = |dir| {
            let entry = self.checkpoints.get(&(dir, directory.to_owned()));
            entry.filter(|entry| entry.topic == topic)
        };
        let others = || self.used_dirs().find_map(|other| of(Some(other)));
        of(Some(dir)).or_else(|| of(None)).or_else(others)
    }

    /// The only checkpoint of a folder is of another log dir: its files are copies.
    fn is_foreign(&self, dir: usize, directory: &str) -> bool {
        let has = |dir| self.checkpoints.contains_key(&(dir, directory.to_owned()));
        !has(Some(dir)) && !has(None)
    }

    /// Whether the last process left a checkpoint of a folder, for the topic of this id. A log without
    /// segments never had the folder: a deleted topic's may be in its place.
    pub(crate) fn vouches_for(&self, dir: usize, directory: &str, topic: Uuid) -> bool {
        let checkpoint = self.checkpoint(dir, directory, topic);
        checkpoint.is_some_and(|entry| !entry.state.segments.is_empty())
    }

    /// Where a partition is; none if this node has none of it.
    pub(crate) fn home(&self, partition: PartitionId) -> Option<Location> {
        self.locations.get(&partition).copied()
    }

    /// How a partition's log is to be opened.
    ///
    /// Kafka's files tell of topics by name. They may be older than the topic that has the name now,
    /// and tell of another that was deleted: of a log start and a recovery point that are not this
    /// log's. So they count only where all of them were written at a clean stop, or where Kafka wrote
    /// them, which rewrites them when it deletes; else a checkpoint of ours does, by the topic's id.
    ///
    /// After a clean stop a checkpoint counts only if it is of that very stop: another process, be it
    /// Apache Kafka, may have been here since.
    pub(crate) fn opening(
        &self,
        dir: usize,
        directory: &str,
        (topic, id): (&str, PartitionId),
    ) -> Opening {
        let offset = |map: &Offsets| {
            let of = |dir| map.get(&(dir, topic.to_owned(), id.index)).copied();
            let others = || self.used_dirs().find_map(of);
            of(dir).or_else(others).unwrap_or(Offset(0))
        };
        let stopped = self.clean.get(dir).copied().flatten();
        let is_current = |entry: &&Entry| match (stopped, entry.broker_epoch) {
            (Some(stopped), Some(written)) => stopped == written,
            (None, _) | (_, None) => true,
        };
        let checkpoint = self.checkpoint(dir, directory, id.topic).filter(is_current);
        let mut opening = Opening {
            is_clean: stopped.is_some(),
            is_same_boot: checkpoint
                .is_some_and(|entry| entry.is_cached && !self.is_foreign(dir, directory)),
            checkpoint: checkpoint.map(|entry| entry.state.clone()),
            replay_error: self.replay_errors.get(&id).copied(),
            ..Opening::default()
        };
        if stopped.is_some() || !self.has_checkpoints {
            opening.recovery_point = offset(&self.recovery_points);
            opening.log_start = offset(&self.log_starts);
            opening.high_watermark = offset(&self.high_watermarks);
            opening.cleaned_to = offset(&self.cleaned);
        } else if let Some(entry) = checkpoint {
            opening.high_watermark = Offset(entry.state.high_watermark);
            // This one is rewritten when a topic is deleted.
            opening.cleaned_to = offset(&self.cleaned);
        }
        opening
    }

    /// Whether a log dir has a checkpoint that tells of all of them.
    pub(crate) fn has_checkpoint_by_path(&self, dir: usize) -> bool {
        self.by_path_in.contains(&dir)
    }

    /// Whether a shard's checkpoints could outlive what they tell of, and so have to be replaced before
    /// anything is appended; see `renewal.rs`.
    pub(crate) fn has_stale_checkpoints(&self, shards: u16) -> bool {
        let found = self.checkpointed_shards();
        let is_clean = self.used_dirs().all(|dir| self.clean[dir].is_some());
        let is_by_path = !self.by_path_in.is_empty();
        !found.is_empty() && (!is_clean || is_by_path || !found.iter().copied().eq(0..shards))
    }

    /// Whether the last process stopped cleanly, with as many shards, and its checkpoints are of that stop.
    pub(crate) fn is_as_left(&self, shards: u16) -> bool {
        let is_current = |dir| self.epochs.get(&dir).is_some_and(|it| self.clean[dir] == Some(*it));
        !self.has_stale_checkpoints(shards) && self.used_dirs().all(is_current)
    }

    /// The log dirs that are used, by index.
    pub(crate) fn used_dirs(&self) -> impl Iterator<Item = usize> {
        (0..self.directory_ids.len()).filter(|dir| self.directory_ids[*dir].is_some())
    }

    /// The shards of which there is a checkpoint file in any log dir.
    fn checkpointed_shards(&self) -> BTreeSet<u16> {
        self.checkpoint_files().map(|(_, shard)| shard).collect()
    }

    /// All checkpoint files: log dir and shard.
    pub(crate) fn checkpoint_files(&self) -> impl Iterator<Item = (usize, u16)> {
        let names = self.names.iter().enumerate();
        let shards = |(dir, names): (usize, &BTreeSet<String>)| {
            let shards = names.iter().filter_map(|name| checkpointed_shard(name));
            shards.map(move |shard| (dir, shard)).collect::<Vec<_>>()
        };
        names.flat_map(shards)
    }

    /// Up to where logs are compacted, as far as their topics are in the image.
    pub(crate) fn cleaned_in(&self, image: &Image) -> BTreeMap<(usize, Arc<str>, i32), Offset> {
        let is_there = |topic: &str, index: i32| {
            image.topic(topic).is_some_and(|topic| topic.partition(index).is_some())
        };
        let cleaned = self.cleaned.iter().filter(|((_, topic, index), _)| is_there(topic, *index));
        let named = |((dir, topic, index), offset): (&(usize, String, i32), &Offset)| {
            ((*dir, Arc::from(topic.as_str()), *index), *offset)
        };
        cleaned.map(named).collect()
    }
}

/// Takes what a Kafka checkpoint file says. A damaged one says nothing: logs are then recovered.
pub(crate) fn note_offsets(map: &mut Offsets, dir: usize, bytes: &[u8]) {
    for OffsetEntry { topic, partition, offset } in read_offsets(bytes).unwrap_or_default() {
        map.insert((dir, topic, partition), offset);
    }
}

/// Where one log stands, for the files.
#[derive(Clone, Debug)]
pub(crate) struct Standing {
    /// Log dir, by index.
    pub log_dir: usize,
    pub topic: Arc<str>,
    pub partition: i32,
    /// Everything below is on the device.
    pub recovery_point: Offset,
    pub log_start: Offset,
    pub high_watermark: Offset,
    /// The log failed: its folder is not as a clean stop leaves it.
    pub is_failed: bool,
}

impl Standing {
    /// Its log dir, by index.
    pub(crate) const fn log_dir(&self) -> usize {
        self.log_dir
    }
}

/// Where a partition is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Location {
    /// In this log dir, with its folder.
    Found(usize),
    /// Nowhere yet; it is to be made in this log dir.
    New(usize),
    /// In a log dir that is not here.
    Offline,
}

/// What brokers other than `node` have of a partition.
pub(crate) fn other_replicas(partition: &Partition, node: BrokerId) -> OtherReplicas {
    if partition.isr.iter().chain(&partition.eligible_leader_replicas).any(|id| *id != node) {
        OtherReplicas::Complete
    } else if partition.replicas.iter().any(|id| *id != node) {
        OtherReplicas::Lagging
    } else {
        OtherReplicas::None
    }
}
