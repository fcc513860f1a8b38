//! The buffer of batches that a write-ahead log (WAL) has and the active segment lacks.

use std::ops::{Deref, DerefMut, Range, RangeInclusive};

use bytes::Bytes;
use millrace_io::Mono;

use crate::log::append::queue::Appender;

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

/// The result of writing held batches to the segment.
pub(crate) struct Flushed {
    /// The number of bytes that were written.
    pub(crate) length: usize,
    /// Whether they include batches that the WAL has rejected, which are still in flight.
    pub(crate) has_refused: bool,
    /// Whether they were held for so long that their writeback should start now.
    pub(crate) writes_back: bool,
}

/// Batches held in memory that the active segment's file does not have yet. See `log/holding.rs`.
#[derive(Debug, Default)]
pub(crate) struct Held {
    state: HeldState,
    /// The held batches, ending with those in flight. Empty while a segment write is in flight.
    bytes: Vec<u8>,
    /// The held batches during a segment write, and the number of bytes being written.
    flushing: Option<(Bytes, usize)>,
    /// The number of held bytes that count as written and are included in the segment's length.
    written_bytes: usize,
    /// The number of held bytes that justifies a segment write.
    bytes_max: u64,
    /// The number of logs that share the write-ahead log.
    logs: u64,
    /// When the first batch was held. `until` is the deadline for writing it to the segment.
    since: Mono,
    until: Mono,
    /// Until when the log counts as frequently written. `read_until` is the same for reads.
    busy_until: Mono,
    read_until: Mono,
}

/// A `Held` that is allocated on first mutation, because most logs have no write-ahead log.
#[derive(Debug, Default)]
pub(crate) struct LazyHeld(Option<Box<Held>>);

impl LazyHeld {
    /// Frees the allocation. It panics if batches are held, because they would be lost.
    pub(crate) fn reset(&mut self) {
        assert!(self.is_empty(), "held batches are not in their segment yet");
        self.0 = None;
    }
}

impl Deref for LazyHeld {
    type Target = Held;

    fn deref(&self) -> &Held {
        static NOTHING: Held = Held {
            state: HeldState::Confirmed,
            bytes: Vec::new(),
            flushing: None,
            written_bytes: 0,
            bytes_max: 0,
            logs: 0,
            since: Mono(0),
            until: Mono(0),
            busy_until: Mono(0),
            read_until: Mono(0),
        };
        self.0.as_deref().unwrap_or(&NOTHING)
    }
}

impl DerefMut for LazyHeld {
    fn deref_mut(&mut self) -> &mut Held {
        self.0.get_or_insert_default()
    }
}

/// Whether the held batches include any that are in flight to the write-ahead log.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum HeldState {
    #[default]
    Confirmed,
    /// The write-ahead log has batches that it has not confirmed yet.
    AwaitingWal,
    /// The write-ahead log rejected the in-flight batches.
    Refused,
}

impl Held {
    fn all(&self) -> &[u8] {
        self.flushing.as_ref().map_or(&self.bytes, |(bytes, _)| bytes)
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.all().is_empty()
    }

    /// Returns the batches that count as written, and those that are still in flight.
    pub(crate) fn split(&self) -> (&[u8], &[u8]) {
        self.all().split_at(self.written_bytes)
    }

    pub(crate) const fn written_bytes(&self) -> usize {
        self.written_bytes
    }

    pub(crate) const fn memory_bytes(&self) -> usize {
        self.bytes.capacity()
    }

    pub(crate) const fn is_flushing(&self) -> bool {
        self.flushing.is_some()
    }

    pub(crate) const fn is_awaiting_wal(&self) -> bool {
        matches!(self.state, HeldState::AwaitingWal)
    }

    /// Returns whether the log is written frequently and is not being read.
    #[inline]
    pub(crate) fn is_worth_holding(&self, now: Mono) -> bool {
        now < self.busy_until && now >= self.read_until
    }

    /// Returns whether enough is held to justify a segment write.
    pub(crate) fn is_worth_flushing(&self) -> bool {
        self.all().len() as u64 >= self.bytes_max
    }

    /// Returns whether enough is held to force a segment write.
    pub(crate) const fn is_full(&self) -> bool {
        self.written_bytes as u64 >= HELD_BYTES_MAX
    }

