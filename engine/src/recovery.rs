//! Opening a log: from a checkpoint without touching a file, or from its folder.
//!
//! ```text
//!  list folder ──▶ it is what the checkpoint of a clean stop describes ──▶ Ready
//!              │
//!              └ else: ─▶ epochs ─▶ newest producer snapshot ─▶ index of the first segment to scan
//!              │                                                           │
//!              └ orphans removed                                           ▼
//!         Ready ◀─ finish ◀── scan of every batch from the recovery point on, CRC and all
//!                  (cut the tail, drop what lies behind a cut, write what was rebuilt)
//! ```
//!
//! - The scan starts at the recovery point, or at the newest producers' state if that is older,
//!   never at the start of the log: at the last index entry before it.
//! - At or above the recovery point the first bytes that are no whole, right batch end the log: the
//!   file is cut there and later segments go. [`RecoveryReport`] says what went.
//! - Below it such bytes were promised to be durable. They are never cut: a batch with a wrong
//!   CRC puts its segment into quarantine from there; where no batch can be found at all the log
//!   fails, and the operator decides.
//! - After a kill the page cache still has what was written, so on the same boot of the machine the
//!   checkpoint's written end counts as the recovery point.
//! - Where descriptors or memory are short, the recovery begins anew a second later, as if the process
//!   had been killed there: what it has changed by then is what another one would have changed.
//! - After a sync that failed, or whose end nobody saw, it may show what the disk does not have, and a
//!   second sync would seem to work. Then, and always where only durable records count, all that is not known to be durable
//!   is written once more, as it is read, and synced before the log is open.

pub(crate) mod damage;
pub(crate) mod doubt;
pub(crate) mod finish;
pub(crate) mod listing;
pub(crate) mod removed;
pub(crate) mod report;
pub(crate) mod scan;
pub(crate) mod search;
pub(crate) mod segments;
pub(crate) mod state;
pub(crate) mod swap;

use crate::recovery::doubt::{change_since, has_swap};
use bytes::Bytes;
use millrace_io::{Details, DirEntry, IoError, IoErrorKind, Now, Op};

use crate::append::space::SPACE_RETRY_MS;
use crate::checkpoint::{PartitionCheckpoint, SegmentCheckpoint};
use crate::checkpoint_file::read_epochs;
use crate::event::{AppendError, LogEvent};
use crate::leader_epoch::LeaderEpochs;
use crate::log::{Log, Phase};
use crate::producer_state::ProducerState;
use crate::recovery::state::{Failure, Opening, Progress, Recovery, Step};
use crate::segment::{LOG_SUFFIX, SNAPSHOT_SUFFIX, file_name, log_name};
use crate::sync::pass::SyncPass;
use crate::txn_index::AbortedTxns;
use crate::wires::{Outcome, Pending};
use crate::{LeaderEpoch, Offset, producer_snapshot};

pub use crate::recovery::report::DirectoryChange;
pub use report::{RecoveryReport, TailTruncated};
pub use scan::{SCAN_BYTES, TruncationReason};
pub use search::{Hit, find_batch};

/// The largest epoch or snapshot file that is read, bytes. A producer takes up to 230 bytes of a snapshot.
const SMALL_FILE_BYTES_MAX: u32 = 1 << 30;
/// The largest index file that is read, bytes; Kafka's default is 10 MiB.
const INDEX_BYTES_MAX: u32 = 256 << 20;
/// Offsets that a segment may hold: its indexes have 31 bits for them.
const SEGMENT_OFFSETS_MAX: i64 = 1 << 31;
/// A segment above this size has index entries: twice Kafka's default interval.
const INDEXED_FROM_BYTES: u64 = 16 << 10;

impl Log {
    /// Looks at the folder: all else follows from what is in it.
    pub(crate) fn begin_recovery<M>(&mut self, opening: Opening, ops: &mut Vec<Op<M>>) {
        self.cleaned_to = opening.cleaned_to;
        self.aborted = AbortedTxns::unloaded();
        let may_be_as_left = opening.is_clean
            && opening.checkpoint.as_ref().is_some_and(|known| !known.segments.is_empty());
        self.phase = Phase::Opening(Box::new(Recovery::new(opening, self.appender.contract)));
        if may_be_as_left {
            let (path, details) = (self.spec.dir.clone(), Details::Ending(LOG_SUFFIX));
            self.recovery_op(Step::Looked, ops, |token| Op::List { token, path, details });
        } else {
            self.list(ops);
        }
    }

    fn list<M>(&mut self, ops: &mut Vec<Op<M>>) {
        let (path, details) = (self.spec.dir.clone(), Details::All);
        self.recovery_op(Step::Listed, ops, |token| Op::List { token, path, details });
    }

