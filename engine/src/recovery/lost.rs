//! Opens a log that has lost sealed segments or parts of them (`inventory.rs`).
//!
//! Such a segment stays in the log with its former length, and is quarantined where its file ends.
//! A `.lost` file records that for later startups, until the segment is repaired.

use millrace_io::{DirEntry, Op};

use crate::inventory::{SegmentFiles, StartRule};
use crate::log::Log;
use crate::recovery::scan::Found;
use crate::recovery::state::{OtherReplicas, Recovery, Step};
use crate::segment::{LOG_SUFFIX, LOST_SUFFIX, file_name, parse_file_name};
use crate::txn_index::AbortFinder;
use crate::{Offset, producer_snapshot};

/// With this `file.delete.delay.ms`, a checkpoint records a deletion before its files are gone.
const DELETE_DELAY_MS_MIN: u64 = 60_000;

impl Recovery {
    /// Counts a scanned abort marker that is too new for the inventory.
    pub(super) fn count_abort(&mut self, found: &Found<'_>) {
        let header = &found.header;
        if !header.is_transactional() || header.base_offset < self.previous.inventory.end {
            return;
        }

        let finder = self.abort_finder.get_or_insert_with(|| {
            let known = self.opening.checkpoint.as_ref();
            let producers =
                known.and_then(|known| producer_snapshot::decode(&known.producers).ok());
            AbortFinder::after(&producers.unwrap_or_default())
        });
        let aborted = finder.take(header, found.bytes.unwrap_or_default());
        self.recent_aborts.extend(aborted.map(|txn| txn.last_offset));
    }

    pub(super) fn is_lost(&self, base: Offset) -> bool {
        self.report.losses.iter().any(|loss| loss.base == base)
    }
}

impl Log {
    /// Finds the lost segments. Returns true if their files are being created, after which the
    /// directory is listed again.
    pub(super) fn mark_losses<M>(
        &mut self,
        recovery: &mut Recovery,
        entries: &[DirEntry],
        ops: &mut Vec<Op<M>>,
    ) -> bool {
        let files = SegmentFiles::new(entries.iter().map(|entry| (&*entry.name, entry.length)));
        let is_compacted = !self.is_uncompacted();
        let losses =
            recovery.previous.inventory.losses(&files, is_compacted, self.start_rule(recovery));

        // The markers come first, because an empty file alone may be the result of compaction.
        for suffix in [LOST_SUFFIX, LOG_SUFFIX] {
            for loss in losses.iter().filter(|loss| files.length(loss.base, suffix).is_none()) {
                self.create_empty_file(loss.base, suffix, ops);
                recovery.lists_again = true;
            }
            if recovery.lists_again {
                return true;
            }
        }

        recovery.report.losses = losses;
        self.remove_stale_markers(recovery, entries, ops);
        false
    }

    fn start_rule(&self, recovery: &Recovery) -> StartRule {
        // A tiered log removes its first segments before their indexes when it skips ahead.
        let is_ambiguous = recovery.is_tiered && !recovery.previous.inventory.is_exact;
        let keeps_deleted = self.spec.config.file_delete_delay_ms >= DELETE_DELAY_MS_MIN;
        if !recovery.opening.guards_start || is_ambiguous {
            StartRule::Removable
        } else if keeps_deleted && recovery.opening.is_same_boot {
            StartRule::Strict
        } else {
            StartRule::Guarded
        }
    }

    fn create_empty_file<M>(&mut self, base: Offset, suffix: &str, ops: &mut Vec<Op<M>>) {
        let path = self.spec.dir.join(file_name(base, suffix));
        self.recovery_op(Step::Ended, ops, |token| Op::Touch { token, path });
        self.sync.is_directory_dirty = true;
    }

