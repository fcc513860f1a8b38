//! Opens a log, either from a checkpoint without reading any file, or by recovering its directory.
//!
//! ```text
//! list directory ─▶ matches a clean shutdown's checkpoint ─▶ Ready
//! otherwise: replay the write-ahead log ─▶ remove orphans ─▶ epochs ─▶ newest producer snapshot
//! ─▶ first segment's index ─▶ verify every batch from the recovery point
//! ─▶ truncate, rewrite indexes ─▶ Ready
//! ```
//!
//! `recovery/decision.rs` has the rules as tables, and `Stage` in `recovery/state.rs` the phases.
//!
//! - The scan starts at the last index entry before the recovery point, or before the newest
//!   producer state if that is older. It does not read the whole log.
//! - At or above the recovery point, the first incomplete or invalid batch ends the log. The file
//!   is truncated there and later segments are deleted. [`RecoveryReport`] lists what was removed.
//!   That data is first read again by another path, and its valid batches are set aside.
//! - Data below the recovery point was reported durable and is never truncated. Damage there is
//!   kept or quarantined (`recovery/damage.rs`). If no valid data follows an invalid header, the
//!   log fails and the operator must decide.
//! - The page cache survives a process crash. While the filesystem stays mounted, the checkpoint's
//!   written end therefore counts as the recovery point, unless a file contradicts it.
//! - If file descriptors or memory run out, recovery restarts a second later as if the process had
//!   been killed at that point. Any changes that it has already made are safe to repeat.
//! - After an fsync that failed or whose result is unknown, the page cache may hold data that the
//!   disk lacks, and another fsync would appear to succeed. In that case, and always under a
//!   contract that requires fsync, all data not known to be durable is rewritten as it is read, and
//!   synced before the log opens.

pub(crate) mod changes;
pub(crate) mod damage;
mod decision;
mod discarded;
pub(crate) mod finish;
mod leftovers;
pub(crate) mod listing;
mod lost;
mod rebase;
pub(crate) mod removed;
mod reopening;
mod replaying;
pub(crate) mod report;
pub(crate) mod scan;
pub(crate) mod search;
pub(crate) mod segments;
mod shortened;
pub(crate) mod state;
pub(crate) mod swap;

use std::path::Path;

use bytes::Bytes;
use millrace_io::{Details, DirEntry, IoError, IoErrorKind, Now, Op};

use crate::checkpoint::{PartitionCheckpoint, SegmentCheckpoint};
use crate::checkpoint_file::{LEADER_EPOCH_FILE, read_epochs};
use crate::event::{AppendError, LogEvent};
use crate::in_flight::{Outcome, Pending};
use crate::log::append::space::SPACE_RETRY_MS;
use crate::log::epochs::StoredEpochs;
use crate::log::offsets::Offsets;
use crate::log::recovery::changes::{change_since, has_swap};
use crate::log::recovery::leftovers::remove_leftovers;
use crate::log::recovery::state::{
    Contents, Failure, Opening, Prepared, Previous, Progress, Recovery, Stage, Step,
};
use crate::log::retention::start_marker::{StartMarker, start_markers};
use crate::log::roll::tip::Tip;
use crate::log::sync::pass::SyncPass;
use crate::log::txn_index::AbortedTxns;
use crate::log::{Log, Phase};
use crate::producer_state::ProducerState;
use crate::segment::Segment;
use crate::segment::list::SegmentList;
use crate::segment::{
    LOG_SUFFIX, SNAPSHOT_SUFFIX, TIME_INDEX_SUFFIX, TXN_INDEX_SUFFIX, file_name, log_name,
};
use crate::{LeaderEpoch, Offset, producer_snapshot};

pub use report::{RecoveryReport, TailTruncated};
pub use scan::{SCAN_BYTES, TruncationReason};
pub use search::{Hit, find_batch};

