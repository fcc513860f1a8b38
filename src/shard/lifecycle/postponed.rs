//! What a start on a full disk could not do: it is done once there is room, and all else is served
//! meanwhile.
//!
//! - `meta.properties` of a log dir that had none, or one without a directory id. What it would say is
//!   known from another log dir, or stands in the old one; a broker that found none at all does not
//!   start, for it would tell clients of a cluster that is another one the next time.
//! - Folders of no partition that cannot be renamed. They stay, and are not looked into. A partition of
//!   that name waits with its log: its clients are told that it is not here, and come again.
//!
//! It is tried again with every checkpoint of shard 0, one step at a time.

use std::collections::VecDeque;
use std::path::PathBuf;

use bytes::Bytes;
use millrace_io::{Completion, IoErrorKind, Op};

use crate::shard::context::messages::{MessageBatch, ReplicaMessage};
use crate::shard::lifecycle::{Supervisor, token};

/// Token number of these ops.
const SEQ: u32 = (1 << 28) + 16;

/// One thing to be done.
#[derive(Debug)]
pub(crate) enum Job {
    /// Write a `meta.properties`.
    Properties { path: PathBuf, content: Bytes },
    /// Rename the folder of a stray.
    Stray { dir: usize, directory: String, name: String },
    /// Make that rename last.
    Sync { dir: usize, directory: String, name: String },
}

/// See the file's head.
#[derive(Debug, Default)]
pub(super) struct Postponed {
    jobs: VecDeque<Job>,
    /// The first of them is under way.
    is_running: bool,
}

impl Supervisor<'_> {
    /// A start's step found the disk full: it follows later.
    pub(super) fn postponed(&mut self, job: Job) {
        match &job {
            Job::Properties { path, .. } => {
                self.cx.note(format!("{}: the disk is full; it is written later", path.display()));
            }
            Job::Stray { dir, directory, .. } | Job::Sync { dir, directory, .. } => {
                let parent = self.cx.setup.log_dirs[*dir].path.display();
                self.cx.note(format!(
                    "{parent}: {directory} is of no partition that the cluster has, and cannot be \
                     renamed on a full disk; it is left alone, and so is a partition of that name, \
                     until there is room"
                ));
                self.lifecycle.start.known.occupied.insert((*dir, directory.clone()));
            }
        }
        self.lifecycle.postponed.jobs.push_back(job);
    }

    /// Tries what was put off.
    pub(super) fn pursue_postponed(&mut self) {
        if self.lifecycle.postponed.is_running || self.cx.is_stopping() {
            return;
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
            Job::Sync { dir, .. } => {
                Op::SyncDir { token, path: self.cx.setup.log_dirs[*dir].path.clone() }
            }
        });
        self.lifecycle.postponed.is_running = true;
    }

    /// Takes the next step. True if the completion was of one.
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
            Err(error) if matches!(error.kind, IoErrorKind::NoSpace | IoErrorKind::Exhausted) => {
                return true;
            }
            Err(error) => {
                let job = self.lifecycle.postponed.jobs.pop_front();
                self.cx.note(format!("{job:?} failed: {error}; the next start tries again"));
            }
        }
        self.pursue_postponed();
        true
    }

    /// The first job is done.
    fn end_postponed(&mut self) {
        match self.lifecycle.postponed.jobs.pop_front() {
            None => {}
            Some(Job::Properties { path, .. }) => {
                self.cx.note(format!("{}: is written", path.display()));
            }
            Some(Job::Stray { dir, directory, name }) => {
                self.lifecycle.postponed.jobs.push_front(Job::Sync { dir, directory, name });
            }
            Some(Job::Sync { dir, directory, name }) => {
                let parent = self.cx.setup.log_dirs[dir].path.display();
                self.cx.note(format!("{parent}: {directory} is renamed to {name}"));
                self.cx.send_all(|| ReplicaMessage::Vacated { dir, directory: directory.clone() });
            }
        }
    }
}
