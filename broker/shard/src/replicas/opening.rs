//! Opens, reconfigures and deletes the shard's partitions as the metadata image says.

use std::collections::{BTreeSet, VecDeque};
use std::path::PathBuf;
use std::sync::Arc;

use millrace_engine::{LeaderEpoch, Log, LogSpec, Opening};
use millrace_io::ShardId;
use millrace_replication::BrokerId;
use millrace_replication::image::{Partition, Topic};

use crate::context::{Context, Location, PartitionId, Phase, StartupState, other_replicas};
use crate::network::Network;
use crate::replicas::leading::{Replica, lag_check};
use crate::replicas::new_dirs::is_unassigned;
use crate::replicas::partitions::{Absence, Availability};
use crate::replicas::{LogNotice, ReplicaEvent, ReplicaNotice, Replicas};

/// The most logs that a shard recovers concurrently. Each one holds several file descriptors.
pub(crate) const LOGS_OPENING_MAX: usize = 64;

/// What startup has found out about the logs to open.
#[derive(Debug, Default)]
pub(super) struct Opener {
    /// The partitions that are queued to be opened at startup.
    unopened: VecDeque<(Arc<Topic>, i32)>,
    /// The state that the previous process left on disk. It is kept until that queue is empty.
    on_disk: Option<Arc<StartupState>>,
    has_new_disks: bool,
    /// Stale directories that block a new log of the same name, as log directory and name.
    occupied: BTreeSet<(usize, String)>,
}

impl Opener {
    /// Queues all partitions of the image.
    fn new(cx: &Context, on_disk: &Arc<StartupState>) -> Self {
        let unopened = cx.image.topics().flat_map(|topic| {
            topic.partitions().map(|partition| (Arc::clone(topic), partition.index))
        });
        Self {
            unopened: unopened.collect(),
            on_disk: Some(Arc::clone(on_disk)),
            has_new_disks: on_disk.has_new_disks,
            occupied: on_disk.occupied.clone(),
        }
    }

    /// Whether this process started without any of the log directories that the node had registered.
    pub(super) const fn has_new_disks(&self) -> bool {
        self.has_new_disks
    }

    /// Removes the partitions for which `keep` returns false from the queue.
    pub(super) fn retain(&mut self, mut keep: impl FnMut(&Topic, i32) -> bool) {
        self.unopened.retain(|(topic, index)| keep(topic, *index));
    }
}

impl Replicas {
    /// Begins to open this shard's partitions at startup, [`LOGS_OPENING_MAX`] at a time.
    pub(crate) fn open_all(&mut self, cx: &mut Context, on_disk: Arc<StartupState>) {
        self.opener = Opener::new(cx, &on_disk);
        self.defer_logs(cx, &on_disk);
        self.begin_recovery_progress(cx, &on_disk);
        self.open_more(cx);
    }

    /// Applies a change of a partition's replicas, ISR or leader.
    pub(super) fn change_partition(
        &mut self,
        cx: &mut Context,
        network: &mut Network,
        topic: &Arc<Topic>,
        index: i32,
    ) {
        self.wake_partition(cx, PartitionId { topic: topic.id, index });
        let partition = topic.partition(index).expect("a delta lists partitions of its topics");
        if cx.has_peers {
            self.change_replica(cx, network, topic, partition);
        } else {
            self.raise_leader_epoch(cx, topic, partition);
        }
    }

    /// Starts to replicate partitions that had replicas on other brokers before any had registered,
    /// as after a restore.
    pub(super) fn share_restored(&mut self, cx: &mut Context, network: &mut Network) {
        let unshared = self
            .partitions
            .iter()
            .filter(|partition| partition.replica.is_none() && cx.is_shared(partition.id));
        for id in unshared.map(|partition| partition.id).collect::<Vec<_>>() {
            if let Some(topic) = cx.image.topic_by_id(id.topic).cloned()
                && let Some(partition) = topic.partition(id.index)
            {
                self.change_replica(cx, network, &topic, partition);
            }
        }
    }

