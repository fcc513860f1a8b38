//! Describes the written parts of segments to the scrub and to segment compression.

use millrace_io::Now;

use crate::Offset;
use crate::log::{Log, MoveState};
use crate::scrub::SegmentExtent;
use crate::segment::LazyFile;
use crate::segment::age::elapsed_ms;

/// The size and the age of a segment.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SegmentAge {
    /// The length of its file.
    pub bytes: u64,
    /// The time since its last write, in milliseconds.
    pub idle_ms: u64,
    /// The time from its first timestamp to its largest one, in milliseconds.
    pub span_ms: u64,
}

impl Log {
    /// Returns the written part of the first segment that ends after `offset`.
    pub fn extent_from(&self, offset: Offset) -> Option<SegmentExtent> {
        if !self.is_running() || self.is_being_truncated() || offset >= self.offsets.written() {
            return None;
        }

        // The file of a pinned segment does not have its final name yet.
        let mut indexes = self.segments.index_of(offset)..self.segments.len();
        let index = indexes.find(|index| !self.segments[*index].is_pinned)?;
        Some(SegmentExtent {
            base: self.segments[index].base_offset,
            end: self.segment_end(index),
            bytes: self.file_bytes(index),
            is_active: self.segments.is_active(index),
            generation: self.generation,
        })
    }

    /// Whether the log still has the bytes that `extent` describes. The active segment may grow.
    pub fn has_extent(&self, extent: SegmentExtent) -> bool {
        self.extent_from(extent.base).is_some_and(|current| {
            // For the active segment, the comparison ignores the end and the length.
            let earlier = SegmentExtent { end: extent.end, bytes: extent.bytes, ..current };
            extent == if current.is_active { earlier } else { current }
        })
    }

    /// Returns the time of the last write to a segment, if another file with the same bytes may take
    /// the place of its own. It must be sealed, durable and below the high watermark.
    pub fn settled_since_ms(&self, extent: SegmentExtent) -> Option<i64> {
        let segment = self.segments.find(extent.base)?;
        let is_settled = !extent.is_active
            && self.has_extent(extent)
            && extent.end <= self.offsets.high_watermark()
            && !segment.is_unsynced()
            && self.move_state == MoveState::No
            && self.compaction.is_none();
        is_settled.then_some(segment.touched_ms)
    }

    /// Describes the active segment, unless it is empty.
    pub fn active_age(&self, now: Now) -> Option<SegmentAge> {
        let active = self.segments.last().filter(|active| self.is_running() && active.bytes > 0)?;

        Some(SegmentAge {
            bytes: active.bytes,
            idle_ms: elapsed_ms(active.touched_ms, now.wall.0),
            span_ms: self.tip.span_ms(active),
        })
    }

    /// Closes the replaced file of a settled segment, which frees its disk space.
    pub fn close_replaced_file(&mut self, extent: SegmentExtent) {
        if self.settled_since_ms(extent).is_some()
            && let Some(segment) = self.segments.find_mut(extent.base)
            && segment.file.get().is_some()
            && !segment.is_busy()
        {
            segment.file = LazyFile::Closed;
        }
    }

    /// Returns the length of the sealed segments that end after `offset`.
    pub fn sealed_bytes_from(&self, offset: Offset) -> u64 {
        if !self.is_running() {
            return 0;
        }
        self.segments.bytes_from(self.segments.index_of(offset)) - self.segments.active().bytes
    }

    /// Whether `offset` is below the active segment.
    pub fn is_sealed_at(&self, offset: Offset) -> bool {
        self.segments.last().is_some_and(|active| offset < active.base_offset)
    }

    /// Whether no compaction is known to have changed the log.
    pub fn is_uncompacted(&self) -> bool {
        !self.spec.config.cleanup_compact && self.compacted.cleaned_to() == Offset(0)
    }
}
