//! The aborted transactions of a log, in memory and in Kafka's `.txnindex` files.
//!
//! ```text
//!  version i16 = 0 │ producer id i64 │ first offset i64 │ last offset i64 │ last stable offset i64
//! ```
//!
//! A `read_committed` consumer receives the aborted transactions that overlap its fetch, and skips
//! their records. Each entry is stored in the index of the segment that holds its marker, which is
//! its last offset. A read loads the files from its own segment on, and a roll frees the entries that
//! no reader needs. A log without transactions has no files.
//!
//! The files are always correct for offsets below the log end. An entry is stored **before** its
//! marker is written. If the marker never reaches the log, the entry is removed before its offset
//! is reused. A crash at any point therefore loses no entry, whichever range recovery scans.
//!
//! The log remembers how many entries each file has, and rebuilds those that are missing
//! (`rebuild.rs`).
//!
//! Source: Kafka's `TransactionIndex` and `AbortedTxn`.

pub(crate) mod files;
mod rebuild;

use std::collections::BTreeMap;
use std::ops::Range;

use bytes::Bytes;
use millrace_io::{DirEntry, FileRef};

use crate::Offset;
use crate::batch::BatchHeader;
use crate::batch::walk::BatchView;
use crate::control::end_txn_of;
use crate::ids::ProducerId;
use crate::log::recovery::scan::Scanner;
use crate::producer_state::{CompletedTxn, ProducerState, TxnOutcome};
use crate::segment::{TXN_INDEX_SUFFIX, parse_file_name};

/// The size of an index entry in bytes.
pub const ENTRY_BYTES: usize = 34;
/// The only version of the entry format.
const ENTRY_VERSION: i16 = 0;
/// The value of [`TxnIndex::loaded_from`] before any file is read.
const NOTHING_LOADED: Offset = Offset(i64::MAX);

/// A transaction that was aborted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct AbortedTxn {
    /// The producer that ran the transaction.
    pub producer_id: ProducerId,
    /// The offset of the transaction's first record.
    pub first_offset: Offset,
    /// The offset of the abort marker.
    pub last_offset: Offset,
    /// The last stable offset after the abort. Transactions in later entries start at or after it.
    pub last_stable_offset: Offset,
}

impl AbortedTxn {
    /// Encodes the entry in the file format.
    pub fn encode(&self) -> [u8; ENTRY_BYTES] {
        let mut bytes = [0; ENTRY_BYTES];
        bytes[..2].copy_from_slice(&ENTRY_VERSION.to_be_bytes());
        let fields = [
            self.producer_id.0,
            self.first_offset.0,
            self.last_offset.0,
            self.last_stable_offset.0,
        ];
        let (slots, _) = bytes[2..].as_chunks_mut();
        for (slot, field) in slots.iter_mut().zip(fields) {
            *slot = field.to_be_bytes();
        }
        bytes
    }

    /// Decodes an entry, or returns `None` if it is invalid.
    pub fn decode(bytes: &[u8; ENTRY_BYTES]) -> Option<Self> {
        let (version, fields) = bytes.split_first_chunk::<2>()?;
        let mut fields = fields.as_chunks::<8>().0.iter().map(|field| i64::from_be_bytes(*field));
        let entry = Self {
            producer_id: ProducerId(fields.next()?),
            first_offset: Offset(fields.next()?),
            last_offset: Offset(fields.next()?),
            last_stable_offset: Offset(fields.next()?),
        };

        let is_valid = i16::from_be_bytes(*version) == ENTRY_VERSION
            && entry.first_offset >= Offset(0)
            && entry.first_offset <= entry.last_offset;
        is_valid.then_some(entry)
    }

    /// Returns whether this entry can follow `before` in a file. This detects the zeros that a
    /// power loss leaves at either end of an entry, unless its last offset is intact. In that case
    /// the offset is beyond the log end.
    fn may_follow(&self, before: &Self) -> bool {
        let is_end_intact =
            self.last_stable_offset > Offset(0) || before.last_stable_offset == Offset(0);
        is_end_intact && self.last_offset > before.last_offset
    }
}

/// The purpose of a transaction index operation.
#[derive(Clone, Copy, Debug)]
pub(crate) enum TxnIndexStep {
    Listed,
    Read,
    Stored {
        from: Offset,
    },
    /// The file was opened or appended to. `Stored` follows once it is synced.
    Appended {
        from: Offset,
    },
    Fixed,
    /// A segment was opened or read to rebuild missing entries.
    Scanned,
}

/// The progress of reading index files.
#[derive(Debug, Default)]
struct Loading {
    /// The base offsets of the segments whose files are loaded.
    bases: Range<Offset>,
    /// Whether a listing has shown which files exist. Otherwise a missing file is expected.
    is_listed: bool,
    /// The segments whose files remain to be read, in reverse order.
    unread: Vec<Offset>,
    /// The number of consecutive loads that failed before this one.
    failures: u8,
    /// Whether the next write to the log waits for this load. No other write is in flight then.
    blocks_write: bool,
    /// The file contents, kept if they must be compared with the expected entries.
    read: BTreeMap<Offset, Bytes>,
    rebuild: Option<Rebuild>,
}

