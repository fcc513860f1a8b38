//! Disks that stop completing writes, and shards whose threads stop running.

use std::path::{Path, PathBuf};

use millrace_io::{Op, ShardId};

use super::{World, index};

/// A period in which nothing below a directory changes, as in a frozen file system. Reads continue.
#[derive(Clone, Debug)]
pub struct DiskStall {
    /// The directory at which the disk is mounted.
    pub dir: PathBuf,
    /// The end of the stall, in terms of [`World::time`].
    pub until: u64,
    /// Whether a write also blocks its shard, as a direct system call does.
    pub blocks_shards: bool,
}

impl<M> World<M> {
    /// Stalls a disk. It replaces the previous stall for new operations.
    pub fn stall_disk(&mut self, stall: DiskStall) {
        self.trace.line(format_args!("{} {stall:?}", self.time));
        self.disk_stall = Some(stall);
    }

    /// Keeps new fsyncs of files from beginning before `until`. Writes to the page cache continue.
    pub const fn stall_syncs(&mut self, until: u64) {
        self.syncs_stalled_until = until;
    }

    /// Keeps a shard from running before `until`.
    pub fn stall_shard(&mut self, shard: ShardId, until: u64) {
        let busy_until = &mut self.shards[index(shard)].busy_until;
        *busy_until = until.max(*busy_until);
    }

    /// Keeps new messages from one shard to another from arriving before `until`.
    pub fn delay_messages(&mut self, from: ShardId, to: ShardId, until: u64) {
        let messages_until = &mut self.shards[index(to)].messages_until[index(from)];
        *messages_until = until.max(*messages_until);
    }

    /// Whether a write to `path` would hang now.
    pub fn is_disk_stalled(&self, path: &Path) -> bool {
        self.current_stall().is_some_and(|stall| path.starts_with(&stall.dir))
    }

    fn current_stall(&self) -> Option<&DiskStall> {
        self.disk_stall.as_ref().filter(|stall| self.time < stall.until)
    }

    /// Returns when the disk begins an operation that is submitted now. A write to a stalled disk
    /// also stalls its shard if the stall `blocks_shards`.
    pub(super) fn start_time(&mut self, shard: ShardId, op: &Op<M>) -> u64 {
        if matches!(op, Op::Sync { .. }) && self.time < self.syncs_stalled_until {
            return self.syncs_stalled_until;
        }

        let Some(&DiskStall { until, blocks_shards, .. }) = self.current_stall() else {
            return self.time;
        };
        if !self.changed_path(op).is_some_and(|path| self.is_disk_stalled(&path)) {
            return self.time;
        }

        if blocks_shards && matches!(op, Op::Write { .. }) {
            self.stall_shard(shard, until);
        }
        until
    }

    #[expect(clippy::wildcard_enum_match_arm, reason = "most operations change no file")]
    fn changed_path(&self, op: &Op<M>) -> Option<PathBuf> {
        match op {
            Op::Write { file, .. }
            | Op::Sync { file, .. }
            | Op::Allocate { file, .. }
            | Op::Truncate { file, .. } => self.path_of(file),
            Op::Open { path, mode: millrace_io::OpenMode::Create, .. }
            | Op::WriteWhole { path, .. }
            | Op::Rename { from: path, .. }
            | Op::Remove { path, .. }
            | Op::Touch { path, .. }
            | Op::MakeDir { path, .. }
            | Op::SyncDir { path, .. } => Some(path.clone()),
            _ => None,
        }
    }
}
