//! The read path, which maps an offset or timestamp to a file range without copying records.
//!
//! ```text
//!  offset ─▶ segment ─▶ recent batches (exact, in memory) ──────────────────────▶ ReadPlan
//!                   └─▶ sparse index ─▶ read a few KiB, walk batch headers ─┬───▶ ReadPlan
//!                        (loaded once)                                      └─ cold: Prefetch ─┘
//! ```
//!
//! A fetch at the tail finds its batch in the ring of recent batches and needs no I/O. Any other
//! read becomes a job that waits for files, indexes and batch headers, and ends with one event.
//!
//! An invalid header means corruption below the recovery point. The segment is quarantined at
//! that position, and [`LogEvent::Corrupt`] reports it. Reads fail from there to the next indexed
//! batch.

mod boundaries;
pub(crate) mod jobs;
pub(crate) mod range;
pub(crate) mod request;
pub(crate) mod timestamp;

use bytes::Bytes;
use millrace_io::{FileRef, IoError, Now, Op};

use crate::Offset;
use crate::batch::BatchHeader;
use crate::event::LogEvent;
use crate::legacy::{is_header_truncated, stored_header};
use crate::log::{Log, Phase};
use crate::read::jobs::{Goal, JOBS_MAX, Job, RECENT_BATCHES_MAX, Step, Walk};
use crate::read::request::{ReadError, ReadOutcome, ReadRequest};
use crate::wires::Pending;

pub use crate::read::request::TimestampOutcome;
pub use crate::read::request::TimestampedOffset;

/// The size of each read while scanning batch headers. It covers an index interval and a header.
const WALK_BYTES: u32 = 8192;

impl Log {
    /// Finds the file range of the batches that start at an offset.
    ///
    /// - Reads start at a batch boundary, so clients must skip records below the requested offset.
    /// - The range never spans more than one segment.
    pub fn read<M>(&mut self, now: Now, request: ReadRequest, ops: &mut Vec<Op<M>>) -> ReadOutcome {
        if let Some(outcome) = self.respond_without_bytes(&request) {
            return outcome;
        }
        self.last_activity = now.mono;
        self.begin_job(request.ticket, Goal::Read(request), ops).map_or(
            ReadOutcome::Pending,
            |step| match step {
                Step::Read(outcome) => outcome,
                Step::Wait | Step::Timestamp(_) => ReadOutcome::Pending,
            },
        )
    }

    /// Like [`Self::read`], but returns `None` without side effects if the read would need I/O.
    /// `request.ticket` is not used.
    pub fn read_recent(&mut self, now: Now, request: ReadRequest) -> Option<ReadOutcome> {
        if let Some(outcome) = self.respond_without_bytes(&request) {
            return Some(outcome);
        }
        let index = self.segments.len().checked_sub(1)?;
        let segment = &self.segments[index];
        if request.offset < segment.base_offset || self.cover.held.written_bytes > 0 {
            return None;
        }
        let file = segment.file.get()?;
        let found = self.reader.recent_batch(segment, request.offset)?;
        if segment.quarantined_from.is_some() {
            return None;
        }
        if request.skips_aborted
            && !(self.aborted.is_loaded() && self.aborted.is_known_at(request.offset))
        {
            return None;
        }
        let end = self.read_end(index, request, found)?;
        let outcome = match self.bound(request, index, found, end) {
            Some(length) => ReadOutcome::Ready(self.read_plan(
                request,
                index,
                file.clone(),
                (found, end),
                length,
            )),
            None => ReadOutcome::Empty,
        };
        if !self.is_resident(index, found)
            && !matches!(&outcome, ReadOutcome::Ready(plan) if self.is_prefetched(now.mono, plan))
        {
            return None;
        }
        self.last_activity = now.mono;
        self.note_read();
        self.ticks = self.ticks.wrapping_add(1);
        self.segments[index].last_use = self.ticks;
        Some(outcome)
    }

    /// Returns the outcome of a read that yields no data regardless of the files' content.
    fn respond_without_bytes(&self, request: &ReadRequest) -> Option<ReadOutcome> {
        match self.phase {
            Phase::Running => {}
            Phase::Opening(_) => return Some(ReadOutcome::Failed(ReadError::NotReady)),
            Phase::Closing | Phase::Closed | Phase::Failed | Phase::Deleting | Phase::Deleted => {
                return Some(ReadOutcome::Failed(ReadError::Closed));
            }
        }
        if request.offset < self.log_start || request.offset > self.log_end {
            return Some(ReadOutcome::OutOfRange);
        }
        let is_empty = request.offset >= request.limit.min(self.written) || request.bytes_max == 0;
        is_empty.then_some(ReadOutcome::Empty)
    }

