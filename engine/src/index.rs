//! A segment's two sparse indexes: offset to file position, and timestamp to offset.
//!
//! ```text
//!  .index       8 bytes an entry: relative offset u32 | position u32      both strictly grow
//!  .timeindex  12 bytes an entry: timestamp i64 | relative offset u32     both strictly grow
//! ```
//!
//! An offset entry holds a batch's **last** offset, relative to the segment's base, and the
//! position where the batch starts. A time entry holds the largest timestamp up to and including
//! the batch that ends at its offset. Entries are kept in memory in the big-endian file format, so
//! loading and flushing need no conversion.
//!
//! The file holds a prefix of the entries, and `tail` holds the newer ones. The prefix need not be
//! in memory ([`SparseIndex::unload`]). This file does no I/O: see `log/index_flushing.rs` and
//! `log/index_lookup.rs`. Source: Kafka's `OffsetIndex` and `TimeIndex`.

pub(crate) mod lookup;
pub(crate) mod rebuild;
pub(crate) mod search;

use millrace_io::FileRef;

/// The size in bytes of an offset index entry.
pub const OFFSET_ENTRY_BYTES: usize = 8;
/// The size in bytes of a time index entry.
pub const TIME_ENTRY_BYTES: usize = 12;

/// The size in bytes up to which the stored entries of an index in use are kept in memory.
const LOADED_BYTES_MAX: u32 = 16 << 10;

/// An index of `ENTRY`-byte entries, made up of the stored entries and an unflushed tail.
#[derive(Debug)]
pub(crate) struct SparseIndex<const ENTRY: usize> {
    /// The size in bytes of the entries in the file.
    stored_bytes: u32,
    /// The number of bytes at the start of the tail that are being written.
    flushing_bytes: u32,
    resources: Option<Box<Resources>>,
}

/// What an index holds only while it is in use.
#[derive(Debug, Default)]
struct Resources {
    /// The stored entries, if they are in memory. An empty file needs no loading.
    loaded: Option<Box<[u8]>>,
    /// The entries that are not in the file yet.
    tail: Vec<u8>,
    /// The file, if a lookup has opened it.
    file: Option<FileRef>,
    /// The relative offset at which the next upload starts, and the position that was found for it.
    upload_start: Option<(u32, u64)>,
}

impl<const ENTRY: usize> SparseIndex<ENTRY> {
    /// Creates an index whose file is empty or missing.
    pub(crate) fn empty() -> Self {
        Self::stored(0)
    }

    /// Creates an index whose file holds `bytes` of entries that are not loaded yet.
    pub(crate) fn stored(bytes: u32) -> Self {
        Self {
            stored_bytes: bytes - bytes % Self::entry_bytes(),
            flushing_bytes: 0,
            resources: None,
        }
    }

    /// Creates a loaded index from the valid entries at the start of its file.
    pub(crate) fn from_file(entries: &[u8]) -> Self {
        let mut index = Self::stored(u32::try_from(entries.len()).expect("a read is below 4 GiB"));
        index.load(entries);
        index
    }

    fn entry_bytes() -> u32 {
        u32::try_from(ENTRY).expect("an entry has a few bytes")
    }

    fn resources_mut(&mut self) -> &mut Resources {
        self.resources.get_or_insert_default()
    }

    fn loaded(&self) -> &[u8] {
        self.resources.as_ref().and_then(|held| held.loaded.as_deref()).unwrap_or_default()
    }

    #[inline]
    fn tail(&self) -> &[u8] {
        self.resources.as_ref().map_or(&[], |held| &held.tail)
    }

    /// True if every entry is in memory.
    pub(crate) fn is_loaded(&self) -> bool {
        self.loaded().len() == self.stored_bytes as usize
    }

    /// Returns whether the stored entries are few enough to be kept in memory.
    pub(crate) const fn is_small(&self) -> bool {
        self.stored_bytes <= LOADED_BYTES_MAX
    }

    /// Returns whether the index has memory or an open file.
    pub(crate) const fn holds_resources(&self) -> bool {
        self.resources.is_some()
    }

