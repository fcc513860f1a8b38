//! Connects the shard's logs to the write-ahead logs (WALs). Each log directory with fsynced
//! logs has one WAL, which one shard owns and creates on first use. That shard's logs call the WAL,
//! and those of other shards send it messages (`wal/sharing.rs`).
//!
//! The WAL itself is in `engine/src/wal.rs`, and `lifecycle/replay.rs` scans it at startup.

pub(super) mod messages;
mod remote_logs;
mod remote_wals;
mod sharing;
mod stragglers;

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use millrace_engine::Offset;
use millrace_engine::crc::crc32c;
use millrace_engine::wal::format::SegmentPosition;
use millrace_engine::wal::{Wal, WalResponse, WalSpec};
use millrace_io::deadlines::{Deadlines, earliest};
use millrace_io::{Completion, Mono, ShardId, Token};
use millrace_logging::target;
use tracing::{info, warn};

use crate::context::{Context, FanOut, MessageBatch, PartitionId, TokenOwner};
use crate::metrics::counters::Stage;
use crate::network::Network;
use crate::replicas::partitions::{Partition, Partitions};
use crate::replicas::wal::messages::{Entry, LogInDir, ToOwner};
use crate::replicas::wal::sharing::Sharing;
use crate::replicas::wal::stragglers::Stragglers;
use crate::replicas::{ReplicaNotice, Replicas, Timer};

/// The delay before a failed WAL is replaced.
const RETRY_MS: u64 = 60_000;
/// A WAL uses at most one over this number of its disk's free space.
const FREE_SPACE_PARTS: u64 = 8;
/// The WAL capacity per log. Each log fsyncs once while half of the WAL fills, which should cost
/// little compared with writing that log's share.
const LOG_BYTES: u64 = 512 << 10;
/// The minimum WAL size, unless `millrace.wal.bytes` is smaller.
const WAL_BYTES_MIN: u64 = 64 << 20;
/// The longest time that a metadata change waits for the files of its new logs.
const NEW_LOGS_MS_MAX: u64 = 3_000;
/// The number of new logs for whose `partition.metadata` the change waits too.
const IDENTIFIED_AT_ONCE: usize = 8;
/// While clients write, each of the others is followed by a pause of this multiple of its duration.
/// Creating and syncing that file delays a group commit, and must not reach the 99th percentile.
const IDENTIFY_PAUSE_FACTOR: u64 = 400;
/// The longest such pause, after which the logs of an idle node follow each other without one.
const IDENTIFY_PAUSE_NS_MAX: u64 = 5_000_000_000;

/// The write-ahead logs that a shard owns, and its logs' use of all WALs.
#[derive(Debug, Default)]
pub(super) struct Wals {
    /// The shard's logs that use a WAL, by log directory.
    users: BTreeMap<usize, BTreeSet<PartitionId>>,
    /// The WALs that the shard owns, by log directory.
    by_dir: BTreeMap<usize, OwnedWal>,
    /// It is `None` if the node has one shard or no WALs.
    sharing: Option<Box<Sharing>>,
    /// Whether the previous process's WALs may still exist. They are removed before new ones are
    /// created, so that crashes do not accumulate them.
    is_creation_suspended: bool,
    /// The earliest time at which a log directory's failed WAL is replaced.
    retry_at: BTreeMap<usize, Mono>,
    /// The log directories that have too little free space for a WAL, which has been logged.
    too_full: BTreeSet<usize>,
    /// The log directories that have gained logs, so that their WAL may be missing or too small.
    grown: BTreeSet<usize>,
    /// The log directories whose WAL is closing so that a larger one can replace it.
    outgrown: BTreeSet<usize>,
    /// The results that have not been delivered to the shard's own logs yet.
    responses: Vec<(PartitionId, WalResponse)>,
    replies: Replies,
    /// When the first waiting group commit must be checked or written.
    deadline: Option<Mono>,
    /// The logs that write their buffered batches once the next group's fsync is submitted, because
    /// the shard is otherwise idle then.
    to_follow: Vec<PartitionId>,
    /// The new logs whose files must exist before the latest image counts as applied.
    new_logs: Vec<PartitionId>,
    new_logs_deadline: Option<Mono>,
    /// The new logs that write their `partition.metadata` afterwards, one at a time. Each takes two
    /// fsyncs, which no record has to wait for.
    unidentified: Vec<PartitionId>,
    /// The end of the pause before the next of them.
    identify_at: Option<Mono>,
    /// When the one that is being written began.
    identifying_since: Option<Mono>,
    /// Whether a group was committed since the previous one.
    has_committed: bool,
    /// Whether a metadata change waits for them, so that they do not pause.
    are_ids_awaited: bool,
}

