//! One segment: a `.log` file, its indexes, and the metadata that is known without reading them.
//!
//! ```text
//!  base_offset                                                     base_offset of the next segment
//!  ┌─────────────────────────────────────┬──────────────┐ ← preallocated, beyond the length
//!  │ whole batches, `bytes` long         │ (no bytes)   │
//!  └─────────────────────────────────────┴──────────────┘
//! ```
//!
//! This module describes only *written* data. `append.rs` tracks batches that are still in flight.
//! Files and indexes are opened lazily, so an unused segment costs only its struct. File names
//! follow Kafka's `LogFileUtils`.

pub(crate) mod age;
pub(crate) mod list;
mod reservation;
mod working;

use std::ops::{Deref, DerefMut};
use std::path::{Path, PathBuf};

use crate::Offset;
use crate::batch::BatchHeader;
use crate::builder::NO_TIMESTAMP;
use crate::index::lookup::FoundEntries;
use crate::index::search::{Entry, Query};
use crate::index::{OffsetEntry, OffsetIndex, TimeEntry, TimeIndex};
use crate::segment::age::SegmentTimes;
use crate::segment::working::WorkingState;

pub(crate) use working::LazyFile;

/// Returns the name of a segment's `.log` file, which is its base offset in 20 digits.
pub fn log_name(base_offset: Offset) -> String {
    file_name(base_offset, LOG_SUFFIX)
}

/// Returns the name of the segment file with this base offset and suffix.
pub fn file_name(base_offset: Offset, suffix: &str) -> String {
    format!("{:020}{suffix}", base_offset.0)
}

/// Returns the name of a segment file while compaction writes it.
pub(crate) fn cleaned_name(base_offset: Offset, suffix: &str) -> String {
    format!("{}{CLEANED_SUFFIX}", file_name(base_offset, suffix))
}

/// Returns the name of a compacted segment file that is about to replace others.
pub(crate) fn swap_name(base_offset: Offset, suffix: &str) -> String {
    format!("{}{SWAP_SUFFIX}", file_name(base_offset, suffix))
}

/// Splits a segment file name into its offset and its suffix, which starts at the first dot.
pub fn parse_file_name(name: &str) -> Option<(Offset, &str)> {
    let (digits, suffix) = name.split_at_checked(20)?;
    if !digits.bytes().all(|byte| byte.is_ascii_digit()) || !suffix.starts_with('.') {
        return None;
    }
    digits.parse().ok().map(|offset| (Offset(offset), suffix))
}

/// The suffix of the file that holds a segment's batches.
pub const LOG_SUFFIX: &str = ".log";
/// Suffix of the offset index.
pub const OFFSET_INDEX_SUFFIX: &str = ".index";
/// Suffix of the time index.
pub const TIME_INDEX_SUFFIX: &str = ".timeindex";
/// Suffix of the index of aborted transactions.
pub const TXN_INDEX_SUFFIX: &str = ".txnindex";
/// The suffix of a producer state snapshot.
pub const SNAPSHOT_SUFFIX: &str = ".snapshot";
/// An empty marker file, which shows that an fsync was started during this boot and is not known to
/// have succeeded.
pub(crate) const SYNC_PENDING_FILE: &str = "sync-pending";
/// The extra suffix of a deleted segment's files until they are removed.
pub const DELETED_SUFFIX: &str = ".deleted";
/// The extra suffix of files that compaction is writing.
pub(crate) const CLEANED_SUFFIX: &str = ".cleaned";
/// The extra suffix of complete compaction output that is about to replace other files.
pub const SWAP_SUFFIX: &str = ".swap";

/// The suffix of an empty file that marks a segment as lacking records.
pub(crate) const LOST_SUFFIX: &str = ".lost";
/// The suffix of an empty file with which the operator gives up the records that a segment lacks.
pub const SKIP_SUFFIX: &str = ".skip";
/// The suffix of an empty file before whose offset the log does not start.
pub(crate) const START_SUFFIX: &str = ".start";

