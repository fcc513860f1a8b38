//! Deletes old segments, records below the log start offset, and whole logs.
//!
//! - Only whole segments below the high watermark are deleted, oldest first.
//! - A deleted segment's files are renamed to `.deleted` immediately and removed after
//!   `file.delete.delay.ms`, or at once if space is scarce. Readers that hold the file open are not
//!   affected.
//! - Only a leader deletes by age or size. The size rule is Kafka's (`UnifiedLog.deleteOldSegments`),
//!   and [`SegmentTimes`] has the rule for the age.

pub(crate) mod deletions;
pub(crate) mod disk;
pub(crate) mod start_marker;

use std::path::PathBuf;

use bytes::Bytes;
use millrace_io::{IoError, IoErrorKind, Now, Op, WallMs};

use crate::Offset;
use crate::event::{AppendError, DeletionCause, LogEvent};
use crate::in_flight::Pending;
use crate::log::snapshots::SnapshotRetry;
use crate::log::{Log, Phase};
use crate::segment::age::SegmentTimes;
use crate::segment::{DeletionMode, LOST_SUFFIX, START_SUFFIX, Segment, file_name};

/// The maximum number of segments deleted per retention check. The next check continues.
const RETENTION_SEGMENTS_MAX: usize = 1024;

/// The reason that the log start offset could not be advanced.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LogStartError {
    /// The offset is above the high watermark. Kafka: 1 OFFSET_OUT_OF_RANGE.
    OutOfRange,
    /// The log is not open. Kafka: 56 KAFKA_STORAGE_ERROR.
    NotReady,
}

impl Log {
    /// Records whether the partition has other replicas. They follow this log's start if it leads,
    /// so it leaves the names of deleted segments for a minute, whatever `file.delete.delay.ms` is.
    pub const fn set_replicated(&mut self, is_replicated: bool) {
        self.deletions.is_replicated = is_replicated;
    }

    /// Returns the value of the last [`Self::set_replicated`].
    pub const fn is_replicated(&self) -> bool {
        self.deletions.is_replicated
    }

    /// Records whether another replica decides where the log starts.
    pub const fn set_following(&mut self, is_following: bool) {
        self.deletions.is_following = is_following;
    }

    /// Keeps segments from expiring, while the wall clock may be wrong.
    pub const fn pause_expiry(&mut self, is_paused: bool) {
        self.deletions.is_expiry_paused = is_paused;
    }

    /// Returns the log start offset without the requested deletions that a crash could still undo.
    pub fn stored_start_offset(&self) -> Offset {
        self.deletions.start_marker.unstored_from().unwrap_or(self.offsets.log_start())
    }

    /// Advances the log start offset (DeleteRecords) and deletes the segments entirely below it.
    ///
    /// - `offset` must not exceed the high watermark. An offset below the current start has no
    ///   effect.
    /// - Returns the new log start offset. [`Self::stored_start_offset`] shows when it is durable.
    pub fn delete_records<M>(
        &mut self,
        now: Now,
        offset: Offset,
        cause: DeletionCause,
        ops: &mut Vec<Op<M>>,
    ) -> Result<Offset, LogStartError> {
        if !matches!(self.phase, Phase::Running) {
            return Err(LogStartError::NotReady);
        }
        if offset > self.offsets.high_watermark() {
            return Err(LogStartError::OutOfRange);
        }

        self.activity.record_use(now.mono);
        if offset > self.offsets.log_start() {
            // Retention would delete its records again after a crash, but a request is not repeated.
            if matches!(cause, DeletionCause::Requested | DeletionCause::Leader) {
                self.deletions.start_marker.require(self.offsets.log_start()..offset);
            }
            self.move_log_start(offset, cause);
            self.delete_below_log_start(ops);
        }

        self.check_invariants();
        Ok(self.offsets.log_start())
    }

    /// Removes the segments that end at or below the log's start.
    pub(super) fn delete_below_log_start<M>(&mut self, ops: &mut Vec<Op<M>>) {
        let sealed = self.segments.active_index();
        let count = (0..sealed)
            .take_while(|index| self.segment_end(*index) <= self.offsets.log_start())
            .count();
        self.delete_oldest_segments(count, ops);
    }

