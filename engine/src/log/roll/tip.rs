//! Decides which batch starts a new segment.

use millrace_io::Now;

use crate::batch::BatchHeader;
use crate::config::LogSpec;
use crate::segment::Segment;
use crate::{Offset, index};

/// The state that the active segment will have once all queued batches are written.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Tip {
    base: Offset,
    bytes: u64,
    first_timestamp: Option<i64>,
    created_ms: i64,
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
            created_ms: active.touched_ms,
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
            *self = Self {
                base: header.base_offset,
                bytes: 0,
                first_timestamp: None,
                created_ms: now.wall.0,
                added_batches: 0,
            };
        }

        self.first_timestamp.get_or_insert(header.max_timestamp);
        self.added_batches += 1;
        self.bytes += header.bytes_total() as u64;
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

    /// Returns whether the active segment is older than `segment.ms`, less its jitter.
    #[inline]
    fn is_old(&self, now: Now, header: &BatchHeader, spec: &LogSpec) -> bool {
        let age_ms = match self.first_timestamp {
            Some(first) if first >= 0 && header.max_timestamp >= 0 => {
                header.max_timestamp.saturating_sub(first)
            }
            Some(_) | None => now.wall.0.saturating_sub(self.created_ms),
        };

        let config = &spec.config;
        let jitter_max = config.segment_jitter_ms.min(config.segment_ms);
        let jitter = || jitter(spec, self.base) % jitter_max.saturating_add(1);
        // Timestamps may go backwards.
        let age_ms = u64::try_from(age_ms).unwrap_or(0);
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