    /// Runs a new job until it finishes or has to wait, and stores it in the latter case.
    fn begin_job<M>(&mut self, ticket: u64, goal: Goal, ops: &mut Vec<Op<M>>) -> Option<Step> {
        if self.reader.jobs.len() >= JOBS_MAX {
            return Some(goal.failed(ReadError::Busy));
        }
        self.reader.next_job = self.reader.next_job.wrapping_add(1);
        let id = self.reader.next_job;
        let mut job = Job {
            id,
            ticket,
            goal,
            walk: None,
            is_waiting: false,
            has_skipped: false,
            warmed: None,
        };
        match self.drive(&mut job, ops) {
            Step::Wait => {
                self.reader.jobs.push(job);
                None
            }
            step @ (Step::Read(_) | Step::Timestamp(_)) => Some(step),
        }
    }

    /// Advances every job that waits for a shared resource: a file, an index or prefetch capacity.
    pub(crate) fn drive_jobs<M>(&mut self, ops: &mut Vec<Op<M>>) {
        let jobs = std::mem::take(&mut self.reader.jobs);
        for mut job in jobs {
            if job.is_waiting {
                self.reader.jobs.push(job);
                continue;
            }
            let step = self.drive(&mut job, ops);
            self.end_step(job, step);
        }
    }

    fn end_step(&mut self, job: Job, step: Step) {
        let ticket = job.ticket;
        match step {
            Step::Wait => self.reader.jobs.push(job),
            Step::Read(outcome) => self.events.push(LogEvent::ReadReady { ticket, outcome }),
            Step::Timestamp(outcome) => {
                self.events.push(LogEvent::TimestampReady { ticket, outcome });
            }
        }
    }

    /// Returns whether the segment that a job was scanning was deleted during a read. This is not
    /// corruption, and the job restarts from the current log start.
    fn has_lost_segment(&mut self, job: &Job) -> bool {
        job.walk.is_some_and(|walk| self.segment_mut(walk.segment).is_none())
    }

    fn drive<M>(&mut self, job: &mut Job, ops: &mut Vec<Op<M>>) -> Step {
        if self.has_lost_segment(job) {
            job.walk = None;
        }
        match job.goal {
            Goal::Read(request) => self.drive_read(job, request, ops),
            Goal::Timestamp(search) => self.drive_timestamp(job, search, ops),
        }
    }

    fn drive_read<M>(&mut self, job: &mut Job, request: ReadRequest, ops: &mut Vec<Op<M>>) -> Step {
        if let Some(plan) = job.warmed.take() {
            return Step::Read(ReadOutcome::Ready(plan));
        }
        if let Some(walk) = job.walk {
            return self.walk_on(job, walk, ops);
        }
        if request.offset < self.local_start_offset() {
            return Step::Read(ReadOutcome::OutOfRange);
        }
        if request.skips_aborted && !self.load_aborted(ops) {
            return Step::Wait;
        }
        if request.skips_aborted && !self.aborted.is_known_at(request.offset) {
            return job.goal.failed(ReadError::Corrupt);
        }
        let index = self.segment_index_of(request.offset);
        if self.file_of(index, ops).is_none() {
            return Step::Wait;
        }
        let segment = &self.segments[index];
        let is_active = index + 1 == self.segments.len();
        if is_active
            && segment.quarantined_from.is_none()
            && let Some(found) = self.reader.recent_batch(segment, request.offset)
        {
            let base = segment.base_offset;
            return self.end_read(job, request, base, found, ops);
        }
        if !segment.is_indexed() {
            self.load_indexes(index, ops);
            return Step::Wait;
        }
        let relative = segment.relative(request.offset);
        let position = u64::from(segment.offsets.position_before(relative));
        let walk = Walk { segment: segment.base_offset, position, found: None };
        self.walk_on(job, walk, ops)
    }

    /// Returns the segment's file if it is open and holds all written data. Otherwise it starts the
    /// necessary I/O.
    pub(crate) fn file_of<M>(&mut self, index: usize, ops: &mut Vec<Op<M>>) -> Option<FileRef> {
        self.ticks = self.ticks.wrapping_add(1);
        let ticks = self.ticks;
        let segment = self.segments.get_mut(index)?;
        segment.last_use = ticks;
        let file = segment.file.get().cloned();
        if file.is_none() {
            self.open_segment(index, ops);
        }
        file.filter(|_| self.is_readable(index, ops))
    }

