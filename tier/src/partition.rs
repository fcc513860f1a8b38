//! One replica's view of its partition's tier, for one leader epoch.
//!
//! The state is dropped, with its tasks, whenever the epoch changes or the log is reopened. Nothing
//! that was concluded about one history is therefore applied to another.

mod audit;
mod history;
mod leader;
mod lookup;
mod read_only;
mod refill;

pub use lookup::Lookup;
pub(crate) use refill::empty_batch;

use std::sync::Arc;

use millrace_engine::{LeaderEpoch, Log, Offset, TierEnd};
use millrace_io::{Mono, Op};

use self::audit::Audit;
use self::leader::Leader;
use self::lookup::Lookups;
use self::refill::Refill;
use crate::access::Access;
use crate::control::Control;
use crate::format::{Entry, Manifest, Prefix};
use crate::service::{Env, Output};
use crate::task::{Io, TaskId};
use crate::{Error, ErrorKind, Event, LogChange, Result, manifest, read};

/// How long a replica waits for the tier if it can also continue without it, in milliseconds.
const OPTIONAL_WAIT_MS: u64 = 5_000;
/// The longest pause after a failure while clients wait for the manifest, in milliseconds.
const AWAITED_RETRY_MS: u64 = 500;
/// The shortest time between two reads of the manifest, in milliseconds.
const RELOAD_MS: u64 = 100;

/// What the metadata says about a replica.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Assignment {
    /// Where the partition's objects are.
    pub prefix: Prefix,
    /// The partition's leader epoch.
    pub epoch: LeaderEpoch,
    /// The replica's role in that epoch.
    pub role: Role,
    /// Whether the operator accepts the loss of committed records that the leader lacks.
    pub allows_loss: bool,
    /// Whether the log holds the positions of groups.
    pub has_group_state: bool,
    /// Whether the partition has no other replica.
    pub is_only_replica: bool,
    /// The offset of the metadata that says so.
    pub metadata_offset: i64,
}

/// The role of a replica.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Role {
    /// The replica only reads the tier.
    Follower,
    /// The replica writes the tier.
    Leader,
    /// The replica leads after an unclean election or the loss of its log, so the tier may be
    /// ahead of it.
    IncompleteLeader,
    /// The replica leads with the log that it found at startup, which may be an old copy.
    RestartedLeader,
    /// The replica leads, and its log was reopened for a [`LogChange`].
    RefillingLeader,
}

/// The result of a successful task.
pub(crate) enum Outcome {
    Loaded(Manifest),
    /// The manifest was replaced. The error is that of deleting what it no longer names.
    Committed(Manifest, Result<()>),
    /// Entries were uploaded for a commit that needs more of them.
    Staged(Manifest),
    TierEnd(TierEnd),
    /// As `Committed`, with some entries whose records the store lacks.
    Claimed(Manifest, Result<()>, Vec<Entry>),
    /// The log has other batches than the tier from this offset on, at the earliest.
    Compared(Option<Offset>),
    Audited(audit::Report),
    /// The backup with this sequence number can be appended to the log.
    Refillable(i64),
    Change(LogChange),
}

/// A follower's wait for the leader to replace the provisional entries of its expired segments.
struct SealWait {
    since: Mono,
    /// The end of the expired segments.
    expired: Offset,
    log_end: Offset,
}

pub(crate) struct Partition {
    pub assignment: Assignment,
    /// The manifest as it was last read or written.
    pub manifest: Option<Arc<Manifest>>,
    pub leader: Option<Box<Leader>>,
    pub lookups: Lookups,
    pub audit: Audit,
    refill: Option<Refill>,
    /// Whether a leader finds some offsets neither in its log nor in the tier.
    has_gap: bool,
    /// The number of tasks in a row that have failed.
    pub failures: u32,
    /// Whether a reader needs a newer manifest.
    pub is_outdated: bool,
    /// The offset from which uploads are held back (`progress.rs`).
    pub upload_limit: Offset,
    /// The replica wants to skip what the tier has, and takes no records until this time.
    skips_until: Option<Mono>,
    /// Whether it was reported that the leader waits for an unavailable store.
    has_reported_wait: bool,
    /// The state for that, once it has been read.
    tier_end: Option<Box<TierEnd>>,
    task: Option<TaskId>,
    retry_at: Mono,
    loaded_at: Option<Mono>,
    seal_wait: Option<SealWait>,
}

