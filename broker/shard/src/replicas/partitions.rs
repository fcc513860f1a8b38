//! The partitions that a shard owns, and the requests that are served from their logs.
//!
//! The log itself is in `engine`, and client requests are decoded in `api/handlers`.

mod availability;
pub(crate) mod events;
mod reads;
mod recent_appends;
mod rejections;
mod requests;
mod standing_reads;
mod stuck_reads;
pub(super) mod tiering;

pub(super) use availability::{Absence, Availability};

use std::cell::Cell;
use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::Arc;

use millrace_config::setting;
use millrace_engine::{LeaderEpoch, Log, LogEvent, Opening, ProducerError, Shedding};
use millrace_groups::GroupRequest;
use millrace_io::slab::{Key, Slab};
use millrace_io::ticket::Ticket;
use millrace_io::{Mono, Now, Op};
use millrace_logging::target;
use millrace_net::ErrorCode;
use millrace_replication::controller::is_internal_topic;
use millrace_replication::{BrokerId, visits};
use millrace_transactions::Producer;
use tracing::warn;

use crate::context::{
    Acks, Context, LOG_OWNER_BASE, Message, MessageBatch, OwnerRequest, OwnerResponse, PartitionId,
    PartitionRead,
};
use crate::replicas::deletions::Deletions;
use crate::replicas::leading::{Replica, Role};
use crate::replicas::mirrored::read_only_response;
use crate::replicas::notices::Findings;
use crate::replicas::partitions::availability::{Health, Readiness};
use crate::replicas::partitions::rejections::Rejections;
use crate::replicas::partitions::stuck_reads::{FollowerReads, RepeatedRead};
use crate::replicas::topic_tally::GrowthMarks;
use crate::replicas::waiters::WaiterList;
use crate::replicas::{LogNotice, ReplicaEvent, Replicas, Timer};

/// The most partitions that one shard can own.
const PARTITIONS_MAX: u32 = 1 << 20;
/// The most logs that a shard closes concurrently. Each one holds several file descriptors.
const LOGS_CLOSING_MAX: usize = 64;

/// A partition that this shard owns.
#[derive(Debug)]
pub(crate) struct Partition {
    pub id: PartitionId,
    pub topic: Arc<str>,
    /// The index of the partition's log directory in the configuration.
    pub log_dir: usize,
    pub log: Log,
    /// The bytes appended as the leader since the last tally, which resets them.
    pub(super) bytes_in: Cell<u64>,
    /// The number of batches in those bytes.
    pub(super) batches_in: Cell<u64>,
    pub(super) growth_marks: Cell<Option<GrowthMarks>>,
    waiters: WaiterList,
    repeated_read: RepeatedRead,
    /// The reads that wait for the disk.
    reads: Vec<(Ticket, PartitionRead)>,
    /// The `read_committed` timestamp searches that wait for the disk.
    committed_searches: Vec<Ticket>,
    /// Whether the partition has work to do at the end of the turn.
    touched: bool,
    /// The size of the queued batches whose write is delayed (`coalescing.rs`).
    pub(super) delayed_bytes: usize,
    deadline: Option<Mono>,
    /// Until this time, the log may be newer than the shard's checkpoint.
    pub(super) unlisted_until: Mono,
    readiness: Readiness,
    /// Whether requests are rejected, because the log may have to continue at the end of the tier.
    waits_for_tier: bool,
    /// The recovery input from the previous process. It is kept until the log is open.
    pub opening: Option<Box<Opening>>,
    /// Whether startup waits for the log to open or fail.
    is_awaited: bool,
    /// Whether shutdown waits for the log to close or fail.
    is_closing: bool,
    health: Health,
    /// Whether the log is being deleted. Requests no longer find it.
    is_deleted: bool,
    /// The replication state, if the partition is replicated across brokers.
    pub replica: Option<Box<Replica>>,
    /// Whether the log starts later than it was known to, until it is compared with its leader's.
    pub(super) has_moved_start: bool,
    pub(super) deletions: Deletions,
    pub findings: Findings,
}

impl Partition {
    /// Returns `topic-index`, which names the partition's directory and appears in log messages.
    pub(crate) fn name(&self) -> String {
        format!("{}-{}", self.topic, self.id.index)
    }

    pub(crate) fn is_leading(&self) -> bool {
        self.replica.as_ref().is_none_or(|replica| replica.is_leading())
    }

    /// Fails the requests that wait for the followers or the disk, because this broker no longer leads.
    pub(super) fn fail_waiting_requests(&mut self, cx: &mut Context) {
        if let Some(replica) = &mut self.replica {
            debug_assert!(!replica.is_leading());
            replica.fail_held_appends(cx);
        }
        self.deletions.fail_all(cx, ErrorCode::NotLeaderOrFollower);
    }

