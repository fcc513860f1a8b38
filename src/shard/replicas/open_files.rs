//! Keeps a shard's files within the descriptor budget.
//!
//! Every `Op::Open` passes through here at the end of its turn. If the budget has no room, a
//! partition's open waits while all shards close idle files, so its log only sees a slow operation.
//! The files of other components, such as the metadata log, never wait for the budget.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;

use millrace_engine::{OpenPurpose, Shedding};
use millrace_io::{
    Completion, FileRef, IoError, IoErrorKind, Mono, Op, OpenMode, Token, WeakFileRef,
};

use crate::descriptors::Descriptors;
use crate::metrics::backpressure::Resource;
use crate::shard::context::{Context, LOG_OWNER_BASE};
use crate::shard::network::Network;
use crate::shard::replicas::shortage::EMFILE;
use crate::shard::replicas::{ReplicaMessage, Replicas, Timer};

/// The interval at which waiting opens are retried.
const RETRY_MS: u64 = 10;
/// The interval at which idle files are closed while descriptors are scarce.
const SCARCE_MS: u64 = 500;
/// How often an open is tried if the kernel has no descriptor. A burst of connections can take the
/// reserve for a moment, because they are accepted before they can be refused.
const ATTEMPTS_MAX: u32 = 100;
/// A read fails after this time, because its own fetch may hold the files that it waits for.
const READ_WAIT_MS: u64 = 500;
/// Any other open fails if no waiting open has got a descriptor for this long.
const WRITE_STALL_MS: u64 = 10_000;

#[derive(Debug)]
struct Open {
    token: Token,
    path: PathBuf,
    mode: OpenMode,
    attempts: u32,
    requested_at: Mono,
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
        self.recount_at = self.counted.len() + self.counted.len() / 8;
    }

    fn submit(&mut self, cx: &mut Context, mut open: Open) {
        cx.setup.descriptors.add_file();
        cx.ops.push(Op::Open { token: open.token, path: open.path.clone(), mode: open.mode });
        open.attempts += 1;
        self.in_flight.insert(open.token, open);
    }
}

/// Returns whether the budget admits another file. Reads leave room for appends, and appends for
/// the work that lets a log close a file.
fn has_room(budget: &Descriptors, purpose: Option<OpenPurpose>) -> bool {
    let files_max = budget.files_max();
    let step = files_max.div_ceil(16);
    match purpose {
        None => true,
        Some(OpenPurpose::Maintenance) => budget.files() < files_max,
        Some(OpenPurpose::Append) => budget.files() + step < files_max,
        Some(OpenPurpose::Read) => budget.files() + 2 * step < files_max,
    }
}

impl Replicas {
    /// Applies the budget to the operations of this turn, which start at `first_op`.
    #[inline]
    pub(crate) fn limit_open_files(&mut self, cx: &mut Context, first_op: usize) {
        let has_work = cx.ops[first_op..].iter().any(|op| matches!(op, Op::Open { .. }))
            || cx.now.mono >= self.open_files.check_at
            || self.open_files.is_retry_due;
        if has_work && cx.setup.descriptors.is_limited() {
            self.submit_opens(cx, first_op);
        }
    }

    #[cold]
    fn submit_opens(&mut self, cx: &mut Context, first_op: usize) {
        let now = cx.now.mono;
        let new_ops: Vec<_> =
            cx.ops.extract_if(first_op.., |op| matches!(op, Op::Open { .. })).collect();

        if std::mem::take(&mut self.open_files.is_retry_due) {
            for open in std::mem::take(&mut self.open_files.waiting) {
                if has_room(&cx.setup.descriptors, self.purpose_of(open.token)) {
                    self.open_files.progress_at = now;
                    self.open_files.submit(cx, open);
                } else {
                    self.open_files.waiting.push(open);
                }
            }
        }

        for op in new_ops {
            let Op::Open { token, path, mode } = op else { unreachable!("only opens are taken") };
            let open = Open { token, path, mode, attempts: 0, requested_at: now };
            let purpose = self.purpose_of(token);
            let is_next = purpose.is_none() || self.open_files.waiting.is_empty();
            if is_next && has_room(&cx.setup.descriptors, purpose) {
                self.open_files.submit(cx, open);
            } else {
                self.delay_open(cx, open);
            }
        }

        // Recovering logs do not wait for the budget, so they can exceed it quickly.
        if now >= self.open_files.check_at || cx.setup.descriptors.is_exceeded() {
            self.open_files.check_at = now.plus_ms(SCARCE_MS);
            if cx.setup.descriptors.is_scarce() {
                self.schedule_open_files(cx);
            }
        }
    }

