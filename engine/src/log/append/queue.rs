//! The queue of batches that have been appended but not yet acknowledged.

use std::collections::VecDeque;
use std::ops::Range;

use bytes::{Buf as _, Bytes};
use millrace_io::spare::Spare as _;
use millrace_io::{Mono, recycle};

use crate::Offset;
use crate::batch::{BatchHeader, StampedHeader};
use crate::config::{Durability, LogConfig};
use crate::log::offsets::Offsets;
use crate::producer_state::ProducerEntry;

/// The maximum number of batches per write. Each needs two iovecs, and `IOV_MAX` is 1024.
pub(crate) const GROUP_BATCHES_MAX: usize = 512;
/// A vectored write takes no further batch once it has reached this many bytes.
pub(crate) const GROUP_BYTES_MAX: u64 = 16 << 20;
/// A write is copied into one buffer if its batches are at most this large on average.
const COPIED_BATCH_BYTES_MAX: u64 = 512;

/// A log whose batches arrive further apart than this on average, in nanoseconds, frees its queues
/// between batches. Many thousands of such logs then hold little memory, and busier logs do not
/// allocate.
const INFREQUENT_NS: u64 = 1_000_000_000;

/// The producer's state before a batch, if it had any. It is boxed because it would otherwise make
/// up half the size of every queued batch.
pub(crate) type ProducerUndo = Option<Box<ProducerEntry>>;

/// What an append's acknowledgement waits for under the page-cache contract. The other contracts
/// sync every append.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Commit {
    /// It waits for the write, and for no sync that other appends need.
    Write,
    /// It waits until the batch is below [`crate::Log::committed_offset`].
    Contract,
    /// It waits for a sync, of the segment or of the write-ahead log.
    Sync,
}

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

/// An acknowledgement that is due once the data below `end` satisfies `commit`.
#[derive(Debug)]
pub(crate) struct Ack {
    pub(crate) ticket: u64,
    pub(crate) base_offset: Offset,
    /// The offset after the batch's last record.
    pub(crate) end: Offset,
    pub(crate) log_append_time_ms: i64,
    pub(crate) commit: Commit,
}

/// The state of a log's append path.
#[derive(Debug)]
pub(crate) struct Appender {
    contract: Durability,
    queue: VecDeque<Queued>,
    /// The headers of the batches in the in-flight write. Empty if there is no such write.
    in_flight: Vec<(BatchHeader, ProducerUndo)>,
    /// Pending acknowledgements, in ascending order of `end`.
    acks: VecDeque<Ack>,
    /// The number of leading `acks` that are known to wait for a sync.
    syncing_count: usize,
    /// The vector of write chunks, kept for reuse.
    spare_chunks: Vec<Bytes>,
    /// The boxes of [`ProducerUndo`] states that are no longer needed, kept for reuse.
    #[expect(clippy::vec_box, reason = "the boxes are reused")]
    spare_entries: Vec<Box<ProducerEntry>>,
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
            syncing_count: 0,
            spare_chunks: Vec::new(),
            spare_entries: Vec::new(),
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
        debug_assert_eq!(ack.end, queued.stamped.header.next_offset());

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

    /// Moves the next group of batches from the queue into flight and returns the chunks to write.
    #[inline]
    pub(crate) fn take_write_chunks(&mut self) -> Vec<Bytes> {
        let count_max = match self.contract {
            Durability::EveryBatch => 1,
            Durability::PageCache | Durability::GroupCommit => GROUP_BATCHES_MAX,
        };

        let mut bytes = 0;
        let mut count = 0;
        for (index, queued) in self.queue.iter().enumerate() {
            let is_group_complete = index > 0 && (queued.rolls || bytes >= GROUP_BYTES_MAX);
            if index == count_max || is_group_complete {
                break;
            }
            bytes += queued.bytes.len() as u64;
            count += 1;
        }

        // Most logs write one batch at a time, but a first push would allocate room for four.
        if self.in_flight.capacity() == 0 {
            self.in_flight.reserve_exact(count);
        }
        let mut chunks = std::mem::take(&mut self.spare_chunks);
        let mut arena = recycle::take();
        // Small batches are copied whole, which costs less than two iovecs for each.
        if bytes <= (count as u64 * COPIED_BATCH_BYTES_MAX).min(recycle::SMALL_BYTES_MAX as u64) {
            self.copy_into_flight(count, &mut arena);
            chunks.push(recycle::share(arena));
            return chunks;
        }

        // Otherwise only the stamped headers are copied, and each precedes the rest of its batch.
        for queued in self.queue.iter().take(count) {
            arena.extend_from_slice(queued.stamped.as_slice());
        }
        let mut arena = recycle::share(arena);
        for mut queued in self.queue.drain(..count) {
            let resume_at = queued.stamped.resume_at();
            // A follower's batch already has its header, so it needs one iovec instead of two.
            if queued.bytes.starts_with(queued.stamped.as_slice()) {
                arena.advance(resume_at);
            } else {
                chunks.push(arena.split_to(resume_at));
                queued.bytes.advance(resume_at);
            }
            if !queued.bytes.is_empty() {
                chunks.push(queued.bytes);
            }
            self.in_flight.push((queued.stamped.header, queued.undo));
        }
        chunks
    }