    /// Counts the leading segments whose records are all deleted, which may include the active one.
    fn obsolete_count(&self) -> usize {
        let is_obsolete = |index: &usize| {
            self.segment_end(*index) <= self.offsets.log_start() && self.is_removable(*index)
        };
        (0..self.segments.len()).take_while(is_obsolete).count()
    }

    /// Like [`Self::delete_below_log_start`], but first rolls an active segment that is obsolete.
    fn delete_obsolete_segments<M>(&mut self, now: Now, ops: &mut Vec<Op<M>>) {
        let count = self.obsolete_count();
        if count == self.segments.len() {
            self.maybe_roll_for_retention(now, ops);
        }
        if count > 0 {
            self.delete_below_log_start(ops);
        }
    }

    /// Deletes the segments whose deletion had to wait for a compaction swap.
    pub(super) fn resume_after_swap<M>(&mut self, ops: &mut Vec<Op<M>>) {
        if std::mem::take(&mut self.deletions.is_drop_waiting) && self.accepts_writes() {
            self.delete_below_log_start(ops);
        }
    }

    /// Deletes the segments below the log start offset and, unless the log follows another one, those
    /// that exceed `retention.ms` or `retention.bytes`.
    ///
    /// If a segment's index has to be read first, the check resumes automatically afterwards.
    pub fn enforce_retention<M>(&mut self, now: Now, ops: &mut Vec<Op<M>>) {
        self.expire_discarded(now, ops);
        if !matches!(self.phase, Phase::Running) || !self.spec.config.cleanup_delete {
            return;
        }
        self.deletions.is_retention_waiting = false;

        // The marker is missing if its write has failed, or if tiering was enabled since.
        self.deletions.start_marker.forget_failure();
        self.maybe_mark_start(ops);
        self.delete_obsolete_segments(now, ops);

        // The leader expires tiered records in the tier. Only a read-only tier can run out of them.
        let config = &self.spec.config;
        let is_all_local =
            config.is_copy_disabled && self.offsets.log_start() == self.local_start_offset();
        if self.deletions.is_following || (config.tier.is_some() && !is_all_local) {
            return;
        }

        let oversize = self.oversize_count(config.retention_bytes);
        let expired = self.expired_count(now, config.retention_ms, SegmentTimes::is_expired, ops);
        let mut count = expired.max(oversize).min(RETENTION_SEGMENTS_MAX);
        // The active segment can be deleted only once another one follows it.
        if count == self.segments.len() && !self.maybe_roll_for_retention(now, ops) {
            count -= 1;
        }
        if count == 0 {
            return;
        }

        let end = self.segment_end(count - 1);
        if end > self.offsets.log_start() {
            let cause = if expired >= count {
                DeletionCause::RetentionTime
            } else {
                DeletionCause::RetentionSize
            };
            self.move_log_start(end, cause);
        }
        self.delete_oldest_segments(count, ops);
        self.check_invariants();
    }

    /// Resumes a retention check that was waiting for an index or a sync.
    pub(super) fn maybe_resume_retention<M>(&mut self, now: Now, ops: &mut Vec<Op<M>>) {
        let is_loading = |segment: &Segment| segment.is_loading || segment.is_flushing;
        if self.deletions.is_retention_waiting && !self.segments.working_set().any(is_loading) {
            self.enforce_retention(now, ops);
        }
    }

    /// Counts the leading segments that have expired under `retention_ms` by the rule `is_expired`.
    /// At an unknown timestamp it stops, and starts reading the index.
    pub(super) fn expired_count<M>(
        &mut self,
        now: Now,
        retention_ms: Option<u64>,
        is_expired: fn(SegmentTimes, WallMs, u64) -> bool,
        ops: &mut Vec<Op<M>>,
    ) -> usize {
        let Some(retention_ms) = retention_ms else {
            return 0;
        };
        if self.deletions.is_expiry_paused {
            return 0;
        }

        for index in 0..self.segments.len() {
            if !self.is_removable(index) {
                return index;
            }
            if self.max_timestamp_of(index, ops).is_none() {
                self.deletions.is_retention_waiting = true;
                return index;
            }

            if !is_expired(self.segments[index].times(), now.wall, retention_ms) {
                return index;
            }
        }
        self.segments.len()
    }