    pub(crate) fn is_outside_isr(&self, cx: &Context) -> bool {
        let own_id = BrokerId(cx.setup.node_id);
        cx.partition_metadata(self.id).is_some_and(|metadata| !metadata.isr.contains(&own_id))
    }

    /// Whether the replica's leader has responded after `time`, and is not known to lack any of its records.
    pub(crate) fn has_complete_leader_since(&self, time: Mono) -> bool {
        let role = self.replica.as_ref().map(|replica| &replica.role);
        matches!(role, Some(Role::Following { ahead_since: None, listed_at: Some(at), .. }) if *at >= time)
    }

    pub(super) fn record_listing(&mut self, now: Mono) {
        if let Some(replica) = &mut self.replica
            && let Role::Following { listed_at, .. } = &mut replica.role
        {
            *listed_at = Some(now);
        }
    }
}

/// All partitions of a shard.
#[derive(Debug)]
pub(crate) struct Partitions {
    /// Partitions are boxed because a log takes a kilobyte and a growing slab moves its entries.
    slab: Slab<Box<Partition>>,
    by_id: BTreeMap<PartitionId, Key>,
    /// The slots of the partitions that have work to do at the end of the turn.
    touched: Vec<u32>,
    /// The number of logs that are still opening.
    opening: usize,
    /// The partitions whose log directory is missing.
    offline: BTreeSet<PartitionId>,
    /// The partitions whose log directory went offline after they were opened.
    in_lost_dirs: BTreeSet<PartitionId>,
    /// The partitions whose directories are being deleted. A replica that is assigned again is
    /// created only afterwards, because it would otherwise adopt the old directory.
    deleting: BTreeSet<PartitionId>,
    /// The number of logs that are still closing during shutdown.
    closing: usize,
    /// The logs that are queued to be closed.
    unclosed: Vec<Key>,
    /// Whether anything has changed since the last checkpoint.
    is_changed: bool,
    /// Whether any offsets may have changed since they were last sent to shard 0.
    have_offsets_changed: bool,
    /// The number of logs that have run out of disk space.
    full: u64,
    /// An empty vector, kept for the events of logs.
    events: Vec<LogEvent>,
    recent_appends: recent_appends::RecentAppends,
    rejections: Rejections,
    follower_reads: FollowerReads,
}

impl Partitions {
    pub(super) fn new() -> Self {
        Self {
            slab: Slab::new(PARTITIONS_MAX),
            by_id: BTreeMap::new(),
            touched: Vec::new(),
            opening: 0,
            offline: BTreeSet::new(),
            in_lost_dirs: BTreeSet::new(),
            deleting: BTreeSet::new(),
            closing: 0,
            unclosed: Vec::new(),
            is_changed: true,
            have_offsets_changed: true,
            full: 0,
            events: Vec::new(),
            recent_appends: recent_appends::RecentAppends::default(),
            rejections: Rejections::default(),
            follower_reads: FollowerReads::default(),
        }
    }

    pub(super) fn check_invariants(&self) {
        let mut opening = 0;
        let mut closing = 0;
        let mut full = 0;
        for (id, key) in &self.by_id {
            let partition = self.slab.get(*key).expect("a listed partition is in the slab");
            debug_assert_eq!(partition.id, *id);
            debug_assert_eq!(partition.log.spec().owner, LOG_OWNER_BASE + key.slot);
            debug_assert!(
                !partition.is_deleted && !self.deleting.contains(id),
                "{id:?} is deleted"
            );
            opening += usize::from(partition.is_awaited);
            closing += usize::from(partition.is_closing);
            full += u64::from(partition.is_full());
        }

        // The counts also include the partitions that are being deleted.
        debug_assert!(opening <= self.opening && closing <= self.closing && full <= self.full);
    }

    /// The number of logs that have neither opened nor failed yet.
    pub(crate) const fn opening_count(&self) -> usize {
        self.opening
    }

    /// Whether shutdown still waits for a log to close.
    pub(crate) const fn is_closing(&self) -> bool {
        self.closing > 0 || !self.unclosed.is_empty()
    }

    pub(super) fn offline(&self) -> impl Iterator<Item = PartitionId> {
        self.offline.iter().copied()
    }

    /// Returns the partitions whose log has not recovered or whose log directory is missing.
    pub(super) fn unrecovered(&self) -> Vec<PartitionId> {
        let failed = self.iter().filter(|partition| partition.opening.is_some());
        failed.map(|partition| partition.id).chain(self.offline.iter().copied()).collect()
    }

    /// Lets a follower that is still stuck make its segment a suspect again.
    pub(crate) fn forget_follower_reads(&mut self) {
        self.follower_reads.clear();
    }

