//! The end of a busy log that a write-ahead log has and the segment has not yet: many small writes follow as one.
//!
//! ```text
//!  queue ─▶ Ahead ── Safe ──▶ written, and held ── much, old, or the file is needed ──▶ in the segment
//!             └───── Refused ──▶ in the segment at once, and synced there
//! ```
//!
//! - A batch is in flight until the write-ahead log has synced it. So all that counts as written outlives the
//!   process, and a checkpoint may tell of it. More may join meanwhile; if any is refused, all in flight are.
//! - Only what has its blocks reserved is held: a full disk shows before an acknowledgement, never behind it.
//! - Nobody is served from here. Who needs the file waits for that write and for no sync, and a log that is
//!   read holds nothing.

use std::ops::RangeInclusive;

use bytes::Bytes;
use millrace_io::{Mono, Now, Op};

use crate::Offset;
use crate::append::queue::{Queued, Storage};
use crate::event::LogEvent;
use crate::log::Log;
use crate::sync::pass::{Handed, Holding};
use crate::wal::format::Place;
use crate::wires::{Outcome, Pending};

/// More than this at once is not held, bytes: it gains nothing from others.
const WRITE_BYTES_MAX: u64 = 128 << 10;
/// What is held follows once it is this much at the latest, bytes.
const HELD_BYTES_MAX: u64 = 96 << 10;
/// The longest time for which it is held, ms: so much for each log that shares the write-ahead log, within these bounds.
/// Files that are always dirty are written back by the kernel all at once, and no sync ends meanwhile.
const HELD_MS_A_LOG: u64 = 20;
const HELD_MS: RangeInclusive<u64> = 1_000..=20_000;
/// A log is busy if so many writes come in that time. Of slower ones too few would gather. So many reads
/// make it one that is read.
const BUSY_WRITES: u64 = 4;
/// What was held for longer than this is sent on to the device at once, ms. The rest comes too often for that.
const WRITEBACK_FROM_MS: u64 = 2_000;

/// Whole batches that the active segment's file may not have yet.
#[derive(Clone, Copy, Debug)]
pub struct HeldBatches<'a> {
    /// Those that count as written: the segment ends with them.
    pub written: &'a [u8],
    /// Those behind them, which the write-ahead log has not synced yet.
    pub in_flight: &'a [u8],
}

