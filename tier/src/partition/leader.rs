//! The leader's work: it claims the manifest, uploads, and applies retention.
//!
//! ```text
//! Unread ── load ──▶ Read ── claim ──▶ Claimed ──┐ upload or trim
//!    ▲                 │                  │  ▲   │
//!    └─── any failure ─┴──────────────────┘  └───┘
//! ```
//!
//! A claim is a commit, so it makes every write in flight fail: those of earlier leaders, and this
//! leader's own whose outcome is unknown.

use std::sync::Arc;

use millrace_engine::{Backlog, DeletionCause, LeaderEpoch, Log, Offset};
use millrace_io::{Mono, Op};

use super::{Outcome, Partition, Role, audit, damaged_end, history};
use crate::control::Control;
use crate::format::{Entry, Manifest};
use crate::service::Env;
use crate::task::Io;
use crate::upload::Form;
use crate::{Error, Event, Result, manifest, upload};

/// How soon a log that is preparing an upload is polled again, in milliseconds.
pub(super) const LOG_WAIT_MS: u64 = 20;
/// A partition is swept after this many commits, for what a paused old leader has left.
const SWEEP_COMMITS: i64 = 1024;
/// The shortest time for which retention waits for the next upload, in milliseconds.
const TRIM_DELAY_MS_MIN: u64 = 1_000;

#[derive(Clone, Copy, PartialEq, Eq)]
enum Stage {
    Unread,
    Read,
    Claimed,
}

pub(crate) struct Leader {
    stage: Stage,
    /// See [`Manifest::writer`].
    writer: u64,
    /// The log end offset when this leadership began, or the offset from which the log is known to
    /// differ from the tier.
    first_offset: Offset,
    /// The high watermark when this leadership began.
    pub(super) inherited_watermark: Offset,
    /// Since when the records below an offset have been waiting for their upload.
    pub waiting: Option<(Mono, Offset)>,
    /// An estimate of the bytes that are waiting.
    pub lag_bytes: u64,
    /// Whether the topic has `millrace.segment.compression`.
    pub wants_compression: bool,
    /// The end of the upload that the log is preparing.
    goal: Option<Offset>,
    /// The entries so far that will replace current ones.
    staged: Option<Manifest>,
    /// The offset that those entries must reach first.
    staged_goal: Offset,
    /// Whether a sweep was scheduled although the log is empty and nothing is claimed.
    has_swept_empty: bool,
    /// Whether the log's batches were compared with those of an earlier process in this epoch.
    is_compared: bool,
    /// Whether a task since the last upload has failed because an object is missing or corrupt.
    has_met_damage: bool,
    /// Until this time, the effect of retention waits for the commit of the next upload.
    trims_at: Mono,
}

/// What the next upload does to the manifest.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Upload {
    /// It adds a provisional entry.
    Provisional,
    /// It adds an ordinary entry at this offset, and replaces the entries from there on.
    From(Offset),
    /// It replaces a whole backup.
    Whole,
    /// It continues the staged entries.
    Staged(Offset),
}

impl Leader {
    pub(super) fn new(env: &Env, log: &Log) -> Self {
        Self {
            stage: Stage::Unread,
            writer: env.tasks.random(),
            first_offset: log.log_end_offset(),
            inherited_watermark: log.high_watermark(),
            waiting: None,
            lag_bytes: 0,
            wants_compression: false,
            goal: None,
            staged: None,
            has_swept_empty: false,
            staged_goal: Offset(0),
            is_compared: false,
            has_met_damage: false,
            trims_at: Mono(0),
        }
    }

    pub(super) const fn has_written(&self, manifest: &Manifest) -> bool {
        manifest.writer == self.writer
    }

    /// Returns whether no work of several tasks is in progress.
    pub(super) fn is_idle(&self) -> bool {
        self.stage == Stage::Claimed && self.staged.is_none()
    }

    /// Limits `end` to `first_offset` if `manifest` is from another writer, which cannot have this
    /// leader's records even if the epoch is the same.
    pub(super) fn limit_common_end(&self, manifest: &Manifest, end: Offset) -> Offset {
        let may_be_own = self.has_written(manifest) || manifest.writer == Manifest::UNKNOWN_WRITER;
        if may_be_own { end } else { end.min(self.first_offset) }
    }

