//! Flushes index entries to their files.
//!
//! ```text
//! open .timeindex ─▶ (truncate, sync) ─▶ write ─▶ (sync) ─▶ repeat for .index
//! ```
//!
//! - The time index is written first, so that after a process crash the offset index never covers
//!   batches that the time index does not.
//! - When recovery truncates an index, the truncation is synced before new entries are written.
//!   Otherwise a power loss could restore entries of batches that no longer exist.
//! - Recovery trusts the indexes below the recovery point. The recovery point therefore passes a
//!   sealed segment only after its indexes are synced.
//! - Retention may delete a segment during its flush, which then ends at its next step.

use std::cmp::Ordering;

use bytes::Bytes;
use millrace_io::{FileRef, IoError, IoErrorKind, Op, OpenMode};

use crate::Offset;
use crate::in_flight::{IndexKind, Pending, is_transient};
use crate::log::{Log, Phase};
use crate::segment::file_name;

impl Log {
    /// Returns the recovery point: the offset below which records and indexes are durable.
    pub fn recovery_point(&self) -> Offset {
        let unsynced = self.segments.iter().find(|segment| segment.is_index_unsynced);
        unsynced.map_or(self.offsets.durable(), |segment| {
            segment.base_offset.min(self.offsets.durable())
        })
    }

    /// Starts writing a segment's new index entries to their files.
    pub(crate) fn flush_indexes<M>(&mut self, base: Offset, ops: &mut Vec<Op<M>>) {
        let Some(segment) = self.segments.find_mut(base) else {
            return;
        };

        let is_busy = segment.is_loading || segment.is_flushing;
        let kind = if segment.time_index.unflushed_bytes() > 0 || segment.is_index_unsynced {
            IndexKind::Time
        } else if segment.offset_index.unflushed_bytes() > 0 {
            IndexKind::Offset
        } else {
            return;
        };

        if !is_busy {
            segment.is_flushing = true;
            self.open_index(base, kind, ops);
        }
    }

    /// Truncates the index files to the entries that recovery validated, and writes the rest.
    pub(crate) fn truncate_indexes<M>(&mut self, base: Offset, ops: &mut Vec<Op<M>>) {
        let is_sealed = self.segments.last().is_some_and(|active| active.base_offset != base);
        if let Some(segment) = self.segments.find_mut(base) {
            segment.is_flushing = true;
            segment.is_index_unsynced = is_sealed;
            self.open_index(base, IndexKind::Time, ops);
        }
    }

    /// Retries the index flushes of sealed segments that failed on a full disk.
    pub(crate) fn flush_sealed_indexes<M>(&mut self, ops: &mut Vec<Op<M>>) {
        let unsynced = self.segments.iter().filter(|segment| segment.is_index_unsynced);
        let bases: Vec<Offset> = unsynced.map(|segment| segment.base_offset).collect();
        for base in bases {
            self.flush_indexes(base, ops);
        }
    }

    fn open_index<M>(&mut self, base: Offset, kind: IndexKind, ops: &mut Vec<Op<M>>) {
        let path = self.spec.dir.join(file_name(base, kind.suffix()));
        let token = self.in_flight_ops.register(Pending::IndexOpened { base, kind });
        ops.push(Op::Open { token, path, mode: OpenMode::Create });
    }

    /// Ends a flush. Entries that could not be written stay in memory for the next one.
    fn end_index_flush<M>(&mut self, base: Offset, ops: &mut Vec<Op<M>>) {
        if let Some(segment) = self.segments.find_mut(base) {
            segment.is_flushing = false;
        }
        // A read may be waiting for the flush to end so that it can load the index.
        self.drive_jobs(ops);
    }

    /// Handles an opened index file: truncates any unknown trailing data, or writes immediately.
    pub(crate) fn on_index_opened<M>(
        &mut self,
        base: Offset,
        kind: IndexKind,
        result: Result<(FileRef, u64), IoError>,
        ops: &mut Vec<Op<M>>,
    ) {
        let (file, length) = match result {
            Ok(opened) => opened,
            Err(error) => {
                // If there is no space to create the file, no file with stale entries exists.
                if error.kind != IoErrorKind::NoSpace {
                    self.on_index_truncation_failed(error);
                }
                self.end_index_flush(base, ops);
                return;
            }
        };

        let Some(segment) = self.segments.find_mut(base) else {
            return;
        };

        let stored = match kind {
            IndexKind::Offset => segment.offset_index.stored_bytes(),
            IndexKind::Time => segment.time_index.stored_bytes(),
        };
        match length.cmp(&u64::from(stored)) {
            Ordering::Greater => {
                let pending = Pending::IndexTruncated { base, kind, file: file.clone() };
                let token = self.in_flight_ops.register(pending);
                ops.push(Op::Truncate { token, file, length: u64::from(stored) });
            }
            Ordering::Equal => self.write_index(base, kind, file, ops),
            // The file lacks entries. Loading it detects that and rebuilds the index.
            Ordering::Less => {
                let is_unsynced = segment.is_index_unsynced;
                self.end_index_flush(base, ops);
                if is_unsynced {
                    self.rebuild_indexes(base, ops);
                }
            }
        }
    }