/// The size in bytes of the largest epoch or snapshot file that is read. A producer takes up to 230
/// bytes of a snapshot.
const SMALL_FILE_BYTES_MAX: u32 = 1 << 30;
/// The size in bytes of the largest index file that is read. Kafka's default size is 10 MiB.
const INDEX_BYTES_MAX: u32 = 256 << 20;
/// The maximum offset range of a segment, whose indexes store 31-bit relative offsets.
const SEGMENT_OFFSETS_MAX: i64 = 1 << 31;
/// A segment larger than this is expected to have index entries. It is well above Kafka's default
/// index interval.
const INDEXED_FROM_BYTES: u64 = 16 << 10;

impl Log {
    /// Starts recovery by listing the directory, whose content determines all further steps.
    pub(super) fn begin_recovery<M>(
        &mut self,
        opening: Opening,
        previous: Previous,
        ops: &mut Vec<Op<M>>,
    ) {
        let has_clean_checkpoint = opening.is_clean
            && opening
                .checkpoint
                .as_ref()
                .is_some_and(|checkpoint| !checkpoint.segments.is_empty());
        self.phase = Phase::Opening(self.new_recovery(opening, previous));

        if has_clean_checkpoint {
            let path = self.spec.dir.clone();
            let details = Details::WithSuffix(LOG_SUFFIX);
            self.submit_recovery_op(Step::QuickListed, ops, |token| Op::List {
                token,
                path,
                details,
            });
        } else {
            self.list_directory(ops);
        }
    }

    fn new_recovery(&mut self, opening: Opening, previous: Previous) -> Box<Recovery> {
        self.compacted.restore_cleaned_to(opening.cleaned_to);
        self.aborted = AbortedTxns::unloaded();

        let is_tiered = self.spec.config.tier.is_some();
        Box::new(Recovery::new(opening, previous, self.appender.contract(), is_tiered))
    }

    /// Returns the bytes that a running recovery has verified, and those that it knows to be left.
    pub fn recovery_progress(&self) -> Option<(u64, u64)> {
        let Phase::Opening(recovery) = &self.phase else { return None };
        let verified = recovery.report.scanned_bytes;
        let Stage::Scanning(scan) = &recovery.stage else { return Some((verified, 0)) };

        let current = scan.scanner.end().saturating_sub(self.segments[scan.index].bytes);
        let later: u64 = self.segments[scan.index + 1..].iter().map(|segment| segment.bytes).sum();
        Some((verified, current + later))
    }

    fn list_directory<M>(&mut self, ops: &mut Vec<Op<M>>) {
        let path = self.spec.dir.clone();
        let details = Details::All;
        self.submit_recovery_op(Step::Listed, ops, |token| Op::List { token, path, details });
    }

    /// Starts reading the leader epochs, once the segments are known.
    fn begin_loading<M>(&mut self, contents: Contents, ops: &mut Vec<Op<M>>) -> Stage {
        let path = self.spec.dir.join(LEADER_EPOCH_FILE);
        let read = |token| Op::ReadWhole { token, path, length_max: SMALL_FILE_BYTES_MAX };
        self.submit_recovery_op(Step::Epochs, ops, read);
        Stage::Loading(Box::new(contents))
    }

    /// Recovers the log as after a crash, because the active segment's length changed since the
    /// clean shutdown. This is noticed when the file is first opened. Pending requests fail with a
    /// retriable error.
    ///
    /// It does nothing while another operation is in flight, whose completion calls it again.
    /// `length` is the file's actual length.
    pub(super) fn recover_again<M>(&mut self, length: u64, ops: &mut Vec<Op<M>>) {
        if !self.in_flight_ops.is_empty() {
            return;
        }

        self.drop_compaction();
        self.fail_jobs();
        self.abandon_appends(AppendError::NotReady);

        let active = self.segments.active();
        let segment = active.base_offset;
        let position = length.min(active.bytes);
        let reason = "the file's length changed since the last shutdown; recovering the log";
        self.events.push(LogEvent::Corrupt { segment, position, reason });

        let opening = Opening {
            // The earlier segments are assumed to be unchanged.
            recovery_point: segment.min(self.offsets.durable()),
            log_start: self.offsets.log_start(),
            high_watermark: self.offsets.high_watermark(),
            cleaned_to: self.compacted.cleaned_to(),
            ..Opening::default()
        };
        self.reopen(opening, ops);
    }

