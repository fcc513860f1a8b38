//! The cluster's state reaches a shard: its partitions come, go and change with it.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use millrace_engine::{LeaderEpoch, Log, LogSpec, Offset, Opening, RecoveryReport};
use millrace_io::{IoError, ShardId};
use millrace_replication::image::{Partition, Topic};
use millrace_replication::{BrokerId, Image, ImageDelta, ResourceType, directory};

use millrace_transactions::TRANSACTION_TOPIC;

use super::lifecycle::{Known, Location, other_replicas};
use super::{LifecycleMessage, Shard, Turn, owner_of};
use crate::config::resources::{overridden_settings, stored_promises};
use crate::shard::message_batch::{Message, PartitionId};
use crate::shard::offsets_topic::OFFSETS_TOPIC;

/// Logs of a shard that recover at the same time. Each holds a handful of descriptors meanwhile.
const LOGS_OPENING_MAX: usize = 64;

impl Shard {
    /// Opens this shard's partitions of an image, as the process finds them at its start: so many
    /// at once, see [`LOGS_OPENING_MAX`].
    pub(super) fn open_all(&mut self, turn: &mut Turn, image: Arc<Image>, known: Arc<Known>) {
        self.image = image;
        self.note_peers(turn);
        self.take_cleaned(known.cleaned_in(&self.image));
        self.update_limiter();
        self.update_logins();
        self.update_authorizer();
        if self.id == ShardId(0) {
            self.lifecycle.notes.extend(stored_promises(&self.image, self.is_authorized()));
            let view = crate::config::topic_config::view(&self.setup, &self.image);
            self.lifecycle.notes.extend(overridden_settings(&view));
        }
        self.apply_quotas(turn.now.mono);
        let topics = self.image.topics().cloned();
        let unopened = topics.flat_map(|topic| {
            let indexes: Vec<i32> = topic.partitions().map(|it| it.index).collect();
            indexes.into_iter().map(move |index| (Arc::clone(&topic), index))
        });
        self.partitions.unopened = unopened.collect();
        self.partitions.occupied.clone_from(&known.occupied);
        self.partitions.directory_ids.clone_from(&known.directory_ids);
        self.partitions.has_new_disks = known.has_new_disks;
        self.defer_logs(&known);
        self.partitions.known = Some(known);
        self.open_more(turn);
    }

    /// Opens the next partitions of a start. True if there were any.
    pub(super) fn open_more(&mut self, turn: &mut Turn) -> bool {
        let Some(known) = self.partitions.known.clone() else { return false };
        let before = self.partitions.unopened.len();
        while self.partitions.opening < LOGS_OPENING_MAX
            && let Some((topic, index)) = self.partitions.unopened.pop_front()
        {
            // By the newest image: it may have changed since this one was put in the queue.
            let topic = self.image.topic_by_id(topic.id).map_or(topic, Arc::clone);
            if let Some(partition) = topic.partition(index) {
                self.open_partition(turn, &topic, partition, Some(&known));
            }
        }
        if self.partitions.unopened.is_empty() {
            self.partitions.known = None;
        }
        before > self.partitions.unopened.len()
    }

    /// Works by a new image from here on.
    pub(super) fn apply_image(&mut self, turn: &mut Turn, image: Arc<Image>, delta: &ImageDelta) {
        self.image = image;
        self.topics.clear();
        if delta.brokers_changed {
            self.note_peers(turn);
            self.publish_restart_blocker();
        }
        self.show_groups_image();
        self.show_transactions_image();
        let deleted = delta.deleted_topics.iter().map(|it| (it.name.as_ref(), it.id));
        let deleted: Vec<_> = deleted.collect();
        self.drop_offsets_of(turn, &deleted);
        for topic in &delta.deleted_topics {
            self.drop_cleaned(turn, &topic.name);
            for partition in topic.partitions() {
                let id = PartitionId { topic: topic.id, index: partition.index };
                self.drop_groups(turn, id);
                self.drop_transactions(turn, id);
                self.delete_partition(turn, id);
            }
        }
        for topic in &delta.created_topics {
            for partition in topic.partitions() {
                self.open_partition(turn, topic, partition, None);
            }
        }
        for (topic, index) in &delta.created_partitions {
            if let Some(partition) = topic.partition(*index) {
                self.open_partition(turn, topic, partition, None);
            }
        }
        for (topic, index) in &delta.changed_partitions {
            if let Some(partition) = topic.partition(*index) {
                if self.has_peers {
                    self.change_replica(turn, topic, partition);
                } else {
                    self.raise_leader_epoch(topic, partition);
                }
            }
        }
        self.apply_configs(turn, delta);
        if delta.security_changed {
            self.update_authorizer();
        }
        if delta.quotas_changed {
            self.apply_quotas(turn.now.mono);
        }
    }

