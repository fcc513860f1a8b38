//! Decides whether the copy of a compacted log can continue where it stopped.
//!
//! Compaction removes a tombstone or a transaction marker `delete.retention.ms` after the records
//! that it applies to. A copy that has those records and then falls behind for longer never gets
//! it. The copy would keep a deleted key, or end an aborted transaction with the next commit
//! marker.
//!
//! A Millrace source reports whether it still has all deletions from the fetch offset on
//! ([`Log::has_deletions_from`]). Without that report, any gap may have held one.

use millrace_io::WallMs;

use crate::Offset;
use crate::batch::walk::BatchIter;
use crate::log::Log;

/// A first copy starts again only after an interruption of at least this length, so that it ends
/// however short `delete.retention.ms` is.
const INTERRUPTION_MS_MIN: u64 = 10_000;

/// Since when a follower or a mirror has been behind its source.
#[derive(Clone, Copy, Debug, Default)]
pub struct CatchUp {
    /// When the copy last lacked nothing, if that was observed.
    current_at: Option<WallMs>,
    /// When the latest fetch was sent. A paused process reads its response much later.
    requested_at: Option<WallMs>,
    /// Whether the copy began empty and has yet to reach the source's end.
    is_first_copy: bool,
    /// Whether the source has reported that the gaps in its latest response held no deletion.
    has_all_deletions: bool,
}

impl CatchUp {
    /// Records when the fetch was sent whose response comes next.
    pub const fn on_request(&mut self, time: WallMs) {
        self.requested_at = Some(time);
    }

    /// Records whether the source still had every tombstone and marker from the fetch offset on.
    pub const fn on_response(&mut self, has_all_deletions: bool) {
        self.has_all_deletions = has_all_deletions;
    }

    /// Records that the copy has all records that its source had committed at `time`.
    pub fn on_caught_up(&mut self, time: WallMs) {
        self.current_at = self.current_at.max(Some(time));
        self.is_first_copy = false;
    }

    /// Returns whether `log` may append the `records` that it fetched from its end, and records the
    /// copy's progress. `source_end` is the source's high watermark.
    pub fn admits(&mut self, now: WallMs, log: &Log, records: &[u8], source_end: Offset) -> bool {
        let config = &log.spec().config;
        if !config.cleanup_compact || !log.is_running() {
            return true;
        }

        let requested_at = self.requested_at.unwrap_or(now);
        if log.log_end_offset() >= source_end {
            self.on_caught_up(requested_at);
            return true;
        }
        // An empty log has no record whose tombstone or marker it could have missed.
        if log.log_start_offset() == log.log_end_offset() {
            self.is_first_copy = true;
            self.current_at = Some(now);
        }

        // A gap between batches or within one shows that the source has compacted this range.
        let mut fetched_end = log.log_end_offset();
        let mut lacks_offsets = false;
        for header in BatchIter::new(records).map(|batch| batch.header) {
            if header.next_offset() > fetched_end {
                let has_inner_gap = header.record_count <= header.last_offset_delta;
                lacks_offsets |= header.base_offset > fetched_end || has_inner_gap;
                fetched_end = header.next_offset();
            }
        }

        // Without an observation, as after a restart, the time of the last append is used.
        let current_at = *self.current_at.get_or_insert(WallMs(log.segments().active().touched_ms));
        // The clock may have been set back.
        self.current_at = Some(current_at.min(now));
        let lag_ms = now.0.saturating_sub(current_at.0).max(0).unsigned_abs();
        let lag_ms_min = if self.is_first_copy { INTERRUPTION_MS_MIN } else { 0 };
        // After such a lag, a gap may have held a tombstone or a marker that the copy needs.
        if lag_ms >= config.delete_retention_ms.max(lag_ms_min) {
            self.is_first_copy = false;
            if lacks_offsets && !self.has_all_deletions {
                return false;
            }
        }

        if fetched_end >= source_end {
            self.on_caught_up(requested_at);
        } else if self.is_first_copy {
            // Only the interruptions of a first copy count as lag, and not its total duration.
            self.current_at = Some(requested_at);
        }
        true
    }
}
