//! Scans the segments from the recovery point on, one at a time.

use bytes::Bytes;
use millrace_io::{FileRef, IoError, Op, OpenMode};

use crate::Offset;
use crate::builder::NO_TIMESTAMP;
use crate::checkpoint::SegmentCheckpoint;
use crate::in_flight::is_transient;
use crate::index::{
    OffsetIndex, TimeIndex, offset_entries_before, time_entries_until, valid_offset_bytes,
    valid_time_bytes,
};
use crate::log::Log;
use crate::log::recovery::damage::Verdict;
use crate::log::recovery::scan::{ScanStep, ScannedBatch, Scanner, TruncationReason};
use crate::log::recovery::state::{Failure, Progress, Recovery, Step};
use crate::log::recovery::{INDEX_BYTES_MAX, SEGMENT_OFFSETS_MAX};
use crate::segment::{
    LOG_SUFFIX, LazyFile, MaxTimestamp, OFFSET_INDEX_SUFFIX, TIME_INDEX_SUFFIX, file_name,
};

impl Recovery {
    /// Selects the first segment to scan and starts reading its indexes.
    pub(super) fn begin_scan<M>(&mut self, log: &mut Log, ops: &mut Vec<Op<M>>) -> Progress {
        let first = log.segments.first().map_or(Offset(0), |segment| segment.base_offset);
        if self.producers_from < first {
            // The records since the stored producer state are gone. Stale state would reject the
            // producers' next batches, whereas unknown producers can continue.
            self.salvage_producers(log, ops);
            self.producers_from = first;
        }
        log.snapshots.restore_stored_end(self.producers_from);
        self.abort_finder = None;

        let from = self.scan_from();
        self.index = log.segments.index_of(from);
        self.first_scanned = self.index;
        for segment in log.segments.iter_mut().skip(self.index) {
            segment.bytes = self.file_length(segment.base_offset).unwrap_or(0);
        }

        let base = log.segments[self.index].base_offset;
        log.offsets.restore_written(base);
        let path = log.spec.dir.join(file_name(base, OFFSET_INDEX_SUFFIX));
        log.submit_recovery_op(Step::OffsetIndex, ops, |token| Op::ReadWhole {
            token,
            path,
            length_max: INDEX_BYTES_MAX,
        });
        Ok(())
    }

    pub(super) fn on_offset_index<M>(
        &mut self,
        log: &mut Log,
        result: Result<Bytes, IoError>,
        ops: &mut Vec<Op<M>>,
    ) -> Progress {
        // An index that cannot be read is rebuilt by the scan.
        self.offset_index = result.unwrap_or_default();

        let base = log.segments[self.index].base_offset;
        let path = log.spec.dir.join(file_name(base, TIME_INDEX_SUFFIX));
        log.submit_recovery_op(Step::TimeIndex, ops, |token| Op::ReadWhole {
            token,
            path,
            length_max: INDEX_BYTES_MAX,
        });
        Ok(())
    }

    /// Continues once both indexes are read. Earlier entries are kept, and the scan starts at the
    /// last of them.
    pub(super) fn on_time_index<M>(
        &mut self,
        log: &mut Log,
        result: Result<Bytes, IoError>,
        ops: &mut Vec<Op<M>>,
    ) -> Progress {
        self.time_index = result.unwrap_or_default();
        let times = &self.time_index;
        let from = self.scan_from();
        let checkpoint = self.checkpointed_segment(log.segments[self.index].base_offset).cloned();
        let segment = &mut log.segments[self.index];

        let offsets = &self.offset_index;
        let offsets = &offsets[..valid_offset_bytes(offsets, segment.bytes)];
        let (kept, last_offset_entry) = offset_entries_before(offsets, segment.relative(from));
        segment.offset_index = OffsetIndex::from_file(&offsets[..kept]);

        let times = &times[..valid_time_bytes(times)];
        let (kept, last_time_entry) =
            time_entries_until(times, last_offset_entry.map(|entry| entry.relative));
        segment.time_index = TimeIndex::from_file(&times[..kept]);
        segment.time_indexed = last_time_entry.map_or(NO_TIMESTAMP, |entry| entry.timestamp);

        let mut max = last_time_entry.map_or(MaxTimestamp::NONE, |entry| MaxTimestamp {
            timestamp: entry.timestamp,
            offset: segment.base_offset.plus(i64::from(entry.relative)),
        });
        // The batches that the scan skips may have a larger timestamp than the time index.
        if last_offset_entry.is_some()
            && let Some(checkpointed) = checkpoint.as_ref().and_then(SegmentCheckpoint::max)
            && checkpointed.timestamp > max.timestamp
        {
            max = checkpointed;
        }
        segment.max_timestamp = Some(max);
        segment.first_timestamp = checkpoint.as_ref().and_then(SegmentCheckpoint::first);

        let position = last_offset_entry.map_or(0, |entry| u64::from(entry.position));
        self.open_for_scan(log, position, ops);
        Ok(())
    }

