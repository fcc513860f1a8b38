//! The ordered list of a log's segments.
//!
//! A log may have many thousands of segments, so recurring work visits only the *working set*. It
//! has the active segment, and every sealed one from when it is borrowed mutably until it is found
//! at rest. Running totals of lengths and timestamps describe the others.

use std::cmp::Reverse;
use std::ops::{Deref, Index, IndexMut, Range, RangeBounds};
use std::slice::{IterMut, SliceIndex};

use millrace_io::{DirEntry, Mono};

use crate::Offset;
use crate::segment::{LazyFile, Segment, TXN_INDEX_SUFFIX, parse_file_name};

/// A sealed segment is released once it has not been read for this many milliseconds.
const UNUSED_MS: u64 = 5_000;
/// The most sealed segments of a log that stay open for readers that are still within them.
const READ_SEGMENTS_MAX: usize = 256;

/// A sealed segment of the working set.
#[derive(Clone, Copy, Debug)]
struct Member {
    index: usize,
    read_at: Option<Mono>,
    /// Whether the last read ended before the segment's end, so that its reader will return.
    has_reader: bool,
}

impl Member {
    const fn new(index: usize) -> Self {
        Self { index, read_at: None, has_reader: false }
    }
}

/// A log's segments in ascending order of base offset, ending with the active one. The list is
/// empty only if the log has not been opened.
///
/// It can be read as a slice, but only its own methods add or remove segments.
#[derive(Debug)]
pub(crate) struct SegmentList {
    segments: Vec<Segment>,
    /// The sealed segments of the working set, in ascending order.
    members: Vec<Member>,
    /// For the leading sealed segments, the largest timestamp up to and including each. It is
    /// computed when a search needs it.
    running_max: Vec<i64>,
}

impl SegmentList {
    pub(crate) fn new() -> Self {
        // Most logs have only one segment.
        Self::from(Vec::with_capacity(1))
    }

    /// Returns the capacity for `count` segments that lets a long log roll without being copied.
    /// Doubling would waste megabytes.
    pub(crate) const fn capacity_for(count: usize) -> usize {
        count + count / 16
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
        self.position(base).map(|index| &mut self[index])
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

    /// Returns whether any segment after segment `index` has data.
    pub(crate) fn has_data_after(&self, index: usize) -> bool {
        self.segments[index + 1..].iter().any(|segment| segment.bytes > 0)
    }

    /// Returns the indexes of the segments whose base offsets are in `bases`.
    pub(crate) fn starting_within(&self, bases: &Range<Offset>) -> Range<usize> {
        let count_below = |end| self.segments.partition_point(|segment| segment.base_offset < end);
        count_below(bases.start)..count_below(bases.end)
    }

    /// Records which segments have a `.txnindex` in a listing of the log's directory.
    pub(crate) fn mark_txn_indexes(&mut self, entries: &[DirEntry]) {
        for entry in entries.iter().filter(|entry| !entry.is_dir) {
            if let Some((base, TXN_INDEX_SUFFIX)) = parse_file_name(&entry.name)
                && let Some(index) = self.position(base)
            {
                self.segments[index].had_txn_index = true;
            }
        }
    }

    /// Visits the segments from index `first` on, which puts them into the working set.
    pub(crate) fn iter_mut_from(&mut self, first: usize) -> IterMut<'_, Segment> {
        self.members.retain(|member| member.index < first);
        self.members.extend((first..self.segments.len().saturating_sub(1)).map(Member::new));
        self.segments[first..].iter_mut()
    }

    /// Returns the indexes of the working set in ascending order.
    pub(crate) fn working_indexes(&self) -> impl Iterator<Item = usize> {
        self.members.iter().map(|member| member.index).chain(self.segments.len().checked_sub(1))
    }

    /// Returns the working set in ascending order.
    pub(crate) fn working_set(&self) -> impl Iterator<Item = &Segment> {
        self.working_indexes().map(|index| &self.segments[index])
    }

    /// Returns the base offsets of the working set, for a loop that changes the log.
    pub(crate) fn working_bases(&self) -> Vec<Offset> {
        self.working_set().map(|segment| segment.base_offset).collect()
    }