impl Partition {
    pub(crate) fn new(env: &Env, assignment: Assignment, log: &Log) -> Self {
        // A leader that the store may be ahead of takes no records for up to this long.
        let wait_ms = match assignment.role {
            Role::Follower | Role::Leader => None,
            // Its first record would take an uploaded offset, and so discard the rest of the tier.
            Role::IncompleteLeader | Role::RefillingLeader => Some(u64::MAX),
            Role::RestartedLeader => Some(OPTIONAL_WAIT_MS),
        };

        Self {
            assignment,
            manifest: None,
            leader: (assignment.role != Role::Follower).then(|| Box::new(Leader::new(env, log))),
            lookups: Lookups::default(),
            audit: Audit::new(env),
            refill: None,
            has_gap: false,
            failures: 0,
            is_outdated: false,
            // The commits of groups are held back until `Progress` releases them.
            upload_limit: Offset(if assignment.has_group_state { 0 } else { i64::MAX }),
            skips_until: wait_ms.map(|ms| env.now.mono.plus_ms(ms)),
            has_reported_wait: false,
            tier_end: None,
            task: None,
            retry_at: Mono(0),
            loaded_at: None,
            seal_wait: None,
        }
    }

    /// Asserts in debug builds that the parts of the state agree with the assignment.
    pub(crate) fn check_invariants(&self) {
        debug_assert_eq!(self.leader.is_some(), self.assignment.role != Role::Follower);
        debug_assert!(self.refill.is_none() || self.leader.is_some(), "only a leader refills");
        if let Some(manifest) = &self.manifest {
            debug_assert_eq!(manifest.prefix, self.assignment.prefix);
        }
        self.lookups.check_invariants();
    }

    /// Cancels all work, and wakes the readers that wait for the partition.
    pub(crate) fn close(mut self, env: &mut Env, control: &mut Control) {
        let prefix = self.assignment.prefix;
        if let Some(task) = self.task {
            env.tasks.cancel(task);
            // A cancelled upload may leave objects that no manifest names.
            if self.leader.is_some() {
                control.sweep_later(env, prefix);
            }
        }

        env.end_upload(prefix.partition);
        self.lookups.fail_all(env, prefix.partition);
        env.events.push_back(Event::Readable(prefix.partition));
    }

    /// Returns whether the replica must take no records, because it may continue at the tier's end.
    pub(crate) fn is_skipping(&self, now: Mono) -> bool {
        self.skips_until.is_some_and(|until| now < until)
    }

    /// Makes a follower try to continue at the tier's end: once, or whenever `is_required`.
    pub(crate) fn skip(&mut self, now: Mono, is_required: bool) {
        if self.skips_until.is_none() || is_required && !self.is_skipping(now) {
            self.skips_until = Some(now.plus_ms(OPTIONAL_WAIT_MS));
            self.is_outdated = true;
        }
    }

    /// Returns the offset below which the known manifest and the log have the same history.
    pub(crate) fn common_end(&self, log: &Log) -> Option<Offset> {
        let manifest = self.manifest.as_ref()?;
        let end = manifest.common_end(log.epochs(), log.log_end_offset());
        Some(self.leader.as_ref().map_or(end, |leader| leader.limit_common_end(manifest, end)))
    }

    /// Returns the manifest if the current leader wrote it. Only that leader may truncate the tier,
    /// and it does so in its first commit.
    fn current_manifest(&self) -> Option<&Arc<Manifest>> {
        self.manifest.as_ref().filter(|manifest| {
            manifest.leader_epoch == self.assignment.epoch
                && self.leader.as_ref().is_none_or(|leader| leader.has_written(manifest))
        })
    }

    /// Returns the offset below which the replica no longer needs its own copy.
    fn offloadable_end(&self, log: &Log) -> Option<Offset> {
        let manifest = self.current_manifest()?;
        let end = self.common_end(log)?.min(manifest.sealed_end());
        Some(self.audit.replaceable(manifest, log).map_or(end, |damaged| damaged.min(end)))
    }