    /// Returns the manifest that an upload from `from` extends, and sets the offset that it must
    /// reach before it replaces `current`.
    fn draft_for(
        &mut self,
        upload: Upload,
        current: &Manifest,
        log: &Log,
        from: Offset,
    ) -> Manifest {
        let mut draft = self.staged.take().unwrap_or_else(|| current.clone());
        match upload {
            Upload::Staged(_) => {}
            Upload::Whole => {
                draft.reset(log.log_start_offset());
                // A rewritten backup must have the records that superseded those it lacks.
                self.staged_goal = current.end.max(log.last_stable_offset());
            }
            Upload::Provisional | Upload::From(_) => {
                draft.trim(log.log_start_offset());
                draft.truncate(from);
                self.staged_goal = current.end;
            }
        }

        draft.epochs = log.epochs().clone();
        draft
    }

    /// Moves to the stage that follows a task's result, as the diagram above shows.
    pub(super) fn on_done(&mut self, env: &Env, control: &mut Control, result: &Result<Outcome>) {
        self.staged = None;
        match result {
            Ok(Outcome::Loaded(_)) => self.stage = Stage::Read,
            Ok(Outcome::Committed(manifest, _) | Outcome::Claimed(manifest, ..)) => {
                if self.stage == Stage::Claimed {
                    self.has_met_damage = false;
                }
                // An earlier writer's uploads may still arrive after a claim.
                let was_claim = self.stage != Stage::Claimed && manifest.sequence > 1;
                if was_claim || manifest.sequence % SWEEP_COMMITS == 0 {
                    control.sweep_later(env, manifest.prefix);
                }
                self.stage = Stage::Claimed;
            }
            Ok(Outcome::Staged(draft)) => self.staged = Some(draft.clone()),
            Ok(Outcome::Compared(differs_from)) => {
                self.is_compared = true;
                self.first_offset = differs_from.unwrap_or(self.first_offset);
            }
            Ok(Outcome::Audited(report)) if report.is_outdated => self.stage = Stage::Unread,
            Ok(
                Outcome::TierEnd(_)
                | Outcome::Audited(_)
                | Outcome::Refillable(_)
                | Outcome::Change(_),
            ) => {}
            Err(error) => {
                self.has_met_damage |= error.is_damage();
                self.stage = Stage::Unread;
            }
        }
    }
}

impl Partition {
    /// Starts the leader's next task. `expired` is the end of what exceeds local retention.
    pub(super) fn lead<M>(
        &mut self,
        env: &mut Env,
        control: &mut Control,
        log: &mut Log,
        expired: Option<Offset>,
        ops: &mut Vec<Op<M>>,
    ) -> Result<()> {
        let is_backup = self.assignment.prefix.tier.is_none();
        if is_backup
            && log.log_end_offset() == Offset(0)
            && !self.may_refill(log)
            && !self.has_begun_first_upload()
        {
            self.lead_empty_backup(env, control);
            return Ok(());
        }

        match (self.leader.as_ref().map(|leader| leader.stage), self.manifest.clone()) {
            (Some(Stage::Read), Some(current)) => {
                let is_comparing = self.compare_batches(env, log, &current, ops);
                if !is_comparing {
                    return self.claim(env, control, log, current);
                }
            }
            (Some(Stage::Claimed), Some(current)) if self.is_replaceable_by_backup(log) => {
                return self.advance_refill(env, log, current);
            }
            (Some(Stage::Claimed), Some(current)) => {
                let start =
                    if is_backup { current.start } else { retention_start(env, log, &current) };
                // The start moves before objects go, so that no reader finds them missing. A new
                // leader's high watermark may lag, and a later call then succeeds.
                if start > log.log_start_offset() {
                    let cause = if start > current.start {
                        DeletionCause::TierRetention
                    } else {
                        DeletionCause::Store
                    };
                    let _ = log.delete_records(env.now, start, cause, ops);
                }

                let must_wait = self.maintain(env, log, &current, start);
                if !must_wait {
                    self.upload(env, log, current, expired, ops);
                }
            }
            _ => self.load(env, control),
        }
        Ok(())
    }