    /// Whether the shard's checkpoint is outdated.
    pub(super) const fn is_changed(&self) -> bool {
        self.is_changed
    }

    /// Marks the shard's checkpoint as outdated.
    #[inline]
    pub(crate) const fn mark_changed(&mut self) {
        self.is_changed = true;
    }

    /// Marks Kafka's checkpoint files as outdated.
    #[inline]
    pub(super) const fn mark_offsets_changed(&mut self) {
        self.have_offsets_changed = true;
    }

    /// The number of partitions, excluding those that are being deleted.
    pub(crate) fn len(&self) -> usize {
        self.by_id.len()
    }

    /// Iterates over the partitions in id order.
    pub(crate) fn iter(&self) -> impl Iterator<Item = &Partition> {
        self.by_id
            .values()
            .inspect(visits::record)
            .filter_map(|key| self.slab.get(*key).map(Box::as_ref))
    }

    /// Iterates over the partitions and their slots in id order.
    pub(crate) fn iter_slots(&self) -> impl Iterator<Item = (u32, &Partition)> {
        self.by_id
            .values()
            .inspect(visits::record)
            .filter_map(|key| Some((key.slot, self.slab.get(*key)?.as_ref())))
    }

    /// Closes the files that these logs keep open only as a cache.
    pub(super) fn shed_files(
        &mut self,
        now: Now,
        slots: impl IntoIterator<Item = u32>,
        shedding: Shedding,
    ) {
        for slot in slots {
            if let Some(partition) = self.slab.at_mut(slot) {
                partition.log.shed_files(now, shedding);
                self.touch(slot);
            }
        }
    }

    pub(crate) fn at(&self, slot: u32) -> Option<&Partition> {
        self.slab.at(slot).map(Box::as_ref)
    }

    pub(crate) fn at_mut(&mut self, slot: u32) -> Option<&mut Partition> {
        self.slab.at_mut(slot).map(Box::as_mut)
    }

    pub(crate) fn get_mut(&mut self, id: PartitionId) -> Option<&mut Partition> {
        let key = *self.by_id.get(&id)?;
        self.slab.get_mut(key).map(Box::as_mut)
    }

    pub(crate) fn get(&self, id: PartitionId) -> Option<&Partition> {
        self.by_id.get(&id).and_then(|key| self.slab.get(*key).map(Box::as_ref))
    }

    pub(crate) fn contains(&self, id: PartitionId) -> bool {
        self.by_id.contains_key(&id)
    }

    /// Returns `topic-index` for log messages.
    pub(crate) fn name(&self, slot: u32) -> String {
        self.at(slot).map_or_else(String::new, Partition::name)
    }

    /// Calls [`Self::touch`] for the partition with this id, and returns the partition.
    pub(crate) fn touch_id(&mut self, id: PartitionId) -> Option<&mut Partition> {
        let slot = self.by_id.get(&id)?.slot;
        self.touch(slot);
        self.at_mut(slot)
    }

    /// Schedules a partition's end-of-turn work.
    pub(crate) fn touch(&mut self, slot: u32) {
        if let Some(partition) = self.slab.at_mut(slot)
            && !partition.touched
        {
            partition.touched = true;
            self.touched.push(slot);
        }
    }

    /// Iterates over the partitions that have work to do at the end of the turn.
    pub(super) fn touched(&self) -> impl Iterator<Item = &Partition> {
        self.touched.iter().filter_map(|slot| self.at(*slot))
    }

    /// Marks a partition as offline because its log directory is missing. Its requests fail.
    pub(super) fn add_offline(&mut self, cx: &Context, id: PartitionId) {
        self.offline.insert(id);
        self.count_offline(cx);
    }

    fn remove_offline(&mut self, cx: &Context, id: PartitionId) {
        self.offline.remove(&id);
        self.in_lost_dirs.remove(&id);
        self.count_offline(cx);
    }

    fn count_offline(&self, cx: &Context) {
        cx.counters.replicas_without_log.set(self.offline.len() as u64);
        cx.counters.partitions_offline.set((self.offline.len() + self.in_lost_dirs.len()) as u64);
    }

    /// Stops waiting for a log that has opened or failed. A failed log must not block the others.
    fn end_opening(&mut self, slot: u32) {
        if let Some(partition) = self.slab.at_mut(slot)
            && std::mem::take(&mut partition.is_awaited)
        {
            self.opening -= 1;
        }
    }

