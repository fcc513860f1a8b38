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
use crate::log::recovery::scan::{ScanStep, ScannedBatch, Scanner, TruncationReason};
use crate::log::recovery::state::{
    Contents, Failure, FirstSegment, Progress, Recovery, Scan, Stage, Step,
};
use crate::log::recovery::{INDEX_BYTES_MAX, SEGMENT_OFFSETS_MAX};
use crate::segment::{LOG_SUFFIX, LazyFile, MaxTimestamp, OFFSET_INDEX_SUFFIX};

impl FirstSegment {
    /// Starts reading the index file with this suffix.
    pub(super) fn read_index<M>(
        &self,
        log: &mut Log,
        step: Step,
        suffix: &str,
        ops: &mut Vec<Op<M>>,
    ) {
        let path = log.segments[self.index].path(&log.spec.dir, suffix);
        let read = |token| Op::ReadWhole { token, path, length_max: INDEX_BYTES_MAX };
        log.submit_recovery_op(step, ops, read);
    }
}

impl Recovery {
    /// Selects the first segment to scan and starts reading its indexes.
    pub(super) fn begin_scan<M>(
        &mut self,
        log: &mut Log,
        mut contents: Box<Contents>,
        ops: &mut Vec<Op<M>>,
    ) -> Progress {
        let first = log.segments.first().map_or(Offset(0), |segment| segment.base_offset);
        if contents.producers_from < first {
            // The records since the stored producer state are gone. Stale state would reject the
            // producers' next batches, whereas unknown producers can continue.
            self.salvage_producers(log, &contents, ops);
            contents.producers_from = first;
        }
        log.snapshots.restore_stored_end(contents.producers_from);
        contents.abort_finder = None;

        let from = self.scan_from(&contents);
        let index = log.segments.index_of(from);
        for segment in log.segments.iter_mut_from(index) {
            segment.bytes = contents.file_length(segment.base_offset).unwrap_or(0);
        }

        let base = log.segments[index].base_offset;
        log.offsets.restore_written(base);
        let first = FirstSegment { index, ..FirstSegment::default() };
        first.read_index(log, Step::OffsetIndex, OFFSET_INDEX_SUFFIX, ops);
        Ok(Stage::Seeking(contents, first))
    }

    /// Continues once both indexes are read. Earlier entries are kept, and the scan starts at the
    /// last of them.
    pub(super) fn on_indexes_read<M>(
        &self,
        log: &mut Log,
        contents: Box<Contents>,
        first: FirstSegment,
        ops: &mut Vec<Op<M>>,
    ) -> Stage {
        let index = first.index;
        let times = &first.time_index;
        let from = self.scan_from(&contents);
        let checkpoint = self.checkpointed_segment(log.segments[index].base_offset).cloned();
        let segment = &mut log.segments[index];

        let offsets = &first.offset_index;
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
        segment.set_max_timestamp(Some(max));
        segment.set_first_timestamp(checkpoint.as_ref().and_then(SegmentCheckpoint::first));

        let position = last_offset_entry.map_or(0, |entry| u64::from(entry.position));
        self.open_for_scan(log, contents, first, index, position, ops)
    }

    /// Opens the segment to scan; the scan begins at `position`.
    fn open_for_scan<M>(
        &self,
        log: &mut Log,
        contents: Box<Contents>,
        first: FirstSegment,
        index: usize,
        position: u64,
        ops: &mut Vec<Op<M>>,
    ) -> Stage {
        let next = log.segments.base_at(index + 1);
        let segment = &mut log.segments[index];
        let limit = next.unwrap_or(segment.base_offset.plus(SEGMENT_OFFSETS_MAX));
        let end = segment.bytes;
        // The scan restores the length as it adds each valid batch.
        segment.bytes = position;
        segment.synced_bytes = 0;
        segment.unindexed_bytes = 0;

        let truncated_at = self.opening.truncated_at.unwrap_or(Offset(i64::MAX));
        let scanner = Scanner::new(position, end, segment.base_offset).until(limit);
        let scanner = scanner.truncated_at(truncated_at);

        let path = segment.path(&log.spec.dir, LOG_SUFFIX);
        let mode = OpenMode::ReadWrite;
        log.submit_recovery_op(Step::File, ops, |token| Op::Open { token, path, mode });
        Stage::Scanning(Box::new(Scan {
            contents,
            first,
            index,
            start: position,
            scanner,
            file: None,
            rewriting: Bytes::new(),
            rereads_from: None,
        }))
    }