    /// Adopts the state in a clean checkpoint. Returns false if the checkpoint is inconsistent.
    fn adopt_checkpoint(&mut self, checkpoint: &PartitionCheckpoint) -> bool {
        let bases = checkpoint.segments.iter().map(|segment| segment.base_offset);
        let is_consistent = !checkpoint.segments.is_empty()
            && bases.is_sorted_by(|a, b| a < b)
            && checkpoint.log_start <= checkpoint.high_watermark
            && checkpoint.high_watermark <= checkpoint.written
            && checkpoint.producers_offset == checkpoint.written
            && checkpoint
                .segments
                .last()
                .is_some_and(|last| last.base_offset <= checkpoint.written);
        if !is_consistent {
            return false;
        }
        let Ok(producers) = producer_snapshot::decode(&checkpoint.producers) else { return false };

        self.producers = producers;
        let mut segments = Vec::with_capacity(SegmentList::capacity_for(checkpoint.segments.len()));
        segments.extend(checkpoint.segments.iter().map(SegmentCheckpoint::to_segment));
        self.segments = SegmentList::from(segments);
        let active = self.segments.active_mut();
        // A clean shutdown wrote the largest timestamp to the index. See `Log::close`.
        if let Some(max) = active.max_timestamp() {
            active.time_indexed = max.timestamp;
        }

        self.offsets = Offsets::from_checkpoint(checkpoint);
        self.snapshots.restore_stored_end(self.offsets.written());

        // The shutdown may have skipped the directory sync, for lack of a file descriptor or
        // because nothing else needed a sync.
        self.sync.mark_directory_dirty();
        self.epochs.restore_from_checkpoint(&checkpoint.epochs);
        true
    }

    /// Ends the recovery: puts the log into the running phase and emits `Ready`.
    fn become_ready(&mut self, now: Now, mut report: RecoveryReport) {
        if self.spec.config.tier.is_none() {
            // Tiering may have been disabled since the log start offset was stored.
            self.offsets.restore_log_start(self.local_start_offset());
        }

        report.log_start = self.offsets.log_start();
        report.log_end = self.offsets.log_end();
        self.phase = Phase::Running;

        self.segments.update_working_set(Segment::unload_large_indexes);
        self.segments.shrink_working_set();

        // The checkpoint does not record a compaction that was interrupted.
        let is_compacted = self.spec.config.cleanup_compact;
        let mapped_to = if is_compacted { self.segments.active().base_offset } else { Offset(0) };
        self.compacted.restore_mapped_to(mapped_to);
        self.has_interrupted_compaction = false;
        self.compacted.verify_deletions(&self.segments[..], self.offsets.log_end());

        self.tip = Tip::of(self.segments.active());
        // Existing data is assumed to be uncached, and only the log's own sync makes it durable.
        self.prefetcher.restore_hot_mark(self.offsets.log_end());
        self.cover.leave_uncovered(self.offsets.written());
        self.sync.end_recovery(now.mono, &self.offsets);

        self.events.push(LogEvent::Ready(Box::new(report)));
    }

    fn submit_recovery_op<M>(
        &mut self,
        step: Step,
        ops: &mut Vec<Op<M>>,
        op: impl FnOnce(millrace_io::Token) -> Op<M>,
    ) {
        let token = self.in_flight_ops.register(Pending::Recovery(step));
        ops.push(op(token));
    }

