//! The append path: batches get offsets immediately, are queued, and are written with one vectored
//! write.
//!
//! ```text
//!  append ─▶ queue ─▶ one Write in flight ─▶ written ─▶ (sync pass) ─▶ durable
//!     │       │ the next group gathers          │                        │
//!     └ ack ──┴─────────────────────────────────┴─── acked when committed ┘
//! ```
//!
//! - Each partition has at most one write in flight. The file therefore always holds a prefix of
//!   the assigned offsets, and no batch after a failed write can be acknowledged.
//! - Request frames are never modified. Each batch is written as a stamped header from a small
//!   per-write arena, followed by the rest of the frame's slice. Small batches are copied into the
//!   arena whole, which costs less than two iovecs.
//! - If the disk is full or too many files are open, all unwritten batches fail, the log end offset
//!   returns to the written end, the file is truncated there, and a probe detects when space is
//!   available again. Any other error is fatal.
//! - A failed fsync is fatal and is never retried, because the kernel may have dropped the pages.

pub(crate) mod queue;
pub(crate) mod space;

use bytes::{Buf as _, Bytes};
use millrace_io::{FileRef, Now, Op, Token, recycle};

use crate::Offset;
use crate::append::queue::{Ack, AppendOutcome, Queued, Storage, Tip};
use crate::batch::BatchHeader;
use crate::config::Durability;
use crate::event::{AppendError, LogEvent};
use crate::in_flight::{Outcome, Pending};
use crate::log::{Log, Phase};
use crate::producer_state::{Admission, BatchMetadata, ProducerError};
use crate::sync::pass::HeldState;
use crate::validate::ValidatedBatch;

/// The maximum number of queued batches. Further appends are rejected. The broker slows producers
/// down by the bytes in flight, which must take effect first even if batches are tiny.
pub const QUEUE_BATCHES_MAX: usize = 1 << 20;
/// The maximum number of batches per write. Each needs two iovecs, and `IOV_MAX` is 1024.
pub const GROUP_BATCHES_MAX: usize = 512;
/// A vectored write takes no further batch once it has reached this many bytes.
pub const GROUP_BYTES_MAX: u64 = 16 << 20;
/// A write is copied into one buffer if its batches are at most this large on average.
const COPIED_BATCH_BYTES_MAX: u64 = 512;

impl Log {
    /// Records that a batch was rejected before it reached the log. If it was its producer's first
    /// batch, a later one will not be accepted as the first.
    pub fn record_rejected(&mut self, header: &crate::BatchHeader) {
        self.producers.record_rejected(header);
    }

    /// Assigns offsets to a batch and queues it. [`Self::end_turn`] starts the write.
    ///
    /// - `batch` has been validated, including its CRC.
    /// - `ticket` identifies the append in the event that follows [`AppendOutcome::Queued`].
    pub fn append(
        &mut self,
        now: Now,
        batch: &ValidatedBatch,
        ticket: u64,
    ) -> Result<AppendOutcome, AppendError> {
        let mut admitted = self.admit(batch);
        // Only the leader checks the size, because `segment.bytes` may be lowered before a replica
        // gets the batch.
        if admitted.is_ok() && batch.bytes.len() as u64 > u64::from(self.spec.config.segment_bytes)
        {
            admitted = Err(AppendError::TooLarge);
        }
        if let Err(error) = admitted {
            self.producers.record_rejected(&batch.header);
            return Err(error);
        }
        self.last_activity = now.mono;
        self.is_touched = true;

        match self.check_producer(batch) {
            Ok(Admission::Append) => {}
            Ok(Admission::Duplicate(original)) => {
                return Ok(self.respond_to_duplicate(original, ticket));
            }
            Err(error) => {
                // This error ends when other producers expire, and the retry must then come first.
                if matches!(error, ProducerError::TooManyProducers { .. }) {
                    self.producers.record_rejected(&batch.header);
                }
                return Err(AppendError::Producer(error));
            }
        }

        let base_offset = self.offsets.log_end();
        let stamped = batch.stamp(base_offset, self.spec.leader_epoch, now.wall);
        let log_append_time_ms = batch.log_append_time(now.wall).0;
        let header = stamped.header;
        let rolls = self.must_roll(now, &header);
        self.advance_tip(now, &header, rolls);
        self.offsets.assign_until(header.next_offset());

        let undo = self.producers.entry(header.producer_id).map(|entry| self.appender.boxed(entry));
        self.record_producer(&header, Some(&batch.bytes));
        self.record_epoch(self.spec.leader_epoch, base_offset);

        let bytes = batch.bytes.clone();
        let ack = Ack { ticket, base_offset, end: self.offsets.log_end(), log_append_time_ms };
        self.appender.push(now.mono, Queued { stamped, bytes, rolls, undo }, ack);
        Ok(AppendOutcome::Queued { base_offset, last_offset: header.last_offset() })
    }

