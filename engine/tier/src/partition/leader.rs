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

use millrace_engine::{Backlog, Log, Offset};
use millrace_io::{Mono, Op};

use super::{Done, Partition};
use crate::control::Control;
use crate::format::Manifest;
use crate::service::Env;
use crate::task::Io;
use crate::{Error, Event, Result, manifest, upload};

/// How soon a log that is preparing an upload is asked again, in milliseconds.
pub(super) const LOG_WAIT_MS: u64 = 20;
/// A partition is swept after this many commits, for what a paused old leader has left.
const SWEEP_COMMITS: i64 = 1024;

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
    /// The log end offset when this leadership began.
    first_offset: Offset,
    /// Since when the records below an offset have been waiting for their upload.
    pub waiting: Option<(Mono, Offset)>,
    /// An estimate of the bytes that are waiting.
    pub lag_bytes: u64,
    /// The end of the upload that the log is preparing.
    goal: Option<Offset>,
    /// The entries so far of a backup that will replace the current one.
    staged: Option<Manifest>,
    /// Whether a sweep was scheduled although the log is empty and nothing is claimed.
    has_swept_empty: bool,
    /// The offset that those entries must reach first.
    staged_goal: Offset,
}

impl Leader {
    pub(super) fn new(env: &Env, log: &Log) -> Self {
        Self {
            stage: Stage::Unread,
            writer: env.tasks.random(),
            first_offset: log.log_end_offset(),
            waiting: None,
            lag_bytes: 0,
            goal: None,
            staged: None,
            has_swept_empty: false,
            staged_goal: Offset(0),
        }
    }

    pub(super) const fn has_written(&self, manifest: &Manifest) -> bool {
        manifest.writer == self.writer
    }

    /// Another writer cannot have this leader's records, even if the epoch is the same.
    pub(super) fn limit_common_end(&self, manifest: &Manifest, end: Offset) -> Offset {
        if self.has_written(manifest) { end } else { end.min(self.first_offset) }
    }