    /// An empty log has nothing to back up, but the cluster before a restore may have had the first
    /// upload in flight. Its objects are swept once.
    fn lead_empty_backup(&mut self, env: &Env, control: &mut Control) {
        self.failures = 0;

        let was_restored =
            control.identity.as_ref().is_some_and(|identity| identity.generation > 0);
        if was_restored
            && let Some(leader) = &mut self.leader
            && !leader.has_swept_empty
        {
            leader.has_swept_empty = true;
            control.sweep_later(env, self.assignment.prefix);
        }
    }

    /// Returns whether the store has a manifest without entries. A power loss can interrupt the first
    /// upload and empty the log, and only a claim turns that upload's objects into garbage.
    fn has_begun_first_upload(&self) -> bool {
        self.manifest
            .as_ref()
            .is_some_and(|manifest| manifest.version.is_some() && manifest.end == Offset(0))
    }

    /// Returns whether the log needs records from the store, or may once the manifest is read.
    fn may_refill(&self, log: &Log) -> bool {
        self.needs_refill(log) || self.manifest.is_none() && self.assignment.role != Role::Leader
    }

    /// Compares the last batch that both the log and an earlier process of this epoch claim to have.
    /// Returns true while that is in progress.
    fn compare_batches<M>(
        &mut self,
        env: &mut Env,
        log: &mut Log,
        current: &Arc<Manifest>,
        ops: &mut Vec<Op<M>>,
    ) -> bool {
        let first = log.local_start_offset().max(current.start);
        let end = self.common_end(log).unwrap_or_default();
        let last = end.plus(-1);

        let is_verified = self
            .leader
            .as_ref()
            .is_none_or(|leader| leader.is_compared || leader.has_written(current));
        // Leader epochs suffice if they differ. A comparison also needs an intact local batch that
        // compaction has not touched.
        if is_verified
            || self.refill.is_some()
            || damaged_end(log) > Some(last)
            || current.leader_epoch != self.assignment.epoch
            || last < first.max(log.superseding_end())
        {
            return false;
        }

        let Some(source) = log.upload_source(env.now, last, end, ops) else {
            env.visit_at(env.now.mono.plus_ms(LOG_WAIT_MS), current.prefix.partition);
            return true;
        };

        let settings = Arc::clone(&env.settings);
        let current = Arc::clone(current);
        self.spawn(env, |io| async move {
            let differs = history::differs(&io, &settings, &current, source, last).await?;
            Ok(Outcome::Compared(differs.then_some(first)))
        });
        true
    }