    /// Returns whether an operation in flight appends new batches to this log's segment.
    pub fn is_append(&self, token: Token) -> bool {
        matches!(self.in_flight_ops.get(token), Some(Pending::Written))
    }

    /// Handles a retry of a batch that is already written or queued.
    fn respond_to_duplicate(&mut self, original: BatchMetadata, ticket: u64) -> AppendOutcome {
        let base_offset = original.base_offset();
        let end = original.last_offset.next();
        // Kafka returns a duplicate's stored timestamp regardless of the timestamp type.
        let log_append_time_ms = original.timestamp;
        if end <= self.committed_offset() {
            return AppendOutcome::Duplicate { base_offset, log_append_time_ms };
        }

        // The original is not committed yet, so the retry is acknowledged together with it.
        let index = self.appender.acks.partition_point(|ack| ack.end <= end);
        self.appender.acks.insert(index, Ack { ticket, base_offset, end, log_append_time_ms });
        AppendOutcome::Queued { base_offset, last_offset: original.last_offset }
    }

    /// Checks whether the log can accept the batch in its current state.
    #[inline]
    pub(crate) fn admit(&self, batch: &ValidatedBatch) -> Result<(), AppendError> {
        match self.phase {
            Phase::Running => {}
            Phase::Opening(_) => return Err(AppendError::NotReady),
            Phase::Failed => return Err(AppendError::Failed),
            Phase::Closing | Phase::Closed | Phase::Deleting | Phase::Deleted => {
                return Err(AppendError::Closed);
            }
        }
        if self.appender.storage != Storage::Healthy {
            return Err(AppendError::NoSpace);
        }

        assert_eq!(batch.header.bytes_total(), batch.bytes.len(), "one batch, exactly");
        assert!(batch.header.last_offset_delta >= 0, "offsets grow within a batch");
        if self.appender.queue.len() >= QUEUE_BATCHES_MAX {
            return Err(AppendError::QueueFull);
        }
        Ok(())
    }

    /// Adds a queued batch to the projected state of the active segment, or of a new one if
    /// `rolls` is true.
    #[inline]
    pub(crate) fn advance_tip(&mut self, now: Now, header: &BatchHeader, rolls: bool) {
        let tip = &mut self.appender.tip;
        if rolls {
            *tip = Tip {
                base: header.base_offset,
                bytes: 0,
                first_timestamp: None,
                created_ms: now.wall.0,
            };
        }

        tip.first_timestamp.get_or_insert(header.max_timestamp);
        tip.bytes += header.bytes_total() as u64;
    }