    /// Returns why a partition opens a file, or `None` if the open may use the reserve.
    fn purpose_of(&self, token: Token) -> Option<OpenPurpose> {
        let slot = token.owner.checked_sub(LOG_OWNER_BASE)?;
        self.partitions.at(slot)?.log.open_purpose(token)
    }

    fn delay_open(&mut self, cx: &mut Context, open: Open) {
        cx.report_backpressure(Resource::Descriptors);
        cx.counters.exhausted.add(1);
        self.open_files.waiting.push(open);
        self.schedule_open_files(cx);
    }

    fn schedule_open_files(&mut self, cx: &Context) {
        if self.open_files.retry_at.is_none() {
            let at = Some(cx.now.mono.plus_ms(RETRY_MS));
            self.deadlines.reset(&mut self.open_files.retry_at, at, Timer::OpenFiles);
        }
    }

    /// Records the result of an open. Returns false if it is retried, so that its owner must not
    /// see this result.
    pub(crate) fn on_file_opened(
        &mut self,
        cx: &mut Context,
        token: Token,
        result: &Result<(FileRef, u64), IoError>,
    ) -> bool {
        // Opens are not tracked if there is no limit.
        let Some(open) = self.open_files.in_flight.remove(&token) else { return true };
        match result {
            Ok((file, _)) => {
                self.open_files.counted.push((token.owner, file.downgrade()));
                if self.open_files.counted.len() >= self.open_files.recount_at {
                    self.open_files.recount(&cx.setup.descriptors);
                }
                true
            }
            Err(error) => {
                cx.setup.descriptors.remove_files(1);
                let retries = error.kind == IoErrorKind::Exhausted && open.attempts < ATTEMPTS_MAX;
                if retries {
                    self.delay_open(cx, open);
                }
                !retries
            }
        }
    }

    /// Asks all shards to close files, and fails the opens that have waited for too long.
    pub(super) fn on_open_files_due(&mut self, cx: &mut Context, network: &mut Network) {
        self.open_files.retry_at = None;
        if self.open_files.waiting.is_empty() {
            let is_exceeded = cx.setup.descriptors.is_exceeded();
            let shedding = if is_exceeded { Shedding::Urgent } else { Shedding::Idle };
            return cx.send_all(|| ReplicaMessage::ShedFiles(shedding));
        }

        cx.send_all(|| ReplicaMessage::ShedFiles(Shedding::Urgent));
        self.open_files.recount(&cx.setup.descriptors);
        self.open_files.is_retry_due = true;
        self.schedule_open_files(cx);

        for open in std::mem::take(&mut self.open_files.waiting) {
            if self.is_stalled(cx, &open) {
                let result = Err(IoError { kind: IoErrorKind::Exhausted, errno: EMFILE });
                let completion = Completion::Opened { token: open.token, result };
                self.on_log_completion(cx, network, open.token.owner - LOG_OWNER_BASE, completion);
            } else {
                self.open_files.waiting.push(open);
            }
        }
    }

    fn is_stalled(&self, cx: &Context, open: &Open) -> bool {
        let purpose = self.purpose_of(open.token);
        let deadline = if purpose == Some(OpenPurpose::Read) {
            open.requested_at.plus_ms(READ_WAIT_MS)
        } else {
            open.requested_at.max(self.open_files.progress_at).plus_ms(WRITE_STALL_MS)
        };
        cx.now.mono >= deadline && !has_room(&cx.setup.descriptors, purpose)
    }

    /// Closes the files that this shard's logs can do without.
    pub(super) fn on_shed_files(&mut self, cx: &Context, shedding: Shedding) {
        // Every shard with a shortage sends this request.
        if cx.now.mono < self.open_files.shed_at {
            return;
        }
        self.open_files.shed_at = cx.now.mono.plus_ms(RETRY_MS / 2);

        let owners = self.open_files.counted.iter().map(|(owner, _)| owner);
        let slots: BTreeSet<u32> =
            owners.filter_map(|owner| owner.checked_sub(LOG_OWNER_BASE)).collect();
        self.partitions.shed_files(cx.now, slots, shedding);
        self.open_files.recount(&cx.setup.descriptors);
    }
}
