//! Tracks which of a log's writes a write-ahead log covers, and which need the log's own sync.

use std::ops::Range;

use crate::Offset;
use crate::log::offsets::Offsets;

/// The number of appends with their own demand for a sync from which a log uses the write-ahead log.
/// A node that only gets a few records thus never creates that large file.
const DEMANDS_FOR_WAL: u8 = 8;

/// Tracks which of a log's writes a write-ahead log (WAL) makes durable. See `log/wal_cover.rs`.
#[derive(Debug, Default)]
pub(crate) struct WalCoverage {
    /// Whether the caller offers a WAL.
    is_offered: bool,
    wal_entries: WalEntries,
    /// The end of the last write passed to the WAL. `confirmed_end` is the last one durable there.
    submitted_end: Offset,
    confirmed_end: Offset,
    /// The end of the last write that the WAL lacks, which only the log's own sync commits.
    uncovered_end: Offset,
    /// The offset up to which the log must sync, although no producer is waiting for it.
    requested_end: Offset,
    /// The offsets that are committed only once synced, regardless of the contract.
    demanded: Range<Offset>,
    /// The number of appends that have demanded a sync since the log was idle, up to the `u8` limit.
    demand_count: u8,
    /// The offset below which all data is durable, in the WAL or in the log's own files.
    safe: Offset,
    /// Whether the file system guarantees preallocated blocks, so segment writes may be deferred.
    keeps_reservations: bool,
}

/// Whether a write-ahead log may contain writes of this log.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum WalEntries {
    #[default]
    Nothing,
    Writes,
    /// The writes in the write-ahead log are being invalidated.
    Voiding,
}

impl WalCoverage {
    /// Advances the safe offset to the confirmed end, once the log has synced all earlier writes
    /// that the write-ahead log lacks.
    pub(crate) fn advance(&mut self, durable: Offset) {
        if durable >= self.uncovered_end {
            self.safe = self.safe.max(self.confirmed_end);
        }
    }

    /// Resets the offsets because the log is being reopened, which may change them.
    pub(crate) fn forget_offsets(&mut self) {
        let Self { is_offered, wal_entries, keeps_reservations, .. } = *self;
        *self = Self { is_offered, wal_entries, keeps_reservations, ..Self::default() };
    }

    pub(crate) const fn offer(&mut self, keeps_reservations: bool) {
        self.is_offered = true;
        self.keeps_reservations = keeps_reservations;
    }

    pub(crate) const fn is_offered(&self) -> bool {
        self.is_offered
    }

    pub(crate) const fn keeps_reservations(&self) -> bool {
        self.keeps_reservations
    }

    /// Returns the end of the data that survives a power loss, in the segments or in the WAL.
    #[inline]
    pub(crate) fn safe_offset(&self, offsets: &Offsets) -> Offset {
        offsets.durable().max(self.safe)
    }

    /// Records that the write that ends at `end` was passed to the WAL.
    #[inline]
    pub(crate) fn on_submitted(&mut self, end: Offset) {
        debug_assert!(self.is_offered, "the log has no write-ahead log");
        self.wal_entries = WalEntries::Writes;
        self.submitted_end = end;
    }

    /// Records that the WAL has synced the submitted writes below `end`.
    pub(crate) fn on_confirmed(&mut self, end: Offset) {
        self.confirmed_end = end.min(self.submitted_end);
    }

    /// Records that the WAL has rejected the write that ends at `end`.
    pub(crate) fn on_refused(&mut self, end: Offset) {
        self.uncovered_end = self.uncovered_end.max(end);
    }

    /// Records that the newest write, which ends at `written`, is not passed to the WAL.
    pub(crate) const fn leave_uncovered(&mut self, written: Offset) {
        self.uncovered_end = written;
    }

    /// Returns whether the WAL lacks a write above `durable`.
    #[inline]
    pub(crate) fn has_uncovered(&self, durable: Offset) -> bool {
        durable < self.uncovered_end
    }

    /// Returns whether the submitted writes below `end` are synced in the log's own files.
    #[inline]
    pub(crate) fn has_synced(&self, end: Offset, offsets: &Offsets) -> bool {
        offsets.durable() >= end.min(self.submitted_end)
    }

    /// Requests a sync of the submitted writes below `end`. Returns whether the request is new.
    pub(crate) fn request_sync(&mut self, end: Offset) -> bool {
        let before = self.requested_end;
        self.requested_end = before.max(end.min(self.submitted_end));
        self.requested_end > before
    }

    #[inline]
    pub(crate) fn is_sync_requested(&self, durable: Offset) -> bool {
        durable < self.requested_end
    }

    /// Keeps these offsets from being committed until they are synced.
    pub(crate) fn demand_sync(&mut self, range: Range<Offset>, offsets: &Offsets) {
        self.demanded = if self.is_demand_unmet(offsets) {
            self.demanded.start.min(range.start)..self.demanded.end.max(range.end)
        } else {
            range
        };
    }

    /// Returns whether some demanded offset is not synced, and perhaps not even written.
    #[inline]
    pub(crate) fn is_demand_unmet(&self, offsets: &Offsets) -> bool {
        self.safe_offset(offsets) < self.demanded.end
    }

    /// Returns whether written data is waiting for a sync that `demand_sync` required.
    #[inline]
    pub(crate) fn is_sync_demanded(&self, offsets: &Offsets) -> bool {
        self.is_demand_unmet(offsets) && self.demanded.start < offsets.written()
    }

    /// Counts an append that has demanded a sync. Returns whether the log has now become busy.
    pub(crate) const fn count_demand(&mut self) -> bool {
        self.demand_count = self.demand_count.saturating_add(1);
        self.demand_count == DEMANDS_FOR_WAL
    }

    pub(crate) const fn has_frequent_demands(&self) -> bool {
        self.demand_count >= DEMANDS_FOR_WAL
    }

    /// Returns whether the latest append has demanded a sync, so that the next one probably will.
    pub(crate) fn expects_demand(&self, offsets: &Offsets) -> bool {
        self.demand_count > 0 && self.demanded.end >= offsets.log_end()
    }

    pub(crate) const fn forget_demand_count(&mut self) {
        self.demand_count = 0;
    }

    /// Returns the first offset that waits for the demanded sync.
    pub(crate) const fn demanded_from(&self) -> Offset {
        self.demanded.start
    }

    /// Returns whether the WAL has no write of this log that a replay would restore.
    pub(crate) const fn is_void(&self) -> bool {
        matches!(self.wal_entries, WalEntries::Nothing)
    }

    pub(crate) const fn is_voiding(&self) -> bool {
        matches!(self.wal_entries, WalEntries::Voiding)
    }

    /// Returns whether the WAL has valid writes, which the caller must then invalidate.
    pub(crate) fn begin_voiding(&mut self) -> bool {
        let has_writes = self.wal_entries == WalEntries::Writes;
        if has_writes {
            self.wal_entries = WalEntries::Voiding;
        }
        has_writes
    }

    pub(crate) fn on_voided(&mut self) {
        debug_assert!(self.is_voiding(), "no invalidation was started");
        self.wal_entries = WalEntries::Nothing;
    }
}