    /// Hides a partition from requests, and returns it with its slot. It keeps the slot until
    /// [`Self::remove_deleted`].
    fn begin_deletion(&mut self, cx: &Context, id: PartitionId) -> Option<(u32, &mut Partition)> {
        let key = self.by_id.remove(&id)?;
        self.deleting.insert(id);
        self.have_offsets_changed = true;
        cx.counters.partitions.set(self.len() as u64);

        let Some(partition) = self.slab.get_mut(key) else {
            debug_assert!(false, "{id:?} has a stale key");
            return None;
        };
        partition.is_deleted = true;
        Some((key.slot, partition.as_mut()))
    }

    /// Frees the slot of a deleted partition, and returns the partition.
    fn remove_deleted(&mut self, cx: &Context, slot: u32) -> Option<Box<Partition>> {
        // A deleted log must no longer count as being on a full disk, or keep shutdown waiting.
        self.set_health(cx, slot, Health::Working);
        self.end_closing(slot);

        let key = self.slab.key_at(slot)?;
        let partition = self.slab.remove(key)?;
        self.deleting.remove(&partition.id);
        Some(partition)
    }

    /// Lets shutdown stop waiting for a log that has closed or failed.
    fn end_closing(&mut self, slot: u32) {
        if let Some(partition) = self.slab.at_mut(slot)
            && std::mem::take(&mut partition.is_closing)
        {
            self.closing -= 1;
        }
    }

    /// Changes the health of a log that has not failed, and updates the count of full logs.
    fn set_health(&mut self, cx: &Context, slot: u32, health: Health) {
        let Some(partition) = self.slab.at_mut(slot) else { return };
        if partition.has_failed() {
            return;
        }

        self.full -= u64::from(partition.is_full());
        partition.health = health;
        self.full += u64::from(partition.is_full());
        cx.counters.disk_full.set(self.full);
    }

    /// Records whether a log's disk has only its headroom left. Returns whether the health changed.
    pub(crate) fn set_at_headroom(
        &mut self,
        cx: &Context,
        slot: u32,
        is_at_headroom: bool,
    ) -> bool {
        let Some(partition) = self.at(slot) else { return false };
        let health = match partition.health {
            Health::Working if is_at_headroom && !is_internal_topic(&partition.topic) => {
                Health::AtHeadroom
            }
            Health::AtHeadroom if !is_at_headroom => Health::Working,
            Health::Working | Health::AtHeadroom | Health::Full | Health::Failed => return false,
        };

        self.set_health(cx, slot, health);
        true
    }

    /// Iterates over the partitions whose files are being deleted.
    pub(crate) fn being_deleted(&self) -> impl Iterator<Item = &Partition> {
        self.slab
            .iter()
            .map(|(_, partition)| partition.as_ref())
            .filter(|partition| partition.is_deleted)
    }

    /// Adds a partition. `make` receives the token owner and creates the log.
    pub(super) fn add(
        &mut self,
        cx: &mut Context,
        id: PartitionId,
        topic: Arc<str>,
        log_dir: usize,
        opening: Option<Opening>,
        make: impl FnOnce(u32, &mut Context) -> Log,
    ) {
        // The log's tokens contain the slot, so the slot is determined before the log is created.
        let owner = LOG_OWNER_BASE + self.slab.next_slot();
        let mut log = make(owner, cx);
        if cx.setup.storage.wal_bytes > 0 {
            log.offer_wal(cx.setup.dir(log_dir).keeps_reservations);
        }

        let mut partition = Partition {
            id,
            topic,
            log_dir,
            log,
            bytes_in: Cell::new(0),
            batches_in: Cell::new(0),
            growth_marks: Cell::new(None),
            waiters: WaiterList::default(),
            repeated_read: RepeatedRead::default(),
            reads: Vec::new(),
            committed_searches: Vec::new(),
            touched: false,
            delayed_bytes: 0,
            deadline: None,
            unlisted_until: Mono(0),
            readiness: Readiness::Opening,
            waits_for_tier: false,
            opening: opening.map(Box::new),
            is_awaited: true,
            is_closing: false,
            health: Health::Working,
            is_deleted: false,
            replica: cx.is_shared(id).then(|| Box::new(Replica::new(1))),
            has_moved_start: false,
            deletions: Deletions::default(),
            findings: Findings::default(),
        };
        partition.join_disk_budget(cx);
        partition.log.pause_expiry(!cx.may_expire());
        partition.log.set_following(partition.replica.is_some());

        let key = self.slab.insert(Box::new(partition));
        assert_eq!(LOG_OWNER_BASE + key.slot, owner, "the reserved slot was taken");
        self.by_id.insert(id, key);
        self.remove_offline(cx, id);
        self.opening += 1;
        self.have_offsets_changed = true;
        self.touch(key.slot);
        cx.counters.partitions.set(self.len() as u64);
    }

