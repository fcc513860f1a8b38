//! Keeps a shard's files within the descriptor budget.
//!
//! Every `Op::Open` passes through here at the end of its turn. If the budget has no room, a
//! partition's open waits while all shards close idle files, so its log only sees a slow operation.
//! The files of other components, such as the metadata log, never wait for the budget.
//!
//! A log that is opening or closing holds files that it cannot shed, so such logs could wait for
//! each other forever. One of them at a time may therefore use the shard's part of the reserve.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;

use millrace_collections::CollectTree as _;
use millrace_engine::{Log, OpenPurpose, Shedding};
use millrace_io::deadlines::Deadlines;
use millrace_io::{
    Completion, FileRef, IoError, IoErrorKind, Mono, Op, OpenMode, Token, WeakFileRef,
};

use crate::context::{Context, LOG_OWNER_BASE};
use crate::metrics::backpressure::Resource;
use crate::network::Network;
use crate::replicas::partitions::Partitions;
use crate::replicas::shortage::EMFILE;
use crate::replicas::{ReplicaMessage, Replicas, Timer};
use crate::shared::descriptors::Descriptors;

/// The interval at which waiting opens are retried.
const RETRY_MS: u64 = 10;
/// The interval at which idle files are closed while descriptors are scarce.
const SCARCE_MS: u64 = 500;
/// How often an open is tried if the kernel has no descriptor. A burst of connections can take the
/// reserve for a moment, because they are accepted before they can be refused.
const ATTEMPTS_MAX: u32 = 100;
/// A read fails after this time, because its own fetch may hold the files that it waits for.
const READ_WAIT_MS: u64 = 500;
/// A write or a recovery fails if no waiting open has got a descriptor for this long.
const WRITE_STALL_MS: u64 = 10_000;
/// A new log leaves the descriptors to requests for this long, and then waits like an append.
const CREATION_YIELD_MS: u64 = 60_000;

#[derive(Debug)]
struct Open {
    token: Token,
    path: PathBuf,
    mode: OpenMode,
    attempts: u32,
    requested_at: Mono,
}

/// What an open is for, which decides how much of the budget it may use.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Demand {
    /// The file does not belong to a partition's log.
    Component,
    /// A running log needs the file.
    Running(OpenPurpose),
    /// The log is being opened, and keeps files open afterwards.
    Recovery,
    /// The log is being closed or deleted, which frees its files.
    Release,
}

impl Open {
    fn demand(&self, now: Mono, partitions: &Partitions) -> Demand {
        let Some(log) = log_of(partitions, self.token.owner) else { return Demand::Component };
        match log.open_purpose(self.token) {
            // A constant load must not delay a new log forever.
            Some(OpenPurpose::Creation) if now >= self.requested_at.plus_ms(CREATION_YIELD_MS) => {
                Demand::Running(OpenPurpose::Append)
            }
            Some(purpose) => Demand::Running(purpose),
            None if log.is_running() => Demand::Component,
            None if log.is_opening() => Demand::Recovery,
            None => Demand::Release,
        }
    }
}

#[derive(Debug, Default)]
pub(super) struct OpenFiles {
    /// The files that count in the budget, each with the owner of its token.
    counted: Vec<(u32, WeakFileRef)>,
    /// The length of `counted` at which closed files are next removed from it.
    recount_at: usize,
    in_flight: BTreeMap<Token, Open>,
    /// The opens that wait for a descriptor, oldest first. Their owners bound their number.
    waiting: Vec<Open>,
    /// The token owner of the log that may use the reserve while it opens or closes.
    reserve_holder: Option<u32>,
    /// When a waiting open was last submitted.
    progress_at: Mono,
    retry_at: Option<Mono>,
    is_retry_due: bool,
    /// When the budget is next checked for scarcity.
    check_at: Mono,
    /// The earliest time at which this shard closes files again.
    shed_at: Mono,
}

impl OpenFiles {
    /// Returns the descriptors of closed files to the budget.
    fn recount(&mut self, budget: &Descriptors) {
        let before = self.counted.len();
        self.counted.retain(|(_, file)| file.is_open());
        budget.remove_files(before - self.counted.len());
        // Waiting until the list has grown by an eighth keeps the average cost of an open constant.
        self.recount_at = self.counted.len() + self.counted.len() / 8;
    }

