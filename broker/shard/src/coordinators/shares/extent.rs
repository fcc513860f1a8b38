//! The result of a log read, and the boundaries of the batches in it.
//!
//! A delivery is a file range of whole batches, so a share partition has to know where they begin.
//! The log knows that for its recent batches. For older ones, the headers are read as far as fetches
//! need them. One extent serves consecutive fetches of any members.

use std::ops::Range;

use millrace_engine::batch::HEADER_BYTES;
use millrace_engine::legacy::{is_header_truncated, is_message, stored_header};
use millrace_engine::{Log, ReadPlan};
use millrace_io::{Chunk, FileRef};
use millrace_share::LogBatch;

/// The size of one read of headers.
const SCAN_BYTES: u64 = 64 << 10;
/// After a batch of this size, only the next header is read, which costs less than copying records.
const LARGE_BATCH_BYTES: u64 = 12 << 10;

/// A range of a file from which batch headers are read.
pub(super) struct HeaderRead {
    pub file: FileRef,
    pub position: u64,
    pub length: u32,
}

#[derive(Debug)]
pub(super) struct Extent {
    plan: ReadPlan,
    /// The offsets for which `batches` is complete.
    pub offsets: Range<i64>,
    batches: Vec<LogBatch>,
    /// The part of the file range that has not been scanned.
    unscanned: Range<u64>,
    last_batch_bytes: u64,
}

impl Extent {
    /// Takes the result of a read at `offset`.
    pub(super) fn new(mut plan: ReadPlan, offset: i64) -> Self {
        plan.aborted.sort_unstable_by_key(|txn| (txn.producer_id, txn.last_offset));
        let unscanned = plan.position..plan.position + u64::from(plan.length);
        Self { plan, offsets: offset..offset, batches: Vec::new(), unscanned, last_batch_bytes: 0 }
    }

    /// Whether the batch of `offset` is known, or is the next to be scanned.
    pub(super) fn reaches(&self, offset: i64) -> bool {
        self.offsets.contains(&offset) || offset == self.offsets.end && !self.is_scanned()
    }

    pub(super) fn is_scanned(&self) -> bool {
        self.unscanned.is_empty()
    }

    /// The known batches from that of `offset` on.
    pub(super) fn batches_from(&self, offset: i64) -> &[LogBatch] {
        &self.batches[self.batches.partition_point(|batch| batch.offsets.end <= offset)..]
    }

    /// The file position of the batch of `offset`, or the end of the known batches.
    fn position_of(&self, offset: i64) -> u64 {
        self.batches_from(offset).first().map_or(self.unscanned.start, |batch| batch.bytes.start)
    }

    /// The bytes that the log had from the batch of `offset` on, when it was read.
    pub(super) fn readable(&self, offset: i64) -> u64 {
        self.plan.readable.saturating_sub(self.position_of(offset) - self.plan.position)
    }

    /// Whether the known batches include all `wanted` offsets, or exceed `max_bytes`.
    pub(super) fn satisfies(&self, wanted: &Range<i64>, max_bytes: u32) -> bool {
        self.offsets.end >= wanted.end
            || self.unscanned.start - self.position_of(wanted.start) > max_bytes.into()
    }

    /// Adds the batches of `wanted` that the log knows, and forgets earlier ones. If it knows none,
    /// this returns the file range to pass to [`Self::scan`].
    pub(super) fn extend(&mut self, log: &Log, wanted: &Range<i64>) -> Option<HeaderRead> {
        self.batches.drain(..self.batches.len() - self.batches_from(wanted.start).len());
        self.offsets.start = wanted.start;

        let before = self.unscanned.clone();
        // Only the headers tell which batches belong to an aborted transaction.
        let recent = if self.plan.aborted.is_empty() {
            log.recent_boundaries(&self.plan.file, before.start)
        } else {
            None
        };
        for (offsets, bytes) in recent.into_iter().flatten() {
            // More offsets than bytes suggest a gap, which must not count as part of the batch.
            let is_sparse = offsets.end.0.abs_diff(offsets.start.0) > bytes;
            if is_sparse || self.offsets.end >= wanted.end || self.is_scanned() {
                break;
            }
            let is_aborted = false;
            self.push(offsets.start.0..offsets.end.0, bytes, is_aborted);
        }

        if self.unscanned != before {
            return None;
        }

        // One read covers the headers of many small batches, but only one of a large batch.
        let length = if self.last_batch_bytes < LARGE_BATCH_BYTES {
            SCAN_BYTES
        } else {
            HEADER_BYTES as u64
        };
        let length = u32::try_from(length.min(before.end - before.start)).unwrap_or(u32::MAX);
        Some(HeaderRead { file: self.plan.file.clone(), position: before.start, length })
    }

    /// Adds the batches whose headers are in `bytes`. The extent ends before an invalid header.
    pub(super) fn scan(&mut self, mut bytes: &[u8]) {
        let before = self.unscanned.start;
        while !self.is_scanned()
            && !is_header_truncated(bytes)
            && let Ok(header) = stored_header(bytes)
            && header.last_offset_delta >= 0
            && header.next_offset().0 > self.offsets.end
        {
            // Only the producer's first aborted transaction that ends after the batch can contain it.
            let aborted = &self.plan.aborted;
            let key = (header.producer_id, header.base_offset);
            let next = aborted
                .get(aborted.partition_point(|txn| (txn.producer_id, txn.last_offset) <= key));
            let is_aborted = header.is_transactional()
                && next.is_some_and(|txn| {
                    txn.producer_id == header.producer_id && txn.first_offset <= header.base_offset
                });

            // A compressed message of an old format states only its last offset.
            let first = if is_message(bytes) { self.offsets.end } else { header.base_offset.0 };
            self.push(first..header.next_offset().0, header.bytes_total() as u64, is_aborted);
            bytes = bytes.get(header.bytes_total()..).unwrap_or_default();
        }

        // A scan without progress ends the extent, so that the same bytes are not read again.
        if self.unscanned.start == before {
            self.unscanned.end = before;
        }
    }

    /// Adds the batch of `size` bytes at the start of the unscanned range.
    fn push(&mut self, offsets: Range<i64>, size: u64, is_aborted: bool) {
        let bytes = self.unscanned.start..self.unscanned.start + size;
        if bytes.end > self.unscanned.end {
            // The read ends inside this batch.
            self.unscanned.end = bytes.start;
            return;
        }

        self.unscanned.start = bytes.end;
        self.offsets.end = offsets.end;
        self.last_batch_bytes = size;
        self.batches.push(LogBatch { offsets, bytes, is_aborted });
    }

    /// Returns the batches that contain the offsets from `first` to `last`.
    pub(super) fn chunk(&self, first: i64, last: i64) -> Chunk {
        let position = self.position_of(first);
        let count = self.batches.partition_point(|batch| batch.offsets.start <= last);
        let end = self.batches[..count].last().map_or(position, |batch| batch.bytes.end);
        let length = u32::try_from(end.saturating_sub(position)).unwrap_or(self.plan.length);
        Chunk::File { file: self.plan.file.clone(), position, length }
    }
}
