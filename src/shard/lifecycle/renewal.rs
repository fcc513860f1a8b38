//! The checkpoints after an unclean stop: replaced durably before anything is appended.
//!
//! A checkpoint tells the producers as of some offset. A power loss may take the end of a log below
//! that offset and leave the checkpoint. Once other batches have taken those offsets, nothing tells that
//! its producers are not theirs: if the process died again before the next checkpoint, a batch that was
//! lost would be answered as a duplicate. The same holds for the file of a shard that there is not any
//! more. So what recovery came to is written and synced before clients are served. Where there is no
//! room for it the old one is removed: logs are then recovered from their folders alone.
//!
//! One log dir comes after the other. One with a checkpoint of version 1, which tells of the logs in all of
//! them, comes last: a start that finds it gone finds the others' own.
//!
//! Between two such starts all checkpoints tell of one history, and may be torn or old.

use std::collections::{BTreeSet, VecDeque};

use millrace_io::{Completion, IoErrorKind, Op, ShardId};

use crate::shard::context::Phase;
use crate::shard::context::known::Known;
use crate::shard::context::messages::{LifecycleMessage, MessageBatch};
use crate::shard::lifecycle::{Supervisor, Timer, files, token};

/// Token numbers of these ops.
const SEQ_WRITE: u32 = (1 << 28) + 1;
const SEQ_REMOVE: u32 = SEQ_WRITE + 1;
const SEQ_SYNC: u32 = SEQ_WRITE + 2;
const SEQ_REMOVE_EXTRA: u32 = SEQ_WRITE + 3;
const SEQ_SYNC_EXTRA: u32 = SEQ_WRITE + 4;
/// The pause before a step that found no descriptor is tried again, ms.
const RETRY_MS: u64 = 200;

/// What is to be done about old checkpoints.
#[derive(Debug, Default)]
pub(super) struct Renewal {
    /// Log dirs in which this shard's is to be written anew; the first is under way.
    due: VecDeque<usize>,
    /// Those of shards that are no more, which go: log dir and shard (shard 0 only).
    extra: BTreeSet<(usize, u16)>,
    /// Ops under way for those.
    removing: usize,
    /// One of them found no descriptor.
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

    /// The shard's partitions are open.
    pub(super) fn begin_renewal(&mut self) {
        self.cx.phase = Phase::Renewing;
        self.renew_next();
    }

    /// What found no descriptor is tried again.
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

    /// Takes the next step. True if the completion was of one.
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
            // The logs that were just opened may hold them all.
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

    /// Shard 0: all shards have written theirs. Those of shards that are no more go.
    pub(super) fn remove_extra_checkpoints(&mut self) {
        self.lifecycle.renewal.removing = self.lifecycle.renewal.extra.len();
        if self.lifecycle.renewal.extra.is_empty() {
            self.register();
        }
        for (dir, shard) in &self.lifecycle.renewal.extra {
            let path = self.cx.setup.log_dirs[*dir].path.join(files::checkpoint_name(*shard));
            self.cx.ops.push(Op::Remove { token: token(SEQ_REMOVE_EXTRA), path });
        }
    }

    /// Makes their removal last.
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