    /// Handles the completion of a recovery step.
    pub(super) fn on_recovery<M>(
        &mut self,
        now: Now,
        step: Step,
        outcome: Outcome,
        ops: &mut Vec<Op<M>>,
    ) {
        // If the log failed or was deleted in the meantime, the result is ignored.
        let Some(mut recovery) = self.take_recovery() else { return };

        if let Some(error) = outcome.exhausted() {
            self.report_exhausted("opening the log", error);
            recovery.restart_later();
        }
        // Truncating a compressed segment needs space for the records that remain in it.
        if let (Step::Ended, Outcome::Done(Err(error))) = (step, &outcome)
            && error.kind == IoErrorKind::NoSpace
            && recovery.opening.truncated_at.is_some()
        {
            recovery.restart_later();
        }
        if recovery.is_abandoned() {
            self.phase = Phase::Opening(recovery);
            return;
        }

        // Tails are this log's entries in write-ahead logs, and need a full recovery.
        if let (Step::QuickListed | Step::Listed, Outcome::Listed(Ok(entries))) = (step, &outcome)
            && recovery.opening.tails.is_empty()
            && recovery.open_from_checkpoint(self, now, entries)
        {
            remove_leftovers(self, now, &recovery.previous.inventory, entries, ops);
            self.find_discarded(now, entries, ops);
            recovery.remove_stale_markers(self, entries, ops);
            return;
        }

        let result = recovery.on_step_completed(self, now, step, outcome, ops);
        let result = result.map(|stage| recovery.stage = stage);
        self.phase = Phase::Opening(recovery);
        if let Err(failure) = result {
            self.fail(failure.describe(&self.spec.dir));
        }
    }

    /// Takes the state out of a log that is opening, so that the recovery can borrow the log. The
    /// phase is `Failed` until the caller sets it again.
    fn take_recovery(&mut self) -> Option<Box<Recovery>> {
        let phase = std::mem::replace(&mut self.phase, Phase::Failed);
        if let Phase::Opening(recovery) = phase {
            return Some(recovery);
        }
        self.phase = phase;
        None
    }

    /// Pauses a recovery that ran out of file descriptors or memory, and releases its resources
    /// once nothing is in flight. Returns whether the recovery is paused.
    fn pause_recovery(&mut self, now: Now) -> bool {
        let Phase::Opening(recovery) = &self.phase else { return false };
        let is_abandoned = recovery.is_abandoned();
        if matches!(recovery.stage, Stage::Draining) && self.in_flight_ops.is_empty() {
            self.with_recovery(|log, recovery| {
                recovery.stage = Stage::Paused(now.mono.plus_ms(SPACE_RETRY_MS));
                recovery.previous.include_kept(log);
                log.segments.clear();
            });
        }
        is_abandoned
    }

    /// Restarts a paused recovery once its retry time has passed.
    pub(super) fn maybe_recover_again<M>(&mut self, now: Now, ops: &mut Vec<Op<M>>) {
        let Phase::Opening(recovery) = &mut self.phase else { return };
        if recovery.retry_at().is_none_or(|retry_at| now.mono < retry_at) {
            return;
        }

        let report = std::mem::take(&mut recovery.report);
        let opening = std::mem::take(&mut recovery.opening);
        let previous = std::mem::take(&mut recovery.previous);

        self.offsets = Offsets::empty_at(Offset(0));
        self.snapshots.restart_recovery();
        self.epochs = StoredEpochs::default();
        self.sync_marker.restart_recovery();
        // Changes to directory entries by the previous attempt are not durable yet.
        self.sync = SyncPass::default();
        self.sync.mark_directory_dirty();

        self.begin_recovery(opening, previous, ops);
        if let Phase::Opening(recovery) = &mut self.phase {
            // Keep the report, because the new attempt will not see what was already removed.
            recovery.report = report;
        }
    }
}

