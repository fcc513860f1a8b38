//! Describes the written parts of segments to the scrub.

use crate::Offset;
use crate::log::Log;
use crate::scrub::SegmentExtent;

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

    /// Whether `offset` is below the active segment.
    pub fn is_sealed_at(&self, offset: Offset) -> bool {
        self.segments.last().is_some_and(|active| offset < active.base_offset)
    }

    /// Whether no compaction is known to have changed the log.
    pub fn is_uncompacted(&self) -> bool {
        !self.spec.config.cleanup_compact && self.compacted.cleaned_to() == Offset(0)
    }
}