    /// Returns whether batches that the WAL has rejected are waiting for a segment write.
    #[inline]
    pub(crate) const fn must_flush_refused(&self) -> bool {
        matches!(self.state, HeldState::Refused) && !self.is_flushing()
    }

    /// Returns the deadline for writing the held batches, or `None` if none is confirmed or that
    /// write is in flight.
    #[inline]
    pub(crate) fn flush_deadline(&self) -> Option<Mono> {
        if self.is_flushing() || self.written_bytes == 0 {
            return None;
        }
        Some(self.until.min(self.busy_until))
    }

    /// Makes the segment write due at `now`.
    pub(crate) const fn expire(&mut self, now: Mono) {
        self.until = now;
    }

    pub(crate) const fn set_log_count(&mut self, logs: usize) {
        self.logs = logs as u64;
    }

    fn holding_ms(&self) -> u64 {
        (self.logs * HELD_MS_PER_LOG).clamp(*HELD_MS.start(), *HELD_MS.end())
    }

    pub(crate) fn record_write(&mut self, now: Mono) {
        self.busy_until = now.plus_ms(self.holding_ms() / BUSY_WRITES);
    }

    pub(crate) fn record_read(&mut self, now: Mono) {
        self.read_until = now.plus_ms(self.holding_ms() / BUSY_WRITES);
    }

    /// Sets the time and size limits for newly held batches. Jitter spreads the writes of logs that
    /// started together.
    pub(crate) fn reset_limits(&mut self, now: Mono, jitter: u64) {
        // The result lies in the upper half of the limit.
        let jittered = |limit: u64| limit / 2 + jitter % (limit / 2);
        self.since = now;
        self.until = now.plus_ms(jittered(self.holding_ms()));
        self.bytes_max = jittered(HELD_BYTES_MAX);
    }

    /// Holds all queued batches. Returns their byte range, counted from the written end.
    pub(crate) fn take_queued(&mut self, appender: &mut Appender) -> Range<usize> {
        debug_assert!(!self.is_flushing(), "a segment write has the buffer");

        let start = self.bytes.len() - self.written_bytes;
        appender.copy_into_flight(appender.queued_count(), &mut self.bytes);
        self.state = HeldState::AwaitingWal;
        start..self.bytes.len() - self.written_bytes
    }

    /// Counts `bytes` more as written, because the WAL has synced them.
    pub(crate) fn on_confirmed(&mut self, bytes: usize, appender: &Appender) {
        self.written_bytes += bytes;
        debug_assert!(self.written_bytes <= self.all().len(), "more is confirmed than is held");

        if !appender.has_in_flight() {
            self.state = HeldState::Confirmed;
        }
    }

    pub(crate) fn on_refused(&mut self) {
        debug_assert!(self.is_awaiting_wal(), "the WAL has no batch to reject");
        self.state = HeldState::Refused;
    }

    /// Returns the batches that the WAL has confirmed or rejected, which the caller must write.
    pub(crate) fn begin_flush(&mut self) -> Bytes {
        debug_assert!(!self.is_flushing(), "a segment write is already in flight");

        let bytes = Bytes::from(std::mem::take(&mut self.bytes));
        let length =
            if self.state == HeldState::Refused { bytes.len() } else { self.written_bytes };
        let chunk = bytes.slice(..length);
        self.flushing = Some((bytes, length));
        chunk
    }

    /// Releases the batches that the segment now has.
    pub(crate) fn end_flush(&mut self, now: Mono) -> Flushed {
        let (bytes, length) = self.flushing.take().expect("a completion has its write");
        self.bytes = bytes.into();
        self.bytes.drain(..length);

        let is_busy = now < self.busy_until;
        if !is_busy {
            self.bytes.shrink_to_fit();
        }
        let writes_back = is_busy && now >= self.since.plus_ms(WRITEBACK_FROM_MS);

        // Bytes beyond the confirmed ones are batches that the write-ahead log has rejected.
        let has_refused = length > self.written_bytes;
        self.written_bytes = self.written_bytes.saturating_sub(length);
        if has_refused {
            self.state = HeldState::Confirmed;
        }
        Flushed { length, has_refused, writes_back }
    }
}
