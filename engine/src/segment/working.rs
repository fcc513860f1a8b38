//! The part of a segment's state that only the working set needs.
//!
//! A `Segment` dereferences to it. The first change allocates it, and the list frees it when the
//! segment leaves the working set.

use millrace_io::FileRef;

use crate::builder::NO_TIMESTAMP;
use crate::segment::reservation::Reservation;

/// A lazily opened file.
#[derive(Debug, Default)]
pub(crate) enum LazyFile {
    /// The file is not open.
    #[default]
    Closed,
    /// An open operation is in flight.
    Opening,
    /// The file is open.
    Open(FileRef),
}

impl LazyFile {
    /// The file, if it is open.
    pub(crate) const fn get(&self) -> Option<&FileRef> {
        match self {
            Self::Open(file) => Some(file),
            Self::Closed | Self::Opening => None,
        }
    }
}

/// The state of a segment that is being written, read or repaired.
#[derive(Debug)]
pub(crate) struct WorkingState {
    /// The `.log` file.
    pub(crate) file: LazyFile,
    pub(crate) reservation: Reservation,
    /// The last timestamp added to the time index of a growing segment, or -1 if there is none.
    pub(crate) time_indexed: i64,
    /// Bytes appended since the last index entry.
    pub(crate) unindexed_bytes: u64,
    /// The first position at which data was found corrupt or missing. No read crosses it.
    pub(crate) quarantined_from: Option<u64>,
    /// Whether the indexes are being loaded or rebuilt.
    pub(crate) is_loading: bool,
    /// Whether an index flush is in flight.
    pub(crate) is_flushing: bool,
    /// Whether the files lack their final names, so that the open file and the in-memory indexes
    /// must not be released.
    pub(crate) is_pinned: bool,
}

impl WorkingState {
    pub(super) const AT_REST: Self = Self {
        file: LazyFile::Closed,
        reservation: Reservation::NONE,
        time_indexed: NO_TIMESTAMP,
        unindexed_bytes: 0,
        quarantined_from: None,
        is_loading: false,
        is_flushing: false,
        is_pinned: false,
    };

    #[cold]
    #[expect(clippy::unnecessary_box_returns, reason = "the allocation stays out of hot paths")]
    pub(super) fn allocate() -> Box<Self> {
        Box::new(Self::AT_REST)
    }
}
