//! Removes deleted topics and the objects of abandoned requests from the store.
//!
//! The work has its own task and its own backoff, so however long it takes or fails, it delays
//! neither uploads nor backups of the metadata.

use std::collections::{BTreeMap, BTreeSet};

use millrace_io::Mono;
use millrace_replication::controller::tier::Deletion;

use crate::cluster::Identity;
use crate::format::Prefix;
use crate::service::{Env, Output};
use crate::task::Io;
use crate::{Event, Result, manifest};

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Job {
    /// Removes all objects of a deleted topic or a disabled tier.
    Purge(Deletion),
    /// Removes the objects that a partition's manifest can never name.
    Sweep(Prefix),
}

#[derive(Default)]
pub(crate) struct Cleanup {
    /// When each job is due.
    jobs: BTreeMap<Job, Mono>,
    /// Deleted data is purged twice, because old leaders may have had uploads in flight.
    purged_once: BTreeSet<Deletion>,
    is_busy: bool,
    failures: u32,
    retry_at: Mono,
}

impl Cleanup {
    pub(crate) const fn is_failing(&self) -> bool {
        self.failures > 0
    }

    pub(crate) fn sweep_at(&mut self, due: Mono, prefix: Prefix) {
        self.jobs.insert(Job::Sweep(prefix), due);
    }

    /// Sets the data to purge. A backup of the metadata must record these deletions, so that a
    /// restore never finds a topic without its data.
    pub(crate) fn set_deletions(&mut self, deletions: Vec<Deletion>) {
        let deletions = BTreeSet::from_iter(deletions);
        self.purged_once.retain(|deletion| deletions.contains(deletion));
        self.jobs.retain(|job, _| !matches!(job, Job::Purge(old) if !deletions.contains(old)));
        for deletion in deletions {
            self.jobs.entry(Job::Purge(deletion)).or_default();
        }
    }

    /// Starts the job that has been due for longest. Only the active controller purges.
    pub(crate) fn advance(&mut self, env: &mut Env, identity: &Identity, is_controller: bool) {
        let now = env.now.mono;
        if self.is_busy || now < self.retry_at {
            return;
        }

        let allowed =
            self.jobs.iter().filter(|(job, _)| is_controller || matches!(job, Job::Sweep(_)));
        let Some((&job, _)) = allowed.filter(|(_, due)| **due <= now).min_by_key(|(_, due)| **due)
        else {
            self.failures = 0;
            return;
        };

        // A sweep runs once. A purge stays until the metadata no longer records its deletion.
        if matches!(job, Job::Sweep(_)) {
            self.jobs.remove(&job);
        }
        self.is_busy = true;
        let identity = identity.clone();
        env.spawn(|io| run(io, identity, job), move |result| Output::Cleaned(job, result));
    }

    /// Schedules the retry of a failed job, or the next purge after a successful one.
    pub(crate) fn on_done(&mut self, env: &mut Env, job: Job, result: Result<()>) {
        self.is_busy = false;
        if let Err(error) = result {
            self.retry_at = env.on_failure(None, &mut self.failures, error);
            // The other jobs that are due run before this one is repeated.
            let due = self.jobs.entry(job).or_default();
            *due = self.retry_at.max(*due);
            return;
        }

        self.failures = 0;
        if let Job::Purge(deletion) = job
            && let Some(due) = self.jobs.get_mut(&job)
        {
            *due = env.now.mono.plus_ms(env.settings.sweep_delay_ms);
            // After the second purge, the metadata no longer needs to record the deletion.
            if !self.purged_once.insert(deletion) {
                env.events.push_back(Event::Configure(deletion.setting(), None));
            }
        }
    }
}

/// Runs a job. A purge deletes all objects of a deleted topic or tier, and a sweep those of a
/// partition that its manifest no longer needs.
async fn run(io: Io, identity: Identity, job: Job) -> Result<()> {
    match job {
        Job::Purge(deletion) => {
            identity.confirm(&io).await?;
            let prefix = Prefix::of_topic(deletion.topic, deletion.tier);
            io.delete(&io.list(&prefix).await?).await?;
            io.abort_uploads(&prefix, |_| true).await
        }
        Job::Sweep(prefix) => {
            let manifest = manifest::load(&io, prefix, &[]).await?;
            let keys = io.list(&prefix.to_string()).await?;
            manifest::sweep(&io, &manifest, keys).await
        }
    }
}
