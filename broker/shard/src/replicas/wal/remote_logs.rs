//! What the owner of a write-ahead log (WAL) knows about the logs of other shards that use it.

use std::collections::{BTreeMap, BTreeSet};

use millrace_engine::Offset;
use millrace_engine::wal::WalResponse;
use millrace_io::ShardId;

use crate::context::{Context, PartitionId};
use crate::replicas::wal::messages::{FromOwner, LogInDir};
use crate::replicas::wal::owner_of_wal;

/// The other shards' use of this shard's WALs.
#[derive(Debug, Default)]
pub(super) struct RemoteLogs {
    /// The logs that may have entries or pending results. The table of owners cannot replace this,
    /// because the shards apply an image at different times.
    logs: BTreeMap<LogInDir, RemoteLog>,
    /// The number of logs that use a WAL, by log directory and shard.
    counts: BTreeMap<(usize, ShardId), usize>,
    /// The shards that wait for the WAL of a log directory to be created.
    preparing: BTreeSet<(usize, ShardId)>,
    /// The shards that have closed their logs.
    closed: BTreeSet<ShardId>,
    /// Their logs that could not sync their entries.
    unsynced: BTreeSet<LogInDir>,
}

#[derive(Debug)]
struct RemoteLog {
    shard: ShardId,
    state: LogState,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum LogState {
    Writing,
    /// The log was requested to sync up to this offset.
    Syncing(Offset),
    Synced(Offset),
    /// The log's entries are being invalidated, after which it is forgotten.
    Voiding,
}

impl RemoteLogs {
    /// Checks that all entries are those of other shards, for the WALs of this one.
    pub(super) fn check_invariants(&self, cx: &Context) {
        let users = self.logs.iter().map(|(log, remote)| (log.dir, remote.shard));
        for (dir, shard) in users.chain(self.counts.keys().copied()) {
            debug_assert!(owner_of_wal(cx, dir) == cx.id && shard != cx.id, "{dir} of {shard:?}");
        }

        debug_assert!(self.preparing.iter().all(|user| self.counts.contains_key(user)));
        debug_assert!(!self.closed.contains(&cx.id));
        debug_assert!(self.unsynced.is_empty() || !self.closed.is_empty());
    }

    pub(super) fn on_append(&mut self, shard: ShardId, log: LogInDir) {
        let remote = self.logs.entry(log).or_insert(RemoteLog { shard, state: LogState::Writing });
        if remote.state == LogState::Voiding {
            *remote = RemoteLog { shard, state: LogState::Writing };
        }
    }

    pub(super) fn on_void(&mut self, shard: ShardId, log: LogInDir) {
        self.logs.insert(log, RemoteLog { shard, state: LogState::Voiding });
    }

    pub(super) fn on_synced(&mut self, log: LogInDir, end: Offset) {
        // A request for a later offset may have replaced this one.
        if let Some(remote) = self.logs.get_mut(&log)
            && remote.state == LogState::Syncing(end)
        {
            remote.state = LogState::Synced(end);
        }
    }

    pub(super) fn on_log_count(&mut self, shard: ShardId, dir: usize, logs: usize, has_new: bool) {
        self.counts.insert((dir, shard), logs);
        if has_new {
            self.preparing.insert((dir, shard));
        }
    }

    pub(super) fn on_closed(&mut self, shard: ShardId, unsynced: Vec<LogInDir>) {
        self.closed.insert(shard);
        self.unsynced.extend(unsynced);
    }

    /// Returns the number of the other shards' logs that use a log directory's WAL.
    pub(super) fn count(&self, dir: usize) -> usize {
        let shards = self.counts.range((dir, ShardId(0))..(dir + 1, ShardId(0)));
        shards.map(|(_, logs)| logs).sum()
    }

    /// Whether all other shards have closed their logs.
    pub(super) fn are_closed(&self, cx: &Context) -> bool {
        self.closed.len() + 1 == usize::from(cx.setup.shards)
    }

    /// Returns whether a log has synced up to `end`, and requests that if not. Returns `None` for
    /// a log of this shard.
    pub(super) fn poll_sync(
        &mut self,
        cx: &mut Context,
        log: LogInDir,
        end: Offset,
    ) -> Option<bool> {
        let remote = self.logs.get_mut(&log)?;
        if self.closed.contains(&remote.shard) {
            return Some(!self.unsynced.contains(&log));
        }

        let has_synced = remote.state == LogState::Synced(end);
        if has_synced {
            remote.state = LogState::Writing;
        } else if remote.state != LogState::Syncing(end) {
            remote.state = LogState::Syncing(end);
            FromOwner::Sync(log, end).send(cx, remote.shard);
        }
        Some(has_synced)
    }

    /// Sends a result to the shard of its log. Returns false for a log of this shard.
    pub(super) fn forward(
        &mut self,
        cx: &mut Context,
        dir: usize,
        (id, response): (PartitionId, WalResponse),
        log_count: usize,
    ) -> bool {
        let log = LogInDir { dir, id };
        let Some(remote) = self.logs.get(&log) else { return false };
        FromOwner::Response { log, response, log_count }.send(cx, remote.shard);

        if matches!(response, WalResponse::Voided(_)) && remote.state == LogState::Voiding {
            self.logs.remove(&log);
        }
        true
    }

    /// Notifies the shards that wait for a WAL which `is_pending` no longer names.
    pub(super) fn report_prepared(&mut self, cx: &mut Context, is_pending: impl Fn(usize) -> bool) {
        self.preparing.retain(|&(dir, shard)| {
            let keeps_waiting = is_pending(dir);
            if !keeps_waiting {
                FromOwner::Prepared(dir).send(cx, shard);
            }
            keeps_waiting
        });
    }
}