    pub(super) fn on_file_opened<M>(
        &mut self,
        log: &mut Log,
        mut scan: Box<Scan>,
        result: Result<(FileRef, u64), IoError>,
        ops: &mut Vec<Op<M>>,
    ) -> Progress {
        let is_expected = result.as_ref().is_ok_and(|(_, length)| *length == scan.scanner.end());
        if self.kept_count() > 0 && !is_expected {
            // The next attempt lists the directory.
            return Ok(Stage::Draining);
        }

        let (file, length) = result.map_err(Failure::Io)?;
        if length < scan.scanner.end() {
            // The file has changed since the listing, so the evidence is collected again.
            return Ok(Stage::Draining);
        }

        scan.file = Some(file);
        self.continue_scan(log, scan, ops)
    }

    /// Submits the next read, or ends the scan of the segment.
    pub(super) fn continue_scan<M>(
        &mut self,
        log: &mut Log,
        scan: Box<Scan>,
        ops: &mut Vec<Op<M>>,
    ) -> Progress {
        match scan.scanner.want() {
            ScanStep::Read { position, length } => {
                let file = scan.file.clone().expect("a scan has its segment open");
                let op = |token| match scan.rereads_from {
                    Some(_) => Op::ReadBackground { token, file, position, length },
                    None => Op::Read { token, file, position, length },
                };
                log.submit_recovery_op(Step::Bytes, ops, op);
                Ok(Stage::Scanning(scan))
            }
            ScanStep::End { position, truncation } => {
                self.end_segment(log, scan, position, truncation, ops)
            }
        }
    }

    /// Handles the next part of the segment being scanned. After a failed fsync, its pages may be
    /// clean in the cache but absent from the disk.
    pub(super) fn on_bytes<M>(
        &mut self,
        log: &mut Log,
        mut scan: Box<Scan>,
        result: Result<Bytes, IoError>,
        ops: &mut Vec<Op<M>>,
    ) -> Progress {
        let bytes = result.map_err(Failure::Io)?;
        if let ScanStep::Read { position, length } = scan.scanner.want()
            && bytes.len() < length as usize
        {
            // The listing has shown these bytes, so this is not the end of the log.
            if scan.rereads_from.replace(position).is_some() {
                return Err(Failure::Io(IoError::SHORT_READ));
            }
            return self.continue_scan(log, scan, ops);
        }
        self.report.scanned_bytes += bytes.len() as u64;

        // Data that is not known to be durable is written again before it is scanned.
        let synced = self.synced_bytes(log.segments[scan.index].base_offset);
        if self.evidence.plan().rewrites
            && let ScanStep::Read { position, .. } = scan.scanner.want()
            && let Ok(skipped) = usize::try_from(synced.saturating_sub(position))
            && skipped < bytes.len()
            && let Some(file) = scan.file.clone()
        {
            let position = position.max(synced);
            let chunks = vec![bytes.slice(skipped..)];
            scan.rewriting = bytes;
            let op = |token| Op::Write { token, file, position, chunks };
            log.submit_recovery_op(Step::Rewritten, ops, op);
            return Ok(Stage::Scanning(scan));
        }

        self.scan_bytes(log, scan, &bytes, ops)
    }

    pub(super) fn on_rewritten<M>(
        &mut self,
        log: &mut Log,
        mut scan: Box<Scan>,
        result: Result<(), IoError>,
        ops: &mut Vec<Op<M>>,
    ) -> Progress {
        // A copy-on-write file system may lack space for the rewrite. The fsync then decides.
        if let Err(error) = result
            && !is_transient(error)
        {
            return Err(Failure::Io(error));
        }

        let bytes = std::mem::take(&mut scan.rewriting);
        self.scan_bytes(log, scan, &bytes, ops)
    }

    fn scan_bytes<M>(
        &mut self,
        log: &mut Log,
        mut scan: Box<Scan>,
        bytes: &[u8],
        ops: &mut Vec<Op<M>>,
    ) -> Progress {
        scan.scanner.feed(bytes, &mut |batch| {
            self.on_batch(log, &mut scan.contents, scan.index, &batch);
            scan.rereads_from = None;
        });
        self.continue_scan(log, scan, ops)
    }

