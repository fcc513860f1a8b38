//! Finds an entry of an index file by reading a few small windows of it. The caller does the I/O.
//!
//! Offsets and positions usually grow evenly, so the search interpolates and mostly needs one
//! window. If that fails repeatedly, every other read halves the remaining range.

use std::ops::Range;

use crate::index::{
    OFFSET_ENTRY_BYTES, OffsetEntry, OffsetIndex, TIME_ENTRY_BYTES, TimeEntry, TimeIndex,
    valid_offset_bytes, valid_time_bytes,
};

/// The number of entries that one read examines.
const WINDOW_ENTRIES: u32 = 256;
/// The number of reads before the first bisection.
const INTERPOLATED_READS: u32 = 3;

/// The entry that a lookup wants.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Query {
    /// The last offset entry with at most this relative offset.
    Offset(u32),
    /// The first offset entry with at least this position.
    Position(u64),
    /// The last time entry with at most this timestamp.
    Time(i64),
}

/// An entry of either index.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Entry {
    Offset(OffsetEntry),
    Time(TimeEntry),
    /// No entry matches.
    None,
}

impl Entry {
    /// Returns the position of an offset entry, or else the start of the segment.
    pub(crate) fn position(self) -> u64 {
        match self {
            Self::Offset(entry) => entry.position.into(),
            Self::Time(_) | Self::None => 0,
        }
    }

    /// Returns the entry's offset, relative to the segment's base.
    pub(crate) const fn relative(self) -> Option<u32> {
        match self {
            Self::Offset(entry) => Some(entry.relative),
            Self::Time(entry) => Some(entry.relative),
            Self::None => None,
        }
    }

    const fn may_precede(self, next: Self) -> bool {
        match (self, next) {
            (Self::Offset(a), Self::Offset(b)) => {
                a.relative < b.relative && a.position < b.position
            }
            (Self::Time(a), Self::Time(b)) => a.timestamp < b.timestamp && a.relative <= b.relative,
            _ => true,
        }
    }
}

impl Query {
    /// Returns the result if the entries in memory determine it.
    pub(crate) fn find_in_memory(self, offsets: &OffsetIndex, times: &TimeIndex) -> Option<Entry> {
        let is_loaded = if self.is_by_time() { times.is_loaded() } else { offsets.is_loaded() };
        if !is_loaded && !self.has_reached(self.first_in_memory(offsets, times)) {
            return None;
        }

        let entry = match self {
            Self::Offset(relative) => offsets.entry_before(relative).map(Entry::Offset),
            Self::Position(position) => offsets.entry_from(position).map(Entry::Offset),
            Self::Time(timestamp) => times.entry_before(timestamp).map(Entry::Time),
        };
        Some(entry.unwrap_or(Entry::None))
    }

    pub(crate) const fn is_by_time(self) -> bool {
        matches!(self, Self::Time(_))
    }

    fn first_in_memory(self, offsets: &OffsetIndex, times: &TimeIndex) -> Entry {
        self.decode(if self.is_by_time() { times.tail() } else { offsets.tail() })
    }

    fn entry_bytes(self) -> u32 {
        if self.is_by_time() { TimeIndex::entry_bytes() } else { OffsetIndex::entry_bytes() }
    }

    /// Decodes the first entry of `bytes`.
    fn decode(self, bytes: &[u8]) -> Entry {
        let entry = if self.is_by_time() {
            bytes.first_chunk::<TIME_ENTRY_BYTES>().map(|raw| Entry::Time(TimeEntry::decode(*raw)))
        } else {
            let raw = bytes.first_chunk::<OFFSET_ENTRY_BYTES>();
            raw.map(|raw| Entry::Offset(OffsetEntry::decode(*raw)))
        };
        entry.unwrap_or(Entry::None)
    }

    /// Returns the largest key of the entries before the boundary that the query seeks.
    fn target(self) -> i128 {
        match self {
            Self::Offset(relative) => relative.into(),
            Self::Position(position) => i128::from(position) - 1,
            Self::Time(timestamp) => timestamp.into(),
        }
    }

    fn key(self, entry: Entry) -> Option<i128> {
        match (self, entry) {
            (Self::Position(_), Entry::Offset(entry)) => Some(entry.position.into()),
            (_, Entry::Offset(entry)) => Some(entry.relative.into()),
            (_, Entry::Time(entry)) => Some(entry.timestamp.into()),
            (_, Entry::None) => None,
        }
    }