/// A WAL of this shard.
#[derive(Debug)]
struct OwnedWal {
    wal: Wal,
    /// When it was last idle.
    idle_at: Mono,
    stragglers: Stragglers,
}

impl OwnedWal {
    /// Adds a write to the next group. Returns false if it is refused.
    #[inline]
    fn append(
        &mut self,
        now: Mono,
        id: PartitionId,
        target: SegmentPosition,
        end: Offset,
        chunks: &[impl AsRef<[u8]>],
        fan_out: Option<FanOut>,
    ) -> bool {
        let is_first = !self.wal.has_next_group();
        let is_accepted = self.wal.append(now, id, target, end, chunks);
        if is_accepted {
            self.stragglers.on_entry(now, is_first, fan_out);
        }
        is_accepted
    }

    fn void(&mut self, id: PartitionId) {
        self.wal.void(id);
        self.stragglers.end_wait();
    }

    fn close(&mut self) {
        self.wal.close();
        self.stragglers.end_wait();
    }
}

/// The batches that a log passes to the WAL.
#[derive(Debug)]
pub(super) enum Batches {
    /// The chunks of a write that the log has already issued.
    Written(Vec<Bytes>),
    /// A range of the batches that the log still buffers.
    Held { length: usize },
}

impl Batches {
    /// Returns the batches for another shard. Buffered ones are copied, since their buffer changes.
    fn into_chunks(self, partition: &Partition, target: SegmentPosition) -> Vec<Bytes> {
        match self {
            Self::Written(chunks) => chunks,
            Self::Held { length } => {
                vec![Bytes::copy_from_slice(partition.log.held_at(target, length))]
            }
        }
    }
}

/// The progress of a sync that a WAL needs from a log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum LogSync {
    /// The log was just touched, and starts the sync at the end of its turn.
    Requested,
    Pending,
    /// The log has synced or is gone.
    Done,
}

/// When a group is written, responses wait one turn so that its fsync is submitted first. The disk
/// then works while the responses are sent instead of afterwards.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Replies {
    #[default]
    Send,
    Wait,
    HaveWaited,
}

/// Returns the shard that owns a log directory's WAL. Shard 0 comes last, as it has the metadata.
fn owner_of_wal(cx: &Context, dir: usize) -> ShardId {
    let shard = (dir + 1) % usize::from(cx.setup.shards);
    ShardId(u16::try_from(shard).expect("shard ids have 16 bits"))
}

/// Whether a log directory's WAL is being created or replaced, or is about to be.
fn is_wal_pending(
    by_dir: &BTreeMap<usize, OwnedWal>,
    grown: &BTreeSet<usize>,
    outgrown: &BTreeSet<usize>,
    dir: usize,
) -> bool {
    grown.contains(&dir)
        || outgrown.contains(&dir)
        || by_dir.get(&dir).is_some_and(|owned| owned.wal.is_creating())
}

/// Makes a log of this shard sync its own files up to `end`.
fn poll_log_sync(partitions: &mut Partitions, id: PartitionId, end: Offset) -> LogSync {
    let unsynced = partitions.get_mut(id).filter(|partition| !partition.log.has_synced(end));
    let Some(partition) = unsynced else { return LogSync::Done };
    if !partition.log.request_sync(end) {
        return LogSync::Pending;
    }

    partitions.touch_id(id);
    LogSync::Requested
}

