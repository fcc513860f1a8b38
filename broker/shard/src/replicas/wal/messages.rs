//! The messages between a shard with logs and the shard that owns their write-ahead log (WAL).
//! Those from one shard to another arrive in order.

use bytes::Bytes;
use millrace_engine::Offset;
use millrace_engine::wal::WalResponse;
use millrace_engine::wal::format::SegmentPosition;
use millrace_io::ShardId;

use crate::context::{Context, FanOut, PartitionId};
use crate::replicas::ReplicaMessage;

/// A log in one log directory. A partition that moves has another WAL afterwards.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct LogInDir {
    pub(super) dir: usize,
    pub(super) id: PartitionId,
}

/// A write that a log passes to the WAL of another shard.
#[derive(Debug)]
pub(crate) struct Entry {
    pub(super) log: LogInDir,
    pub(super) target: SegmentPosition,
    pub(super) end: Offset,
    pub(super) chunks: Vec<Bytes>,
    /// Whether the log has not written the batches to its segment yet.
    pub(super) is_held: bool,
    pub(super) fan_out: Option<FanOut>,
}

/// A message to the owner of a WAL.
#[derive(Debug)]
pub(crate) enum ToOwner {
    Append(Entry),
    /// The log's entries must never be replayed.
    Void(LogInDir),
    /// The log has synced its own files up to the offset that was requested, or is gone.
    Synced(LogInDir, Offset),
    /// This many of the sender's logs use the WAL. With `has_new`, it is created in advance.
    LogCount {
        dir: usize,
        logs: usize,
        has_new: bool,
    },
    /// The sender has closed all its logs. These could not sync what they passed to a WAL.
    Closed {
        unsynced: Vec<LogInDir>,
    },
}

/// A message from the owner of a WAL.
#[derive(Debug)]
pub(crate) enum FromOwner {
    /// A result for a log, and the number of logs that write to the WAL.
    Response { log: LogInDir, response: WalResponse, log_count: usize },
    /// A [`ToOwner::Void`] has arrived, so no further message concerns the log's earlier entries.
    VoidReceived(LogInDir),
    /// The log must sync its own files up to the offset, so that the WAL can reuse its space.
    Sync(LogInDir, Offset),
    /// The WAL of this log directory is ready for the new logs, or cannot be created.
    Prepared(usize),
}

impl ToOwner {
    pub(super) fn send(self, cx: &mut Context, owner: ShardId) {
        cx.send(owner, ReplicaMessage::ToWalOwner(cx.id, self));
    }
}

impl FromOwner {
    pub(super) fn send(self, cx: &mut Context, to: ShardId) {
        cx.send(to, ReplicaMessage::FromWalOwner(self));
    }
}
