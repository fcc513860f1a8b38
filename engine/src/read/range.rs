//! Computes the file range of a read from its first batch: where the range ends, and whether it
//! must be prefetched.

use millrace_io::{FileRef, Op};

use crate::Offset;
use crate::cold::COLD_READ_BYTES_MAX;
use crate::log::Log;
use crate::read::jobs::{BatchLocation, Job, Step, Walk};
use crate::read::request::{ReadError, ReadOutcome, ReadPlan, ReadRequest};

impl Log {
    /// Returns whether the end of a read is known without scanning headers.
    pub(crate) fn is_read_end_known(
        &self,
        base: Offset,
        request: ReadRequest,
        first_batch: BatchLocation,
    ) -> bool {
        self.read_end(self.segments.index_of(base), request, first_batch).is_some()
    }

    /// Returns the position in segment `index` where the data below the limit ends, if it is known.
    /// The position need not be exact if it lies beyond the read's size limit.
    pub(crate) fn read_end(
        &self,
        index: usize,
        request: ReadRequest,
        first_batch: BatchLocation,
    ) -> Option<u64> {
        let position = first_batch.position;
        let segment = &self.segments[index];
        let is_active = self.segments.is_active(index);
        if request.limit >= self.segment_end(index) {
            return Some(segment.readable_end(position));
        }
        if is_active && let Some(end) = self.reader.recent_end(segment, request.limit) {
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

    /// Completes a read whose first batch was found, or scans on if its end is not known yet.
    pub(crate) fn end_read<M>(
        &mut self,
        job: &mut Job,
        request: ReadRequest,
        base: Offset,
        first_batch: BatchLocation,
        ops: &mut Vec<Op<M>>,
    ) -> Step {
        let index = self.segments.index_of(base);
        match self.read_end(index, request, first_batch) {
            Some(end) => self.plan_read(job, request, index, first_batch, end, ops),
            None => {
                let walk = Walk {
                    segment: base,
                    position: first_batch.position,
                    first_batch: Some(first_batch),
                };
                self.continue_walk(job, walk, ops)
            }
        }
    }

    /// Applies the size limit to the range, and prefetches it if it may not be cached.
    pub(crate) fn plan_read<M>(
        &mut self,
        job: &mut Job,
        request: ReadRequest,
        index: usize,
        first_batch: BatchLocation,
        end: u64,
        ops: &mut Vec<Op<M>>,
    ) -> Step {
        // If the job has to wait, it resumes at the end of the range.
        job.walk = Some(Walk {
            segment: self.segments[index].base_offset,
            position: end,
            first_batch: Some(first_batch),
        });
        let Some(file) = self.file_of(index, ops) else {
            return Step::Wait;
        };

        let Some(length) = self.read_length(request, index, first_batch, end) else {
            let readable = self.segments[index].readable_end(first_batch.position);
            return Step::Read(if first_batch.position + first_batch.bytes > readable {
                ReadOutcome::Failed(ReadError::Corrupt)
            } else {
                ReadOutcome::Empty
            });
        };

        let plan = self.read_plan(request, index, file, first_batch, end, length);
        if self.is_resident(index, first_batch) || self.is_prefetched(self.last_activity, &plan) {
            return Step::Read(ReadOutcome::Ready(plan));
        }

        job.is_waiting = self.maybe_prefetch(job.id, index, &plan, ops);
        if job.is_waiting {
            job.prefetching = Some(plan);
        }
        Step::Wait
    }

    /// Builds the result for `length` bytes of segment `index`, starting at `first_batch`. `end`
    /// is the position where the data below the limit ends, as far as it is known.
    pub(crate) fn read_plan(
        &self,
        request: ReadRequest,
        index: usize,
        file: FileRef,
        first_batch: BatchLocation,
        end: u64,
        length: u32,
    ) -> ReadPlan {
        let BatchLocation { position, base_offset, .. } = first_batch;
        let segment_end = self.segment_end(index);
        let has_more_segments = segment_end < request.limit.min(self.offsets.written());
        let readable = if has_more_segments { u64::MAX } else { end.saturating_sub(position) };

        let aborted = if request.skips_aborted {
            let read_end = self.offset_bound_at(index, position + u64::from(length));
            self.aborted.within(request.offset..read_end.min(request.limit))
        } else {
            Vec::new()
        };
        ReadPlan { file, position, length, base_offset, readable, aborted }
    }

    /// Returns a close upper bound on the offsets of the batches that start before `position` in
    /// segment `index`.
    fn offset_bound_at(&self, index: usize, position: u64) -> Offset {
        let segment = &self.segments[index];
        if self.segments.is_active(index)
            && let Some(offset) = self.reader.recent_base_from(segment, position)
        {
            return offset;
        }

        match segment.offset_index.entry_from(position) {
            Some(entry) => segment.base_offset.plus(i64::from(entry.relative)),
            None => self.segment_end(index),
        }
    }

    /// Returns the number of bytes to serve from `first_batch` on, or `None` if not even that
    /// batch can be served.
    pub(crate) fn read_length(
        &self,
        request: ReadRequest,
        index: usize,
        first_batch: BatchLocation,
        end: u64,
    ) -> Option<u32> {
        let BatchLocation { position, base_offset, bytes: first_bytes } = first_batch;
        let available = end.saturating_sub(position);
        if available < first_bytes {
            return None;
        }

        let mut bytes_max = u64::from(request.bytes_max);
        if base_offset < self.reader.hot_from {
            bytes_max = bytes_max.min(u64::from(COLD_READ_BYTES_MAX));
        }
        if first_bytes > bytes_max {
            if !request.at_least_one_batch {
                return None;
            }
            bytes_max = first_bytes;
        }

        // The range ends with a whole batch where the boundaries are known without I/O.
        let mut length = available.min(bytes_max);
        let is_active = self.segments.is_active(index);
        if is_active
            && length < available
            && let Some(boundary) = self.reader.recent_boundary_within(position, length)
        {
            length = boundary - position;
        }
        Some(u32::try_from(length).unwrap_or(u32::MAX))
    }
}
