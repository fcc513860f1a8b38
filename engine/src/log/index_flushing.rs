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
use crate::in_flight::{IndexFlush, IndexKind, Pending, is_transient};
use crate::log::{Log, Phase};
use crate::segment::file_name;

impl Log {
    /// Returns the recovery point: the offset below which records and indexes are durable.
    pub fn recovery_point(&self) -> Offset {
        let unsynced = self.segments.working_set().find(|segment| segment.is_index_unsynced);
        unsynced.map_or(self.offsets.durable(), |segment| {
            segment.base_offset.min(self.offsets.durable())
        })
    }

    /// Starts writing a segment's new index entries to their files.
    pub(super) fn flush_indexes<M>(&mut self, base: Offset, ops: &mut Vec<Op<M>>) {
        let Some(segment) = self.segments.find_mut(base) else {
            return;
        };

        let is_busy = segment.is_loading || segment.is_flushing;
        // The time index goes first, so that after a crash the offset index is never ahead of it.
        let kind = if segment.time_index.unflushed_bytes() > 0 || segment.is_index_unsynced {
            IndexKind::Time
        } else if segment.offset_index.unflushed_bytes() > 0 {
            IndexKind::Offset
        } else {
            return;
        };

        if !is_busy {
            segment.is_flushing = true;
            IndexFlush { base, kind }.open(self, ops);
        }
    }

    /// Truncates the index files to the entries that recovery validated, and writes the rest.
    pub(super) fn truncate_indexes<M>(&mut self, base: Offset, ops: &mut Vec<Op<M>>) {
        let is_sealed = self.segments.last().is_some_and(|active| active.base_offset != base);
        if let Some(segment) = self.segments.find_mut(base) {
            segment.is_flushing = true;
            segment.is_index_unsynced = is_sealed;
            // The flush truncates each file once it is open, and continues with the offset index.
            IndexFlush { base, kind: IndexKind::Time }.open(self, ops);
        }
    }

    /// Retries the index flushes of sealed segments that failed on a full disk.
    pub(super) fn flush_sealed_indexes<M>(&mut self, ops: &mut Vec<Op<M>>) {
        let unsynced = self.segments.working_set().filter(|segment| segment.is_index_unsynced);
        let bases: Vec<Offset> = unsynced.map(|segment| segment.base_offset).collect();
        for base in bases {
            self.flush_indexes(base, ops);
        }
    }
}

impl IndexFlush {
    fn open<M>(self, log: &mut Log, ops: &mut Vec<Op<M>>) {
        let path = log.spec.dir.join(file_name(self.base, self.kind.suffix()));
        let token = log.in_flight_ops.register(Pending::IndexOpened(self));
        ops.push(Op::Open { token, path, mode: OpenMode::Create });
    }

    /// Ends a flush. Entries that could not be written stay in memory for the next one.
    fn end<M>(self, log: &mut Log, ops: &mut Vec<Op<M>>) {
        if let Some(segment) = log.segments.find_mut(self.base) {
            segment.is_flushing = false;
        }
        // A read may be waiting for the flush to end so that it can load the index.
        log.drive_jobs(ops);
    }

    /// Handles an opened index file: truncates any unknown trailing data, or writes immediately.
    pub(crate) fn on_opened<M>(
        self,
        log: &mut Log,
        result: Result<(FileRef, u64), IoError>,
        ops: &mut Vec<Op<M>>,
    ) {
        let (file, length) = match result {
            Ok(opened) => opened,
            Err(error) => {
                // If there is no space to create the file, no file with stale entries exists.
                if error.kind != IoErrorKind::NoSpace {
                    on_truncation_failed(log, error);
                }
                self.end(log, ops);
                return;
            }
        };

        let Some(segment) = log.segments.find_mut(self.base) else {
            return;
        };

        let stored = match self.kind {
            IndexKind::Offset => segment.offset_index.stored_bytes(),
            IndexKind::Time => segment.time_index.stored_bytes(),
        };
        match length.cmp(&u64::from(stored)) {
            Ordering::Greater => {
                let pending = Pending::IndexTruncated(self, file.clone());
                let token = log.in_flight_ops.register(pending);
                ops.push(Op::Truncate { token, file, length: u64::from(stored) });
            }
            Ordering::Equal => self.write(log, file, ops),
            // The file lacks entries. Reading it detects that and rebuilds the index.
            Ordering::Less => {
                let is_unsynced = segment.is_index_unsynced;
                self.end(log, ops);
                if is_unsynced {
                    log.rebuild_indexes(self.base, ops);
                }
            }
        }
    }

