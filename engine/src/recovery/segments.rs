//! Scans the segments from the recovery point on, one at a time.

use bytes::Bytes;
use millrace_io::{FileRef, IoError, Op, OpenMode};

use crate::Offset;
use crate::checkpoint::SegmentCheckpoint;
use crate::index::{
    OffsetIndex, TimeIndex, offset_entries_before, sane_offset_bytes, sane_time_bytes,
    time_entries_until,
};
use crate::log::Log;
use crate::recovery::damage::Verdict;
use crate::recovery::scan::{Found, Scanner, TruncationReason, Want};
use crate::recovery::state::{Failure, Progress, Recovery, Step};
use crate::recovery::{INDEX_BYTES_MAX, SEGMENT_OFFSETS_MAX};
use crate::segment::{
    LOG_SUFFIX, LazyFile, MaxTimestamp, OFFSET_INDEX_SUFFIX, TIME_INDEX_SUFFIX, file_name,
};
use crate::wires::may_pass;

impl Log {
    /// Selects the first segment to scan and starts reading its indexes.
    pub(crate) fn begin_scan<M>(
        &mut self,
        recovery: &mut Recovery,
        ops: &mut Vec<Op<M>>,
    ) -> Progress {
        let first = self.segments.first().map_or(Offset(0), |segment| segment.base_offset);
        if recovery.producers_from < first {
            // The records since the stored producer state are gone. Stale state would reject the
            // producers' next batches, whereas unknown producers can continue.
            self.salvage_producers(recovery, ops);
            recovery.producers_from = first;
        }
        self.producers_stored = recovery.producers_from;
        recovery.abort_finder = None;
        let from = recovery.scan_from();
        recovery.index = self.segment_index_of(from);
        recovery.first_scanned = recovery.index;
        for segment in &mut self.segments[recovery.index..] {
            let length = recovery.lengths.iter().find(|(base, _)| *base == segment.base_offset);
            segment.bytes = length.map_or(0, |(_, length)| *length);
        }
        let base = self.segments[recovery.index].base_offset;
        self.written = base;
        let path = self.spec.dir.join(file_name(base, OFFSET_INDEX_SUFFIX));
        self.recovery_op(Step::OffsetIndex, ops, |token| Op::ReadWhole {
            token,
            path,
            length_max: INDEX_BYTES_MAX,
        });
        Ok(())
    }

    pub(crate) fn on_offset_index<M>(
        &mut self,
        recovery: &mut Recovery,
        result: Result<Bytes, IoError>,
        ops: &mut Vec<Op<M>>,
    ) -> Progress {
        recovery.offset_index = result.unwrap_or_default();
        let base = self.segments[recovery.index].base_offset;
        let path = self.spec.dir.join(file_name(base, TIME_INDEX_SUFFIX));
        self.recovery_op(Step::TimeIndex, ops, |token| Op::ReadWhole {
            token,
            path,
            length_max: INDEX_BYTES_MAX,
        });
        Ok(())
    }

    /// Continues once both indexes are read. Earlier entries are kept, and the scan starts at the
    /// last of them.
    pub(crate) fn on_time_index<M>(
        &mut self,
        recovery: &mut Recovery,
        result: Result<Bytes, IoError>,
        ops: &mut Vec<Op<M>>,
    ) -> Progress {
        recovery.time_index = result.unwrap_or_default();
        let times = &recovery.time_index;
        let from = recovery.scan_from();
        let known = recovery.known_segment(self.segments[recovery.index].base_offset).cloned();
        let segment = &mut self.segments[recovery.index];
        let offsets = &recovery.offset_index;
        let offsets = &offsets[..sane_offset_bytes(offsets, segment.bytes)];
        let (kept, last) = offset_entries_before(offsets, segment.relative(from));
        segment.offsets = OffsetIndex::stored(u32::try_from(kept).unwrap_or(0));
        segment.offsets.load(&offsets[..kept]);
        let times = &times[..sane_time_bytes(times)];
        let (kept, time) = time_entries_until(times, last.map(|entry| entry.relative));
        segment.times = TimeIndex::stored(u32::try_from(kept).unwrap_or(0));
        segment.times.load(&times[..kept]);
        segment.time_indexed = time.map_or(-1, |entry| entry.timestamp);
        let max = time.map_or(MaxTimestamp::NONE, |entry| MaxTimestamp {
            timestamp: entry.timestamp,
            offset: segment.base_offset.plus(i64::from(entry.relative)),
        });
        let known_max = known.as_ref().and_then(SegmentCheckpoint::max).filter(|_| last.is_some());
        segment.max_timestamp =
            Some(known_max.filter(|known| known.timestamp > max.timestamp).unwrap_or(max));
        segment.first_timestamp = known.as_ref().and_then(SegmentCheckpoint::first);
        let position = last.map_or(0, |entry| u64::from(entry.position));
        self.open_for_scan(recovery, position, ops);
        Ok(())
    }

