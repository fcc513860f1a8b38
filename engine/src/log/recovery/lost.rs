//! Opens a log that has lost sealed segments or parts of them (`inventory.rs`).
//!
//! Such a segment stays in the log with its former length, and is quarantined where its file ends.
//! A `.lost` file records that for later startups, until the segment is repaired.

use std::ops::Range;

use millrace_io::{DirEntry, Op};

use crate::inventory::{DELETED_NAME_MS, SegmentFiles, StartRule};
use crate::log::Log;
use crate::log::recovery::decision::{Missing, Remedy};
use crate::log::recovery::scan::ScannedBatch;
use crate::log::recovery::state::{Contents, OtherReplicas, Recovery, Step};
use crate::log::txn_index::AbortFinder;
use crate::segment::{
    LOG_SUFFIX, LOST_SUFFIX, SYNC_PENDING_FILE, file_name, log_name, parse_file_name,
};
use crate::{Durability, Offset, producer_snapshot};

impl Recovery {
    /// Counts a scanned abort marker that is too new for the inventory.
    pub(super) fn count_abort(&self, contents: &mut Contents, batch: &ScannedBatch<'_>) {
        let header = &batch.header;
        if !header.is_transactional() || header.base_offset < self.previous.inventory.end {
            return;
        }

        let finder = contents.abort_finder.get_or_insert_with(|| {
            let checkpoint = self.opening.checkpoint.as_ref();
            let producers = checkpoint
                .and_then(|checkpoint| producer_snapshot::decode(&checkpoint.producers).ok());
            AbortFinder::after(&producers.unwrap_or_default())
        });
        let aborted = finder.add_batch(header, batch.bytes.unwrap_or_default());
        contents.recent_aborts.extend(aborted.map(|txn| txn.last_offset));
    }

    pub(super) fn is_lost(&self, base: Offset) -> bool {
        self.report.losses.iter().any(|loss| loss.base == base)
    }

    /// Finds the lost segments. Returns true if their files are being created, after which the
    /// directory is listed again.
    pub(super) fn mark_losses<M>(
        &mut self,
        log: &mut Log,
        entries: &[DirEntry],
        ops: &mut Vec<Op<M>>,
    ) -> bool {
        let converted = self.convert_marker(log, entries, ops);
        let files = SegmentFiles::new(entries.iter().map(|entry| (&*entry.name, entry.length)));
        let is_compacted = !log.is_uncompacted();
        let mut losses = self.previous.inventory.losses(&files, is_compacted, self.start_rule(log));
        losses.retain(|loss| {
            let is_marked = files.length(loss.base, LOST_SUFFIX).is_some();
            // Under the sync contracts, a segment is synced before the next one is created.
            let was_synced = log.appender.contract() != Durability::PageCache;
            is_marked || was_synced || !self.is_torn_by_failed_sync(entries, loss.base..loss.end)
        });
        if let Some(converted) = converted
            && losses.first().is_none_or(|loss| loss.base != converted.base)
        {
            losses.insert(0, converted);
        }

        // The markers come first, because an empty file alone may be the result of compaction.
        for suffix in [LOST_SUFFIX, LOG_SUFFIX] {
            let mut has_created = false;
            for loss in losses.iter().filter(|loss| files.length(loss.base, suffix).is_none()) {
                create_empty_file(log, loss.base, suffix, ops);
                has_created = true;
            }
            if has_created {
                return true;
            }
        }

        self.report.losses = losses;
        self.remove_stale_markers(log, entries, ops);
        false
    }

    /// Whether a failed fsync can explain why the segment that starts these offsets is too short.
    /// It can drop unsynced bytes but not the file, and the scan truncates the log at such a tear.
    pub(super) fn is_torn_by_failed_sync(
        &self,
        entries: &[DirEntry],
        offsets: Range<Offset>,
    ) -> bool {
        let is_unsynced = offsets.end > self.evidence.plan().durable;
        if !is_unsynced || !entries.iter().any(|entry| entry.name == SYNC_PENDING_FILE) {
            return false;
        }

        let name = log_name(offsets.start);
        let synced_bytes = self.synced_bytes(offsets.start);
        entries.iter().any(|entry| entry.name == name && entry.length >= synced_bytes)
    }

    /// Returns the rule that decides whether missing first segments are a loss.
    fn start_rule(&self, log: &Log) -> StartRule {
        // A tiered log that skips ahead leaves no `.deleted` files, and may have done so since.
        let may_have_skipped = self.is_tiered && !self.previous.inventory.is_exact;
        // With this delay, a checkpoint records a deletion before the `.deleted` files are gone.
        let keeps_deleted = log.spec.config.file_delete_delay_ms >= DELETED_NAME_MS;
        // Other replicas could follow this log's start. It therefore keeps the names of its
        // `.deleted` files with any delay, and its checkpoint survives a reboot.
        let has_other_copies =
            self.opening.other_replicas != OtherReplicas::None && !log.spec.config.cleanup_compact;

        if !self.opening.guards_start {
            StartRule::Removable
        } else if may_have_skipped {
            StartRule::Guarded
        } else if has_other_copies || keeps_deleted && self.opening.is_same_boot {
            StartRule::Strict
        } else {
            StartRule::Guarded
        }
    }

