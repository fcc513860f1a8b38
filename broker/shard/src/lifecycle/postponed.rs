//! Retries the startup steps that failed on a full disk, while the broker serves everything else.
//!
//! - Writing `meta.properties` where it is missing or lacks a directory id. The cluster id is known
//!   from another directory or from the old file. A broker that finds no such file at all does not
//!   start, because its cluster id would change at the next startup.
//! - Renaming a stray directory. It is left untouched until then. A new partition with the same
//!   name waits, and its clients get a retriable error.
//!
//! Shard 0 retries the steps one at a time, at every checkpoint interval. When none is left, it
//! deletes redundant strays in the same way (`reclaim.rs`).

use std::collections::VecDeque;
use std::path::PathBuf;

use bytes::Bytes;
use millrace_io::{Completion, IoErrorKind, Op};
use millrace_logging::target;
use tracing::{info, warn};

use crate::context::MessageBatch;
use crate::context::move_id::DELETE;
use crate::lifecycle::{Supervisor, token};
use crate::replicas::ReplicaMessage;

/// The token sequence number of these operations.
const SEQ: u32 = (1 << 28) + 16;

/// A postponed step.
#[derive(Debug)]
pub(crate) enum Job {
    /// Write a `meta.properties`.
    Properties { path: PathBuf, content: Bytes },
    /// Rename a stray directory.
    Stray { dir: usize, directory: String, name: String },
    /// Fsync the log directory after that rename.
    Sync { dir: usize, directory: String, name: String },
    /// Delete a redundant stray.
    Reclaim { path: PathBuf },
}

/// The queue of postponed steps.
#[derive(Debug, Default)]
pub(super) struct Postponed {
    jobs: VecDeque<Job>,
    /// Whether the first job is in flight.
    is_running: bool,
}

impl Supervisor<'_> {
    /// Postpones a startup step that failed because the disk is full.
    pub(super) fn postpone(&mut self, job: Job) {
        if let Job::Stray { dir, directory, .. } = &job {
            self.lifecycle.start.on_disk.occupied.insert((*dir, directory.clone()));
        }
        self.lifecycle.postponed.jobs.push_back(job);
    }

    /// Retries the first postponed step.
    pub(super) fn retry_postponed(&mut self) {
        if self.lifecycle.postponed.is_running || self.cx.is_stopping() {
            return;
        }
        if self.lifecycle.postponed.jobs.is_empty()
            && let Some(job) = self.next_reclaim()
        {
            self.lifecycle.postponed.jobs.push_back(job);
        }
        let Some(job) = self.lifecycle.postponed.jobs.front() else { return };

        let token = token(SEQ);
        self.cx.ops.push(match job {
            Job::Properties { path, content } => {
                Op::WriteWhole { token, path: path.clone(), content: content.clone() }
            }
            Job::Stray { dir, directory, name } => {
                let parent = &self.cx.setup.log_dirs[*dir].path;
                Op::Rename { token, from: parent.join(directory), to: parent.join(name) }
            }
            Job::Reclaim { path } => Op::Remove { token, path: path.clone() },
            Job::Sync { dir, .. } => {
                Op::SyncDir { token, path: self.cx.setup.log_dirs[*dir].path.clone() }
            }
        });
        self.lifecycle.postponed.is_running = true;
    }

    /// Handles the result of a postponed step. Returns true if the completion belonged to one.
    pub(super) fn on_postponed_completion(
        &mut self,
        completion: &Completion<MessageBatch>,
    ) -> bool {
        let Completion::Done { token, result } = completion else { return false };
        if token.seq != SEQ {
            return false;
        }

        self.lifecycle.postponed.is_running = false;
        match result {
            Ok(()) => self.end_postponed(),
            // The job stays queued for the next checkpoint interval.
            Err(error) if matches!(error.kind, IoErrorKind::NoSpace | IoErrorKind::Exhausted) => {
                return true;
            }
            Err(error) => {
                let job = self.lifecycle.postponed.jobs.pop_front();
                warn!(
                    target: target::STORAGE,
                    ?job,
                    "a deferred startup step failed and will be retried at the next start: \
                     {error}"
                );
            }
        }

        self.retry_postponed();
        true
    }

    /// Finishes the first job after it has succeeded.
    fn end_postponed(&mut self) {
        match self.lifecycle.postponed.jobs.pop_front() {
            None => {}
            Some(Job::Reclaim { path }) => {
                info!(target: target::STORAGE, "{}: the stray is deleted, because its partition no longer needs it", path.display());
            }
            Some(Job::Properties { path, .. }) => {
                info!(
                    target: target::STORAGE,
                    "{}: the deferred write has completed",
                    path.display()
                );
            }
            Some(Job::Stray { dir, directory, name }) => {
                self.lifecycle.postponed.jobs.push_front(Job::Sync { dir, directory, name });
            }
            Some(Job::Sync { dir, directory, name }) => {
                let parent = self.cx.setup.log_dirs[dir].path.display();
                info!(target: target::STORAGE, "{parent}: {directory} is renamed to {name}");
                if name.ends_with(DELETE) {
                    let path = self.cx.setup.log_dirs[dir].path.join(name);
                    self.lifecycle.postponed.jobs.push_back(Job::Reclaim { path });
                }
                self.cx.send_all(|| ReplicaMessage::Vacated { dir, directory: directory.clone() });
            }
        }
    }
}