    fn enforce_retention(&mut self, cx: &mut Context) {
        let keys: Vec<Key> = self.by_id.values().copied().collect();
        for key in keys {
            if let Some(partition) = self.slab.get_mut(key) {
                partition.log.enforce_retention(cx.now, &mut cx.ops);
                self.touch(key.slot);
            }
        }
    }

    /// Expires idle producers, and logs the partitions that are at the producer limit.
    pub(super) fn expire_producers(&mut self, cx: &Context) {
        let slots: Vec<u32> = self.by_id.values().map(|key| key.slot).collect();
        for slot in slots {
            let Some(partition) = self.at_mut(slot) else { continue };
            partition.log.expire_producers(cx.now);
            partition.expire_inherited(cx.now.mono);
            let count = partition.log.producers().len();
            if count >= partition.log.spec().config.producers_max {
                let name = self.name(slot);
                warn!(
                    target: target::STORAGE,
                    partition = %name,
                    "{}",
                    ProducerError::TooManyProducers { count }
                );
            }
        }
    }

    fn close_all(&mut self, cx: &mut Context) {
        self.unclosed = self.by_id.values().rev().copied().collect();
        self.close_more(cx);
    }

    /// Closes as many queued logs as the limit allows. Returns true if the queue became shorter.
    fn close_more(&mut self, cx: &mut Context) -> bool {
        let queued = self.unclosed.len();
        while self.closing < LOGS_CLOSING_MAX
            && let Some(key) = self.unclosed.pop()
        {
            let Some(partition) = self.slab.get_mut(key) else { continue };
            if partition.has_failed() {
                continue;
            }
            partition.log.close(cx.now, &mut cx.ops);
            partition.is_closing = true;
            self.closing += 1;
            self.touch(key.slot);
        }
        queued > self.unclosed.len()
    }
}

impl Replicas {
    /// Returns the shard's logs with topic and index, so that tests can check them against a model.
    pub(crate) fn logs(&self) -> impl Iterator<Item = (&str, i32, &Log)> {
        self.partitions
            .iter()
            .map(|partition| (&*partition.topic, partition.id.index, &partition.log))
    }

    /// Rejects all reads and writes of a partition until the next startup.
    fn refuse_partition(&mut self, cx: &mut Context, slot: u32) {
        let Some(partition) = self.partitions.at_mut(slot) else { return };
        partition.deletions.fail_all(cx, ErrorCode::KafkaStorageError);
        self.reports.request_full_check();
        self.followers.activate(partition.id);

        self.partitions.end_opening(slot);
        self.partitions.end_closing(slot);
        self.partitions.set_health(cx, slot, Health::Failed);
        self.wake_waiters(cx, slot);
    }

    /// Removes a partition. Requests no longer find it, and its files are deleted asynchronously.
    pub(super) fn delete_partition(&mut self, cx: &mut Context, id: PartitionId) {
        self.report_removal(id);
        self.delete_log(cx, id);
    }

    /// Renames a replica's directory to `…-stray`. The replica then starts again with an empty log.
    /// Returns the new path.
    pub(super) fn rename_partition_to_stray(
        &mut self,
        cx: &mut Context,
        id: PartitionId,
    ) -> Option<PathBuf> {
        self.report_removal(id);
        self.rename_log_to_stray(cx, id)
    }

    fn report_removal(&mut self, id: PartitionId) {
        if self.partitions.contains(id) {
            self.events.push_back(LogNotice::Removed(id).into());
        }
    }

    /// Like [`Self::delete_partition`], for the upkeep, which needs no notice of its own work.
    pub(crate) fn delete_log(&mut self, cx: &mut Context, id: PartitionId) {
        if let Some(partition) = self.partitions.get(id) {
            partition.log_removal(cx);
        }
        self.remove_partition(cx, id, Log::delete);
    }

    /// Like [`Self::rename_partition_to_stray`], for the upkeep.
    pub(crate) fn rename_log_to_stray(
        &mut self,
        cx: &mut Context,
        id: PartitionId,
    ) -> Option<PathBuf> {
        let mut path = None;
        self.remove_partition(cx, id, |log, unique, ops| {
            path = Some(log.keep_as_stray(unique, ops));
        });
        path
    }

