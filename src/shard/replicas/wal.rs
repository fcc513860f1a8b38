//! Connects the shard's logs to its write-ahead logs (WALs). The shard has one WAL for each log
//! directory in which it has `group-commit` logs, and creates it on first use.
//!
//! The WAL itself is in `engine/src/wal.rs`, and `lifecycle/replay.rs` scans it at startup.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use millrace_engine::Offset;
use millrace_engine::crc::crc32c;
use millrace_engine::wal::format::SegmentPosition;
use millrace_engine::wal::{Wal, WalResponse, WalSpec};
use millrace_io::deadlines::{Deadlines, earliest};
use millrace_io::{Completion, Mono, ShardId, Token};
use tracing::warn;

use crate::logging::target;
use crate::metrics::counters::Stage;
use crate::shard::context::{Context, MessageBatch, PartitionId, TokenOwner};
use crate::shard::network::Network;
use crate::shard::replicas::partitions::{Partition, Partitions};
use crate::shard::replicas::{ReplicaNotice, Replicas, Timer};

/// The delay before a failed WAL is replaced.
const RETRY_MS: u64 = 60_000;
/// The WALs of all shards together use at most one over this number of a disk's free space.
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
/// The pause between two of the others while clients write, whose fsyncs would wait for theirs.
const IDENTIFY_PAUSE_MS: u64 = 20;

/// The write-ahead logs of one shard.
#[derive(Debug, Default)]
pub(super) struct Wals {
    /// The logs that use a WAL, by log directory.
    users: BTreeMap<usize, BTreeSet<PartitionId>>,
    /// The WAL of each log directory, and when it was last idle.
    by_dir: BTreeMap<usize, (Wal, Mono)>,
    /// Whether the previous process's WALs may still exist. They are removed before new ones are
    /// created, so that crashes do not accumulate them.
    is_creation_suspended: bool,
    /// The earliest time at which a log directory's failed WAL is replaced.
    retry_at: BTreeMap<usize, Mono>,
    /// The log directories that have gained logs, so that their WAL may be missing or too small.
    grown: BTreeSet<usize>,
    /// The log directories whose WAL is closing so that a larger one can replace it.
    outgrown: BTreeSet<usize>,
    /// The results that have not been delivered to their logs yet.
    responses: Vec<(PartitionId, WalResponse)>,
    replies: Replies,
    /// When the first lingering group commit must be written.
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
    /// Whether a group was committed since the previous one.
    has_committed: bool,
    /// Whether a metadata change waits for them, so that they do not pause.
    are_ids_awaited: bool,
}