/// The progress of finding missing entries in the segments.
#[derive(Debug, Default)]
struct Rebuild {
    /// The offset ranges of the segments whose files lack entries.
    incomplete: Vec<Range<Offset>>,
    /// The base offset of the segment that is being read.
    segment: Offset,
    /// The offsets that this segment contributes.
    offsets: Range<Offset>,
    source: Option<(FileRef, Scanner)>,
    finder: AbortFinder,
    aborted: Vec<AbortedTxn>,
}

/// Derives the aborted transactions from a log's batches.
#[derive(Debug, Default)]
pub struct AbortFinder {
    /// The first offset of each open transaction.
    open: BTreeMap<ProducerId, Offset>,
}

impl AbortFinder {
    /// Starts with the transactions that are open in `producers`.
    pub(crate) fn after(producers: &ProducerState) -> Self {
        let open = producers.iter().filter_map(|(id, entry)| Some((id, entry.txn_first_offset?)));
        Self { open: open.collect() }
    }

    /// Takes the next batch, and returns the transaction that it aborts. A marker needs its
    /// `bytes`.
    pub fn add_batch(&mut self, header: &BatchHeader, bytes: &[u8]) -> Option<AbortedTxn> {
        let producer_id = header.producer_id;
        if !header.is_control() {
            if header.is_transactional() && header.record_count > 0 {
                self.open.entry(producer_id).or_insert(header.base_offset);
            }
            return None;
        }

        let marker = end_txn_of(&BatchView::first(bytes).ok()?).ok()??;
        let first_offset = self.open.remove(&producer_id)?;
        if marker.outcome != TxnOutcome::Aborted {
            return None;
        }
        Some(AbortedTxn {
            producer_id,
            first_offset,
            last_offset: header.last_offset(),
            last_stable_offset: self.open.values().min().copied().unwrap_or(header.next_offset()),
        })
    }
}

/// An index file whose length is known, so that entries can be appended to it.
#[derive(Clone, Copy, Debug)]
struct Tail {
    segment: Offset,
    bytes: u64,
}

/// The state of appending entries to an index file.
#[derive(Debug)]
enum FileAppend {
    Opening { position: u64, entries: Bytes },
    Writing(FileRef),
}

/// The aborted transactions of one log. A log without any costs only a pointer.
#[derive(Debug)]
pub(crate) struct AbortedTxns(Option<Box<TxnIndex>>);

/// The in-memory state of a log's transaction index.
#[derive(Debug)]
pub(crate) struct TxnIndex {
    /// The entries, keyed by last offset.
    entries: BTreeMap<Offset, AbortedTxn>,
    /// All entries from this offset on are in memory. It is 0 for the whole log.
    loaded_from: Offset,
    loading: Option<Box<Loading>>,
    /// The first offset that may not be written until its segment's index file is stored.
    unstored_from: Option<Offset>,
    /// Whether an index file is being written.
    is_storing: bool,
    /// The most recently stored file, while new entries can be appended to it.
    tail: Option<Tail>,
    file_append: Option<FileAppend>,
    /// Whether a crash may have left files with missing or extra entries.
    needs_repair: bool,
    /// Entries below this offset are missing, and corrupt segments keep them from being rebuilt.
    unknown_below: Offset,
}

impl TxnIndex {
    const fn new(loaded_from: Offset) -> Self {
        let entries = BTreeMap::new();
        Self {
            entries,
            loaded_from,
            loading: None,
            unstored_from: None,
            is_storing: false,
            tail: None,
            file_append: None,
            needs_repair: false,
            unknown_below: Offset(0),
        }
    }

    /// Returns whether the entries for a read from `offset` are in memory.
    pub(crate) fn is_loaded_from(&self, offset: Offset) -> bool {
        offset >= self.loaded_from
    }

    /// Returns whether neither the memory nor the files have an entry.
    pub(crate) fn is_known_empty(&self) -> bool {
        self.entries.is_empty()
            && self.is_loaded_from(Offset(0))
            && self.is_known_at(Offset(0))
            && self.is_stored()
    }

    /// Returns whether the loaded entries are complete for a read from `offset`.
    pub(crate) fn is_known_at(&self, offset: Offset) -> bool {
        offset >= self.unknown_below
    }

    fn count_within(&self, range: Range<Offset>) -> u32 {
        if range.is_empty() {
            return 0;
        }
        u32::try_from(self.entries.range(range).count()).expect("a segment has 31-bit offsets")
    }

    /// Returns whether all known entries are stored in the files.
    pub(crate) const fn is_stored(&self) -> bool {
        self.unstored_from.is_none() && !self.is_storing
    }