    /// Removes a partition from all parts of the shard. `remove` deletes or renames its directory,
    /// and receives a random number for the new name.
    fn remove_partition(
        &mut self,
        cx: &mut Context,
        id: PartitionId,
        remove: impl FnOnce(&mut Log, u128, &mut Vec<Op<MessageBatch>>),
    ) {
        // An offline partition's directory is renamed as a stray when its disk returns.
        self.partitions.remove_offline(cx, id);

        if let Some(partition) = self.partitions.get_mut(id) {
            if let Some(replica) = &mut partition.replica {
                replica.role = Role::Waiting;
            }
            partition.fail_waiting_requests(cx);
        }

        // Every shard sees the deletion of every partition.
        let Some((slot, partition)) = self.partitions.begin_deletion(cx, id) else { return };
        self.events.push_back(ReplicaEvent::Resigned(id));
        self.reports.request_full_check();
        let unique = cx.random.uuid().0;
        remove(&mut partition.log, unique, &mut cx.ops);

        self.wake_waiters(cx, slot);
        self.partitions.touch(slot);

        self.flush_merger(cx, id);
        self.followers.stop(id);
        self.wals.forget_log(id);
        self.assign_to_tier(cx, id);
    }

    /// Sends a request to the shard that owns a partition, which may be this one.
    #[inline(always)]
    #[expect(clippy::inline_always, reason = "a call would copy the request")]
    pub(crate) fn request(
        &mut self,
        cx: &mut Context,
        partition: PartitionId,
        ticket: Ticket,
        request: OwnerRequest,
    ) {
        let owner = cx.owner_of(partition);
        if owner == cx.id {
            self.request_locally(cx, partition, ticket, request);
        } else {
            if let OwnerRequest::Append { .. } | OwnerRequest::AppendInTransaction { .. } = request
            {
                self.join_fan_out(cx, partition);
            }
            cx.send(owner, Message::OwnerRequest { partition, ticket, request });
        }
    }

    /// Checks that a partition of this shard exists, works, and has the role that a request needs.
    /// If it does not, this responds to the request and returns `None`. Otherwise it returns the
    /// partition's key in the slab.
    #[inline(always)]
    #[expect(clippy::inline_always, reason = "every produce and fetch passes it")]
    pub(crate) fn admit_request(
        &mut self,
        cx: &mut Context,
        id: PartitionId,
        ticket: Ticket,
        request: &OwnerRequest,
    ) -> Option<Key> {
        let Some(key) = self.partitions.by_id.get(&id).copied() else {
            let error = self.partitions.absence(id).error(cx);
            cx.respond(ticket, refuse(request, error));
            return None;
        };
        // A touch ends the delay of coalesced appends, so these two decide on it themselves.
        if !matches!(request, OwnerRequest::Read(_) | OwnerRequest::Append { .. }) {
            self.partitions.touch(key.slot);
        }
        let partition = self.partitions.slab.get_mut(key)?;

        let availability = partition.availability();
        if availability == Availability::Failed && !is_group_listing(request) {
            // The offsets of a failed log are unknown, and its coordinator cannot know what the
            // next process will recover. Source: Kafka's ReplicaManager.getPartitionOrError.
            cx.respond(ticket, refuse(request, ErrorCode::KafkaStorageError));
            return None;
        }

        let is_handed_over = cx.is_handed_over(id) && !matches!(request, OwnerRequest::Size);
        let refusal = if availability == Availability::WaitingForTier || is_handed_over {
            Some(ErrorCode::NotLeaderOrFollower)
        } else {
            partition.replica.as_ref().and_then(|replica| replica.refusal(request))
        };
        let response = match refusal {
            Some(error) => refuse(request, error),
            None if partition.log.spec().config.is_mirrored
                && let Some(response) = read_only_response(cx, partition, request) =>
            {
                response
            }
            None => return Some(key),
        };

        if let OwnerRequest::Append { batch, .. }
        | OwnerRequest::AppendInTransaction { batch, .. } = request
        {
            // If this is a producer's first batch, a later one must not be accepted in its place.
            partition.log.record_rejected(&batch.header);
            if let Some(error) = refusal {
                self.partitions.rejections.record(id, &batch.header, error);
            }
        }
        cx.respond(ticket, response);
        None
    }

    /// Serves a request from the log of one of this shard's partitions.
    #[inline(always)]
    #[expect(clippy::inline_always, reason = "a call would copy the request")]
    pub(crate) fn request_locally(
        &mut self,
        cx: &mut Context,
        id: PartitionId,
        ticket: Ticket,
        request: OwnerRequest,
    ) {
        if self.merges.is_unused() {
            self.serve(cx, id, ticket, request);
        } else {
            self.serve_after_merges(cx, id, ticket, request);
        }
    }