    /// Changes each segment of the working set, in ascending order.
    pub(crate) fn update_working_set(&mut self, mut update: impl FnMut(&mut Segment)) {
        for member in &self.members {
            update(&mut self.segments[member.index]);
        }
        if let Some(active) = self.segments.last_mut() {
            update(active);
        }
    }

    /// Adds a sealed segment to the working set, unless it is there.
    fn member(&mut self, index: usize) -> &mut Member {
        let place = self.members.partition_point(|member| member.index < index);
        if self.members.get(place).is_none_or(|member| member.index != index) {
            self.members.insert(place, Member::new(index));
        }
        &mut self.members[place]
    }

    /// Records a use of segment `index`, and whether its reader will need the segment again.
    pub(crate) fn record_read(&mut self, index: usize, now: Mono, has_reader: bool) {
        if !self.is_active(index) {
            *self.member(index) = Member { index, read_at: Some(now), has_reader };
        }
    }

    /// Returns whether a sealed segment has an open file or index entries in memory.
    #[inline]
    pub(crate) fn has_sealed_resources(&self) -> bool {
        self.members.iter().any(|member| self.segments[member.index].holds_resources())
    }

    /// Releases the sealed segments that have no reader, except for the `spare` last read ones.
    pub(crate) fn release_unused(&mut self, now: Mono, spare: usize) {
        self.members.sort_by_key(|member| Reverse(member.read_at));
        for (rank, member) in self.members.iter().enumerate() {
            let segment = &mut self.segments[member.index];
            let is_recent = member.read_at.is_some_and(|at| now < at.plus_ms(UNUSED_MS));
            let rank_max = if member.has_reader { READ_SEGMENTS_MAX } else { spare };
            if is_recent && rank < rank_max {
                segment.unload_large_indexes();
            } else {
                segment.release();
            }
        }

        self.members.sort_by_key(|member| member.index);
        self.shrink_working_set();
    }

    /// Removes the segments that are at rest from the working set.
    pub(crate) fn shrink_working_set(&mut self) {
        self.members.retain(|member| !self.segments[member.index].try_rest());
        self.members.shrink_to(2 * self.members.len());
    }

    /// Returns the total length of the segments from `index` on. It is not valid during recovery.
    pub(crate) fn bytes_from(&self, index: usize) -> u64 {
        let Some(first) = self.segments.get(index) else { return 0 };
        self.active().bytes_before - first.bytes_before + self.active().bytes
    }

    /// Computes the running totals again, because segments from index `first` on have changed.
    pub(crate) fn recount(&mut self, first: usize) {
        let (unchanged, changed) = self.segments.split_at_mut(first);
        let mut total = unchanged.last().map_or(0, |last| last.bytes_before + last.bytes);
        for segment in changed {
            segment.bytes_before = total;
            total += segment.bytes;
        }
        self.running_max.truncate(first);
    }

    /// Must be called when the known largest timestamp of the segment at `base` changes.
    pub(crate) fn on_timestamp_changed(&mut self, base: Offset) {
        self.running_max.truncate(self.index_of(base));
    }

    /// Returns the largest timestamp up to each of the leading sealed segments, as far as known.
    pub(crate) fn running_max(&mut self) -> &[i64] {
        let sealed = self.segments.len().saturating_sub(1);
        if self.running_max.capacity() < sealed {
            self.running_max.reserve_exact(Self::capacity_for(sealed) - self.running_max.len());
        }
        for segment in &self.segments[self.running_max.len()..sealed] {
            let Some(max) = segment.max_timestamp() else { break };
            let earlier = self.running_max.last().copied().unwrap_or(i64::MIN);
            self.running_max.push(earlier.max(max.timestamp));
        }
        &self.running_max
    }

    /// Returns the heap memory of the list and the indexes, in bytes.
    pub(crate) fn memory_bytes(&self) -> usize {
        self.working_set().map(Segment::memory_bytes).sum::<usize>()
            + self.segments.capacity() * size_of::<Segment>()
            + self.members.capacity() * size_of::<Member>()
            + self.running_max.capacity() * size_of::<i64>()
    }