    /// Opens the next partitions during startup. Returns true if there were any.
    pub(crate) fn open_more(&mut self, cx: &mut Context) -> bool {
        let Some(on_disk) = self.opener.on_disk.clone() else { return false };
        let queued = self.opener.unopened.len();
        while self.partitions.opening_count() < LOGS_OPENING_MAX
            && let Some((topic, index)) = self.opener.unopened.pop_front()
        {
            // The topic may have changed since it was queued, so the latest image is used.
            let topic = cx.image.topic_by_id(topic.id).map_or(topic, Arc::clone);
            if let Some(partition) = topic.partition(index) {
                self.open_partition(cx, &topic, partition, Some(&on_disk));
            }
        }

        if self.opener.unopened.is_empty() {
            self.opener.on_disk = None;
        }
        queued > self.opener.unopened.len()
    }

    /// Applies a partition change: a new leader, or a replica added to or removed from this broker.
    fn change_replica(
        &mut self,
        cx: &mut Context,
        network: &mut Network,
        topic: &Arc<Topic>,
        partition: &Partition,
    ) {
        let id = PartitionId { topic: topic.id, index: partition.index };
        if !partition.replicas.contains(&BrokerId(cx.setup.node_id)) {
            let availability = self.partitions.availability(id);
            if !matches!(availability, Availability::Absent(Absence::Deleting | Absence::Unopened))
            {
                self.delete_partition(cx, id);
            }
        } else if self.is_released(cx, id, partition) {
            self.rename_partition_to_stray(cx, id);
        } else if self.partitions.contains(id) {
            if self.share_partition(cx, id, partition) {
                self.take_role(cx, network, id);
            } else {
                self.raise_leader_epoch(cx, topic, partition);
            }
        } else {
            self.open_partition(cx, topic, partition, None);
        }
    }

    /// Whether the controller has released a replica from its failed disk, to be copied to another.
    fn is_released(&self, cx: &Context, id: PartitionId, metadata: &Partition) -> bool {
        let node = BrokerId(cx.setup.node_id);
        self.partitions.get(id).is_some_and(|own| cx.directory_ids[own.log_dir].is_none())
            && is_unassigned(metadata, node)
            && metadata.leader != BrokerId::NONE
            && !metadata.isr.contains(&node)
            && !metadata.eligible_leader_replicas.contains(&node)
    }

    /// Creates replication state for a partition that has gained replicas on other brokers. Returns
    /// true if the partition is replicated.
    fn share_partition(&mut self, cx: &mut Context, id: PartitionId, metadata: &Partition) -> bool {
        let is_shared = cx.is_shared(id);
        let now_ms = lag_check(cx).now_ms;
        let own_id = BrokerId(cx.setup.node_id);
        let Some(partition) = self.partitions.get_mut(id) else { return false };
        if partition.replica.is_some() || !is_shared {
            return partition.replica.is_some();
        }

        let epoch = LeaderEpoch(metadata.leader_epoch);
        if epoch > partition.log.spec().leader_epoch {
            partition.log.begin_epoch(epoch, &mut cx.ops);
        }

        let end = partition.log.log_end_offset().0;
        // This broker has been the leader throughout, so its coordinator is already running.
        partition.replica = Some(Box::new(Replica::leading(own_id, metadata, end, now_ms)));
        true
    }

    /// Adopts a new leader epoch. Clients send it in requests, and new batches are stamped with it.
    fn raise_leader_epoch(&mut self, cx: &mut Context, topic: &Topic, partition: &Partition) {
        let id = PartitionId { topic: topic.id, index: partition.index };
        let epoch = LeaderEpoch(partition.leader_epoch);
        if let Some(owned) = self.partitions.get_mut(id)
            && epoch > owned.log.spec().leader_epoch
        {
            owned.log.become_leader(epoch);
        }
        self.assign_to_tier(cx, id);
    }