    pub(crate) fn file(&self) -> Option<&FileRef> {
        self.resources.as_ref()?.file.as_ref()
    }

    /// Keeps the file open for later lookups.
    pub(crate) fn keep_open(&mut self, file: FileRef) {
        self.resources_mut().file = Some(file);
    }

    pub(crate) fn close_file(&mut self) {
        if let Some(held) = &mut self.resources {
            held.file = None;
        }
    }

    /// Returns the size in bytes of the entries in the file.
    pub(crate) const fn stored_bytes(&self) -> u32 {
        self.stored_bytes
    }

    /// Returns the size in bytes of all entries, stored or not.
    pub(crate) fn bytes_total(&self) -> usize {
        self.stored_bytes as usize + self.tail().len()
    }

    /// Returns the size in bytes of the entries that are neither stored nor being written.
    pub(crate) fn unflushed_bytes(&self) -> usize {
        self.tail().len() - self.flushing_bytes as usize
    }

    /// Returns whether a flush is in flight.
    pub(crate) const fn is_flushing(&self) -> bool {
        self.flushing_bytes > 0
    }

    /// Loads the file's entries. `bytes` must be `stored_bytes` long.
    pub(crate) fn load(&mut self, bytes: &[u8]) {
        assert_eq!(bytes.len(), self.stored_bytes as usize, "the file's entries, all of them");
        if !bytes.is_empty() {
            self.resources_mut().loaded = Some(bytes.into());
        }
    }

    /// Counts rebuilt entries as stored if `file` already ends with exactly those.
    pub(crate) fn keep_stored(&mut self, file: &[u8]) {
        let rest = file.get(self.stored_bytes as usize..).unwrap_or_default();
        if !rest.is_empty() && rest.len().is_multiple_of(ENTRY) && self.tail().starts_with(rest) {
            // The entries move out of the tail as they would after a successful flush.
            self.flushing_bytes = u32::try_from(rest.len()).unwrap_or(0);
            self.end_flush(true);
        }
    }

    /// Closes the file, and frees everything except the entries that are not stored yet.
    pub(crate) fn unload(&mut self) {
        match &mut self.resources {
            Some(held) if !held.tail.is_empty() => {
                held.loaded = None;
                held.file = None;
            }
            Some(_) | None => self.resources = None,
        }
    }

    /// Leaves the stored entries to the page cache, unless they are few.
    pub(crate) fn unload_if_large(&mut self) {
        if !self.is_small()
            && let Some(held) = &mut self.resources
        {
            held.loaded = None;
        }
    }

    /// Starts a flush and returns the bytes to write at position `stored_bytes` of the file.
    pub(crate) fn begin_flush(&mut self) -> &[u8] {
        assert!(!self.is_flushing(), "one flush at a time");
        self.flushing_bytes = u32::try_from(self.tail().len()).unwrap_or(u32::MAX);
        self.tail()
    }

    /// Ends the flush that [`Self::begin_flush`] started. `written` is true if the write succeeded.
    pub(crate) fn end_flush(&mut self, written: bool) {
        let bytes = std::mem::take(&mut self.flushing_bytes);
        if !written || bytes == 0 {
            return;
        }

        let is_loaded = self.is_loaded();
        let held = self.resources_mut();
        let unflushed = held.tail.split_off(bytes as usize);
        let flushed = std::mem::replace(&mut held.tail, unflushed);

        if is_loaded {
            let stored = held.loaded.as_deref().unwrap_or_default();
            held.loaded = Some([stored, &flushed].concat().into_boxed_slice());
        }
        self.stored_bytes += bytes;
    }

    /// Returns the number of entries in memory, which is all of them if [`Self::is_loaded`].
    fn count(&self) -> usize {
        (self.loaded().len() + self.tail().len()) / ENTRY
    }

    /// Returns the in-memory entry at `index`.
    fn entry(&self, index: usize) -> [u8; ENTRY] {
        let position = index * ENTRY;
        let loaded = self.loaded();
        let bytes = if position < loaded.len() {
            &loaded[position..position + ENTRY]
        } else {
            &self.tail()[position - loaded.len()..position - loaded.len() + ENTRY]
        };

        let mut entry = [0; ENTRY];
        entry.copy_from_slice(bytes);
        entry
    }