    /// Submits the next read of a header scan.
    fn walk_on<M>(&mut self, job: &mut Job, walk: Walk, ops: &mut Vec<Op<M>>) -> Step {
        let Ok(index) =
            self.segments.binary_search_by_key(&walk.segment, |segment| segment.base_offset)
        else {
            return job.goal.gone();
        };
        job.walk = Some(walk);
        let Some(file) = self.file_of(index, ops) else {
            return Step::Wait;
        };
        let segment = &self.segments[index];
        let readable = segment.readable_end(walk.start());
        if walk.position >= readable {
            return self.walk_beyond(job, walk, index, ops);
        }
        let left = readable - walk.position;
        let length = u32::try_from(left).unwrap_or(u32::MAX).min(WALK_BYTES);
        job.is_waiting = true;
        let token = self.wires.token(Pending::JobRead { job: job.id });
        ops.push(Op::Read { token, file, position: walk.position, length });
        Step::Wait
    }

    /// Handles a header scan that reached the end of a segment. An unfinished search continues in
    /// the next one.
    fn walk_beyond<M>(
        &mut self,
        job: &mut Job,
        walk: Walk,
        index: usize,
        ops: &mut Vec<Op<M>>,
    ) -> Step {
        let segment = &self.segments[index];
        if let (Goal::Read(request), Some(found)) = (job.goal, walk.found) {
            return self.plan(job, request, index, found, segment.readable_end(found.0), ops);
        }
        if segment.quarantined_from.is_some_and(|from| from >= walk.position) || job.has_skipped {
            return self.skip_corrupt_data(job, walk, ops);
        }
        match self.segments.get(index + 1) {
            Some(next) => {
                let walk = Walk { segment: next.base_offset, position: 0, found: None };
                self.walk_on(job, walk, ops)
            }
            None => job.goal.gone(),
        }
    }

    /// Continues a scan that has met corrupt data at the next indexed batch, or fails the job.
    fn skip_corrupt_data<M>(&mut self, job: &mut Job, walk: Walk, ops: &mut Vec<Op<M>>) -> Step {
        let segment = &self.segments[self.segment_index_of(walk.segment)];
        let may_skip = matches!(job.goal, Goal::Read(_))
            && walk.found.is_none()
            && !job.has_skipped
            && segment.is_indexed();
        if may_skip && let Some(entry) = segment.offsets.entry_from(walk.position + 1) {
            job.has_skipped = true;
            return self.walk_on(job, Walk { position: entry.position.into(), ..walk }, ops);
        }
        job.goal.failed(ReadError::Corrupt)
    }

    pub(crate) fn on_job_read<M>(
        &mut self,
        id: u32,
        result: Result<Bytes, IoError>,
        ops: &mut Vec<Op<M>>,
    ) {
        let Some(index) = self.reader.jobs.iter().position(|job| job.id == id) else {
            return;
        };
        let mut job = self.reader.jobs.swap_remove(index);
        job.is_waiting = false;
        if self.has_lost_segment(&job) {
            let step = self.drive(&mut job, ops);
            self.end_step(job, step);
            return;
        }
        let step = match result {
            Ok(bytes) => match job.goal {
                Goal::Read(request) => self.walk_headers(&mut job, request, &bytes, ops),
                Goal::Timestamp(search) => self.search_headers(&mut job, search, &bytes, ops),
            },
            Err(error) => job.goal.failed(ReadError::Io(error)),
        };
        self.end_step(job, step);
    }

    /// Scans the headers in `bytes` for the batch that contains the offset. If the limit is before
    /// the segment's end, it then scans on to the first batch past the limit.
    fn walk_headers<M>(
        &mut self,
        job: &mut Job,
        request: ReadRequest,
        bytes: &[u8],
        ops: &mut Vec<Op<M>>,
    ) -> Step {
        let Some(mut walk) = job.walk else {
            return job.goal.gone();
        };
        let mut at = 0;
        loop {
            let rest = bytes.get(at..).unwrap_or_default();
            if is_header_truncated(rest) {
                break;
            }
            let Ok(header) = self.header_at(walk.segment, walk.position, rest) else {
                return self.skip_corrupt_data(job, walk, ops);
            };
            let total = header.bytes_total();
            match walk.found {
                None if job.has_skipped && header.base_offset > request.offset => {
                    return job.goal.failed(ReadError::Corrupt);
                }
                None if header.next_offset() > request.offset => {
                    let found = (walk.position, header.base_offset, total as u64);
                    walk.found = Some(found);
                    if header.base_offset >= request.limit {
                        return Step::Read(ReadOutcome::Empty);
                    }
                    if self.end_is_known(walk.segment, request, found) {
                        return self.end_read(job, request, walk.segment, found, ops);
                    }
                }
                Some(found) if header.base_offset >= request.limit => {
                    let index = self.segment_index_of(walk.segment);
                    return self.plan(job, request, index, found, walk.position, ops);
                }
                None | Some(_) => {}
            }
            at += total;
            walk.position += total as u64;
        }
        // Trailing bytes that are shorter than a header cannot be a batch.
        if at == 0 {
            return job.goal.failed(self.quarantine(
                walk.segment,
                walk.position,
                "a truncated batch header",
            ));
        }
        self.walk_on(job, walk, ops)
    }

