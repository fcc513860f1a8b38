//! Writes the periodic checkpoints. A shard's checkpoint gets only what has changed.
//!
//! They are usually not fsynced. A checkpoint torn by a power failure fails its CRC and is ignored,
//! and an fsync makes the filesystem journal wait for the data in flight. The exceptions are:
//!
//! - The first checkpoint after an unclean shutdown (`renewal.rs`) or a truncation (`truncations.rs`).
//! - One that lists a sealed segment of a replicated log. Without it, missing first segments would
//!   look like retention, and the other replicas would delete their copies too.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;

use bytes::Bytes;
use millrace_engine::checkpoint::CheckpointTracker;
use millrace_io::Completion;
use millrace_io::task::{Io, Tasks};

use crate::context::{MessageBatch, TokenOwner, checkpoint_name};
use crate::lifecycle::Supervisor;
use crate::lifecycle::checkpoint_file::CheckpointFile;
use crate::lifecycle::offsets::OFFSET_FILES;

/// The number of jobs per log directory: the shard's checkpoint, then Kafka's checkpoint files.
const JOBS: usize = 1 + OFFSET_FILES.len();
/// The file number of the shard's checkpoint.
const SHARD_CHECKPOINT: usize = 0;

/// Returns the job number for a file in a log directory. File 0 is the shard's checkpoint.
pub(super) fn job(log_dir: usize, file: usize) -> u32 {
    u32::try_from(log_dir * JOBS + file).unwrap_or(u32::MAX)
}

/// The checkpoint writes in flight. They have no timers, so they run only when one starts or an
/// operation completes.
#[derive(Debug)]
pub(super) struct CheckpointWrites {
    /// Each task returns its job and its result.
    tasks: Tasks<(u32, Option<CheckpointFile>)>,
    jobs: BTreeSet<u32>,
    /// The shard's checkpoints whose content is known, by job.
    tracked: BTreeMap<u32, Tracked>,
}

#[derive(Debug, Default)]
struct Tracked {
    tracker: CheckpointTracker,
    /// This is `None` until the first write has completed.
    file: Option<CheckpointFile>,
}

impl Default for CheckpointWrites {
    fn default() -> Self {
        Self {
            tasks: Tasks::new(TokenOwner::Checkpoints.id()),
            jobs: BTreeSet::new(),
            tracked: BTreeMap::new(),
        }
    }
}

impl CheckpointWrites {
    pub(super) fn is_empty(&self) -> bool {
        self.jobs.is_empty()
    }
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
            self.begin_checkpoint(dir, self.has_replicated_segments(dir));
        }
        self.replicas.forget_former_dirs();
    }

    /// Appends the changes to the checkpoint of a log directory, or replaces an unknown file.
    fn begin_checkpoint(&mut self, dir: usize, must_sync: bool) {
        let path = self.checkpoint_path(dir);
        let job = job(dir, SHARD_CHECKPOINT);
        let tracked = self.lifecycle.writes.tracked.entry(job).or_default();
        let content = Bytes::from(self.replicas.checkpoint(self.cx, dir, &mut tracked.tracker));

        let file = tracked.file;
        self.lifecycle.checkpoint_bytes +=
            file.map_or(content.len() as u64, |file| file.base_bytes);
        match file {
            Some(file) if content.is_empty() && file.is_durable_enough(must_sync) => {}
            Some(file) => self.spawn_write(job, |io| file.append(io, path, content, must_sync)),
            None => {
                self.spawn_write(job, |io| CheckpointFile::replace(io, path, content, must_sync));
            }
        }
    }

    /// Encodes a whole checkpoint, with which the caller replaces that of a log directory.
    pub(super) fn shard_checkpoint(&mut self, log_dir: usize) -> Bytes {
        self.lifecycle.writes.tracked.clear();
        self.replicas.checkpoint(self.cx, log_dir, &mut CheckpointTracker::default()).into()
    }

    /// Whether this shard has a replicated log with a sealed segment in a log directory.
    fn has_replicated_segments(&self, log_dir: usize) -> bool {
        self.replicas.partitions().iter().any(|partition| {
            partition.log_dir == log_dir
                && partition.log.is_replicated()
                && partition.log.segment_count() > 1
        })
    }

    /// Starts replacing the shard's checkpoints with fsync, so that no earlier state can return.
    pub(super) fn begin_synced_checkpoints(&mut self) {
        self.lifecycle.writes.tracked.clear();
        self.lifecycle.checkpoint_bytes = 0;
        for dir in self.cx.online_log_dirs() {
            self.begin_checkpoint(dir, true);
        }

        // A write of the renewal may be in flight, and may complete last.
        if !self.lifecycle.is_renewed {
            self.lifecycle.writes.tracked.clear();
        }
    }

    /// Whether a write of this shard's checkpoints is in flight.
    pub(super) fn is_writing_checkpoints(&self) -> bool {
        self.cx
            .online_log_dirs()
            .any(|dir| self.lifecycle.writes.jobs.contains(&job(dir, SHARD_CHECKPOINT)))
    }

    /// Starts writing a temporary file that is then renamed to `path`. If the job is already in
    /// flight, the new content is dropped, and the next interval writes the file.
    pub(super) fn begin_checkpoint_write(&mut self, job: u32, path: PathBuf, content: Bytes) {
        if self.lifecycle.writes.jobs.contains(&job) {
            self.lifecycle.offset_files.invalidate();
        } else {
            self.spawn_write(job, |io| CheckpointFile::replace(io, path, content, false));
        }
    }

    /// Starts a job, and submits its first operation.
    fn spawn_write<F>(&mut self, job: u32, write: impl FnOnce(Io) -> F)
    where
        F: Future<Output = Option<CheckpointFile>> + Send + 'static,
    {
        self.lifecycle.writes.jobs.insert(job);
        self.lifecycle.writes.tasks.spawn(|io| {
            let write = write(io);
            async move { (job, write.await) }
        });
        self.run_writes();
    }

    /// Continues the write that waits for `completion`.
    pub(crate) fn on_checkpoint_completion(&mut self, completion: Completion<MessageBatch>) {
        self.lifecycle.writes.tasks.on_completion(completion);
        self.run_writes();
    }

    fn run_writes(&mut self) {
        let writes = &mut self.lifecycle.writes;
        while let Some((job, file)) = writes.tasks.run(self.cx.now, &mut self.cx.ops) {
            writes.jobs.remove(&job);
            if file.is_none() {
                // A failed write, as on a full disk, is abandoned. The old file stays in place.
                self.lifecycle.truncations.on_write_failed();
                self.lifecycle.offset_files.invalidate();
                if writes.tracked.remove(&job).is_some_and(|tracked| tracked.file.is_some()) {
                    // Replacing the file may succeed where appending has failed.
                    self.replicas.mark_checkpoint_outdated();
                }
            } else if let Some(tracked) = writes.tracked.get_mut(&job) {
                tracked.file = file;
            }
        }
    }
}