    /// Adds a complete batch that the scan found to the log's state.
    pub(super) fn on_batch(
        &mut self,
        log: &mut Log,
        contents: &mut Contents,
        index: usize,
        batch: &ScannedBatch<'_>,
    ) {
        let header = &batch.header;
        let interval = log.spec.config.index_interval_bytes;
        if let Some(from) = batch.gap_from {
            let base = log.segments[index].base_offset;
            log.quarantine(base, from, "an invalid batch header");
        }

        let segment = &mut log.segments[index];
        segment.bytes = batch.position;
        segment.add_batch(*header, interval);
        log.offsets.restore_written(log.offsets.written().max(header.next_offset()));
        if batch.is_damaged {
            self.on_damaged(header.base_offset);
            return;
        }

        self.report.scanned_batches += 1;
        self.count_abort(contents, batch);
        // If later epochs stayed cached, this batch would be taken for the first of its epoch.
        log.epochs.truncate_from_end(header.base_offset.next());
        log.epochs.record(header.leader_epoch, header.base_offset);
        if header.base_offset >= contents.producers_from {
            log.record_producer(header, batch.bytes);
        }
    }

    /// Continues with the next segment after a scan has ended, or truncates the log here.
    fn end_segment<M>(
        &mut self,
        log: &mut Log,
        mut scan: Box<Scan>,
        position: u64,
        truncation: Option<TruncationReason>,
        ops: &mut Vec<Op<M>>,
    ) -> Progress {
        let is_lost = self.is_lost(log.segments[scan.index].base_offset);
        match truncation {
            // The index entry was wrong, so the segment is scanned again from its start.
            Some(_) if position == scan.start && position > 0 => {
                Ok(self.scan_again(log, *scan, ops))
            }
            Some(reason @ TruncationReason::Requested) => {
                self.truncate_tail(log, *scan, position, reason, ops)
            }
            // No verdict rests on one read.
            Some(_) if !is_lost && scan.rereads_from != Some(position) => {
                scan.rereads_from = Some(position);
                scan.scanner.rewind();
                self.continue_scan(log, scan, ops)
            }
            Some(reason) if !is_lost => self.on_invalid_data(log, scan, position, reason, ops),
            Some(_) | None => self.next_segment(log, *scan, position, ops),
        }
    }

    /// Continues after a segment whose batches end at `position`, unless the log ends there.
    pub(super) fn next_segment<M>(
        &mut self,
        log: &mut Log,
        mut scan: Scan,
        position: u64,
        ops: &mut Vec<Op<M>>,
    ) -> Progress {
        log.segments[scan.index].file = match scan.file.take() {
            Some(file) => LazyFile::Open(file),
            None => LazyFile::Closed,
        };
        let Some(next) = log.segments.base_at(scan.index + 1) else {
            return self.end_scan(log, scan, ops);
        };
        if self.opening.truncated_at.is_some_and(|truncated_at| truncated_at <= next) {
            return self.truncate_tail(log, scan, position, TruncationReason::Requested, ops);
        }

        // Only compaction leaves gaps. Any other gap above the recovery point is a lost tail.
        if log.offsets.written() < next
            && log.offsets.written() >= self.evidence.plan().recovery_point
            && !log.spec.config.cleanup_compact
            && !self.is_lost(log.segments[scan.index].base_offset)
        {
            if self.mark_recent_loss(log, scan.index, log.offsets.written(), ops) {
                return Ok(Stage::Draining);
            }
            return self.discard_tail(log, scan, position, TruncationReason::Gap, ops);
        }

        // The segment is sealed, so its largest timestamp goes into the index. The next segment
        // starts at or after its end, and any gap is not a lost tail.
        log.segments[scan.index].index_time();
        scan.index += 1;
        log.offsets.restore_written(log.offsets.written().max(next));
        Ok(self.scan_again(log, scan, ops))
    }

    /// Scans the current segment from its start and rebuilds its indexes.
    fn scan_again<M>(&self, log: &mut Log, scan: Scan, ops: &mut Vec<Op<M>>) -> Stage {
        let segment = &mut log.segments[scan.index];
        segment.bytes = scan.contents.file_length(segment.base_offset).unwrap_or(0);
        segment.offset_index = OffsetIndex::empty();
        segment.time_index = TimeIndex::empty();
        segment.set_max_timestamp(Some(MaxTimestamp::NONE));
        segment.set_first_timestamp(None);
        segment.time_indexed = NO_TIMESTAMP;
        self.open_for_scan(log, scan.contents, scan.first, scan.index, 0, ops)
    }
}
