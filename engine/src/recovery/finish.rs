//! The last phase of recovery: truncating the log, deleting stale files and storing the state.

use std::path::PathBuf;

use bytes::Bytes;
use millrace_io::{Now, Op};

use crate::Offset;
use crate::checkpoint_file::write_epochs;
use crate::config::Durability;
use crate::index::{offset_entries_before, sane_offset_bytes};
use crate::leader_epoch::LeaderEpochs;
use crate::log::{Log, Phase};
use crate::recovery::report::TailTruncated;
use crate::recovery::scan::{Scanner, TruncationReason};
use crate::recovery::state::{Progress, Recovery, Step};
use crate::segment::{LazyFile, SEGMENT_SUFFIXES, SNAPSHOT_SUFFIX, Segment, file_name};
use crate::sync::BACKGROUND_SYNC_MS;
use crate::txn_index::AbortedTxns;

impl Recovery {
    /// Returns the end offset of the last indexed batch in the segment being scanned.
    fn indexed_end(&self, base: Offset) -> Offset {
        let length = self.lengths.iter().find(|(other, _)| *other == base);
        let bytes = &self.offset_index[..];
        let sane = sane_offset_bytes(bytes, length.map_or(0, |(_, length)| *length));
        let (_, last) = offset_entries_before(&bytes[..sane], u32::MAX);
        let is_its = self.index == self.first_scanned;
        last.filter(|_| is_its).map_or(base, |last| base.plus(i64::from(last.relative) + 1))
    }
}

impl Log {
    /// Truncates the data after the last batch of a sealed segment. The next segment starts exactly
    /// at that batch's end, so the data is from a failed write whose truncation a power loss undid.
    pub(super) fn trim_sealed<M>(
        &mut self,
        recovery: &mut Recovery,
        position: u64,
        ops: &mut Vec<Op<M>>,
    ) {
        self.segments[recovery.index].is_truncated = true;
        if let Some(file) = recovery.file.clone() {
            self.recovery_op(Step::Ended, ops, |token| Op::Truncate {
                token,
                file,
                length: position,
            });
        }
    }

    /// Truncates the segment being scanned at `position` and deletes all later segments.
    pub(super) fn truncate_tail<M>(
        &mut self,
        recovery: &mut Recovery,
        position: u64,
        reason: TruncationReason,
        ops: &mut Vec<Op<M>>,
    ) {
        let dropped: Vec<Segment> = self.segments.drain(recovery.index + 1..).collect();
        let segment = &mut self.segments[recovery.index];
        let length = recovery.lengths.iter().find(|(base, _)| *base == segment.base_offset);
        let mut bytes = length.map_or(0, |(_, length)| length.saturating_sub(position));
        // The removed data is not read, but headers, file names and the index show its extent.
        let last = dropped.iter().rfind(|segment| segment.bytes > 0);
        let reported = last.map_or(Offset(0), |last| last.base_offset);
        let reported = reported.max(recovery.scanner.as_ref().map_or(Offset(0), Scanner::torn_end));
        let reported = reported.max(recovery.indexed_end(segment.base_offset));
        bytes += dropped.iter().map(|segment| segment.bytes).sum::<u64>();
        recovery.report.dropped_segments += u32::try_from(dropped.len()).unwrap_or(u32::MAX);
        let records = u64::try_from(reported.0 - self.written.0).unwrap_or(0);
        recovery.report.truncation =
            Some(TailTruncated { segment: segment.base_offset, position, bytes, records, reason });
        if let Some(file) = recovery.file.take() {
            segment.file = LazyFile::Open(file.clone());
            segment.is_truncated = true;
            self.recovery_op(Step::Ended, ops, |token| Op::Truncate {
                token,
                file,
                length: position,
            });
        }
        for segment in dropped {
            for suffix in SEGMENT_SUFFIXES {
                let path = segment.path(&self.spec.dir, suffix);
                self.remove_for_good(path, ops);
            }
        }
    }