/// Sends a WAL's results for other shards, and adds those for this shard's logs to `responses`.
#[inline]
fn take_responses(
    cx: &mut Context,
    dir: usize,
    wal: &mut Wal,
    sharing: Option<&mut Sharing>,
    responses: &mut Vec<(PartitionId, WalResponse)>,
) {
    let first = responses.len();
    wal.take_responses(responses);

    if let Some(Sharing { remote_logs, .. }) = sharing {
        let log_count = wal.log_count();
        let is_forwarded = |result: &mut _| remote_logs.forward(cx, dir, *result, log_count);
        responses.extract_if(first.., is_forwarded).for_each(drop);
    }
}

/// Passes a result to a log of this shard, and returns its partition unless that is gone.
#[inline]
fn deliver<'a>(
    cx: &Context,
    partitions: &'a mut Partitions,
    id: PartitionId,
    response: WalResponse,
) -> Option<&'a mut Partition> {
    match response {
        WalResponse::Safe(_) => cx.counters.wal_writes.add(1),
        WalResponse::Refused(_) => cx.counters.wal_writes_refused.add(1),
        WalResponse::Voided(_) => {}
    }

    partitions.mark_offsets_changed();
    let partition = partitions.touch_id(id)?;
    partition.log.on_wal(cx.now, response);
    Some(partition)
}

impl Wals {
    pub(super) fn new(cx: &Context) -> Self {
        let is_shared = cx.setup.shards > 1 && cx.setup.storage.wal_bytes > 0;
        Self { sharing: is_shared.then(Box::default), ..Self::default() }
    }

    pub(super) const fn suspend_creation(&mut self) {
        self.is_creation_suspended = true;
    }

    pub(super) const fn allow_creation(&mut self) {
        self.is_creation_suspended = false;
    }

    /// Releases the responses that the previous turn held. They are not held twice in a row.
    pub(super) fn begin_turn(&mut self) {
        self.replies = if self.holds_replies() { Replies::HaveWaited } else { Replies::Send };
    }

    /// Prepares for the writes with which the touched logs end their turns.
    #[inline]
    pub(super) fn begin_writes(&mut self, partitions: &Partitions) {
        if let Some(sharing) = &mut self.sharing {
            sharing.assign_fan_out(partitions);
        }
    }

    /// Records whether a log uses a WAL, and rechecks that WAL's size.
    pub(super) fn track_log(&mut self, partition: &Partition) {
        self.forget_log(partition.id);
        if !partition.log.wants_wal() {
            return;
        }

        self.users.entry(partition.log_dir).or_default().insert(partition.id);
        if self.by_dir.contains_key(&partition.log_dir) {
            self.grown.insert(partition.log_dir);
        }
        if let Some(sharing) = &mut self.sharing {
            sharing.remote_wals.recount(partition.log_dir, false);
        }
    }

    /// Stops counting a log towards the size of a WAL.
    pub(super) fn forget_log(&mut self, id: PartitionId) {
        for (dir, logs) in &mut self.users {
            if logs.remove(&id)
                && let Some(sharing) = &mut self.sharing
            {
                sharing.remote_wals.recount(*dir, false);
            }
        }
    }

    /// When the next turn must run even if no completion arrives.
    pub(super) fn next_deadline(&self) -> Option<Mono> {
        if self.holds_replies() { Some(Mono(0)) } else { self.deadline }
    }

    /// Whether responses wait for the next turn, which must then run immediately.
    pub(super) fn holds_replies(&self) -> bool {
        self.replies == Replies::Wait
    }