/// The files a segment may have.
pub(crate) const SEGMENT_SUFFIXES: [&str; 5] =
    [LOG_SUFFIX, OFFSET_INDEX_SUFFIX, TIME_INDEX_SUFFIX, TXN_INDEX_SUFFIX, SNAPSHOT_SUFFIX];

/// How a segment's files are deleted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum DeletionMode {
    /// The files are renamed to `.deleted` and removed later.
    Rename,
    /// Like `Rename`, for an empty segment, which has only a `.log` file.
    RenameEmpty,
    /// The files are removed immediately.
    Remove,
}

/// The largest timestamp of a segment and the last offset of the batch that has it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MaxTimestamp {
    /// The timestamp in Unix milliseconds, or -1 if no record has one.
    pub timestamp: i64,
    /// The last offset of the first batch with that timestamp, or -1 if there is none.
    pub offset: Offset,
}

impl MaxTimestamp {
    /// No record has a timestamp.
    pub const NONE: Self = Self { timestamp: NO_TIMESTAMP, offset: Offset(-1) };
    const UNKNOWN: Self = Self { timestamp: UNKNOWN_TIMESTAMP, ..Self::NONE };
}

/// The placeholder for an unknown timestamp, which is smaller than an `Option`.
pub(crate) const UNKNOWN_TIMESTAMP: i64 = i64::MIN;

/// The in-memory state of one segment. A node has a thousand for each terabyte, so fields that an
/// unused one does not need belong in [`WorkingState`].
#[derive(Debug)]
pub(crate) struct Segment {
    /// The offset in the segment's file name. No batch in the segment starts below it.
    pub(crate) base_offset: Offset,
    /// The length in bytes of the complete batches that were written.
    pub(crate) bytes: u64,
    /// The number of those bytes that are known to be durable.
    pub(crate) synced_bytes: u64,
    /// Whether the file was truncated since its last sync, which also requires a sync.
    pub(crate) is_truncated: bool,
    max_timestamp: MaxTimestamp,
    first_timestamp: i64,
    /// The creation or modification time in Unix milliseconds.
    pub(crate) touched_ms: i64,
    /// The offset index, stored in `.index`.
    pub(crate) offset_index: OffsetIndex,
    /// The time index, stored in `.timeindex`.
    pub(crate) time_index: TimeIndex,
    /// Whether the segment is sealed but its index files are not known to be durable.
    pub(crate) is_index_unsynced: bool,
    /// Whether the segment is quarantined because its whole file was removed or emptied.
    pub(crate) is_removed: bool,
    /// The running total of the earlier segments' lengths, which the list maintains.
    bytes_before: u64,
    /// The least number of entries that the segment's `.txnindex` must have.
    pub(crate) abort_count: u32,
    /// Whether the segment had a `.txnindex` when the log was opened. Its entries may be uncounted.
    pub(crate) had_txn_index: bool,
    working: Option<Box<WorkingState>>,
}

impl Segment {
    /// Creates an empty segment.
    pub(crate) fn empty(base_offset: Offset, now_ms: i64) -> Self {
        Self {
            base_offset,
            bytes: 0,
            synced_bytes: 0,
            is_truncated: false,
            max_timestamp: MaxTimestamp::NONE,
            first_timestamp: UNKNOWN_TIMESTAMP,
            touched_ms: now_ms,
            offset_index: OffsetIndex::empty(),
            time_index: TimeIndex::empty(),
            is_index_unsynced: false,
            is_removed: false,
            bytes_before: 0,
            abort_count: 0,
            had_txn_index: false,
            working: None,
        }
    }

    /// Creates the state of a segment found on disk, from the lengths of its files.
    pub(crate) fn on_disk(
        base_offset: Offset,
        bytes: u64,
        indexes: IndexBytes,
        modified_ms: i64,
    ) -> Self {
        Self {
            bytes,
            synced_bytes: bytes,
            max_timestamp: MaxTimestamp::UNKNOWN,
            offset_index: OffsetIndex::stored(indexes.offsets),
            time_index: TimeIndex::stored(indexes.times),
            ..Self::empty(base_offset, modified_ms)
        }
    }