    /// Finishes the scan once the end of the log is known.
    pub(super) fn end_scan<M>(
        &mut self,
        recovery: &mut Recovery,
        ops: &mut Vec<Op<M>>,
    ) -> Progress {
        if recovery.producers_from > self.written {
            // The producer state covers batches that were lost, so retry with an older state.
            recovery.producers_limit = self.written;
            recovery.previous.producers = Some(std::mem::take(&mut self.producers));
            for segment in &mut self.segments {
                segment.file = LazyFile::Closed;
            }
            return self.choose_producers(recovery, ops);
        }
        if self.written.max(self.log_start) < recovery.point {
            recovery.report.missing_from = Some(self.written);
        }
        if self.log_start > self.written {
            self.restart_at_log_start(recovery, ops);
        }
        self.log_end = self.written;
        self.apply_inventory(recovery, ops);
        let has_aborts = self.segments.iter().any(|segment| segment.abort_count > 0);
        self.aborted
            .end_recovery(recovery.has_txn_indexes || has_aborts, recovery.opening.is_clean);
        self.epochs.truncate_from_end(self.log_end);
        let epochs = Bytes::from(write_epochs(&self.epochs));
        self.is_epochs_dirty = recovery.epoch_file.as_ref() != Some(&epochs);
        let local_start = self.local_start_offset().min(self.log_end);
        if !recovery.is_tiered {
            self.log_start = local_start;
        }
        self.high_watermark = recovery.opening.high_watermark.max(local_start).min(self.log_end);
        let durable = if recovery.opening.is_clean { self.log_end } else { recovery.durable };
        self.durable = durable.min(self.log_end);
        self.drop_stale_files(recovery, ops);
        if !recovery.is_sync_pending {
            // An index that needs no truncation needs no sync either.
            let first = &mut self.segments[recovery.first_scanned];
            first.offsets.keep_stored(&recovery.offset_index);
            first.times.keep_stored(&recovery.time_index);
        }
        let bases: Vec<Offset> = self.segments.iter().map(|segment| segment.base_offset).collect();
        for (index, base) in bases.into_iter().enumerate() {
            if self.segment_end(index) > self.durable {
                self.segments[index].synced_bytes = 0;
            }
            if index >= recovery.first_scanned {
                self.truncate_indexes(base, ops);
            }
        }
        if !recovery.opening.is_clean {
            // A crashed process may have preallocated blocks, which are freed when the log is idle.
            let active = self.active_mut();
            (active.reserved_bytes, active.reserved_from) = (active.bytes + 1, active.bytes + 1);
        }
        if !recovery.has_metadata {
            self.write_partition_metadata(ops);
        }
        // A missing file with at most one epoch is written by the next append or when the log is idle.
        if recovery.epoch_file.is_some() || self.epochs.entries().len() > 1 {
            self.maybe_write_epochs(ops);
        }
        recovery.is_finishing = true;
        Ok(())
    }

    /// Restarts the log empty at its start offset, because its data now ends below that offset.
    /// This keeps deleted offsets from being reused.
    fn restart_at_log_start<M>(&mut self, recovery: &mut Recovery, ops: &mut Vec<Op<M>>) {
        let gone: Vec<Segment> = self.segments.drain(..).collect();
        recovery.report.dropped_segments += u32::try_from(gone.len()).unwrap_or(u32::MAX);
        for segment in gone {
            for suffix in SEGMENT_SUFFIXES {
                let path = segment.path(&self.spec.dir, suffix);
                self.remove_for_good(path, ops);
            }
        }
        self.segments.push(Segment::empty(self.log_start, 0));
        self.written = self.log_start;
        self.producers.clear();
        if recovery.opening.truncated_at.is_some() {
            // Otherwise the leader would search for the divergence point in epochs that are gone.
            self.epochs = LeaderEpochs::new();
        }
        self.aborted = AbortedTxns::unloaded();
        recovery.first_scanned = 0;
    }

    /// Removes the producer snapshots beyond the log end offset.
    pub(super) fn drop_stale_files<M>(&mut self, recovery: &Recovery, ops: &mut Vec<Op<M>>) {
        for offset in &recovery.snapshots_all {
            let is_stale = *offset > self.log_end;
            let is_loose = *offset <= self.log_end && self.segment_mut(*offset).is_none();
            if is_loose {
                self.loose_snapshot = self.loose_snapshot.max(Some(*offset));
            }
            if is_stale {
                let path = self.spec.dir.join(file_name(*offset, SNAPSHOT_SUFFIX));
                self.remove_for_good(path, ops);
            }
        }
    }

    /// Removes a file that must not reappear. The directory is synced before the log opens.
    pub(super) fn remove_for_good<M>(&mut self, path: PathBuf, ops: &mut Vec<Op<M>>) {
        self.sync.is_directory_dirty = true;
        self.recovery_op(Step::Ended, ops, |token| Op::Remove { token, path });
    }

