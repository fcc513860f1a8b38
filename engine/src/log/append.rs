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

pub(crate) mod held;
pub(crate) mod pacing;
pub(crate) mod queue;
pub(crate) mod space;
pub(crate) mod storage;

use millrace_io::{FileRef, Now, Op, Token};

use crate::Offset;
use crate::config::Durability;
use crate::event::{AppendError, LogEvent};
use crate::in_flight::{Outcome, Pending};
use crate::log::append::queue::{Ack, AppendOutcome, Commit, Queued};
use crate::log::append::storage::{Source, Storage};
use crate::log::{Log, Phase};
use crate::producer_state::{Admission, BatchMetadata, ProducerError};
use crate::validate::ValidatedBatch;

/// The maximum number of queued batches. Further appends are rejected. The broker slows producers
/// down by the bytes in flight, which must take effect first even if batches are tiny.
pub(crate) const QUEUE_BATCHES_MAX: usize = 1 << 20;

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
        self.append_with(now, batch, ticket, Commit::Contract)
    }

    /// Like [`Self::append`], but `commit` decides what the acknowledgement waits for.
    pub fn append_with(
        &mut self,
        now: Now,
        batch: &ValidatedBatch,
        ticket: u64,
        commit: Commit,
    ) -> Result<AppendOutcome, AppendError> {
        let mut admitted = self.admit(batch, Source::Producer);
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
        self.activity.record_append(now.mono);

        match self.check_producer(batch) {
            Ok(Admission::Append) => {}
            Ok(Admission::Duplicate(original)) => {
                return Ok(self.respond_to_duplicate(original, ticket, commit));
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
        let rolls = self.place_batch(now, &header);
        self.offsets.assign_until(header.next_offset());

        let undo = self.producers.entry(header.producer_id).map(|entry| self.appender.boxed(entry));
        self.record_producer(&header, Some(&batch.bytes));
        self.epochs.record(self.spec.leader_epoch, base_offset);

        let bytes = batch.bytes.clone();
        let end = self.offsets.log_end();
        self.record_commit(base_offset..end, commit);
        let ack = Ack { ticket, base_offset, end, log_append_time_ms, commit };
        self.appender.push(now.mono, Queued { stamped, bytes, rolls, undo }, ack);
        Ok(AppendOutcome::Queued { base_offset, last_offset: header.last_offset() })
    }

    /// Counts the space of a batch that is being queued, and returns whether it starts a segment.
    #[inline]
    pub(super) fn place_batch(&mut self, now: Now, header: &crate::BatchHeader) -> bool {
        let bytes = header.bytes_total() as u64;
        self.disk.charge(bytes);

        let queued_count = self.appender.queued_count();
        let rolls =
            self.tip.must_roll(now, header, &self.spec, self.segments.active(), queued_count)
                || self.must_roll_for_disk(bytes);
        self.tip.advance(now, header, rolls);
        rolls
    }

    /// Returns whether an operation in flight appends new batches to this log's segment.
    pub fn is_append(&self, token: Token) -> bool {
        matches!(self.in_flight_ops.get(token), Some(Pending::Written))
    }

    /// Handles a retry of a batch that is already written or queued.
    fn respond_to_duplicate(
        &mut self,
        original: BatchMetadata,
        ticket: u64,
        commit: Commit,
    ) -> AppendOutcome {
        let base_offset = original.base_offset();
        let end = original.last_offset.next();
        // Kafka returns a duplicate's stored timestamp regardless of the timestamp type.
        let log_append_time_ms = original.timestamp;
        // The original may have needed no sync, because another replica was in sync then.
        self.record_commit(base_offset..end, commit);
        let is_written = commit == Commit::Write && end <= self.write_acknowledged_offset();
        if is_written || end <= self.committed_offset() {
            return AppendOutcome::Duplicate { base_offset, log_append_time_ms };
        }

        // The original is not committed yet, so the retry is acknowledged together with it.
        self.appender.insert_ack(Ack { ticket, base_offset, end, log_append_time_ms, commit });
        AppendOutcome::Queued { base_offset, last_offset: original.last_offset }
    }

    /// Checks whether the log can accept the batch in its current state.
    #[inline]
    pub(super) fn admit(&self, batch: &ValidatedBatch, source: Source) -> Result<(), AppendError> {
        match self.phase {
            Phase::Running => {}
            Phase::Opening(_) => return Err(AppendError::NotReady),
            Phase::Failed => return Err(AppendError::Failed),
            Phase::Closing { .. } | Phase::Closed | Phase::Deleting | Phase::Deleted => {
                return Err(AppendError::Closed);
            }
        }
        if self.storage != Storage::Healthy {
            return Err(AppendError::NoSpace);
        }
        if !self.disk.admits(batch.bytes.len() as u64)
            && !self.is_exempt_from_budget(&batch.header, source)
        {
            return Err(AppendError::NoSpace);
        }

        assert_eq!(batch.header.bytes_total(), batch.bytes.len(), "one batch, exactly");
        assert!(batch.header.last_offset_delta >= 0, "offsets grow within a batch");
        if self.appender.queued_count() >= QUEUE_BATCHES_MAX {
            return Err(AppendError::QueueFull);
        }
        Ok(())
    }

    /// Submits the next write of queued batches, or starts the step that it has to wait for.
    pub(super) fn maybe_write<M>(&mut self, now: Now, ops: &mut Vec<Op<M>>) {
        let waits_for_sync =
            self.appender.contract() == Durability::EveryBatch && self.offsets.has_unsynced();
        // Held batches are in memory and in the write-ahead log, but not in the segment yet. More
        // may join them while that log syncs (`log/holding.rs`).
        let is_flushing_held = self.held.is_flushing();
        let is_awaiting_wal = self.held.is_awaiting_wal();
        let is_writing = self.appender.has_in_flight() && !is_awaiting_wal;
        if is_writing || is_flushing_held || waits_for_sync {
            return;
        }

        let Some(rolls) = self.appender.next_write_rolls() else {
            return;
        };

        if self.may_hold(now) {
            return self.hold(now, ops);
        }
        // A segment write must not overtake the held batches.
        if is_awaiting_wal {
            return;
        }

        assert!(self.held.is_empty(), "what is held goes into the file first");
        // An aborted transaction must be in its index file before its marker is written.
        if !self.aborted.is_stored() && !self.store_next_aborted(ops) {
            return;
        }
        if rolls && !self.maybe_switch_segment(now, ops) {
            return;
        }

        if self.directory.is_missing() {
            self.create_directory(ops);
            return;
        }
        let active = self.segments.active_index();
        let Some(file) = self.segments[active].file.get().cloned() else {
            self.open_segment(active, ops);
            return;
        };
        // The truncation that frees preallocated blocks could also remove this write.
        if self.segments[active].reservation.is_trimming() {
            return;
        }

        let position = self.segments[active].bytes;
        let chunks = self.appender.take_write_chunks();
        let token = self.in_flight_ops.register(Pending::Written);
        ops.push(Op::Write { token, file, position, chunks });
    }

    /// Stores the aborted transactions whose markers the next write may contain. Returns whether
    /// the transaction index already has them.
    fn store_next_aborted<M>(&mut self, ops: &mut Vec<Op<M>>) -> bool {
        let range = self.appender.next_segment_range(self.segments.active().base_offset);
        // Without a directory nothing can be stored, so the caller may continue and create it.
        self.directory.is_missing() || self.store_aborted(range, ops)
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
    pub(super) fn on_written<M>(&mut self, now: Now, outcome: Outcome, ops: &mut Vec<Op<M>>) {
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
        self.appender.recycle_chunks(chunks);

        self.after_write(now, ops);
        self.record_write(now);
    }

    /// Marks the in-flight batches up to `end` as written. Returns their length in bytes.
    pub(super) fn mark_written(&mut self, now: Now, end: Offset) -> usize {
        let interval = self.spec.config.index_interval_bytes;
        let active = self.segments.active_mut();

        let mut bytes = 0;
        for header in self.appender.take_written(end) {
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
        self.disk.settle(bytes as u64);
        bytes
    }

    /// Returns the end of the batches that satisfy [`Commit::Write`].
    fn write_acknowledged_offset(&self) -> Offset {
        if self.appender.contract() == Durability::PageCache {
            self.offsets.written()
        } else {
            self.committed_offset()
        }
    }

    #[inline]
    fn acknowledge(&mut self, ack: Ack) {
        self.events.push(LogEvent::Appended {
            ticket: ack.ticket,
            base_offset: ack.base_offset,
            log_append_time_ms: ack.log_append_time_ms,
            log_start_offset: self.offsets.log_start(),
        });
    }

    /// Acknowledges every batch that is now committed, or is written and needs no more.
    pub(super) fn acknowledge_committed(&mut self, previously_committed: Offset) {
        let committed = self.committed_offset();
        while let Some(ack) = self.appender.pop_committed(committed) {
            self.acknowledge(ack);
        }
        if committed < self.offsets.written() {
            let written = self.write_acknowledged_offset();
            while let Some(ack) = self.appender.pop_written(written) {
                self.acknowledge(ack);
            }
        }

        if committed > previously_committed {
            self.events.push(LogEvent::CommittedAdvanced);
            self.appender.on_acknowledged();
        }
    }
}