    /// Makes the manifest this leader's, and reconciles it with the log.
    fn claim(
        &mut self,
        env: &mut Env,
        control: &mut Control,
        log: &Log,
        current: Arc<Manifest>,
    ) -> Result<()> {
        let (Some(leader), Some(identity), Some(common)) =
            (&self.leader, control.identity.clone(), self.common_end(log))
        else {
            debug_assert!(false, "only a leader that has read a writable store claims");
            return Ok(());
        };
        let assignment = self.assignment;
        let log_end = log.log_end_offset();
        let writer = leader.writer;
        check_not_superseded(&current, identity.generation, assignment.epoch)?;

        // The first manifest is written only when the log has records.
        if current.version.is_none() && log_end == Offset(0) {
            self.skips_until = None;
            self.failures = 0;
            return Ok(());
        }

        // A restore finds partitions through the metadata, so that must be in the store first.
        if current.version.is_none() && control.backed_up < assignment.metadata_offset {
            control.backup_needed = control.backup_needed.max(assignment.metadata_offset);
            return Ok(());
        }

        if self.needs_refill(log) {
            return self.advance_refill(env, log, current);
        }

        let is_tiered = assignment.prefix.tier.is_some();
        // Compacted replicas differ in their epochs. `upload` replaces such a backup as a whole.
        let is_shorter = leader.limit_common_end(&current, log_end) < current.end;
        // A repair does not know the epochs of the offsets that it skips.
        let is_skipped = current.end <= log_end && current.entries_from(common).all(Entry::is_lost);
        let diverges = common < current.end && !is_skipped && (is_tiered || is_shorter);

        let kept =
            if diverges { self.permit_truncation(env, &current, common)? } else { current.end };

        // A gap consists of offsets that neither the tier nor the local log has.
        let local_start = log.local_start_offset();
        let covered = kept.max(log.log_start_offset());
        let has_gap = covered < local_start;
        if has_gap {
            // A later leader that lacked the records has removed them from the tier.
            let was_truncated = assignment.role == Role::IncompleteLeader
                && log.epochs().entries().iter().all(|entry| entry.epoch != current.leader_epoch)
                && log.epoch_of(covered).is_some_and(|epoch| epoch < current.leader_epoch);
            self.permit_gap(env, covered..local_start, diverges || was_truncated)?;
        }

        let mut draft = Manifest {
            generation: identity.generation,
            leader_epoch: assignment.epoch,
            writer,
            ..(*current).clone()
        };
        if current.version.is_none() || diverges && kept <= current.start {
            draft.reset(local_start);
        }
        if is_tiered || diverges {
            draft.epochs = log.epochs().clone();
        }

        let settings = Arc::clone(&env.settings);
        let snapshot = log.first_snapshot();
        let start = log.log_start_offset();
        let may_trim = !is_pruned(log);
        self.spawn(env, |io| async move {
            if current.version.is_none() {
                identity.confirm(&io).await?;
            }
            let keys = manifest::list_current(&io, &current).await?;
            let missing = audit::find_missing(&current, &keys, local_start);

            if diverges || has_gap {
                upload::seal_at(&io, &settings, &mut draft, kept).await?;
            }
            if may_trim {
                draft.trim(start);
            }
            if may_trim && draft.end < local_start {
                upload::skip_to(&io, &mut draft, local_start, &snapshot).await?;
            }

            let claimed = manifest::commit(&io, &current, draft, settings.page_entries).await?;
            // A restore fences only the manifests that it finds, and this one may have come too late.
            if claimed.entries().next().is_none() {
                identity.confirm(&io).await?;
            }

            let swept = manifest::sweep(&io, &claimed, keys).await;
            Ok(Outcome::Claimed(claimed, swept, missing))
        });
        Ok(())
    }

    /// Returns `from`, if the tier may drop its records from there on. They were committed, so the
    /// rule is that of a follower.
    fn permit_truncation(
        &mut self,
        env: &mut Env,
        current: &Manifest,
        from: Offset,
    ) -> Result<Offset> {
        self.skips_until = None;
        if let Some(&Entry { uploaded_ms, .. }) = current.entries().next_back() {
            let key = current.prefix.partition;
            env.events.push_back(Event::Diverged { key, from, uploaded_ms });
        }

        let problem =
            format!("the leader lacks the uploaded offsets {from} to {}", current.end.plus(-1));
        if !self.assignment.allows_loss {
            return Err(Error::conflict(format!(
                "{problem}. The tier keeps them, and uploads stop. To discard them, set \
                 unclean.leader.election.enable=true on the topic"
            )));
        }
        self.report(env, format!("{problem} after an unclean election; the tier discards them"));
        Ok(from)
    }

    /// Fails unless the gap results from an unclean election that the operator has allowed. In any
    /// other case the records may still exist, for example in the bucket that this one copies.
    fn permit_gap(
        &self,
        env: &mut Env,
        gap: std::ops::Range<Offset>,
        is_from_election: bool,
    ) -> Result<()> {
        let problem = format!(
            "neither the tier nor the leader has the offsets from {} to {}",
            gap.start,
            gap.end.plus(-1)
        );
        if !(is_from_election && self.assignment.allows_loss) {
            return Err(Error::conflict(format!(
                "{problem}, so their reads fail and uploads stop. The manifest is missing or older than \
                 the log: check that millrace.tier.url is not an outdated copy, and see `millrace \
                 tier repair`. If the records are gone, add --partition {} --skip-to {}",
                self.assignment.prefix.partition.index, gap.end
            )));
        }
        self.report(env, format!("{problem} after an unclean election; consumers skip them"));
        Ok(())
    }