    /// Submits the next write of queued batches, or starts the step that it has to wait for.
    pub(crate) fn maybe_write<M>(&mut self, now: Now, ops: &mut Vec<Op<M>>) {
        let waits_for_sync =
            self.appender.contract == Durability::EveryBatch && self.offsets.has_unsynced();
        // Held batches are in memory and in the write-ahead log, but not in the segment yet. More
        // may join them while that log syncs (`wal/held.rs`).
        let is_flushing_held = self.cover.held.flushing.is_some();
        let is_awaiting_wal = self.cover.held.state == HeldState::AwaitingWal;
        let is_writing = !self.appender.in_flight.is_empty() && !is_awaiting_wal;
        if is_writing || is_flushing_held || waits_for_sync {
            return;
        }

        let Some(front) = self.appender.queue.front() else {
            return;
        };

        if self.may_hold(now) {
            return self.hold(now, ops);
        }
        if is_awaiting_wal {
            return;
        }

        assert!(self.cover.held.is_empty(), "what is held goes into the file first");
        let rolls = front.rolls;
        // An aborted transaction must be in its index file before its marker is written.
        if !self.aborted.is_stored() && !self.store_next_aborted(ops) {
            return;
        }
        if rolls && !self.maybe_switch_segment(now, ops) {
            return;
        }

        if self.appender.is_directory_missing {
            self.create_directory(ops);
            return;
        }
        let active = self.segments.active_index();
        let Some(file) = self.segments[active].file.get().cloned() else {
            self.open_segment(active, ops);
            return;
        };
        // The truncation that frees preallocated blocks could also remove this write.
        if self.segments[active].is_trimming {
            return;
        }

        let position = self.segments[active].bytes;
        let chunks = self.take_write_chunks();
        let token = self.in_flight_ops.register(Pending::Written);
        ops.push(Op::Write { token, file, position, chunks });
    }

    /// Stores the aborted transactions whose markers the next write may contain. Returns whether
    /// the transaction index already has them.
    fn store_next_aborted<M>(&mut self, ops: &mut Vec<Op<M>>) -> bool {
        let starts_segment = |queued: &&Queued| queued.rolls;
        let base_of = |queued: &Queued| queued.stamped.header.base_offset;
        let base = self.appender.queue.front().filter(starts_segment).map(base_of);
        let end = self.appender.queue.iter().skip(1).find(starts_segment).map(base_of);
        let range =
            base.unwrap_or(self.segments.active().base_offset)..end.unwrap_or(Offset(i64::MAX));
        // Without a directory nothing can be stored, so the caller may continue and create it.
        self.appender.is_directory_missing || self.store_aborted(range, ops)
    }

    /// Moves the next group of batches from the queue into flight and returns the chunks to write.
    fn take_write_chunks(&mut self) -> Vec<Bytes> {
        let appender = &mut self.appender;
        let count_max = match appender.contract {
            Durability::EveryBatch => 1,
            Durability::PageCache | Durability::GroupCommit => GROUP_BATCHES_MAX,
        };

        let mut bytes = 0;
        let mut count = 0;
        for (index, queued) in appender.queue.iter().enumerate() {
            let is_group_complete = index > 0 && (queued.rolls || bytes >= GROUP_BYTES_MAX);
            if index == count_max || is_group_complete {
                break;
            }
            bytes += queued.bytes.len() as u64;
            count += 1;
        }

        // Most logs write one batch at a time, but a first push would allocate room for four.
        if appender.in_flight.capacity() == 0 {
            appender.in_flight.reserve_exact(count);
        }
        let mut chunks = std::mem::take(&mut appender.spare_chunks);
        let mut arena = recycle::take();
        if bytes <= (count as u64 * COPIED_BATCH_BYTES_MAX).min(recycle::SMALL_BYTES_MAX as u64) {
            appender.copy_into_flight(count, &mut arena);
            chunks.push(recycle::share(arena));
            return chunks;
        }

        for queued in appender.queue.iter().take(count) {
            arena.extend_from_slice(queued.stamped.as_slice());
        }
        let mut arena = recycle::share(arena);
        for mut queued in appender.queue.drain(..count) {
            let resume_at = queued.stamped.resume_at();
            chunks.push(arena.split_to(resume_at));
            if queued.bytes.len() > resume_at {
                queued.bytes.advance(resume_at);
                chunks.push(queued.bytes);
            }
            appender.in_flight.push((queued.stamped.header, queued.undo));
        }
        chunks
    }