    pub(super) fn on_done(&mut self, env: &Env, control: &mut Control, result: &Result<Done>) {
        self.staged = None;
        match result {
            Ok(Done::Loaded(_)) => self.stage = Stage::Read,
            Ok(Done::Committed(manifest, _)) => {
                let was_claim = self.stage != Stage::Claimed && manifest.sequence > 1;
                if was_claim || manifest.sequence % SWEEP_COMMITS == 0 {
                    control.sweep_later(env, manifest.prefix);
                }
                self.stage = Stage::Claimed;
            }
            Ok(Done::Staged(draft)) => self.staged = Some(draft.clone()),
            Ok(Done::TierEnd(_)) => {}
            Err(_) => self.stage = Stage::Unread,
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
        match (self.leader.as_ref().map(|it| it.stage), self.manifest.clone()) {
            _ if is_backup && log.log_end_offset() == Offset(0) => {
                // The cluster before a restore may have had the first upload in flight.
                if let Some(leader) = &mut self.leader
                    && control.identity.as_ref().is_some_and(|it| it.generation > 0)
                    && !std::mem::replace(&mut leader.has_swept_empty, true)
                {
                    control.sweep_later(env, self.assignment.prefix);
                }
            }
            (Some(Stage::Read), Some(current)) => return self.claim(env, control, log, current),
            (Some(Stage::Claimed), Some(current)) => {
                let start =
                    if is_backup { current.start } else { retention_start(env, log, &current) };
                // The start moves before objects go, so that no reader finds them missing. A new
                // leader's high watermark may lag, and a later call then succeeds.
                if start > log.log_start_offset() {
                    let _ = log.advance_log_start(env.now, start, ops);
                }
                self.upload(env, log, current, expired, ops);
            }
            _ => self.load(env, control),
        }
        Ok(())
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
            return Ok(());
        };
        let (assignment, log_end) = (self.assignment, log.log_end_offset());
        if (current.generation, current.leader_epoch) > (identity.generation, assignment.epoch) {
            let epoch = current.leader_epoch;
            return Err(Error::conflict(format!(
                "the leader of epoch {epoch} has taken over the tier"
            )));
        }
        if current.version.is_none() && log_end == Offset(0) {
            (self.skips_until, self.failures) = (None, 0);
            return Ok(());
        }
        // A restore finds partitions through the metadata, so that must be in the store first.
        if current.version.is_none() && control.backed_up < assignment.metadata_offset {
            control.backup_needed = control.backup_needed.max(assignment.metadata_offset);
            return Ok(());
        }
        let is_tiered = assignment.prefix.tier.is_some();
        if is_tiered && common == log_end && log_end < current.end {
            // The log is a prefix of the tier, so continuing at the tier's end loses nothing.
            self.skips_until = Some(Mono(u64::MAX));
            self.read_tier_end(env, current);
            return Ok(());
        }
        // Compacted replicas differ in their epochs. `upload` replaces such a backup as a whole.
        let diverges = common < current.end
            && (is_tiered || leader.first_offset < current.end && !leader.has_written(&current));
        let mut draft = Manifest {
            generation: identity.generation,
            leader_epoch: assignment.epoch,
            writer: leader.writer,
            ..(*current).clone()
        };
        let kept =
            if diverges { self.permit_truncation(env, common..current.end)? } else { current.end };
        let local_start = log.local_start_offset();
        if is_tiered && kept.max(log.log_start_offset()) < local_start {
            let from = kept.max(log.log_start_offset());
            self.report(env, format!("neither the tier nor the leader has the offsets from {from} to {}; consumers skip them", local_start.0 - 1));
        }
        if current.version.is_none() || diverges && kept <= current.start {
            draft.reset(local_start);
        }
        if is_tiered || diverges {
            draft.epochs = log.epochs().clone();
        }
        let (settings, snapshot, start) =
            (Arc::clone(&env.settings), log.first_snapshot(), log.log_start_offset());
        let may_trim = !is_pruned(log);
        self.spawn(env, |io| async move {
            if current.version.is_none() {
                identity.confirm(&io).await?;
            }
            let keys = manifest::list_current(&io, &current).await?;
            upload::truncate(&io, &settings, &mut draft, kept).await?;
            if may_trim {
                draft.trim(start);
            }
            if may_trim && draft.end < local_start {
                upload::skip_to(&io, &settings, &mut draft, local_start, &snapshot).await?;
            }
            let claimed = manifest::commit(&io, &current, draft, settings.page_entries).await?;
            let swept = manifest::sweep(&io, &claimed, keys).await;
            Ok(Done::Committed(claimed, swept))
        });
        Ok(())
    }

    /// Returns the start of `lost`, if the tier may drop those records. They were committed, so the
    /// rule is that of a follower.
    fn permit_truncation(
        &mut self,
        env: &mut Env,
        lost: std::ops::Range<Offset>,
    ) -> Result<Offset> {
        self.skips_until = None;
        let lack =
            format!("the leader lacks the uploaded offsets {} to {}", lost.start, lost.end.0 - 1);
        if !self.assignment.allows_loss {
            return Err(Error::conflict(format!(
                "{lack}. The tier keeps them, and uploads stop. To discard them, set \
                 unclean.leader.election.enable=true on the topic"
            )));
        }
        self.report(env, format!("{lack} after an unclean election; the tier discards them"));
        Ok(lost.start)
    }

    fn report(&self, env: &mut Env, message: String) {
        env.events.push_back(Event::Problem(Some(self.assignment.prefix.partition), message));
    }

    /// Tracks what waits for an upload. It needs no request, so it also works during an outage.
    pub(super) fn measure_lag(&mut self, env: &Env, log: &Log) {
        let uploaded = self.common_end(log).unwrap_or_default().max(log.local_start_offset());
        let Some(leader) = &mut self.leader else { return };
        let backlog = log.backlog(env.now, uploaded);
        let is_waiting = uploaded < log.high_watermark() && may_copy(env, log, backlog);
        leader.waiting.take_if(|(_, end)| *end <= uploaded || !is_waiting);
        leader.lag_bytes = 0;
        if is_waiting {
            leader.waiting.get_or_insert((env.now.mono, log.high_watermark()));
            leader.lag_bytes = backlog.segment_bytes + backlog.later_bytes;
        }
    }