    fn report(&self, env: &mut Env, message: String) {
        env.events.push_back(Event::Problem(Some(self.assignment.prefix.partition), message));
    }

    /// Tracks what waits for an upload. It needs no request, so it also works during an outage.
    pub(super) fn measure_lag(&mut self, env: &Env, log: &Log) {
        let uploaded = self.common_end(log).unwrap_or_default().max(log.local_start_offset());
        let Some(leader) = &mut self.leader else { return };
        let backlog = log.backlog(uploaded);
        let is_waiting = uploaded < log.high_watermark() && may_copy(env, log, backlog);

        // A wait ends once the offset that it began with is uploaded, and the next one starts.
        leader.waiting.take_if(|(_, end)| *end <= uploaded || !is_waiting);
        leader.lag_bytes = 0;
        if is_waiting {
            leader.waiting.get_or_insert((env.now.mono, log.high_watermark()));
            leader.lag_bytes = backlog.segment_bytes + backlog.later_bytes;
        }
    }

    /// Does what must precede an upload: it commits a new log start, or merges provisional entries
    /// that the log cannot replace. Returns true if no upload may start. `retained` is the start
    /// that retention requires.
    fn maintain(
        &mut self,
        env: &mut Env,
        log: &Log,
        current: &Arc<Manifest>,
        retained: Offset,
    ) -> bool {
        let is_stale = self.is_stale(env, log, current);
        let Some(leader) = &mut self.leader else {
            debug_assert!(false, "a follower maintains the tier");
            return true;
        };

        let start = log.log_start_offset();
        if leader.staged.take_if(|staged| staged.end <= start).is_some() {
            // The next claim sweeps the staged objects.
            leader.stage = Stage::Read;
            return true;
        }

        // Uploads wait until `lead` has advanced the log start to that of the manifest.
        if start < current.start {
            env.end_upload(current.prefix.partition);
            return true;
        }

        if current.end.max(start) < log.local_start_offset() {
            // The next claim reports the gap.
            leader.stage = Stage::Read;
            return true;
        }

        // A restore would undo DeleteRecords for good, but expired records just expire again.
        let can_wait = start <= retained && env.now.mono < leader.trims_at;
        let trims = start > current.start && !is_pruned(log) && !can_wait;
        let merges = !trims && !is_stale && !has_provisional_records(log, current);
        if leader.staged.is_some() || !trims && !merges {
            return false;
        }

        let settings = Arc::clone(&env.settings);
        let current = Arc::clone(current);
        let mut draft = (*current).clone();
        draft.trim(start);
        if start > current.end {
            draft.epochs = log.epochs().clone();
        }

        self.spawn(env, |io| async move {
            if merges {
                upload::seal_at(&io, &settings, &mut draft, current.end).await?;
            }
            commit(&io, &current, draft, settings.page_entries).await
        });
        true
    }

    /// Returns whether `current` is a backup that must be replaced as a whole.
    fn is_stale(&self, env: &Env, log: &Log, current: &Manifest) -> bool {
        let has_met_damage = self.leader.as_ref().is_some_and(|leader| leader.has_met_damage);
        current.prefix.tier.is_none()
            && (self.common_end(log) < Some(current.end)
                || is_stale_backup(env, log, current)
                || self.audit.replaceable(current, log).is_some()
                || has_met_damage && !has_provisional_records(log, current))
    }

