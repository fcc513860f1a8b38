//! The last phase of recovery: truncating the log, deleting stale files and storing the state.

use std::path::PathBuf;

use millrace_io::{Now, Op};

use crate::Offset;
use crate::config::Durability;
use crate::index::{offset_entries_before, valid_offset_bytes};
use crate::leader_epoch::LeaderEpochs;
use crate::log::recovery::lost::create_empty_file;
use crate::log::recovery::report::TailTruncated;
use crate::log::recovery::scan::TruncationReason;
use crate::log::recovery::state::{
    Contents, Finish, FirstSegment, Progress, Recovery, Scan, Stage, Step,
};
use crate::log::sync::BACKGROUND_SYNC_MS;
use crate::log::txn_index::AbortedTxns;
use crate::log::{Log, Phase};
use crate::segment::{LOG_SUFFIX, LazyFile, SEGMENT_SUFFIXES, SNAPSHOT_SUFFIX, Segment, file_name};

impl Scan {
    /// Returns the end offset of the last indexed batch in the segment being scanned.
    fn indexed_end(&self, base: Offset) -> Offset {
        // Only the index of the first scanned segment was read.
        if self.index != self.first.index {
            return base;
        }

        let valid_bytes = valid_offset_bytes(
            &self.first.offset_index,
            self.contents.file_length(base).unwrap_or(0),
        );
        let (_, last) = offset_entries_before(&self.first.offset_index[..valid_bytes], u32::MAX);
        last.map_or(base, |last| base.plus(i64::from(last.relative) + 1))
    }

    /// Truncates the data after the last batch of a sealed segment. The next segment starts exactly
    /// at that batch's end, so the data is from a failed write whose truncation a power loss undid.
    pub(super) fn trim_sealed<M>(&mut self, log: &mut Log, position: u64, ops: &mut Vec<Op<M>>) {
        log.segments[self.index].is_truncated = true;
        self.contents.set_file_length(log.segments[self.index].base_offset, position);
        if let Some(file) = self.file.clone() {
            log.submit_recovery_op(Step::Ended, ops, |token| Op::Truncate {
                token,
                file,
                length: position,
            });
        }
    }
}

impl Contents {
    /// Removes the producer snapshots beyond the log end offset, and records the newest one between
    /// two base offsets, which the next snapshot replaces.
    pub(super) fn drop_stale_files<M>(&self, log: &mut Log, ops: &mut Vec<Op<M>>) {
        log.snapshots.truncate(log.offsets.log_end());
        for offset in &self.all_snapshots {
            if *offset > log.offsets.log_end() {
                let path = log.spec.dir.join(file_name(*offset, SNAPSHOT_SUFFIX));
                log.remove_durably(path, ops);
            } else if !log.segments.has(*offset) {
                log.snapshots.restore_loose(*offset);
            }
        }
    }
}

impl Recovery {
    /// Truncates the segment being scanned at `position`, deletes all later ones and ends the scan.
    pub(super) fn truncate_tail<M>(
        &mut self,
        log: &mut Log,
        mut scan: Scan,
        position: u64,
        reason: TruncationReason,
        ops: &mut Vec<Op<M>>,
    ) -> Progress {
        let dropped = log.segments.remove(scan.index + 1..);
        let segment = &mut log.segments[scan.index];
        let file_bytes = scan.contents.file_length(segment.base_offset).unwrap_or(0);
        let dropped_bytes: u64 = dropped.iter().map(|segment| segment.bytes).sum();
        let bytes = file_bytes.saturating_sub(position) + dropped_bytes;

        // The removed data is not read, but headers, file names and the index show its extent.
        // If they show nothing beyond the new end, no records are reported.
        let last = dropped.iter().rfind(|segment| segment.bytes > 0);
        let former_end = last
            .map_or(Offset(0), |last| last.base_offset)
            .max(scan.scanner.torn_end())
            .max(scan.indexed_end(segment.base_offset));
        let records = u64::try_from(former_end.0 - log.offsets.written().0).unwrap_or(0);
        self.report.truncation =
            Some(TailTruncated { segment: segment.base_offset, position, bytes, records, reason });

        if let Some(file) = scan.file.take() {
            segment.file = LazyFile::Open(file.clone());
            segment.is_truncated = true;
            scan.contents.set_file_length(segment.base_offset, position);
            log.submit_recovery_op(Step::Ended, ops, |token| Op::Truncate {
                token,
                file,
                length: position,
            });
        }
        self.delete_segments(log, dropped, ops);
        self.end_scan(log, scan, ops)
    }