    /// Appends batches to the WAL on behalf of a log that does not fsync them itself. They belong
    /// at `target` in the log and end at offset `end`.
    pub(super) fn append(
        &mut self,
        cx: &mut Context,
        partition: &mut Partition,
        target: SegmentPosition,
        end: Offset,
        batches: Batches,
    ) {
        let dir = partition.log_dir;
        let id = partition.id;
        let mut fan_out = None;
        if let Some(sharing) = &mut self.sharing {
            fan_out = sharing.fan_outs.remove(&id);
            let owner = owner_of_wal(cx, dir);
            if owner != cx.id {
                let is_held = matches!(batches, Batches::Held { .. });
                let chunks = batches.into_chunks(partition, target);
                let entry =
                    Entry { log: LogInDir { dir, id }, target, end, chunks, is_held, fan_out };
                return ToOwner::Append(entry).send(cx, owner);
            }
        }

        let Some(owned) = self.by_dir.get_mut(&dir) else {
            // A WAL accepts nothing while it is being created.
            self.maybe_create(cx, dir);
            return self.responses.push((id, WalResponse::Refused(end)));
        };

        // The WAL reports a refused append in its responses, like any other result.
        let now = cx.now.mono;
        match batches {
            Batches::Written(chunks) => _ = owned.append(now, id, target, end, &chunks, fan_out),
            Batches::Held { length } => {
                let chunks = [partition.log.held_at(target, length)];
                if owned.append(now, id, target, end, &chunks, fan_out) {
                    cx.counters.wal_writes_held.add(1);
                    if partition.log.is_held_flush_due() {
                        // The log writes its buffered batches during the next group's fsync.
                        self.to_follow.push(id);
                    }
                }
            }
        }
    }

    /// Invalidates a log's entries in the WAL, because the log has rolled back those writes.
    pub(super) fn void(&mut self, cx: &mut Context, partition: &Partition) {
        let dir = partition.log_dir;
        let id = partition.id;
        if let Some(sharing) = &mut self.sharing
            && owner_of_wal(cx, dir) != cx.id
        {
            return sharing.remote_wals.void(cx, LogInDir { dir, id });
        }

        match self.by_dir.get_mut(&dir) {
            Some(owned) => owned.void(id),
            None => self.responses.push((id, WalResponse::Voided(Ok(())))),
        }
    }

    /// Returns the target size of a log directory's WAL, or `None` if the disk is too full.
    fn wal_bytes(&self, cx: &Context, dir: usize) -> Option<u64> {
        let space = cx.disk_space.get(dir).copied().flatten();
        let share = space.map_or(u64::MAX, |space| space.bytes_usable / FREE_SPACE_PARTS);
        let bytes_min = cx.setup.storage.wal_bytes.min(WAL_BYTES_MIN);
        if share < bytes_min {
            return None;
        }

        // Both sizes are powers of two, so that a WAL is rarely replaced.
        let remote_logs = self.sharing.as_ref().map_or(0, |sharing| sharing.remote_logs.count(dir));
        let logs = self.users.get(&dir).map_or(0, BTreeSet::len) + remote_logs;
        let wanted = (logs as u64 * LOG_BYTES).next_power_of_two();
        let available = 1 << share.max(1).ilog2();
        Some(wanted.min(available).clamp(bytes_min, cx.setup.storage.wal_bytes))
    }

    /// Creates missing WALs, and closes those that are too small so that they are replaced.
    #[cold]
    fn resize(&mut self, cx: &mut Context) {
        for dir in std::mem::take(&mut self.grown) {
            self.maybe_create(cx, dir);
            let wanted = self.wal_bytes(cx, dir).unwrap_or(0);
            if let Some(owned) = self.by_dir.get_mut(&dir)
                && owned.wal.bytes() < wanted
            {
                owned.close();
                self.outgrown.insert(dir);
            }
        }
    }