    /// Returns the upload that is due.
    fn due_upload(
        &self,
        env: &Env,
        log: &Log,
        current: &Manifest,
        expired: Option<Offset>,
    ) -> Option<Upload> {
        let leader = self.leader.as_ref()?;
        let settings = &env.settings;
        let sealed = current.sealed_end().max(log.log_start_offset());

        if let Some(staged) = &leader.staged {
            return Some(Upload::Staged(staged.end));
        }
        if self.is_stale(env, log, current) {
            return Some(Upload::Whole);
        }
        if let Some(damaged) = self.audit.replaceable(current, log) {
            return Some(Upload::From(damaged.max(log.log_start_offset()).min(sealed)));
        }

        // An ordinary entry is due when its segment has rolled and is stable, when it has reached
        // the size of an object, or when local retention waits for it.
        let unsealed = log.backlog(sealed);
        let is_segment_stable =
            unsealed.later_segments > 0 && unsealed.segment_end <= log.last_stable_offset();
        let is_complete = is_segment_stable
            || unsealed.segment_bytes >= settings.object_bytes
            || expired > Some(sealed);
        if sealed < current.end && (is_complete || env.provisional_max == 0) {
            return Some(Upload::From(sealed));
        }

        let (since, _) = leader.waiting?;
        let is_late = since.plus_ms(settings.upload_interval_ms) <= env.now.mono;
        // If local retention is shorter than the pauses of the log, each provisional entry would be
        // replaced alone, and only add requests.
        let keeps_records = log.local_start_offset() < current.end;
        let is_provisional = !is_complete
            && keeps_records
            && current.provisional().len() < env.provisional_max
            && log.backlog(current.end).segment_bytes < settings.provisional_bytes;
        let upload = if is_provisional { Upload::Provisional } else { Upload::From(sealed) };
        (is_complete || is_late || leader.goal.is_some()).then_some(upload)
    }

    /// Uploads the next entry if it is due.
    fn upload<M>(
        &mut self,
        env: &mut Env,
        log: &mut Log,
        current: Arc<Manifest>,
        expired: Option<Offset>,
        ops: &mut Vec<Op<M>>,
    ) {
        let key = current.prefix.partition;
        let settings = Arc::clone(&env.settings);
        let due = self.due_upload(env, log, &current, expired);
        let Some(leader) = &mut self.leader else {
            debug_assert!(false, "a follower uploads");
            return;
        };

        let start = log.log_start_offset();
        let from = match due {
            Some(Upload::From(offset) | Upload::Staged(offset)) => offset,
            Some(Upload::Whole) => start,
            Some(Upload::Provisional) | None => current.end,
        };

        let backlog = log.backlog(from);
        let end = backlog.segment_end.min(log.last_stable_offset()).min(self.upload_limit);
        // Replacing entries must not upload the records that the topic's settings hold back.
        let is_held_back = current.prefix.tier.is_some() && leader.waiting.is_none();
        let end = if is_held_back { end.min(current.end) } else { end };
        leader.goal.take_if(|goal| *goal <= from || *goal > end);

        // Provisional entries are not replaced while a part of their own records is held back.
        let is_early = matches!(due, Some(Upload::From(_))) && self.upload_limit < current.end;
        let due = match due {
            Some(due) if from < end && !is_early => due,
            _ => {
                self.failures = 0;
                return env.end_upload(key);
            }
        };

        // The upload slot must not wait for the repair of a segment.
        let is_quarantined = log
            .quarantined_segments()
            .any(|base| log.backlog(base).segment_end == backlog.segment_end);
        if is_quarantined {
            return env.end_upload(key);
        }
        if !env.begin_upload(key) {
            return;
        }

        // The goal is fixed, because a sync would never catch up with a busy log.
        let goal = *leader.goal.get_or_insert(end);
        let Some(source) = log.upload_source(env.now, from, goal, ops) else {
            return env.visit_at(env.now.mono.plus_ms(LOG_WAIT_MS), key);
        };
        leader.goal = None;

        let mut draft = leader.draft_for(due, &current, log, from);

        // Entries are only staged until the draft reaches `commit_from`.
        let superseding_end =
            if current.prefix.tier.is_none() { log.superseding_end() } else { from };
        let commit_from = leader.staged_goal.max(superseding_end);

        let form = if due == Upload::Provisional {
            Form::Provisional
        } else if leader.wants_compression && env.may_compress {
            Form::Compressed
        } else {
            Form::Plain
        };
        if form == Form::Provisional {
            let delay_ms = settings.upload_interval_ms.saturating_mul(2).max(TRIM_DELAY_MS_MIN);
            leader.trims_at = env.now.mono.plus_ms(delay_ms);
        }

        let expiration_ms = log.spec().config.producer_id_expiration_ms;
        self.spawn(env, |io| async move {
            upload::append(&io, &settings, &mut draft, source, expiration_ms, form).await?;
            if draft.end < commit_from {
                return Ok(Outcome::Staged(draft));
            }
            commit(&io, &current, draft, settings.page_entries).await
        });
    }
}

