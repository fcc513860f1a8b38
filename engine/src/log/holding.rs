//! Holds a busy log's newest batches in memory while the write-ahead log (WAL) keeps them durable,
//! so that many small appends become one segment write.
//!
//! ```text
//! queue ─▶ AwaitingWal ── Safe ──▶ held ── size or time limit, or file needed ──▶ segment write
//!            └───── Refused ──▶ immediate segment write and sync
//! ```
//!
//! - A batch is in flight until the WAL has synced it. All data that counts as written therefore
//!   survives a crash, and a checkpoint may include it. More batches may join meanwhile, and if one
//!   is rejected, all in-flight batches are.
//! - A batch is held only if its blocks are preallocated, so a full disk is detected before the
//!   acknowledgement.
//! - Reads are never served from held batches. A reader waits for the segment write but not for a
//!   sync, and a log that is being read holds nothing.
//! - Only `group-commit` holds batches. Under `auto`, an append that needs no sync would have to wait
//!   for theirs, and other programs would not find all records in the segments after a crash.

use millrace_io::{Now, Op};

use crate::config::Durability;
use crate::event::LogEvent;
use crate::in_flight::{Outcome, Pending};
use crate::log::Log;
use crate::log::append::held::Flushed;
use crate::log::append::storage::Storage;
use crate::log::roll::tip::jitter;
use crate::wal::format::SegmentPosition;

/// The size in bytes of the largest write that is held. A larger one gains nothing from merging.
const WRITE_BYTES_MAX: u64 = 128 << 10;

/// Whole batches that the active segment's file may not have yet.
#[derive(Clone, Copy, Debug)]
pub struct HeldBatches<'a> {
    /// The batches that count as written, which form the end of the segment.
    pub written: &'a [u8],
    /// The following batches, which the write-ahead log has not synced yet.
    pub in_flight: &'a [u8],
}