    /// Removes the markers of segments that were restored, deleted or given up.
    pub(super) fn remove_stale_markers<M>(
        &mut self,
        recovery: &Recovery,
        entries: &[DirEntry],
        ops: &mut Vec<Op<M>>,
    ) {
        for entry in entries.iter().filter(|entry| entry.name.ends_with(LOST_SUFFIX)) {
            if parse_file_name(&entry.name).is_some_and(|(base, _)| !recovery.is_lost(base)) {
                self.remove_quietly(self.spec.dir.join(&entry.name), ops);
            }
        }
    }

    /// Handles missing data in a sealed segment that is newer than the checkpoint. Unless a reboot
    /// explains it, that is no torn tail, and the later segments may be the only copy of theirs.
    ///
    /// Returns true if the segment at `base` is marked as lost and recovery starts again.
    pub(super) fn mark_recent_loss<M>(
        &mut self,
        recovery: &mut Recovery,
        base: Offset,
        ops: &mut Vec<Op<M>>,
    ) -> bool {
        let is_loss = recovery.previous.inventory.has_all_writes
            && !recovery.is_sync_pending
            && recovery.opening.other_replicas != OtherReplicas::Complete
            && !self.spec.config.is_mirrored
            && self.has_bytes_behind(recovery.index)
            && recovery.previous.last_marked < Some(base);
        if is_loss {
            recovery.previous.last_marked = Some(base);
            self.create_empty_file(base, LOST_SUFFIX, ops);
            recovery.restart_later();
        }
        is_loss
    }

    /// Gives the scanned segments what the inventory knows and their files do not show.
    pub(super) fn apply_inventory<M>(&mut self, recovery: &mut Recovery, ops: &mut Vec<Op<M>>) {
        let inventory = &recovery.previous.inventory;
        for loss in std::mem::take(&mut recovery.report.losses) {
            let is_sealed = self.is_sealed_at(loss.base);
            let Some(segment) = self.segment_mut(loss.base).filter(|_| is_sealed) else {
                // The log was truncated before the loss.
                self.remove_for_good(self.spec.dir.join(file_name(loss.base, LOST_SUFFIX)), ops);
                continue;
            };

            segment.bytes = loss.expected_bytes;
            segment.synced_bytes = loss.expected_bytes;
            if let Some(known) = inventory.segment(loss.base) {
                segment.max_timestamp = known.max();
                segment.touched_ms = known.touched_ms;
            }
            self.quarantine(loss.base, loss.found_bytes, "the file was shortened or removed");
            recovery.report.losses.push(loss);
        }

        // The files of a restored disk may look new. A follower then believes its newest record,
        // so that it notices how far it is behind compaction. A mirror would stop needlessly.
        let config = &self.spec.config;
        let doubts_file_times = config.cleanup_compact
            && !config.is_mirrored
            && !recovery.opening.is_same_boot
            && recovery.opening.other_replicas != OtherReplicas::None;
        let timestamps = self.segments.iter().filter_map(|it| Some(it.max_timestamp?.timestamp));
        let newest_ms = timestamps.max().filter(|ms| doubts_file_times && *ms >= 0);

        for segment in &mut self.segments {
            let known = inventory.segment(segment.base_offset);
            let known = known.filter(|known| known.bytes <= segment.bytes);
            segment.abort_count = known.map_or(0, |known| known.abort_count);

            // Retention needs the file's time for a segment without timestamps.
            let has_timestamps = segment.max_timestamp.is_some_and(|max| max.timestamp >= 0);
            let record_ms = newest_ms.filter(|_| has_timestamps || segment.bytes == 0);
            let modified_ms = recovery.previous.modified_ms.into_iter().chain(record_ms).min();

            // A replay or a rewrite must not hide how long the log has had no append.
            let unchanged = known.filter(|known| known.bytes == segment.bytes);
            let written_ms = unchanged.map(|known| known.touched_ms).or(modified_ms);
            segment.touched_ms = segment.touched_ms.min(written_ms.unwrap_or(i64::MAX));
        }
        for marker in recovery.recent_aborts.range(self.segments[0].base_offset..) {
            let index = self.segment_index_of(*marker);
            self.segments[index].abort_count += 1;
        }
    }
}