    /// A partition may be led by somebody else, be new to this broker, or gone from it.
    fn change_replica(&mut self, turn: &mut Turn, topic: &Arc<Topic>, partition: &Partition) {
        let id = PartitionId { topic: topic.id, index: partition.index };
        if !partition.replicas.contains(&BrokerId(self.setup.node_id)) {
            if self.partitions.contains(id) {
                self.drop_groups(turn, id);
                self.drop_transactions(turn, id);
                self.delete_partition(turn, id);
            }
        } else if self.partitions.contains(id) {
            if self.share_partition(turn, id, partition) {
                self.take_role(turn, id);
            } else {
                self.raise_leader_epoch(topic, partition);
            }
        } else {
            self.open_partition(turn, topic, partition, None);
        }
    }

    /// A log goes on in the epoch that an election began: clients ask by it from now on, and records are
    /// stamped with it.
    fn raise_leader_epoch(&mut self, topic: &Topic, partition: &Partition) {
        let id = PartitionId { topic: topic.id, index: partition.index };
        let epoch = LeaderEpoch(partition.leader_epoch);
        if let Some(owned) = self.partitions.get_mut(id)
            && epoch > owned.log.spec().leader_epoch
        {
            owned.log.become_leader(epoch);
        }
    }

    fn apply_configs(&mut self, turn: &mut Turn, delta: &ImageDelta) {
        let is_for_all = delta.configs.iter().any(|resource| resource.kind == ResourceType::Broker);
        if is_for_all {
            self.update_limiter();
            self.update_logins();
        }
        if is_for_all && self.has_peers && !delta.quotas_changed {
            // The rates of replication are among them.
            self.apply_quotas(turn.now.mono);
        }
        let changed = |topic: &str| {
            is_for_all
                || delta
                    .configs
                    .iter()
                    .any(|resource| resource.kind == ResourceType::Topic && resource.name == topic)
        };
        let ids: Vec<PartitionId> = self
            .partitions
            .iter()
            .filter(|partition| changed(&partition.topic))
            .map(|partition| partition.id)
            .collect();
        for id in ids {
            if let Some(info) = self.topics.by_id(&self.setup, &self.image, id.topic) {
                self.reconfigure_partition(id, &info.log_config);
            }
            if self.has_peers {
                self.take_role(turn, id);
            }
        }
        if is_for_all {
            self.hasten_compaction(turn);
        }
    }

    /// Takes a partition in if it is this shard's. `known` is there at the start only.
    pub(super) fn open_partition(
        &mut self,
        turn: &mut Turn,
        topic: &Arc<Topic>,
        partition: &Partition,
        known: Option<&Known>,
    ) {
        let id = PartitionId { topic: topic.id, index: partition.index };
        let is_here = partition.replicas.contains(&BrokerId(self.setup.node_id));
        if !is_here || owner_of(id, self.setup.shards) != self.id || self.partitions.contains(id) {
            return;
        }
        if self.partitions.leaving.contains(&id) {
            return;
        }
        if self.has_closed_logs() {
            // Nobody would close this one: what it takes would be unknown to the checkpoint of a clean
            // stop, and gone after it. The next start makes it.
            return;
        }
        let Some(info) = self.topics.by_id(&self.setup, &self.image, topic.id) else { return };
        let directory = format!("{}-{}", topic.name, partition.index);
        let home = match known {
            Some(known) => known.home(id).unwrap_or(Location::Offline),
            None => self.new_location(partition),
        };
        if let Location::New(dir) = home
            && self.has_peers
            && !partition
                .directories
                .iter()
                .any(|it| self.partitions.directory_ids[dir] == Some(*it))
            && let Some(chosen) = self.partitions.directory_ids[dir]
        {
            self.send(ShardId(0), Message::Lifecycle(LifecycleMessage::Chosen(id, chosen)));
        }
        let (log_dir, known) = match home {
            // Its disk may have gone since the start.
            Location::Found(dir) if self.partitions.directory_ids[dir].is_some() => (dir, known),
            Location::New(dir) => (dir, None),
            Location::Found(_) | Location::Offline => return self.add_offline(id),
        };
        if known.is_none() && self.partitions.occupied.contains(&(log_dir, directory.clone())) {
            return;
        }
        let dir: PathBuf = self.setup.log_dirs[log_dir].path.join(&directory);
        let opening = known.map(|known| Opening {
            other_replicas: other_replicas(partition, BrokerId(self.setup.node_id)),
            ..known.opening(log_dir, &directory, (&topic.name, id))
        });
        let leader_epoch = LeaderEpoch(partition.leader_epoch);
        let config = Arc::clone(&info.log_config);
        let kept = opening.clone();
        let is_new = opening.is_none();
        let name = Arc::clone(&topic.name);
        self.add_partition(turn, id, name, log_dir, kept, |owner, turn| {
            let spec = LogSpec { owner, dir, topic_id: topic.id, config, leader_epoch };
            match opening {
                Some(opening) => Log::open(spec, opening, turn.now, turn.ops),
                None => Log::create(spec, turn.now, turn.ops),
            }
        });
        if is_new {
            self.prepare_for_syncs(id);
        } else if let Some(partition) = self.partitions.get(id) {
            self.wals.note_log(partition);
        }
        if self.is_shared(id) {
            // Its coordinator comes to be if it is led here.
            return;
        }
        match &*topic.name {
            OFFSETS_TOPIC => self.host_groups(turn, id, is_new),
            TRANSACTION_TOPIC => self.host_transactions(id),
            _ => {}
        }
    }