    /// Opens the segment to scan; the scan begins at `position`.
    fn open_for_scan<M>(&mut self, log: &mut Log, position: u64, ops: &mut Vec<Op<M>>) {
        let next = log.segments.base_at(self.index + 1);
        let segment = &mut log.segments[self.index];
        let limit = next.unwrap_or(segment.base_offset.plus(SEGMENT_OFFSETS_MAX));
        let end = segment.bytes;
        // The scan restores the length as it adds each valid batch.
        segment.bytes = position;
        segment.synced_bytes = 0;
        segment.unindexed_bytes = 0;

        self.start = position;
        let truncated_at = self.opening.truncated_at.unwrap_or(Offset(i64::MAX));
        let scanner = Scanner::new(position, end, segment.base_offset).until(limit);
        self.scanner = Some(scanner.truncated_at(truncated_at));

        let path = segment.path(&log.spec.dir, LOG_SUFFIX);
        let mode = OpenMode::ReadWrite;
        log.submit_recovery_op(Step::File, ops, |token| Op::Open { token, path, mode });
    }

    pub(super) fn on_file_opened<M>(
        &mut self,
        log: &mut Log,
        result: Result<(FileRef, u64), IoError>,
        ops: &mut Vec<Op<M>>,
    ) -> Progress {
        let (file, _) = result.map_err(Failure::Io)?;
        self.file = Some(file);
        self.continue_scan(log, ops)
    }

    /// Submits the next read, or ends the scan of the segment.
    fn continue_scan<M>(&mut self, log: &mut Log, ops: &mut Vec<Op<M>>) -> Progress {
        let (Some(scanner), Some(file)) = (&self.scanner, self.file.clone()) else {
            debug_assert!(false, "a scan has its segment open");
            return Ok(());
        };

        match scanner.want() {
            ScanStep::Read { position, length } => {
                let op = |token| Op::Read { token, file, position, length };
                log.submit_recovery_op(Step::Bytes, ops, op);
                Ok(())
            }
            ScanStep::End { position, truncation } => {
                self.end_segment(log, position, truncation, ops)
            }
        }
    }

    /// Handles the next part of the segment being scanned. After a failed fsync, its pages may be
    /// clean in the cache but absent from the disk.
    pub(super) fn on_bytes<M>(
        &mut self,
        log: &mut Log,
        result: Result<Bytes, IoError>,
        ops: &mut Vec<Op<M>>,
    ) -> Progress {
        let bytes = result.map_err(Failure::Io)?;
        self.report.scanned_bytes += bytes.len() as u64;

        // Data that is not known to be durable is written again before it is scanned.
        let synced = self.synced_bytes(log.segments[self.index].base_offset);
        if self.rewrites
            && let Some(ScanStep::Read { position, .. }) = self.scanner.as_ref().map(Scanner::want)
            && let Ok(skipped) = usize::try_from(synced.saturating_sub(position))
            && skipped < bytes.len()
            && let Some(file) = self.file.clone()
        {
            let position = position.max(synced);
            let chunks = vec![bytes.slice(skipped..)];
            self.rewriting = bytes;
            let op = |token| Op::Write { token, file, position, chunks };
            log.submit_recovery_op(Step::Rewritten, ops, op);
            return Ok(());
        }

        self.scan_bytes(log, &bytes, ops)
    }

    pub(super) fn on_rewritten<M>(
        &mut self,
        log: &mut Log,
        result: Result<(), IoError>,
        ops: &mut Vec<Op<M>>,
    ) -> Progress {
        // A copy-on-write file system may lack space for the rewrite. The fsync then decides.
        if let Err(error) = result
            && !is_transient(error)
        {
            return Err(Failure::Io(error));
        }

        let bytes = std::mem::take(&mut self.rewriting);
        self.scan_bytes(log, &bytes, ops)
    }