    /// Serves a request that no pending merge precedes.
    pub(super) fn serve(
        &mut self,
        cx: &mut Context,
        id: PartitionId,
        ticket: Ticket,
        request: OwnerRequest,
    ) {
        if let Some(requests) = self.deferred_requests(id) {
            return requests.push((ticket, request));
        }
        let Some(key) = self.admit_request(cx, id, ticket, &request) else { return };
        if let Some(queue) = self.losses.queue_for(cx.now.mono, id, &request) {
            return queue.push((ticket, request));
        }

        let Some(partition) = self.partitions.slab.get_mut(key) else {
            debug_assert!(false, "admit_request returned a stale key");
            return cx.respond(ticket, refuse(&request, ErrorCode::UnknownServerError));
        };
        if let OwnerRequest::Append { batch, .. } | OwnerRequest::AppendInTransaction { batch, .. } =
            &request
            && batch.header.is_transactional()
        {
            self.events.push_back(ReplicaEvent::InTransaction(id));
        }

        let rejections = &mut self.partitions.rejections;
        // `None` means that the response follows later.
        let response = match request {
            OwnerRequest::Append { batch, mut acks, client } => {
                if acks == Acks::Leader && partition.replica.is_some() {
                    acks = self.lease.admit(cx);
                }
                let response = partition.append(cx.now, &batch, acks, ticket, rejections);
                if response.is_none() && acks == Acks::All && client.is_some() {
                    self.schedule_write(cx, key.slot, batch.bytes.len());
                } else {
                    self.partitions.touch(key.slot);
                }
                response
            }
            OwnerRequest::Merge(request) => {
                // The merged batch may wait for the ISR, while this part of it does not.
                if request.acks == Acks::Leader && partition.replica.is_some() {
                    self.lease.admit(cx);
                }
                return self.merge(cx, id, ticket, &request);
            }
            OwnerRequest::AppendInTransaction { batch, verified } => {
                let header = &batch.header;
                let producer = Producer { id: header.producer_id.0, epoch: header.producer_epoch };
                match partition.transaction_refusal(producer, Some(header.base_sequence), verified)
                {
                    Some(refusal) => {
                        partition.log.record_rejected(header);
                        Some(refusal)
                    }
                    None => partition.append(cx.now, &batch, Acks::All, ticket, rejections),
                }
            }
            OwnerRequest::EndTransaction(_)
            | OwnerRequest::GroupInTransaction { .. }
            | OwnerRequest::Transaction(_)
            | OwnerRequest::Share(_)
            | OwnerRequest::ShareState(_)
            | OwnerRequest::Group(_) => Some(refuse(&request, ErrorCode::NotCoordinator)),
            OwnerRequest::Read(read) => {
                self.read_locally(cx, key.slot, ticket, &read).map(OwnerResponse::Read)
            }
            OwnerRequest::Offset { spec, read_committed, current_leader_epoch, is_debugging } => {
                if let Err(error) = partition.check_lookup(spec, current_leader_epoch, is_debugging)
                {
                    Some(OwnerResponse::Offset(Err(error)))
                } else if let Some(lookup) = partition.tier_lookup(spec) {
                    if read_committed {
                        partition.committed_searches.push(ticket);
                    }
                    return self.look_up_in_tier(cx, id, ticket, lookup);
                } else {
                    partition.find_offset(cx, spec, read_committed, ticket)
                }
            }
            OwnerRequest::EpochEnd { current_leader_epoch, leader_epoch } => {
                let end = partition
                    .check_leader(current_leader_epoch)
                    .map(|()| partition.epoch_end(LeaderEpoch(leader_epoch)));
                Some(OwnerResponse::EpochEnd(end))
            }
            OwnerRequest::DeleteRecords { offset, wait_ms } => {
                let result = partition.delete_records(cx, offset);
                return partition.await_deletion(cx, &mut self.reports, ticket, result, wait_ms);
            }
            OwnerRequest::Producers => Some(OwnerResponse::Producers(Ok(partition.producers()))),
            OwnerRequest::Size => return self.request_size(id, ticket, None),
            OwnerRequest::Move(dir) => return self.request_size(id, ticket, Some(dir)),
        };
        if let Some(response) = response {
            cx.respond(ticket, response);
        }
    }

    #[cold]
    fn request_size(&mut self, id: PartitionId, ticket: Ticket, destination: Option<usize>) {
        self.events.push_back(LogNotice::SizeRequested { id, ticket, destination }.into());
    }

    /// Forgets a partition whose log has finished deleting its files.
    fn on_log_deleted(&mut self, cx: &mut Context, slot: u32) {
        // The slot is empty only if the partition has been removed already.
        let Some(partition) = self.partitions.remove_deleted(cx, slot) else { return };
        if let Some(deadline) = partition.deadline {
            self.deadlines.remove(deadline, Timer::Log(slot));
        }

        // The replica may have been assigned to this broker again during the deletion.
        self.open_if_wanted(cx, partition.id);
    }

    /// Runs a retention pass over all owned partitions.
    pub(crate) fn enforce_retention(&mut self, cx: &mut Context) {
        self.check_invariants(cx);
        self.partitions.enforce_retention(cx);
    }

