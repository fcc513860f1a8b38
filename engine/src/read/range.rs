//! Computes the file range of a read from its first batch: where the range ends, and whether it
//! must be prefetched.

use millrace_io::{FileRef, Op};

use crate::Offset;
use crate::cold::COLD_READ_BYTES_MAX;
use crate::log::Log;
use crate::read::jobs::{Job, Step, Walk};
use crate::read::request::{ReadError, ReadOutcome, ReadPlan, ReadRequest};

impl Log {
    /// Returns whether the end of a read is known without scanning headers.
    pub(crate) fn end_is_known(
        &self,
        base: Offset,
        request: ReadRequest,
        found: (u64, Offset, u64),
    ) -> bool {
        self.read_end(self.segment_index_of(base), request, found).is_some()
    }

    /// Returns the position in segment `index` where the data below the limit ends, if it is known.
    /// The position need not be exact if it lies beyond the read's size limit.
    pub(crate) fn read_end(
        &self,
        index: usize,
        request: ReadRequest,
        (position, _, first_bytes): (u64, Offset, u64),
    ) -> Option<u64> {
        let segment = &self.segments[index];
        let is_active = index + 1 == self.segments.len();
        if request.limit >= self.segment_end(index) {
            return Some(segment.readable_end(position));
        }
        if is_active && let Some(end) = self.reader.recent_end(segment, request.limit) {
            return Some(end.min(segment.readable_end(position)));
        }
        // The batch at this position ends at or before the limit, so all earlier data is below it.
        let relative = segment.relative(request.limit).saturating_sub(1);
        let below = u64::from(segment.offsets.position_before(relative));
        let wanted = position + u64::from(request.bytes_max).max(first_bytes);
        (segment.is_indexed() && below >= wanted).then(|| below.min(segment.readable_end(position)))
    }

    /// Completes a read whose first batch was found, or scans on if its end is not known yet.
    pub(crate) fn end_read<M>(
        &mut self,
        job: &mut Job,
        request: ReadRequest,
        base: Offset,
        found: (u64, Offset, u64),
        ops: &mut Vec<Op<M>>,
    ) -> Step {
        let index = self.segment_index_of(base);
        match self.read_end(index, request, found) {
            Some(end) => self.plan(job, request, index, found, end, ops),
            None => {
                let walk = Walk { segment: base, position: found.0, found: Some(found) };
                self.walk_on(job, walk, ops)
            }
        }
    }

    /// Applies the size limit to the range, and prefetches it if it may not be cached.
    pub(crate) fn plan<M>(
        &mut self,
        job: &mut Job,
        request: ReadRequest,
        index: usize,
        (position, base_offset, first_bytes): (u64, Offset, u64),
        end: u64,
        ops: &mut Vec<Op<M>>,
    ) -> Step {
        job.walk = Some(Walk {
            segment: self.segments[index].base_offset,
            position: end,
            found: Some((position, base_offset, first_bytes)),
        });
        let Some(file) = self.file_of(index, ops) else {
            return Step::Wait;
        };
        let found = (position, base_offset, first_bytes);
        let Some(length) = self.bound(request, index, found, end) else {
            let readable = self.segments[index].readable_end(position);
            return Step::Read(if position + first_bytes > readable {
                ReadOutcome::Failed(ReadError::Corrupt)
            } else {
                ReadOutcome::Empty
            });
        };
        let plan = self.read_plan(request, index, file, (found, end), length);
        if self.is_resident(index, found) || self.is_prefetched(self.last_activity, &plan) {
            return Step::Read(ReadOutcome::Ready(plan));
        }
        job.is_waiting = self.maybe_prefetch(job.id, index, &plan, ops);
        if job.is_waiting {
            job.warmed = Some(plan);
        }
        Step::Wait
    }

    /// Builds the result for `length` bytes of segment `index`, starting at the found batch. `end`
    /// is the position where the data below the limit ends, as far as it is known.
    pub(crate) fn read_plan(
        &self,
        request: ReadRequest,
        index: usize,
        file: FileRef,
        ((position, base_offset, _), end): ((u64, Offset, u64), u64),
        length: u32,
    ) -> ReadPlan {
        let segment_end = self.segment_end(index);
        let is_more_behind = segment_end < request.limit.min(self.written);
        let readable = if is_more_behind { u64::MAX } else { end.saturating_sub(position) };
        let aborted = if request.skips_aborted {
            let read_end = self.offset_behind(index, position + u64::from(length));
            self.aborted.within(request.offset..read_end.min(request.limit))
        } else {
            Vec::new()
        };
        ReadPlan { file, position, length, base_offset, readable, aborted }
    }

    /// Returns a close upper bound on the offsets of the batches that start before `position` in
    /// segment `index`.
    fn offset_behind(&self, index: usize, position: u64) -> Offset {
        let segment = &self.segments[index];
        let is_active = index + 1 == self.segments.len();
        let recent = self.reader.recent_base_from(segment, position).filter(|_| is_active);
        let indexed = || {
            let entry = segment.offsets.entry_from(position)?;
            Some(segment.base_offset.plus(i64::from(entry.relative)))
        };
        recent.or_else(indexed).unwrap_or_else(|| self.segment_end(index))
    }

    /// Returns the number of bytes to serve from the found batch on, or `None` if not even that
    /// batch can be served.
    pub(crate) fn bound(
        &self,
        request: ReadRequest,
        index: usize,
        (position, base_offset, first_bytes): (u64, Offset, u64),
        end: u64,
    ) -> Option<u32> {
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
        let mut length = available.min(bytes_max);
        let is_active = index + 1 == self.segments.len();
        if is_active
            && length < available
            && let Some(truncation) = self.reader.recent_truncation(position, length)
        {
            length = truncation - position;
        }
        Some(u32::try_from(length).unwrap_or(u32::MAX))
    }
}
