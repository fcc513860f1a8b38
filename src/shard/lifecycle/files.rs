//! Writes the periodic checkpoints, each to a temporary file that is then renamed.
//!
//! They are not fsynced. A checkpoint torn by a power failure fails its CRC and is ignored, and an
//! fsync every few seconds would make the filesystem journal wait for all data in flight. Only the
//! first checkpoint after an unclean shutdown (`renewal.rs`) or a truncation (`truncations.rs`) is
//! fsynced.

use std::path::PathBuf;

use bytes::Bytes;
use millrace_io::{Completion, FileRef, Op};

use crate::shard::context::{MessageBatch, checkpoint_name};
use crate::shard::lifecycle::offsets::OFFSET_FILES;
use crate::shard::lifecycle::{Supervisor, create, token};

/// The first token sequence number of these writes. Startup and shutdown use lower ones. Each job
/// has [`STEPS`] numbers.
const SEQ_BASE: u32 = 1 << 30;
const STEPS: u32 = 4;
const STEP_OPEN: u32 = 0;
const STEP_TRUNCATE: u32 = 1;
const STEP_WRITE: u32 = 2;
const STEP_RENAME: u32 = 3;

/// The number of jobs per log directory: the shard's checkpoint, then Kafka's checkpoint files.
const JOBS: usize = 1 + OFFSET_FILES.len();

/// Returns the job number for a file in a log directory. File 0 is the shard's checkpoint.
pub(super) fn job(log_dir: usize, file: usize) -> u32 {
    u32::try_from(log_dir * JOBS + file).unwrap_or(u32::MAX)
}

/// A checkpoint write in flight.
#[derive(Debug, Default)]
pub(super) struct CheckpointWrite {
    content: Bytes,
    file: Option<FileRef>,
    temporary: PathBuf,
    path: PathBuf,
}

impl Supervisor<'_> {
    /// Returns the path of this shard's checkpoint. It is inside the log directory that it
    /// describes, so that the two move together.
    pub(super) fn checkpoint_path(&self, log_dir: usize) -> PathBuf {
        self.cx.setup.log_dirs[log_dir].path.join(checkpoint_name(self.cx.id.0))
    }

    /// Writes the shard's checkpoints if they are outdated and no write is in flight.
    pub(super) fn begin_checkpoints(&mut self) {
        let is_possible = self.cx.is_serving()
            && !self.replicas.has_deferred_logs()
            && !self.is_writing_checkpoints();
        if !is_possible || !self.replicas.take_checkpoint_outdated() {
            return;
        }

        self.lifecycle.checkpoint_bytes = 0;
        for dir in self.cx.online_log_dirs() {
            let path = self.checkpoint_path(dir);
            let content = self.shard_checkpoint(dir);
            self.lifecycle.checkpoint_bytes += content.len() as u64;
            self.begin_checkpoint_write(job(dir, 0), path, content);
        }
        self.replicas.forget_former_dirs();
    }

    /// Starts writing the shard's checkpoints with fsync, so that they survive a power failure.
    pub(super) fn begin_synced_checkpoints(&mut self) {
        for dir in self.cx.online_log_dirs() {
            let path = self.checkpoint_path(dir);
            let content = self.shard_checkpoint(dir);
            let token = token(SEQ_BASE + job(dir, 0) * STEPS + STEP_RENAME);
            self.cx.ops.push(Op::WriteWhole { token, path, content });
            self.lifecycle.writes.insert(job(dir, 0), CheckpointWrite::default());
        }
    }

    /// Whether a write of this shard's checkpoints is in flight.
    pub(super) fn is_writing_checkpoints(&self) -> bool {
        self.cx.online_log_dirs().any(|dir| self.lifecycle.writes.contains_key(&job(dir, 0)))
    }

    /// Starts writing a temporary file that is then renamed to `path`. If the job is already in
    /// flight, the new content is left for the next interval.
    pub(super) fn begin_checkpoint_write(&mut self, job: u32, path: PathBuf, content: Bytes) {
        if self.lifecycle.writes.contains_key(&job) {
            return;
        }

        let mut temporary = path.clone().into_os_string();
        temporary.push(".tmp");
        let temporary = PathBuf::from(temporary);

        self.cx.ops.push(create(SEQ_BASE + job * STEPS + STEP_OPEN, temporary.clone()));
        self.lifecycle.writes.insert(job, CheckpointWrite { content, file: None, temporary, path });
    }

    /// Runs the next step of a checkpoint write. Returns true if the completion belonged to one.
    pub(super) fn on_checkpoint_write_completion(
        &mut self,
        completion: &Completion<MessageBatch>,
    ) -> bool {
        let (seq, has_succeeded) = match completion {
            Completion::Opened { token, result } => (token.seq, result.is_ok()),
            Completion::Done { token, result } | Completion::Wrote { token, result, .. } => {
                (token.seq, result.is_ok())
            }
            Completion::Read { .. }
            | Completion::Listed { .. }
            | Completion::Computed { .. }
            | Completion::Stored { .. }
            | Completion::Connected { .. }
            | Completion::Accepted { .. }
            | Completion::Received { .. }
            | Completion::Filled { .. }
            | Completion::Sent { .. }
            | Completion::Closed { .. }
            | Completion::MessageBatch { .. }
            | Completion::Stop => return false,
        };

        let Some(number) = seq.checked_sub(SEQ_BASE) else { return false };
        let job = number / STEPS;
        let step = number % STEPS;

        let write = self.lifecycle.writes.remove(&job);
        if !has_succeeded {
            // A failed write, as on a full disk, is abandoned. The previous file stays in place.
            self.lifecycle.truncations.on_write_failed();
            return true;
        }
        let Some(mut write) = write else { return true };

        let next = token(seq + 1);
        let op = match (step, completion) {
            (STEP_OPEN, Completion::Opened { result: Ok((file, _)), .. }) => {
                write.file = Some(file.clone());
                Op::Truncate { token: next, file: file.clone(), length: 0 }
            }
            (STEP_TRUNCATE, _) => {
                let Some(file) = write.file.clone() else { return true };
                let chunks = vec![write.content.clone()];
                Op::Write { token: next, file, position: 0, chunks }
            }
            (STEP_WRITE, _) => {
                let from = write.temporary.clone();
                let to = write.path.clone();
                Op::Rename { token: next, from, to }
            }
            _ => return true,
        };

        self.cx.ops.push(op);
        self.lifecycle.writes.insert(job, write);
        true
    }
}

const _: () = assert!(STEP_RENAME + 1 == STEPS);