    /// Syncs the logs that rely on other replicas, because those may have failed without notice.
    #[cold]
    pub(crate) fn sync_possible_only_copies(&mut self) {
        let slots: Vec<u32> = self.partitions.by_id.values().map(|key| key.slot).collect();
        for slot in slots {
            if let Some(Partition { log, .. }) = self.partitions.at_mut(slot)
                && log.is_running()
                && log.spec().config.syncs_only_copy
                && log.sync_soon()
            {
                self.partitions.touch(slot);
            }
        }
    }

    /// Pauses or resumes expiry in all logs, because the node has lost or gained trust in its time.
    #[cold]
    pub(crate) fn on_clock_changed(&mut self, cx: &Context) {
        for key in self.partitions.by_id.values() {
            if let Some(partition) = self.partitions.slab.get_mut(*key) {
                partition.log.pause_expiry(!cx.may_expire());
            }
        }
    }

    pub(super) fn schedule_producer_expiry(&mut self, cx: &Context) {
        let view = cx.view();
        let interval_ms =
            view.number(setting!("producer.id.expiration.check.interval.ms")).unsigned_abs();
        self.deadlines.add(cx.now.mono.plus_ms(interval_ms), Timer::ProducerExpiry);
    }

    /// Starts closing all logs, [`LOGS_CLOSING_MAX`] at a time.
    pub(crate) fn close_logs(&mut self, cx: &mut Context) {
        self.check_invariants(cx);
        self.partitions.close_all(cx);
    }

    /// Closes the next logs during shutdown. Returns true if there were any.
    pub(crate) fn close_more(&mut self, cx: &mut Context) -> bool {
        self.partitions.close_more(cx)
    }

    /// Refuses all requests for the partitions in a log directory until the next startup.
    pub(crate) fn refuse_log_dir(&mut self, cx: &mut Context, dir: usize) {
        let slots = self.partitions.iter_slots().filter(|(_, partition)| partition.log_dir == dir);
        for (slot, id) in slots.map(|(slot, partition)| (slot, partition.id)).collect::<Vec<_>>() {
            self.partitions.in_lost_dirs.insert(id);
            self.refuse_partition(cx, slot);
        }
        self.partitions.count_offline(cx);
    }

    /// Whether the shard's checkpoint is outdated. The call resets this.
    pub(crate) fn take_checkpoint_outdated(&mut self) -> bool {
        self.partitions.is_changed |= self.recovered.on_checkpoint();

        // The topic tally reads the same flag, and must not miss the change.
        if self.partitions.is_changed {
            self.tallied.mark_outdated();
        }
        std::mem::take(&mut self.partitions.is_changed)
    }

    /// Whether the offsets of a log may have changed since the last call.
    pub(crate) fn take_offsets_changed(&mut self) -> bool {
        std::mem::take(&mut self.partitions.have_offsets_changed)
    }
}

/// Whether the request lists all groups. One failed partition must not fail such a request.
fn is_group_listing(request: &OwnerRequest) -> bool {
    matches!(request, OwnerRequest::Group(request) if matches!(**request, GroupRequest::List { .. }))
}

/// Builds the error response for a request.
pub(crate) fn refuse(request: &OwnerRequest, error: ErrorCode) -> OwnerResponse {
    match request {
        OwnerRequest::Append { .. }
        | OwnerRequest::Merge(_)
        | OwnerRequest::AppendInTransaction { .. }
        | OwnerRequest::EndTransaction(_) => OwnerResponse::Appended(Err(error.into())),
        OwnerRequest::Read(_) => OwnerResponse::Read(Err(error)),
        OwnerRequest::Offset { .. } => OwnerResponse::Offset(Err(error)),
        OwnerRequest::EpochEnd { .. } => OwnerResponse::EpochEnd(Err(error)),
        OwnerRequest::DeleteRecords { .. } => OwnerResponse::DeletedRecords(Err(error)),
        OwnerRequest::Producers => OwnerResponse::Producers(Err(error)),
        OwnerRequest::Move(_) | OwnerRequest::Size => OwnerResponse::Size(Err(error)),
        OwnerRequest::Share(request) => request.action.refuse(error.into()).into(),
        OwnerRequest::ShareState(_) => {
            OwnerResponse::ShareState(Box::new(Err(ErrorCode::NotCoordinator.into())))
        }
        // `NOT_COORDINATOR` makes the client look up the coordinator again.
        OwnerRequest::Group(request) | OwnerRequest::GroupInTransaction { request, .. } => {
            OwnerResponse::Group(Box::new(request.refuse(ErrorCode::NotCoordinator)))
        }
        OwnerRequest::Transaction(request) => {
            OwnerResponse::Transaction(Box::new(request.refuse(ErrorCode::NotCoordinator)))
        }
    }
}
