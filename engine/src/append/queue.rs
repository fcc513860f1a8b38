//! What is appended and not yet acknowledged.

use std::collections::VecDeque;

use bytes::Bytes;
use millrace_io::{IoError, Mono};

use crate::Offset;
use crate::batch::{BatchHeader, StampedHeader};
use crate::config::{Durability, LogConfig};
use crate::producer_state::ProducerEntry;
use crate::segment::{LazyFile, Segment};

/// A log whose batches come further apart, on average, keeps no room for them meanwhile, ns. Most of many
/// thousand logs are such: what one gives back the next takes, and finds it in the processor's cache.
const SELDOM_NS: u64 = 2_000_000;

/// What was known of a batch's producer before it, if anything. Boxed: it would be half of what a waiting batch takes,
/// also where there is none.
pub(crate) type Before = Option<Box<ProducerEntry>>;

/// What became of an append.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AppendOutcome {
    /// It has its offsets; `Appended` or `AppendFailed` follows with the ticket.
    Queued {
        /// Offset of its first record.
        base_offset: Offset,
        /// Offset of its last record.
        last_offset: Offset,
    },
    /// The producer sent it before and it is committed: no event follows.
    Duplicate {
        /// Offset of its first record, then.
        base_offset: Offset,
        /// The time stamped then, ms; -1 with CreateTime.
        log_append_time_ms: i64,
    },
}

/// A batch with its offsets that no write has taken.
#[derive(Debug)]
pub(crate) struct Queued {
    pub(crate) stamped: StampedHeader,
    pub(crate) bytes: Bytes,
    /// The batch starts a new segment.
    pub(crate) rolls: bool,
    /// What was known of its producer before it, to go back to if the write fails.
    pub(crate) before: Before,
}

/// Somebody to be told once `end` is committed.
#[derive(Debug)]
pub(crate) struct Ack {
    pub(crate) ticket: u64,
    pub(crate) base_offset: Offset,
    /// Offset behind the batch.
    pub(crate) end: Offset,
    pub(crate) log_append_time_ms: i64,
}

/// The active segment as it will be once all that is queued is written.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Tip {
    pub(crate) base: Offset,
    pub(crate) bytes: u64,
    pub(crate) first_timestamp: Option<i64>,
    pub(crate) made_ms: i64,
}

/// Whether the disk takes bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Storage {
    Healthy,
    /// The file is being cut back to the written end and the next segment's file removed.
    Cutting {
        retry_at: Mono,
    },
    /// Waiting to probe.
    Full {
        retry_at: Mono,
    },
    /// Asking for blocks.
    Probing {
        retry_at: Mono,
    },
}

/// The appending half of a log.
#[derive(Debug)]
pub(crate) struct Appender {
    pub(crate) contract: Durability,
    pub(crate) queue: VecDeque<Queued>,
    /// Headers of the batches in the write that is under way; empty if none is.
    pub(crate) in_flight: Vec<(BatchHeader, Before)>,
    /// Ascending by `end`.
    pub(crate) acks: VecDeque<Ack>,
    pub(crate) tip: Tip,
    pub(crate) next: Option<NextSegment>,
    pub(crate) storage: Storage,
    /// The folder is not there, or not this log's yet.
    pub(crate) is_directory_missing: bool,
    /// Since when it has been there without a word of whose it is.
    pub(crate) directory_unclaimed_since: Option<Mono>,
    /// Time stamped last; LogAppendTime never goes back, whatever the clock does.
    pub(crate) last_append_ms: i64,
    /// Reused vector of the write's pieces.
    pub(crate) pieces: Vec<Bytes>,
    /// Where early writeback has got to in the active segment, bytes.
    pub(crate) writeback_from: u64,
    /// Its length, bytes, and the time when a write last had its indexes flushed.
    pub(crate) index_flushed: (u64, Mono),
    /// When a batch last came that found no other.
    woken_at: Mono,
    /// How long after the one before that was, ns.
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
            last_append_ms: -1,
            pieces: Vec::new(),
            writeback_from: 0,
            index_flushed: (0, Mono(0)),
            woken_at: Mono(0),
            gap_ns: u64::MAX,
        }
    }

    pub(crate) fn on_config(&mut self, config: &LogConfig) {
        self.contract = config.contract();
    }

    /// Puts a batch on the queue, and who is to be told of it.
    pub(crate) fn push(&mut self, now: Mono, queued: Queued, ack: Ack) {
        if self.acks.is_empty() {
            self.gap_ns = now.since(std::mem::replace(&mut self.woken_at, now));
        }
        if self.queue.capacity() == 0 {
            // Of many partitions most get one batch at a time, and room for four is 1 KB a partition.
            self.queue.reserve_exact(1);
            self.acks.reserve_exact(1);
        }
        self.queue.push_back(queued);
        self.acks.push_back(ack);
    }

    /// Forgets what was queued: the tip is what is written.
    pub(crate) fn reset_tip(&mut self, segments: &[Segment]) {
        let active = segments.last().expect("a running log has an active segment");
        self.tip = Tip {
            base: active.base_offset,
            bytes: active.bytes,
            first_timestamp: active.first_timestamp,
            made_ms: active.touched_ms,
        };
    }

    /// Nothing is queued and nothing in flight.
    pub(crate) fn is_idle(&self) -> bool {
        self.queue.is_empty() && self.in_flight.is_empty()
    }

    pub(crate) fn queued_count(&self) -> usize {
        self.queue.len()
    }

    /// The base offset of the segment that a queued batch will start, if one will.
    pub(crate) fn next_base(&self) -> Option<Offset> {
        let first = self.queue.iter().find(|queued| queued.rolls)?;
        Some(first.stamped.header.base_offset)
    }

    /// The next segment is the active one now.
    pub(crate) const fn on_switched(&mut self) {
        self.writeback_from = 0;
        self.index_flushed.0 = 0;
    }

    pub(crate) const fn has_next_file(&self) -> bool {
        matches!(self.next, Some(NextSegment { file: LazyFile::Open(_), .. }))
    }

    pub(crate) fn memory_bytes(&self) -> usize {
        self.queue.capacity() * size_of::<Queued>()
            + self.in_flight.capacity() * size_of::<(BatchHeader, Before)>()
            + self.acks.capacity() * size_of::<Ack>()
            + self.pieces.capacity() * size_of::<Bytes>()
    }

    /// Batches were acknowledged.
    pub(crate) fn on_acknowledged(&mut self) {
        let is_seldom = self.gap_ns >= SELDOM_NS * self.acks.capacity() as u64;
        if is_seldom && self.acks.is_empty() {
            self.shrink();
        }
    }

    /// Gives back what only a busy partition needs.
    pub(crate) fn shrink(&mut self) {
        if self.is_idle() {
            self.queue = VecDeque::new();
            self.in_flight = Vec::new();
            self.pieces = Vec::new();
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
    /// It could not be made.
    pub(crate) failed: Option<IoError>,
}
