//! Runs one move: it copies a partition's directory, and then switches the log to the copy.
//!
//! ```text
//! prepare ─▶ copy in passes ─▶ pause ─▶ last pass ─▶ old directory ─▶ compare ─▶ copy takes
//!                  ▲           writes                becomes -delete     │        the name
//!                  └───────────────── rename it back ◀── it has changed ─┘
//! ```
//!
//! The rename to `-delete` commits the move. `docs/FORMAT.md` shows why a crash is always safe.

use std::path::PathBuf;

use millrace_engine::copy::DirectoryCopy;
use millrace_engine::{Log, Offset, Shortfall, SpaceReservation, SpaceUse};
use millrace_io::{Completion, Details, IoError, IoErrorKind, Mono, Op};

use super::held::HeldOps;
use super::{Future, TOKEN};
use crate::context::move_id::{DELETE, suffixed_name};
use crate::context::{Context, MessageBatch, PartitionId};
use crate::replicas::Partition;
use crate::replicas::copies::room_for_moves;
use crate::replicas::sizes::stored_bytes;

/// The size of one read and write.
const PIECE_BYTES: u32 = 1 << 20;
/// Writes are paused when the copy lacks at most this much, or when a pass was this short.
const LAG_BYTES_MAX: u64 = 1 << 20;
const SHORT_PASS_MS: u64 = 100;
/// Writes continue if the log has not become idle after this time.
const PAUSE_MS_MAX: u64 = 2_000;
/// The delay before a step is repeated.
const RETRY_MS: u64 = 100;

/// The step that is in flight or next.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Stage {
    Create,
    /// The partition's name must be free in the destination.
    CheckName,
    SyncCreation,
    /// Writes continue and a new pass begins.
    Resume,
    Copy,
    Pause,
    LastPass,
    /// The old directory is renamed to `-delete`.
    Retire,
    /// An operation of another component may have been in flight during the last pass.
    Compare,
    SyncRetired,
    /// The copy is renamed to the partition's name.
    Promote,
    SyncPromoted,
    /// The old directory gets its name back.
    Restore,
    SyncRestored,
}

/// The result of a step.
#[derive(Debug)]
pub(super) enum Progress {
    Submitted,
    /// The next step can follow after the log's turn.
    Continue,
    /// The move waits for the log, or until a time.
    Wait(Option<Mono>),
    End(End),
}

#[derive(Debug)]
pub(super) enum End {
    Moved,
    /// The move was cancelled or redirected, or the broker is stopping.
    Interrupted,
    /// The partition stays where it is.
    Failed(String),
    /// A rename may or may not be durable, so neither directory may change before the next startup.
    Undecided(String),
}

#[derive(Debug)]
pub(super) struct Active {
    pub id: PartitionId,
    /// The token owner of the log.
    pub owner: u32,
    pub future: Future,
    pub copy: DirectoryCopy,
    pub replaced_name: String,
    /// The offset from which the log has changed bytes that may have been copied.
    pub rewritten: Option<Offset>,
    /// A destination that was requested too late to redirect this move.
    pub next_dir: Option<usize>,
    /// When the current pass or the pause began.
    pub since: Mono,
    /// The two log directories, and the name of the partition's directory in both.
    from: PathBuf,
    to: PathBuf,
    name: String,
    stage: Stage,
    /// The result, which takes effect once the old directory has its name back if it needs to.
    end: Option<End>,
    not_before: Mono,
    /// The bytes that the throttle allows for the next read.
    granted: Option<u32>,
    /// This is set while the log is frozen.
    held: Option<HeldOps>,
    space: SpaceReservation,
}