    /// Returns the largest timestamp, or `None` if it is unknown until the time index is read.
    #[inline]
    pub(crate) fn max_timestamp(&self) -> Option<MaxTimestamp> {
        (self.max_timestamp.timestamp != UNKNOWN_TIMESTAMP).then_some(self.max_timestamp)
    }

    pub(crate) const fn set_max_timestamp(&mut self, max: Option<MaxTimestamp>) {
        self.max_timestamp = match max {
            None => MaxTimestamp::UNKNOWN,
            // A corrupt time index may hold the placeholder, and must not be read again forever.
            Some(max) if max.timestamp == UNKNOWN_TIMESTAMP => MaxTimestamp::NONE,
            Some(max) => max,
        };
    }

    /// Returns the first batch's largest timestamp, if known. `segment.ms` measures the age from it.
    pub(crate) fn first_timestamp(&self) -> Option<i64> {
        (self.first_timestamp != UNKNOWN_TIMESTAMP).then_some(self.first_timestamp)
    }

    pub(crate) fn set_first_timestamp(&mut self, timestamp: Option<i64>) {
        self.first_timestamp = timestamp.unwrap_or(UNKNOWN_TIMESTAMP);
    }

    /// Returns the path of the segment's file with this suffix.
    pub(crate) fn path(&self, dir: &Path, suffix: &str) -> PathBuf {
        dir.join(file_name(self.base_offset, suffix))
    }

    /// Adds a batch at the end of the segment, and indexes it if an entry is due.
    ///
    /// As in Kafka's `LogSegment.append`, a batch gets an entry if more than `interval_bytes`
    /// (`index.interval.bytes`) lie between it and the last indexed batch.
    #[inline]
    pub(crate) fn add_batch(&mut self, batch: BatchHeader, interval_bytes: u32) {
        let last_offset = batch.last_offset();
        let previous = self.max_timestamp().unwrap_or(MaxTimestamp::NONE);
        // A batch that compaction emptied still has the timestamp of its removed records.
        let max = if batch.max_timestamp > previous.timestamp && batch.record_count > 0 {
            MaxTimestamp { timestamp: batch.max_timestamp, offset: last_offset }
        } else {
            previous
        };
        self.max_timestamp = max;
        if self.bytes == 0 {
            self.first_timestamp = batch.max_timestamp;
        }

        if self.unindexed_bytes > u64::from(interval_bytes) {
            self.offset_index.push(OffsetEntry {
                relative: self.relative(last_offset),
                position: u32::try_from(self.bytes).unwrap_or(u32::MAX),
            });
            self.index_time();
            self.unindexed_bytes = 0;
        }

        self.bytes += batch.bytes_total() as u64;
        self.unindexed_bytes += batch.bytes_total() as u64;
    }

    /// Puts the largest timestamp so far into the time index, if it is not there.
    pub(crate) fn index_time(&mut self) {
        let Some(max) = self.max_timestamp() else { return };
        if max.timestamp > self.time_indexed {
            self.time_index
                .push(TimeEntry { timestamp: max.timestamp, relative: self.relative(max.offset) });
            self.time_indexed = max.timestamp;
        }
    }

    /// Returns `offset` relative to the base, or 0 if it is lower. The log rolls before this
    /// overflows.
    pub(crate) fn relative(&self, offset: Offset) -> u32 {
        u32::try_from((offset.0 - self.base_offset.0).max(0)).unwrap_or(u32::MAX)
    }

    /// Returns the times from which the age follows. An unknown timestamp counts as none.
    pub(crate) fn times(&self) -> SegmentTimes {
        SegmentTimes { max_timestamp: self.max_timestamp.timestamp, written_ms: self.touched_ms }
    }

    /// True if both indexes are in memory.
    pub(crate) fn is_indexed(&self) -> bool {
        self.offset_index.is_loaded() && self.time_index.is_loaded()
    }

    /// Returns the result of a query if it is in memory or among the results of earlier lookups.
    pub(crate) fn known_entry(&self, query: Query, found: Option<&FoundEntries>) -> Option<Entry> {
        let in_memory = query.find_in_memory(&self.offset_index, &self.time_index);
        in_memory.or_else(|| found?.get(self.base_offset, query))
    }