    /// Returns the last in-memory entry that satisfies `at_most`, which must be true for a prefix.
    fn last_where(&self, at_most: impl Fn(&[u8; ENTRY]) -> bool) -> Option<[u8; ENTRY]> {
        self.count_where(at_most).checked_sub(1).map(|index| self.entry(index))
    }

    /// Counts the in-memory entries that satisfy `at_most`, which must be true for a prefix.
    fn count_where(&self, at_most: impl Fn(&[u8; ENTRY]) -> bool) -> usize {
        let mut low = 0;
        let mut high = self.count();
        while low < high {
            let middle = low + (high - low) / 2;
            if at_most(&self.entry(middle)) {
                low = middle + 1;
            } else {
                high = middle;
            }
        }
        low
    }

    fn last(&self) -> Option<[u8; ENTRY]> {
        self.count().checked_sub(1).map(|index| self.entry(index))
    }

    /// Returns the heap memory in use, in bytes.
    pub(crate) fn memory_bytes(&self) -> usize {
        let held = self.resources.as_ref();
        self.loaded().len() + held.map_or(0, |held| size_of::<Resources>() + held.tail.capacity())
    }
}

/// An entry of the offset index.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct OffsetEntry {
    /// Last offset of the batch, relative to the segment's base.
    pub(crate) relative: u32,
    /// The byte position at which the batch starts.
    pub(crate) position: u32,
}

impl OffsetEntry {
    fn decode(bytes: [u8; OFFSET_ENTRY_BYTES]) -> Self {
        Self { relative: u32_at(&bytes, 0), position: u32_at(&bytes, 4) }
    }
}

/// An entry of the time index.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct TimeEntry {
    /// The largest timestamp so far, in milliseconds.
    pub(crate) timestamp: i64,
    /// The last offset of the batch with that timestamp, relative to the segment's base.
    pub(crate) relative: u32,
}

impl TimeEntry {
    fn decode(bytes: [u8; TIME_ENTRY_BYTES]) -> Self {
        let high = u32_at(&bytes, 0);
        let low = u32_at(&bytes, 4);
        Self {
            timestamp: ((u64::from(high) << 32) | u64::from(low)) as i64,
            relative: u32_at(&bytes, 8),
        }
    }
}

/// Reads a big-endian `u32` at a position within an entry.
fn u32_at(entry: &[u8], at: usize) -> u32 {
    u32::from_be_bytes([entry[at], entry[at + 1], entry[at + 2], entry[at + 3]])
}

/// The offset index of a segment.
pub(crate) type OffsetIndex = SparseIndex<OFFSET_ENTRY_BYTES>;
/// The time index of a segment.
pub(crate) type TimeIndex = SparseIndex<TIME_ENTRY_BYTES>;

impl OffsetIndex {
    /// Creates an index for a file that is known to be missing. It claims one entry, so loading
    /// fails and the index is rebuilt from the batches.
    pub(crate) fn missing() -> Self {
        Self::stored(Self::entry_bytes())
    }

    /// Adds an entry, unless its offset is not greater than the last entry's.
    pub(crate) fn push(&mut self, entry: OffsetEntry) {
        if self.last_entry().is_some_and(|last| last.relative >= entry.relative) {
            return;
        }

        let tail = &mut self.resources_mut().tail;
        tail.extend_from_slice(&entry.relative.to_be_bytes());
        tail.extend_from_slice(&entry.position.to_be_bytes());
    }

    /// The last entry in memory.
    pub(crate) fn last_entry(&self) -> Option<OffsetEntry> {
        self.last().map(OffsetEntry::decode)
    }

