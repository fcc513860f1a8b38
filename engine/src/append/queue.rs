//! The queue of batches that have been appended but not yet acknowledged.

use std::collections::VecDeque;

use bytes::Bytes;
use millrace_io::spare::Spare as _;
use millrace_io::{IoError, Mono};

use crate::Offset;
use crate::batch::{BatchHeader, StampedHeader};
use crate::config::{Durability, LogConfig};
use crate::producer_state::ProducerEntry;
use crate::segment::LazyFile;
use crate::segment::list::SegmentList;

/// A log whose batches arrive further apart than this on average, in nanoseconds, frees its queues
/// between batches. Many thousands of such logs then hold little memory, and busier logs do not
/// allocate.
const INFREQUENT_NS: u64 = 1_000_000_000;

/// The producer's state before a batch, if it had any. It is boxed because it would otherwise make
/// up half the size of every queued batch.
pub(crate) type ProducerUndo = Option<Box<ProducerEntry>>;

/// The immediate result of an accepted append.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AppendOutcome {
    /// The batch has its offsets. An `Appended` or `AppendFailed` event with the ticket follows.
    Queued {
        /// The offset of the batch's first record.
        base_offset: Offset,
        /// The offset of the batch's last record.
        last_offset: Offset,
    },
    /// The batch is a retry of one that is already committed. No event follows.
    Duplicate {
        /// The offset of the original batch's first record.
        base_offset: Offset,
        /// The largest timestamp of the original batch in milliseconds, with either timestamp type.
        log_append_time_ms: i64,
    },
}

/// A batch that has its offsets and is waiting to be written.
#[derive(Debug)]
pub(crate) struct Queued {
    pub(crate) stamped: StampedHeader,
    pub(crate) bytes: Bytes,
    /// Whether the batch starts a new segment.
    pub(crate) rolls: bool,
    /// The producer's previous state, which is restored if the write fails.
    pub(crate) undo: ProducerUndo,
}

/// An acknowledgement that is due once `end` is committed.
#[derive(Debug)]
pub(crate) struct Ack {
    pub(crate) ticket: u64,
    pub(crate) base_offset: Offset,
    /// The offset after the batch's last record.
    pub(crate) end: Offset,
    pub(crate) log_append_time_ms: i64,
}

/// The state that the active segment will have once all queued batches are written.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Tip {
    pub(crate) base: Offset,
    pub(crate) bytes: u64,
    pub(crate) first_timestamp: Option<i64>,
    pub(crate) created_ms: i64,
}

/// Whether the disk accepts writes, or the current step of recovering from a full disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Storage {
    Healthy,
    /// The segment is being truncated to the written end, and the next segment's file removed.
    Truncating {
        retry_at: Mono,
    },
    /// The log is waiting to probe for free space.
    Full {
        retry_at: Mono,
    },
    /// The log is probing for free space by preallocating blocks.
    Probing {
        retry_at: Mono,
    },
}

/// The state of a log's append path.
#[derive(Debug)]
pub(crate) struct Appender {
    pub(crate) contract: Durability,
    pub(crate) queue: VecDeque<Queued>,
    /// The headers of the batches in the in-flight write. Empty if there is no such write.
    pub(crate) in_flight: Vec<(BatchHeader, ProducerUndo)>,
    /// Pending acknowledgements, in ascending order of `end`.
    pub(crate) acks: VecDeque<Ack>,
    pub(crate) tip: Tip,
    pub(crate) next: Option<NextSegment>,
    pub(crate) storage: Storage,
    /// Whether the partition directory is missing or does not belong to this log yet.
    pub(crate) is_directory_missing: bool,
    /// When the directory was first seen without a `partition.metadata` file naming its topic.
    pub(crate) directory_unclaimed_since: Option<Mono>,
    /// The vector of write chunks, kept for reuse.
    pub(crate) spare_chunks: Vec<Bytes>,
    /// The boxes of [`ProducerUndo`] states that are no longer needed, kept for reuse.
    #[expect(clippy::vec_box, reason = "the boxes are reused")]
    pub(crate) spare_entries: Vec<Box<ProducerEntry>>,
    /// The position in the active segment up to which early writeback has been started.
    pub(crate) writeback_from: u64,
    /// The active segment's length when a write last triggered an index flush.
    pub(crate) index_flushed_bytes: u64,
    pub(crate) index_flushed_at: Mono,
    /// When a batch last arrived while no other was pending.
    woken_at: Mono,
    /// The interval between the last two such arrivals, in nanoseconds.
    gap_ns: u64,
}

