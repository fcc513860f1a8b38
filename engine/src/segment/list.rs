//! The ordered list of a log's segments.

use std::ops::{Deref, Index, IndexMut, Range, RangeBounds};
use std::slice::{IterMut, SliceIndex};

use crate::Offset;
use crate::segment::{LazyFile, Segment};

/// A log's segments in ascending order of base offset, ending with the active one. The list is
/// empty only if the log has not been opened.
///
/// It can be read as a slice, but only its own methods add or remove segments.
#[derive(Debug)]
pub(crate) struct SegmentList {
    segments: Vec<Segment>,
}

impl SegmentList {
    pub(crate) fn new() -> Self {
        // Most logs have only one segment.
        Self { segments: Vec::with_capacity(1) }
    }

    /// Returns the segment to which the log appends.
    #[inline]
    pub(crate) fn active(&self) -> &Segment {
        self.segments.last().expect("a running log has an active segment")
    }

    #[inline]
    pub(crate) fn active_mut(&mut self) -> &mut Segment {
        self.segments.last_mut().expect("a running log has an active segment")
    }

    /// Returns the index of the active segment, which is also the number of sealed ones.
    #[inline]
    pub(crate) const fn active_index(&self) -> usize {
        self.segments.len() - 1
    }

    #[inline]
    pub(crate) const fn is_active(&self, index: usize) -> bool {
        index + 1 == self.segments.len()
    }

    pub(crate) fn is_active_base(&self, base: Offset) -> bool {
        self.segments.last().is_some_and(|active| active.base_offset == base)
    }

    /// Returns the index of the segment with this base offset, unless it was deleted.
    pub(crate) fn position(&self, base: Offset) -> Option<usize> {
        self.segments.binary_search_by_key(&base, |segment| segment.base_offset).ok()
    }

    /// Returns whether a segment starts at `base`.
    pub(crate) fn has(&self, base: Offset) -> bool {
        self.position(base).is_some()
    }

    /// Returns the segment with this base offset, unless it was deleted.
    pub(crate) fn find(&self, base: Offset) -> Option<&Segment> {
        self.position(base).map(|index| &self.segments[index])
    }

    pub(crate) fn find_mut(&mut self, base: Offset) -> Option<&mut Segment> {
        self.position(base).map(|index| &mut self.segments[index])
    }

    /// Returns the index of the last segment that starts at or before `offset`, or 0 if none does.
    pub(crate) fn index_of(&self, offset: Offset) -> usize {
        self.segments.partition_point(|segment| segment.base_offset <= offset).saturating_sub(1)
    }

    /// Returns the base offset of segment `index`, if there is one.
    pub(crate) fn base_at(&self, index: usize) -> Option<Offset> {
        self.segments.get(index).map(|segment| segment.base_offset)
    }

    /// Returns the first base offset above `offset`.
    pub(crate) fn base_after(&self, offset: Offset) -> Option<Offset> {
        self.base_at(self.segments.partition_point(|segment| segment.base_offset <= offset))
    }

    /// Returns a copy of the base offsets, for a loop that changes the log.
    pub(crate) fn base_offsets(&self) -> Vec<Offset> {
        self.segments.iter().map(|segment| segment.base_offset).collect()
    }

    /// Returns whether any segment after segment `index` has data.
    pub(crate) fn has_data_after(&self, index: usize) -> bool {
        self.segments[index + 1..].iter().any(|segment| segment.bytes > 0)
    }

    pub(crate) fn get_mut(&mut self, index: usize) -> Option<&mut Segment> {
        self.segments.get_mut(index)
    }

    pub(crate) fn iter_mut(&mut self) -> IterMut<'_, Segment> {
        self.segments.iter_mut()
    }

    pub(crate) const fn capacity(&self) -> usize {
        self.segments.capacity()
    }

    /// Adds a new active segment.
    pub(crate) fn push(&mut self, segment: Segment) {
        let base = segment.base_offset;
        debug_assert!(
            self.segments.last().is_none_or(|active| active.base_offset < base),
            "segment {base} does not follow the active one"
        );
        self.segments.push(segment);
    }

    /// Puts one segment in the place of those in `range`, and returns them.
    pub(crate) fn replace(&mut self, range: Range<usize>, segment: Segment) -> Vec<Segment> {
        let replaced = self.segments.splice(range, [segment]).collect();
        debug_assert!(self.is_ascending(), "the new segment is out of order");
        replaced
    }

    /// Removes the segments in `range`, and returns them.
    pub(crate) fn remove(&mut self, range: impl RangeBounds<usize>) -> Vec<Segment> {
        self.segments.drain(range).collect()
    }

    pub(crate) fn retain(&mut self, keep: impl FnMut(&Segment) -> bool) {
        self.segments.retain(keep);
    }

    pub(crate) fn clear(&mut self) {
        self.segments.clear();
    }

    pub(crate) fn close_files(&mut self) {
        for segment in &mut self.segments {
            segment.file = LazyFile::Closed;
        }
    }

    /// Checks the order and the lengths of all segments.
    pub(crate) fn check_invariants(&self) {
        assert!(self.is_ascending(), "segments ascend");
        for segment in &self.segments {
            assert!(segment.synced_bytes <= segment.bytes, "synced more than written");
        }
    }

    fn is_ascending(&self) -> bool {
        self.segments.is_sorted_by(|a, b| a.base_offset < b.base_offset)
    }
}

impl From<Vec<Segment>> for SegmentList {
    fn from(segments: Vec<Segment>) -> Self {
        let list = Self { segments };
        debug_assert!(list.is_ascending(), "the segments are out of order");
        list
    }
}

impl Deref for SegmentList {
    type Target = [Segment];

    #[inline]
    fn deref(&self) -> &[Segment] {
        &self.segments
    }
}

impl<I: SliceIndex<[Segment]>> Index<I> for SegmentList {
    type Output = I::Output;

    #[inline]
    fn index(&self, index: I) -> &I::Output {
        &self.segments[index]
    }
}

impl IndexMut<usize> for SegmentList {
    #[inline]
    fn index_mut(&mut self, index: usize) -> &mut Segment {
        &mut self.segments[index]
    }
}

impl<'a> IntoIterator for &'a mut SegmentList {
    type Item = &'a mut Segment;
    type IntoIter = IterMut<'a, Segment>;

    fn into_iter(self) -> Self::IntoIter {
        self.iter_mut()
    }
}