    /// Returns the first in-memory entry whose batch starts at or after `position`.
    pub(crate) fn entry_from(&self, position: u64) -> Option<OffsetEntry> {
        let is_before = |bytes: &[u8; OFFSET_ENTRY_BYTES]| {
            u64::from(OffsetEntry::decode(*bytes).position) < position
        };
        let index = self.count_where(is_before);
        if index == self.count() {
            return None;
        }
        Some(OffsetEntry::decode(self.entry(index)))
    }

    /// Returns the last in-memory entry whose batch ends at or before the offset `relative`.
    fn entry_before(&self, relative: u32) -> Option<OffsetEntry> {
        self.last_where(|bytes| OffsetEntry::decode(*bytes).relative <= relative)
            .map(OffsetEntry::decode)
    }

    /// Returns the position that a lookup has found for an upload from the offset `relative`.
    pub(crate) fn upload_start(&self, relative: u32) -> Option<u64> {
        let (offset, position) = self.resources.as_ref()?.upload_start?;
        (offset == relative).then_some(position)
    }

    pub(crate) fn set_upload_start(&mut self, relative: u32, position: u64) {
        self.resources_mut().upload_start = Some((relative, position));
    }
}

impl TimeIndex {
    /// Adds an entry, unless its timestamp or offset is not greater than the last entry's.
    pub(crate) fn push(&mut self, entry: TimeEntry) {
        let is_newer =
            |last: TimeEntry| entry.timestamp > last.timestamp && entry.relative > last.relative;
        if self.last_entry().is_some_and(|last| !is_newer(last)) || entry.timestamp < 0 {
            return;
        }

        let tail = &mut self.resources_mut().tail;
        tail.extend_from_slice(&entry.timestamp.to_be_bytes());
        tail.extend_from_slice(&entry.relative.to_be_bytes());
    }

    /// The last entry in memory.
    pub(crate) fn last_entry(&self) -> Option<TimeEntry> {
        self.last().map(TimeEntry::decode)
    }

    /// Returns the last entry with a timestamp of at most `timestamp`. Records with larger
    /// timestamps come after it.
    pub(crate) fn entry_before(&self, timestamp: i64) -> Option<TimeEntry> {
        self.last_where(|bytes| TimeEntry::decode(*bytes).timestamp <= timestamp)
            .map(TimeEntry::decode)
    }
}

/// Returns the length of the valid prefix of an offset index file: the entries that strictly
/// increase and point below `segment_bytes`.
///
/// A preallocated file, such as that of Kafka's active segment, ends in zeros, which are excluded.
pub(crate) fn valid_offset_bytes(bytes: &[u8], segment_bytes: u64) -> usize {
    let mut previous: Option<OffsetEntry> = None;
    valid_prefix::<OFFSET_ENTRY_BYTES>(bytes, |raw| {
        let entry = OffsetEntry::decode(raw);
        let grows = previous
            .is_none_or(|last| entry.relative > last.relative && entry.position > last.position);
        // Position 0 never gets an entry, so a zero entry is preallocated space.
        let is_zero = entry.relative == 0 && entry.position == 0;
        previous = Some(entry);
        grows && !is_zero && u64::from(entry.position) < segment_bytes
    })
}

/// Returns the length of the valid prefix of a time index file. See [`valid_offset_bytes`].
pub(crate) fn valid_time_bytes(bytes: &[u8]) -> usize {
    let mut previous: Option<TimeEntry> = None;
    valid_prefix::<TIME_ENTRY_BYTES>(bytes, |raw| {
        let entry = TimeEntry::decode(raw);
        let grows = previous
            .is_none_or(|last| entry.timestamp > last.timestamp && entry.relative >= last.relative);
        let is_blank = entry.timestamp == 0 && entry.relative == 0;
        previous = Some(entry);
        grows && !is_blank
    })
}

/// Returns the length of the leading entries that satisfy `is_valid`.
fn valid_prefix<const ENTRY: usize>(
    bytes: &[u8],
    mut is_valid: impl FnMut([u8; ENTRY]) -> bool,
) -> usize {
    let (entries, _) = bytes.as_chunks::<ENTRY>();
    entries.iter().take_while(|entry| is_valid(**entry)).count() * ENTRY
}