    fn scan_bytes<M>(&mut self, log: &mut Log, bytes: &[u8], ops: &mut Vec<Op<M>>) -> Progress {
        let Some(mut scanner) = self.scanner.take() else {
            debug_assert!(false, "only a scan reads a segment");
            return Ok(());
        };
        scanner.feed(bytes, &mut |batch| self.on_batch(log, &batch));
        self.scanner = Some(scanner);
        self.continue_scan(log, ops)
    }

    /// Adds a complete batch that the scan found to the log's state.
    pub(super) fn on_batch(&mut self, log: &mut Log, batch: &ScannedBatch<'_>) {
        let header = &batch.header;
        let interval = log.spec.config.index_interval_bytes;
        if let Some(from) = batch.gap_from {
            let base = log.segments[self.index].base_offset;
            log.quarantine(base, from, "an invalid batch header");
        }

        let segment = &mut log.segments[self.index];
        segment.bytes = batch.position;
        segment.add_batch(*header, interval);
        log.offsets.restore_written(log.offsets.written().max(header.next_offset()));
        if batch.is_damaged {
            self.on_damaged(header.base_offset);
            return;
        }

        self.report.scanned_batches += 1;
        self.count_abort(batch);
        // If later epochs stayed cached, this batch would be taken for the first of its epoch.
        log.epochs.truncate_from_end(header.base_offset.next());
        log.epochs.record(header.leader_epoch, header.base_offset);
        if header.base_offset >= self.producers_from {
            log.record_producer(header, batch.bytes);
        }
    }

    /// Continues with the next segment after a scan has ended, or truncates the log here.
    fn end_segment<M>(
        &mut self,
        log: &mut Log,
        position: u64,
        truncation: Option<TruncationReason>,
        ops: &mut Vec<Op<M>>,
    ) -> Progress {
        if truncation.is_some() && position == self.start && position > 0 {
            // The index entry was wrong, so the segment is scanned again from its start.
            self.scan_again(log, ops);
            return Ok(());
        }
        if truncation == Some(TruncationReason::Requested) {
            self.truncate_tail(log, position, TruncationReason::Requested, ops);
            return self.end_scan(log, ops);
        }

        let base = log.segments[self.index].base_offset;
        let is_lost = self.is_lost(base);
        if let Some(reason) = truncation
            && !is_lost
        {
            match self.evaluate_stop(log, position, reason)? {
                Verdict::Resume => return self.continue_scan(log, ops),
                Verdict::Leftover => self.trim_sealed(log, position, ops),
                Verdict::Keep => {}
                Verdict::Truncation if self.mark_recent_loss(log, base, ops) => return Ok(()),
                Verdict::Truncation => {
                    self.truncate_tail(log, position, reason, ops);
                    return self.end_scan(log, ops);
                }
            }
        }

        log.segments[self.index].file = match self.file.take() {
            Some(file) => LazyFile::Open(file),
            None => LazyFile::Closed,
        };
        let Some(next) = log.segments.base_at(self.index + 1) else {
            return self.end_scan(log, ops);
        };
        if self.opening.truncated_at.is_some_and(|truncated_at| truncated_at <= next) {
            self.truncate_tail(log, position, TruncationReason::Requested, ops);
            return self.end_scan(log, ops);
        }

        // Only compaction leaves gaps. Any other gap above the recovery point is a lost tail.
        if log.offsets.written() < next
            && log.offsets.written() >= self.recovery_point
            && !log.spec.config.cleanup_compact
            && !is_lost
        {
            if self.mark_recent_loss(log, log.offsets.written(), ops) {
                return Ok(());
            }
            self.truncate_tail(log, position, TruncationReason::Gap, ops);
            return self.end_scan(log, ops);
        }

        // The segment is sealed, so its largest timestamp goes into the index. The next segment
        // starts at or after its end, and any gap is not a lost tail.
        log.segments[self.index].index_time();
        self.index += 1;
        log.offsets.restore_written(log.offsets.written().max(next));
        self.scan_again(log, ops);
        Ok(())
    }

    /// Scans the current segment from its start and rebuilds its indexes.
    fn scan_again<M>(&mut self, log: &mut Log, ops: &mut Vec<Op<M>>) {
        let segment = &mut log.segments[self.index];
        segment.bytes = self.file_length(segment.base_offset).unwrap_or(0);
        segment.offset_index = OffsetIndex::empty();
        segment.time_index = TimeIndex::empty();
        segment.max_timestamp = Some(MaxTimestamp::NONE);
        segment.first_timestamp = None;
        segment.time_indexed = NO_TIMESTAMP;
        self.open_for_scan(log, 0, ops);
    }
}