    /// Leaves large indexes to the page cache.
    pub(crate) fn unload_large_indexes(&mut self) {
        if !self.is_pinned {
            self.offset_index.unload_if_large();
            self.time_index.unload_if_large();
        }
    }

    /// Returns whether the segment has an open file or index entries in memory.
    pub(crate) fn holds_resources(&self) -> bool {
        self.file.get().is_some()
            || self.offset_index.holds_resources()
            || self.time_index.holds_resources()
    }

    /// Returns whether an operation on the segment's indexes, blocks or descriptor is in flight.
    pub(crate) fn is_busy(&self) -> bool {
        self.is_loading
            || self.is_flushing
            || self.reservation.is_busy()
            || matches!(self.file, LazyFile::Opening)
    }

    /// Returns whether the segment holds nothing and needs no work.
    fn is_at_rest(&self) -> bool {
        !(self.holds_resources()
            || self.is_busy()
            || self.is_unsynced()
            || self.is_index_unsynced
            || self.is_pinned
            || self.is_quarantined())
    }

    pub(crate) fn is_quarantined(&self) -> bool {
        self.quarantined_from.is_some()
    }

    /// Frees the working state of a sealed segment if it is at rest, and returns whether it is.
    fn try_rest(&mut self) -> bool {
        let is_at_rest = self.is_at_rest();
        if is_at_rest && self.reservation.end() <= self.bytes {
            self.working = None;
        }
        is_at_rest
    }

    /// Returns the heap memory in use, in bytes.
    fn memory_bytes(&self) -> usize {
        self.working.as_deref().map_or(0, size_of_val)
            + self.offset_index.memory_bytes()
            + self.time_index.memory_bytes()
    }

    /// Frees the indexes and closes the files of a sealed segment, as far as no work needs them.
    fn release(&mut self) {
        if self.is_pinned || self.is_loading {
            return;
        }

        self.offset_index.unload();
        self.time_index.unload();
        let is_trimmed = !self.reservation.is_busy() && self.reservation.end() <= self.bytes;
        if is_trimmed && !self.is_unsynced() && self.file.get().is_some() {
            self.file = LazyFile::Closed;
        }
    }

    /// Returns whether the segment has unsynced data or an unsynced truncation.
    pub(crate) const fn is_unsynced(&self) -> bool {
        self.is_truncated || self.synced_bytes < self.bytes
    }

    /// Returns the position at which a read that starts at `position` must end. That is the start
    /// of quarantined data, if any follows, and otherwise the segment's end.
    pub(crate) fn readable_end(&self, position: u64) -> u64 {
        self.quarantined_from
            .filter(|from| *from >= position)
            .map_or(self.bytes, |from| from.min(self.bytes))
    }
}

impl Deref for Segment {
    type Target = WorkingState;

    #[inline]
    fn deref(&self) -> &WorkingState {
        static SHARED: WorkingState = WorkingState::AT_REST;
        self.working.as_deref().unwrap_or(&SHARED)
    }
}

impl DerefMut for Segment {
    #[inline]
    fn deref_mut(&mut self) -> &mut WorkingState {
        self.working.get_or_insert_with(WorkingState::allocate)
    }
}

/// Lengths of a segment's index files, bytes.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct IndexBytes {
    pub(crate) offsets: u32,
    pub(crate) times: u32,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unused_segment_takes_112_bytes() {
        let mut segment = Segment::empty(Offset(0), 0);
        segment.is_loading = true;
        assert!(!segment.try_rest() && segment.is_loading);

        segment.is_loading = false;
        assert!(segment.try_rest());
        assert_eq!(size_of::<Segment>() + segment.memory_bytes(), 112);
    }

    #[test]
    fn names_are_kafkas_and_parse_back() {
        assert_eq!(log_name(Offset(368_769)), "00000000000000368769.log");
        assert_eq!(
            parse_file_name("00000000000000368769.timeindex.deleted"),
            Some((Offset(368_769), ".timeindex.deleted"))
        );
        assert_eq!(parse_file_name("leader-epoch-checkpoint"), None);
        assert_eq!(parse_file_name("0000000000000036876é.log"), None);
    }
}
