//! Keeps corrupt and missing data from being served, skipped, compacted or uploaded.
//!
//! A segment keeps its length when its file is shortened or removed. Missing bytes are then like
//! corrupt ones: reads fail there, and the scrub can fetch them from another replica.

use millrace_io::{Op, OpenMode};

use crate::Offset;
use crate::event::LogEvent;
use crate::in_flight::Pending;
use crate::log::Log;
use crate::log::read::request::ReadError;
use crate::segment::{LOST_SUFFIX, LazyFile, MaxTimestamp, file_name, log_name};

impl Log {
    /// Stops reads of a segment at `position`, and returns the error that they get.
    pub fn quarantine(&mut self, base: Offset, position: u64, reason: &'static str) -> ReadError {
        if let Some(segment) = self.segments.find_mut(base)
            && segment.quarantined_from.is_none_or(|from| position < from)
        {
            segment.quarantined_from = Some(position);
            self.events.push(LogEvent::Corrupt { segment: base, position, reason });
        }
        ReadError::Corrupt
    }

    /// Makes the next batch start a new segment, because the open file has been removed.
    pub fn abandon_active_file(&mut self) {
        let active = self.segments.active();
        self.quarantine(active.base_offset, active.bytes, "the file is missing");
    }

    /// Returns the base offsets of the segments that have corrupt or missing data.
    pub fn quarantined_segments(&self) -> impl Iterator<Item = Offset> {
        let quarantined = self.segments.working_set().filter(|segment| segment.is_quarantined());
        quarantined.map(|segment| segment.base_offset)
    }

    /// Returns the end of the first segments if their files were removed, or else the log start
    /// offset. Only a log whose own retention deletes the oldest segments can start there.
    #[inline]
    pub fn remaining_start_offset(&self) -> Offset {
        let start = self.log_start_offset();
        let config = &self.spec.config;
        let lacks_start = self.segments.first().is_some_and(|segment| segment.is_removed);
        if !lacks_start || !config.cleanup_delete || config.tier.is_some() {
            return start;
        }

        let remaining = self.segments.iter().find(|segment| !segment.is_removed);
        remaining.map_or(start, |segment| segment.base_offset.max(start))
    }

    /// Returns whether the records before `offset` are all in removed segments, of which not even
    /// the leader epochs are known.
    pub fn is_unknown_before(&self, offset: Offset) -> bool {
        let start = self.log_start_offset();
        let remaining = self.remaining_start_offset();
        let first_epoch = self.epochs().entries().first();

        start < remaining
            && offset <= remaining
            && first_epoch.is_none_or(|first| first.start_offset > start)
    }

    /// Lifts the quarantine of a segment whose first `verified_bytes` are intact, if it lies there.
    pub fn lift_quarantine<M>(&mut self, base: Offset, verified_bytes: u64, ops: &mut Vec<Op<M>>) {
        let is_sealed = self.is_sealed_at(base);
        let Some(segment) = self.segments.find_mut(base) else { return };
        // The active segment may have grown since it was verified, but a sealed one has not.
        if segment.quarantined_from.take_if(|from| is_sealed || *from < verified_bytes).is_none() {
            return;
        }
        segment.is_removed = false;

        // The operator may have replaced the file.
        if is_sealed && !segment.is_unsynced() && segment.file.get().is_some() {
            segment.file = LazyFile::Closed;
        }
        self.remove_quietly(self.spec.dir.join(file_name(base, LOST_SUFFIX)), ops);

        // The indexes may have been rebuilt from the readable part only.
        self.rebuild_indexes(base, ops);
        self.aborted.retry_unknown();
    }

    /// Removes a file or a directory that nothing depends on. A failure is ignored.
    pub fn remove_quietly<M>(&mut self, path: std::path::PathBuf, ops: &mut Vec<Op<M>>) {
        let token = self.in_flight_ops.register(Pending::Housekeeping);
        ops.push(Op::Remove { token, path });
    }

    /// Handles a segment whose file was removed while the log was running.
    pub(super) fn on_file_missing<M>(&mut self, base: Offset, ops: &mut Vec<Op<M>>) {
        let is_sealed = self.is_sealed_at(base);
        let segment = self.segments.find_mut(base).expect("the caller has found the segment");

        if is_sealed {
            // Neither a sync nor retention may wait for the file.
            segment.synced_bytes = segment.bytes;
            segment.is_truncated = false;
            segment.is_removed = true;
            segment.set_max_timestamp(segment.max_timestamp().or(Some(MaxTimestamp::NONE)));
            self.drop_rebuild(base);
            self.fail_jobs_with(base, ReadError::Corrupt);
        } else if segment.quarantined_from == Some(0) {
            // The branch below has already tried to create the file, so its directory is gone.
            return self.fail(format!("the directory {} is missing", self.spec.dir.display()));
        } else {
            // Appends may be waiting for the file.
            segment.file = LazyFile::Opening;
            self.sync.mark_directory_dirty();
            let token = self.in_flight_ops.register(Pending::SegmentOpened { base });
            let path = self.spec.dir.join(log_name(base));
            ops.push(Op::Open { token, path, mode: OpenMode::Create });
        }

        self.quarantine(base, 0, "the file is missing");
    }
}