/// Returns the length of the time index entries up to and including `relative`, and the last of
/// them. With `None`, no entries are kept.
pub(crate) fn time_entries_until(
    bytes: &[u8],
    relative: Option<u32>,
) -> (usize, Option<TimeEntry>) {
    let mut last = None;
    let kept = valid_prefix::<TIME_ENTRY_BYTES>(bytes, |raw| {
        let entry = TimeEntry::decode(raw);
        let keep = relative.is_some_and(|relative| entry.relative <= relative);
        if keep {
            last = Some(entry);
        }
        keep
    });
    (kept, last)
}

/// Returns the length of the offset index entries below `relative`, and the last of them.
pub(crate) fn offset_entries_before(bytes: &[u8], relative: u32) -> (usize, Option<OffsetEntry>) {
    let mut last = None;
    let kept = valid_prefix::<OFFSET_ENTRY_BYTES>(bytes, |raw| {
        let entry = OffsetEntry::decode(raw);
        let keep = entry.relative < relative;
        if keep {
            last = Some(entry);
        }
        keep
    });
    (kept, last)
}

#[cfg(test)]
mod tests {
    use super::*;

    impl OffsetIndex {
        fn position_before(&self, relative: u32) -> u32 {
            self.entry_before(relative).map_or(0, |entry| entry.position)
        }
    }

    /// Returns an index of 100 entries (800 bytes), spaced 10 offsets and 4,200 bytes apart.
    fn filled() -> OffsetIndex {
        let mut index = OffsetIndex::empty();
        for step in 1..=100_u32 {
            index.push(OffsetEntry { relative: step * 10, position: step * 4200 });
        }
        index
    }

    #[test]
    fn lookup_gives_the_last_batch_that_ends_at_or_before_the_offset() {
        let index = filled();
        // The entries are (10, 4200), (20, 8400) and so on, up to (1000, 420,000).
        assert_eq!(index.position_before(9), 0);
        assert_eq!(index.position_before(10), 4200);
        assert_eq!(index.position_before(19), 4200);
        assert_eq!(index.position_before(20), 8400);
        assert_eq!(index.position_before(u32::MAX), 420_000);
    }

    #[test]
    fn a_flush_moves_entries_to_the_file_and_a_load_brings_them_back() {
        let mut index = filled();
        let file = index.begin_flush().to_vec();
        index.push(OffsetEntry { relative: 2000, position: 500_000 });
        index.end_flush(true);
        assert_eq!((file.len(), index.stored_bytes(), index.unflushed_bytes()), (800, 800, 8));
        assert_eq!(index.position_before(20), 8400);

        index.unload();
        assert!(!index.is_loaded());

        index.load(&file);
        assert_eq!(index.position_before(20), 8400);
        assert_eq!(index.position_before(2000), 500_000);
    }

    #[test]
    fn a_failed_flush_keeps_the_entries() {
        let mut index = filled();
        index.begin_flush();
        index.end_flush(false);
        assert_eq!((index.stored_bytes(), index.unflushed_bytes()), (0, 800));
    }

    #[test]
    fn trailing_zeros_and_positions_beyond_the_segment_are_invalid() {
        let mut index = filled();
        let mut file = index.begin_flush().to_vec();
        file.resize(2000, 0);
        // There are 100 entries of 8 bytes, and the last one points at byte 420,000.
        assert_eq!(valid_offset_bytes(&file, 1 << 20), 800);
        assert_eq!(valid_offset_bytes(&file, 420_000), 792);
        assert_eq!(valid_time_bytes(&[0; 1200]), 0);
    }

    #[test]
    fn time_entries_that_do_not_increase_are_skipped() {
        let mut index = TimeIndex::empty();
        index.push(TimeEntry { timestamp: 5, relative: 1 });
        index.push(TimeEntry { timestamp: 5, relative: 2 });
        index.push(TimeEntry { timestamp: 9, relative: 3 });

        assert_eq!(index.bytes_total(), 24);
        assert_eq!(index.entry_before(8).map(|entry| entry.relative), Some(1));
        assert_eq!(index.entry_before(4), None);
    }
}
