//! Durably replaces the previous process's checkpoints and removes its write-ahead logs (WALs),
//! once all logs are open.
//!
//! A checkpoint holds the producer state at some offset. A power failure can lose the log's tail
//! below that offset and keep the checkpoint. Once new batches reuse those offsets, the checkpoint
//! looks valid again. After a second crash, a retry of a lost batch would then be acknowledged as a
//! duplicate. A WAL can likewise hold batches that recovery dropped. A log that has *diverged* from
//! those files in this way serves nothing until the renewal is complete.
//!
//! 1. Each shard writes and fsyncs its checkpoints, or removes them if the disk is full. A log
//!    directory with a version 1 checkpoint, which covers the logs of all directories, comes last.
//! 2. Shard 0 removes the WALs, and the checkpoints of shards that no longer exist. A WAL keeps the
//!    entries of logs that could not be opened, and only those, because other logs may be truncated.
//!
//! A change of owners needs the renewal too, because each shard replaces only its own file. A shard
//! that has lost a partition first renames its checkpoint to that of a shard that does not exist.
//! The old entry then lasts until step 2, so a crash leaves no partition without one.

use std::collections::{BTreeSet, VecDeque};
use std::path::{Path, PathBuf};

use bytes::Bytes;
use millrace_collections::SharedSort as _;
use millrace_engine::wal::{format, scan};
use millrace_io::{Completion, IoErrorKind, Op, ShardId, Token};
use millrace_logging::target;
use tracing::warn;

use crate::context::{
    MARKER_SHARD, MessageBatch, PartitionId, Phase, StartupState, checkpoint_name,
};
use crate::lifecycle::errors::with_advice;
use crate::lifecycle::{LifecycleMessage, Supervisor, Timer, token};

const TOKEN: Token = token((1 << 28) + 1);
/// The delay before a step is retried after file descriptors ran out.
const RETRY_MS: u64 = 200;

/// The progress of the renewal. All fields but the first are used on shard 0 only.
#[derive(Debug, Default)]
pub(super) struct Renewal {
    /// The remaining steps with their files. The first is in flight.
    steps: VecDeque<(Step, PathBuf)>,
    /// The checkpoints of shards that no longer exist.
    extra: Vec<PathBuf>,
    /// The WALs, and the logs that have entries in each.
    pub(super) wals: Vec<(PathBuf, BTreeSet<PartitionId>)>,
    /// The logs that could not be opened.
    failed: BTreeSet<PartitionId>,
    shards_recovered: u16,
}

#[derive(Clone, Debug)]
enum Step {
    /// Renames the shard's previous checkpoint to this path.
    Retire(PathBuf),
    SyncRetired,
    /// Writes the shard's checkpoint of this log directory.
    Checkpoint(usize),
    ReadWal,
    WriteWal(Bytes),
    Remove,
    SyncRemoval,
}

