//! The part of a segment's state that only the working set needs.
//!
//! A [`Segment`] dereferences to it. The first change allocates it, and the list frees it when the
//! segment leaves the working set.

use std::ops::{Deref, DerefMut};

use crate::builder::NO_TIMESTAMP;
use crate::segment::reservation::Reservation;
use crate::segment::{LazyFile, Segment};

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
    const AT_REST: Self = Self {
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
    fn allocate() -> Box<Self> {
        Box::new(Self::AT_REST)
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