    /// Adds a new active segment.
    pub(crate) fn push(&mut self, mut segment: Segment) {
        let base = segment.base_offset;
        debug_assert!(
            self.segments.last().is_none_or(|active| active.base_offset < base),
            "segment {base} does not follow the active one"
        );

        if let Some(sealed) = self.segments.last() {
            segment.bytes_before = sealed.bytes_before + sealed.bytes;
            self.members.push(Member::new(self.active_index()));
        }
        let count = self.segments.len();
        if count == self.segments.capacity() {
            self.segments.reserve_exact(Self::capacity_for(count + 1) - count);
        }
        self.segments.push(segment);
    }

    /// Puts one segment in the place of those in `range`, and returns them.
    pub(crate) fn replace(&mut self, range: Range<usize>, segment: Segment) -> Vec<Segment> {
        let replaced = self.segments.splice(range.clone(), [segment]).collect();
        debug_assert!(self.is_ascending(), "the new segment is out of order");

        self.renumber_members(range.start + 1..range.end);
        if !self.is_active(range.start) {
            self.member(range.start);
        }
        self.recount(range.start);
        replaced
    }

    /// Removes the segments in `range`, which is at either end of the list, and returns them.
    pub(crate) fn remove(&mut self, range: impl RangeBounds<usize>) -> Vec<Segment> {
        let is_prefix = range.contains(&0);
        let removed: Vec<Segment> = self.segments.drain(range).collect();
        let start = if is_prefix { 0 } else { self.segments.len() };
        self.renumber_members(start..start + removed.len());

        if is_prefix {
            self.running_max.drain(..removed.len().min(self.running_max.len()));
        }
        self.running_max.truncate(self.segments.len().saturating_sub(1));
        // The maxima remain valid unless a removed segment was newer than the first one.
        let first = self.segments.first().and_then(Segment::max_timestamp);
        if self.running_max.first().copied() != first.map(|max| max.timestamp) {
            self.running_max.clear();
        }
        removed
    }

    /// Adapts the working set to the removal of the segments that had these indexes.
    fn renumber_members(&mut self, removed: Range<usize>) {
        self.members.retain(|member| !removed.contains(&member.index));
        for member in self.members.iter_mut().filter(|member| member.index >= removed.end) {
            member.index -= removed.len();
        }
        self.members.retain(|member| member.index + 1 < self.segments.len());
    }

    pub(crate) fn retain(&mut self, keep: impl FnMut(&Segment) -> bool) {
        self.segments.retain(keep);
        *self = Self::from(std::mem::take(&mut self.segments));
    }

    pub(crate) fn clear(&mut self) {
        *self = Self::new();
    }

    pub(crate) fn close_files(&mut self) {
        self.update_working_set(|segment| {
            if let Some(working) = &mut segment.working {
                working.file = LazyFile::Closed;
            }
            segment.offset_index.close_file();
        });
    }

    /// Checks the working set and the running totals of a running log.
    pub(crate) fn check_summaries(&self) {
        let mut working = self.working_indexes().peekable();
        let mut bytes = self.bytes_from(0);
        let mut largest = None;
        for (index, segment) in self.segments.iter().enumerate() {
            let is_member = working.next_if_eq(&index).is_some();
            assert!(is_member || segment.is_at_rest(), "the working set lacks {segment:?}");

            assert_eq!(self.bytes_from(index), bytes, "the total length is current");
            bytes -= segment.bytes;

            largest = largest.max(segment.max_timestamp().map(|max| max.timestamp));
            let stored = self.running_max.get(index).copied();
            assert!(stored.is_none() || stored == largest, "the running maximum is current");
        }
        assert_eq!(working.next(), None, "the working set ascends");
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
        let sealed = 0..segments.len().saturating_sub(1);
        let members =
            sealed.filter(|index| !segments[*index].is_at_rest()).map(Member::new).collect();
        let mut list = Self { segments, members, running_max: Vec::new() };
        list.recount(0);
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
        if !self.is_active(index) {
            self.member(index);
        }
        &mut self.segments[index]
    }
}