impl Appender {
    pub(crate) fn new(config: &LogConfig) -> Self {
        Self {
            contract: config.contract(),
            queue: VecDeque::new(),
            in_flight: Vec::new(),
            acks: VecDeque::new(),
            tip: Tip::default(),
            next: None,
            storage: Storage::Healthy,
            is_directory_missing: false,
            directory_unclaimed_since: None,
            spare_chunks: Vec::new(),
            spare_entries: Vec::new(),
            writeback_from: 0,
            index_flushed_bytes: 0,
            index_flushed_at: Mono(0),
            woken_at: Mono(0),
            gap_ns: u64::MAX,
        }
    }

    pub(crate) fn on_config(&mut self, config: &LogConfig) {
        self.contract = config.contract();
    }

    /// Queues a batch together with its pending acknowledgement.
    #[inline]
    pub(crate) fn push(&mut self, now: Mono, queued: Queued, ack: Ack) {
        if self.acks.is_empty() {
            self.gap_ns = now.since(self.woken_at);
            self.woken_at = now;
        }

        self.queue.reserve_first();
        self.acks.reserve_first();
        self.queue.push_back(queued);
        self.acks.push_back(ack);
    }

    /// Returns a copy of a producer's state in a reused box.
    #[inline]
    pub(crate) fn boxed(&mut self, entry: &ProducerEntry) -> Box<ProducerEntry> {
        let Some(mut spare) = self.spare_entries.pop() else { return Box::new(*entry) };
        *spare = *entry;
        spare
    }

    /// Moves the first `count` queued batches into flight, and appends their bytes to `buffer`.
    pub(crate) fn copy_into_flight(&mut self, count: usize, buffer: &mut Vec<u8>) {
        for Queued { stamped, bytes, undo, .. } in self.queue.range_mut(..count) {
            buffer.extend_from_slice(stamped.as_slice());
            buffer.extend_from_slice(&bytes[stamped.resume_at()..]);
            self.in_flight.push((stamped.header, undo.take()));
        }
        self.queue.drain(..count);
    }

    /// Resets the tip to the written state of the active segment, ignoring queued batches.
    pub(crate) fn reset_tip(&mut self, segments: &SegmentList) {
        let active = segments.active();
        self.tip = Tip {
            base: active.base_offset,
            bytes: active.bytes,
            first_timestamp: active.first_timestamp,
            created_ms: active.touched_ms,
        };
    }

    /// Returns whether no batch is queued or in flight.
    pub(crate) fn is_idle(&self) -> bool {
        self.queue.is_empty() && self.in_flight.is_empty()
    }

    pub(crate) fn queued_count(&self) -> usize {
        self.queue.len()
    }

    /// Returns the base offset of the next segment that a queued batch will start, if any.
    pub(crate) fn next_base(&self) -> Option<Offset> {
        let first = self.queue.iter().find(|queued| queued.rolls)?;
        Some(first.stamped.header.base_offset)
    }

    /// Resets the per-segment counters after a roll.
    pub(crate) const fn on_switched(&mut self) {
        self.writeback_from = 0;
        self.index_flushed_bytes = 0;
    }

    pub(crate) const fn has_next_file(&self) -> bool {
        matches!(self.next, Some(NextSegment { file: LazyFile::Open(_), .. }))
    }

    pub(crate) fn memory_bytes(&self) -> usize {
        self.queue.capacity() * size_of::<Queued>()
            + self.in_flight.capacity() * size_of::<(BatchHeader, ProducerUndo)>()
            + self.acks.capacity() * size_of::<Ack>()
            + self.spare_chunks.capacity() * size_of::<Bytes>()
            + self.spare_entries.len() * size_of::<ProducerEntry>()
    }

    /// Frees the queues after an acknowledgement if batches arrive rarely.
    pub(crate) fn on_acknowledged(&mut self) {
        // The capacity approximates the number of batches that arrive together.
        let is_infrequent = self.gap_ns >= INFREQUENT_NS * self.acks.capacity() as u64;
        if is_infrequent && self.acks.is_empty() {
            self.shrink();
        }
    }

    /// Frees the capacity of the queues that are not in use.
    pub(crate) fn shrink(&mut self) {
        if self.is_idle() {
            self.queue = VecDeque::new();
            self.in_flight = Vec::new();
            self.spare_chunks = Vec::new();
            self.spare_entries = Vec::new();
        }
        if self.acks.is_empty() {
            self.acks = VecDeque::new();
        }
    }
}

/// The segment that will follow the active one.
#[derive(Debug)]
pub(crate) struct NextSegment {
    pub(crate) base: Offset,
    pub(crate) file: LazyFile,
    /// The error, if creating the segment's file failed.
    pub(crate) failed: Option<IoError>,
}