    /// The active segment's file, opened for the first time since a clean stop, is not as long as it
    /// was left: somebody else was at the folder. The log is opened as after a crash; what was on
    /// its way is refused, and comes again.
    ///
    /// While something else is under way, nothing is done: its completion leads here again.
    pub(crate) fn recover_again<M>(&mut self, length: u64, ops: &mut Vec<Op<M>>) {
        if self.wires.count() > 0 {
            return;
        }
        self.drop_compaction();
        self.fail_jobs();
        self.abandon_appends(AppendError::NotReady);
        let active = self.active();
        let (segment, position) = (active.base_offset, length.min(active.bytes));
        let reason = "the file is not as long as at the last stop; the log is recovered";
        self.events.push(LogEvent::Corrupt { segment, position, reason });
        let opening = Opening {
            // The segments below were left alone as far as is known.
            recovery_point: segment.min(self.durable),
            log_start: self.log_start,
            high_watermark: self.high_watermark,
            cleaned_to: self.cleaned_to,
            ..Opening::default()
        };
        self.open_again(opening, ops);
    }

    /// Opens the log once more, of which nothing is under way.
    pub(crate) fn open_again<M>(&mut self, opening: Opening, ops: &mut Vec<Op<M>>) {
        self.reader.forget_recent();
        self.reader.rebuilds.clear();
        self.appender.next = None;
        self.cover.forget_offsets();
        self.begin_recovery(opening, ops);
    }

    /// Opens the log by the checkpoint of a clean stop, if the folder is as that stop left it.
    fn open_as_left(&mut self, now: Now, recovery: &mut Recovery, entries: &[DirEntry]) -> bool {
        let Some(checkpoint) = &recovery.opening.checkpoint else { return false };
        if !recovery.opening.is_clean || checkpoint.segments.is_empty() || has_swap(entries) {
            return false;
        }
        if let Some(change) = change_since(checkpoint, entries) {
            recovery.on_changed(change, entries);
            return false;
        }
        if !self.install(checkpoint) {
            return false;
        }
        self.log_start = self.log_start.max(recovery.opening.log_start.min(self.written));
        self.high_watermark = self.high_watermark.max(self.log_start);
        self.become_ready(now, RecoveryReport::default());
        true
    }

    /// Takes a clean checkpoint over; false if it contradicts itself.
    fn install(&mut self, checkpoint: &PartitionCheckpoint) -> bool {
        let bases = checkpoint.segments.iter().map(|segment| segment.base_offset);
        let is_sane = !checkpoint.segments.is_empty()
            && bases.is_sorted_by(|a, b| a < b)
            && checkpoint.log_start <= checkpoint.high_watermark
            && checkpoint.high_watermark <= checkpoint.written
            && checkpoint.producers_offset == checkpoint.written
            && checkpoint
                .segments
                .last()
                .is_some_and(|last| last.base_offset <= checkpoint.written);
        let producers = producer_snapshot::decode(&checkpoint.producers);
        let (true, Ok(producers)) = (is_sane, producers) else {
            return false;
        };
        self.producers = producers;
        self.segments = checkpoint.segments.iter().map(SegmentCheckpoint::to_segment).collect();
        self.log_start = Offset(checkpoint.log_start);
        self.high_watermark = Offset(checkpoint.high_watermark);
        self.written = Offset(checkpoint.written);
        self.log_end = self.written;
        self.producers_stored = self.written;
        self.durable = Offset(checkpoint.recovery_point).min(self.written);
        // The stop may have left the folder to sync: it had no descriptor for it, or nothing else to sync.
        self.sync.is_directory_dirty = true;
        self.install_epochs(&checkpoint.epochs);
        true
    }

    fn become_ready(&mut self, now: Now, mut report: RecoveryReport) {
        (report.log_start, report.log_end) = (self.log_start, self.log_end);
        self.phase = Phase::Running;
        self.appender.reset_tip(&self.segments);
        self.reader.hot_from = self.log_end;
        self.cover.own_end = self.written;
        self.sync.dirty_since = (self.durable < self.written).then_some(now.mono);
        self.events.push(LogEvent::Ready(report));
    }

    fn recovery_op<M>(
        &mut self,
        step: Step,
        ops: &mut Vec<Op<M>>,
        op: impl FnOnce(millrace_io::Token) -> Op<M>,
    ) {
        let token = self.wires.token(Pending::Recovery(step));
        ops.push(op(token));
    }