    /// Returns whether an open may be submitted now. It lends the reserve to a log that needs it.
    fn admit(&mut self, cx: &Context, owner: u32, demand: Demand) -> bool {
        let budget = &cx.setup.shared.descriptors;
        if has_room(budget, demand) || self.reserve_holder == Some(owner) {
            return true;
        }

        // Recoveries pause while the files of earlier ones are still in the reserve.
        let may_borrow =
            demand == Demand::Release || demand == Demand::Recovery && !budget.is_exceeded();
        let is_lent = may_borrow && self.reserve_holder.is_none();
        if is_lent {
            self.reserve_holder = Some(owner);
        }
        is_lent
    }

    fn submit(&mut self, cx: &mut Context, mut open: Open) {
        cx.setup.shared.descriptors.add_file();
        cx.ops.push(Op::Open { token: open.token, path: open.path.clone(), mode: open.mode });
        open.attempts += 1;
        self.in_flight.insert(open.token, open);
    }

    /// Whether the budget must be checked, or the waiting opens retried.
    #[inline]
    pub(super) fn is_due(&self, cx: &Context) -> bool {
        cx.now.mono >= self.check_at || self.is_retry_due
    }

    /// Whether [`Self::submit_opens`] must run in this turn, whose operations start at `first_op`.
    #[inline]
    pub(super) fn has_work(&self, cx: &Context, first_op: usize) -> bool {
        let has_work =
            cx.ops[first_op..].iter().any(|op| matches!(op, Op::Open { .. })) || self.is_due(cx);
        has_work && cx.setup.shared.descriptors.is_limited()
    }

    /// Submits the waiting opens and those of this turn, as far as the budget has room.
    #[cold]
    pub(super) fn submit_opens(
        &mut self,
        cx: &mut Context,
        partitions: &Partitions,
        deadlines: &mut Deadlines<Timer>,
        first_op: usize,
    ) {
        let now = cx.now.mono;
        let new_ops: Vec<_> =
            cx.ops.extract_if(first_op.., |op| matches!(op, Op::Open { .. })).collect();

        let holder = self.reserve_holder.and_then(|owner| log_of(partitions, owner));
        if holder.is_some_and(Log::is_in_transition) {
            // A long recovery is no stall, because its end frees descriptors.
            self.progress_at = now;
        } else {
            self.reserve_holder = None;
        }

        if std::mem::take(&mut self.is_retry_due) {
            for open in std::mem::take(&mut self.waiting) {
                if self.admit(cx, open.token.owner, open.demand(now, partitions)) {
                    self.progress_at = now;
                    self.submit(cx, open);
                } else {
                    self.waiting.push(open);
                }
            }
        }

        for op in new_ops {
            let Op::Open { token, path, mode } = op else { unreachable!("only opens are taken") };
            let open = Open { token, path, mode, attempts: 0, requested_at: now };
            let demand = open.demand(now, partitions);
            // An open that may use the reserve need not queue.
            let is_next = self.waiting.is_empty()
                || demand == Demand::Component
                || self.reserve_holder == Some(token.owner);
            if is_next && self.admit(cx, token.owner, demand) {
                self.submit(cx, open);
            } else {
                self.delay_open(cx, deadlines, open);
            }
        }

        // Files in the reserve are closed without waiting for the next check.
        if now >= self.check_at || cx.setup.shared.descriptors.is_exceeded() {
            self.check_at = now.plus_ms(SCARCE_MS);
            if cx.setup.shared.descriptors.is_scarce() {
                self.schedule_retry(cx, deadlines);
            }
        }
    }

    fn delay_open(&mut self, cx: &mut Context, deadlines: &mut Deadlines<Timer>, open: Open) {
        cx.report_backpressure(Resource::Descriptors);
        cx.counters.exhausted.add(1);
        self.waiting.push(open);
        self.schedule_retry(cx, deadlines);
    }

    fn schedule_retry(&mut self, cx: &Context, deadlines: &mut Deadlines<Timer>) {
        if self.retry_at.is_none() {
            let deadline = Some(cx.now.mono.plus_ms(RETRY_MS));
            deadlines.reset(&mut self.retry_at, deadline, Timer::OpenFiles);
        }
    }