    /// Counts the leading segments that can be deleted while keeping `retention.bytes`.
    pub(super) fn oversize_count(&self, retention_bytes: Option<u64>) -> usize {
        let Some(retention_bytes) = retention_bytes else {
            return 0;
        };

        let mut excess = self.size_bytes().saturating_sub(retention_bytes);
        let mut count = 0;
        for (index, segment) in self.segments.iter().enumerate() {
            if excess < segment.bytes || excess == 0 || !self.is_removable(index) {
                break;
            }
            excess -= segment.bytes;
            count += 1;
        }
        count
    }

    /// Returns whether a segment is below the high watermark and is not an empty active segment.
    pub(super) fn is_removable(&self, index: usize) -> bool {
        let is_active = self.segments.is_active(index);
        let segment = &self.segments[index];
        self.segment_end(index) <= self.offsets.high_watermark()
            && !(is_active && segment.bytes == 0)
    }

    /// Rolls to an empty segment so that the active one can be deleted. Returns false if it is in
    /// use.
    pub(super) fn maybe_roll_for_retention<M>(&mut self, now: Now, ops: &mut Vec<Op<M>>) -> bool {
        if !self.is_between_appends() {
            return false;
        }
        if !self.ensure_wal_writes_synced() {
            self.deletions.is_retention_waiting = true;
            return false;
        }

        self.begin_empty_segment(now, ops);
        true
    }

    /// Deletes up to `count` leading segments. A segment is deleted only once the producer state at
    /// its end offset and the start marker are stored, and the remaining ones follow when they are.
    pub(super) fn delete_oldest_segments<M>(&mut self, count: usize, ops: &mut Vec<Op<M>>) {
        self.maybe_mark_start(ops);

        let segment_ends =
            self.segments.iter().skip(1).take(count).map(|segment| segment.base_offset);
        let segment_ends =
            segment_ends.take_while(|end| self.deletions.start_marker.allows_deletion_below(*end));
        let count = segment_ends.take_while(|end| *end <= self.snapshots.stored_end()).count();
        if count == 0 {
            return;
        }
        assert!(count < self.segments.len(), "the active segment stays");

        // A failed producer snapshot is retried once before its segments are deleted.
        match self.snapshots.retry() {
            SnapshotRetry::None => {}
            SnapshotRetry::Due => {
                self.snapshots.begin_retry();
                self.write_snapshot(self.offsets.written(), ops);
                return;
            }
            SnapshotRetry::InFlight => return,
        }
        if self.is_swapping() {
            self.deletions.is_drop_waiting = true;
            return;
        }

        let first_kept = self.segments[count].base_offset;
        let damaged: Vec<_> =
            self.quarantined_segments().filter(|base| *base < first_kept).collect();
        for base in damaged {
            self.remove_quietly(self.spec.dir.join(file_name(base, LOST_SUFFIX)), ops);
        }
        self.remove_shortened_marker(ops);

        for segment in self.segments.remove(..count) {
            let mode =
                if segment.bytes > 0 { DeletionMode::Rename } else { DeletionMode::RenameEmpty };
            self.deletions.count_freeing(segment.bytes, &self.in_flight_ops);
            self.deletions.enqueue(segment.base_offset, mode);
        }
        let first = self.segments[0].base_offset;
        if let Some(offset) = self.snapshots.take_substitute_below(first) {
            self.remove_loose_snapshot(offset, ops);
        }

        self.delete_next_segment(ops);
        self.on_oldest_deleted(ops);
        self.drive_jobs(ops);
    }

