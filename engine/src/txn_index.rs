//! The aborted transactions of a log, in memory and in Kafka's `.txnindex` files.
//!
//! ```text
//!  version i16 = 0 │ producer id i64 │ first offset i64 │ last offset i64 │ last stable offset i64
//! ```
//!
//! Consumers that read committed records get the transactions that overlap what they fetch, and skip
//! them. An entry lies in the file of the segment that holds its marker, the last offset. The files are
//! read when somebody first asks; a log without transactions has none, and pays nothing.
//!
//! What the files say of offsets below the log's end is always true: an entry is stored **before** its
//! marker is written, and one whose marker did not get into the log is taken out of its file before
//! anything else gets that offset. So a crash at any point loses no entry, whatever the recovery reads.
//!
//! Source: Kafka's `TransactionIndex` and `AbortedTxn`.

pub(crate) mod files;

use std::collections::BTreeMap;
use std::ops::Range;

use bytes::Bytes;
use millrace_io::{DirEntry, FileRef};

use crate::Offset;
use crate::ids::ProducerId;
use crate::producer_state::{CompletedTxn, TxnOutcome};
use crate::segment::{TXN_INDEX_SUFFIX, parse_file_name};

/// Bytes of an entry.
pub(crate) const ENTRY_BYTES: usize = 34;
/// The only version there is.
const ENTRY_VERSION: i16 = 0;

/// A transaction that was aborted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct AbortedTxn {
    /// Whose it was.
    pub producer_id: ProducerId,
    /// Its first record.
    pub first_offset: Offset,
    /// Its marker.
    pub last_offset: Offset,
    /// The last stable offset once it was aborted: transactions behind this entry begin there or later.
    pub last_stable_offset: Offset,
}

impl AbortedTxn {
    /// The entry's bytes.
    pub(crate) fn encode(&self) -> [u8; ENTRY_BYTES] {
        let mut bytes = [0; ENTRY_BYTES];
        bytes[..2].copy_from_slice(&ENTRY_VERSION.to_be_bytes());
        let fields = [
            self.producer_id.0,
            self.first_offset.0,
            self.last_offset.0,
            self.last_stable_offset.0,
        ];
        for (place, field) in bytes[2..].chunks_exact_mut(8).zip(fields) {
            place.copy_from_slice(&field.to_be_bytes());
        }
        bytes
    }

    /// Reads an entry; none if it cannot be one.
    pub(crate) fn decode(bytes: &[u8; ENTRY_BYTES]) -> Option<Self> {
        let (version, fields) = bytes.split_first_chunk::<2>()?;
        let mut fields = fields.as_chunks::<8>().0.iter().map(|field| i64::from_be_bytes(*field));
        let entry = Self {
            producer_id: ProducerId(fields.next()?),
            first_offset: Offset(fields.next()?),
            last_offset: Offset(fields.next()?),
            last_stable_offset: Offset(fields.next()?),
        };
        let is_one = i16::from_be_bytes(*version) == ENTRY_VERSION
            && entry.first_offset >= Offset(0)
            && entry.first_offset <= entry.last_offset;
        is_one.then_some(entry)
    }

    /// Whether it can stand behind another in a file. Zeros in its front or its end, as a power loss leaves
    /// them, show here unless its last offset is whole; and then that is beyond the log's end.
    fn may_follow(&self, before: &Self) -> bool {
        let has_end = self.last_stable_offset > Offset(0) || before.last_stable_offset == Offset(0);
        has_end && self.last_offset > before.last_offset
    }
}

/// What an operation for the index was for.
#[derive(Clone, Copy, Debug)]
pub(crate) enum TxnIndexStep {
    Listed,
    Read,
    Stored {
        from: Offset,
    },
    /// The same file is open, or has the new entries at its end; it is `Stored` once that is synced.
    Grown {
        from: Offset,
    },
    Fixed,
}

/// How much of the index is in memory.
#[derive(Debug)]
enum Presence {
    /// What lies in the files is not.
    Unloaded,
    Loading(Box<Loading>),
    /// All of it.
    Loaded,
}

#[derive(Debug, Default)]
struct Loading {
    /// Segments whose files are still to be read, the last first.
    left: Vec<Offset>,
    /// What was read, if it is to be compared with what should be there.
    read: BTreeMap<Offset, Bytes>,
}

/// A file whose length is known.
#[derive(Clone, Copy, Debug)]
struct Tail {
    segment: Offset,
    bytes: u64,
}

/// Entries on their way to the end of a file.
#[derive(Debug)]
enum Growing {
    Opening { position: u64, entries: Bytes },
    Writing(FileRef),
}

/// The aborted transactions of one log. A log without any takes a pointer.
#[derive(Debug)]
pub(crate) struct AbortedTxns(Option<Box<Known>>);