    /// Counts an opened file. Returns false if the open has failed and is retried.
    pub(super) fn on_opened(
        &mut self,
        cx: &mut Context,
        deadlines: &mut Deadlines<Timer>,
        token: Token,
        result: &Result<(FileRef, u64), IoError>,
    ) -> bool {
        // Opens are not tracked if there is no limit.
        let Some(open) = self.in_flight.remove(&token) else { return true };
        match result {
            Ok((file, _)) => {
                self.counted.push((token.owner, file.downgrade()));
                if self.counted.len() >= self.recount_at {
                    self.recount(&cx.setup.shared.descriptors);
                }
                true
            }
            Err(error) => {
                // The descriptor was counted when the open was submitted.
                cx.setup.shared.descriptors.remove_files(1);
                let is_retried =
                    error.kind == IoErrorKind::Exhausted && open.attempts < ATTEMPTS_MAX;
                if is_retried {
                    self.delay_open(cx, deadlines, open);
                }
                !is_retried
            }
        }
    }

    /// Has all shards close files, and schedules the retry of the waiting opens.
    fn on_timer(&mut self, cx: &mut Context, deadlines: &mut Deadlines<Timer>) {
        self.retry_at = None;
        if self.waiting.is_empty() {
            let is_exceeded = cx.setup.shared.descriptors.is_exceeded();
            let shedding = if is_exceeded { Shedding::Urgent } else { Shedding::Idle };
            return cx.send_all(|| ReplicaMessage::ShedFiles(shedding));
        }

        cx.send_all(|| ReplicaMessage::ShedFiles(Shedding::Urgent));
        self.recount(&cx.setup.shared.descriptors);
        self.is_retry_due = true;
        self.schedule_retry(cx, deadlines);
    }

    /// Whether an open has waited too long for a descriptor and must fail.
    fn is_stalled(&self, cx: &Context, partitions: &Partitions, open: &Open) -> bool {
        let demand = open.demand(cx.now.mono, partitions);
        let deadline = match demand {
            Demand::Running(OpenPurpose::Read) => open.requested_at.plus_ms(READ_WAIT_MS),
            Demand::Running(OpenPurpose::Append | OpenPurpose::Maintenance) | Demand::Recovery => {
                open.requested_at.max(self.progress_at).plus_ms(WRITE_STALL_MS)
            }
            Demand::Running(OpenPurpose::Creation) | Demand::Component | Demand::Release => {
                return false;
            }
        };
        cx.now.mono >= deadline && !has_room(&cx.setup.shared.descriptors, demand)
    }

    /// Closes the files that this shard's logs can do without.
    pub(super) fn shed(&mut self, cx: &Context, partitions: &mut Partitions, shedding: Shedding) {
        // Every shard with a shortage sends this request.
        if cx.now.mono < self.shed_at {
            return;
        }
        self.shed_at = cx.now.mono.plus_ms(RETRY_MS / 2);

        let owners = self.counted.iter().map(|(owner, _)| owner);
        let slots: BTreeSet<u32> =
            owners.filter_map(|owner| owner.checked_sub(LOG_OWNER_BASE)).collect_tree();
        partitions.shed_files(cx.now, slots, shedding);
        self.recount(&cx.setup.shared.descriptors);
    }
}

/// Returns whether the budget admits another file. New and recovering logs leave room for reads,
/// reads for appends, and appends for the work that lets a log close a file.
fn has_room(budget: &Descriptors, demand: Demand) -> bool {
    let sixteenths_left = match demand {
        Demand::Component => return true,
        Demand::Running(OpenPurpose::Maintenance) | Demand::Release => 0,
        Demand::Running(OpenPurpose::Append) => 1,
        Demand::Running(OpenPurpose::Read) => 2,
        Demand::Running(OpenPurpose::Creation) | Demand::Recovery => 3,
    };
    let files_max = budget.files_max();
    budget.files() + sixteenths_left * files_max.div_ceil(16) < files_max
}

/// Returns the log of a token's owner, if that is a partition.
fn log_of(partitions: &Partitions, owner: u32) -> Option<&Log> {
    Some(&partitions.at(owner.checked_sub(LOG_OWNER_BASE)?)?.log)
}

impl Replicas {
    /// Retries the waiting opens, and fails those that have waited for too long.
    pub(super) fn on_open_files_due(&mut self, cx: &mut Context, network: &mut Network) {
        self.open_files.on_timer(cx, &mut self.deadlines);

        for open in std::mem::take(&mut self.open_files.waiting) {
            if self.open_files.is_stalled(cx, &self.partitions, &open) {
                let result = Err(IoError { kind: IoErrorKind::Exhausted, errno: EMFILE });
                let completion = Completion::Opened { token: open.token, result };
                self.on_log_completion(cx, network, open.token.owner - LOG_OWNER_BASE, completion);
            } else {
                self.open_files.waiting.push(open);
            }
        }
    }
}
