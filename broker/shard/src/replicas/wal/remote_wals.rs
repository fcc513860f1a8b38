//! A shard's use of the write-ahead logs (WALs) that other shards own.

use std::collections::{BTreeMap, BTreeSet};

use millrace_collections::CollectTree as _;
use millrace_engine::Offset;
use millrace_io::ShardId;

use crate::context::{Context, PartitionId};
use crate::replicas::partitions::Partitions;
use crate::replicas::wal::messages::{FromOwner, LogInDir, ToOwner};
use crate::replicas::wal::{LogSync, deliver, owner_of_wal, poll_log_sync};

/// The state of this shard's logs whose WAL belongs to another shard.
#[derive(Debug, Default)]
pub(super) struct RemoteWals {
    /// The number of each log's voids that the owner has not received. Until it has, its messages
    /// concern the earlier entries, and a new log of the same partition must not get them.
    voids_in_transit: BTreeMap<LogInDir, u32>,
    /// The offsets up to which the owners have requested logs to sync.
    syncing: BTreeMap<LogInDir, Offset>,
    /// The log directories whose number of logs must be reported, and whether a log is new.
    recounted: BTreeMap<usize, bool>,
    /// The log directories whose WAL is being created for new logs.
    preparing: BTreeSet<usize>,
    has_reported_close: bool,
}

impl RemoteWals {
    /// Checks that all entries concern other shards' WALs, and that no voided log is being synced.
    pub(super) fn check_invariants(&self, cx: &Context) {
        let logs = self.voids_in_transit.keys().chain(self.syncing.keys());
        for dir in logs.map(|log| &log.dir).chain(&self.preparing) {
            debug_assert_ne!(owner_of_wal(cx, *dir), cx.id);
        }

        for (log, voids) in &self.voids_in_transit {
            debug_assert!(*voids > 0 && !self.syncing.contains_key(log), "{log:?}");
        }
    }

    pub(super) fn void(&mut self, cx: &mut Context, log: LogInDir) {
        *self.voids_in_transit.entry(log).or_default() += 1;
        self.syncing.remove(&log);
        ToOwner::Void(log).send(cx, owner_of_wal(cx, log.dir));
    }

    /// Records that the number of logs which use a log directory's WAL may have changed.
    pub(super) fn recount(&mut self, dir: usize, has_new: bool) {
        *self.recounted.entry(dir).or_default() |= has_new;
    }

    /// Whether new logs wait for another shard to create a log directory's WAL.
    pub(super) fn is_preparing(&self, dir: usize) -> bool {
        self.preparing.contains(&dir) || self.recounted.get(&dir) == Some(&true)
    }

    pub(super) fn on_message(
        &mut self,
        cx: &Context,
        partitions: &mut Partitions,
        message: &FromOwner,
    ) {
        match *message {
            FromOwner::Response { log, .. } | FromOwner::Sync(log, _)
                if self.voids_in_transit.contains_key(&log) => {}
            FromOwner::Response { log, response, log_count } => {
                // The result of a deleted log's void is not for its successor on another disk.
                if partitions.get(log.id).is_some_and(|partition| partition.log_dir == log.dir)
                    && let Some(partition) = deliver(cx, partitions, log.id, response)
                {
                    partition.log.set_wal_log_count(log_count);
                    // The disk is idle after a group, and the log's producers have yet to send more.
                    if partition.log.is_held_flush_due() {
                        partition.log.flush_held_soon(cx.now);
                    }
                }
            }
            FromOwner::Sync(log, end) => _ = self.syncing.insert(log, end),
            FromOwner::VoidReceived(log) => {
                if let Some(voids) = self.voids_in_transit.remove(&log).filter(|voids| *voids > 1) {
                    self.voids_in_transit.insert(log, voids - 1);
                }
            }
            FromOwner::Prepared(dir) => _ = self.preparing.remove(&dir),
        }
    }

    /// Reports the numbers of logs that have changed.
    pub(super) fn report_counts(
        &mut self,
        cx: &mut Context,
        users: &BTreeMap<usize, BTreeSet<PartitionId>>,
    ) {
        while let Some((dir, has_new)) = self.recounted.pop_first() {
            let owner = owner_of_wal(cx, dir);
            if owner == cx.id {
                continue;
            }

            if has_new {
                self.preparing.insert(dir);
            }
            let logs = users.get(&dir).map_or(0, BTreeSet::len);
            ToOwner::LogCount { dir, logs, has_new }.send(cx, owner);
        }
    }

    /// Starts the requested syncs, and reports the finished ones. Returns whether a log was touched.
    pub(super) fn advance_syncs(&mut self, cx: &mut Context, partitions: &mut Partitions) -> bool {
        let mut has_touched = false;
        self.syncing.retain(|&log, &mut end| {
            let sync = poll_log_sync(partitions, log.id, end);
            has_touched |= sync == LogSync::Requested;
            if sync == LogSync::Done {
                ToOwner::Synced(log, end).send(cx, owner_of_wal(cx, log.dir));
            }
            sync != LogSync::Done
        });
        has_touched
    }

    /// Reports to every other owner, once, that this shard's logs are closed.
    pub(super) fn report_close(&mut self, cx: &mut Context, partitions: &Partitions) {
        if std::mem::replace(&mut self.has_reported_close, true) {
            return;
        }

        let unsynced: Vec<LogInDir> = partitions
            .iter()
            .filter(|partition| !partition.log.has_synced(Offset(i64::MAX)))
            .map(|partition| LogInDir { dir: partition.log_dir, id: partition.id })
            .collect();
        let dirs = 0..cx.setup.log_dirs.len();
        let mut owners: BTreeSet<ShardId> = dirs.map(|dir| owner_of_wal(cx, dir)).collect_tree();
        owners.remove(&cx.id);

        for owner in owners {
            ToOwner::Closed { unsynced: unsynced.clone() }.send(cx, owner);
        }
    }
}
