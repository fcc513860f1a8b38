//! Computes the file range of a read from its first batch: where the range ends, and whether it
//! must be prefetched.

use millrace_io::{FileRef, Op};

use crate::Offset;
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
        match SegmentView::new(log, index).read_end(request, first_batch) {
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

        let view = SegmentView::new(log, index);
        let Some(length) = view.read_length(request, first_batch, end) else {
            let readable = log.segments[index].readable_end(first_batch.position);
            return Step::Read(if first_batch.position + first_batch.bytes > readable {
                ReadOutcome::Failed(ReadError::Corrupt)
            } else {
                ReadOutcome::Empty
            });
        };

        let plan = view.read_plan(request, file, first_batch, end, length);
        if log.prefetcher.is_resident(&log.segments, index, first_batch)
            || log.prefetcher.is_prefetched(log.activity.last_used(), &plan)
        {
            return Step::Read(ReadOutcome::Ready(plan));
        }

        let segment_bytes = log.segments[index].bytes;
        self.is_waiting = log.prefetcher.maybe_prefetch(
            self.id,
            segment_bytes,
            &plan,
            &mut log.in_flight_ops,
            ops,
        );
        if self.is_waiting {
            self.prefetching = Some(plan);
        }
        Step::Wait
    }
}

/// A read-only view of the segment that a read is served from.
pub(super) struct SegmentView<'a> {
    log: &'a Log,
    segment: &'a Segment,
    is_active: bool,
    /// The next segment's base offset, or the written end.
    end: Offset,
}

impl<'a> SegmentView<'a> {
    #[inline]
    pub(super) fn new(log: &'a Log, index: usize) -> Self {
        Self {
            log,
            segment: &log.segments[index],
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
        let relative = segment.relative(request.limit).saturating_sub(1);
        let below = u64::from(segment.offset_index.position_before(relative));
        let wanted_end = position + u64::from(request.bytes_max).max(first_batch.bytes);
        if !segment.is_indexed() || below < wanted_end {
            return None;
        }
        Some(below.min(segment.readable_end(position)))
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
        let segment = self.segment;
        if self.is_active
            && let Some(offset) = self.log.reader.recent_base_from(segment, position)
        {
            return offset;
        }

        match segment.offset_index.entry_from(position) {
            Some(entry) => segment.base_offset.plus(i64::from(entry.relative)),
            None => self.end,
        }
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