    /// Gives a partition its topic's current settings, if this shard has the partition.
    pub(super) fn apply_config(
        &mut self,
        cx: &mut Context,
        network: &mut Network,
        id: PartitionId,
    ) {
        if !self.partitions.contains(id) {
            return;
        }

        if let Some(info) = cx.topics.by_id(&cx.setup, &cx.image, id.topic) {
            let was_mirrored = self
                .partitions
                .get(id)
                .is_some_and(|partition| partition.log.spec().config.is_mirrored);
            // The mirror was promoted, so the log is about to accept appends from clients.
            if was_mirrored && !info.log_config.is_mirrored {
                self.losses.check_new_leader(cx, &mut self.deadlines, id);
            }
            if let Some(partition) = self.partitions.touch_id(id) {
                partition.log.update_config(Arc::clone(&info.log_config));
                self.wals.track_log(partition);
            }
            self.events.push_back(LogNotice::Configured(id).into());
            self.assign_to_tier(cx, id);
        }
        if cx.has_peers {
            self.take_role(cx, network, id);
        }
    }

    /// Opens or creates a partition's log if this shard owns it. `on_disk` is set only at startup.
    pub(super) fn open_partition(
        &mut self,
        cx: &mut Context,
        topic: &Arc<Topic>,
        partition: &Partition,
        on_disk: Option<&StartupState>,
    ) {
        let id = PartitionId { topic: topic.id, index: partition.index };
        if !partition.replicas.contains(&BrokerId(cx.setup.node_id)) {
            return;
        }

        // Every shard has the preference, so all of them must remove it.
        let preferred = self.new_dirs.take_preference(&topic.name, id.index);
        let Availability::Absent(absence) = self.partitions.availability(id) else { return };
        if cx.owner_of(id) != cx.id || absence == Absence::Deleting {
            return;
        }
        if cx.phase >= Phase::Closing {
            // Shutdown would neither close nor checkpoint this log, so its records would be lost.
            // The next startup creates it.
            return;
        }

        let Some(info) = cx.topics.by_id(&cx.setup, &cx.image, topic.id) else { return };
        let directory = format!("{}-{}", topic.name, partition.index);
        let location = match on_disk {
            Some(on_disk) => on_disk.location(id).unwrap_or(Location::Offline),
            None => self.new_location(cx, id, partition, preferred),
        };
        if let Location::New(dir) = location
            && (cx.has_peers || on_disk.is_none())
            && let Some(chosen) = cx.directory_ids[dir]
            && !partition.directories.contains(&chosen)
        {
            cx.send(ShardId(0), ReplicaNotice::DirectoryChosen(id, chosen));
        }

        if on_disk.is_some() {
            self.record_log_at_startup(id, matches!(location, Location::New(_)));
        }
        // A log that takes the place of another may lack records that consumers have read.
        let replaces_offline = location != Location::Offline && absence == Absence::Offline;
        if replaces_offline
            || on_disk.is_some_and(|on_disk| {
                on_disk.may_be_replaced(location, &directory, topic.id, cx.has_peers)
            })
        {
            self.suspect_loss(cx, id);
        }

        // From here on, `on_disk` is set only for a log that exists and must be recovered.
        let (log_dir, on_disk) = match location {
            // The disk may have failed since startup.
            Location::Found(dir) if cx.directory_ids[dir].is_some() => (dir, on_disk),
            Location::New(dir) => (dir, None),
            Location::Found(_) | Location::Offline => return self.partitions.add_offline(cx, id),
        };
        if on_disk.is_none() && self.opener.occupied.contains(&(log_dir, directory.clone())) {
            // `on_vacated` opens the partition when the stray directory is gone.
            return;
        }

        let dir: PathBuf = cx.setup.log_dirs[log_dir].path.join(&directory);
        let mut opening = on_disk.map(|on_disk| Opening {
            other_replicas: other_replicas(partition, BrokerId(cx.setup.node_id)),
            guards_start: partition.replicas.len() > 1 || !info.log_config.cleanup_delete,
            ..on_disk.opening(log_dir, &directory, &topic.name, id)
        });
        if let Some(opening) = &mut opening {
            self.rely_on_store(cx, id, &topic.name, &info.log_config, opening);
        }

        let leader_epoch = LeaderEpoch(partition.leader_epoch);
        let config = Arc::clone(&info.log_config);
        // A log that fails to open must not keep the write-ahead logs open.
        let kept = opening.clone().map(|opening| Opening { tails: Vec::new(), ..opening });
        let is_new = opening.is_none();
        let name = Arc::clone(&topic.name);
        self.partitions.add(cx, id, name, log_dir, kept, |owner, cx| {
            let spec = LogSpec { owner, dir, topic_id: topic.id, config, leader_epoch };
            match opening {
                Some(opening) => Log::open(spec, opening, cx.now, &mut cx.ops),
                None => Log::create(spec, cx.now, &mut cx.ops),
            }
        });

        match self.partitions.get_mut(id) {
            Some(partition) if is_new => {
                partition.unlisted_until = cx.now.mono.plus_ms(cx.setup.storage.checkpoint_ms);
                self.wals.prepare_for_syncs(cx, partition);
            }
            Some(partition) => self.wals.track_log(partition),
            None => debug_assert!(false, "{id:?} has just been added"),
        }
        if !cx.is_shared(id) {
            self.losses.check_new_leader(cx, &mut self.deadlines, id);
            self.events.push_back(ReplicaEvent::BecameLeader { id, is_new });
        }
    }