    /// Keeps the vector of a finished write for the next one.
    #[inline]
    pub(crate) fn recycle_chunks(&mut self, mut chunks: Vec<Bytes>) {
        chunks.clear();
        self.spare_chunks = chunks;
    }

    /// Removes the in-flight batches up to `end`, and returns their headers.
    #[inline]
    pub(crate) fn take_written(&mut self, end: Offset) -> impl Iterator<Item = BatchHeader> {
        let count = self.in_flight.partition_point(|(header, _)| header.next_offset() <= end);
        let spare_entries = &mut self.spare_entries;
        self.in_flight.drain(..count).map(move |(header, undo)| {
            if let Some(undo) = undo {
                spare_entries.push(undo);
            }
            header
        })
    }

    /// Returns each unwritten batch with its producer's previous state, oldest first.
    pub(crate) fn unwritten(
        &self,
    ) -> impl DoubleEndedIterator<Item = (&BatchHeader, Option<&ProducerEntry>)> {
        let in_flight = self.in_flight.iter().map(|(header, undo)| (header, undo.as_deref()));
        let queued = self.queue.iter().map(|batch| (&batch.stamped.header, batch.undo.as_deref()));
        in_flight.chain(queued)
    }

    /// Removes the unwritten batches, and returns them like [`Self::unwritten`].
    pub(crate) fn take_unwritten(
        &mut self,
    ) -> impl DoubleEndedIterator<Item = (BatchHeader, ProducerUndo)> {
        let in_flight = std::mem::take(&mut self.in_flight).into_iter();
        let queued = std::mem::take(&mut self.queue).into_iter();
        in_flight.chain(queued.map(|batch| (batch.stamped.header, batch.undo)))
    }

    /// Adds another acknowledgement for a batch that already has its offsets.
    pub(crate) fn insert_ack(&mut self, ack: Ack) {
        let index = self.acks.partition_point(|other| other.end <= ack.end);
        self.acks.insert(index, ack);
        self.syncing_count = self.syncing_count.min(index);
    }

    /// Takes the oldest acknowledgement if its batch is committed.
    #[inline]
    pub(crate) fn pop_committed(&mut self, committed: Offset) -> Option<Ack> {
        if self.acks.front()?.end > committed {
            return None;
        }
        self.syncing_count = self.syncing_count.saturating_sub(1);
        self.acks.pop_front()
    }

    /// Takes the oldest acknowledgement that needs no sync, if its batch is written.
    pub(crate) fn pop_written(&mut self, written: Offset) -> Option<Ack> {
        while let Some(ack) = self.acks.get(self.syncing_count).filter(|ack| ack.end <= written) {
            if ack.commit == Commit::Write {
                return self.acks.remove(self.syncing_count);
            }
            self.syncing_count += 1;
        }
        None
    }

    /// Takes the acknowledgements of the batches after `kept_end`, or all if that is `None`.
    pub(crate) fn take_acks_after(
        &mut self,
        kept_end: Option<Offset>,
    ) -> impl Iterator<Item = Ack> {
        let kept = kept_end.map_or(0, |end| self.acks.partition_point(|ack| ack.end <= end));
        self.syncing_count = self.syncing_count.min(kept);
        self.acks.drain(kept..)
    }

    /// Returns whether the next write starts a new segment, or `None` if nothing is queued.
    #[inline]
    pub(crate) fn next_write_rolls(&self) -> Option<bool> {
        self.queue.front().map(|queued| queued.rolls)
    }

    /// Returns the offset range of the segment to which the next write goes.
    pub(crate) fn next_segment_range(&self, active_base: Offset) -> Range<Offset> {
        let starts_segment = |queued: &&Queued| queued.rolls;
        let base_of = |queued: &Queued| queued.stamped.header.base_offset;
        let base = self.queue.front().filter(starts_segment).map(base_of);
        let end = self.queue.iter().skip(1).find(starts_segment).map(base_of);
        base.unwrap_or(active_base)..end.unwrap_or(Offset(i64::MAX))
    }

    pub(crate) const fn contract(&self) -> Durability {
        self.contract
    }

    pub(crate) const fn has_in_flight(&self) -> bool {
        !self.in_flight.is_empty()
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

    /// Checks that the unwritten batches ascend from the written end to the log end.
    pub(crate) fn check_invariants(&self, offsets: &Offsets) {
        let ends = self.acks.iter().map(|ack| ack.end);
        assert!(
            ends.clone().is_sorted(),
            "acknowledgements ascend: {:?}",
            ends.collect::<Vec<_>>()
        );

        let mut end = offsets.written();
        for (header, _) in self.unwritten() {
            // The leader's log may have gaps, and an empty log's first batch may span its start.
            let is_first = end == offsets.log_start() && header.next_offset() > end;
            assert!(header.base_offset >= end || is_first, "what waits follows what is written");
            end = header.next_offset();
        }
        assert_eq!(end, offsets.log_end(), "the end is the end of what waits");
    }
}