    /// Creates a log directory's WAL if it has none, is online and has enough free space.
    fn maybe_create(&mut self, cx: &mut Context, dir: usize) {
        debug_assert_eq!(owner_of_wal(cx, dir), cx.id, "another shard owns the WAL");
        let is_due = !self.by_dir.contains_key(&dir)
            && cx.is_serving()
            && !self.is_creation_suspended
            && cx.directory_ids[dir].is_some()
            && self.retry_at.get(&dir).is_none_or(|retry_at| *retry_at <= cx.now.mono);
        if !is_due {
            return;
        }
        let Some(bytes) = self.wal_bytes(cx, dir) else { return self.log_too_full(cx, dir) };
        if self.too_full.remove(&dir) {
            let path = cx.setup.log_dirs[dir].path.display();
            info!(target: target::STORAGE, "{path} has room for a write-ahead log again");
        }

        // Clients see other outputs of this generator, so the salt also depends on the secret.
        let (high, low) = cx.setup.host.secret.split_at(16);
        let salt = cx.random.u64() ^ (u64::from(crc32c(high)) << 32 | u64::from(crc32c(low)));
        let spec = WalSpec {
            token: TokenOwner::Wal.token(u32::try_from(dir).expect("index fits in u32")),
            dir: cx.setup.log_dirs[dir].path.clone(),
            unique: cx.random.u64(),
            salt,
            bytes,
            page_bytes: cx.setup.host.page_bytes,
        };
        let wal = Wal::create(spec, &mut cx.ops);
        self.by_dir
            .insert(dir, OwnedWal { wal, idle_at: cx.now.mono, stragglers: Stragglers::default() });
    }

    /// Logs once that a log directory has too little free space for a WAL.
    #[cold]
    fn log_too_full(&mut self, cx: &Context, dir: usize) {
        if self.too_full.insert(dir) {
            let needed_bytes = cx.setup.storage.wal_bytes.min(WAL_BYTES_MIN) * FREE_SPACE_PARTS;
            warn!(
                target: target::STORAGE,
                "{} has no room for a write-ahead log, which needs {} MiB of free space; each \
                 partition is fsynced separately, which is slower",
                cx.setup.log_dirs[dir].path.display(),
                needed_bytes >> 20
            );
        }
    }

    pub(super) fn on_completion(
        &mut self,
        cx: &mut Context,
        partitions: &mut Partitions,
        token: Token,
        completion: Completion<MessageBatch>,
    ) {
        let dir = token.seq as usize;
        let Some(OwnedWal { wal, idle_at, .. }) = self.by_dir.get_mut(&dir) else { return };

        let was_syncing = wal.is_syncing();
        // The group's fsync follows this completion, and the logs write while it runs.
        if wal.is_writing_group() {
            for id in self.to_follow.drain(..) {
                if let Some(partition) = partitions.touch_id(id) {
                    partition.log.flush_held_soon(cx.now);
                }
            }
        }

        if let Err(error) = wal.on_completion(cx.now.mono, completion, &mut cx.ops) {
            self.retry_at.insert(dir, cx.now.mono.plus_ms(RETRY_MS));
            warn!(
                target: target::STORAGE,
                "{}: the write-ahead log failed: {error}; each partition is fsynced separately, \
                 which is slower",
                wal.path().display()
            );
        } else if was_syncing {
            cx.counters.stage(Stage::Sync).observe(cx.now.mono.since(*idle_at));
        }

        if wal.is_removed() {
            take_responses(cx, dir, wal, self.sharing.as_deref_mut(), &mut self.responses);
            self.by_dir.remove(&dir);
            if self.outgrown.remove(&dir) {
                self.maybe_create(cx, dir);
            }
        }
    }

