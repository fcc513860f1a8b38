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

use std::ops::RangeInclusive;

use bytes::Bytes;
use millrace_io::{Mono, Now, Op};

use crate::Offset;
use crate::append::queue::Storage;
use crate::event::LogEvent;
use crate::in_flight::{Outcome, Pending};
use crate::log::Log;
use crate::sync::pass::{HeldState, WalEntries};
use crate::wal::format::SegmentPosition;

/// The size in bytes of the largest write that is held. A larger one gains nothing from merging.
const WRITE_BYTES_MAX: u64 = 128 << 10;
/// The number of held bytes that forces a segment write.
const HELD_BYTES_MAX: u64 = 96 << 10;
/// The maximum holding time in milliseconds per log that shares the WAL, clamped to `HELD_MS`. The
/// kernel writes back permanently dirty files all at once, which stalls every sync.
const HELD_MS_PER_LOG: u64 = 20;
const HELD_MS: RangeInclusive<u64> = 1_000..=20_000;
/// A log is busy if it gets this many writes within the holding time. Slower logs would merge too
/// few. The same rate of reads marks a log as being read.
const BUSY_WRITES: u64 = 4;
/// Data held for longer than this many milliseconds is written back immediately. Other segment
/// writes are too frequent for that.
const WRITEBACK_FROM_MS: u64 = 2_000;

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
        let held = &self.cover.held;
        let (written, in_flight) = held.all().split_at(held.written_bytes);
        (!held.is_empty()).then_some(HeldBatches { written, in_flight })
    }

    /// Returns the batches of a [`LogEvent::Held`] event that has had no response yet.
    pub fn held_at(&self, target: SegmentPosition, length: usize) -> &[u8] {
        let held = &self.cover.held;
        let after_written = usize::try_from(target.position - self.segments.active().bytes)
            .expect("it is in memory");
        &held.all()[held.written_bytes + after_written..][..length]
    }

    /// Returns whether enough is held for a segment write. The caller starts it with
    /// [`Self::flush_held_soon`].
    pub fn is_held_flush_due(&self) -> bool {
        self.cover.held.all().len() as u64 >= self.cover.held.bytes_max
    }

    /// Makes the next turn write the held batches. Call it when no request is waiting for the
    /// shard.
    pub fn flush_held_soon(&mut self, now: Now) {
        if self.held_flush_deadline().is_some() {
            self.cover.held.until = now.mono;
        }
    }

    /// Returns whether the log would hold its queued batches if their blocks were preallocated.
    pub(crate) fn wants_to_hold(&self, now: Now) -> bool {
        let held = &self.cover.held;
        self.cover.keeps_reservations
            && self.wants_wal()
            && now.mono < held.busy_until
            && now.mono >= held.read_until
    }

    /// Returns whether the queued batches can go to the write-ahead log without a segment write.
    pub(crate) fn may_hold(&self, now: Now) -> bool {
        let active = self.segments.active();
        let is_eligible = self.wants_to_hold(now)
            && self.may_use_wal()
            && self.appender.storage == Storage::Healthy
            && self.aborted.is_stored()
            && !self.reader.is_busy()
            && active.file.get().is_some()
            && active.reserved_from <= active.bytes;

        let end = active.reserved_bytes.min(active.bytes + WRITE_BYTES_MAX);
        is_eligible && self.appender.tip.bytes <= end
    }

    /// Moves the queued batches into flight and passes them to the write-ahead log.
    pub(crate) fn hold<M>(&mut self, now: Now, ops: &mut Vec<Op<M>>) {
        if self.cover.held.is_empty() {
            self.reset_held_limits(now);
        }

        let segment = self.segments.active().base_offset;
        let written_end = self.segments.active().bytes;
        let appender = &mut self.appender;
        let held = &mut *self.cover.held;
        let previous_length = held.bytes.len();
        let position = written_end + (previous_length - held.written_bytes) as u64;
        appender.copy_into_flight(appender.queue.len(), &mut held.bytes);
        held.state = HeldState::AwaitingWal;

        let target = SegmentPosition { segment, position };
        let length = held.bytes.len() - previous_length;
        self.cover.wal_entries = WalEntries::Writes;
        self.cover.submitted_end = self.offsets.log_end();
        self.events.push(LogEvent::Held { target, length, end: self.offsets.log_end() });

        self.after_write(now, ops);
        self.record_write(now);
    }

    /// Sets the time and size limits for newly held batches. Jitter spreads the writes of logs that
    /// started together.
    fn reset_held_limits(&mut self, now: Now) {
        let jitter = self.jitter(self.offsets.log_end());
        let ms = self.held_ms();
        let jittered = |limit: u64| limit / 2 + jitter % (limit / 2);
        let held = &mut *self.cover.held;
        held.since = now.mono;
        held.until = now.mono.plus_ms(jittered(ms));
        held.bytes_max = jittered(HELD_BYTES_MAX);
    }

    /// Marks the batches in flight up to `end` as written, once the WAL has synced them.
    pub(crate) fn on_held(&mut self, now: Now, end: Offset) {
        let bytes = self.mark_written(now, end);
        self.cover.held.written_bytes += bytes;
        if self.appender.in_flight.is_empty() {
            self.cover.held.state = HeldState::Confirmed;
        }
    }

    /// Sets the number of logs that share the write-ahead log. With more logs, each holds its
    /// batches longer.
    pub fn set_wal_log_count(&mut self, logs: usize) {
        self.cover.held.logs = logs as u64;
    }

    fn held_ms(&self) -> u64 {
        (self.cover.held.logs * HELD_MS_PER_LOG).clamp(*HELD_MS.start(), *HELD_MS.end())
    }

    /// Records a write, for [`Self::wants_to_hold`].
    pub(crate) fn record_write(&mut self, now: Now) {
        if self.wants_wal() {
            self.cover.held.busy_until = now.mono.plus_ms(self.held_ms() / BUSY_WRITES);
        }
    }

    /// Returns whether a segment's file has all written data. If not, it starts the write, after
    /// which read jobs resume.
    pub(crate) fn ensure_readable<M>(&mut self, index: usize, ops: &mut Vec<Op<M>>) -> bool {
        // Only the active segment can have held batches.
        if index + 1 < self.segments.len() {
            return true;
        }

        self.record_read();
        if self.held_flush_deadline().is_some() {
            self.flush_held(ops);
        }
        self.cover.held.written_bytes == 0
    }

    /// Records a read of the active segment, which is likely to be read again soon.
    pub(crate) fn record_read(&mut self) {
        if self.wants_wal() {
            self.cover.held.read_until = self.last_activity.plus_ms(self.held_ms() / BUSY_WRITES);
        }
    }

    /// Returns the deadline for writing the held batches, or `None` if none is confirmed or that
    /// write is in flight.
    pub(crate) fn held_flush_deadline(&self) -> Option<Mono> {
        let held = &self.cover.held;
        if held.flushing.is_some() || held.written_bytes == 0 {
            return None;
        }
        Some(held.until.min(held.busy_until))
    }

    /// Writes the held batches to the segment if they are due or other work needs the file.
    pub(crate) fn maybe_flush_held<M>(&mut self, now: Now, ops: &mut Vec<Op<M>>) {
        let is_due = |until| {
            now.mono >= until
                || self.cover.held.written_bytes as u64 >= HELD_BYTES_MAX
                || !self.wants_to_hold(now)
                || !self.is_running()
                || self.pending_truncation.is_some()
                || self.reader.is_busy()
                || !self.sync.is_running() && self.is_sync_due(now)
                || !self.appender.queue.is_empty() && !self.may_hold(now)
        };

        let held = &self.cover.held;
        let is_refused = held.state == HeldState::Refused && held.flushing.is_none();
        if is_refused || self.held_flush_deadline().is_some_and(is_due) {
            self.flush_held(ops);
        }
    }

    /// Writes the held batches that the write-ahead log has confirmed or rejected to the segment.
    fn flush_held<M>(&mut self, ops: &mut Vec<Op<M>>) {
        let active = self.segments.active();
        let file = active.file.get().cloned().expect("a file with unsynced bytes stays open");
        let position = active.bytes - self.cover.held.written_bytes as u64;

        let held = &mut *self.cover.held;
        let bytes = Bytes::from(std::mem::take(&mut held.bytes));
        let length =
            if held.state == HeldState::Refused { bytes.len() } else { held.written_bytes };
        let chunks = vec![bytes.slice(..length)];
        held.flushing = Some((bytes, length));

        let token = self.in_flight_ops.register(Pending::HeldFlushed);
        ops.push(Op::Write { token, file, position, chunks });
    }

    /// Starts writeback of the last `length` bytes of the file.
    fn write_back<M>(&mut self, length: u64, ops: &mut Vec<Op<M>>) {
        let active = self.segments.active();
        let position = active.bytes - self.cover.held.written_bytes as u64 - length;
        if let Some(file) = active.file.get().cloned() {
            ops.push(Op::Writeback { file, position, length });
        }
        if self.appender.writeback_from >= position {
            self.appender.writeback_from = position + length;
        }
    }

    /// Releases the held batches that the segment now has, and resumes the reads that waited.
    pub(crate) fn on_held_flushed<M>(&mut self, now: Now, outcome: Outcome, ops: &mut Vec<Op<M>>) {
        if let Err(error) = outcome.done() {
            // The data was already acknowledged, so the write-ahead log keeps it for the next
            // startup.
            let dir = self.spec.dir.display();
            return self.fail(format!("write to preallocated blocks in {dir} failed: {error}"));
        }

        let held = &mut *self.cover.held;
        let (bytes, length) = held.flushing.take().expect("a completion has its write");
        held.bytes = bytes.into();
        held.bytes.drain(..length);

        let is_busy = now.mono < held.busy_until;
        if !is_busy {
            held.bytes.shrink_to_fit();
        }
        let writes_back = is_busy && now.mono >= held.since.plus_ms(WRITEBACK_FROM_MS);

        // Bytes beyond the confirmed ones are batches that the write-ahead log has rejected.
        let has_refused = length > held.written_bytes;
        held.written_bytes = held.written_bytes.saturating_sub(length);
        if has_refused {
            held.state = HeldState::Confirmed;
            self.mark_written(now, self.offsets.log_end());
            self.leave_to_own_sync(now);
        }

        if !self.cover.held.is_empty() {
            self.reset_held_limits(now);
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