    /// Opens the log once all of recovery's writes have completed.
    pub(crate) fn maybe_end_recovery<M>(&mut self, now: Now, ops: &mut Vec<Op<M>>) {
        if self.pause_recovery(now) {
            return;
        }
        let is_finishing = matches!(&self.phase, Phase::Opening(it) if it.is_finishing);
        if is_finishing && self.wires.count() == 0 && !self.repair_txn_indexes(ops) {
            return;
        }
        let Phase::Opening(recovery) = &self.phase else {
            return;
        };
        if recovery.lists_again && self.wires.count() == 0 {
            self.with_recovery(|_, recovery| recovery.lists_again = false);
            return self.list(ops);
        }
        if recovery.swap.is_some() && self.wires.count() == 0 {
            self.with_recovery(|log, recovery| log.swap_on(recovery, ops));
            return;
        }
        if recovery.is_finishing && self.wires.count() == 0 {
            let (report, is_directory_synced) =
                (recovery.report.clone(), recovery.is_directory_synced);
            // Otherwise a power loss could restore removed data after its offsets were reused.
            if std::mem::take(&mut self.sync.is_directory_dirty) {
                let path = self.spec.dir.clone();
                self.recovery_op(Step::Ended, ops, |token| Op::SyncDir { token, path });
                self.with_recovery(|_, recovery| recovery.is_directory_synced = true);
                return;
            }
            // If the contract requires fsync, records that a crashed process acknowledged are
            // synced before the log opens. Otherwise the high watermark would briefly move
            // backwards.
            let is_strict = recovery.is_sync_pending
                || !recovery.opening.tails.is_empty()
                || self.appender.contract != Durability::PageCache;
            let synced_bytes = self.synced_if_intact(recovery);
            if is_strict && self.durable < self.written {
                self.sync.is_wanted = true;
                self.sync.is_directory_dirty |= !is_directory_synced;
                self.maybe_sync(now, ops);
                if self.sync.is_running() {
                    self.with_recovery(|_, recovery| recovery.is_directory_synced = true);
                }
                if self.wires.count() > 0 {
                    return;
                }
                if self.sync.retry_at.is_some() {
                    // File descriptors ran out, so recovery restarts later as it does for other
                    // steps.
                    self.with_recovery(|_, recovery| recovery.restart_later());
                    self.pause_recovery(now);
                    return;
                }
            }
            self.become_ready(now, report);
            // The directory entry of a file that a crashed process created may not be durable. It
            // must be synced before data in that file is acknowledged.
            self.sync.is_directory_dirty |= !is_directory_synced;
            self.drop_what_producers_needed(ops);
            if let Some(bytes) = synced_bytes {
                self.active_mut().synced_bytes = bytes;
            } else {
                self.sync.is_wanted =
                    self.durable < self.written || self.segments.iter().any(Segment::is_unsynced);
            }
        }
    }

    /// Returns the synced length of the active segment, if the log can wait for its next regular
    /// sync. Syncing every log at once would delay those that are still recovering.
    ///
    /// A log that recovery has changed cannot wait. Neither can a compacted one, which may be a
    /// coordinator's log with a record whose demanded sync the crash prevented.
    fn synced_if_intact(&self, recovery: &Recovery) -> Option<u64> {
        let (config, active) = (&self.spec.config, self.active());
        let is_intact = recovery.first_scanned + 1 == self.segments.len()
            && self.durable >= active.base_offset
            && !(recovery.is_directory_synced || recovery.is_sync_pending || active.is_truncated);
        if self.durable == self.written {
            return is_intact.then_some(active.bytes);
        }
        let synced = recovery.synced_bytes(active.base_offset);
        let can_wait = !config.cleanup_compact && config.flush_ms >= BACKGROUND_SYNC_MS;
        (is_intact && can_wait && synced < active.bytes).then_some(synced)
    }

    /// Deletes the segments below the log start that were kept only to rebuild producer state.
    fn drop_what_producers_needed<M>(&mut self, ops: &mut Vec<Op<M>>) {
        let is_below = self.segments.get(1).is_some_and(|next| next.base_offset <= self.log_start);
        if is_below && self.producers_stored < self.log_start {
            self.write_snapshot(self.written, ops);
        }
        self.drop_below_start(ops);
    }

    /// Runs a step with the recovery state temporarily taken out of the log.
    fn with_recovery(&mut self, step: impl FnOnce(&mut Self, &mut Recovery)) {
        let phase = std::mem::replace(&mut self.phase, Phase::Failed);
        if let Phase::Opening(mut recovery) = phase {
            step(self, &mut recovery);
            self.phase = Phase::Opening(recovery);
        } else {
            self.phase = phase;
        }
    }
}
