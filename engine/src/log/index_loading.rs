//! Loads a segment's indexes into memory if they are small, and rebuilds invalid ones from the batches.
//!
//! Retention may delete the segment at any step. Its load or rebuild then ends without a result.

use bytes::Bytes;
use millrace_io::{IoError, IoErrorKind, Op};

use crate::Offset;
use crate::builder::NO_TIMESTAMP;
use crate::in_flight::{IndexKind, Pending, is_transient};
use crate::index::rebuild::Rebuild;
use crate::index::{TimeEntry, valid_offset_bytes, valid_time_bytes};
use crate::log::Log;
use crate::log::recovery::scan::{ScanStep, ScannedBatch, Scanner};
use crate::segment::{MaxTimestamp, Segment, file_name};

/// The number of sealed segments without a reader that a log keeps when it loads other indexes.
pub(crate) const LOADED_SEGMENTS_MAX: usize = 4;
/// The number of sealed segments without a reader that a log keeps when it opens another file.
pub(crate) const OPEN_SEGMENTS_MAX: usize = 8;
/// The size in bytes of the largest index file that is read. Kafka's default size is 10 MiB.
const INDEX_FILE_BYTES_MAX: u32 = 256 << 20;

impl Log {
    /// Starts loading both indexes of segment `index`. Waiting read jobs resume afterwards.
    pub(super) fn load_indexes<M>(&mut self, index: usize, ops: &mut Vec<Op<M>>) {
        let segment = &mut self.segments[index];
        let is_loaded = segment.is_indexed() && segment.max_timestamp().is_some();
        if segment.is_loading || is_loaded || segment.is_flushing {
            return;
        }

        segment.is_loading = true;
        let base = segment.base_offset;
        if segment.bytes > 0 && segment.time_index.bytes_total() == 0 {
            // A sealed segment with timestamps has at least one time index entry.
            self.begin_rebuild(base, ops);
            return;
        }
        self.read_index(base, IndexKind::Time, ops);
    }

    fn read_index<M>(&mut self, base: Offset, kind: IndexKind, ops: &mut Vec<Op<M>>) {
        let path = self.spec.dir.join(file_name(base, kind.suffix()));
        let token = self.in_flight_ops.register(Pending::IndexRead { base, kind });
        ops.push(Op::ReadWhole { token, path, length_max: INDEX_FILE_BYTES_MAX });
    }

    /// Loads an index file and continues with the next one, or starts a rebuild if it is invalid.
    pub(super) fn on_index_read<M>(
        &mut self,
        base: Offset,
        kind: IndexKind,
        result: Result<Bytes, IoError>,
        ops: &mut Vec<Op<M>>,
    ) {
        let Some(segment) = self.segments.find_mut(base) else {
            self.drive_jobs(ops);
            return;
        };

        let is_loaded = match &result {
            Ok(bytes) => load_index_file(segment, kind, bytes),
            Err(error) if error.kind == IoErrorKind::NotFound => {
                load_index_file(segment, kind, &[])
            }
            Err(_) => false,
        };

        match (kind, is_loaded, result) {
            (_, false, Err(error)) if is_transient(error) => {
                segment.is_loading = false;
                self.fail_jobs_as_exhausted(base);
            }
            (_, false, _) => self.begin_rebuild(base, ops),
            (IndexKind::Time, true, _) => self.read_index(base, IndexKind::Offset, ops),
            (IndexKind::Offset, true, _) => {
                let last = segment.time_index.last_entry();
                self.end_loading(base, last, ops);
            }
        }
    }

    /// Finishes loading. `last` is the last entry of the time index.
    pub(super) fn end_loading<M>(
        &mut self,
        base: Offset,
        last: Option<TimeEntry>,
        ops: &mut Vec<Op<M>>,
    ) {
        if let Some(segment) = self.segments.find_mut(base) {
            segment.is_loading = false;
            if segment.max_timestamp().is_none() {
                segment.set_max_timestamp(Some(
                    last.map_or(MaxTimestamp::NONE, |entry| entry_timestamp(segment, entry)),
                ));
                segment.time_indexed = last.map_or(NO_TIMESTAMP, |entry| entry.timestamp);
            }
        }

        self.drive_jobs(ops);
        self.segments.release_unused(self.activity.last_used(), LOADED_SEGMENTS_MAX);
    }

    /// Rebuilds a segment's indexes regardless of what their files contain.
    pub(super) fn rebuild_indexes<M>(&mut self, base: Offset, ops: &mut Vec<Op<M>>) {
        if let Some(segment) = self.segments.find_mut(base)
            && !segment.is_loading
        {
            segment.is_loading = true;
            self.begin_rebuild(base, ops);
        }
    }

    /// Builds the indexes of a segment from its batches.
    fn begin_rebuild<M>(&mut self, base: Offset, ops: &mut Vec<Op<M>>) {
        let Some(segment) = self.segments.find_mut(base) else {
            return;
        };

        let scanner = Scanner::new(0, segment.readable_end(0), base);
        let built = Segment::empty(base, segment.touched_ms);
        self.reader.add_rebuild(Rebuild { base, scanner, built });
        self.advance_rebuilds(ops);
    }