    /// Opens the segment to scan; the scan begins at `position`.
    fn open_for_scan<M>(&mut self, recovery: &mut Recovery, position: u64, ops: &mut Vec<Op<M>>) {
        let next = self.segments.get(recovery.index + 1).map(|next| next.base_offset);
        let segment = &mut self.segments[recovery.index];
        let limit = next.unwrap_or(segment.base_offset.plus(SEGMENT_OFFSETS_MAX));
        let end = segment.bytes;
        segment.bytes = position;
        segment.synced_bytes = 0;
        segment.unindexed_bytes = 0;
        recovery.start = position;
        let truncated_at = recovery.opening.truncated_at.unwrap_or(Offset(i64::MAX));
        let scanner = Scanner::new(position, end, segment.base_offset).until(limit);
        recovery.scanner = Some(scanner.truncated_at(truncated_at));
        let path = segment.path(&self.spec.dir, LOG_SUFFIX);
        let mode = OpenMode::ReadWrite;
        self.recovery_op(Step::File, ops, |token| Op::Open { token, path, mode });
    }

    pub(crate) fn on_file_opened<M>(
        &mut self,
        recovery: &mut Recovery,
        result: Result<(FileRef, u64), IoError>,
        ops: &mut Vec<Op<M>>,
    ) -> Progress {
        let (file, _) = result.map_err(Failure::Io)?;
        recovery.file = Some(file);
        self.scan_on(recovery, ops)
    }

    /// Submits the next read, or ends the scan of the segment.
    fn scan_on<M>(&mut self, recovery: &mut Recovery, ops: &mut Vec<Op<M>>) -> Progress {
        let (Some(scanner), Some(file)) = (&recovery.scanner, recovery.file.clone()) else {
            return Ok(());
        };
        match scanner.want() {
            Want::Read { position, length } => {
                let op = |token| Op::Read { token, file, position, length };
                self.recovery_op(Step::Bytes, ops, op);
                Ok(())
            }
            Want::End { position, truncation } => {
                self.end_segment(recovery, position, truncation, ops)
            }
        }
    }

    pub(crate) fn on_bytes<M>(
        &mut self,
        recovery: &mut Recovery,
        result: Result<Bytes, IoError>,
        ops: &mut Vec<Op<M>>,
    ) -> Progress {
        let bytes = result.map_err(Failure::Io)?;
        recovery.report.scanned_bytes += bytes.len() as u64;
        let synced = recovery.synced_bytes(self.segments[recovery.index].base_offset);
        if recovery.rewrites
            && let Some(Want::Read { position, .. }) = recovery.scanner.as_ref().map(Scanner::want)
            && let Ok(skipped) = usize::try_from(synced.saturating_sub(position))
            && skipped < bytes.len()
            && let Some(file) = recovery.file.clone()
        {
            let (position, chunks) = (position.max(synced), vec![bytes.slice(skipped..)]);
            recovery.rewriting = bytes;
            let op = |token| Op::Write { token, file, position, chunks };
            self.recovery_op(Step::Rewritten, ops, op);
            return Ok(());
        }
        self.scan_bytes(recovery, &bytes, ops)
    }

    pub(crate) fn on_rewritten<M>(
        &mut self,
        recovery: &mut Recovery,
        result: Result<(), IoError>,
        ops: &mut Vec<Op<M>>,
    ) -> Progress {
        // A copy-on-write file system may lack space for the rewrite. The fsync has the last word.
        result.or_else(|error| if may_pass(error) { Ok(()) } else { Err(Failure::Io(error)) })?;
        let bytes = std::mem::take(&mut recovery.rewriting);
        self.scan_bytes(recovery, &bytes, ops)
    }

    fn scan_bytes<M>(
        &mut self,
        recovery: &mut Recovery,
        bytes: &[u8],
        ops: &mut Vec<Op<M>>,
    ) -> Progress {
        let Some(mut scanner) = recovery.scanner.take() else {
            return Ok(());
        };
        scanner.feed(bytes, &mut |found| self.on_found(recovery, &found));
        recovery.scanner = Some(scanner);
        self.scan_on(recovery, ops)
    }

