//! The offsets of a log, and the ways in which they may move.
//!
//! ```text
//! log start <= high watermark <= written <= log end        durable <= written
//! ```
//!
//! Recovery finds the offsets one at a time, so the `restore_*` methods may break this order until
//! [`Offsets::end_recovery`] or [`Offsets::abandon_recovery`].

use crate::Offset;
use crate::checkpoint::PartitionCheckpoint;

/// The offsets of one log.
#[derive(Debug)]
pub(crate) struct Offsets {
    log_start: Offset,
    high_watermark: Offset,
    written: Offset,
    log_end: Offset,
    durable: Offset,
}

impl Offsets {
    /// Returns the offsets of an empty log that starts at `start`.
    pub(crate) const fn empty_at(start: Offset) -> Self {
        Self {
            log_start: start,
            high_watermark: start,
            written: start,
            log_end: start,
            durable: start,
        }
    }

    /// Returns the offsets of a clean shutdown. The caller must have validated their order.
    pub(crate) fn from_checkpoint(checkpoint: &PartitionCheckpoint) -> Self {
        let written = Offset(checkpoint.written);
        let offsets = Self {
            log_start: Offset(checkpoint.log_start),
            high_watermark: Offset(checkpoint.high_watermark),
            written,
            log_end: written,
            durable: Offset(checkpoint.recovery_point).min(written),
        };
        offsets.check_invariants();
        offsets
    }

    /// Returns the smallest offset that can be read.
    #[inline]
    pub(crate) const fn log_start(&self) -> Offset {
        self.log_start
    }

    /// Returns the offset below which consumers may read.
    #[inline]
    pub(crate) const fn high_watermark(&self) -> Offset {
        self.high_watermark
    }

    /// Returns the end of the data written to a segment or a write-ahead log (`log/holding.rs`).
    #[inline]
    pub(crate) const fn written(&self) -> Offset {
        self.written
    }

    /// Returns the end of the offsets that have been assigned.
    #[inline]
    pub(crate) const fn log_end(&self) -> Offset {
        self.log_end
    }

    /// Returns the end of the data that the device has reported as synced.
    #[inline]
    pub(crate) const fn durable(&self) -> Offset {
        self.durable
    }

    /// Returns whether some written data is not durable yet.
    #[inline]
    pub(crate) fn has_unsynced(&self) -> bool {
        self.durable < self.written
    }

    /// Assigns the offsets below `end` to a queued batch.
    #[inline]
    pub(crate) fn assign_until(&mut self, end: Offset) {
        debug_assert!(end >= self.log_end, "an offset is assigned twice");
        self.log_end = end;
    }

    /// Makes the offsets of all unwritten batches available again.
    pub(crate) const fn discard_unwritten(&mut self) {
        self.log_end = self.written;
    }

    /// Records that the batches below `end` are written.
    #[inline]
    pub(crate) fn advance_written(&mut self, end: Offset) {
        debug_assert!(self.written <= end && end <= self.log_end, "a write is out of order");
        self.written = end;
    }

    /// Records that the data below `end` is synced. A lower offset has no effect.
    ///
    /// `end` may exceed the written end if the log failed during a sync of its recovery.
    pub(crate) fn advance_durable(&mut self, end: Offset) {
        self.durable = self.durable.max(end);
    }

    /// Raises the high watermark to a committed offset. A lower offset has no effect.
    #[inline]
    pub(crate) fn advance_high_watermark(&mut self, offset: Offset) {
        if offset > self.high_watermark {
            self.high_watermark = offset;
        }
    }

    /// Raises the log start offset, at most to the high watermark.
    pub(crate) fn advance_log_start(&mut self, offset: Offset) {
        debug_assert!(
            (self.log_start..=self.high_watermark).contains(&offset),
            "the log cannot start at {offset}: {self:?}"
        );
        self.log_start = offset;
    }

    /// Sets the log start offset of a log that is being recovered.
    pub(crate) const fn restore_log_start(&mut self, offset: Offset) {
        self.log_start = offset;
    }

    /// Sets the end of the batches that recovery has found so far.
    pub(crate) const fn restore_written(&mut self, end: Offset) {
        self.written = end;
    }

    /// Sets the last offsets of a recovered log. They are limited to the data that was found.
    pub(crate) fn end_recovery(&mut self, high_watermark: Offset, durable: Offset) {
        self.high_watermark = high_watermark.min(self.written);
        self.durable = durable.min(self.written);
        self.check_invariants();
    }

    /// Makes a log whose recovery has failed empty, so that its offsets are in order.
    pub(crate) fn abandon_recovery(&mut self) {
        let start = self.log_start;
        *self = Self { durable: self.durable.min(start), ..Self::empty_at(start) };
    }

    /// Panics if the offsets are out of order, because continuing could serve or lose wrong data.
    #[inline]
    pub(crate) fn check_invariants(&self) {
        assert!(
            self.log_start <= self.high_watermark,
            "log start {} above the high watermark {}",
            self.log_start,
            self.high_watermark
        );
        assert!(
            self.high_watermark <= self.written,
            "high watermark {} above the written end {}",
            self.high_watermark,
            self.written
        );
        assert!(
            self.written <= self.log_end,
            "written end {} above the log end {}",
            self.written,
            self.log_end
        );
        assert!(
            self.durable <= self.written,
            "durable end {} above the written end {}",
            self.durable,
            self.written
        );
    }
}
