//! The log's side of tiered storage: it offers data for upload and deletes uploaded segments.
//!
//! ```text
//!  log start           local start       end of the tier      log end
//!      ├── only in the tier ──┼───── in both ─────┼── only local ──┤
//! ```
//!
//! The log knows nothing about the tier's content. A read below the local start is out of range
//! here, and the caller serves it from the tier.

use std::path::PathBuf;

use millrace_io::{FileRef, Now, Op};

use crate::Offset;
use crate::in_flight::Pending;
use crate::log::Log;
use crate::log::append::storage::Storage;
use crate::log::txn_index::AbortedTxn;
use crate::segment::SNAPSHOT_SUFFIX;
use crate::segment::age::SegmentTimes;

/// The local data from an offset on.
#[derive(Clone, Copy, Debug)]
pub struct Backlog {
    /// The end of the segment that contains the offset.
    pub segment_end: Offset,
    /// The time of that segment's newest record, in Unix milliseconds.
    pub newest_ms: i64,
    /// An estimate of the bytes from the offset to the end of that segment.
    pub segment_bytes: u64,
    /// The number of later segments.
    pub later_segments: usize,
    /// The size of the later segments.
    pub later_bytes: u64,
}

/// A synced and stable range of one segment. It stays valid until the log is truncated.
#[derive(Clone, Debug)]
pub struct UploadSource {
    /// The segment file.
    pub file: FileRef,
    /// The position of a batch at or before the start of the range.
    pub position: u64,
    /// The segment's length in bytes.
    pub length: u64,
    /// The end of the range.
    pub end: Offset,
    /// The aborted transactions that overlap the range.
    pub aborted: Vec<AbortedTxn>,
    /// The producer snapshot at the segment's base offset, which may not exist.
    pub snapshot: PathBuf,
}

impl Log {
    /// Describes the local data from `offset` on. The log must be running.
    pub fn backlog(&self, offset: Offset) -> Backlog {
        let index = self.segments.index_of(offset);
        let segment = &self.segments[index];
        let segment_end = self.segment_end(index);
        let offset_count = segment.relative(segment_end);
        let remaining = offset_count.saturating_sub(segment.relative(offset));

        Backlog {
            segment_end,
            newest_ms: segment.times().newest_ms(),
            segment_bytes: segment.bytes * u64::from(remaining) / u64::from(offset_count.max(1)),
            later_segments: self.segments.active_index() - index,
            later_bytes: self.segments.bytes_from(index + 1),
        }
    }

    /// Returns the batches from `from` to `end`, which must not exceed the last stable offset. If
    /// that needs a sync or other I/O, it starts the I/O and returns `None`.
    pub fn upload_source<M>(
        &mut self,
        now: Now,
        from: Offset,
        end: Offset,
        ops: &mut Vec<Op<M>>,
    ) -> Option<UploadSource> {
        self.activity.record_use(now.mono);
        // After a power loss, the offsets of unsynced records are assigned again.
        if self.offsets.durable() < end {
            if !self.sync.is_running() {
                self.sync.request();
            }
            return None;
        }

        let index = self.segments.index_of(from);
        // A segment with corrupt or missing data must not be uploaded.
        if self.segments[index].is_quarantined() {
            return None;
        }
        let file = self.file_of(index, ops)?;
        let position = self.upload_position(index, from, ops)?;
        if !self.load_aborted(from, ops) || !self.aborted.is_known_at(from) {
            return None;
        }

        // The upload has its own reference to the file.
        self.segments.record_read(index, now.mono, false);
        let segment = &self.segments[index];
        Some(UploadSource {
            file,
            position,
            length: segment.bytes,
            end: end.min(self.segment_end(index)),
            aborted: self.aborted.within(from..end),
            snapshot: segment.path(&self.spec.dir, SNAPSHOT_SUFFIX),
        })
    }

    /// Returns the end of the records in favor of which compaction may have removed older ones. It
    /// includes a compaction that is running or was interrupted.
    pub fn superseding_end(&self) -> Offset {
        self.compacted.superseding_end().min(self.last_stable_offset())
    }

    /// Returns the producer snapshot at the first segment's base offset, which may not exist.
    pub fn first_snapshot(&self) -> PathBuf {
        self.segments[0].path(&self.spec.dir, SNAPSHOT_SUFFIX)
    }

    /// Returns the largest local timestamp, or `None` while an index is read to find it.
    pub fn largest_timestamp<M>(&mut self, ops: &mut Vec<Op<M>>) -> Option<i64> {
        self.max_timestamp_from(0, ops)
    }

    /// Returns the end of the segments that exceed local retention, if any do.
    pub fn local_retention_end<M>(&mut self, now: Now, ops: &mut Vec<Op<M>>) -> Option<Offset> {
        let config = &self.spec.config;
        if config.is_copy_disabled {
            return None;
        }
        let tier = config.tier?;

        // The records stay readable, so their local copies need no time of grace.
        let expired =
            self.expired_count(now, tier.local_retention_ms, SegmentTimes::is_older_than, ops);
        let count = expired.max(self.oversize_count(tier.local_retention_bytes));
        let evicted = self.pending_offload().map(|offload| offload.end.min(self.high_watermark()));
        count.checked_sub(1).map(|last| self.segment_end(last)).max(evicted)
    }

    /// Deletes the segments below `end`, whose records must be in the tier. The log start offset
    /// stays. Segments that cannot be deleted yet need another call.
    pub fn offload<M>(&mut self, now: Now, end: Offset, ops: &mut Vec<Op<M>>) {
        let is_below = |index: &usize| self.segment_end(*index) <= end && self.is_removable(*index);
        let count = (0..self.segments.len()).take_while(is_below).count();
        // A search in progress would skip the deleted segments.
        if count == 0 || self.reader.is_searching_timestamp() {
            return;
        }

        // Recovery cannot rebuild epochs or producers from deleted segments, nor find the log's
        // end without a segment file.
        let active = self.segments.active_index();
        let is_storing = |pending: &Pending| {
            matches!(pending, Pending::EpochsWritten | Pending::SnapshotWritten { .. })
        };
        // A full disk can store no new epoch until segments are deleted.
        let needs_epochs = self.epochs.is_dirty()
            && self.storage == Storage::Healthy
            && self.epochs.latest().is_some_and(|latest| latest.start_offset < end);

        if needs_epochs || self.in_flight_ops.any(is_storing) {
            self.maybe_write_epochs(ops);
        } else if self.segments.active().bytes == 0 && self.segments.active().file.get().is_none() {
            self.activity.record_use(now.mono);
            self.open_segment(active, ops);
        } else if self.snapshots.stored_end() < self.segments[count.min(active)].base_offset {
            self.write_snapshot(self.offsets.written(), ops);
        } else {
            self.delete_oldest_segments(count.min(active), ops);
            if let Some(offload) = &mut self.deletions.offload {
                offload.since = now.mono;
            }
            if count > active {
                // The active segment is in the tier too. After a roll, a later call deletes it.
                self.maybe_roll_for_retention(now, ops);
            }
        }
    }
}