impl Recovery {
    /// Opens the log from the checkpoint of a clean shutdown, if the directory still matches it.
    /// Returns whether the log is now ready.
    fn open_from_checkpoint(&mut self, log: &mut Log, now: Now, entries: &[DirEntry]) -> bool {
        let Some(checkpoint) = &self.opening.checkpoint else { return false };
        if !self.opening.is_clean || checkpoint.segments.is_empty() || has_swap(entries) {
            return false;
        }
        if let Some(change) = change_since(checkpoint, entries) {
            self.on_changed(change, entries);
            return false;
        }
        if shortened::has_marker(entries) || !log.adopt_checkpoint(checkpoint) {
            return false;
        }

        // The caller may know a later start offset than the checkpoint.
        let log_start =
            log.offsets.log_start().max(self.opening.log_start.min(log.offsets.written()));
        log.offsets.advance_high_watermark(log_start);
        log.offsets.advance_log_start(log_start);
        log.deletions.start_marker =
            StartMarker::stored_at(start_markers(entries).max().unwrap_or_default());

        for offset in listing::snapshots(entries).filter(|offset| !log.segments.has(*offset)) {
            log.snapshots.restore_loose(offset);
        }
        log.segments.mark_txn_indexes(entries);
        let has_aborts = entries.iter().any(|entry| entry.name.ends_with(TXN_INDEX_SUFFIX))
            || log.segments.iter().any(|segment| segment.abort_count > 0);
        log.aborted.end_recovery(has_aborts, self.opening.is_clean);

        log.become_ready(now, RecoveryReport::default());
        true
    }

    fn on_step_completed<M>(
        &mut self,
        log: &mut Log,
        now: Now,
        step: Step,
        outcome: Outcome,
        ops: &mut Vec<Op<M>>,
    ) -> Progress {
        match (self.take_stage(), step) {
            (stage, Step::Ended) => outcome.done().map(|()| stage).map_err(Failure::Io),
            // The checkpoint was not usable, so recovery needs the details of all files.
            (stage @ Stage::Listing(_), Step::QuickListed) => {
                log.list_directory(ops);
                Ok(stage)
            }
            (Stage::Listing(prepared), Step::Listed) => {
                self.on_listed(log, prepared, now, outcome.listed(), ops)
            }
            (Stage::Replaying(prepared, replay), Step::Replay) => {
                self.on_replay(log, prepared, replay, outcome, ops).map_err(Failure::Replay)
            }
            (Stage::Swapping(prepared, mut swap), Step::Swap(step)) => {
                swap.on_step_completed(log, step, outcome, ops)?;
                Ok(Stage::Swapping(prepared, swap))
            }
            (Stage::Changing(prepared), Step::Rebased) => rebase::on_step(prepared, outcome.done()),
            (Stage::Loading(contents), Step::Epochs) => {
                self.on_epochs_read(log, contents, outcome.read(), ops)
            }
            (Stage::Loading(contents), Step::Snapshot) => {
                self.on_snapshot_read(log, contents, outcome.read(), ops)
            }
            // An index that cannot be read is rebuilt by the scan.
            (Stage::Seeking(contents, mut first), Step::OffsetIndex) => {
                first.offset_index = outcome.read().unwrap_or_default();
                first.read_index(log, Step::TimeIndex, TIME_INDEX_SUFFIX, ops);
                Ok(Stage::Seeking(contents, first))
            }
            (Stage::Seeking(contents, mut first), Step::TimeIndex) => {
                first.time_index = outcome.read().unwrap_or_default();
                Ok(self.on_indexes_read(log, contents, first, ops))
            }
            (Stage::Scanning(scan), Step::File) => {
                self.on_file_opened(log, scan, outcome.opened(), ops)
            }
            (Stage::Scanning(scan), Step::Bytes) => self.on_bytes(log, scan, outcome.read(), ops),
            (Stage::Scanning(scan), Step::Rewritten) => {
                self.on_rewritten(log, scan, outcome.done(), ops)
            }
            (Stage::Discarding(discard, step), Step::Discard) => {
                self.on_discard_step(log, discard, &step, now, outcome, ops)
            }
            (_, step) => unreachable!("a stage ended before its step {step:?}"),
        }
    }