/// The batches that a log passes to the WAL.
#[derive(Clone, Copy, Debug)]
pub(super) enum Batches<'a> {
    /// The chunks of a write that the log has already issued.
    Written(&'a [Bytes]),
    /// A range of the batches that the log still buffers.
    Held { length: usize },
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

impl Wals {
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
    }

    /// Stops counting a log towards the size of a WAL.
    pub(super) fn forget_log(&mut self, id: PartitionId) {
        for logs in self.users.values_mut() {
            logs.remove(&id);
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
        batches: Batches<'_>,
    ) {
        let dir = partition.log_dir;
        self.maybe_create(cx, dir);
        let now = cx.now.mono;
        let log = partition.id;
        let Some((wal, _)) = self.by_dir.get_mut(&dir) else {
            return self.responses.push((log, WalResponse::Refused(end)));
        };

        // The WAL reports a refused append in its responses, like any other result.
        match batches {
            Batches::Written(chunks) => _ = wal.append(now, log, target, end, chunks),
            Batches::Held { length } => {
                if wal.append(now, log, target, end, &[partition.log.held_at(target, length)]) {
                    cx.counters.wal_writes_held.add(1);
                    if partition.log.is_held_flush_due() {
                        // The log writes its buffered batches during the next group's fsync.
                        self.to_follow.push(partition.id);
                    }
                }
            }
        }
    }

    /// Invalidates a log's entries in the WAL, because the log has rolled back those writes.
    pub(super) fn void(&mut self, partition: &Partition) {
        match self.by_dir.get_mut(&partition.log_dir) {
            Some((wal, _)) => wal.void(partition.id),
            None => self.responses.push((partition.id, WalResponse::Voided(Ok(())))),
        }
    }

    /// Returns the target size of a log directory's WAL, or `None` if the disk is too full.
    fn wal_bytes(&self, cx: &Context, dir: usize) -> Option<u64> {
        let space = cx.disk_space.get(dir).copied().flatten();
        let parts = u64::from(cx.setup.shards) * FREE_SPACE_PARTS;
        let share = space.map_or(u64::MAX, |space| space.bytes_usable / parts);
        let bytes_min = cx.setup.storage.wal_bytes.min(WAL_BYTES_MIN);
        if share < bytes_min {
            return None;
        }

        // Both sizes are powers of two, so that a WAL is rarely replaced.
        let logs = self.users.get(&dir).map_or(0, BTreeSet::len);
        let wanted = (logs as u64 * LOG_BYTES).next_power_of_two();
        let available = 1 << share.max(1).ilog2();
        Some(wanted.min(available).clamp(bytes_min, cx.setup.storage.wal_bytes))
    }

    /// Creates missing WALs, and closes those that are too small so that they are replaced.
    fn resize(&mut self, cx: &mut Context) {
        for dir in std::mem::take(&mut self.grown) {
            self.maybe_create(cx, dir);
            let wanted = self.wal_bytes(cx, dir).unwrap_or(0);
            if let Some((wal, _)) = self.by_dir.get_mut(&dir)
                && wal.bytes() < wanted
            {
                wal.close();
                self.outgrown.insert(dir);
            }
        }
    }

    /// Creates a log directory's WAL if it has none, is online and has enough free space.
    fn maybe_create(&mut self, cx: &mut Context, dir: usize) {
        let is_due = !self.by_dir.contains_key(&dir)
            && cx.is_serving()
            && !self.is_creation_suspended
            && cx.directory_ids[dir].is_some()
            && self.retry_at.get(&dir).is_none_or(|retry_at| *retry_at <= cx.now.mono);
        if !is_due {
            return;
        }
        let Some(bytes) = self.wal_bytes(cx, dir) else { return };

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
        self.by_dir.insert(dir, (Wal::create(spec, &mut cx.ops), cx.now.mono));
    }

    pub(super) fn on_completion(
        &mut self,
        cx: &mut Context,
        partitions: &mut Partitions,
        token: Token,
        completion: Completion<MessageBatch>,
    ) {
        let dir = token.seq as usize;
        let Some((wal, idle_at)) = self.by_dir.get_mut(&dir) else { return };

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
            wal.take_responses(&mut self.responses);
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
        for (wal, idle_at) in self.by_dir.values_mut() {
            // The WAL can reuse the space of a log's entries once the log has synced them itself.
            // The closure returns whether that has happened or the log is gone.
            wal.request_log_syncs(|id, end| {
                let unsynced =
                    partitions.get_mut(id).filter(|partition| !partition.log.has_synced(end));
                let Some(partition) = unsynced else { return true };
                if partition.log.request_sync(end) {
                    partitions.touch_id(id);
                    has_touched = true;
                }
                false
            });

            if !wal.is_busy() {
                *idle_at = cx.now.mono;
            }
            wal.take_responses(&mut self.responses);
            // Pending results are delivered first: their logs and clients may add to the group.
            if self.responses.is_empty() && cx.responses.is_empty() && !wal.is_busy() {
                wal.end_turn(cx.now.mono, &mut cx.ops);
                cx.counters.wal_groups_lingered.add(u64::from(wal.is_writing_lingered()));
                // Responses wait one turn, so that the group's fsync runs while they are sent.
                if has_replies && wal.is_writing_group() && self.replies == Replies::Send {
                    self.replies = Replies::Wait;
                }
            }
        }

        self.deadline = self.by_dir.values().filter_map(|(wal, _)| wal.next_deadline()).min();
        has_touched |= !self.responses.is_empty();
        self.has_committed |= has_touched;

        for (id, response) in self.responses.drain(..) {
            match response {
                WalResponse::Safe(_) => cx.counters.wal_writes.add(1),
                WalResponse::Refused(_) => cx.counters.wal_writes_refused.add(1),
                WalResponse::Voided(_) => {}
            }
            if let Some(partition) = partitions.touch_id(id) {
                if let Some((wal, _)) = self.by_dir.get(&partition.log_dir) {
                    partition.log.set_wal_log_count(wal.log_count());
                }
                partition.log.on_wal(cx.now, response);
                partitions.mark_offsets_changed();
            }
        }
        has_touched
    }

    /// Continues to write the `partition.metadata` of new logs.
    fn store_topic_ids(&mut self, cx: &mut Context, partitions: &mut Partitions) {
        let now = cx.now.mono;
        // `store_topic_id` starts the write if needed, and returns whether it has finished.
        let mut is_stored = |id: &mut PartitionId| {
            partitions
                .get_mut(*id)
                .is_none_or(|partition| partition.log.store_topic_id(&mut cx.ops))
        };

        self.identify_at.take_if(|time| *time <= now || self.are_ids_awaited);
        while self.identify_at.is_none() && self.unidentified.pop_if(&mut is_stored).is_some() {
            // The writes pause while clients append, whose fsyncs would have to wait for them.
            let pauses = std::mem::take(&mut self.has_committed) && !self.are_ids_awaited;
            if pauses {
                self.identify_at = Some(now.plus_ms(IDENTIFY_PAUSE_MS));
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
        let is_wal_pending = self.grown.contains(&dir)
            || self.outgrown.contains(&dir)
            || self.by_dir.get(&dir).is_some_and(|(wal, _)| wal.is_creating());
        !partition.log.is_being_created() && !is_wal_pending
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
        self.grown.insert(partition.log_dir);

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
    pub(super) fn end_wal_turns(&mut self, cx: &mut Context, network: &Network) -> bool {
        let wals = &mut self.wals;
        if !wals.grown.is_empty() && !wals.is_creation_suspended {
            wals.resize(cx);
        }

        // Most shards have no write-ahead log. A deadline or a response may outlive the last one.
        let is_unused =
            wals.by_dir.is_empty() && wals.deadline.is_none() && wals.responses.is_empty();
        let has_touched = !is_unused && wals.advance(cx, network, &mut self.partitions);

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

    /// Closes the WALs after the logs have closed. Once no I/O is in flight, it returns the log
    /// directories whose WAL must be kept because a log could not fsync its contents.
    pub(crate) fn close_wals(&mut self, cx: &mut Context, network: &Network) -> Option<Vec<usize>> {
        self.wals.by_dir.values_mut().for_each(|(wal, _)| wal.close());
        self.end_wal_turns(cx, network);
        // That call postpones a WAL's I/O if it has delivered results, and no turn may follow.
        self.wals.by_dir.values_mut().for_each(|(wal, _)| wal.end_turn(cx.now.mono, &mut cx.ops));

        let is_busy = self.wals.by_dir.values().any(|(wal, _)| wal.is_busy());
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