    /// Writes the start marker if a requested start has none, or a tiered log starts in a local
    /// segment that has none.
    fn maybe_mark_start<M>(&mut self, ops: &mut Vec<Op<M>>) {
        if self.directory.is_missing() {
            return;
        }

        let start = self.offsets.log_start();
        let base = self.segments[self.segments.index_of(start)].base_offset;
        // A log that starts in the tier needs no marker of its own.
        let needs_base = self.spec.config.tier.is_some() && base <= start;
        let least = if needs_base { base } else { Offset(0) };
        let Some(offset) = self.deletions.start_marker.begin_write(least) else { return };

        let name = file_name(offset, START_SUFFIX);
        self.write_metadata_file(&name, Bytes::new(), Pending::StartMarked { offset }, ops);
    }

    /// Removes the previous marker, and deletes the segments that waited for the new one. A failed
    /// write does not block deletion, which must be able to free a disk without inodes.
    pub(super) fn on_start_marked<M>(
        &mut self,
        offset: Offset,
        result: Result<(), IoError>,
        ops: &mut Vec<Op<M>>,
    ) {
        let replaced = self.deletions.start_marker.end_write(offset, result);

        self.on_metadata_file_written(result);
        self.events.push(LogEvent::StartStored);
        if !self.is_running() {
            return;
        }

        if let Some(previous) = replaced {
            self.remove_quietly(self.spec.dir.join(file_name(previous, START_SUFFIX)), ops);
        }
        self.delete_below_log_start(ops);
    }

    /// Continues deleting queued segments, unless the log has failed or is being deleted.
    pub(super) fn delete_next_segment<M>(&mut self, ops: &mut Vec<Op<M>>) {
        if !matches!(self.phase, Phase::Failed | Phase::Deleting | Phase::Deleted) {
            self.deletions.start_next(&self.spec.dir, &mut self.in_flight_ops, ops);
        }
    }

    /// Deletes a segment's other files after its `.log` file, and continues with the next segment.
    pub(super) fn on_segment_deleted<M>(
        &mut self,
        now: Now,
        base: Offset,
        mode: DeletionMode,
        result: Result<(), IoError>,
        ops: &mut Vec<Op<M>>,
    ) {
        // If a power loss restored a segment above the active one, it would become the active one.
        if self.segments.last().is_some_and(|active| active.base_offset < base) {
            self.sync.mark_directory_dirty();
        }

        match result {
            Err(_) if mode != DeletionMode::Remove => self.deletions.on_rename_failed(base),
            Ok(()) | Err(_) => self.deletions.on_log_deleted(
                now.mono,
                base,
                mode,
                &self.spec,
                &mut self.in_flight_ops,
                ops,
            ),
        }
        self.delete_next_segment(ops);

        // A full disk may have refused the empty segment whose name records the log's end.
        if self.is_running()
            && self.segments.len() == 1
            && self.segments.active().bytes == 0
            && base < self.segments.active().base_offset
        {
            self.open_segment(0, ops);
        }
    }

    /// Removes a file immediately if renaming it failed. That includes a missing file, whose
    /// removal succeeds.
    pub(super) fn on_deleted_file_renamed<M>(
        &mut self,
        file: PathBuf,
        result: Result<(), IoError>,
        ops: &mut Vec<Op<M>>,
    ) {
        if result.is_err() && !matches!(self.phase, Phase::Deleting | Phase::Deleted) {
            self.remove_quietly(file, ops);
        }
    }

    /// Removes the files whose delay is over.
    pub(super) fn remove_due_files<M>(&mut self, now: Now, ops: &mut Vec<Op<M>>) {
        let deadline = self.deletions.deadline(&self.in_flight_ops);
        if deadline.is_none_or(|deadline| now.mono < deadline) {
            return;
        }

        while let Some(path) = self.deletions.pop_due(now.mono, &mut self.in_flight_ops, ops) {
            self.remove_quietly(path, ops);
        }
    }

    /// Deletes the log. Its directory is first renamed to Kafka's
    /// `<topic>-<partition>.<id>-delete`, which frees the name, and then removed.
    /// [`LogEvent::Deleted`] follows.
    ///
    /// - `unique` is a random number that makes the name unique.
    /// - It may be called in any phase, and has no effect a second time. Pending work fails.
    pub fn delete<M>(&mut self, unique: u128, ops: &mut Vec<Op<M>>) {
        self.begin_deletion(&format!(".{unique:032x}-delete"), ops);
    }

