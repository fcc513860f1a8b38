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
use crate::in_flight::Pending;
use crate::legacy::{is_header_truncated, stored_header};
use crate::log::{Log, Phase};
use crate::read::jobs::{BatchLocation, Goal, JOBS_MAX, Job, Step, Walk};
use crate::read::request::{ReadError, ReadOutcome, ReadRequest};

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
        match self.begin_job(request.ticket, Goal::Read(request), ops) {
            Some(Step::Read(outcome)) => outcome,
            Some(Step::Wait | Step::Timestamp(_)) | None => ReadOutcome::Pending,
        }
    }

    /// Like [`Self::read`], but returns `None` without side effects if the read would need I/O.
    /// `request.ticket` is not used.
    pub fn read_recent(&mut self, now: Now, request: ReadRequest) -> Option<ReadOutcome> {
        if let Some(outcome) = self.respond_without_bytes(&request) {
            return Some(outcome);
        }

        let index = self.segments.len().checked_sub(1)?;
        let segment = &self.segments[index];
        // Batches that are held in memory must be written to the file before a read.
        if request.offset < segment.base_offset || self.cover.held.written_bytes > 0 {
            return None;
        }
        let file = segment.file.get()?;

        let first_batch = self.reader.recent_batch(segment, request.offset)?;
        if segment.quarantined_from.is_some() {
            return None;
        }
        if request.skips_aborted
            && !(self.aborted.is_loaded() && self.aborted.is_known_at(request.offset))
        {
            return None;
        }

        let end = self.read_end(index, request, first_batch)?;
        let outcome = match self.read_length(request, index, first_batch, end) {
            Some(length) => ReadOutcome::Ready(self.read_plan(
                request,
                index,
                file.clone(),
                first_batch,
                end,
                length,
            )),
            None => ReadOutcome::Empty,
        };
        if !self.is_resident(index, first_batch)
            && !matches!(&outcome, ReadOutcome::Ready(plan) if self.is_prefetched(now.mono, plan))
        {
            return None;
        }

        self.last_activity = now.mono;
        self.record_read();
        self.segments[index].last_use = self.reader.next_tick();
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
        if request.offset < self.offsets.log_start() || request.offset > self.offsets.log_end() {
            return Some(ReadOutcome::OutOfRange);
        }
        let is_empty =
            request.offset >= request.limit.min(self.offsets.written()) || request.bytes_max == 0;
        is_empty.then_some(ReadOutcome::Empty)
    }

    /// Runs a new job and returns its result, or stores the job and returns `None` if it must wait.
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
            prefetching: None,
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

    /// Stores a job that has to wait, or reports its result as an event.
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
    fn has_lost_segment(&self, job: &Job) -> bool {
        job.walk.is_some_and(|walk| !self.segments.has(walk.segment))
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

    /// Advances a read until it has a result or must wait for I/O.
    fn drive_read<M>(&mut self, job: &mut Job, request: ReadRequest, ops: &mut Vec<Op<M>>) -> Step {
        if let Some(plan) = job.prefetching.take() {
            return Step::Read(ReadOutcome::Ready(plan));
        }
        if let Some(walk) = job.walk {
            return self.continue_walk(job, walk, ops);
        }

        if request.offset < self.local_start_offset() {
            return Step::Read(ReadOutcome::OutOfRange);
        }
        if request.skips_aborted && !self.load_aborted(ops) {
            return Step::Wait;
        }
        // With entries missing from the index, aborted records would be served as committed.
        if request.skips_aborted && !self.aborted.is_known_at(request.offset) {
            return job.goal.failed(ReadError::Corrupt);
        }

        let index = self.segments.index_of(request.offset);
        if self.file_of(index, ops).is_none() {
            return Step::Wait;
        }

        let segment = &self.segments[index];
        let is_active = self.segments.is_active(index);
        if is_active
            && segment.quarantined_from.is_none()
            && let Some(first_batch) = self.reader.recent_batch(segment, request.offset)
        {
            let base = segment.base_offset;
            return self.end_read(job, request, base, first_batch, ops);
        }

        if !segment.is_indexed() {
            self.load_indexes(index, ops);
            return Step::Wait;
        }

        let relative = segment.relative(request.offset);
        let position = u64::from(segment.offset_index.position_before(relative));
        let walk = Walk { segment: segment.base_offset, position, first_batch: None };
        self.continue_walk(job, walk, ops)
    }

    /// Returns the segment's file if it is open and holds all written data. Otherwise it starts the
    /// necessary I/O.
    pub(crate) fn file_of<M>(&mut self, index: usize, ops: &mut Vec<Op<M>>) -> Option<FileRef> {
        let tick = self.reader.next_tick();
        let segment = self.segments.get_mut(index)?;
        segment.last_use = tick;

        let Some(file) = segment.file.get().cloned() else {
            self.open_segment(index, ops);
            return None;
        };
        if self.ensure_readable(index, ops) { Some(file) } else { None }
    }

    /// Submits the next read of a header scan.
    fn continue_walk<M>(&mut self, job: &mut Job, walk: Walk, ops: &mut Vec<Op<M>>) -> Step {
        let Some(index) = self.segments.position(walk.segment) else {
            return job.goal.not_found();
        };

        job.walk = Some(walk);
        let Some(file) = self.file_of(index, ops) else {
            return Step::Wait;
        };

        let segment = &self.segments[index];
        let readable = segment.readable_end(walk.start());
        if walk.position >= readable {
            return self.on_walk_at_segment_end(job, walk, index, ops);
        }

        let left = readable - walk.position;
        let length = u32::try_from(left).unwrap_or(u32::MAX).min(WALK_BYTES);
        job.is_waiting = true;
        let token = self.in_flight_ops.register(Pending::JobRead { job: job.id });
        ops.push(Op::Read { token, file, position: walk.position, length });
        Step::Wait
    }

    /// Handles a header scan that reached the end of a segment. An unfinished search continues in
    /// the next one.
    fn on_walk_at_segment_end<M>(
        &mut self,
        job: &mut Job,
        walk: Walk,
        index: usize,
        ops: &mut Vec<Op<M>>,
    ) -> Step {
        let segment = &self.segments[index];
        if let (Goal::Read(request), Some(first_batch)) = (job.goal, walk.first_batch) {
            let end = segment.readable_end(first_batch.position);
            return self.plan_read(job, request, index, first_batch, end, ops);
        }

        // Continuing in the next segment would silently skip the records in corrupt data.
        if segment.quarantined_from.is_some_and(|from| from >= walk.position) || job.has_skipped {
            return self.skip_corrupt_data(job, walk, ops);
        }

        match self.segments.get(index + 1) {
            Some(next) => {
                let walk = Walk { segment: next.base_offset, position: 0, first_batch: None };
                self.continue_walk(job, walk, ops)
            }
            None => job.goal.not_found(),
        }
    }

    /// Continues a scan that has met corrupt data at the next indexed batch, or fails the job.
    fn skip_corrupt_data<M>(&mut self, job: &mut Job, walk: Walk, ops: &mut Vec<Op<M>>) -> Step {
        let segment = &self.segments[self.segments.index_of(walk.segment)];
        // Only a read that still seeks its first batch may skip, and only once. A timestamp lookup
        // could miss its record.
        let may_skip = matches!(job.goal, Goal::Read(_))
            && walk.first_batch.is_none()
            && !job.has_skipped
            && segment.is_indexed();

        if may_skip && let Some(entry) = segment.offset_index.entry_from(walk.position + 1) {
            job.has_skipped = true;
            return self.continue_walk(job, Walk { position: entry.position.into(), ..walk }, ops);
        }
        job.goal.failed(ReadError::Corrupt)
    }

    pub(crate) fn on_job_read<M>(
        &mut self,
        id: u32,
        result: Result<Bytes, IoError>,
        ops: &mut Vec<Op<M>>,
    ) {
        let Some(mut job) = self.reader.resume_job(id) else { return };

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
            return job.goal.not_found();
        };

        let mut consumed = 0;
        loop {
            let rest = bytes.get(consumed..).unwrap_or_default();
            if is_header_truncated(rest) {
                break;
            }
            let Ok(header) = self.header_at(walk.segment, walk.position, rest) else {
                return self.skip_corrupt_data(job, walk, ops);
            };

            let total = header.bytes_total();
            match walk.first_batch {
                // The requested offset lies in the corrupt data that was skipped.
                None if job.has_skipped && header.base_offset > request.offset => {
                    return job.goal.failed(ReadError::Corrupt);
                }
                None if header.next_offset() > request.offset => {
                    let first_batch = BatchLocation {
                        position: walk.position,
                        base_offset: header.base_offset,
                        bytes: total as u64,
                    };
                    walk.first_batch = Some(first_batch);
                    if header.base_offset >= request.limit {
                        return Step::Read(ReadOutcome::Empty);
                    }
                    if self.is_read_end_known(walk.segment, request, first_batch) {
                        return self.end_read(job, request, walk.segment, first_batch, ops);
                    }
                }
                Some(first_batch) if header.base_offset >= request.limit => {
                    let index = self.segments.index_of(walk.segment);
                    return self.plan_read(job, request, index, first_batch, walk.position, ops);
                }
                None | Some(_) => {}
            }

            consumed += total;
            walk.position += total as u64;
        }

        // Trailing bytes that are shorter than a header cannot be a batch.
        if consumed == 0 {
            let error = self.quarantine(walk.segment, walk.position, "a truncated batch header");
            return job.goal.failed(error);
        }
        self.continue_walk(job, walk, ops)
    }

    /// Parses the header at a position, and quarantines the segment if the header is implausible.
    fn header_at(
        &mut self,
        base: Offset,
        position: u64,
        bytes: &[u8],
    ) -> Result<BatchHeader, ReadError> {
        let segment_bytes = self.segments.find(base).map_or(0, |segment| segment.bytes);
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
    pub(crate) fn finish_prefetched_job(&mut self, id: u32, result: Result<(), IoError>) {
        let Some(mut job) = self.reader.resume_job(id) else { return };

        let step = match (result, job.prefetching.take()) {
            (Ok(()), Some(plan)) => {
                self.record_prefetch(&plan);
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
            let needs_index = matches!(job.goal, Goal::Read(request) if request.skips_aborted);
            // A waiting job has its own operation in flight, whose completion advances it.
            let step = if needs_index && !job.is_waiting {
                job.goal.failed(ReadError::Io(error))
            } else {
                Step::Wait
            };
            self.end_step(job, step);
        }
    }

    /// Fails the jobs that need a segment that could not be opened for lack of file descriptors.
    pub(crate) fn fail_jobs_as_exhausted(&mut self, base: Offset) {
        let error = IoError { kind: millrace_io::IoErrorKind::Exhausted, errno: 0 };
        self.fail_jobs_with(base, ReadError::Io(error));
    }

    /// Fails the jobs that need a segment.
    pub(crate) fn fail_jobs_with(&mut self, base: Offset, error: ReadError) {
        let index = self.segments.index_of(base);
        let end = self.segment_end(index);

        for job in std::mem::take(&mut self.reader.jobs) {
            let needs_segment = match (job.goal, job.walk) {
                (_, Some(walk)) => walk.segment == base,
                (Goal::Read(request), None) => request.offset >= base && request.offset < end,
                (Goal::Timestamp(_), None) => true,
            };
            let step =
                if needs_segment && !job.is_waiting { job.goal.failed(error) } else { Step::Wait };
            self.end_step(job, step);
        }
    }
}