    /// Removes the files of segments that are no longer part of the log.
    fn delete_segments<M>(&mut self, log: &mut Log, dropped: Vec<Segment>, ops: &mut Vec<Op<M>>) {
        self.report.dropped_segments += u32::try_from(dropped.len()).unwrap_or(u32::MAX);
        for segment in dropped {
            for suffix in SEGMENT_SUFFIXES {
                let path = segment.path(&log.spec.dir, suffix);
                log.remove_durably(path, ops);
            }
        }
    }

    /// Finishes the scan once the end of the log is known.
    pub(super) fn end_scan<M>(
        &mut self,
        log: &mut Log,
        scan: Scan,
        ops: &mut Vec<Op<M>>,
    ) -> Progress {
        let Scan { mut contents, mut first, .. } = scan;
        if contents.producers_from > log.offsets.written() {
            // The producer state covers batches that were lost, so retry with an older state.
            contents.producers_limit = log.offsets.written();
            self.previous.producers = Some(std::mem::take(&mut log.producers));
            log.segments.close_files();
            return self.choose_producers(log, contents, ops);
        }

        if log.offsets.written().max(log.offsets.log_start()) < self.evidence.plan().recovery_point
        {
            self.report.missing_from = Some(log.offsets.written());
        }

        // A truncation below the first segment has lowered the log start to the requested end.
        let log_start = log.offsets.log_start();
        let is_truncated_below_segments =
            self.opening.truncated_at == Some(log_start) && log_start < log.segments[0].base_offset;
        let lacks_segment_file = log_start > log.offsets.written() || is_truncated_below_segments;
        if lacks_segment_file {
            self.restart_at_log_start(log, ops);
            first.index = 0;
        }
        log.offsets.discard_unwritten();

        self.apply_inventory(log, &contents, ops);
        let recovered = &log.segments[self.kept_count()..];
        let has_aborts = recovered.iter().any(|segment| segment.abort_count > 0);
        log.aborted.end_recovery(contents.has_txn_indexes || has_aborts, self.opening.is_clean);

        log.epochs.end_recovery(log.offsets.log_end(), contents.epoch_file.as_ref());

        if let Some(earlier) = &mut self.previous.producers
            && self.previous.kept_count > 0
        {
            log.producers.continue_tracking(earlier, log.offsets.written());
        }

        self.restore_offsets(log);
        contents.drop_stale_files(log, ops);
        self.store_indexes(log, &first, ops);
        if !self.opening.is_clean {
            // A crashed process may have preallocated blocks, which are freed when the log is idle.
            let active = log.segments.active_mut();
            // Their extent is unknown, but any end beyond the data causes that trim.
            let end = active.bytes + 1;
            active.reservation.assume_until(end);
            active.reservation.revoke_guarantee();
        }

        if !contents.has_metadata {
            log.write_partition_metadata(ops);
        }
        // A missing file with at most one epoch is written by the next append or when the log is
        // idle.
        if contents.epoch_file.is_some() || log.epochs.entries().len() > 1 {
            log.maybe_write_epochs(ops);
        }
        Ok(Stage::Finishing(Finish {
            first_scanned: first.index,
            lacks_segment_file,
            is_directory_synced: false,
        }))
    }

    /// Derives the other offsets from the end of the log.
    fn restore_offsets(&self, log: &mut Log) {
        let local_start = log.local_start_offset().min(log.offsets.log_end());
        if !self.is_tiered {
            log.offsets.restore_log_start(local_start);
        }

        let high_watermark = self.opening.high_watermark.max(local_start);
        let durable = if self.opening.is_clean {
            log.offsets.log_end()
        } else {
            self.evidence.plan().durable
        };
        log.offsets.end_recovery(high_watermark, durable);
    }