    /// Removes the markers of segments that were restored, deleted or given up.
    pub(super) fn remove_stale_markers<M>(
        &self,
        log: &mut Log,
        entries: &[DirEntry],
        ops: &mut Vec<Op<M>>,
    ) {
        for entry in entries.iter().filter(|entry| entry.name.ends_with(LOST_SUFFIX)) {
            if parse_file_name(&entry.name).is_some_and(|(base, _)| !self.is_lost(base)) {
                log.remove_quietly(log.spec.dir.join(&entry.name), ops);
            }
        }
    }

    /// Handles missing data in a sealed segment that is newer than the checkpoint. Unless a reboot
    /// explains it, that is no torn tail, and the later segments may be the only copy of theirs.
    ///
    /// Returns true if the segment at `base` is marked as lost, so that recovery must start again.
    pub(super) fn mark_recent_loss<M>(
        &mut self,
        log: &mut Log,
        index: usize,
        base: Offset,
        ops: &mut Vec<Op<M>>,
    ) -> bool {
        let is_loss = self.previous.inventory.has_all_writes
            && !self.evidence.is_sync_pending
            && self.copies(&log.spec.config).remedy(Missing::RecentData) == Remedy::MarkLost
            && log.segments.has_data_after(index)
            && self.previous.last_marked < Some(base);

        if is_loss {
            self.previous.last_marked = Some(base);
            create_empty_file(log, base, LOST_SUFFIX, ops);
        }
        is_loss
    }

    /// Gives the scanned segments what the inventory knows and their files do not show.
    pub(super) fn apply_inventory<M>(
        &mut self,
        log: &mut Log,
        contents: &Contents,
        ops: &mut Vec<Op<M>>,
    ) {
        self.quarantine_losses(log, ops);
        self.restore_abort_counts(log, contents);
        self.restore_modification_times(log);
    }

    /// Gives each segment that lacks records its former length, and stops reads where its file
    /// ends.
    fn quarantine_losses<M>(&mut self, log: &mut Log, ops: &mut Vec<Op<M>>) {
        let inventory = &self.previous.inventory;
        for loss in std::mem::take(&mut self.report.losses) {
            let index = log.segments.position(loss.base);
            let Some(index) = index.filter(|index| !log.segments.is_active(*index)) else {
                // The log was truncated before the loss.
                log.remove_durably(log.spec.dir.join(file_name(loss.base, LOST_SUFFIX)), ops);
                continue;
            };

            let segment = &mut log.segments[index];
            segment.bytes = loss.expected_bytes;
            segment.synced_bytes = loss.expected_bytes;
            segment.is_removed = loss.found_bytes == 0;
            if let Some(recorded) = inventory.segment(loss.base) {
                segment.set_max_timestamp(recorded.max());
                segment.touched_ms = recorded.touched_ms;
            }
            log.quarantine(loss.base, loss.found_bytes, "the file was shortened or removed");
            self.report.losses.push(loss);
        }
    }

    /// Sets the least number of entries that each segment's transaction index must have.
    fn restore_abort_counts(&self, log: &mut Log, contents: &Contents) {
        for segment in log.segments.iter_mut_from(self.kept_count()) {
            let recorded = self.previous.inventory.segment(segment.base_offset);
            // A segment that has shrunk may have lost markers, so its old count does not apply.
            let recorded = recorded.filter(|recorded| recorded.bytes <= segment.bytes);
            segment.abort_count = recorded.map_or(0, |recorded| recorded.abort_count);
        }

        for marker in contents.recent_aborts.range(log.segments[0].base_offset..) {
            let index = log.segments.index_of(*marker);
            log.segments[index].abort_count += 1;
        }
    }

    /// Moves each segment's modification time back to when it last got records.
    fn restore_modification_times(&self, log: &mut Log) {
        // The files of a restored disk may look new. A follower then believes its newest record,
        // so that it notices how far it is behind compaction. A mirror would stop needlessly.
        let config = &log.spec.config;
        let distrusts_file_times = config.cleanup_compact
            && !config.is_mirrored
            && !self.opening.is_same_boot
            && self.opening.other_replicas != OtherReplicas::None;
        let recovered = &log.segments[self.kept_count()..];
        let timestamps =
            recovered.iter().filter_map(|segment| Some(segment.max_timestamp()?.timestamp));
        let newest_ms = timestamps.max().filter(|ms| distrusts_file_times && *ms >= 0);

        for segment in log.segments.iter_mut_from(self.kept_count()) {
            // Retention needs the file's time for a segment without timestamps.
            let has_timestamps = segment.max_timestamp().is_some_and(|max| max.timestamp >= 0);
            let record_ms = if has_timestamps || segment.bytes == 0 { newest_ms } else { None };
            let modified_ms = self.previous.modified_ms.into_iter().chain(record_ms).min();

            // A replay or a rewrite must not hide how long the log has had no append.
            let recorded = self.previous.inventory.segment(segment.base_offset);
            let unchanged = recorded.filter(|recorded| recorded.bytes == segment.bytes);
            let written_ms = unchanged.map(|recorded| recorded.touched_ms).or(modified_ms);
            segment.touched_ms = segment.touched_ms.min(written_ms.unwrap_or(i64::MAX));
        }
    }
}

pub(super) fn create_empty_file<M>(
    log: &mut Log,
    base: Offset,
    suffix: &str,
    ops: &mut Vec<Op<M>>,
) {
    let path = log.spec.dir.join(file_name(base, suffix));
    log.submit_recovery_op(Step::Ended, ops, |token| Op::Touch { token, path });
    log.sync.mark_directory_dirty();
}
