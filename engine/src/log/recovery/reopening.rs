//! Recovers a running log again, usually to truncate it.
//!
//! A truncation *keeps* the synced segments below its offset as they are, and recovers only the
//! rest, which it knows without a listing. Its cost therefore does not depend on the log's length.
//! If that knowledge is in doubt, or a file contradicts it, the whole directory is recovered. That
//! includes a damaged log, whose losses are derived from its files, and an interrupted compaction.

use millrace_io::Op;

use crate::Offset;
use crate::inventory::Inventory;
use crate::log::append::storage::Storage;
use crate::log::recovery::state::{Contents, Opening, Previous};
use crate::log::{Log, Phase};
use crate::segment::Segment;

impl Log {
    /// Reopens the log. No operation may be in flight.
    pub(in crate::log) fn reopen<M>(&mut self, opening: Opening, ops: &mut Vec<Op<M>>) {
        // Recovery compares the files with the current state, unless a rebase replaces them all.
        let mut previous = if opening.rebase.is_none() {
            self.take_previous(&opening)
        } else {
            Previous::default()
        };
        // Only a listing of the directory removes a start marker that no longer holds.
        let contents = match opening.truncated_at {
            Some(end) if !self.deletions.start_marker.exceeds(opening.log_start) => {
                self.known_contents(previous.kept_count, end)
            }
            Some(_) | None => None,
        };

        self.reader.forget_recent();
        self.reader.clear_rebuilds();
        self.next_segment.forget();
        self.held.reset();
        self.cover.forget_offsets();
        self.generation = self.generation.wrapping_add(1);

        let Some(contents) = contents else {
            previous.include_kept(self);
            return self.begin_recovery(opening, previous, ops);
        };

        self.unload_aborted();
        let mut recovery = self.new_recovery(opening, previous);
        recovery.evidence.is_sync_pending = self.sync_marker.is_present();
        recovery.stage = self.begin_loading(contents, ops);
        self.phase = Phase::Opening(recovery);
    }

    /// Describes the current state, without the segments that a truncation may keep.
    fn take_previous(&mut self, opening: &Opening) -> Previous {
        let untouched = opening.truncated_at.and_then(|end| Some(self.summary_below(end)?.0));
        let kept_count = opening.truncated_at.map_or(0, |end| self.synced_count_below(end));

        let mut inventory = Inventory {
            segments: self.segment_checkpoints_of(kept_count..self.segments.len()),
            log_start: opening.log_start,
            end: self.offsets.written(),
            safe_end: opening.truncated_at.unwrap_or(self.offsets.written()),
            // A compaction may have been interrupted.
            is_exact: self.is_uncompacted(),
            has_all_writes: false,
            has_deleted_names: false,
        };
        // An attempt that ran out of descriptors may already have removed later records.
        let affected = self.segments.index_of(inventory.safe_end);
        for segment in inventory.segments.iter_mut().skip(affected - kept_count) {
            segment.synced_bytes = 0;
        }

        // Only the original knows what has changed since the last checkpoint.
        let copy = self.producers.clone();
        let producers = Some(std::mem::replace(&mut self.producers, copy));
        Previous { inventory, producers, untouched, kept_count, ..Previous::default() }
    }

    /// Returns what a listing would show after the kept segments, if that is certain enough for a
    /// truncation at `end`.
    fn known_contents(&self, kept_count: usize, end: Offset) -> Option<Contents> {
        let tail = &self.segments[kept_count..];
        let is_irregular = |segment: &Segment| segment.is_busy() || segment.is_quarantined();
        let is_certain = kept_count > 0
            && self.storage == Storage::Healthy
            && !self.next_segment.is_pending()
            && !self.is_compacting()
            && !self.has_interrupted_compaction
            && self.compacted.superseding_end() <= tail[0].base_offset
            && !self.segments.working_set().any(is_irregular)
            && tail.iter().all(|segment| segment.bytes > 0);
        if !is_certain {
            return None;
        }

        let mut snapshots: Vec<_> = tail.iter().map(|segment| segment.base_offset).collect();
        snapshots.extend(self.snapshots.tracked(end)?.filter(|at| *at > tail[0].base_offset));
        snapshots.sort_unstable();
        snapshots.dedup();

        Some(Contents {
            lengths: tail.iter().map(|segment| (segment.base_offset, segment.bytes)).collect(),
            all_snapshots: snapshots.clone(),
            snapshots,
            producers_limit: end,
            has_metadata: true,
            has_txn_indexes: !self.aborted.is_known_empty(),
            ..Contents::default()
        })
    }
}

impl Previous {
    /// Adds the kept segments, because a listing is about to replace them.
    pub(super) fn include_kept(&mut self, log: &Log) {
        let kept = log.segment_checkpoints_of(0..std::mem::take(&mut self.kept_count));
        if let Some(untouched) = &mut self.untouched {
            untouched.segments.extend_from_slice(&kept);
        }
        self.inventory.segments.splice(..0, kept);
    }
}