impl Active {
    pub(super) fn new(
        cx: &Context,
        partition: &Partition,
        future: Future,
        space: SpaceReservation,
    ) -> Self {
        let id = partition.id;
        let to = cx.setup.log_dirs[future.dir].path.clone();
        Self {
            id,
            owner: partition.log.spec().owner,
            copy: DirectoryCopy::new(TOKEN, to.join(&future.name)),
            replaced_name: suffixed_name(&partition.topic, id.index, future.unique.0, DELETE),
            rewritten: None,
            next_dir: None,
            since: cx.now.mono,
            from: cx.setup.log_dirs[partition.log_dir].path.clone(),
            to,
            name: partition.name(),
            stage: Stage::Create,
            end: None,
            not_before: Mono(0),
            granted: None,
            held: None,
            space,
            future,
        }
    }

    /// Whether the renames have begun, so that the move can no longer be interrupted.
    pub(super) fn is_switching(&self) -> bool {
        self.stage >= Stage::Retire
    }

    /// Whether the log's writes are paused, or may be until the next step resumes them.
    pub(super) fn delays_clients(&self) -> bool {
        self.stage >= Stage::Pause || self.stage == Stage::Resume
    }

    pub(super) fn hold_ops(&mut self, cx: &mut Context) {
        if let Some(held) = &mut self.held {
            held.take_from(&mut cx.ops, &self.from.join(&self.name));
        }
    }

    /// Submits the operations that were held while the log was frozen, adapted to the move's
    /// result.
    pub(super) fn release_ops(&mut self, cx: &mut Context, end: &End) {
        let Some(mut held) = self.held.take() else { return };
        match end {
            End::Moved => held.redirect(&self.from, &self.to),
            // The log would take its directory for removed, and create it again.
            End::Undecided(_) => held.discard(self.owner),
            End::Interrupted | End::Failed(_) => {}
        }
        held.release(&mut cx.ops);
    }

    /// Takes the next step. No operation may be in flight.
    pub(super) fn advance(&mut self, cx: &mut Context, partition: &mut Partition) -> Progress {
        // A result waits while the old directory is getting its name back.
        if self.stage < Stage::Restore
            && let Some(end) = self.end.take()
        {
            return Progress::End(end);
        }
        let is_offline = partition.has_failed() || cx.directory_ids[self.future.dir].is_none();
        if is_offline && !self.is_switching() {
            return Progress::End(End::Failed("the log or the destination is offline".to_owned()));
        }
        // Resuming is never delayed, because writes may still be paused.
        if cx.now.mono < self.not_before && self.stage != Stage::Resume {
            return Progress::Wait(Some(self.not_before));
        }

        let token = TOKEN;
        let log = &mut partition.log;
        let old = self.from.join(&self.name);
        let new = self.to.join(&self.name);
        let retired = self.from.join(&self.replaced_name);
        let future = self.to.join(&self.future.name);

        let op = match self.stage {
            Stage::Create => Op::MakeDir { token, path: future, is_new: false },
            Stage::CheckName => Op::List { token, path: new, details: Details::None },
            Stage::Resume => {
                self.release_ops(cx, &End::Interrupted);
                log.begin_move(cx.now, &mut cx.ops);
                let is_last = false;
                self.copy.begin_pass(is_last);
                self.since = cx.now.mono;
                return self.enter(Stage::Copy);
            }
            Stage::Copy | Stage::LastPass => return self.copy_more(cx, log),
            Stage::Pause => return self.freeze(cx, log),
            Stage::Retire => Op::Rename { token, from: old, to: retired },
            Stage::Compare => Op::List { token, path: retired, details: Details::All },
            Stage::Promote => Op::Rename { token, from: future, to: new },
            Stage::Restore => Op::Rename { token, from: retired, to: old },
            Stage::SyncRetired | Stage::SyncRestored => {
                Op::SyncDir { token, path: self.from.clone() }
            }
            Stage::SyncCreation | Stage::SyncPromoted => {
                Op::SyncDir { token, path: self.to.clone() }
            }
        };
        cx.ops.push(op);
        Progress::Submitted
    }

    const fn enter(&mut self, stage: Stage) -> Progress {
        self.stage = stage;
        Progress::Continue
    }