    /// Starts the next groups and delivers the results. Returns whether a log was touched.
    fn advance(
        &mut self,
        cx: &mut Context,
        network: &Network,
        partitions: &mut Partitions,
    ) -> bool {
        let has_replies = cx.is_serving() && network.has_unsent_replies();
        let mut has_touched = false;
        self.deadline = None;
        for (&dir, OwnedWal { wal, idle_at, stragglers }) in &mut self.by_dir {
            // The WAL can reuse the space of a log's entries once the log has synced them itself.
            // The closure returns whether that has happened or the log is gone.
            wal.request_log_syncs(|id, end| {
                let remote = self.sharing.as_mut().and_then(|sharing| {
                    sharing.remote_logs.poll_sync(cx, LogInDir { dir, id }, end)
                });
                remote.unwrap_or_else(|| {
                    let sync = poll_log_sync(partitions, id, end);
                    has_touched |= sync == LogSync::Requested;
                    sync == LogSync::Done
                })
            });

            take_responses(cx, dir, wal, self.sharing.as_deref_mut(), &mut self.responses);
            if wal.is_busy() {
                continue;
            }

            *idle_at = cx.now.mono;
            let check_at = stragglers.poll(cx.now.mono);
            // Pending results are delivered first: their logs and clients may add to the group.
            if self.responses.is_empty() && cx.responses.is_empty() && check_at.is_none() {
                wal.end_turn(cx.now.mono, &mut cx.ops);
                cx.counters.wal_groups_lingered.add(u64::from(wal.is_writing_lingered()));
                // Responses wait one turn, so that the group's fsync runs while they are sent.
                if has_replies && wal.is_writing_group() && self.replies == Replies::Send {
                    self.replies = Replies::Wait;
                }
            }
            self.deadline = earliest([self.deadline, check_at.or_else(|| wal.next_deadline())]);
        }

        has_touched |= !self.responses.is_empty();
        self.has_committed |= has_touched;

        for (id, response) in self.responses.drain(..) {
            if let Some(partition) = deliver(cx, partitions, id, response)
                && let Some(owned) = self.by_dir.get(&partition.log_dir)
            {
                partition.log.set_wal_log_count(owned.wal.log_count());
            }
        }
        has_touched
    }

    /// Continues to write the `partition.metadata` of new logs.
    #[cold]
    fn store_topic_ids(&mut self, cx: &mut Context, partitions: &mut Partitions) {
        let now = cx.now.mono;
        // `store_topic_id` starts the write if needed, and returns whether it has finished.
        let mut is_stored = |id: &mut PartitionId| {
            partitions
                .get_mut(*id)
                .is_none_or(|partition| partition.log.store_topic_id(&mut cx.ops))
        };

        self.identify_at.take_if(|time| *time <= now || self.are_ids_awaited);
        while self.identify_at.is_none() && !self.unidentified.is_empty() {
            let since = *self.identifying_since.get_or_insert(now);
            if self.unidentified.pop_if(&mut is_stored).is_none() {
                break;
            }

            self.identifying_since = None;
            if std::mem::take(&mut self.has_committed) && !self.are_ids_awaited {
                let pause_ns = now.since(since) * IDENTIFY_PAUSE_FACTOR;
                self.identify_at = Some(Mono(now.0 + pause_ns.min(IDENTIFY_PAUSE_NS_MAX)));
            }
        }

        self.are_ids_awaited &= !self.unidentified.is_empty();
        self.deadline = earliest([self.deadline, self.identify_at]);
    }

    /// Returns true once the files of all new logs exist, or the wait for them has timed out.
    fn poll_new_logs(
        &mut self,
        now: Mono,
        partitions: &Partitions,
        deadlines: &mut Deadlines<Timer>,
    ) -> bool {
        while let Some(id) = self.new_logs.last()
            && partitions.get(*id).is_none_or(|partition| self.has_files(partition))
        {
            self.new_logs.pop();
        }

        let until = self.new_logs_deadline.unwrap_or(now.plus_ms(NEW_LOGS_MS_MAX));
        if !self.new_logs.is_empty() && now < until {
            deadlines.reset(&mut self.new_logs_deadline, Some(until), Timer::NewLogs);
            return false;
        }

        deadlines.reset(&mut self.new_logs_deadline, None, Timer::NewLogs);
        self.new_logs.clear();
        true
    }

    /// Whether a new log and its WAL have been created.
    fn has_files(&self, partition: &Partition) -> bool {
        let dir = partition.log_dir;
        let is_pending = is_wal_pending(&self.by_dir, &self.grown, &self.outgrown, dir)
            || self.sharing.as_ref().is_some_and(|sharing| sharing.remote_wals.is_preparing(dir));
        !partition.log.is_being_created() && !is_pending
    }