impl Log {
    /// Returns the batches that are held in memory, if any.
    pub fn held(&self) -> Option<HeldBatches<'_>> {
        let (written, in_flight) = self.held.split();
        (!self.held.is_empty()).then_some(HeldBatches { written, in_flight })
    }

    /// Returns the batches of a [`LogEvent::Held`] event that has had no response yet.
    pub fn held_at(&self, target: SegmentPosition, length: usize) -> &[u8] {
        let (_, in_flight) = self.held.split();
        let after_written = usize::try_from(target.position - self.segments.active().bytes)
            .expect("it is in memory");
        &in_flight[after_written..][..length]
    }

    /// Returns whether enough is held for a segment write. The caller starts it with
    /// [`Self::flush_held_soon`].
    pub fn is_held_flush_due(&self) -> bool {
        self.held.is_worth_flushing()
    }

    /// Makes the next turn write the held batches. Call it when no request is waiting for the
    /// shard.
    pub fn flush_held_soon(&mut self, now: Now) {
        if self.held.flush_deadline().is_some() {
            self.held.expire(now.mono);
        }
    }

    /// Returns whether the log would hold its queued batches if their blocks were preallocated.
    pub(super) fn wants_to_hold(&self, now: Now) -> bool {
        self.cover.keeps_reservations() && self.can_hold() && self.held.is_worth_holding(now.mono)
    }

    /// Returns whether the log's contract allows holding.
    fn can_hold(&self) -> bool {
        self.appender.contract() == Durability::GroupCommit && self.cover.is_offered()
    }

    /// Returns whether the queued batches can go to the write-ahead log without a segment write.
    pub(super) fn may_hold(&self, now: Now) -> bool {
        let active = self.segments.active();
        let is_eligible = self.wants_to_hold(now)
            && self.may_use_wal()
            && self.storage == Storage::Healthy
            && self.aborted.is_stored()
            && !self.reader.is_busy()
            && active.file.get().is_some()
            && active.reservation.is_guaranteed_from(active.bytes);

        // The unwritten batches must fit in the preallocated blocks, and be worth merging.
        let end = active.reservation.end().min(active.bytes + WRITE_BYTES_MAX);
        is_eligible && self.tip.bytes() <= end
    }

    /// Moves the queued batches into flight and passes them to the write-ahead log.
    pub(super) fn hold<M>(&mut self, now: Now, ops: &mut Vec<Op<M>>) {
        if self.held.is_empty() {
            let jitter = jitter(&self.spec, self.offsets.log_end());
            self.held.reset_limits(now.mono, jitter);
        }

        let added = self.held.take_queued(&mut self.appender);
        let active = self.segments.active();
        let position = active.bytes + added.start as u64;
        let target = SegmentPosition { segment: active.base_offset, position };
        let length = added.len();
        self.cover.on_submitted(self.offsets.log_end());
        self.events.push(LogEvent::Held { target, length, end: self.offsets.log_end() });

        self.after_write(now, ops);
        self.record_write(now);
    }

    /// Sets the number of logs that share the write-ahead log. With more logs, each holds its
    /// batches longer.
    pub fn set_wal_log_count(&mut self, logs: usize) {
        self.held.set_log_count(logs);
    }

    /// Records a write, for [`Self::wants_to_hold`].
    pub(super) fn record_write(&mut self, now: Now) {
        if self.can_hold() {
            self.held.record_write(now.mono);
        }
    }

    /// Returns whether a segment's file has all written data. If not, it starts the write, after
    /// which read jobs resume.
    pub(super) fn ensure_readable<M>(&mut self, index: usize, ops: &mut Vec<Op<M>>) -> bool {
        // Only the active segment can have held batches.
        if index + 1 < self.segments.len() {
            return true;
        }

        self.record_read();
        if self.held.flush_deadline().is_some() {
            self.flush_held(ops);
        }
        self.held.written_bytes() == 0
    }

    /// Records a read of the active segment, which is likely to be read again soon.
    pub(super) fn record_read(&mut self) {
        if self.can_hold() {
            self.held.record_read(self.activity.last_used());
        }
    }

    /// Writes the held batches to the segment if they are due or other work needs the file.
    pub(super) fn maybe_flush_held<M>(&mut self, now: Now, ops: &mut Vec<Op<M>>) {
        let sync_needs_file = || !self.sync.is_running() && self.is_sync_due(now);
        let write_needs_file = || self.appender.queued_count() > 0 && !self.may_hold(now);
        let is_due = |until| {
            now.mono >= until
                || self.held.is_full()
                || !self.wants_to_hold(now)
                || !self.is_running()
                || self.pending_truncation.is_some()
                || self.reader.is_busy()
                || sync_needs_file()
                || write_needs_file()
        };

        if self.held.must_flush_refused() || self.held.flush_deadline().is_some_and(is_due) {
            self.flush_held(ops);
        }
    }

    /// Writes the held batches that the write-ahead log has confirmed or rejected to the segment.
    fn flush_held<M>(&mut self, ops: &mut Vec<Op<M>>) {
        let active = self.segments.active();
        let file = active.file.get().cloned().expect("a file with unsynced bytes stays open");
        let position = active.bytes - self.held.written_bytes() as u64;

        let chunks = vec![self.held.begin_flush()];
        let token = self.in_flight_ops.register(Pending::HeldFlushed);
        ops.push(Op::Write { token, file, position, chunks });
    }

    /// Starts writeback of the last `length` bytes of the file.
    fn write_back<M>(&mut self, length: u64, ops: &mut Vec<Op<M>>) {
        let active = self.segments.active();
        let position = active.bytes - self.held.written_bytes() as u64 - length;
        if let Some(file) = active.file.get().cloned() {
            ops.push(Op::Writeback { file, position, length });
        }
        self.pacing.on_written_back(position, length);
    }

    /// Releases the held batches that the segment now has, and resumes the reads that waited.
    pub(super) fn on_held_flushed<M>(&mut self, now: Now, outcome: Outcome, ops: &mut Vec<Op<M>>) {
        if let Err(error) = outcome.done() {
            // The data was already acknowledged, so the write-ahead log keeps it for the next
            // startup.
            let dir = self.spec.dir.display();
            return self.fail(format!("write to preallocated blocks in {dir} failed: {error}"));
        }

        let Flushed { length, has_refused, writes_back } = self.held.end_flush(now.mono);
        if has_refused {
            self.mark_written(now, self.offsets.log_end());
            self.leave_to_own_sync(now);
        }

        if !self.held.is_empty() {
            let jitter = jitter(&self.spec, self.offsets.log_end());
            self.held.reset_limits(now.mono, jitter);
        }

        if self.is_running() {
            if writes_back && !self.is_sync_due(now) {
                self.write_back(length as u64, ops);
            }
            self.advance_rebuilds(ops);
            self.drive_jobs(ops);
        }
    }
}