    /// Copies the next piece. At the end of a pass, it decides whether another one is needed.
    fn copy_more(&mut self, cx: &mut Context, log: &mut Log) -> Progress {
        let is_last = self.stage == Stage::LastPass;
        if !is_last && !log.can_be_copied() {
            return Progress::Wait(None);
        }
        if let Some(offset) = self.rewritten.take() {
            self.copy.invalidate_from(log, offset);
            return self.enter(Stage::Resume);
        }

        // The last pass is not throttled, because writes are paused during it.
        if !is_last
            && self.granted.is_none()
            && let Some(wanted) = self.copy.wants_bytes()
        {
            (self.granted, self.not_before) = reserve(cx, wanted);
            return Progress::Continue;
        }
        let bytes_max = self.granted.take().unwrap_or(PIECE_BYTES);
        if self.copy.advance(log, cx.system_now(), bytes_max, &mut cx.ops) {
            return Progress::Submitted;
        }

        if is_last {
            return self.enter(Stage::Retire);
        }
        let (copied_bytes, _) = self.copy.progress(log);
        let lag = log.size_bytes() - copied_bytes;
        if lag > LAG_BYTES_MAX && cx.now.mono > self.since.plus_ms(SHORT_PASS_MS) {
            return self.enter(Stage::Resume);
        }

        log.pause_writes();
        self.since = cx.now.mono;
        self.enter(Stage::Pause)
    }

    /// Begins the last pass once the paused log is idle, or resumes writes if that takes too long.
    fn freeze(&mut self, cx: &Context, log: &mut Log) -> Progress {
        let until = self.since.plus_ms(PAUSE_MS_MAX);
        if !cx.segment_files.is_changing(&log.spec().dir) && log.try_freeze() {
            self.held = Some(HeldOps::default());
            let is_last = true;
            self.copy.begin_pass(is_last);
            self.enter(Stage::LastPass)
        } else if cx.now.mono < until {
            Progress::Wait(Some(until))
        } else {
            self.not_before = cx.now.mono.plus_ms(PAUSE_MS_MAX);
            self.enter(Stage::Resume)
        }
    }

    /// Chooses the move's next stage from the result of its operation.
    pub(super) fn on_completion(
        &mut self,
        cx: &mut Context,
        log: &Log,
        completion: Completion<MessageBatch>,
    ) {
        if let Completion::Wrote { chunks, result: Ok(()), .. } = &completion {
            let bytes = chunks.iter().map(|chunk| chunk.len() as u64).sum();
            cx.counters.log_dir_move_bytes.add(bytes);

            // Producers may have filled the destination since the move began.
            self.space.record_written(bytes);
            if self.space.check(1).is_err() {
                self.end = Some(End::Failed("its disk is full".to_owned()));
            }
        }

        let next = match (self.stage, completion) {
            (Stage::Copy | Stage::LastPass, completion) => {
                self.copy.on_completion(log, completion, &mut cx.ops).map(|()| self.stage)
            }
            (Stage::CheckName, Completion::Listed { result, .. }) => match result {
                Err(error) if error.kind == IoErrorKind::NotFound => Ok(Stage::SyncCreation),
                Err(error) => Err(error),
                Ok(_) => {
                    self.end = Some(End::Failed(format!("{} already exists there", self.name)));
                    return;
                }
            },
            // If the old directory has changed since the last pass, its rename is undone.
            (_, Completion::Listed { result, .. }) => result.map(|listing| {
                if self.copy.is_current(&listing) { Stage::SyncRetired } else { Stage::Restore }
            }),
            (_, Completion::Done { result, .. }) => result.map(|()| self.after_success()),
            _ => unreachable!("the other stages only operate on directories"),
        };
        self.stage = next.unwrap_or_else(|error| self.after_error(cx, error));
    }