impl Supervisor<'_> {
    /// Lists the checkpoints to rewrite, and those of shards that no longer exist.
    pub(super) fn plan_renewal(&mut self, on_disk: &StartupState) {
        let setup = &self.cx.setup;
        let extra = on_disk.checkpoint_files().filter(|(_, shard)| *shard >= setup.shards);
        let extra = extra.map(|(dir, shard)| setup.log_dirs[dir].path.join(checkpoint_name(shard)));
        self.lifecycle.renewal.extra = extra.collect();

        // Every shard derives the same new names for the retired checkpoints, so shard 0 knows
        // which files to remove.
        let taken = on_disk.checkpointed_shards();
        let unused = (setup.shards..MARKER_SHARD).filter(|number| !taken.contains(number));
        for (&(dir, shard), number) in on_disk.reassigned.iter().zip(unused) {
            let retired = setup.log_dirs[dir].path.join(checkpoint_name(number));
            if shard == self.cx.id.0 {
                let path = self.checkpoint_path(dir);
                self.lifecycle.renewal.steps.push_back((Step::Retire(retired.clone()), path));
            }
            self.lifecycle.renewal.extra.push(retired);
        }

        if on_disk.has_stale_checkpoints(setup.shards) || !on_disk.reassigned.is_empty() {
            let mut dirs: Vec<usize> = on_disk.used_dirs().collect();
            // A version 1 checkpoint covers the logs of all directories, so it is replaced last.
            dirs.sort_shared_by_key(|dir| on_disk.has_v1_checkpoint(*dir));
            for dir in dirs {
                let path = self.checkpoint_path(dir);
                self.lifecycle.renewal.steps.push_back((Step::Checkpoint(dir), path));
            }
        }
    }

    /// Counts a shard that has replaced its checkpoints, and removes the old files after the last.
    pub(super) fn on_shard_recovered(&mut self, failed: Vec<PartitionId>) {
        let renewal = &mut self.lifecycle.renewal;
        renewal.failed.extend(failed);
        renewal.shards_recovered += 1;

        if renewal.shards_recovered == self.cx.setup.shards {
            renewal.steps.extend(renewal.extra.drain(..).map(|path| (Step::Remove, path)));
            for (path, logs) in renewal.wals.drain(..) {
                // A WAL with entries of logs that failed to open is rewritten with only those.
                let is_replayed = logs.is_disjoint(&renewal.failed);
                let step = if is_replayed { Step::Remove } else { Step::ReadWal };
                renewal.steps.push_back((step, path));
            }
            self.renew_next();
        }
    }

    /// Starts the next step, or reports that there is none.
    pub(super) fn renew_next(&mut self) {
        if self.cx.phase > Phase::Draining {
            return;
        }

        let Some((step, path)) = self.lifecycle.renewal.steps.front().cloned() else {
            // Only shard 0 counts recovered shards, and it has now removed the old files.
            if self.lifecycle.renewal.shards_recovered == self.cx.setup.shards {
                return self.cx.send_all(|| LifecycleMessage::Renewed);
            }
            let failed = self.replicas.report_recovery(self.cx);
            return self.cx.send(ShardId(0), LifecycleMessage::Recovered { failed });
        };

        let token = TOKEN;
        let op = match step {
            Step::Retire(to) => Op::Rename { token, from: path, to },
            Step::Checkpoint(dir) => {
                Op::WriteWhole { token, path, content: self.shard_checkpoint(dir) }
            }
            Step::ReadWal => Op::ReadWhole { token, path, length_max: u32::MAX / 2 },
            Step::WriteWal(content) => Op::WriteWhole { token, path, content },
            Step::Remove => Op::Remove { token, path },
            Step::SyncRetired | Step::SyncRemoval => {
                Op::SyncDir { token, path: path.parent().map_or_default(Path::to_owned) }
            }
        };
        self.cx.ops.push(op);
    }

    /// Finishes a step. Returns true if the completion belonged to the renewal.
    pub(super) fn on_renewal_completion(&mut self, completion: &Completion<MessageBatch>) -> bool {
        let result = if let Completion::Done { token: TOKEN, result } = completion {
            result.map(|()| Bytes::new())
        } else if let Completion::Read { token: TOKEN, result } = completion {
            result.clone()
        } else {
            return false;
        };

        let Renewal { steps, failed, .. } = &mut self.lifecycle.renewal;
        let Some((step, path)) = steps.front_mut() else { return true };
        // `next` is the following step for the same file, or `None` if the file is finished.
        let next = match (&*step, result) {
            (_, Err(error)) if error.kind == IoErrorKind::Exhausted => {
                // The logs that were just opened may hold all file descriptors.
                self.replicas.record_shortage(self.cx, "a checkpoint".to_owned(), error.errno);
                self.lifecycle.deadlines.add(self.cx.now.mono.plus_ms(RETRY_MS), Timer::Renewal);
                return true;
            }
            (Step::Checkpoint(_), Err(error)) => {
                warn!(target: target::STORAGE, "cannot write {}, so it is removed: {error}", path.display());
                Ok(Some(Step::Remove))
            }
            (Step::Retire(_), Ok(_)) => Ok(Some(Step::SyncRetired)),
            // A full disk may refuse the new name. The checkpoint is then replaced in place.
            (Step::Retire(_) | Step::SyncRetired, Err(_)) => Ok(None),
            (Step::Remove, Err(error)) if error.kind == IoErrorKind::NotFound => {
                Ok(Some(Step::SyncRemoval))
            }
            (_, Err(error)) => Err(with_advice(error)),
            (Step::Remove, Ok(_)) => Ok(Some(Step::SyncRemoval)),
            (Step::ReadWal, Ok(bytes)) => {
                scan::decode(&bytes).map_err(|error| error.to_string()).map(|mut content| {
                    content.tails.retain(|log, _| failed.contains(log));
                    Some(Step::WriteWal(format::encode(&content.tails)))
                })
            }
            (_, Ok(_)) => Ok(None),
        };

        match next {
            Ok(Some(next)) => *step = next,
            Ok(None) => drop(steps.pop_front()),
            Err(reason) => {
                let path = path.display();
                self.cx.fail(format!("{path}: this outdated file cannot be replaced: {reason}"));
                return true;
            }
        }
        self.renew_next();
        true
    }
}
