//! Tracks the blocks that are preallocated after the end of a segment's file.

/// The preallocated blocks of one segment.
#[derive(Debug)]
pub(crate) struct Reservation {
    /// The file position at which the preallocated blocks end, or 0 if there are none.
    end: u64,
    /// The end of the last failed preallocation. Blocks are guaranteed only from this position on.
    guaranteed_from: u64,
    /// Whether a preallocation is in flight.
    is_reserving: bool,
    /// Whether preallocated blocks are being freed by a truncation at the file's end. A write
    /// during that time could be truncated too.
    is_trimming: bool,
}

impl Reservation {
    pub(super) const NONE: Self =
        Self { end: 0, guaranteed_from: 0, is_reserving: false, is_trimming: false };

    pub(crate) const fn end(&self) -> u64 {
        self.end
    }

    /// Returns whether all blocks from `position` to [`Self::end`] were allocated.
    pub(crate) const fn is_guaranteed_from(&self, position: u64) -> bool {
        self.guaranteed_from <= position
    }

    pub(crate) const fn is_reserving(&self) -> bool {
        self.is_reserving
    }

    pub(crate) const fn is_trimming(&self) -> bool {
        self.is_trimming
    }

    /// Returns whether blocks are being allocated or freed.
    pub(crate) const fn is_busy(&self) -> bool {
        self.is_reserving || self.is_trimming
    }

    pub(crate) fn begin_reserve(&mut self) {
        debug_assert!(!self.is_reserving, "a preallocation is already in flight");
        self.is_reserving = true;
    }

    /// Records that a preallocation up to `end` has succeeded or failed.
    pub(crate) fn end_reserve(&mut self, end: u64) {
        self.is_reserving = false;
        self.end = self.end.max(end);
    }

    /// Records that blocks up to `end` were requested by a probe or by a crashed process.
    pub(crate) const fn assume_until(&mut self, end: u64) {
        self.end = end;
    }

    /// Leaves the blocks up to `end` unallocated, as if their preallocation had failed.
    pub(crate) fn skip_until(&mut self, end: u64) {
        self.end_reserve(end);
        self.revoke_guarantee();
    }

    /// Keeps writes from relying on the current blocks, which still count as reserved.
    pub(crate) const fn revoke_guarantee(&mut self) {
        self.guaranteed_from = self.end;
    }

    /// Forgets the blocks, because the file is about to be truncated.
    pub(crate) const fn release(&mut self) {
        self.end = 0;
    }

    pub(crate) fn begin_trim(&mut self) {
        debug_assert!(!self.is_busy(), "blocks are being allocated or freed");
        self.is_trimming = true;
    }

    pub(crate) const fn end_trim(&mut self) {
        self.is_trimming = false;
    }

    /// Records that a copy without preallocated blocks has replaced the file.
    pub(crate) const fn on_copied(&mut self) {
        self.end = 0;
        self.guaranteed_from = 0;
    }
}