/// Fails if a later leader has claimed the manifest.
fn check_not_superseded(current: &Manifest, generation: i32, epoch: LeaderEpoch) -> Result<()> {
    if (current.generation, current.leader_epoch) <= (generation, epoch) {
        return Ok(());
    }
    let later = current.leader_epoch;
    Err(Error::conflict(format!("the leader of epoch {later} has taken over the tier")))
}

/// Commits `draft`, and deletes the objects that only `current` names.
async fn commit(
    io: &Io,
    current: &Manifest,
    draft: Manifest,
    page_entries: usize,
) -> Result<Outcome> {
    let next = manifest::commit(io, current, draft, page_entries).await?;
    let deleted = io.delete(&current.dropped_by(&next)).await;
    Ok(Outcome::Committed(next, deleted))
}

/// Returns whether the log has the records of all provisional entries, untouched by compaction.
fn has_provisional_records(log: &Log, manifest: &Manifest) -> bool {
    let from = manifest.sealed_end().max(log.log_start_offset());
    if from < manifest.end && damaged_end(log) > Some(from) {
        return false;
    }
    if manifest.end <= from || manifest.prefix.tier.is_some() {
        return log.local_start_offset() <= from;
    }
    // Compaction could run between the uploads from two segments.
    log.superseding_end() <= from && manifest.end <= log.backlog(from).segment_end
}

/// Applies `remote.log.copy.disable` and `remote.copy.lag.*` to the first segment of a backlog.
fn may_copy(env: &Env, log: &Log, backlog: Backlog) -> bool {
    let config = &log.spec().config;
    !config.is_copy_disabled
        && config.tier.is_none_or(|tier| {
            tier.copy_lag_ms.is_some_and(|ms| age_ms(env, backlog.newest_ms) >= ms)
                || tier.copy_lag_bytes.is_some_and(|bytes| backlog.later_bytes >= bytes)
        })
}

/// Returns whether a backed-up log is kept short by its coordinator, which writes its state again
/// and then advances the log start. Trimming its backup could remove the only copy of that state.
fn is_pruned(log: &Log) -> bool {
    let config = &log.spec().config;
    config.tier.is_none() && !config.cleanup_compact
}

/// Returns whether a backed-up log must be uploaded again as a whole: its backup is mostly
/// superseded records, or compaction may have removed tombstones that the backup lacks.
fn is_stale_backup(env: &Env, log: &Log, backup: &Manifest) -> bool {
    let is_overtaken = backup.end < log.superseding_end();
    let (_, backup_bytes) = backup.size();
    is_overtaken
        || is_pruned(log) && backup.start < log.log_start_offset()
        || backup_bytes > 2 * log.size_bytes() + u64::from(env.settings.chunk_bytes)
}

/// Returns the log start offset that `retention.ms` and `retention.bytes` require.
fn retention_start(env: &Env, log: &Log, manifest: &Manifest) -> Offset {
    let config = &log.spec().config;
    if !config.cleanup_delete {
        return manifest.start;
    }

    // Local bytes count only if the tier certainly lacks them, so no byte counts twice.
    let (_, remote_bytes) = manifest.size();
    let total = remote_bytes + log.backlog(manifest.end).later_bytes;
    let excess = config.retention_bytes.map_or(0, |limit| total.saturating_sub(limit));
    let retention_ms = if env.is_expiry_paused { None } else { config.retention_ms };
    manifest.expired_end(env.now.wall, retention_ms, excess)
}

/// Returns the age of a timestamp, which is zero if it lies in the future.
fn age_ms(env: &Env, since_ms: i64) -> u64 {
    u64::try_from(env.now.wall.0.saturating_sub(since_ms)).unwrap_or(0)
}