    /// Returns the file and the position of an operation in flight, if it appends queued batches.
    pub fn append_target(&self, token: Token) -> Option<(&FileRef, u64)> {
        if !self.is_append(token) {
            return None;
        }
        let active = self.segments.last()?;
        Some((active.file.get()?, active.bytes))
    }

    /// Handles a finished segment write, and passes it to the write-ahead log or to the next sync.
    pub(crate) fn on_written<M>(&mut self, now: Now, outcome: Outcome, ops: &mut Vec<Op<M>>) {
        let Outcome::Wrote(mut chunks, result) = outcome else {
            self.fail("a write completed with the wrong kind of completion".to_owned());
            return;
        };
        if let Err(error) = result {
            self.on_storage_error(now, error, "write", ops);
            return;
        }

        let position = self.segments.active().bytes;
        self.mark_written(now, self.offsets.log_end());
        self.cover_write(now, position, &mut chunks);
        chunks.clear();
        self.appender.spare_chunks = chunks;

        self.after_write(now, ops);
        self.record_write(now);
    }

    /// Marks the in-flight batches up to `end` as written. Returns their length in bytes.
    pub(crate) fn mark_written(&mut self, now: Now, end: Offset) -> usize {
        let interval = self.spec.config.index_interval_bytes;
        let in_flight = &mut self.appender.in_flight;
        let count = in_flight.partition_point(|(header, _)| header.next_offset() <= end);
        let active = self.segments.active_mut();

        let mut bytes = 0;
        for (header, undo) in in_flight.drain(..count) {
            if let Some(undo) = undo {
                self.appender.spare_entries.push(undo);
            }
            // The recent batches would attribute the offsets of a gap to the batch before it.
            if header.base_offset > self.offsets.written() {
                self.reader.forget_recent();
            }

            self.reader.remember(active, &header);
            active.add_batch(header, interval);
            active.touched_ms = now.wall.0;
            self.offsets.advance_written(header.next_offset());
            bytes += header.bytes_total();
        }
        bytes
    }

    /// Acknowledges every batch that is now committed.
    pub(crate) fn acknowledge_committed(&mut self, previously_committed: Offset) {
        let committed = self.committed_offset();
        while let Some(ack) = self.appender.acks.front() {
            if ack.end > committed {
                break;
            }
            self.events.push(LogEvent::Appended {
                ticket: ack.ticket,
                base_offset: ack.base_offset,
                log_append_time_ms: ack.log_append_time_ms,
                log_start_offset: self.offsets.log_start(),
            });
            self.appender.acks.pop_front();
        }

        if committed > previously_committed {
            self.events.push(LogEvent::CommittedAdvanced);
            self.appender.on_acknowledged();
        }
    }

    /// Checks the append invariants for [`Self::verify`].
    pub(crate) fn verify_appends(&self) {
        let ends = self.appender.acks.iter().map(|ack| ack.end);
        assert!(
            ends.clone().is_sorted(),
            "acknowledgements ascend: {:?}",
            ends.collect::<Vec<_>>()
        );

        let mut end = self.offsets.written();
        let headers = self.appender.in_flight.iter().map(|(header, _)| header);
        let queued = self.appender.queue.iter().map(|queued| &queued.stamped.header);
        for header in headers.chain(queued) {
            // The leader's log may have gaps, and an empty log's first batch may span its start.
            let is_first = end == self.offsets.log_start() && header.next_offset() > end;
            assert!(header.base_offset >= end || is_first, "what waits follows what is written");
            end = header.next_offset();
        }
        assert_eq!(end, self.offsets.log_end(), "the end is the end of what waits");
    }
}