    /// Ends a leader's wait once the store has nothing to add to its log, and checks for a gap.
    fn compare_with_store(&mut self, control: &Control, log: &Log) {
        if self.leader.is_none() {
            return;
        }

        let is_wait_over = match &self.manifest {
            // What the store gains belongs to another cluster.
            _ if matches!(control.access(), Access::Rehearsal | Access::Replaced) => true,
            Some(_) => self.skips_until.is_some() && !self.needs_refill(log),
            None => self.assignment.role == Role::RestartedLeader && self.is_unavailable(control),
        };
        if is_wait_over {
            self.skips_until = None;
        }

        let covered = self.common_end(log).map(|end| end.max(log.log_start_offset()));
        self.has_gap = covered.is_some_and(|end| end < log.local_start_offset());
    }

    /// Reports that a leader cannot serve without the store, and keeps the retries frequent.
    fn await_store(&mut self, env: &mut Env, control: &mut Control) {
        let is_failing = self.failures > 0 || control.failures > 0;
        if self.leader.is_none() || !self.is_skipping(env.now.mono) || !is_failing {
            return;
        }

        self.retry_soon(env, control);
        if !self.has_reported_wait {
            self.has_reported_wait = true;
            let message = "the leader may lack uploaded records, so it serves no requests until it \
                           has read the store";
            let key = self.assignment.prefix.partition;
            env.events.push_back(Event::Problem(Some(key), message.to_owned()));
        }
    }

    /// Shortens the backoffs while clients wait for a first manifest. Later steps keep theirs,
    /// because they may repeat a whole download.
    pub(crate) fn retry_soon(&mut self, env: &mut Env, control: &mut Control) {
        if self.manifest.is_some() {
            return;
        }

        let soon = env.now.mono.plus_ms(AWAITED_RETRY_MS);
        control.verify_by(soon);
        self.retry_at = self.retry_at.min(soon);
        if env.now.mono < self.retry_at {
            env.visit_at(self.retry_at, self.assignment.prefix.partition);
        }
    }

    /// Returns whether some records in the store are known to be unreadable.
    pub(crate) const fn is_unreadable(&self) -> bool {
        self.has_gap || self.audit.is_failing()
    }

    /// Advances the lookups, deletes expired local segments that are uploaded, and starts the next
    /// task: an audit, or else the leader's or the follower's work. The log must be running.
    pub(crate) fn advance<M>(
        &mut self,
        env: &mut Env,
        control: &mut Control,
        log: &mut Log,
        ops: &mut Vec<Op<M>>,
    ) {
        let now = env.now;
        // A replica that still waits to skip ahead restarts its log at the tier's end.
        if let Some(end) = self.tier_end.take()
            && self.is_skipping(now.mono)
        {
            if log.can_rebase(end.offset) {
                let key = self.assignment.prefix.partition;
                return env.events.push_back(Event::Change(key, LogChange::Rebase(*end)));
            }
            self.retry_at = now.mono.plus_ms(RELOAD_MS);
        }

        self.compare_with_store(control, log);
        self.await_store(env, control);
        let has_lookups = self.advance_lookups(env, control, log, ops);

        // Once a damaged segment has left the disk, its records are read from the tier.
        let damaged = damaged_end(log).filter(|end| {
            self.assignment.prefix.tier.is_some() && Some(*end) <= self.common_end(log)
        });
        // `None` is less than any offset, so `max` ignores a missing end and `min` requires both.
        let expired = log.local_retention_end(now, ops).max(damaged);
        let uploaded = self.offloadable_end(log);
        if !has_lookups && let Some(end) = expired.min(uploaded) {
            log.offload(now, end, ops);
        }

        self.measure_lag(env, log);
        if self.task.is_some() || now.mono < self.retry_at || control.identity.is_none() {
            return;
        }

        if let Some(manifest) = &self.manifest
            && self.leader.as_ref().is_none_or(|leader| leader.is_idle() || !control.is_writable())
            && let Some(check) = self.audit.next(env, manifest, log, self.leader.is_some())
        {
            return self.spawn(env, |io| async move { check.run(&io).await.map(Outcome::Audited) });
        }

        if self.leader.is_some() {
            let result = if control.is_writable() {
                self.lead(env, control, log, expired, ops)
            } else {
                self.lead_without_writing(env, control, log, ops)
            };
            if let Err(error) = result {
                self.on_done(env, control, Err(error));
            }
        } else {
            let expired = expired.map(|end| end.min(log.last_stable_offset()));
            let awaited = expired.filter(|end| Some(*end) > uploaded);
            self.update_seal_wait(now.mono, log, awaited);
            self.follow(env, control, log, awaited.is_some());
        }
    }

