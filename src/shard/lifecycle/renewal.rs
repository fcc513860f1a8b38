//! Durably replaces the checkpoints after an unclean shutdown, before anything is appended.
//!
//! A checkpoint holds the producer state at some offset. A power failure can lose the log's tail
//! below that offset and keep the checkpoint. Once new batches reuse those offsets, the checkpoint
//! looks valid again. After a second crash, a retry of a lost batch would then be acknowledged as a
//! duplicate. The checkpoint of a shard that no longer exists has the same problem. The recovered
//! state is therefore written and fsynced before clients are served. If the disk is full, the old
//! checkpoint is removed, and logs are later recovered from their directories alone.
//!
//! Log directories are processed in sequence. One with a version 1 checkpoint, which covers the
//! logs of all directories, comes last, so that the others have their own before it is replaced.
//!
//! Between two such startups, all checkpoints describe the same history, though they may be torn or
//! outdated.

use std::collections::{BTreeSet, VecDeque};

use millrace_io::{Completion, IoErrorKind, Op, ShardId};

use crate::shard::context::{Known, MessageBatch, Phase, checkpoint_name};
use crate::shard::lifecycle::{LifecycleMessage, Supervisor, Timer, token};

/// The token sequence numbers of these operations.
const SEQ_WRITE: u32 = (1 << 28) + 1;
const SEQ_REMOVE: u32 = SEQ_WRITE + 1;
const SEQ_SYNC: u32 = SEQ_WRITE + 2;
const SEQ_REMOVE_EXTRA: u32 = SEQ_WRITE + 3;
const SEQ_SYNC_EXTRA: u32 = SEQ_WRITE + 4;
/// The delay before a step is retried after file descriptors ran out.
const RETRY_MS: u64 = 200;

/// The progress of replacing old checkpoints.
#[derive(Debug, Default)]
pub(super) struct Renewal {
    /// The log directories whose checkpoint this shard must rewrite. The first is in flight.
    due: VecDeque<usize>,
    /// The checkpoints of shards that no longer exist, as log directory and shard (shard 0 only).
    extra: BTreeSet<(usize, u16)>,
    /// The number of operations in flight for removing `extra`.
    removing: usize,
    /// Whether one of those operations ran out of file descriptors.
    is_short: bool,
}

impl Supervisor<'_> {
    pub(super) fn plan_renewal(&mut self, known: &Known) {
        let shards = self.cx.setup.shards;
        let extra = known.checkpoint_files().filter(|(_, shard)| *shard >= shards).collect();
        let mut due = VecDeque::new();
        if known.has_stale_checkpoints(shards) {
            due.extend(known.used_dirs());
            due.make_contiguous().sort_by_key(|dir| known.has_checkpoint_by_path(*dir));
        }
        self.lifecycle.renewal = Renewal { due, extra, removing: 0, is_short: false };
    }

    /// Starts replacing the checkpoints, once the shard's partitions are open.
    pub(super) fn begin_renewal(&mut self) {
        self.cx.phase = Phase::Renewing;
        self.renew_next();
    }

    /// Retries the step that ran out of file descriptors.
    pub(super) fn on_renewal_due(&mut self) {
        if self.cx.phase == Phase::Renewing {
            self.renew_next();
        } else if std::mem::take(&mut self.lifecycle.renewal.is_short) && !self.cx.is_stopping() {
            self.remove_extra_checkpoints();
        }
    }

    fn renew_next(&mut self) {
        if let Some(dir) = self.lifecycle.renewal.due.front().copied() {
            let (path, content) = (self.checkpoint_path(dir), self.shard_checkpoint(dir));
            self.cx.ops.push(Op::WriteWhole { token: token(SEQ_WRITE), path, content });
        } else {
            self.cx.phase = Phase::Ready;
            self.cx.send(ShardId(0), LifecycleMessage::Ready);
        }
    }

    /// Runs the next step. Returns true if the completion belonged to the renewal.
    pub(super) fn on_renewal_completion(&mut self, completion: &Completion<MessageBatch>) -> bool {
        let Completion::Done { token: done, result } = completion else { return false };
        if !(SEQ_WRITE..=SEQ_SYNC_EXTRA).contains(&done.seq) {
            return false;
        }
        if self.cx.is_stopping() {
            return true;
        }
        let dir = self.lifecycle.renewal.due.front().copied();
        if let Err(error) = result
            && error.kind == IoErrorKind::Exhausted
        {
            // The logs that were just opened may hold all file descriptors.
            self.replicas.note_shortage(self.cx, "a checkpoint".to_owned(), error.errno);
            if dir.is_some() {
                self.lifecycle.deadlines.add(self.cx.now.mono.plus_ms(RETRY_MS), Timer::Renewal);
                return true;
            }
            self.lifecycle.renewal.is_short = true;
        } else if let (Err(error), true) = (result, done.seq != SEQ_WRITE) {
            let path = self.cx.setup.log_dirs[dir.unwrap_or(0)].path.display();
            self.cx.fail(format!("{path}: an old checkpoint cannot be removed: {error}"));
            return true;
        }
        match (done.seq, dir) {
            (SEQ_WRITE, Some(dir)) if result.is_err() => {
                let path = self.checkpoint_path(dir);
                self.cx.ops.push(Op::Remove { token: token(SEQ_REMOVE), path });
            }
            (SEQ_REMOVE, Some(dir)) => {
                let path = self.cx.setup.log_dirs[dir].path.clone();
                self.cx.ops.push(Op::SyncDir { token: token(SEQ_SYNC), path });
            }
            (SEQ_REMOVE_EXTRA, _) => {
                self.lifecycle.renewal.removing -= 1;
                if self.lifecycle.renewal.removing == 0 {
                    self.sync_extra_dirs();
                }
            }
            (SEQ_SYNC_EXTRA, _) => {
                self.lifecycle.renewal.removing -= 1;
                match self.lifecycle.renewal {
                    Renewal { removing: 0, is_short: false, .. } => self.register(),
                    Renewal { removing: 0, .. } => {
                        self.lifecycle
                            .deadlines
                            .add(self.cx.now.mono.plus_ms(RETRY_MS), Timer::Renewal);
                    }
                    Renewal { .. } => {}
                }
            }
            _ => {
                self.lifecycle.renewal.due.pop_front();
                self.renew_next();
            }
        }
        true
    }

    /// Removes the checkpoints of shards that no longer exist, once all shards have written theirs.
    pub(super) fn remove_extra_checkpoints(&mut self) {
        self.lifecycle.renewal.removing = self.lifecycle.renewal.extra.len();
        if self.lifecycle.renewal.extra.is_empty() {
            self.register();
        }
        for (dir, shard) in &self.lifecycle.renewal.extra {
            let path = self.cx.setup.log_dirs[*dir].path.join(checkpoint_name(*shard));
            self.cx.ops.push(Op::Remove { token: token(SEQ_REMOVE_EXTRA), path });
        }
    }

    /// Fsyncs the log directories to make those removals durable.
    fn sync_extra_dirs(&mut self) {
        let dirs: BTreeSet<usize> =
            self.lifecycle.renewal.extra.iter().map(|(dir, _)| *dir).collect();
        self.lifecycle.renewal.removing = dirs.len();
        for dir in dirs {
            let path = self.cx.setup.log_dirs[dir].path.clone();
            self.cx.ops.push(Op::SyncDir { token: token(SEQ_SYNC_EXTRA), path });
        }
    }
}