    /// Adds a complete batch that the scan found to the log's state.
    pub(crate) fn on_found(&mut self, recovery: &mut Recovery, found: &Found<'_>) {
        let header = &found.header;
        let interval = self.spec.config.index_interval_bytes;
        if let Some(from) = found.gap_from {
            let base = self.segments[recovery.index].base_offset;
            self.quarantine(base, from, "an invalid batch header");
        }
        let segment = &mut self.segments[recovery.index];
        segment.bytes = found.position;
        segment.take_in(*header, interval);
        if found.is_damaged {
            self.written = self.written.max(header.next_offset());
            recovery.on_damaged(header.base_offset);
            return;
        }
        recovery.report.scanned_batches += 1;
        recovery.count_abort(found);
        // If later epochs stayed cached, this batch would be taken for the first of its epoch.
        self.epochs.truncate_from_end(header.base_offset.next());
        self.note_epoch(header.leader_epoch, header.base_offset);
        if header.base_offset >= recovery.producers_from {
            self.note_producer(header, found.bytes);
        }
        self.written = self.written.max(header.next_offset());
    }

    /// Continues with the next segment after a scan has ended, or truncates the log here.
    fn end_segment<M>(
        &mut self,
        recovery: &mut Recovery,
        position: u64,
        truncation: Option<TruncationReason>,
        ops: &mut Vec<Op<M>>,
    ) -> Progress {
        if truncation.is_some() && position == recovery.start && position > 0 {
            // The index entry was wrong, so the segment is scanned again from its start.
            self.scan_again(recovery, ops);
            return Ok(());
        }
        if truncation == Some(TruncationReason::Requested) {
            self.truncate_tail(recovery, position, TruncationReason::Requested, ops);
            return self.end_scan(recovery, ops);
        }
        let base = self.segments[recovery.index].base_offset;
        let is_lost = recovery.is_lost(base);
        if let Some(reason) = truncation.filter(|_| !is_lost) {
            match self.judge_end(recovery, position, reason)? {
                Verdict::ReadOn => return self.scan_on(recovery, ops),
                Verdict::Remains => self.trim_sealed(recovery, position, ops),
                Verdict::Keep => {}
                Verdict::Truncation if self.mark_recent_loss(recovery, base, ops) => return Ok(()),
                Verdict::Truncation => {
                    self.truncate_tail(recovery, position, reason, ops);
                    return self.end_scan(recovery, ops);
                }
            }
        }
        self.segments[recovery.index].file = match recovery.file.take() {
            Some(file) => LazyFile::Open(file),
            None => LazyFile::Closed,
        };
        let Some(next) = self.segments.get(recovery.index + 1).map(|next| next.base_offset) else {
            return self.end_scan(recovery, ops);
        };
        if recovery.opening.truncated_at.is_some_and(|truncated_at| truncated_at <= next) {
            self.truncate_tail(recovery, position, TruncationReason::Requested, ops);
            return self.end_scan(recovery, ops);
        }
        // Only compaction leaves gaps. Any other gap above the recovery point is a lost tail.
        if self.written < next
            && self.written >= recovery.point
            && !self.spec.config.cleanup_compact
            && !is_lost
        {
            if self.mark_recent_loss(recovery, self.written, ops) {
                return Ok(());
            }
            self.truncate_tail(recovery, position, TruncationReason::Gap, ops);
            return self.end_scan(recovery, ops);
        }
        // The segment is sealed, so its largest timestamp goes into the index. The next segment
        // starts at or after its end, and any gap is not a lost tail.
        self.segments[recovery.index].index_time();
        recovery.index += 1;
        self.written = self.written.max(self.segments[recovery.index].base_offset);
        self.scan_again(recovery, ops);
        Ok(())
    }

    /// Scans the current segment from its start and rebuilds its indexes.
    fn scan_again<M>(&mut self, recovery: &mut Recovery, ops: &mut Vec<Op<M>>) {
        let segment = &mut self.segments[recovery.index];
        let length = recovery.lengths.iter().find(|(base, _)| *base == segment.base_offset);
        segment.bytes = length.map_or(0, |(_, length)| *length);
        segment.offsets = OffsetIndex::empty();
        segment.times = TimeIndex::empty();
        segment.max_timestamp = Some(MaxTimestamp::NONE);
        segment.first_timestamp = None;
        segment.time_indexed = -1;
        self.open_for_scan(recovery, 0, ops);
    }
}