    /// Parses the header at a position, and quarantines the segment if the header is implausible.
    fn header_at(
        &mut self,
        base: Offset,
        position: u64,
        bytes: &[u8],
    ) -> Result<BatchHeader, ReadError> {
        let segment_bytes = self.segment_mut(base).map_or(0, |segment| segment.bytes);
        let reason = match stored_header(bytes) {
            Ok(header) if position + header.bytes_total() as u64 > segment_bytes => {
                "a batch length that exceeds the segment"
            }
            Ok(header) if header.base_offset < base || header.last_offset_delta < 0 => {
                "an offset below the segment's base offset"
            }
            Ok(header) => return Ok(header),
            Err(_) => "an invalid batch header",
        };
        Err(self.quarantine(base, position, reason))
    }

    /// Finishes a job after the prefetch of its range has succeeded or failed.
    pub(crate) fn on_job_warm(&mut self, id: u32, result: Result<(), IoError>) {
        let Some(index) = self.reader.jobs.iter().position(|job| job.id == id) else {
            return;
        };
        let mut job = self.reader.jobs.swap_remove(index);
        job.is_waiting = false;
        let step = match (result, job.warmed.take()) {
            (Ok(()), Some(plan)) => {
                self.note_prefetched(&plan);
                Step::Read(ReadOutcome::Ready(plan))
            }
            (Ok(()), None) => Step::Wait,
            (Err(error), _) => job.goal.failed(ReadError::Io(error)),
        };
        self.end_step(job, step);
    }

    /// Fails every job because the log is closing, has failed or is being deleted.
    pub(crate) fn fail_jobs(&mut self) {
        for job in std::mem::take(&mut self.reader.jobs) {
            let step = job.goal.failed(ReadError::Closed);
            self.end_step(job, step);
        }
    }

    /// Fails the jobs that need the transaction index, which cannot be read.
    pub(crate) fn fail_committed_reads(&mut self, error: IoError) {
        for job in std::mem::take(&mut self.reader.jobs) {
            let waits = matches!(job.goal, Goal::Read(request) if request.skips_aborted);
            let step = if waits && !job.is_waiting {
                job.goal.failed(ReadError::Io(error))
            } else {
                Step::Wait
            };
            self.end_step(job, step);
        }
    }

    /// Fails the jobs that need a segment that could not be opened for lack of file descriptors.
    pub(crate) fn fail_jobs_of(&mut self, base: Offset) {
        let error = IoError { kind: millrace_io::IoErrorKind::Exhausted, errno: 0 };
        self.fail_jobs_with(base, ReadError::Io(error));
    }

    /// Fails the jobs that need a segment.
    pub(crate) fn fail_jobs_with(&mut self, base: Offset, error: ReadError) {
        let index = self.segment_index_of(base);
        let end = self.segment_end(index);
        for job in std::mem::take(&mut self.reader.jobs) {
            let needs = match (job.goal, job.walk) {
                (_, Some(walk)) => walk.segment == base,
                (Goal::Read(request), None) => request.offset >= base && request.offset < end,
                (Goal::Timestamp(_), None) => true,
            };
            let step = if needs && !job.is_waiting { job.goal.failed(error) } else { Step::Wait };
            self.end_step(job, step);
        }
    }

    /// Checks the invariants of the recent batches for [`Self::verify`].
    pub(crate) fn verify_recent(&self) {
        let recent = &self.reader.recent;
        assert!(recent.len() <= RECENT_BATCHES_MAX, "the ring is bounded");
        let is_ascending = recent.iter().is_sorted_by(|a, b| a.0 < b.0 && a.1 < b.1);
        assert!(is_ascending, "recent batches ascend");
        if let (Some((_, position)), Some(active)) = (recent.back(), self.segments.last()) {
            assert!(u64::from(*position) < active.bytes, "a recent batch is written");
        }
    }
}