    /// Starts, restarts or ends the [`SealWait`]. `awaited` is the end of the expired segments, if
    /// local retention cannot delete them yet.
    fn update_seal_wait(&mut self, now: Mono, log: &Log, awaited: Option<Offset>) {
        let tier_end = self.current_manifest().map(|manifest| manifest.end);
        // If the store already has these segments, only provisional entries delay their deletion.
        let expired = awaited.filter(|end| tier_end.is_some_and(|tier_end| *end <= tier_end));
        let log_end = log.log_end_offset();

        // The wait starts over when the expired segments or the log end offset change.
        self.seal_wait.take_if(|wait| Some(wait.expired) != expired || wait.log_end != log_end);
        if let Some(expired) = expired {
            self.seal_wait.get_or_insert(SealWait { since: now, expired, log_end });
        }
    }

    /// Returns the time between a follower's last read of the manifest and its next one.
    fn reload_pause_ms(&self, env: &Env) -> u64 {
        if self.is_outdated {
            return RELOAD_MS;
        }

        // Replicas roll at different offsets, so an idle leader may keep its provisional entries
        // for any time. Nothing shows when it replaces them, so the reads continue, but each pause
        // is as long as the wait before it.
        let waited_ms = match (&self.seal_wait, self.loaded_at) {
            (Some(wait), Some(loaded_at)) => loaded_at.since(wait.since) / 1_000_000,
            _ => 0,
        };
        waited_ms.min(env.settings.audit_interval_ms).max(env.settings.task_interval_ms)
    }

    /// Starts a follower's next read, only if it needs one. `expects_upload` means that
    /// local retention waits for records that the known manifest has in no ordinary entry.
    fn follow(&mut self, env: &mut Env, control: &Control, log: &Log, expects_upload: bool) {
        let now = env.now.mono;
        if self.is_skipping(now) && !self.is_outdated {
            match self.current_manifest().cloned() {
                // Every replica must have the records of provisional entries.
                Some(manifest) if manifest.sealed_end() > log.log_end_offset() => {
                    return self.read_tier_end(env, Arc::new(manifest.sealed()));
                }
                // The leader has yet to make its first commit.
                None if self
                    .manifest
                    .as_ref()
                    .is_none_or(|manifest| manifest.end > log.log_end_offset()) =>
                {
                    self.is_outdated = true;
                }
                // The tier has nothing to skip to, so the wait ends.
                _ => {
                    self.skips_until = Some(now);
                    self.failures = 0;
                }
            }
        }

        let pause_ms = self.reload_pause_ms(env);
        let due = self.loaded_at.map_or(now, |at| at.plus_ms(pause_ms));
        if due <= now && (self.is_outdated || expects_upload) {
            self.load(env, control);
        } else if self.is_outdated {
            env.visit_at(due, self.assignment.prefix.partition);
        }
    }

    /// Starts to read the manifest.
    fn load(&mut self, env: &mut Env, control: &Control) {
        let prefix = self.assignment.prefix;
        let cached = self.manifest.clone();
        let generation = control.identity.as_ref().map(|identity| identity.generation);
        // An unmounted store also has no manifest, which must not end a leader's wait.
        let is_awaited =
            matches!(self.assignment.role, Role::IncompleteLeader | Role::RefillingLeader)
                && self.is_skipping(env.now.mono);
        let expected = control.identity.clone().filter(|_| is_awaited);

        self.spawn(env, |io| async move {
            let pages = cached.as_ref().map_or(&[][..], |manifest| &manifest.pages);
            let manifest = manifest::load(&io, prefix, pages).await?;
            if manifest.version.is_none()
                && let Some(identity) = expected
            {
                identity.confirm(&io).await?;
            }
            if Some(manifest.generation) > generation {
                let message = "another cluster was restored from this store and has taken it over";
                return Err(Error { kind: ErrorKind::Replaced, message: message.to_owned() });
            }
            Ok(Outcome::Loaded(manifest))
        });
    }