    /// Prepares a new log's files in advance, so that its first record does not wait for them.
    ///
    /// On a standalone node, the request that created the log waits instead. In a cluster it does
    /// not, because the next metadata change may be an election, which must not be delayed.
    pub(super) fn prepare_for_syncs(&mut self, cx: &Context, partition: &mut Partition) {
        if !partition.log.wants_wal() {
            return;
        }

        let id = partition.id;
        self.track_log(partition);
        if owner_of_wal(cx, partition.log_dir) == cx.id {
            self.grown.insert(partition.log_dir);
        } else if let Some(sharing) = &mut self.sharing {
            sharing.remote_wals.recount(partition.log_dir, true);
        }

        if cx.is_serving() && !cx.has_peers {
            self.new_logs.push(id);
            // Further logs write `partition.metadata` in the background, as each takes two fsyncs.
            if self.new_logs.len() > IDENTIFIED_AT_ONCE {
                partition.log.defer_topic_id();
                self.unidentified.push(id);
            }
        }
    }
}

impl Replicas {
    /// Submits pending group commits and delivers WAL results to the logs. Returns true if it must
    /// be called again after the logs have ended their turns.
    #[inline(always)]
    #[expect(clippy::inline_always, reason = "a call costs more than these checks, in every turn")]
    pub(super) fn end_wal_turns(&mut self, cx: &mut Context, network: &Network) -> bool {
        let wals = &mut self.wals;
        if !wals.grown.is_empty() && !wals.is_creation_suspended {
            wals.resize(cx);
        }

        // A fan-out that this shard releases must not keep its own groups waiting.
        let mut has_touched =
            wals.sharing.is_some() && wals.end_shared_turn(cx, &mut self.partitions);

        // Most shards have no write-ahead log. A deadline or a response may outlive the last one.
        let is_unused =
            wals.by_dir.is_empty() && wals.deadline.is_none() && wals.responses.is_empty();
        has_touched |= !is_unused && wals.advance(cx, network, &mut self.partitions);

        if wals.new_logs_deadline.is_some() {
            self.maybe_report_applied(cx);
        }
        if self.has_unidentified_logs() && self.wals.new_logs.is_empty() {
            self.wals.store_topic_ids(cx, &mut self.partitions);
        }
        has_touched
    }

    /// Has the remaining `partition.metadata` files written without pauses.
    pub(crate) const fn hurry_topic_ids(&mut self) {
        self.wals.are_ids_awaited = self.has_unidentified_logs();
    }

    /// Whether the directory of some new log does not name its topic's id yet.
    pub(crate) const fn has_unidentified_logs(&self) -> bool {
        !self.wals.unidentified.is_empty()
    }

    /// Closes the shard's WALs after its logs have closed. Once no I/O is in flight, it returns the
    /// log directories whose WAL must be kept because a log could not fsync its contents.
    pub(crate) fn close_wals(&mut self, cx: &mut Context, network: &Network) -> Option<Vec<usize>> {
        if let Some(sharing) = &mut self.wals.sharing {
            sharing.remote_wals.report_close(cx, &self.partitions);
            // The logs of other shards need the WALs until they have closed too.
            if !self.wals.by_dir.is_empty() && !sharing.remote_logs.are_closed(cx) {
                return None;
            }
        }

        self.wals.by_dir.values_mut().for_each(OwnedWal::close);
        self.end_wal_turns(cx, network);
        // That call postpones a WAL's I/O if it has delivered results, and no turn may follow.
        for owned in self.wals.by_dir.values_mut() {
            owned.wal.end_turn(cx.now.mono, &mut cx.ops);
        }

        let is_busy = self.wals.by_dir.values().any(|owned| owned.wal.is_busy());
        if is_busy { None } else { Some(self.wals.by_dir.keys().copied().collect()) }
    }

    /// Reports to shard 0 that the latest image is applied, once the files of its new logs exist.
    pub(crate) fn maybe_report_applied(&mut self, cx: &mut Context) {
        if self.image_changes.is_empty()
            && self.wals.poll_new_logs(cx.now.mono, &self.partitions, &mut self.deadlines)
        {
            cx.send(ShardId(0), ReplicaNotice::Applied);
        }
    }
}