    /// Writes the indexes of the scanned segments, and marks the segments that need a sync.
    fn store_indexes<M>(&self, log: &mut Log, first: &FirstSegment, ops: &mut Vec<Op<M>>) {
        if !self.evidence.is_sync_pending {
            // An index that needs no truncation needs no sync either.
            let segment = &mut log.segments[first.index];
            segment.offset_index.keep_stored(&first.offset_index);
            segment.time_index.keep_stored(&first.time_index);
        }

        for index in self.kept_count()..log.segments.len() {
            if log.segment_end(index) > log.offsets.durable() {
                log.segments[index].synced_bytes = 0;
            }
            if index >= first.index {
                log.truncate_indexes(log.segments[index].base_offset, ops);
            }
        }
    }

    /// Restarts the log empty at its start offset, which no segment contains. If the data ends
    /// below that offset, this keeps deleted offsets from being reused.
    fn restart_at_log_start<M>(&mut self, log: &mut Log, ops: &mut Vec<Op<M>>) {
        let dropped = log.segments.remove(..);
        self.delete_segments(log, dropped, ops);

        log.segments.push(Segment::empty(log.offsets.log_start(), 0));
        log.offsets.restore_written(log.offsets.log_start());
        log.producers.clear();
        if self.opening.truncated_at.is_some() {
            // Otherwise the leader would search for the divergence point in epochs that are gone.
            log.epochs.restore(LeaderEpochs::new());
        }
        log.aborted = AbortedTxns::unloaded();
    }

    /// Returns the synced length of the active segment, if the log can wait for its next regular
    /// sync. Syncing every log at once would delay those that are still recovering.
    ///
    /// A log that recovery has changed cannot wait. Neither can a compacted one, which may be a
    /// coordinator's log with a record whose demanded sync the crash prevented.
    fn synced_if_intact(&self, log: &Log, finish: Finish) -> Option<u64> {
        let config = &log.spec.config;
        let active = log.segments.active();
        let needs_prompt_sync =
            finish.is_directory_synced || self.evidence.is_sync_pending || active.is_truncated;
        let is_intact = log.segments.is_active(finish.first_scanned)
            && log.offsets.durable() >= active.base_offset
            && !needs_prompt_sync;
        if log.offsets.durable() == log.offsets.written() {
            return is_intact.then_some(active.bytes);
        }

        let synced = self.synced_bytes(active.base_offset);
        let can_wait = !config.cleanup_compact && config.flush_ms >= BACKGROUND_SYNC_MS;
        (is_intact && can_wait && synced < active.bytes).then_some(synced)
    }
}

impl Log {
    /// Removes a file that must not reappear. The directory is synced before the log opens.
    pub(super) fn remove_durably<M>(&mut self, path: PathBuf, ops: &mut Vec<Op<M>>) {
        self.sync.mark_directory_dirty();
        self.submit_recovery_op(Step::Ended, ops, |token| Op::Remove { token, path });
    }

    /// Starts the next phase of a recovery once the operations of the current one have completed.
    pub(in crate::log) fn maybe_end_recovery<M>(&mut self, now: Now, ops: &mut Vec<Op<M>>) {
        if self.pause_recovery(now) {
            return;
        }
        let Phase::Opening(recovery) = &self.phase else { return };
        if !self.in_flight_ops.is_empty() {
            return;
        }

        if let Stage::Finishing(finish) = recovery.stage {
            let from = self.segments[recovery.kept_count()].base_offset;
            if self.repair_txn_indexes(from, ops) {
                self.sync_and_open(finish, now, ops);
            }
            return;
        }

        self.with_recovery(|log, recovery| {
            if let Stage::Swapping(_, swap) = &mut recovery.stage
                && swap.advance(log, ops)
            {
                return;
            }
            if let Stage::Swapping(prepared, _) | Stage::Changing(prepared) = recovery.stage {
                recovery.stage = Stage::Listing(prepared);
                log.list_directory(ops);
            }
        });
    }