    /// An answer of the world to one of the steps.
    pub(crate) fn on_recovery<M>(
        &mut self,
        now: Now,
        step: Step,
        outcome: Outcome,
        ops: &mut Vec<Op<M>>,
    ) {
        if !matches!(self.phase, Phase::Opening(_)) {
            // Failed or deleted meanwhile: the answer is of no interest.
            return;
        }
        let Phase::Opening(mut recovery) = std::mem::replace(&mut self.phase, Phase::Failed) else {
            return;
        };
        if let Some(error) = outcome.exhausted() {
            self.note_exhausted("opening the log", error);
            recovery.restart_later();
        }
        if recovery.is_exhausted {
            self.phase = Phase::Opening(recovery);
            return;
        }
        if let (Step::Looked | Step::Listed, Outcome::Listed(Ok(entries))) = (step, &outcome)
            && self.open_as_left(now, &mut recovery, entries)
        {
            self.remove_leftovers(entries, ops);
            return;
        }
        let result = match step {
            Step::Looked => {
                self.list(ops);
                Ok(())
            }
            Step::Listed => self.on_listed(now, &mut recovery, outcome.listed(), ops),
            Step::Epochs => self.on_epochs_read(&mut recovery, outcome.read(), ops),
            Step::Snapshot => self.on_snapshot_read(&mut recovery, outcome.read(), ops),
            Step::OffsetIndex => self.on_offset_index(&mut recovery, outcome.read(), ops),
            Step::TimeIndex => self.on_time_index(&mut recovery, &outcome.read(), ops),
            Step::File => self.on_file_opened(&mut recovery, outcome.opened(), ops),
            Step::Bytes => self.on_bytes(&mut recovery, outcome.read(), ops),
            Step::Rewritten => self.on_rewritten(&mut recovery, outcome.done(), ops),
            Step::SwapFile => self.on_swap_opened(&mut recovery, outcome.opened(), ops),
            Step::SwapBytes => self.on_swap_bytes(&mut recovery, outcome.read(), ops),
            Step::SwapTxnIndex(base) => {
                self.on_swap_txn_index(&mut recovery, base, outcome.read(), ops)
            }
            Step::Ended => outcome.done().map_err(Failure::Io),
        };
        self.phase = Phase::Opening(recovery);
        if let Err(failure) = result {
            let dir = self.spec.dir.display().to_string();
            self.fail(match failure {
                Failure::Io(error) => format!("recovery of {dir} failed: {error}"),
                Failure::Missing { end } => format!(
                    "{dir} is missing or empty, but it held records up to offset {end}, and no other \
                     replica has them all; nothing was changed. Restore the directory, or mount the disk \
                     that it links to, and restart. To give up the records, create the directory with \
                     an empty file {} in it",
                    log_name(end)
                ),
                Failure::Corrupt { segment, position } => format!(
                    "{dir} holds no batch at byte {position} of segment {segment}, below the \
                     recovery point; nothing was changed. Put a copy of the file in its place, or move \
                     it away: the log is then what is left"
                ),
                Failure::Format { segment, position, magic } => format!(
                    "{dir} holds batches of format {magic} from byte {position} of segment {segment} \
                     on, which this version does not know; nothing was changed. Start the version \
                     that wrote them"
                ),
            });
        }
    }
}

impl Log {
    /// Lets go of what a recovery holds that ran out of descriptors or memory, once nothing of it is
    /// under way. True if it did, or waits already.
    fn pause_recovery(&mut self, now: Now) -> bool {
        let Phase::Opening(recovery) = &mut self.phase else { return false };
        if recovery.is_exhausted && recovery.retry_at.is_none() && self.wires.count() == 0 {
            recovery.retry_at = Some(now.mono.plus_ms(SPACE_RETRY_MS));
            (recovery.file, recovery.scanner, recovery.swap) = (None, None, None);
            self.segments.clear();
        }
        recovery.is_exhausted
    }

    /// Begins a recovery anew that ran out of descriptors or memory, once its time has come.
    pub(crate) fn maybe_recover_again<M>(&mut self, now: Now, ops: &mut Vec<Op<M>>) {
        let Phase::Opening(recovery) = &mut self.phase else { return };
        if recovery.retry_at.is_none_or(|retry_at| now.mono < retry_at) {
            return;
        }
        let report = std::mem::take(&mut recovery.report);
        let opening = std::mem::take(&mut recovery.opening);
        let start = Offset(0);
        (self.log_start, self.high_watermark, self.written) = (start, start, start);
        (self.log_end, self.durable, self.producers_stored) = (start, start, start);
        self.epochs = LeaderEpochs::new();
        self.is_epochs_dirty = false;
        self.loose_snapshot = None;
        // Names that were changed are not durable.
        self.sync = SyncPass::default();
        self.sync.is_directory_dirty = true;
        self.begin_recovery(opening, ops);
        if let Phase::Opening(recovery) = &mut self.phase {
            // What was cut, dropped and removed is not found again.
            recovery.report = report;
        }
    }
}

