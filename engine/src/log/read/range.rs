//! Computes the file range of a read from its first batch: where the range ends, and whether it
//! must be prefetched.

use millrace_io::{FileRef, Op};

use crate::Offset;
use crate::index::lookup::FoundEntries;
use crate::index::search::{Entry, Query};
use crate::log::Log;
use crate::log::read::jobs::{BatchLocation, Job, Step, Walk};
use crate::log::read::request::{ReadError, ReadOutcome, ReadPlan, ReadRequest};
use crate::segment::Segment;

impl Job {
    /// Completes a read whose first batch was found, or scans on if its end is not known yet.
    pub(super) fn end_read<M>(
        &mut self,
        log: &mut Log,
        request: ReadRequest,
        base: Offset,
        first_batch: BatchLocation,
        ops: &mut Vec<Op<M>>,
    ) -> Step {
        let index = log.segments.index_of(base);
        match SegmentView::new(log, index, Some(&self.found)).read_end(request, first_batch) {
            Some(end) => self.plan_read(log, request, index, first_batch, end, ops),
            None => {
                let walk = Walk {
                    segment: base,
                    position: first_batch.position,
                    first_batch: Some(first_batch),
                };
                self.continue_walk(log, walk, ops)
            }
        }
    }

    /// Applies the size limit to the range, and prefetches it if it may not be cached. The range
    /// lies in segment `index`, and `end` is its end position in the file.
    pub(super) fn plan_read<M>(
        &mut self,
        log: &mut Log,
        request: ReadRequest,
        index: usize,
        first_batch: BatchLocation,
        end: u64,
        ops: &mut Vec<Op<M>>,
    ) -> Step {
        // If the job has to wait, it resumes at the end of the range.
        self.walk = Some(Walk {
            segment: log.segments[index].base_offset,
            position: end,
            first_batch: Some(first_batch),
        });
        let Some(file) = log.file_of(index, ops) else {
            return Step::Wait;
        };

        let view = SegmentView::new(log, index, None);
        let Some(length) = view.read_length(request, first_batch, end) else {
            let readable = log.segments[index].readable_end(first_batch.position);
            return Step::Read(if first_batch.position + first_batch.bytes > readable {
                ReadOutcome::Failed(ReadError::Corrupt)
            } else {
                ReadOutcome::Empty
            });
        };

        // The index shows which aborted transactions begin after the range.
        let range_end = first_batch.position + u64::from(length);
        let segment_bytes = log.segments[index].bytes;
        let needs_bound = request.skips_aborted
            && log.aborted.holds_resources()
            && range_end < segment_bytes
            && view.recent_bound_at(range_end).is_none();
        if needs_bound && self.find_entry(log, index, Query::Position(range_end), ops).is_none() {
            return Step::Wait;
        }

        let view = SegmentView::new(log, index, Some(&self.found));
        let plan = view.read_plan(request, file, first_batch, end, length);
        let now = log.activity.last_used();
        let is_cached = log.prefetcher.is_resident(&log.segments, index, first_batch)
            || log.prefetcher.is_prefetched(now, &plan);
        self.needs_prefetch = !is_cached
            && !log.prefetcher.maybe_prefetch(
                self.id,
                segment_bytes,
                &plan,
                &mut log.in_flight_ops,
                ops,
            );
        if self.needs_prefetch {
            return Step::Wait;
        }

        log.segments.record_read(index, now, range_end < segment_bytes);
        if is_cached {
            return Step::Read(ReadOutcome::Ready(plan));
        }
        self.is_waiting = true;
        self.prefetching = Some(plan);
        Step::Wait
    }
}

/// A read-only view of the segment that a read is served from.
pub(super) struct SegmentView<'a> {
    log: &'a Log,
    segment: &'a Segment,
    found: Option<&'a FoundEntries>,
    is_active: bool,
    /// The next segment's base offset, or the written end.
    end: Offset,
}