    /// Returns the stage that follows a successful operation on a directory.
    fn after_success(&mut self) -> Stage {
        match self.stage {
            Stage::Create => Stage::CheckName,
            Stage::Retire => Stage::Compare,
            Stage::SyncRetired => Stage::Promote,
            Stage::Promote => Stage::SyncPromoted,
            Stage::Restore => Stage::SyncRestored,
            Stage::SyncCreation | Stage::SyncRestored => Stage::Resume,
            Stage::SyncPromoted => self.finish(End::Moved),
            Stage::CheckName
            | Stage::Resume
            | Stage::Copy
            | Stage::Pause
            | Stage::LastPass
            | Stage::Compare => self.stage,
        }
    }

    /// Returns the stage after a failed operation, and sets the result if the move must end.
    fn after_error(&mut self, cx: &Context, error: IoError) -> Stage {
        let is_copying = matches!(self.stage, Stage::Copy | Stage::LastPass);
        // A lack of file descriptors or memory is transient, so the step is retried.
        if error.kind == IoErrorKind::Exhausted {
            self.not_before = cx.now.mono.plus_ms(RETRY_MS);
            return if is_copying { Stage::Resume } else { self.stage };
        }

        // After a device error, a rename may have taken effect nevertheless.
        let had_no_effect = error.kind != IoErrorKind::Device;
        let failed = End::Failed(error.to_string());
        if !self.is_switching() || (self.stage == Stage::Retire && had_no_effect) {
            self.end = Some(failed);
            self.stage
        } else if self.stage == Stage::Promote && had_no_effect {
            self.end = Some(failed);
            Stage::Restore
        } else {
            let to = self.to.display();
            self.finish(End::Undecided(format!(
                "the last step of its move to {to} failed: {error}"
            )))
        }
    }

    /// Ends the renames. The move counts as switching until the result has taken effect.
    fn finish(&mut self, end: End) -> Stage {
        self.end = Some(end);
        Stage::SyncPromoted
    }
}

/// A log does not fit into the destination.
#[derive(Debug, thiserror::Error)]
#[error("it needs {needed} bytes, and {free} are free")]
pub(super) struct NoSpace {
    needed: u64,
    free: u64,
}

/// Refuses a move that would fill the destination, where other partitions need the space.
pub(super) fn check_space(cx: &Context, dir: usize, log: &Log) -> Result<(), NoSpace> {
    let free =
        cx.disk_space.get(dir).copied().flatten().map_or(u64::MAX, |space| space.bytes_usable);
    let usage = cx.disk_budgets.get(dir).map_or_default(|budget| budget.usage());
    let free = free.min(usage.growth_bytes_max()).min(room_for_moves(cx, dir));
    let needed = stored_bytes(cx, log);
    if needed > free { Err(NoSpace { needed, free }) } else { Ok(()) }
}

/// Reserves the space of a move. It must not displace records under retention by disk either.
pub(super) fn reserve_space(
    cx: &Context,
    dir: usize,
    log: &Log,
) -> Result<SpaceReservation, Shortfall> {
    let bytes = stored_bytes(cx, log);
    let reserved = cx.disk_budgets.get(dir).map_or(0, |budget| budget.reserved_growth_bytes());
    Shortfall::check(bytes, room_for_moves(cx, dir).saturating_sub(reserved))?;
    cx.reserve_space(dir, SpaceUse::Growth, bytes)
}

/// Returns how many of the `wanted` bytes the broker's throttle allows, and from when. A piece
/// takes a tenth of a second at most, so that a new rate soon applies. At a rate of 0, it returns
/// `None` and the time at which to ask again.
fn reserve(cx: &Context, wanted: u64) -> (Option<u32>, Mono) {
    let rate = cx.settings.move_bytes_per_second;
    if rate == 0 {
        return (None, cx.now.mono.plus_ms(RETRY_MS));
    }

    let bytes = wanted.min(rate.div_ceil(10)).min(PIECE_BYTES.into());
    let from = cx.setup.shared.limits.move_rate.reserve(cx.now.mono, rate, bytes);
    (u32::try_from(bytes).ok(), from)
}