    /// Opens the partition, if any, that was blocked by a directory that has now been removed.
    pub(super) fn on_vacated(&mut self, cx: &mut Context, dir: usize, directory: &str) {
        self.opener.occupied.remove(&(dir, directory.to_owned()));
        let Some((name, index)) = directory.rsplit_once('-') else { return };
        if let (Some(topic), Ok(index)) = (cx.image.topic(name), index.parse()) {
            self.open_if_wanted(cx, PartitionId { topic: topic.id, index });
        }
    }

    /// Opens a partition that had to wait, if it is still assigned to this node.
    pub(super) fn open_if_wanted(&mut self, cx: &mut Context, id: PartitionId) {
        if let Some(topic) = cx.image.topic_by_id(id.topic).cloned()
            && let Some(partition) = topic.partition(id.index)
            && !cx.is_stopping()
        {
            self.open_partition(cx, &topic, partition, None);
        }
    }

    /// Returns the log directory for a new partition: the one that AlterReplicaLogDirs named, else
    /// the controller's choice, else this node's. A cordoned one is used only if all are cordoned.
    fn new_location(
        &self,
        cx: &Context,
        id: PartitionId,
        partition: &Partition,
        preferred: Option<usize>,
    ) -> Location {
        let node = BrokerId(cx.setup.node_id);
        let assigned = partition.directory(node);
        let assigned_dir = cx.directory_ids.iter().position(|id| *id == Some(assigned));
        // Until a wiped node registers again, new partitions are assigned to its former disks.
        let may_choose = is_unassigned(partition, node) || self.opener.has_new_disks;
        if assigned_dir.is_none() && !may_choose {
            return Location::Offline;
        }

        let mut open: Vec<usize> = cx.online_log_dirs().collect();
        if open.len() > 1 {
            let cordoned = cx.cordoned_log_dirs();
            open.retain(|dir| !cordoned.contains(dir));
        }

        let named = preferred.into_iter().chain(assigned_dir).find(|dir| open.contains(dir));
        named.or_else(|| self.new_dirs.choice(cx, id)).map_or(Location::Offline, Location::New)
    }
}