    /// Starts the next sync that a recovered log needs, or opens the log if none is left.
    fn sync_and_open<M>(&mut self, finish: Finish, now: Now, ops: &mut Vec<Op<M>>) {
        // Without this sync, a power loss could restore removed data after its offsets were reused.
        if self.sync.take_directory_dirty() {
            let path = self.spec.dir.clone();
            self.submit_recovery_op(Step::Ended, ops, |token| Op::SyncDir { token, path });
            self.update_finish(|finish| finish.is_directory_synced = true);
            return;
        }

        let Phase::Opening(recovery) = &self.phase else {
            debug_assert!(false, "only a recovering log is opened");
            return;
        };

        // Periodic checkpoints are not synced, so only the name of its segment preserves the offset
        // of an empty log. The file is created after the removal of the old segments is durable.
        if finish.lacks_segment_file && !self.directory.is_missing() {
            self.update_finish(|finish| finish.lacks_segment_file = false);
            let base = self.segments.active().base_offset;
            create_empty_file(self, base, LOG_SUFFIX, ops);
            return;
        }

        let report = recovery.report.clone();
        let kept_count = recovery.kept_count();
        let is_directory_synced = finish.is_directory_synced;
        let synced_bytes = recovery.synced_if_intact(self, finish);

        // If the contract requires fsync, records that a crashed process acknowledged are synced
        // before the log opens. Otherwise the high watermark would briefly move backwards.
        let is_strict = recovery.evidence.is_sync_pending
            || !recovery.opening.tails.is_empty()
            || self.appender.contract() != Durability::PageCache;
        if is_strict && self.offsets.has_unsynced() {
            if !is_directory_synced {
                self.sync.mark_directory_dirty();
            }
            if self.sync_recovered_data(now, ops) {
                return;
            }
        }

        self.segments.recount(kept_count);
        self.become_ready(now, report);
        // The directory entry of a file that a crashed process created may not be durable. It must
        // be synced before data in that file is acknowledged.
        if !is_directory_synced {
            self.sync.mark_directory_dirty();
        }
        self.delete_segments_kept_for_producers(ops);

        if let Some(bytes) = synced_bytes {
            self.segments.active_mut().synced_bytes = bytes;
        } else {
            let is_unsynced = self.offsets.has_unsynced()
                || self.segments.working_set().any(Segment::is_unsynced);
            if is_unsynced {
                self.sync.request();
            } else {
                self.sync.cancel_request();
            }
        }
    }

    /// Starts a sync pass before the log opens. Returns whether the log has to wait for it.
    fn sync_recovered_data<M>(&mut self, now: Now, ops: &mut Vec<Op<M>>) -> bool {
        self.sync.request();
        self.maybe_sync(now, ops);
        if self.sync.is_running() {
            self.update_finish(|finish| finish.is_directory_synced = true);
        }
        if !self.in_flight_ops.is_empty() {
            return true;
        }

        if self.sync.retry_at().is_some() {
            // File descriptors ran out, so recovery restarts later as it does for other steps.
            self.with_recovery(|_, recovery| recovery.restart_later());
            self.pause_recovery(now);
            return true;
        }
        false
    }

    /// Deletes the segments below the log start that were kept only to rebuild producer state.
    fn delete_segments_kept_for_producers<M>(&mut self, ops: &mut Vec<Op<M>>) {
        let is_first_below_start =
            self.segments.get(1).is_some_and(|next| next.base_offset <= self.offsets.log_start());
        if is_first_below_start && self.snapshots.stored_end() < self.offsets.log_start() {
            self.write_snapshot(self.offsets.written(), ops);
        }
        self.delete_below_log_start(ops);
    }

    /// Records a step of the last stage, unless the attempt has been abandoned.
    fn update_finish(&mut self, update: impl FnOnce(&mut Finish)) {
        if let Phase::Opening(recovery) = &mut self.phase
            && let Stage::Finishing(finish) = &mut recovery.stage
        {
            update(finish);
        }
    }

    /// Runs a step with the recovery state temporarily taken out of the log.
    pub(super) fn with_recovery(&mut self, step: impl FnOnce(&mut Self, &mut Recovery)) {
        if let Some(mut recovery) = self.take_recovery() {
            step(self, &mut recovery);
            self.phase = Phase::Opening(recovery);
        }
    }
}
