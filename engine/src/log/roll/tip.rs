//! Decides which batch starts a new segment.

use millrace_io::Now;

use crate::batch::BatchHeader;
use crate::config::LogSpec;
use crate::segment::Segment;
use crate::segment::age::elapsed_ms;
use crate::{Offset, index};

/// Timestamps that lie far apart could give every batch its own segment. After `SMALL_ROLLS_MAX` small
/// segments in a row, the next one is therefore not rolled by its timestamps for `SMALL_SEGMENT_MS`.
/// A shorter `segment.ms` asks for many segments, and gets them.
const SMALL_ROLLS_MAX: u8 = 3;
const SMALL_SEGMENT_BYTES: u64 = 1 << 20;
const SMALL_SEGMENT_MS: u64 = 60_000;

/// The state that the active segment will have once all queued batches are written.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Tip {
    base: Offset,
    bytes: u64,
    first_timestamp: Option<i64>,
    /// The time of the first append if `is_beginning_known`, and otherwise of a later one.
    began_ms: i64,
    is_beginning_known: bool,
    /// The number of small segments that directly precede this one.
    small_rolls: u8,
    /// The number of batches added to this tip. It is used while the roll is still queued.
    added_batches: usize,
}

impl Tip {
    /// Returns the tip of a log that has no unwritten batches.
    pub(crate) fn of(active: &Segment) -> Self {
        Self {
            base: active.base_offset,
            bytes: active.bytes,
            first_timestamp: active.first_timestamp(),
            began_ms: active.touched_ms,
            is_beginning_known: false,
            small_rolls: 0,
            added_batches: 0,
        }
    }

    pub(crate) const fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Returns whether the next batch follows in `segment`, so that no roll is queued.
    pub(crate) fn is_in(&self, segment: &Segment) -> bool {
        self.base == segment.base_offset
    }

    /// Adds a queued batch to the projected state of the active segment, or of a new one if
    /// `rolls` is true.
    #[inline]
    pub(crate) fn advance(&mut self, now: Now, header: &BatchHeader, rolls: bool) {
        if rolls {
            let is_small = self.bytes < SMALL_SEGMENT_BYTES;
            let small_rolls = if is_small { self.small_rolls.saturating_add(1) } else { 0 };
            *self = Self { base: header.base_offset, small_rolls, ..Self::default() };
        }
        if self.bytes == 0 {
            self.began_ms = now.wall.0;
            self.is_beginning_known = true;
        }

        self.first_timestamp.get_or_insert(header.max_timestamp);
        self.added_batches += 1;
        self.bytes += header.bytes_total() as u64;
    }

    /// Returns the time from the first to the last append to `active`. Where the first is unknown, as
    /// after a restart, the first timestamp takes its place.
    pub(crate) fn span_ms(&self, active: &Segment) -> u64 {
        let first_ms = match self.first_timestamp {
            Some(first @ 0..) if !self.is_beginning_known => first.min(self.began_ms),
            Some(_) | None => self.began_ms,
        };
        elapsed_ms(first_ms, active.touched_ms)
    }

    /// Returns whether a batch has to start a new segment, as in Kafka's `LogSegment.shouldRoll`.
    #[inline]
    pub(crate) fn must_roll(
        &self,
        now: Now,
        header: &BatchHeader,
        spec: &LogSpec,
        active: &Segment,
        queued_count: usize,
    ) -> bool {
        let config = &spec.config;
        if self.bytes == 0 {
            return false;
        }

        let bytes = header.bytes_total() as u64;
        let is_full = self.bytes + bytes > u64::from(config.segment_bytes);
        let overflows_index = header.last_offset().0 - self.base.0 > i64::from(i32::MAX);
        // Batches after corrupt data in the same segment are not served until one is indexed.
        let is_quarantined = active.base_offset == self.base && active.is_quarantined();
        is_full
            || overflows_index
            || is_quarantined
            || self.is_old(now, header, spec)
            || self.is_index_full(spec, active, queued_count)
    }

    /// Returns whether the queued batches could overfill an index of the newest segment.
    #[inline]
    fn is_index_full(&self, spec: &LogSpec, active: &Segment, queued_count: usize) -> bool {
        let (offset_bytes, time_bytes, batches) = if active.base_offset == self.base {
            (active.offset_index.bytes_total(), active.time_index.bytes_total(), queued_count)
        } else {
            // A roll is queued, and the new segment starts with empty indexes.
            (0, 0, self.added_batches)
        };

        let bytes_max = spec.config.segment_index_bytes as usize;
        // Each queued batch may add an entry, and so may the new batch and sealing the segment.
        let new_entries = batches + 2;
        offset_bytes + new_entries * index::OFFSET_ENTRY_BYTES > bytes_max
            || time_bytes + new_entries * index::TIME_ENTRY_BYTES > bytes_max
    }

    /// Returns whether the active segment is older than `segment.ms`, less its jitter. Its timestamps
    /// count too, so that a copy of old records gets the segments that retention needs.
    #[inline]
    fn is_old(&self, now: Now, header: &BatchHeader, spec: &LogSpec) -> bool {
        let mut age_ms = elapsed_ms(self.began_ms, now.wall.0);
        let is_rolling_often = self.small_rolls >= SMALL_ROLLS_MAX
            && self.bytes < SMALL_SEGMENT_BYTES
            && age_ms < SMALL_SEGMENT_MS
            && spec.config.segment_ms >= SMALL_SEGMENT_MS;
        if let Some(first @ 0..) = self.first_timestamp
            && !is_rolling_often
        {
            age_ms = age_ms.max(elapsed_ms(first, header.max_timestamp));
        }

        let config = &spec.config;
        let jitter_max = config.segment_jitter_ms.min(config.segment_ms);
        let jitter = || jitter(spec, self.base) % jitter_max.saturating_add(1);
        // The first comparison avoids computing the jitter for most batches.
        age_ms > config.segment_ms - jitter_max && age_ms > config.segment_ms - jitter()
    }
}

/// Returns a hash that differs between segments and partitions, and is stable across restarts.
pub(crate) fn jitter(spec: &LogSpec, base: Offset) -> u64 {
    let mut mixed = base.0 as u64 ^ (spec.topic_id.0 >> 64) as u64 ^ u64::from(spec.owner);
    // These rounds of xor-shift and multiplication only spread the bits.
    for shift in [33, 29, 32] {
        mixed = (mixed ^ (mixed >> shift)).wrapping_mul(0x9e37_79b9_7f4a_7c15);
    }
    mixed
}