    /// Loads the leader epochs, and continues with the producer state.
    fn on_epochs_read<M>(
        &mut self,
        log: &mut Log,
        mut contents: Box<Contents>,
        result: Result<Bytes, IoError>,
        ops: &mut Vec<Op<M>>,
    ) -> Progress {
        // An invalid epoch file is rebuilt from the scanned batches and the checkpoint, if there is
        // one. A device error fails recovery instead, because the file may be readable later.
        let result = unless_device_failed(result)?;
        contents.epoch_file = match result {
            Err(error) if error.kind == IoErrorKind::NotFound => None,
            result => Some(result.unwrap_or_default()),
        };

        // If the log is being reopened, the epochs in memory may be newer than the file.
        let keeps_epochs = self.opening.truncated_at.is_some() && log.epochs.latest().is_some();
        if !keeps_epochs {
            self.load_epochs(log, &contents);
        }
        self.choose_producers(log, contents, ops)
    }

    /// Loads the leader epochs from their file and from the checkpoint.
    fn load_epochs(&self, log: &mut Log, contents: &Contents) {
        let checkpoint = self.opening.checkpoint.as_ref();
        let Some(Ok(epochs)) = contents.epoch_file.as_deref().map(read_epochs) else {
            if let Some(checkpoint) = checkpoint {
                log.epochs.restore_from_checkpoint(&checkpoint.epochs);
            }
            return;
        };
        log.epochs.restore(epochs);

        let Some(checkpoint) = checkpoint else { return };
        // A checkpoint from before the log was rebased describes another log.
        if self.is_tiered && checkpoint.written < log.segments[0].base_offset.0 {
            return;
        }

        // A checkpoint can be newer than the file, and the scan skips what it covers.
        let latest_in_file = log.epochs.latest().map(|latest| latest.epoch.0);
        for (epoch, start) in &checkpoint.epochs {
            if latest_in_file.is_none_or(|latest| *epoch > latest) && *start >= 0 {
                log.epochs.record(LeaderEpoch(*epoch), Offset(*start));
            }
        }
    }

    /// Selects the newest usable producer state, from the checkpoint or a snapshot file.
    fn choose_producers<M>(
        &mut self,
        log: &mut Log,
        mut contents: Box<Contents>,
        ops: &mut Vec<Op<M>>,
    ) -> Progress {
        let limit = contents.producers_limit;
        log.producers = ProducerState::default();
        log.aborted = AbortedTxns::unloaded();
        contents.snapshots.retain(|offset| *offset <= limit);
        let newest_file = contents.snapshots.last().copied();

        // A snapshot newer than the checkpoint may be the only usable state, because the records
        // between the two may have been deleted.
        if let Some(checkpoint) = &self.opening.checkpoint
            && let Some(offset) = self.checkpointed_producers(&contents)
            && newest_file.is_none_or(|newest| offset >= newest)
            && let Ok(producers) = producer_snapshot::decode(&checkpoint.producers)
        {
            log.producers = producers;
            contents.producers_from = offset;
            return self.begin_scan(log, contents, ops);
        }

        if let Some(offset) = newest_file {
            let path = log.spec.dir.join(file_name(offset, SNAPSHOT_SUFFIX));
            log.submit_recovery_op(Step::Snapshot, ops, |token| Op::ReadWhole {
                token,
                path,
                length_max: SMALL_FILE_BYTES_MAX,
            });
            return Ok(Stage::Loading(contents));
        }

        // Only a listing shows which of the earlier segments has a snapshot.
        if self.kept_count() > 0 {
            self.previous.include_kept(log);
            log.list_directory(ops);
            return Ok(Stage::Listing(Prepared::default()));
        }

        // No stored state exists. After a clean shutdown none is assumed to be needed. Otherwise it
        // is rebuilt from all records, as in Kafka.
        let segment =
            if self.opening.is_clean { log.segments.last() } else { log.segments.first() };
        let base = segment.map_or(Offset(0), |segment| segment.base_offset);
        contents.producers_from = base.min(limit);
        self.salvage_producers(log, &contents, ops);
        self.begin_scan(log, contents, ops)
    }

