//! Lets the shards of a node share the write-ahead log (WAL) of each log directory.
//!
//! ```text
//! connection's shard        log's shard                 WAL's shard
//! append, with fan-out ───▶ write to the segment
//!                           Append, with fan-out ─────▶ wait for the rest of the fan-out
//!                                                       write and fsync the group
//! respond ◀──────────────── acknowledge ◀────────────── Response
//!                           fsync the segment ◀──────── Sync, when a half is full
//!                           Synced ───────────────────▶ reuse the half
//! ```

use std::collections::{BTreeMap, BTreeSet};

use millrace_engine::Durability;
use millrace_engine::wal::WalResponse;
use millrace_io::ShardId;

use crate::context::{Context, FanOut, PartitionId, TopicInfo};
use crate::replicas::Replicas;
use crate::replicas::partitions::Partitions;
use crate::replicas::wal::messages::{Entry, FromOwner, LogInDir, ToOwner};
use crate::replicas::wal::remote_logs::RemoteLogs;
use crate::replicas::wal::remote_wals::RemoteWals;
use crate::replicas::wal::{Wals, is_wal_pending, owner_of_wal};

/// The state that only a node with several shards needs.
#[derive(Debug, Default)]
pub(super) struct Sharing {
    pub(super) remote_logs: RemoteLogs,
    pub(super) remote_wals: RemoteWals,
    /// The fan-out to which the appends that this turn has queued belong.
    current_fan_out: Option<FanOut>,
    /// The fan-outs of the logs that have not passed those appends to a WAL yet.
    pub(super) fan_outs: BTreeMap<PartitionId, FanOut>,
}

impl Sharing {
    /// Gives the turn's fan-out to the logs that are about to write.
    #[inline]
    pub(super) fn assign_fan_out(&mut self, partitions: &Partitions) {
        let Some(fan_out) = self.current_fan_out.take() else { return };
        for partition in partitions.touched() {
            if partition.log.has_appends_for_wal() {
                self.fan_outs.insert(partition.id, fan_out.clone());
            }
        }
    }
}

impl Wals {
    /// Checks that each WAL has one owner, and that the shard's view of the others is consistent.
    pub(in crate::replicas) fn check_invariants(&self, cx: &Context) {
        debug_assert!(self.by_dir.keys().all(|dir| owner_of_wal(cx, *dir) == cx.id));
        debug_assert!(self.outgrown.iter().all(|dir| self.by_dir.contains_key(dir)));

        let logs: Vec<_> = self.users.values().flatten().collect();
        debug_assert_eq!(BTreeSet::from_iter(&logs).len(), logs.len(), "a log uses one WAL");

        if let Some(sharing) = &self.sharing {
            sharing.remote_logs.check_invariants(cx);
            sharing.remote_wals.check_invariants(cx);
        }
    }

    /// Exchanges the turn's messages with the other shards. Returns whether a log was touched.
    pub(super) fn end_shared_turn(
        &mut self,
        cx: &mut Context,
        partitions: &mut Partitions,
    ) -> bool {
        let Self { sharing: Some(sharing), users, by_dir, grown, outgrown, .. } = self else {
            return false;
        };

        sharing.remote_wals.report_counts(cx, users);
        sharing.remote_logs.report_prepared(cx, |dir| is_wal_pending(by_dir, grown, outgrown, dir));

        // A write that has failed or was too large never reaches a WAL.
        sharing.fan_outs.retain(|id, _| {
            partitions.get(*id).is_some_and(|partition| partition.log.has_appends_for_wal())
        });
        sharing.remote_wals.advance_syncs(cx, partitions)
    }

    /// Handles a message from a shard whose logs use a WAL of this one.
    fn on_user_message(&mut self, cx: &mut Context, from: ShardId, message: ToOwner) {
        if let ToOwner::Append(entry) = &message
            && !self.by_dir.contains_key(&entry.log.dir)
        {
            self.maybe_create(cx, entry.log.dir);
        }
        let Some(sharing) = &mut self.sharing else {
            debug_assert!(false, "a node with one shard has no other shards");
            return;
        };
        let remote_logs = &mut sharing.remote_logs;

        match message {
            ToOwner::Append(Entry { log, target, end, chunks, is_held, fan_out }) => {
                remote_logs.on_append(from, log);
                let Some(owned) = self.by_dir.get_mut(&log.dir) else {
                    remote_logs.forward(cx, log.dir, (log.id, WalResponse::Refused(end)), 0);
                    return;
                };
                if owned.append(cx.now.mono, log.id, target, end, &chunks, fan_out) && is_held {
                    cx.counters.wal_writes_held.add(1);
                }
            }
            ToOwner::Void(log @ LogInDir { dir, id }) => {
                remote_logs.on_void(from, log);
                FromOwner::VoidReceived(log).send(cx, from);
                match self.by_dir.get_mut(&dir) {
                    Some(owned) => owned.void(id),
                    None => _ = remote_logs.forward(cx, dir, (id, WalResponse::Voided(Ok(()))), 0),
                }
            }
            ToOwner::Synced(log, end) => remote_logs.on_synced(log, end),
            ToOwner::LogCount { dir, logs, has_new } => {
                remote_logs.on_log_count(from, dir, logs, has_new);
                if has_new || self.by_dir.contains_key(&dir) {
                    self.grown.insert(dir);
                }
            }
            ToOwner::Closed { unsynced } => remote_logs.on_closed(from, unsynced),
        }
    }
}

/// Whether an `acks=all` append to a partition of this topic waits for a group commit.
fn uses_group_commit(info: &TopicInfo, index: i32) -> bool {
    let is_alone = || info.topic.partition(index).is_some_and(|partition| partition.isr.len() == 1);
    info.log_config.contract() == Durability::GroupCommit
        || (info.log_config.syncs_only_copy && is_alone())
}

impl Replicas {
    /// Adds an append for another shard to the turn's fan-out, if it will reach a WAL.
    pub(in crate::replicas) fn join_fan_out(&mut self, cx: &mut Context, id: PartitionId) {
        if let Some(sharing) = &mut self.wals.sharing
            && let Some(info) = cx.topics.by_id(&cx.setup, &cx.image, id.topic)
            && uses_group_commit(&info, id.index)
        {
            sharing.current_fan_out = Some(cx.outbox.fan_out());
        }
    }

    /// Records the fan-out to which the appends of a message batch belong.
    pub(crate) fn on_fan_out(&mut self, fan_out: FanOut) {
        if let Some(sharing) = &mut self.wals.sharing {
            sharing.current_fan_out.get_or_insert(fan_out);
        }
    }

    pub(in crate::replicas) fn on_wal_user_message(
        &mut self,
        cx: &mut Context,
        from: ShardId,
        message: ToOwner,
    ) {
        self.wals.on_user_message(cx, from, message);
    }

    pub(in crate::replicas) fn on_wal_owner_message(&mut self, cx: &Context, message: &FromOwner) {
        self.wals.has_committed |= matches!(message, FromOwner::Response { .. });
        if let Some(sharing) = &mut self.wals.sharing {
            sharing.remote_wals.on_message(cx, &mut self.partitions, message);
        }
    }
}