    pub(crate) fn on_index_truncated<M>(
        &mut self,
        base: Offset,
        kind: IndexKind,
        file: FileRef,
        result: Result<(), IoError>,
        ops: &mut Vec<Op<M>>,
    ) {
        if let Err(error) = result {
            self.on_index_truncation_failed(error);
            self.end_index_flush(base, ops);
            return;
        }

        let pending = Pending::IndexTruncationSynced { base, kind, file: file.clone() };
        self.sync_file(pending, file, ops);
    }

    pub(crate) fn on_index_truncation_synced<M>(
        &mut self,
        base: Offset,
        kind: IndexKind,
        file: FileRef,
        result: Result<(), IoError>,
        ops: &mut Vec<Op<M>>,
    ) {
        match result {
            Ok(()) => self.write_index(base, kind, file, ops),
            Err(error) => self.fail_index_sync(base, error),
        }
    }

    /// Keeps the log from opening because an index file could not be truncated. Entries of removed
    /// batches would look valid again, with wrong positions, once the segment grew to its old size.
    fn on_index_truncation_failed(&mut self, error: IoError) {
        let Phase::Opening(recovery) = &mut self.phase else {
            return;
        };

        if is_transient(error) {
            recovery.restart_later();
            self.report_exhausted("truncating an index", error);
        } else {
            let dir = self.spec.dir.display();
            self.fail(format!("recovery of {dir} failed to truncate an index: {error}"));
        }
    }

    fn fail_index_sync(&mut self, base: Offset, error: IoError) {
        let dir = self.spec.dir.display();
        self.fail_sync(format!("fsync of an index of segment {base} in {dir} failed: {error}"));
    }

    fn write_index<M>(
        &mut self,
        base: Offset,
        kind: IndexKind,
        file: FileRef,
        ops: &mut Vec<Op<M>>,
    ) {
        let Some(segment) = self.segments.find_mut(base) else {
            return;
        };

        let (position, entries) = match kind {
            IndexKind::Offset => {
                (segment.offset_index.stored_bytes(), segment.offset_index.begin_flush().to_vec())
            }
            IndexKind::Time => {
                (segment.time_index.stored_bytes(), segment.time_index.begin_flush().to_vec())
            }
        };
        if entries.is_empty() {
            self.maybe_sync_index(base, kind, file, ops);
            return;
        }

        let token =
            self.in_flight_ops.register(Pending::IndexWritten { base, kind, file: file.clone() });
        let chunks = vec![Bytes::from(entries)];
        ops.push(Op::Write { token, file, position: u64::from(position), chunks });
    }

    pub(crate) fn on_index_written<M>(
        &mut self,
        base: Offset,
        kind: IndexKind,
        file: FileRef,
        result: Result<(), IoError>,
        ops: &mut Vec<Op<M>>,
    ) {
        let Some(segment) = self.segments.find_mut(base) else {
            return;
        };

        match kind {
            IndexKind::Offset => segment.offset_index.end_flush(result.is_ok()),
            IndexKind::Time => segment.time_index.end_flush(result.is_ok()),
        }

        if result.is_ok() {
            self.maybe_sync_index(base, kind, file, ops);
        } else {
            self.end_index_flush(base, ops);
        }
    }

    /// Syncs an index if its segment is sealed or the log is closing.
    fn maybe_sync_index<M>(
        &mut self,
        base: Offset,
        kind: IndexKind,
        file: FileRef,
        ops: &mut Vec<Op<M>>,
    ) {
        let is_closing = matches!(self.phase, Phase::Closing);
        if is_closing || self.segments.find(base).is_some_and(|segment| segment.is_index_unsynced) {
            self.sync_file(Pending::IndexSynced { base, kind }, file, ops);
        } else {
            self.next_index(base, kind, ops);
        }
    }

    pub(crate) fn on_index_synced<M>(
        &mut self,
        base: Offset,
        kind: IndexKind,
        result: Result<(), IoError>,
        ops: &mut Vec<Op<M>>,
    ) {
        if let Err(error) = result {
            self.fail_index_sync(base, error);
            return;
        }

        if let Some(segment) = self.segments.find_mut(base) {
            let has_unflushed =
                segment.time_index.unflushed_bytes() + segment.offset_index.unflushed_bytes() > 0;
            if kind == IndexKind::Offset && !has_unflushed {
                segment.is_index_unsynced = false;
            }
        }
        self.next_index(base, kind, ops);
    }

    /// Continues with the offset index after the time index, or ends the flush.
    fn next_index<M>(&mut self, base: Offset, kind: IndexKind, ops: &mut Vec<Op<M>>) {
        match kind {
            IndexKind::Time => self.open_index(base, IndexKind::Offset, ops),
            IndexKind::Offset => {
                self.end_index_flush(base, ops);
                // If the segment was sealed during the flush, its last entries are flushed next.
                if self.segments.find(base).is_some_and(|segment| segment.is_index_unsynced) {
                    self.flush_indexes(base, ops);
                }
            }
        }
    }
}