    /// A folder that was in a partition's way is gone: if there is that partition, it begins.
    pub(super) fn on_vacated(&mut self, turn: &mut Turn, dir: usize, directory: &str) {
        self.partitions.occupied.remove(&(dir, directory.to_owned()));
        let Some((name, index)) = directory.rsplit_once('-') else { return };
        if let (Some(topic), Ok(index)) = (self.image.topic(name), index.parse()) {
            self.open_if_wanted(turn, PartitionId { topic: topic.id, index });
        }
    }

    /// A partition begins that had to wait, if this node is still to have it.
    pub(super) fn open_if_wanted(&mut self, turn: &mut Turn, id: PartitionId) {
        if let Some(topic) = self.image.topic_by_id(id.topic).cloned()
            && let Some(partition) = topic.partition(id.index)
            && !self.is_stopping()
        {
            self.open_partition(turn, &topic, partition, None);
        }
    }

    /// Where a partition is made that has just come: the controller has chosen.
    fn new_location(&self, partition: &Partition) -> Location {
        let node = BrokerId(self.setup.node_id);
        let place = partition.replicas.iter().position(|id| *id == node);
        let chosen = place.and_then(|place| partition.directories.get(place)).copied();
        let Some(chosen) =
            chosen.filter(|id| ![directory::MIGRATING, directory::UNASSIGNED].contains(id))
        else {
            return self.partitions.log_dirs().next().map_or(Location::Offline, Location::New);
        };
        let index = self.partitions.directory_ids.iter().position(|id| *id == Some(chosen));
        // Until a wiped node has registered again, the controller assigns new partitions to its former disks.
        let substitute =
            || self.partitions.log_dirs().next().filter(|_| self.partitions.has_new_disks);
        index.or_else(substitute).map_or(Location::Offline, Location::New)
    }

    /// Notes what opening a log came to, where it is worth a line.
    pub(super) fn note_recovery(&mut self, slot: u32, report: &RecoveryReport) {
        self.counters.corruptions.add(u64::from(report.damaged_batches));
        let remarks = report.remarks();
        let name = self.partitions.name(slot);
        self.lifecycle.notes.extend(remarks.iter().map(|remark| format!("{name}: {remark}")));
    }

    pub(super) fn note_corruption(
        &mut self,
        slot: u32,
        segment: Offset,
        position: u64,
        reason: &str,
    ) {
        self.counters.corruptions.add(1);
        let name = self.partitions.name(slot);
        self.lifecycle.notes.push(format!(
            "{name}: segment {segment} is corrupt from byte {position} ({reason}); what lies \
             there is not served"
        ));
    }

    /// Notes that a deleted partition's folder cannot be removed. Under its own name it is also in the
    /// way of the next topic of that name.
    pub(super) fn note_remains(&mut self, path: &Path, error: IoError) {
        let is_renamed =
            path.extension().is_some_and(|it| it.as_encoded_bytes().ends_with(b"-delete"));
        let then = if is_renamed {
            "it takes room until a start can remove it"
        } else {
            "a new topic of that name takes no records until somebody moves it away"
        };
        let path = path.display();
        self.lifecycle
            .notes
            .push(format!("{path}: of a deleted partition, and not removed: {error}; {then}"));
    }

    pub(super) fn note_fatal(&mut self, slot: u32, reason: &str) {
        self.counters.logs_failed.add(1);
        let name = self.partitions.name(slot);
        self.lifecycle
            .notes
            .push(format!("{name}: the log failed and takes nothing more: {reason}"));
    }
}
