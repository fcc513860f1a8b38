//! The read path, which maps an offset or timestamp to a file range without copying records.
//!
//! ```text
//!  offset ─▶ segment ─▶ recent batches (exact, in memory) ──────────────────────▶ ReadPlan
//!                   └─▶ sparse index ─▶ read a few KiB, walk batch headers ─┬───▶ ReadPlan
//!                        (a small read)                                     └─ cold: Prefetch ─┘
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
mod walk;

use bytes::Bytes;
use millrace_io::{FileRef, IoError, Now, Op};

use crate::Offset;
use crate::batch::BatchHeader;
use crate::event::LogEvent;
use crate::index::search::{Entry, Query};
use crate::legacy::stored_header;
use crate::log::read::jobs::{Goal, Job, Step};
use crate::log::read::range::SegmentView;
use crate::log::read::request::{ReadError, ReadOutcome, ReadRequest};
use crate::log::{Log, Phase};

impl Log {
    /// Finds the file range of the batches that start at an offset.
    ///
    /// - Reads start at a batch boundary, so clients must skip records below the requested offset.
    /// - The range never spans more than one segment.
    pub fn read<M>(&mut self, now: Now, request: ReadRequest, ops: &mut Vec<Op<M>>) -> ReadOutcome {
        if let Some(outcome) = self.respond_without_bytes(&request) {
            return outcome;
        }

        self.activity.record_use(now.mono);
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
        if request.offset < segment.base_offset || self.held.written_bytes() > 0 {
            return None;
        }
        let file = segment.file.get()?;

        let first_batch = self.reader.recent_batch(segment, request.offset)?;
        if segment.is_quarantined() {
            return None;
        }
        if request.skips_aborted
            && !(self.aborted.is_loaded_from(request.offset)
                && self.aborted.is_known_at(request.offset))
        {
            return None;
        }

        let view = SegmentView::new(self, index, None);
        let end = view.read_end(request, first_batch)?;
        let outcome = match view.read_length(request, first_batch, end) {
            Some(length) => {
                ReadOutcome::Ready(view.read_plan(request, file.clone(), first_batch, end, length))
            }
            None => ReadOutcome::Empty,
        };
        let is_prefetched = |plan| self.prefetcher.is_prefetched(now.mono, plan);
        let is_cached = self.prefetcher.is_resident(&self.segments, index, first_batch)
            || matches!(&outcome, ReadOutcome::Ready(plan) if is_prefetched(plan));
        if !is_cached {
            return None;
        }

        self.activity.record_use(now.mono);
        self.record_read();
        Some(outcome)
    }

    /// Sets the offset at and above which data is likely to be in the page cache.
    ///
    /// By default that covers everything written since the log was opened. Raise the mark when
    /// memory is short, or lower it when another reader has loaded the range.
    pub fn set_hot_mark(&mut self, offset: Offset) {
        self.prefetcher.set_hot_mark(offset);
    }

    /// Returns the offset at and above which data is likely to be in the page cache.
    pub const fn hot_mark(&self) -> Offset {
        self.prefetcher.hot_mark()
    }