/// What is known of them.
#[derive(Debug)]
pub(crate) struct Known {
    /// By last offset.
    entries: BTreeMap<Offset, AbortedTxn>,
    presence: Presence,
    /// Nothing may be written at or behind this offset before the file of its segment is.
    unstored_from: Option<Offset>,
    /// A file is on its way to the disk.
    is_storing: bool,
    /// The file that was stored last, as long as the next entries may go behind what it has.
    tail: Option<Tail>,
    growing: Option<Growing>,
    /// A crash may have left files that say too much or too little.
    is_doubtful: bool,
}

impl Known {
    const fn new(presence: Presence) -> Self {
        let entries = BTreeMap::new();
        Self {
            entries,
            presence,
            unstored_from: None,
            is_storing: false,
            tail: None,
            growing: None,
            is_doubtful: false,
        }
    }

    /// True if all are in memory.
    pub(crate) const fn is_loaded(&self) -> bool {
        matches!(self.presence, Presence::Loaded)
    }

    /// True if the files have all that is known.
    pub(crate) const fn is_stored(&self) -> bool {
        self.unstored_from.is_none() && !self.is_storing
    }

    /// Those that overlap the offsets from `range.start` to `range.end`, in the order of their markers.
    pub(crate) fn within(&self, range: Range<Offset>) -> Vec<AbortedTxn> {
        let mut found = Vec::new();
        for entry in self.entries.range(range.start..).map(|(_, entry)| entry) {
            if entry.first_offset < range.end {
                found.push(*entry);
            }
            if entry.last_stable_offset >= range.end {
                break;
            }
        }
        found
    }

    /// The bytes of the file of a segment with these offsets.
    fn content(&self, range: Range<Offset>) -> Bytes {
        let entries = self.entries.range(range).flat_map(|(_, entry)| entry.encode());
        Bytes::from(entries.collect::<Vec<u8>>())
    }
}

/// There are none, and that is known.
static NONE: Known = Known::new(Presence::Loaded);

impl std::ops::Deref for AbortedTxns {
    type Target = Known;

    fn deref(&self) -> &Known {
        self.0.as_deref().unwrap_or(&NONE)
    }
}

impl std::ops::DerefMut for AbortedTxns {
    fn deref_mut(&mut self) -> &mut Known {
        self.0.get_or_insert_with(|| Box::new(Known::new(Presence::Loaded)))
    }
}

impl AbortedTxns {
    /// Those of a log that is new.
    pub(crate) const fn none() -> Self {
        Self(None)
    }

    /// Those of a log that was there before.
    pub(crate) fn unloaded() -> Self {
        Self(Some(Box::new(Known::new(Presence::Unloaded))))
    }

    /// Notes a transaction that a marker ended.
    pub(crate) fn note(&mut self, txn: &CompletedTxn) {
        if txn.outcome == TxnOutcome::Committed {
            return;
        }
        let CompletedTxn { producer_id, first_offset, last_offset, last_stable_offset, .. } = *txn;
        let entry = AbortedTxn { producer_id, first_offset, last_offset, last_stable_offset };
        self.entries.insert(last_offset, entry);
        self.unstored_from.get_or_insert(last_offset);
    }

    /// The log ends at `end` now: markers from there on did not get in.
    pub(crate) fn truncate(&mut self, end: Offset) {
        if self.entries.range(end..).next().is_some() {
            self.entries.split_off(&end);
            self.tail = None;
            self.unstored_from = Some(end);
        }
    }

    /// Segments below `start` are gone, and their files with them.
    pub(crate) fn drop_below(&mut self, start: Offset) {
        if self.entries.first_key_value().is_some_and(|(last, _)| *last < start) {
            self.entries = self.entries.split_off(&start);
        }
    }

    /// Compaction has rewritten a range: of the entries there, only those of `markers` (ascending) stay.
    pub(crate) fn retain_within(&mut self, range: Range<Offset>, markers: &[Offset]) {
        if self.is_holding() {
            self.entries
                .retain(|last, _| !range.contains(last) || markers.binary_search(last).is_ok());
        }
    }

    /// Recovery has read the log's end. Where nothing says otherwise there were never transactions.
    ///
    /// - `has_files`: the folder has index files with entries.
    /// - `is_clean`: the last process left the files in order.
    pub(crate) fn end_recovery(&mut self, has_files: bool, is_clean: bool) {
        if self.entries.is_empty() && !has_files {
            *self = Self::none();
        } else if !self.entries.is_empty() || !is_clean {
            self.is_doubtful = true;
        }
    }

    /// Gives the memory back of what the files hold.
    pub(crate) fn shrink(&mut self) {
        if self.is_holding() && self.is_loaded() && self.is_stored() {
            *self = Self::unloaded();
        }
    }

    /// True if [`Self::shrink`] has something to give back.
    pub(crate) fn is_holding(&self) -> bool {
        !self.entries.is_empty()
    }
}

/// Whether a file of the folder is an index with entries.
pub(crate) fn has_entries(entry: &DirEntry) -> bool {
    !entry.is_dir
        && entry.length > 0
        && parse_file_name(&entry.name).is_some_and(|(_, suffix)| suffix == TXN_INDEX_SUFFIX)
}