    /// Submits the next read for each index rebuild that has none in flight.
    pub(super) fn advance_rebuilds<M>(&mut self, ops: &mut Vec<Op<M>>) {
        for base in self.reader.rebuilding_segments() {
            let is_reading = self.in_flight_ops.any(
                |pending| matches!(pending, Pending::Rebuild { base: other } if *other == base),
            );
            let Some(index) = self.segments.position(base) else {
                self.reader.remove_rebuild(base);
                continue;
            };
            if is_reading || !self.ensure_readable(index, ops) {
                continue;
            }
            let Some(file) = self.segments[index].file.get().cloned() else {
                self.open_segment(index, ops);
                continue;
            };

            let end = self.segments[index].readable_end(0);
            let want = self.reader.rebuild_mut(base).map(|rebuild| {
                // The active segment may have grown meanwhile.
                rebuild.scanner.extend(end);
                rebuild.scanner.want()
            });
            if let Some(ScanStep::Read { position, length }) = want {
                let token = self.in_flight_ops.register(Pending::Rebuild { base });
                ops.push(Op::Read { token, file, position, length });
            } else {
                self.end_rebuild(base, ops);
            }
        }
    }

    /// Indexes the batches that a rebuild has read. After an error, waiting reads fail retriably.
    pub(super) fn on_rebuild_read<M>(
        &mut self,
        base: Offset,
        result: Result<Bytes, IoError>,
        ops: &mut Vec<Op<M>>,
    ) {
        let interval = self.spec.config.index_interval_bytes;
        let Some(rebuild) = self.reader.rebuild_mut(base) else {
            return;
        };

        match result {
            Ok(bytes) => {
                let built = &mut rebuild.built;
                let mut add_batch = |batch: ScannedBatch<'_>| {
                    built.bytes = batch.position;
                    built.add_batch(batch.header, interval);
                };
                let is_short = bytes.len() < rebuild.scanner.read_length() as usize;
                rebuild.scanner.feed(&bytes, &mut add_batch);

                // Clients detect a CRC mismatch themselves, so the batches after it are still
                // served.
                while let Some((position, header)) =
                    rebuild.scanner.skip_bad_batch(Offset(i64::MAX))
                {
                    built.bytes = position;
                    built.add_batch(header, interval);
                }

                if is_short {
                    // Without this, the rebuild would request the missing bytes forever.
                    let end = built.bytes;
                    self.quarantine(base, end, "the file was shortened");
                }
                self.advance_rebuilds(ops);
            }
            Err(_) => {
                self.drop_rebuild(base);
                self.fail_jobs_as_exhausted(base);
            }
        }
    }

    /// Abandons a rebuild. The next job that needs the index restarts it.
    pub(super) fn drop_rebuild(&mut self, base: Offset) {
        self.reader.remove_rebuild(base);
        if let Some(segment) = self.segments.find_mut(base) {
            segment.is_loading = false;
        }
    }

    /// Replaces a segment's indexes with the result of a finished rebuild.
    fn end_rebuild<M>(&mut self, base: Offset, ops: &mut Vec<Op<M>>) {
        let Some(rebuild) = self.reader.take_rebuild(base) else { return };
        let is_active = self.segments.is_active_base(base);
        // A scan that ended before the end of the segment has met invalid data.
        if let ScanStep::End { position, truncation: Some(_) } = rebuild.scanner.want() {
            self.quarantine(base, position, "an invalid batch");
        }

        let Some(segment) = self.segments.find_mut(base) else {
            return;
        };
        let mut built = rebuild.built;
        if !is_active {
            built.index_time();
        }

        // A search by timestamp must not skip the records that could not be read.
        if segment.quarantined_from.is_none() || segment.max_timestamp().is_none() {
            segment.set_max_timestamp(built.max_timestamp());
        }
        segment.set_first_timestamp(segment.first_timestamp().or(built.first_timestamp()));
        segment.time_indexed = built.time_indexed;
        segment.offset_index = built.offset_index;
        segment.time_index = built.time_index;
        segment.is_loading = false;
        segment.is_index_unsynced |= !is_active;
        self.segments.on_timestamp_changed(base);
        self.forget_lookups(base);

        self.flush_indexes(base, ops);
        self.drive_jobs(ops);
    }
}

/// Loads a file's content as the stored part of an index. Returns false if it is invalid.
fn load_index_file(segment: &mut Segment, kind: IndexKind, bytes: &[u8]) -> bool {
    match kind {
        IndexKind::Offset => {
            let stored = segment.offset_index.stored_bytes() as usize;
            let is_valid = bytes.len() >= stored
                && valid_offset_bytes(&bytes[..stored], segment.bytes) == stored;
            if is_valid {
                segment.offset_index.load(&bytes[..stored]);
            }
            is_valid
        }
        IndexKind::Time => {
            let stored = segment.time_index.stored_bytes() as usize;
            let is_valid = bytes.len() >= stored && valid_time_bytes(&bytes[..stored]) == stored;
            if is_valid {
                segment.time_index.load(&bytes[..stored]);
            }
            is_valid
        }
    }
}

fn entry_timestamp(segment: &Segment, entry: TimeEntry) -> MaxTimestamp {
    MaxTimestamp {
        timestamp: entry.timestamp,
        offset: segment.base_offset.plus(i64::from(entry.relative)),
    }
}