impl<'a> SegmentView<'a> {
    #[inline]
    pub(super) fn new(log: &'a Log, index: usize, found: Option<&'a FoundEntries>) -> Self {
        Self {
            log,
            segment: &log.segments[index],
            found,
            is_active: log.segments.is_active(index),
            end: log.segment_end(index),
        }
    }

    /// Returns the position in the segment where the data below the limit ends, if it is known.
    /// The position need not be exact if it lies beyond the read's size limit.
    pub(super) fn read_end(&self, request: ReadRequest, first_batch: BatchLocation) -> Option<u64> {
        let position = first_batch.position;
        let segment = self.segment;
        if request.limit >= self.end {
            return Some(segment.readable_end(position));
        }
        if self.is_active
            && let Some(end) = self.log.reader.recent_end(segment, request.limit)
        {
            return Some(end.min(segment.readable_end(position)));
        }

        // The batch at this position ends at or before the limit, so all earlier data is below it.
        let below = segment.known_entry(self.limit_query(request), self.found)?.position();
        let wanted_end = position + u64::from(request.bytes_max).max(first_batch.bytes);
        if below < wanted_end {
            return None;
        }
        Some(below.min(segment.readable_end(position)))
    }

    /// Returns the query for the last indexed batch below the limit of a read.
    pub(super) fn limit_query(&self, request: ReadRequest) -> Query {
        Query::Offset(self.segment.relative(request.limit).saturating_sub(1))
    }

    /// Builds the result for `length` bytes of the segment, starting at `first_batch`. `end`
    /// is the position where the data below the limit ends, as far as it is known.
    pub(super) fn read_plan(
        &self,
        request: ReadRequest,
        file: FileRef,
        first_batch: BatchLocation,
        end: u64,
        length: u32,
    ) -> ReadPlan {
        let BatchLocation { position, base_offset, .. } = first_batch;
        let has_more_segments = self.end < request.limit.min(self.log.offsets.written());
        let readable = if has_more_segments { u64::MAX } else { end.saturating_sub(position) };

        let aborted = if request.skips_aborted {
            let read_end = self.offset_bound_at(position + u64::from(length));
            self.log.aborted.within(request.offset..read_end.min(request.limit))
        } else {
            Vec::new()
        };
        ReadPlan { file, position, length, base_offset, readable, aborted }
    }

    /// Returns a close upper bound on the offsets of the batches that start before `position` in
    /// the segment.
    fn offset_bound_at(&self, position: u64) -> Offset {
        if let Some(offset) = self.recent_bound_at(position) {
            return offset;
        }
        if position >= self.segment.bytes {
            return self.end;
        }

        let entry = self.segment.known_entry(Query::Position(position), self.found);
        match entry.and_then(Entry::relative) {
            Some(relative) => self.segment.base_offset.plus(i64::from(relative)),
            None => self.end,
        }
    }

    /// Like [`Self::offset_bound_at`], if a recent batch gives the bound.
    fn recent_bound_at(&self, position: u64) -> Option<Offset> {
        if self.is_active { self.log.reader.recent_base_from(self.segment, position) } else { None }
    }

    /// Returns the number of bytes to serve from `first_batch` on, or `None` if not even that
    /// batch can be served.
    pub(super) fn read_length(
        &self,
        request: ReadRequest,
        first_batch: BatchLocation,
        end: u64,
    ) -> Option<u32> {
        let BatchLocation { position, bytes: first_bytes, .. } = first_batch;
        let available = end.saturating_sub(position);
        if available < first_bytes {
            return None;
        }

        let mut bytes_max = u64::from(request.bytes_max);
        if first_bytes > bytes_max {
            if !request.at_least_one_batch {
                return None;
            }
            bytes_max = first_bytes;
        }

        // The range ends with a whole batch where the boundaries are known without I/O.
        let mut length = available.min(bytes_max);
        if self.is_active
            && length < available
            && let Some(boundary) = self.log.reader.recent_boundary_within(position, length)
        {
            length = boundary - position;
        }
        Some(u32::try_from(length).unwrap_or(u32::MAX))
    }
}