/// A device's failure ends the recovery; anything else is as if the file were not there. Want of
/// descriptors or memory never comes here.
fn unless_device_failed<T>(result: Result<T, IoError>) -> Result<Result<T, IoError>, Failure> {
    match result {
        Err(error) if error.kind == IoErrorKind::Device => Err(Failure::Io(error)),
        other => Ok(other),
    }
}

impl Log {
    fn on_epochs_read<M>(
        &mut self,
        recovery: &mut Recovery,
        result: Result<Bytes, IoError>,
        ops: &mut Vec<Op<M>>,
    ) -> Progress {
        // An unreadable epoch file is rebuilt as far as the scan reaches; older epochs come from
        // the checkpoint, if there is one. A file that may be read another time is not that.
        let result = unless_device_failed(result)?;
        let read = result.ok().and_then(|bytes| read_epochs(&bytes).ok());
        match (read, &recovery.opening.checkpoint) {
            // The log was open a moment ago, and its file may lag.
            _ if recovery.opening.truncated_at.is_some() && self.epochs.latest().is_some() => {}
            (Some(epochs), checkpoint) => {
                self.epochs = epochs;
                // No checkpoint waits for the file, and the scan does not go below what one vouches for.
                let known = self.epochs.latest().map_or(-1, |latest| latest.epoch.0);
                for (epoch, start) in checkpoint.iter().flat_map(|it| &it.epochs) {
                    if *epoch > known && *start >= 0 {
                        self.note_epoch(LeaderEpoch(*epoch), Offset(*start));
                    }
                }
            }
            (None, Some(checkpoint)) => {
                let entries = checkpoint.epochs.clone();
                self.install_epochs(&entries);
            }
            (None, None) => {}
        }
        self.choose_producers(recovery, ops)
    }

    /// Finds the newest producers' state that may count: the checkpoint's or a snapshot file's.
    fn choose_producers<M>(&mut self, recovery: &mut Recovery, ops: &mut Vec<Op<M>>) -> Progress {
        let limit = recovery.producers_limit;
        self.producers = ProducerState::default();
        self.aborted = AbortedTxns::unloaded();
        recovery.snapshots.retain(|offset| *offset <= limit);
        let newest_file = recovery.snapshots.last().copied();
        // A snapshot file may be the newer one, and then perhaps the only one that counts: the
        // records between the checkpoint and it may have been deleted since.
        if let Some(checkpoint) = &recovery.opening.checkpoint
            && let Some(offset) = recovery.checkpointed_producers()
            && newest_file.is_none_or(|newest| offset >= newest)
            && let Ok(producers) = producer_snapshot::decode(&checkpoint.producers)
        {
            self.producers = producers;
            recovery.producers_from = offset;
            return self.begin_scan(recovery, ops);
        }
        if let Some(offset) = newest_file {
            let path = self.spec.dir.join(file_name(offset, SNAPSHOT_SUFFIX));
            self.recovery_op(Step::Snapshot, ops, |token| Op::ReadWhole {
                token,
                path,
                length_max: SMALL_FILE_BYTES_MAX,
            });
            return Ok(());
        }
        // No state at all. Only a folder that was left in order is believed to need none; else it is
        // built from every record there is, as Kafka does.
        let segment =
            if recovery.opening.is_clean { self.segments.last() } else { self.segments.first() };
        let base = segment.map_or(Offset(0), |segment| segment.base_offset);
        recovery.producers_from = base.min(limit);
        self.begin_scan(recovery, ops)
    }

    fn on_snapshot_read<M>(
        &mut self,
        recovery: &mut Recovery,
        result: Result<Bytes, IoError>,
        ops: &mut Vec<Op<M>>,
    ) -> Progress {
        // What may be readable another time is not to be removed for good.
        let result = unless_device_failed(result)?;
        let offset = recovery.snapshots.pop().unwrap_or_default();
        let decoded = result.ok().and_then(|bytes| producer_snapshot::decode(&bytes).ok());
        let Some(producers) = decoded else {
            let path = self.spec.dir.join(file_name(offset, SNAPSHOT_SUFFIX));
            let token = self.wires.token(Pending::Housekeeping);
            ops.push(Op::Remove { token, path });
            return self.choose_producers(recovery, ops);
        };
        self.producers = producers;
        recovery.producers_from = offset;
        self.begin_scan(recovery, ops)
    }
}