    /// Returns the entries that overlap `range`, in marker order.
    pub(crate) fn within(&self, range: Range<Offset>) -> Vec<AbortedTxn> {
        let mut overlapping = Vec::new();
        for entry in self.entries.range(range.start..).map(|(_, entry)| entry) {
            if entry.first_offset < range.end {
                overlapping.push(*entry);
            }
            // All transactions in later entries start at or after this stable offset.
            if entry.last_stable_offset >= range.end {
                break;
            }
        }
        overlapping
    }

    /// Encodes the index file of the segment with this offset range.
    fn content(&self, range: Range<Offset>) -> Bytes {
        let entries = self.entries.range(range).flat_map(|(_, entry)| entry.encode());
        Bytes::from(entries.collect::<Vec<u8>>())
    }
}

/// The shared state of logs that are known to have no aborted transactions.
static NONE: TxnIndex = TxnIndex::new(Offset(0));

impl std::ops::Deref for AbortedTxns {
    type Target = TxnIndex;

    fn deref(&self) -> &TxnIndex {
        self.0.as_deref().unwrap_or(&NONE)
    }
}

impl std::ops::DerefMut for AbortedTxns {
    fn deref_mut(&mut self) -> &mut TxnIndex {
        self.0.get_or_insert_with(|| Box::new(TxnIndex::new(Offset(0))))
    }
}

impl AbortedTxns {
    /// Creates the empty index of a new log.
    pub(crate) const fn none() -> Self {
        Self(None)
    }

    /// Creates the index of an existing log, whose files are not loaded yet.
    pub(crate) fn unloaded() -> Self {
        Self(Some(Box::new(TxnIndex::new(NOTHING_LOADED))))
    }

    /// Records a transaction that a marker ended, if it was aborted.
    pub(crate) fn record(&mut self, txn: &CompletedTxn) {
        if txn.outcome == TxnOutcome::Committed {
            return;
        }

        let CompletedTxn { producer_id, first_offset, last_offset, last_stable_offset, .. } = *txn;
        let entry = AbortedTxn { producer_id, first_offset, last_offset, last_stable_offset };
        self.entries.insert(last_offset, entry);
        self.unstored_from.get_or_insert(last_offset);
    }

    /// Removes the entries whose markers are at or after `end`, the new end of the log.
    pub(crate) fn truncate(&mut self, end: Offset) {
        if self.entries.range(end..).next().is_some() {
            self.entries.split_off(&end);
            self.tail = None;
            // The file may have the removed entries, so it is rewritten before the next append.
            self.unstored_from = Some(end);
        }
    }

    /// Removes the entries of the deleted segments below `start`.
    pub(crate) fn drop_below(&mut self, start: Offset) {
        if self.entries.first_key_value().is_some_and(|(last, _)| *last < start) {
            self.entries = self.entries.split_off(&start);
        }
    }

    /// Keeps only the entries of `markers`, which is sorted, within a range that compaction
    /// rewrote.
    pub(crate) fn retain_within(&mut self, range: Range<Offset>, markers: &[Offset]) {
        // The check keeps the mutable access from allocating for a log without entries.
        if self.holds_resources() {
            self.entries
                .retain(|last, _| !range.contains(last) || markers.binary_search(last).is_ok());
        }
    }

    /// Updates the state after recovery. Without entries or files, the log has no aborted
    /// transactions.
    ///
    /// - `has_files` is true if the directory has non-empty index files.
    /// - `is_clean` is true if the last process shut down cleanly.
    pub(crate) fn end_recovery(&mut self, has_files: bool, is_clean: bool) {
        if self.entries.is_empty() && !has_files {
            *self = Self::none();
        } else if !self.entries.is_empty() || !is_clean {
            self.needs_repair = true;
        }
    }

    /// Makes the next use search for missing entries again, after a segment was repaired or
    /// deleted.
    pub(crate) fn retry_unknown(&mut self) {
        if !self.is_known_at(Offset(0)) && self.loading.is_none() {
            self.loaded_from = NOTHING_LOADED;
            self.unknown_below = Offset(0);
        }
    }

    /// Frees the in-memory entries if they are all stored.
    pub(crate) fn shrink(&mut self) {
        if self.holds_resources() && self.loading.is_none() && self.is_stored() {
            *self = Self::unloaded();
        }
    }

    /// Returns whether [`Self::shrink`] has memory to free.
    pub(crate) fn holds_resources(&self) -> bool {
        !self.entries.is_empty()
    }
}

/// Returns whether a directory entry is a non-empty transaction index.
pub(crate) fn has_entries(entry: &DirEntry) -> bool {
    !entry.is_dir
        && entry.length > 0
        && parse_file_name(&entry.name).is_some_and(|(_, suffix)| suffix == TXN_INDEX_SUFFIX)
}