impl Log {
    /// What is held; `None` if nothing is.
    pub fn held(&self) -> Option<HeldBatches<'_>> {
        let held = &self.cover.held;
        let (written, in_flight) = held.all().split_at(held.written_bytes);
        (!held.is_empty()).then_some(HeldBatches { written, in_flight })
    }

    /// The batches of a [`LogEvent::Held`] that has not been answered.
    pub fn held_at(&self, place: Place, length: usize) -> &[u8] {
        let held = &self.cover.held;
        let behind =
            usize::try_from(place.position - self.active().bytes).expect("it is in memory");
        &held.all()[held.written_bytes + behind..][..length]
    }

    /// Whether it holds enough for a write of its own; [`Self::follow_soon`] chooses the moment.
    pub fn holds_much(&self) -> bool {
        self.cover.held.all().len() as u64 >= self.cover.held.bytes_max
    }

    /// Has the next turn write what is held: nobody waits for the shard now.
    pub fn follow_soon(&mut self, now: Now) {
        if self.follow_deadline().is_some() {
            self.cover.held.until = now.mono;
        }
    }

    /// Whether it would hold what is queued if blocks were reserved for it.
    pub(crate) fn wants_to_hold(&self, now: Now) -> bool {
        let held = &self.cover.held;
        self.cover.keeps_reservations
            && self.wants_wal()
            && now.mono < held.busy_until
            && now.mono >= held.read_until
    }

    /// Whether what is queued goes to the write-ahead log alone.
    pub(crate) fn may_hold(&self, now: Now) -> bool {
        let active = self.active();
        let is_plain = self.wants_to_hold(now)
            && self.may_hand_over()
            && self.appender.storage == Storage::Healthy
            && self.aborted.is_stored()
            && !self.reader.is_busy()
            && active.file.get().is_some()
            && active.reserved_from <= active.bytes;
        let end = active.reserved_bytes.min(active.bytes + WRITE_BYTES_MAX);
        is_plain && self.appender.tip.bytes <= end
    }

    /// Takes what is queued into flight, for the write-ahead log.
    pub(crate) fn hold<M>(&mut self, now: Now, ops: &mut Vec<Op<M>>) {
        if self.cover.held.is_empty() {
            self.begin_piece(now);
        }
        let (segment, written_end) = (self.active().base_offset, self.active().bytes);
        let (appender, held) = (&mut self.appender, &mut *self.cover.held);
        let before = held.bytes.len();
        let position = written_end + (before - held.written_bytes) as u64;
        for Queued { stamped, bytes, before, .. } in appender.queue.drain(..) {
            held.bytes.extend_from_slice(stamped.as_slice());
            held.bytes.extend_from_slice(&bytes[stamped.resume_at()..]);
            appender.in_flight.push((stamped.header, before));
        }
        held.state = Holding::Ahead;
        let (place, length) = (Place { segment, position }, held.bytes.len() - before);
        (self.cover.handed, self.cover.handed_end) = (Handed::Writes, self.log_end);
        self.events.push(LogEvent::Held { place, length, end: self.log_end });
        self.after_write(now, ops);
        self.note_busy(now);
    }

    /// Sets when what is held from now on follows. Logs that began together do not follow together.
    fn begin_piece(&mut self, now: Now) {
        let (jitter, ms) = (self.jitter(self.log_end), self.held_ms());
        let half_to_all = |all: u64| all / 2 + jitter % (all / 2);
        let held = &mut *self.cover.held;
        (held.since, held.until) = (now.mono, now.mono.plus_ms(half_to_all(ms)));
        held.bytes_max = half_to_all(HELD_BYTES_MAX);
    }

    /// The write-ahead log has made the batches in flight durable, up to `end`.
    pub(crate) fn on_held(&mut self, now: Now, end: Offset) {
        let bytes = self.take_in_flight(now, end);
        self.cover.held.written_bytes += bytes;
        if self.appender.in_flight.is_empty() {
            self.cover.held.state = Holding::Resting;
        }
    }

    /// Tells how many logs share its write-ahead log: the more, the longer each holds its writes.
    pub fn note_wal_logs(&mut self, logs: usize) {
        self.cover.held.logs = logs as u64;
    }

    fn held_ms(&self) -> u64 {
        (self.cover.held.logs * HELD_MS_A_LOG).clamp(*HELD_MS.start(), *HELD_MS.end())
    }

    /// Notes a write, for [`Self::wants_to_hold`].
    pub(crate) fn note_busy(&mut self, now: Now) {
        if self.wants_wal() {
            self.cover.held.busy_until = now.mono.plus_ms(self.held_ms() / BUSY_WRITES);
        }
    }

    /// Whether the file of a segment has all that is written; else that is seen to, and jobs are driven then.
    pub(crate) fn is_readable<M>(&mut self, index: usize, ops: &mut Vec<Op<M>>) -> bool {
        if index + 1 < self.segments.len() {
            return true;
        }
        self.note_read();
        if self.follow_deadline().is_some() {
            self.follow(ops);
        }
        self.cover.held.written_bytes == 0
    }

    /// The active segment is being read, and probably soon again.
    pub(crate) fn note_read(&mut self) {
        if self.wants_wal() {
            self.cover.held.read_until = self.last_activity.plus_ms(self.held_ms() / BUSY_WRITES);
        }
    }

    /// When what is held has to follow; `None` while it does.
    pub(crate) fn follow_deadline(&self) -> Option<Mono> {
        let held = &self.cover.held;
        (held.following.is_none() && held.written_bytes > 0)
            .then_some(held.until.min(held.busy_until))
    }

    /// Writes what is held into the segment, if the time has come or anything else is to be done with the file.
    pub(crate) fn maybe_follow<M>(&mut self, now: Now, ops: &mut Vec<Op<M>>) {
        let is_due = |until| {
            now.mono >= until
                || self.cover.held.written_bytes as u64 >= HELD_BYTES_MAX
                || !self.wants_to_hold(now)
                || !self.is_running()
                || self.cutting.is_some()
                || self.reader.is_busy()
                || !self.sync.is_running() && self.is_sync_due(now)
                || !self.appender.queue.is_empty() && !self.may_hold(now)
        };
        let held = &self.cover.held;
        let is_refused = held.state == Holding::Refused && held.following.is_none();
        if is_refused || self.follow_deadline().is_some_and(is_due) {
            self.follow(ops);
        }
    }

    fn follow<M>(&mut self, ops: &mut Vec<Op<M>>) {
        let active = self.active();
        let file = active.file.get().cloned().expect("a file with unsynced bytes stays open");
        let position = active.bytes - self.cover.held.written_bytes as u64;
        let held = &mut *self.cover.held;
        let bytes = Bytes::from(std::mem::take(&mut held.bytes));
        let length = if held.state == Holding::Refused { bytes.len() } else { held.written_bytes };
        let chunks = vec![bytes.slice(..length)];
        held.following = Some((bytes, length));
        let token = self.wires.token(Pending::Followed);
        ops.push(Op::Write { token, file, position, chunks });
    }

    /// Sends the last `length` bytes of the file on to the device.
    fn write_back<M>(&mut self, length: u64, ops: &mut Vec<Op<M>>) {
        let active = self.active();
        let position = active.bytes - self.cover.held.written_bytes as u64 - length;
        ops.extend(active.file.get().cloned().map(|file| Op::Writeback { file, position, length }));
        if self.appender.writeback_from >= position {
            self.appender.writeback_from = position + length;
        }
    }

    pub(crate) fn on_followed<M>(&mut self, now: Now, outcome: Outcome, ops: &mut Vec<Op<M>>) {
        if let Err(error) = outcome.done() {
            // It was acknowledged and cannot be taken back: the write-ahead log keeps it for the next start.
            let dir = self.spec.dir.display();
            return self.fail(format!("write into reserved blocks in {dir} failed: {error}"));
        }
        let held = &mut *self.cover.held;
        let (bytes, length) = held.following.take().expect("a completion has its write");
        held.bytes = bytes.into();
        held.bytes.drain(..length);
        let is_busy = now.mono < held.busy_until;
        if !is_busy {
            held.bytes.shrink_to_fit();
        }
        let writes_back = is_busy && now.mono >= held.since.plus_ms(WRITEBACK_FROM_MS);
        let has_refused = length > held.written_bytes;
        held.written_bytes = held.written_bytes.saturating_sub(length);
        if has_refused {
            held.state = Holding::Resting;
            self.take_in_flight(now, self.log_end);
            self.leave_to_own_sync(now);
        }
        if !self.cover.held.is_empty() {
            self.begin_piece(now);
        }
        if self.is_running() {
            if writes_back && !self.is_sync_due(now) {
                self.write_back(length as u64, ops);
            }
            self.pursue_rebuilds(ops);
            self.drive_jobs(ops);
        }
    }
}