    /// Commits a new log start, or else uploads the next entry if it is due.
    fn upload<M>(
        &mut self,
        env: &mut Env,
        log: &mut Log,
        current: Arc<Manifest>,
        expired: Option<Offset>,
        ops: &mut Vec<Op<M>>,
    ) {
        let (key, settings) = (current.prefix.partition, Arc::clone(&env.settings));
        let is_stale = current.prefix.tier.is_none()
            && (self.common_end(log) < Some(current.end) || is_stale_backup(env, log, &current));
        let Some(leader) = &mut self.leader else { return };
        let start = log.log_start_offset();
        if leader.staged.take_if(|staged| staged.end <= start).is_some() {
            // The next claim sweeps the staged objects.
            leader.stage = Stage::Read;
            return;
        }
        if start < current.start {
            return env.end_upload(key);
        }
        if start > current.start && leader.staged.is_none() && !is_pruned(log) {
            let mut draft = (*current).clone();
            draft.trim(start);
            if start > current.end {
                draft.epochs = log.epochs().clone();
            }
            return self.spawn(env, |io| async move {
                commit(&io, &current, draft, settings.page_entries).await
            });
        }
        let rewrites = is_stale || leader.staged.is_some();
        let from =
            if rewrites { leader.staged.as_ref().map_or(start, |it| it.end) } else { current.end };
        let backlog = log.backlog(env.now, from);
        let end = backlog.segment_end.min(log.last_stable_offset()).min(self.upload_limit);
        let is_due = |(since, _): (Mono, Offset)| {
            backlog.later_segments > 0 && end == backlog.segment_end
                || backlog.segment_bytes >= settings.object_bytes
                || expired > Some(from)
                || since.plus_ms(settings.upload_interval_ms) <= env.now.mono
        };
        leader.goal.take_if(|goal| *goal <= from || *goal > end);
        if end <= from || !(rewrites || leader.goal.is_some() || leader.waiting.is_some_and(is_due))
        {
            self.failures = 0;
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
        let mut draft = leader.staged.take().unwrap_or_else(|| (*current).clone());
        if rewrites && from == start {
            draft.reset(start);
            // A rewritten backup must have the records that superseded those it lacks.
            leader.staged_goal = current.end.max(log.last_stable_offset());
        }
        draft.epochs = log.epochs().clone();
        let commit_from =
            if rewrites { leader.staged_goal.max(log.superseding_end()) } else { from };
        let expiration_ms = log.spec().config.producer_id_expiration_ms;
        self.spawn(env, |io| async move {
            upload::append(&io, &settings, &mut draft, source, expiration_ms).await?;
            if draft.end < commit_from {
                return Ok(Done::Staged(draft));
            }
            commit(&io, &current, draft, settings.page_entries).await
        });
    }
}

async fn commit(io: &Io, current: &Manifest, draft: Manifest, page_entries: usize) -> Result<Done> {
    let next = manifest::commit(io, current, draft, page_entries).await?;
    let deleted = io.delete(&current.dropped_by(&next)).await;
    Ok(Done::Committed(next, deleted))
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
    is_overtaken
        || is_pruned(log) && backup.start < log.log_start_offset()
        || backup.size().1 > 2 * log.size_bytes() + u64::from(env.settings.chunk_bytes)
}

/// Returns the log start offset that `retention.ms` and `retention.bytes` ask for.
fn retention_start(env: &Env, log: &Log, manifest: &Manifest) -> Offset {
    let config = &log.spec().config;
    // Local bytes count only if the tier certainly lacks them, so no byte counts twice.
    let total = manifest.size().1 + log.backlog(env.now, manifest.end).later_bytes;
    let excess = config.retention_bytes.map_or(0, |limit| total.saturating_sub(limit));
    if !config.cleanup_delete {
        return manifest.start;
    }
    manifest.expired_end(env.now.wall, config.retention_ms, excess)
}

fn age_ms(env: &Env, since_ms: i64) -> u64 {
    u64::try_from(env.now.wall.0.saturating_sub(since_ms)).unwrap_or(0)
}