    /// Returns the outcome of a read that yields no data regardless of the files' content.
    fn respond_without_bytes(&self, request: &ReadRequest) -> Option<ReadOutcome> {
        match self.phase {
            Phase::Running => {}
            Phase::Opening(_) => return Some(ReadOutcome::Failed(ReadError::NotReady)),
            Phase::Closing { .. }
            | Phase::Closed
            | Phase::Failed
            | Phase::Deleting
            | Phase::Deleted => {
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
        let Some(mut job) = self.reader.new_job(ticket, goal) else {
            return Some(goal.failed(ReadError::Busy));
        };

        match job.drive(self, ops) {
            Step::Wait => {
                self.reader.park(job);
                None
            }
            step @ (Step::Read(_) | Step::Timestamp(_)) => Some(step),
        }
    }

    /// Advances every job that waits for a shared resource: a file, an index or prefetch capacity.
    pub(super) fn drive_jobs<M>(&mut self, ops: &mut Vec<Op<M>>) {
        let jobs = self.reader.take_jobs();
        for mut job in jobs {
            if job.is_waiting || job.needs_prefetch && self.prefetcher.is_saturated() {
                self.reader.park(job);
                continue;
            }
            let step = job.drive(self, ops);
            self.end_step(job, step);
        }
    }

    /// Stores a job that has to wait, or reports its result as an event.
    fn end_step(&mut self, job: Job, step: Step) {
        let ticket = job.ticket;
        match step {
            Step::Wait => self.reader.park(job),
            Step::Read(outcome) => self.events.push(LogEvent::ReadReady { ticket, outcome }),
            Step::Timestamp(outcome) => {
                self.events.push(LogEvent::TimestampReady { ticket, outcome });
            }
        }
    }

    /// Returns the segment's file if it is open and holds all written data. Otherwise it starts the
    /// necessary I/O.
    pub(super) fn file_of<M>(&mut self, index: usize, ops: &mut Vec<Op<M>>) -> Option<FileRef> {
        let file = self.segments.get(index)?.file.get().cloned();
        self.segments.record_read(index, self.activity.last_used(), true);

        let Some(file) = file else {
            self.open_segment(index, ops);
            return None;
        };
        if self.ensure_readable(index, ops) { Some(file) } else { None }
    }

    /// Continues job `id` with the result of its lookup in an index of the segment at `base`.
    pub(super) fn on_job_found<M>(
        &mut self,
        id: u32,
        base: Offset,
        query: Query,
        entry: Entry,
        ops: &mut Vec<Op<M>>,
    ) {
        let Some(mut job) = self.reader.resume_job(id) else { return };

        job.found.insert(base, query, entry);
        let step = job.drive(self, ops);
        self.end_step(job, step);
    }

    /// Passes the bytes that job `id` has read to its scan. If their segment is gone, the job
    /// starts again.
    pub(super) fn on_job_read<M>(
        &mut self,
        id: u32,
        result: Result<Bytes, IoError>,
        ops: &mut Vec<Op<M>>,
    ) {
        let Some(mut job) = self.reader.resume_job(id) else { return };

        if job.has_lost_segment(self) {
            let step = job.drive(self, ops);
            self.end_step(job, step);
            return;
        }

        let step = match result {
            Ok(bytes) => match job.goal {
                Goal::Read(request) => job.walk_headers(self, request, &bytes, ops),
                Goal::Timestamp(search) => job.search_headers(self, search, &bytes, ops),
            },
            Err(error) => job.goal.failed(ReadError::Io(error)),
        };
        self.end_step(job, step);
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

    /// Handles a finished prefetch, and resumes the jobs that waited for its capacity.
    pub(super) fn on_job_prefetched<M>(
        &mut self,
        job: u32,
        bytes: u64,
        result: Result<(), IoError>,
        ops: &mut Vec<Op<M>>,
    ) {
        self.prefetcher.on_completed(bytes);
        self.finish_prefetched_job(job, result);
        self.drive_jobs(ops);
    }

    /// Finishes a job after the prefetch of its range has succeeded or failed.
    fn finish_prefetched_job(&mut self, id: u32, result: Result<(), IoError>) {
        let Some(mut job) = self.reader.resume_job(id) else { return };

        let step = match (result, job.prefetching.take()) {
            (Ok(()), Some(plan)) => {
                self.prefetcher.record_prefetch(self.activity.last_used(), &plan);
                Step::Read(ReadOutcome::Ready(plan))
            }
            (Ok(()), None) => Step::Wait,
            (Err(error), _) => job.goal.failed(ReadError::Io(error)),
        };
        self.end_step(job, step);
    }

    /// Fails every job because the log is closing, has failed or is being deleted.
    pub(super) fn fail_jobs(&mut self) {
        for job in self.reader.take_jobs() {
            let step = job.goal.failed(ReadError::Closed);
            self.end_step(job, step);
        }
    }

    /// Fails the jobs that need the transaction index, which cannot be read.
    pub(super) fn fail_committed_reads(&mut self, error: IoError) {
        for job in self.reader.take_jobs() {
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
    pub(super) fn fail_jobs_as_exhausted(&mut self, base: Offset) {
        let error = IoError { kind: millrace_io::IoErrorKind::Exhausted, errno: 0 };
        self.fail_jobs_with(base, ReadError::Io(error));
    }

    /// Fails the jobs that need a segment. A job with its own operation in flight is left to that
    /// completion.
    pub(super) fn fail_jobs_with(&mut self, base: Offset, error: ReadError) {
        let index = self.segments.index_of(base);
        let end = self.segment_end(index);

        for job in self.reader.take_jobs() {
            let needs_segment = match (job.goal, job.walk) {
                (_, Some(walk)) => !job.is_walk_stale && walk.segment == base,
                (Goal::Read(request), None) => request.offset >= base && request.offset < end,
                (Goal::Timestamp(_), None) => true,
            };
            let step =
                if needs_segment && !job.is_waiting { job.goal.failed(error) } else { Step::Wait };
            self.end_step(job, step);
        }
    }
}
