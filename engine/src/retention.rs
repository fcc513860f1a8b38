//! Deletes old segments, records below the log start offset, and whole logs.
//!
//! - Only whole segments below the high watermark are deleted, oldest first.
//! - A deleted segment's files are renamed to `.deleted` immediately and removed after
//!   `file.delete.delay.ms`. Readers that hold the file open are not affected.
//! - The time and size rules are Kafka's (`UnifiedLog.deleteOldSegments`).

pub(crate) mod janitor;

use std::collections::VecDeque;
use std::path::{Path, PathBuf};

use millrace_io::{IoError, IoErrorKind, Now, Op};

use crate::Offset;
use crate::event::{AppendError, LogEvent};
use crate::log::{Log, Phase, SnapshotRetry};
use crate::retention::janitor::Doom;
use crate::segment::{DELETED_SUFFIX, LOG_SUFFIX, LazyFile, SEGMENT_SUFFIXES, Segment, file_name};
use crate::wires::Pending;

/// The maximum number of segments deleted per retention check. The next check continues.
pub const RETENTION_SEGMENTS_MAX: usize = 1024;

/// The reason that the log start offset could not be advanced.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LogStartError {
    /// The offset is above the high watermark. Kafka: 1 OFFSET_OUT_OF_RANGE.
    OutOfRange,
    /// The log is not open. Kafka: 56 KAFKA_STORAGE_ERROR.
    NotReady,
}

impl Log {
    /// Advances the log start offset (DeleteRecords) and deletes the segments entirely below it.
    ///
    /// - `offset` must not exceed the high watermark. An offset below the current start has no
    ///   effect.
    /// - Returns the new log start offset, which the caller must write to the checkpoint.
    pub fn advance_log_start<M>(
        &mut self,
        now: Now,
        offset: Offset,
        ops: &mut Vec<Op<M>>,
    ) -> Result<Offset, LogStartError> {
        if !matches!(self.phase, Phase::Running) {
            return Err(LogStartError::NotReady);
        }
        if offset > self.high_watermark {
            return Err(LogStartError::OutOfRange);
        }
        self.last_activity = now.mono;
        if offset > self.log_start {
            self.log_start = offset;
            self.events.push(LogEvent::LogStartAdvanced);
            self.drop_below_start(ops);
        }
        self.check();
        Ok(self.log_start)
    }

    /// Removes the segments that end at or below the log's start.
    pub(crate) fn drop_below_start<M>(&mut self, ops: &mut Vec<Op<M>>) {
        let sealed = self.segments.len() - 1;
        let count = (0..sealed).take_while(|index| self.segment_end(*index) <= self.log_start);
        let count = count.count();
        self.drop_front(count, ops);
    }

    /// Deletes the segments that exceed `retention.ms` or `retention.bytes`.
    ///
    /// If a segment's index has to be loaded first, the check resumes automatically afterwards.
    pub fn enforce_retention<M>(&mut self, now: Now, ops: &mut Vec<Op<M>>) {
        if !matches!(self.phase, Phase::Running) || !self.spec.config.cleanup_delete {
            return;
        }
        self.janitor.is_retention_waiting = false;
        // The leader expires tiered records in the tier. Only a read-only tier can run out of them.
        let config = &self.spec.config;
        let is_all_local = config.is_copy_disabled && self.log_start == self.local_start_offset();
        if config.tier.is_some() && !is_all_local {
            return;
        }
        let oversize = self.oversize_count(config.retention_bytes);
        let expired = self.expired_count(now, config.retention_ms, i64::MAX, ops);
        let mut count = expired.max(oversize).min(RETENTION_SEGMENTS_MAX);
        if count == self.segments.len() && !self.maybe_roll_for_retention(now, ops) {
            count -= 1;
        }
        if count == 0 {
            return;
        }
        let end = self.segment_end(count - 1);
        if end > self.log_start {
            self.log_start = end;
            self.events.push(LogEvent::LogStartAdvanced);
        }
        self.drop_front(count, ops);
        self.check();
    }

    /// Resumes a retention check that was waiting for an index or a sync.
    pub(crate) fn maybe_resume_retention<M>(&mut self, now: Now, ops: &mut Vec<Op<M>>) {
        let is_loading = |segment: &Segment| segment.is_loading || segment.is_flushing;
        if self.janitor.is_retention_waiting && !self.segments.iter().any(is_loading) {
            self.enforce_retention(now, ops);
        }
    }