    /// Ends the log like [`Self::delete`], but keeps its directory as `<name>.<unique>-stray`.
    /// Returns that path.
    pub fn keep_as_stray<M>(&mut self, unique: u128, ops: &mut Vec<Op<M>>) -> PathBuf {
        let suffix = format!(".{unique:032x}{STRAY_SUFFIX}");
        self.begin_deletion(&suffix, ops);
        self.renamed_directory(&suffix)
    }

    /// Returns the directory's path with `suffix`. A long name is shortened so that the suffix
    /// fits.
    fn renamed_directory(&self, suffix: &str) -> PathBuf {
        let name = self.spec.dir.file_name().unwrap_or_default().to_string_lossy();
        let kept: String = name.chars().take(FILE_NAME_BYTES_MAX - suffix.len()).collect();
        self.spec.dir.with_file_name(format!("{kept}{suffix}"))
    }

    /// Fails all pending work, and starts renaming the directory to a name that ends in `suffix`.
    fn begin_deletion<M>(&mut self, suffix: &str, ops: &mut Vec<Op<M>>) {
        if matches!(self.phase, Phase::Deleting | Phase::Deleted) {
            return;
        }

        self.phase = Phase::Deleting;
        self.void_writes();
        self.drop_compaction();
        self.abandon_appends(AppendError::Closed);
        self.fail_jobs();
        self.segments.close_files();

        self.deletions.renamed_directory = Some(self.renamed_directory(suffix));
        self.maybe_rename_directory(ops);
        self.maybe_deleted();
    }

    /// Renames the directory once no operation is in flight. A new topic with the same name may
    /// recreate it immediately, and an in-flight operation on a path would affect that one.
    pub(super) fn maybe_rename_directory<M>(&mut self, ops: &mut Vec<Op<M>>) {
        if !self.in_flight_ops.is_empty() {
            return;
        }
        let Some(to) = self.deletions.renamed_directory.take() else {
            return;
        };

        if self.directory.is_missing() {
            // This log never had a directory, so any that exists belongs to another log.
            self.phase = Phase::Deleted;
            return;
        }

        let from = self.spec.dir.clone();
        let token = self.in_flight_ops.register(Pending::DirectoryRenamed { to: to.clone() });
        ops.push(Op::Rename { token, from, to });
    }

    pub(super) fn on_directory_renamed<M>(
        &mut self,
        to: PathBuf,
        result: Result<(), IoError>,
        ops: &mut Vec<Op<M>>,
    ) {
        // A stray directory is kept, so the rename was the last step.
        if to.as_os_str().as_encoded_bytes().ends_with(STRAY_SUFFIX.as_bytes()) {
            return self.on_directory_removed(self.spec.dir.clone(), result);
        }

        let path = match result {
            Ok(()) => to,
            Err(error) if error.kind == IoErrorKind::NotFound => {
                self.phase = Phase::Deleted;
                return;
            }
            // A directory that cannot be renamed is removed under its current name.
            Err(_) => self.spec.dir.clone(),
        };
        let token = self.in_flight_ops.register(Pending::DirectoryRemoved { path: path.clone() });
        ops.push(Op::Remove { token, path });
    }

    pub(super) fn on_directory_removed(&mut self, path: PathBuf, result: Result<(), IoError>) {
        // A remaining directory has the `-delete` suffix, so the next startup removes it.
        if let Err(error) = result
            && error.kind != IoErrorKind::NotFound
        {
            self.events.push(LogEvent::RemovalFailed { path, error });
        }
        self.phase = Phase::Deleted;
    }

    /// Emits `Deleted` once no operation is in flight. Only then may another log reuse the token
    /// owner.
    pub(super) fn maybe_deleted(&mut self) {
        if matches!(self.phase, Phase::Deleted) && self.in_flight_ops.is_empty() {
            self.events.push(LogEvent::Deleted);
        }
    }
}

/// The suffix of a directory that is kept for the operator to inspect.
const STRAY_SUFFIX: &str = "-stray";

/// The maximum length of a file name. Topic names are ASCII, so each character is one byte.
const FILE_NAME_BYTES_MAX: usize = 255;
