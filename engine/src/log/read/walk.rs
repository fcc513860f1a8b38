//! Advances a read job: it waits for files and indexes, and scans batch headers for its offset.

use millrace_io::Op;

use crate::in_flight::Pending;
use crate::index::search::{Entry, Query};
use crate::legacy::is_header_truncated;
use crate::log::Log;
use crate::log::read::jobs::{BatchLocation, Goal, Job, Step, Walk};
use crate::log::read::range::SegmentView;
use crate::log::read::request::{ReadError, ReadOutcome, ReadRequest};

/// The size of each read while scanning batch headers. It covers an index interval and a header.
const WALK_BYTES: u32 = 8192;

impl Job {
    /// Returns whether the segment that a job was scanning was deleted or replaced. This is not
    /// corruption, and the job restarts from the current log start.
    pub(super) fn has_lost_segment(&self, log: &Log) -> bool {
        self.is_walk_stale || self.walk.is_some_and(|walk| !log.segments.has(walk.segment))
    }

    pub(super) fn drive<M>(&mut self, log: &mut Log, ops: &mut Vec<Op<M>>) -> Step {
        if self.has_lost_segment(log) {
            self.walk = None;
            self.is_walk_stale = false;
        }
        match self.goal {
            Goal::Read(request) => self.drive_read(log, request, ops),
            Goal::Timestamp(search) => self.drive_timestamp(log, search, ops),
        }
    }

    /// Advances a read until it has a result or must wait for I/O.
    fn drive_read<M>(&mut self, log: &mut Log, request: ReadRequest, ops: &mut Vec<Op<M>>) -> Step {
        if let Some(plan) = self.prefetching.take() {
            return Step::Read(ReadOutcome::Ready(plan));
        }
        if let Some(walk) = self.walk {
            return self.continue_walk(log, walk, ops);
        }

        if request.offset < log.local_start_offset() {
            return Step::Read(ReadOutcome::OutOfRange);
        }
        if request.skips_aborted && !log.load_aborted(request.offset, ops) {
            return Step::Wait;
        }
        // With entries missing from the index, aborted records would be served as committed.
        if request.skips_aborted && !log.aborted.is_known_at(request.offset) {
            return self.goal.failed(ReadError::Corrupt);
        }

        let index = log.segments.index_of(request.offset);
        if log.file_of(index, ops).is_none() {
            return Step::Wait;
        }

        let segment = &log.segments[index];
        let is_active = log.segments.is_active(index);
        if is_active
            && segment.quarantined_from.is_none()
            && let Some(first_batch) = log.reader.recent_batch(segment, request.offset)
        {
            let base = segment.base_offset;
            return self.end_read(log, request, base, first_batch, ops);
        }

        let base = segment.base_offset;
        let query = Query::Offset(segment.relative(request.offset));
        let Some(entry) = self.find_entry(log, index, query, ops) else { return Step::Wait };

        let walk = Walk { segment: base, position: entry.position(), first_batch: None };
        self.continue_walk(log, walk, ops)
    }

    /// Submits the next read of a header scan.
    pub(super) fn continue_walk<M>(
        &mut self,
        log: &mut Log,
        walk: Walk,
        ops: &mut Vec<Op<M>>,
    ) -> Step {
        let Some(index) = log.segments.position(walk.segment) else {
            return self.goal.not_found();
        };

        self.walk = Some(walk);
        let Some(file) = log.file_of(index, ops) else {
            return Step::Wait;
        };

        let segment = &log.segments[index];
        let readable = segment.readable_end(walk.start());
        if walk.position >= readable {
            return self.on_walk_at_segment_end(log, walk, index, ops);
        }

        let left = readable - walk.position;
        let length = u32::try_from(left).unwrap_or(u32::MAX).min(WALK_BYTES);
        self.is_waiting = true;
        let token = log.in_flight_ops.register(Pending::JobRead { job: self.id });
        ops.push(Op::Read { token, file, position: walk.position, length });
        Step::Wait
    }

    /// Handles a header scan that reached the end of a segment. An unfinished search continues in
    /// the next one.
    fn on_walk_at_segment_end<M>(
        &mut self,
        log: &mut Log,
        walk: Walk,
        index: usize,
        ops: &mut Vec<Op<M>>,
    ) -> Step {
        let segment = &log.segments[index];
        // The read has its first batch and has not met its limit, so it extends to the segment's
        // end.
        if let (Goal::Read(request), Some(first_batch)) = (self.goal, walk.first_batch) {
            let end = segment.readable_end(first_batch.position);
            return self.plan_read(log, request, index, first_batch, end, ops);
        }

        // Continuing in the next segment would silently skip the records in corrupt data.
        if segment.quarantined_from.is_some_and(|from| from >= walk.position) || self.has_skipped {
            return self.skip_corrupt_data(log, walk, ops);
        }

        match log.segments.get(index + 1) {
            Some(next) => {
                let walk = Walk { segment: next.base_offset, position: 0, first_batch: None };
                self.continue_walk(log, walk, ops)
            }
            None => self.goal.not_found(),
        }
    }