    /// Counts the leading segments that are older than `retention_ms`. A timestamp after `latest_ms`
    /// is ignored.
    pub(crate) fn expired_count<M>(
        &mut self,
        now: Now,
        retention_ms: Option<u64>,
        latest_ms: i64,
        ops: &mut Vec<Op<M>>,
    ) -> usize {
        let Some(retention_ms) = retention_ms else {
            return 0;
        };
        for index in 0..self.segments.len() {
            if !self.is_removable(index) {
                return index;
            }
            if self.max_timestamp_of(index, ops).is_none() {
                self.janitor.is_retention_waiting = true;
                return index;
            }
            let youngest = self.segments[index].newest_ms(latest_ms);
            let age_ms = u64::try_from(now.wall.0.saturating_sub(youngest)).unwrap_or(0);
            if age_ms <= retention_ms {
                return index;
            }
        }
        self.segments.len()
    }

    /// Counts the leading segments that can be deleted while keeping `retention.bytes`.
    pub(crate) fn oversize_count(&self, retention_bytes: Option<u64>) -> usize {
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
    pub(crate) fn is_removable(&self, index: usize) -> bool {
        let is_active = index + 1 == self.segments.len();
        let segment = &self.segments[index];
        self.segment_end(index) <= self.high_watermark && !(is_active && segment.bytes == 0)
    }

    /// Rolls to an empty segment so that the active one can be deleted. Returns false if it is in
    /// use.
    pub(crate) fn maybe_roll_for_retention<M>(&mut self, now: Now, ops: &mut Vec<Op<M>>) -> bool {
        let is_quiet = self.appender.is_idle()
            && self.appender.next.is_none()
            && self.appender.storage == crate::append::queue::Storage::Healthy
            && !matches!(self.active().file, LazyFile::Opening)
            && self.log_end == self.written;
        if !is_quiet {
            return false;
        }
        if !self.stands_alone() {
            self.janitor.is_retention_waiting = true;
            return false;
        }
        self.segments.push(Segment::empty(self.log_end, now.wall.0));
        self.appender.reset_tip(&self.segments);
        self.appender.on_switched();
        self.reader.forget_recent();
        self.open_segment(self.segments.len() - 1, ops);
        self.sync.is_directory_dirty = true;
        self.write_snapshot(self.log_end, ops);
        true
    }

    /// Deletes up to `count` leading segments. A segment is deleted only once the producer state at
    /// its end offset is stored, and the remaining ones follow when it is.
    pub(crate) fn drop_front<M>(&mut self, count: usize, ops: &mut Vec<Op<M>>) {
        let bases = self.segments.iter().skip(1).map(|segment| segment.base_offset);
        let stored = bases.take_while(|base| *base <= self.producers_stored).count();
        let count = count.min(stored);
        if count == 0 {
            return;
        }
        assert!(count < self.segments.len(), "the active segment stays");
        match self.snapshot_retry {
            SnapshotRetry::None => {}
            SnapshotRetry::Due => {
                self.snapshot_retry = SnapshotRetry::InFlight;
                self.write_snapshot(self.written, ops);
                return;
            }
            SnapshotRetry::InFlight => return,
        }
        if self.is_swapping() {
            self.janitor.is_drop_waiting = true;
            return;
        }
        let gone: Vec<Segment> = self.segments.drain(..count).collect();
        for segment in gone {
            let how = if segment.bytes > 0 { Doom::Rename } else { Doom::RenameEmpty };
            self.janitor.leaving.push_back((segment.base_offset, how));
        }
        let first = self.segments[0].base_offset;
        if let Some(offset) = self.substitute_snapshot.take_if(|it| *it < first) {
            self.remove_loose_snapshot(offset, ops);
        }
        self.doom_next(ops);
        self.on_front_dropped(ops);
        self.drive_jobs(ops);
    }

    /// Renames the files of a replaced segment to `.deleted` and schedules their removal.
    pub(crate) fn doom<M>(&mut self, now: Now, base: Offset, ops: &mut Vec<Op<M>>) {
        let deadline = now.mono.plus_ms(self.spec.config.file_delete_delay_ms);
        for suffix in SEGMENT_SUFFIXES {
            let from = self.spec.dir.join(file_name(base, suffix));
            let to = with_suffix(&from, DELETED_SUFFIX);
            let token = self.wires.token(Pending::Doomed { file: from.clone() });
            ops.push(Op::Rename { token, from, to: to.clone() });
            self.janitor.put_aside(deadline, to);
        }
    }

    /// Removes a segment's files without delay, because recovery found it below the log start
    /// offset.
    pub(crate) fn doom_found<M>(&mut self, base: Offset, ops: &mut Vec<Op<M>>) {
        self.janitor.leaving.push_back((base, Doom::Remove));
        // This skips the phase check, because the phase is `Failed` during a recovery step.
        self.doom_first(ops);
    }

    /// Continues deleting queued segments, unless the log has failed or is being deleted.
    pub(crate) fn doom_next<M>(&mut self, ops: &mut Vec<Op<M>>) {
        if !matches!(self.phase, Phase::Failed | Phase::Deleting | Phase::Deleted) {
            self.doom_first(ops);
        }
    }

    /// Renames or removes the `.log` file of the next queued segment. Segments go one at a time so
    /// that a crash leaves no gap, which recovery would take for the end of the log.
    fn doom_first<M>(&mut self, ops: &mut Vec<Op<M>>) {
        if self.janitor.is_dooming {
            return;
        }
        let Some((base, how)) = self.janitor.leaving.pop_front() else { return };
        self.janitor.is_dooming = true;
        let path = self.spec.dir.join(file_name(base, LOG_SUFFIX));
        let token = self.wires.token(Pending::LogDoomed { base, how });
        ops.push(match how {
            Doom::Rename | Doom::RenameEmpty => {
                Op::Rename { token, to: with_suffix(&path, DELETED_SUFFIX), from: path }
            }
            Doom::Remove => Op::Remove { token, path },
        });
    }

    /// Deletes a segment's other files after its `.log` file, and continues with the next segment.
    ///
    /// A file that cannot be renamed is removed immediately. On a full disk the longer name may
    /// need a new directory block, and keeping the file would keep the disk full.
    pub(crate) fn on_log_doomed<M>(
        &mut self,
        now: Now,
        base: Offset,
        how: Doom,
        result: Result<(), IoError>,
        ops: &mut Vec<Op<M>>,
    ) {
        self.janitor.is_dooming = false;
        // If a power loss restored a segment above the active one, it would become the active one.
        self.sync.is_directory_dirty |=
            self.segments.last().is_some_and(|it| it.base_offset < base);
        if result.is_err() && how != Doom::Remove {
            self.janitor.leaving.push_front((base, Doom::Remove));
            self.doom_next(ops);
            return;
        }
        let deadline = now.mono.plus_ms(self.spec.config.file_delete_delay_ms);
        for suffix in SEGMENT_SUFFIXES {
            let file = self.spec.dir.join(file_name(base, suffix));
            let to = with_suffix(&file, DELETED_SUFFIX);
            match how {
                Doom::Rename if suffix != LOG_SUFFIX => {
                    let token = self.wires.token(Pending::Doomed { file: file.clone() });
                    ops.push(Op::Rename { token, from: file, to: to.clone() });
                    self.janitor.put_aside(deadline, to);
                }
                Doom::Rename | Doom::RenameEmpty => self.janitor.put_aside(deadline, to),
                Doom::Remove if suffix != LOG_SUFFIX => {
                    let token = self.wires.token(Pending::Housekeeping);
                    ops.push(Op::Remove { token, path: file });
                }
                Doom::Remove => {}
            }
        }
        self.doom_next(ops);
    }

    /// Removes a file immediately if renaming it failed. That includes a missing file, whose
    /// removal succeeds.
    pub(crate) fn on_doomed<M>(
        &mut self,
        file: PathBuf,
        result: Result<(), IoError>,
        ops: &mut Vec<Op<M>>,
    ) {
        if result.is_err() && !matches!(self.phase, Phase::Deleting | Phase::Deleted) {
            let token = self.wires.token(Pending::Housekeeping);
            ops.push(Op::Remove { token, path: file });
        }
    }

    /// Removes the files whose delay is over.
    pub(crate) fn remove_doomed<M>(&mut self, now: Now, ops: &mut Vec<Op<M>>) {
        while let Some((deadline, _)) = self.janitor.doomed.front() {
            if *deadline > now.mono {
                return;
            }
            if let Some((_, path)) = self.janitor.doomed.pop_front() {
                let token = self.wires.token(Pending::Housekeeping);
                ops.push(Op::Remove { token, path });
            }
        }
        self.janitor.doomed = VecDeque::new();
    }

    /// Deletes the log. Its directory is first renamed to Kafka's
    /// `<topic>-<partition>.<id>-delete`, which frees the name, and then removed.
    /// [`LogEvent::Deleted`] follows.
    ///
    /// - `unique` is a random number that makes the name unique.
    /// - It may be called in any phase, and has no effect a second time. Pending work fails.
    pub fn delete<M>(&mut self, unique: u128, ops: &mut Vec<Op<M>>) {
        self.leave_as(&format!(".{unique:032x}-delete"), ops);
    }

    /// Ends the log like [`Self::delete`], but keeps its directory as `<name>.<unique>-stray`.
    /// Returns that path.
    pub fn set_aside<M>(&mut self, unique: u128, ops: &mut Vec<Op<M>>) -> PathBuf {
        let suffix = format!(".{unique:032x}{STRAY_SUFFIX}");
        self.leave_as(&suffix, ops);
        self.renamed_directory(&suffix)
    }

    fn renamed_directory(&self, suffix: &str) -> PathBuf {
        let name = self.spec.dir.file_name().unwrap_or_default().to_string_lossy();
        let kept: String = name.chars().take(FILE_NAME_BYTES_MAX - suffix.len()).collect();
        self.spec.dir.with_file_name(format!("{kept}{suffix}"))
    }

    fn leave_as<M>(&mut self, suffix: &str, ops: &mut Vec<Op<M>>) {
        if matches!(self.phase, Phase::Deleting | Phase::Deleted) {
            return;
        }
        self.phase = Phase::Deleting;
        self.void_writes();
        self.drop_compaction();
        self.abandon_appends(AppendError::Closed);
        self.fail_jobs();
        for segment in &mut self.segments {
            segment.file = LazyFile::Closed;
        }
        self.janitor.removed_as = Some(self.renamed_directory(suffix));
        self.maybe_leave_directory(ops);
        self.maybe_deleted();
    }

    /// Renames the directory once no operation is in flight. A new topic with the same name may
    /// recreate it immediately, and an in-flight operation on a path would affect that one.
    pub(crate) fn maybe_leave_directory<M>(&mut self, ops: &mut Vec<Op<M>>) {
        if self.wires.count() > 0 {
            return;
        }
        let Some(to) = self.janitor.removed_as.take() else {
            return;
        };
        if self.appender.is_directory_missing {
            // This log never had a directory, so any that exists belongs to another log.
            self.phase = Phase::Deleted;
            return;
        }
        let from = self.spec.dir.clone();
        let token = self.wires.token(Pending::DirectoryRenamed { to: to.clone() });
        ops.push(Op::Rename { token, from, to });
    }

    pub(crate) fn on_directory_renamed<M>(
        &mut self,
        to: PathBuf,
        result: Result<(), IoError>,
        ops: &mut Vec<Op<M>>,
    ) {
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
        let token = self.wires.token(Pending::DirectoryRemoved { path: path.clone() });
        ops.push(Op::Remove { token, path });
    }

    pub(crate) fn on_directory_removed(&mut self, path: PathBuf, result: Result<(), IoError>) {
        // A remaining directory has the `-delete` suffix, so the next startup removes it.
        if let Err(error) = result
            && error.kind != IoErrorKind::NotFound
        {
            self.events.push(LogEvent::Remains { path, error });
        }
        self.phase = Phase::Deleted;
    }

    /// Emits `Deleted` once no operation is in flight. Only then may another log reuse the token
    /// owner.
    pub(crate) fn maybe_deleted(&mut self) {
        if matches!(self.phase, Phase::Deleted) && self.wires.count() == 0 {
            self.events.push(LogEvent::Deleted);
        }
    }
}

fn with_suffix(path: &Path, suffix: &str) -> PathBuf {
    let mut name = path.as_os_str().to_owned();
    name.push(suffix);
    PathBuf::from(name)
}

/// The suffix of a directory that is kept for the operator to inspect.
const STRAY_SUFFIX: &str = "-stray";

/// The maximum length of a file name. Topic names are ASCII, so each character is one byte.
const FILE_NAME_BYTES_MAX: usize = 255;