    /// Syncs the truncation, so that a power loss cannot restore the removed entries.
    pub(crate) fn on_truncated<M>(
        self,
        log: &mut Log,
        file: FileRef,
        result: Result<(), IoError>,
        ops: &mut Vec<Op<M>>,
    ) {
        if let Err(error) = result {
            on_truncation_failed(log, error);
            self.end(log, ops);
            return;
        }

        let pending = Pending::IndexTruncationSynced(self, file.clone());
        log.sync_file(pending, file, ops);
    }

    pub(crate) fn on_truncation_synced<M>(
        self,
        log: &mut Log,
        file: FileRef,
        result: Result<(), IoError>,
        ops: &mut Vec<Op<M>>,
    ) {
        match result {
            Ok(()) => self.write(log, file, ops),
            Err(error) => self.fail_sync(log, error),
        }
    }

    fn fail_sync(self, log: &mut Log, error: IoError) {
        let base = self.base;
        let dir = log.spec.dir.display();
        log.fail_sync(format!("fsync of an index of segment {base} in {dir} failed: {error}"));
    }

    /// Appends the index's unflushed entries to its file.
    fn write<M>(self, log: &mut Log, file: FileRef, ops: &mut Vec<Op<M>>) {
        let Some(segment) = log.segments.find_mut(self.base) else {
            return;
        };

        let (position, entries) = match self.kind {
            IndexKind::Offset => {
                (segment.offset_index.stored_bytes(), segment.offset_index.begin_flush().to_vec())
            }
            IndexKind::Time => {
                (segment.time_index.stored_bytes(), segment.time_index.begin_flush().to_vec())
            }
        };
        if entries.is_empty() {
            self.maybe_sync(log, file, ops);
            return;
        }

        let token = log.in_flight_ops.register(Pending::IndexWritten(self, file.clone()));
        let chunks = vec![Bytes::from(entries)];
        ops.push(Op::Write { token, file, position: u64::from(position), chunks });
    }

    /// Continues after the write of an index. After an error, its entries wait for a later flush.
    pub(crate) fn on_written<M>(
        self,
        log: &mut Log,
        file: FileRef,
        result: Result<(), IoError>,
        ops: &mut Vec<Op<M>>,
    ) {
        let Some(segment) = log.segments.find_mut(self.base) else {
            return;
        };

        match self.kind {
            IndexKind::Offset => segment.offset_index.end_flush(result.is_ok()),
            IndexKind::Time => segment.time_index.end_flush(result.is_ok()),
        }
        segment.unload_large_indexes();

        if result.is_ok() {
            self.maybe_sync(log, file, ops);
        } else {
            self.end(log, ops);
        }
    }

    /// Syncs an index if its segment is sealed or the log is closing.
    fn maybe_sync<M>(self, log: &mut Log, file: FileRef, ops: &mut Vec<Op<M>>) {
        let is_closing = matches!(log.phase, Phase::Closing { .. });
        if is_closing
            || log.segments.find(self.base).is_some_and(|segment| segment.is_index_unsynced)
        {
            log.sync_file(Pending::IndexSynced(self), file, ops);
        } else {
            self.next_index(log, ops);
        }
    }

    /// Continues after a sync. The offset index is synced last, so both indexes are then durable.
    pub(crate) fn on_synced<M>(
        self,
        log: &mut Log,
        result: Result<(), IoError>,
        ops: &mut Vec<Op<M>>,
    ) {
        if let Err(error) = result {
            self.fail_sync(log, error);
            return;
        }

        if let Some(segment) = log.segments.find_mut(self.base) {
            let has_unflushed =
                segment.time_index.unflushed_bytes() + segment.offset_index.unflushed_bytes() > 0;
            if self.kind == IndexKind::Offset && !has_unflushed {
                segment.is_index_unsynced = false;
            }
        }
        self.next_index(log, ops);
    }

    /// Continues with the offset index after the time index, or ends the flush.
    fn next_index<M>(self, log: &mut Log, ops: &mut Vec<Op<M>>) {
        match self.kind {
            IndexKind::Time => Self { kind: IndexKind::Offset, ..self }.open(log, ops),
            IndexKind::Offset => {
                self.end(log, ops);
                // If the segment was sealed during the flush, its last entries are flushed next.
                if log.segments.find(self.base).is_some_and(|segment| segment.is_index_unsynced) {
                    log.flush_indexes(self.base, ops);
                }
            }
        }
    }
}

/// Keeps the log from opening because an index file could not be truncated. Entries of removed
/// batches would look valid again, with wrong positions, once the segment grew to its old size.
fn on_truncation_failed(log: &mut Log, error: IoError) {
    let Phase::Opening(recovery) = &mut log.phase else {
        return;
    };

    if is_transient(error) {
        recovery.restart_later();
        log.report_exhausted("truncating an index", error);
    } else {
        let dir = log.spec.dir.display();
        log.fail(format!("recovery of {dir} failed to truncate an index: {error}"));
    }
}