    fn read_tier_end(&mut self, env: &mut Env, manifest: Arc<Manifest>) {
        self.spawn(
            env,
            |io| async move { read::tier_end(&io, &manifest).await.map(Outcome::TierEnd) },
        );
    }

    /// Starts the partition's only task, whose result goes to [`Self::on_done`].
    fn spawn<F: Future<Output = Result<Outcome>> + Send + 'static>(
        &mut self,
        env: &mut Env,
        task: impl FnOnce(Io) -> F,
    ) {
        let key = self.assignment.prefix.partition;
        self.task = Some(env.tasks.spawn(|io| {
            let task = task(io.clone());
            async move {
                let result = Box::new(task.await);
                Output::Partition { key, result, has_retried: io.has_retried() }
            }
        }));
    }

    /// Applies the result of the partition's task, and releases its upload slot.
    pub(crate) fn on_done(
        &mut self,
        env: &mut Env,
        control: &mut Control,
        result: Result<Outcome>,
    ) {
        if let Ok(Outcome::Claimed(.., missing)) = &result {
            self.audit.on_damaged(missing);
        }

        let prefix = self.assignment.prefix;
        self.task = None;
        env.end_upload(prefix.partition);
        if let Some(leader) = &mut self.leader {
            leader.on_done(env, control, &result);
        }
        if self.is_outdated {
            env.events.push_back(Event::Readable(prefix.partition));
        }

        match result {
            Ok(Outcome::Loaded(manifest)) => {
                // If more work follows, it may fail again, and the backoff must keep growing.
                if self.leader.is_none() && !self.is_skipping(env.now.mono) {
                    self.failures = 0;
                }
                self.loaded_at = Some(env.now.mono);
                self.is_outdated = false;
                self.manifest = Some(Arc::new(manifest));
            }
            Ok(Outcome::Committed(manifest, deleted) | Outcome::Claimed(manifest, deleted, _)) => {
                // A claim follows every failure, so only a commit that moves the end resets the
                // backoff.
                if self.manifest.as_ref().is_some_and(|old| old.end != manifest.end) {
                    self.failures = 0;
                }
                self.manifest = Some(Arc::new(manifest));
                self.skips_until = None;
                self.is_outdated = false;
                if let Err(error) = deleted {
                    env.report_failure(prefix.partition, error);
                    control.sweep_later(env, prefix);
                }
            }
            Ok(Outcome::Staged(_) | Outcome::Compared(_)) => {}
            Ok(Outcome::Audited(report)) => {
                self.is_outdated |= report.is_outdated;
                self.audit.on_report(env, prefix.partition, report);
            }
            Ok(Outcome::Refillable(sequence)) => self.refill = Some(Refill::new(sequence)),
            Ok(Outcome::Change(change)) => {
                env.events.push_back(Event::Change(prefix.partition, change));
                if self.refill.is_none() {
                    // If the log rejects the change, it is not repeated at once.
                    self.retry_at = env.now.mono.plus_ms(RELOAD_MS);
                }
            }
            Ok(Outcome::TierEnd(end)) => self.tier_end = Some(Box::new(end)),
            Err(error) => {
                if let Some(refill) = &mut self.refill {
                    refill.on_failure();
                }
                self.retry_at = env.on_failure(Some(prefix.partition), &mut self.failures, error);
                self.is_outdated = true;
                env.visit_at(self.retry_at, prefix.partition);
            }
        }
    }

    /// Returns whether requests that need a newer manifest should fail instead of wait.
    pub(crate) fn is_unavailable(&self, control: &Control) -> bool {
        self.failures > 0 || control.identity.is_none() && control.failures > 0
    }
}

/// Returns the end of the last local segment that has corrupt or missing data.
fn damaged_end(log: &Log) -> Option<Offset> {
    log.quarantined_segments().last().map(|base| log.backlog(base).segment_end)
}