    /// Derives the producer state at the first segment's base offset, which has no snapshot, from
    /// the state before the log was truncated. The result is stored as that snapshot, because the
    /// earlier records are deleted and the later snapshots are about to be removed.
    fn salvage_producers<M>(&self, log: &mut Log, contents: &Contents, ops: &mut Vec<Op<M>>) {
        let first = log.segments[0].base_offset;
        // The limit is the log's new end. A log that now ends below its start no longer continues
        // the earlier batches, so its producers are forgotten.
        let end_reaches_start = first.max(log.offsets.log_start()) <= contents.producers_limit;
        log.producers = match &self.previous.producers {
            Some(later) if end_reaches_start => later.before(first),
            Some(_) | None => ProducerState::default(),
        };

        if !log.producers.is_empty() {
            let path = log.spec.dir.join(file_name(first, SNAPSHOT_SUFFIX));
            let content = Bytes::from(producer_snapshot::encode(&log.producers));
            let token = log.in_flight_ops.register(Pending::SnapshotWritten { offset: first });
            ops.push(Op::WriteWhole { token, path, content });
        }
    }

    /// Starts the scan from the newest snapshot, or removes it and tries another if it is invalid.
    fn on_snapshot_read<M>(
        &mut self,
        log: &mut Log,
        mut contents: Box<Contents>,
        result: Result<Bytes, IoError>,
        ops: &mut Vec<Op<M>>,
    ) -> Progress {
        // A device error must not delete a snapshot that may be readable later.
        let result = unless_device_failed(result)?;
        let offset = contents.snapshots.pop().unwrap_or_default();

        let decoded = result.ok().and_then(|bytes| producer_snapshot::decode(&bytes).ok());
        let Some(producers) = decoded else {
            log.remove_quietly(log.spec.dir.join(file_name(offset, SNAPSHOT_SUFFIX)), ops);
            return self.choose_producers(log, contents, ops);
        };

        log.producers = producers;
        contents.producers_from = offset;
        self.begin_scan(log, contents, ops)
    }
}

impl Failure {
    /// Returns the message for the operator of the log in `dir`.
    fn describe(&self, dir: &Path) -> String {
        let dir = dir.display();
        match *self {
            Self::Io(error) => format!("recovery of {dir} failed: {error}"),
            Self::Replay(error) => format!(
                "cannot replay the write-ahead log into {dir}; it is kept for the next \
                 startup: {error}"
            ),
            Self::Missing { end } => format!(
                "{dir} is missing or empty, but it held records up to offset {end}, and no \
                 other replica has them all; nothing was changed. Restore the directory, or \
                 mount the disk that it links to, and restart. To discard the records, \
                 create the directory with an empty file {} in it",
                log_name(end)
            ),
            Self::Corrupt { segment, position } => format!(
                "{dir} has no valid batch at byte {position} of segment {segment}, below the \
                 recovery point; nothing was changed. Restore the file from a copy, or move \
                 it away to continue with the remaining segments"
            ),
            Self::Format { segment, position, magic } => format!(
                "{dir} has batches of format {magic} from byte {position} of segment \
                 {segment} on, which this version does not support; nothing was changed. \
                 Start the version that wrote them"
            ),
        }
    }
}

/// Turns a device error into a recovery failure. Callers treat other errors as a missing file.
/// Exhaustion of file descriptors or memory is handled before this.
fn unless_device_failed<T>(result: Result<T, IoError>) -> Result<Result<T, IoError>, Failure> {
    match result {
        Err(error) if error.kind == IoErrorKind::Device => Err(Failure::Io(error)),
        other => Ok(other),
    }
}