    /// Continues a scan that has met corrupt data at the next indexed batch, or fails the job.
    fn skip_corrupt_data<M>(&mut self, log: &mut Log, walk: Walk, ops: &mut Vec<Op<M>>) -> Step {
        // Only a read that still seeks its first batch may skip, and only once. A timestamp lookup
        // could miss its record.
        let may_skip =
            matches!(self.goal, Goal::Read(_)) && walk.first_batch.is_none() && !self.has_skipped;
        if !may_skip {
            return self.goal.failed(ReadError::Corrupt);
        }

        self.walk = Some(walk);
        let index = log.segments.index_of(walk.segment);
        let query = Query::Position(walk.position + 1);
        let Some(entry) = self.find_entry(log, index, query, ops) else { return Step::Wait };

        if let Entry::Offset(entry) = entry {
            self.has_skipped = true;
            return self.continue_walk(log, Walk { position: entry.position.into(), ..walk }, ops);
        }
        self.goal.failed(ReadError::Corrupt)
    }

    /// Completes a read whose first batch was found, or looks up its limit in the index. Returns
    /// `None` if the limit is so close that the scan must continue to it.
    fn try_end_read<M>(
        &mut self,
        log: &mut Log,
        request: ReadRequest,
        walk: Walk,
        first_batch: BatchLocation,
        ops: &mut Vec<Op<M>>,
    ) -> Option<Step> {
        let index = log.segments.index_of(walk.segment);
        let view = SegmentView::new(log, index, Some(&self.found));
        if let Some(end) = view.read_end(request, first_batch) {
            return Some(self.plan_read(log, request, index, first_batch, end, ops));
        }

        // After a lookup, the scan resumes by finding the first batch again.
        let query = view.limit_query(request);
        self.walk = Some(Walk { first_batch: None, ..walk });
        self.find_entry(log, index, query, ops).is_none().then_some(Step::Wait)
    }

    /// Scans the headers in `bytes` for the batch that contains the offset. If the limit is before
    /// the segment's end, it then scans on to the first batch past the limit.
    pub(super) fn walk_headers<M>(
        &mut self,
        log: &mut Log,
        request: ReadRequest,
        bytes: &[u8],
        ops: &mut Vec<Op<M>>,
    ) -> Step {
        let Some(mut walk) = self.walk else {
            return self.goal.not_found();
        };

        let mut consumed = 0;
        loop {
            let rest = bytes.get(consumed..).unwrap_or_default();
            if is_header_truncated(rest) {
                break;
            }
            let Ok(header) = log.header_at(walk.segment, walk.position, rest) else {
                return self.skip_corrupt_data(log, walk, ops);
            };

            let batch_bytes = header.bytes_total();
            match walk.first_batch {
                // The requested offset lies in the corrupt data that was skipped.
                None if self.has_skipped && header.base_offset > request.offset => {
                    return self.goal.failed(ReadError::Corrupt);
                }
                None if header.next_offset() > request.offset => {
                    let first_batch = BatchLocation {
                        position: walk.position,
                        base_offset: header.base_offset,
                        bytes: batch_bytes as u64,
                    };
                    walk.first_batch = Some(first_batch);
                    if header.base_offset >= request.limit {
                        return Step::Read(ReadOutcome::Empty);
                    }
                    if let Some(step) = self.try_end_read(log, request, walk, first_batch, ops) {
                        return step;
                    }
                }
                Some(first_batch) if header.base_offset >= request.limit => {
                    let index = log.segments.index_of(walk.segment);
                    return self.plan_read(log, request, index, first_batch, walk.position, ops);
                }
                None | Some(_) => {}
            }

            consumed += batch_bytes;
            walk.position += batch_bytes as u64;
        }

        // Trailing bytes that are shorter than a header cannot be a batch.
        if consumed == 0 {
            let error = log.quarantine(walk.segment, walk.position, "a truncated batch header");
            return self.goal.failed(error);
        }
        self.continue_walk(log, walk, ops)
    }
}