    fn has_reached(self, entry: Entry) -> bool {
        self.key(entry).is_some_and(|key| key <= self.target())
    }
}

/// The file is too short, or its entries do not increase or point beyond the segment.
#[derive(Debug)]
pub(crate) struct InvalidIndex;

/// The progress of a search in an index file.
#[derive(Clone, Debug)]
pub(crate) struct FileSearch {
    query: Query,
    entry_count: u32,
    /// The entries that have not been compared with the target, and their two neighbors.
    remaining: Range<u32>,
    before: Entry,
    after: Entry,
    segment_offsets: u32,
    segment_bytes: u64,
    reads: u32,
}

impl FileSearch {
    /// Starts a search for which [`Query::find_in_memory`] has no result.
    pub(crate) fn new(
        query: Query,
        offsets: &OffsetIndex,
        times: &TimeIndex,
        segment_offsets: u32,
        segment_bytes: u64,
    ) -> Self {
        let stored = if query.is_by_time() { times.stored_bytes() } else { offsets.stored_bytes() };
        let entry_count = stored / query.entry_bytes();
        Self {
            query,
            entry_count,
            remaining: 0..entry_count,
            before: Entry::None,
            after: query.first_in_memory(offsets, times),
            segment_offsets,
            segment_bytes,
            reads: 0,
        }
    }

    pub(crate) const fn query(&self) -> Query {
        self.query
    }

    /// Returns the byte range to read next. It has one more entry at each end of the window, so
    /// that every entry that is used is checked against both of its neighbors.
    pub(crate) fn next_read(&self) -> Range<u32> {
        let window = self.window();
        let size = self.query.entry_bytes();
        window.start.saturating_sub(1) * size..(window.end + 1).min(self.entry_count) * size
    }

    /// Examines the bytes of [`Self::next_read`]. Returns `None` if another read is needed.
    pub(crate) fn feed(&mut self, bytes: &[u8]) -> Result<Option<Entry>, InvalidIndex> {
        let query = self.query;
        let read = self.next_read();
        let valid_bytes = if query.is_by_time() {
            valid_time_bytes(bytes)
        } else {
            valid_offset_bytes(bytes, self.segment_bytes)
        };
        if valid_bytes != read.len() {
            return Err(InvalidIndex);
        }

        let mut window = self.window();
        let entry_at = |index: u32| {
            query.decode(&bytes[(index * query.entry_bytes() - read.start) as usize..])
        };
        if !self.before.may_precede(entry_at(window.start))
            || !entry_at(window.end - 1).may_precede(self.after)
        {
            return Err(InvalidIndex);
        }

        while !window.is_empty() {
            let middle = window.start.midpoint(window.end);
            let entry = entry_at(middle);
            if query.has_reached(entry) {
                window.start = middle + 1;
                self.remaining.start = middle + 1;
                self.before = entry;
            } else {
                window.end = middle;
                self.remaining.end = middle;
                self.after = entry;
            }
        }

        self.reads += 1;
        let result = if matches!(query, Query::Position(_)) { self.after } else { self.before };
        Ok(self.remaining.is_empty().then_some(result))
    }

    fn window(&self) -> Range<u32> {
        let Range { start, end } = self.remaining;
        let may_interpolate = self.reads < INTERPOLATED_READS || self.reads.is_multiple_of(2);
        let center = if may_interpolate { self.interpolate() } else { start.midpoint(end) };

        let latest = end.saturating_sub(WINDOW_ENTRIES);
        let first = center.saturating_sub(WINDOW_ENTRIES / 2).min(latest).max(start);
        first..(first + WINDOW_ENTRIES).min(end)
    }

    /// Estimates where the target is. A time index has unknown bounds, so its ends are read first.
    fn interpolate(&self) -> u32 {
        let Range { start, end } = self.remaining;
        let (lowest, highest) = match self.query {
            Query::Offset(_) => (Some(0), Some(self.segment_offsets.into())),
            Query::Position(_) => (Some(0), Some(self.segment_bytes.into())),
            Query::Time(_) => (None, None),
        };
        let Some(high) = self.query.key(self.after).or(highest) else { return end };
        let Some(low) = self.query.key(self.before).or(lowest) else { return start };

        let span = (high - low).max(1);
        let skipped = (self.query.target() - low).clamp(0, span) * i128::from(end - start) / span;
        start + u32::try_from(skipped).expect("the estimate is within the range")
    }
}
