//! Rolls segments, preallocates their blocks and opens their files.
//!
//! ```text
//! an append needs a roll ─▶ create the next file ─▶ the old segment's last write ends
//!   ─▶ switch segments (flush indexes, free preallocated blocks) ─▶ write
//! ```
//!
//! - The next file is created in the turn that decides to roll, concurrently with the old segment's
//!   last write, which hides its cost. Nothing is written to it until that write completes. A crash
//!   in between leaves an empty file at or beyond the log end, which recovery deletes. If the
//!   durability contract requires fsync, the file is created only after the old segment is synced.
//! - Preallocation does not change a file's length, so the length always bounds the data.
//! - Indexes are flushed lazily, and recovery rebuilds missing entries from the batches.
//! - Retention may delete a segment while one of its operations is in flight. The completion is
//!   then ignored.

use millrace_io::{FileRef, IoError, IoErrorKind, Now, Op, OpenMode};

use crate::append::queue::{NextSegment, Storage};
use crate::append::space::SPACE_RETRY_MS;
use crate::batch::BatchHeader;
use crate::config::Durability;
use crate::in_flight::{Pending, is_transient};
use crate::log::Log;
use crate::segment::{LazyFile, Segment, log_name};
use crate::{Offset, index};

/// The size in bytes of unflushed index entries that triggers a flush.
pub const INDEX_FLUSH_BYTES: usize = 4096;
/// The minimum preallocation in bytes. Between the limits it is a sixteenth of the segment's size.
/// Up to one and a half windows are unused, and they count as used disk space.
pub const RESERVE_BYTES_MIN: u64 = 1 << 20;
/// The maximum preallocation in bytes. See [`RESERVE_BYTES_MIN`].
pub const RESERVE_BYTES_MAX: u64 = 64 << 20;
/// A segment below this size preallocates nothing, or this much if that lets its writes be held for
/// a write-ahead log.
pub const RESERVE_FROM_BYTES: u64 = 256 << 10;
/// If the contract requires fsync, indexes are also flushed once the segment has grown by this many
/// bytes and this many milliseconds have passed. Crash recovery scans from the last stored entry.
const INDEX_LAG_MAX: IndexLag = IndexLag { bytes: 512 << 10, ms: 5_000 };
/// The same limits under the page-cache contract, where a flush is a larger part of the cost.
const CACHED_INDEX_LAG_MAX: IndexLag = IndexLag { bytes: 2 << 20, ms: 1_000 };
/// The early writeback window in bytes while a write-ahead log covers the writes. It is small
/// because the write-ahead log's next sync queues behind each writeback.
const WAL_WRITEBACK_BYTES: u32 = 256 << 10;

/// How far the stored indexes may lag behind the active segment.
struct IndexLag {
    bytes: u64,
    ms: u64,
}

impl Log {
    /// Whether a batch has to start a new segment. Kafka's `LogSegment.shouldRoll`.
    #[inline]
    pub(crate) fn must_roll(&self, now: Now, header: &BatchHeader) -> bool {
        let tip = &self.appender.tip;
        let config = &self.spec.config;
        if tip.bytes == 0 {
            return false;
        }

        let bytes = header.bytes_total() as u64;
        let is_full = tip.bytes + bytes > u64::from(config.segment_bytes);
        let overflows_index = header.last_offset().0 - tip.base.0 > i64::from(i32::MAX);
        // Batches after corrupt data in the same segment are not served until one is indexed.
        let active = self.segments.active();
        let is_quarantined = active.base_offset == tip.base && active.quarantined_from.is_some();
        is_full
            || overflows_index
            || is_quarantined
            || self.is_old(now, header)
            || self.is_index_full()
    }

    /// Returns whether the active segment is older than `segment.ms`, less its jitter.
    fn is_old(&self, now: Now, header: &BatchHeader) -> bool {
        let tip = &self.appender.tip;
        let age_ms = match tip.first_timestamp {
            Some(first) if first >= 0 && header.max_timestamp >= 0 => {
                header.max_timestamp.saturating_sub(first)
            }
            Some(_) | None => now.wall.0.saturating_sub(tip.created_ms),
        };

        let config = &self.spec.config;
        let jitter_max = config.segment_jitter_ms.min(config.segment_ms);
        let jitter = || self.jitter(tip.base) % jitter_max.saturating_add(1);
        // Timestamps may go backwards.
        let age_ms = u64::try_from(age_ms).unwrap_or(0);
        // The first comparison avoids computing the jitter for most batches.
        age_ms > config.segment_ms - jitter_max && age_ms > config.segment_ms - jitter()
    }

    /// Returns a hash that differs between segments and partitions, and is stable across restarts.
    pub(crate) fn jitter(&self, base: Offset) -> u64 {
        let mut mixed =
            base.0 as u64 ^ (self.spec.topic_id.0 >> 64) as u64 ^ u64::from(self.spec.owner);
        for shift in [33, 29, 32] {
            mixed = (mixed ^ (mixed >> shift)).wrapping_mul(0x9e37_79b9_7f4a_7c15);
        }
        mixed
    }

    /// True if what is queued could overfill an index of the active segment.
    fn is_index_full(&self) -> bool {
        let active = self.segments.active();
        let bytes_max = self.spec.config.segment_index_bytes as usize;
        let queued = self.appender.queued_count() + 2;
        active.offset_index.bytes_total() + queued * index::OFFSET_ENTRY_BYTES > bytes_max
            || active.time_index.bytes_total() + queued * index::TIME_ENTRY_BYTES > bytes_max
    }

    /// Starts creating the next segment's file as soon as its base offset is known.
    pub(crate) fn prepare_next<M>(&mut self, ops: &mut Vec<Op<M>>) {
        // A second segment created before the first would fail for lack of the directory, or be
        // taken for the start of the log after a crash.
        let active = self.segments.active();
        let is_first_missing = active.bytes == 0 && active.file.get().is_none();
        if self.appender.next.is_some() || self.appender.is_directory_missing || is_first_missing {
            return;
        }
        let Some(base) = self.appender.next_base() else {
            return;
        };

        // Without a sync, a power loss could keep the roll's producer snapshot but lose earlier
        // batches. In a compacted log that gap looks normal, and retries of the lost batches would
        // be acknowledged as duplicates.
        let is_synced = self.offsets.durable() == self.offsets.written()
            && self.appender.in_flight.is_empty()
            && self.appender.queue.front().is_some_and(|front| front.rolls);
        if !self.ensure_wal_writes_synced()
            || self.appender.contract != Durability::PageCache && !is_synced
        {
            return;
        }

        self.appender.next = Some(NextSegment { base, file: LazyFile::Opening, failed: None });
        let path = self.spec.dir.join(log_name(base));
        let token = self.in_flight_ops.register(Pending::NextOpened { base });
        ops.push(Op::Open { token, path, mode: OpenMode::Create });
    }

    pub(crate) fn on_next_opened(&mut self, base: Offset, result: Result<(FileRef, u64), IoError>) {
        let dir = self.spec.dir.display().to_string();
        let Some(next) = self.appender.next.as_mut().filter(|next| next.base == base) else {
            return;
        };

        match result {
            Ok((file, 0)) => next.file = LazyFile::Open(file),
            Ok((_, length)) => {
                self.fail(format!("new segment {base} in {dir} already holds {length} bytes"));
            }
            Err(error) => {
                next.file = LazyFile::Closed;
                next.failed = Some(error);
            }
        }
    }

    /// Makes the next segment the active one if its file is open. No write may be in flight.
    pub(crate) fn maybe_switch_segment<M>(&mut self, now: Now, ops: &mut Vec<Op<M>>) -> bool {
        let Some(next) = self.appender.next.take() else {
            return false;
        };
        if let Some(error) = next.failed {
            self.appender.next = Some(next);
            self.on_storage_error(now, error, "creating a segment", ops);
            return false;
        }
        let LazyFile::Open(file) = next.file else {
            self.appender.next = Some(next);
            return false;
        };

        assert!(
            next.base >= self.offsets.written(),
            "a segment starts where the last one ends, or behind a gap"
        );

        self.seal_active(ops);
        let mut segment = Segment::empty(next.base, now.wall.0);
        segment.file = LazyFile::Open(file);
        self.segments.push(segment);

        self.appender.on_switched();
        self.reader.forget_recent();
        self.sync.is_directory_dirty = true;
        self.sync.is_wanted = true;
        self.write_snapshot(next.base, ops);
        true
    }

    /// Seals the active segment: completes its indexes and frees its preallocated blocks.
    fn seal_active<M>(&mut self, ops: &mut Vec<Op<M>>) {
        let active = self.segments.active_mut();
        active.index_time();
        active.is_index_unsynced = true;
        let base = active.base_offset;
        self.flush_indexes(base, ops);
        self.maybe_trim(base, ops);
    }

    /// Frees the blocks preallocated after a segment's end.
    pub(crate) fn maybe_trim<M>(&mut self, base: Offset, ops: &mut Vec<Op<M>>) {
        let Some(segment) = self.segments.find_mut(base) else {
            return;
        };
        let is_idle = !segment.is_reserving && !segment.is_trimming;
        if segment.reserved_bytes <= segment.bytes || !is_idle {
            return;
        }

        segment.reserved_bytes = 0;
        let length = segment.bytes;
        if let Some(file) = segment.file.get().cloned() {
            segment.is_trimming = true;
            let token = self.in_flight_ops.register(Pending::Trimmed { base });
            ops.push(Op::Truncate { token, file, length });
        }
    }

    /// Finishes a trim. The result is ignored, because leftover preallocated blocks are harmless.
    pub(crate) fn on_trimmed(&mut self, base: Offset) {
        if let Some(segment) = self.segments.find_mut(base) {
            segment.is_trimming = false;
        }
    }

    /// Starts the follow-up work of a write: preallocation, early writeback and index flushes.
    pub(crate) fn after_write<M>(&mut self, now: Now, ops: &mut Vec<Op<M>>) {
        self.maybe_reserve(now, ops);
        self.maybe_write_back(ops);

        // Recovery finds a first epoch in the batches above the recovery point, so its file can
        // wait for the log's own first sync. Two syncs for each of many new logs would delay the
        // write-ahead log.
        if self.has_synced(self.offsets.written()) || self.epochs.entries().len() > 1 {
            self.maybe_write_epochs(ops);
        }

        let active = self.segments.active();
        let base = active.base_offset;
        let is_due = |bytes: usize| bytes >= INDEX_FLUSH_BYTES;
        let is_cached = self.appender.contract == Durability::PageCache;
        let lag_max = if is_cached { CACHED_INDEX_LAG_MAX } else { INDEX_LAG_MAX };
        let lags = active.bytes >= self.appender.index_flushed_bytes + lag_max.bytes
            && now.mono >= self.appender.index_flushed_at.plus_ms(lag_max.ms);
        if lags
            || is_due(
                active.offset_index.unflushed_bytes().max(active.time_index.unflushed_bytes()),
            )
        {
            self.appender.index_flushed_bytes = active.bytes;
            self.appender.index_flushed_at = now.mono;
            self.flush_indexes(base, ops);
        }
    }

    /// Preallocates the next window of the active segment once half of the current one is used.
    fn maybe_reserve<M>(&mut self, now: Now, ops: &mut Vec<Op<M>>) {
        let limit = u64::from(self.spec.config.segment_bytes);
        let fixed_window = self.spec.config.reserve_bytes;
        let is_enabled = self.spec.config.preallocate || fixed_window > 0;
        let is_running = self.is_running();
        let wants_to_hold = self.wants_to_hold(now);

        let active = self.segments.active_mut();
        let is_small = active.bytes < RESERVE_FROM_BYTES;
        let window = match fixed_window {
            0 if is_small => RESERVE_FROM_BYTES,
            0 => reserve_window(active.bytes),
            bytes => bytes,
        };
        let is_due = (!is_small || wants_to_hold || fixed_window > 0)
            && active.reserved_bytes < limit
            && active.reserved_bytes < active.bytes + window / 2;
        if !is_enabled || active.is_reserving || !is_due || !is_running {
            return;
        }

        let position = active.reserved_bytes.max(active.bytes);
        let end = (position + window).min(limit);
        let Some(file) = active.file.get().cloned() else {
            return;
        };
        if end <= position {
            return;
        }

        active.is_reserving = true;
        let base = active.base_offset;
        let token = self.in_flight_ops.register(Pending::Reserved { base, end });
        ops.push(Op::Allocate { token, file, position, length: end - position });
    }

    /// Handles a finished preallocation. One that failed for lack of space is not retried until the
    /// next window, because the write itself shows whether the disk is full.
    pub(crate) fn on_reserved<M>(
        &mut self,
        base: Offset,
        end: u64,
        result: Result<(), IoError>,
        ops: &mut Vec<Op<M>>,
    ) {
        let is_active = self.segments.is_active_base(base);
        let is_healthy = self.appender.storage == Storage::Healthy;
        let Some(segment) = self.segments.find_mut(base) else {
            return;
        };

        segment.is_reserving = false;
        segment.reserved_bytes = segment.reserved_bytes.max(end);
        // The failed range still counts as reserved, but its blocks are not guaranteed.
        if result.is_err() {
            segment.reserved_from = segment.reserved_bytes;
        }

        // A closing log trims its active segment later, once writes have stopped.
        if !is_active || !is_healthy {
            self.maybe_trim(base, ops);
        }
    }

    /// Starts writeback of the data before the current window, so that the kernel never accumulates
    /// enough dirty pages to throttle the writer.
    fn maybe_write_back<M>(&mut self, ops: &mut Vec<Op<M>>) {
        let window_max =
            if self.has_synced(self.offsets.log_end()) { u32::MAX } else { WAL_WRITEBACK_BYTES };
        let window = u64::from(self.spec.config.writeback_bytes.min(window_max));
        let from = self.appender.writeback_from;
        let active = self.segments.active();
        if window == 0 || active.bytes < from + 2 * window {
            return;
        }
        let Some(file) = active.file.get().cloned() else {
            return;
        };

        let length = (active.bytes - from) / window * window - window;
        ops.push(Op::Writeback { file, position: from, length });
        self.appender.writeback_from = from + length;
    }

    /// Handles the result of opening a segment's file.
    pub(crate) fn on_segment_opened<M>(
        &mut self,
        now: Now,
        base: Offset,
        result: Result<(FileRef, u64), IoError>,
        ops: &mut Vec<Op<M>>,
    ) {
        let is_active = self.segments.is_active_base(base);
        // Clients or replicas know the log's end, so its offsets must not be assigned again.
        let is_end_known = self.is_touched || self.is_elected;
        let dir = self.spec.dir.display().to_string();
        let Some(segment) = self.segments.find_mut(base) else {
            return;
        };

        segment.file = LazyFile::Closed;
        match result {
            Ok((file, length)) if length == segment.bytes => {
                segment.file = LazyFile::Open(file);
                // An empty file may have just been created, so its directory entry is not durable.
                self.sync.is_directory_dirty |= is_active && length == 0;
                // Syncing before the first record arrives lets that record use the write-ahead log.
                self.sync.is_wanted |= is_active && length == 0 && self.wants_wal();
            }
            Ok((file, length)) if !is_active || is_end_known && length < segment.bytes => {
                // Extra data after the batches is never read, and missing data is not served.
                let bytes = segment.bytes;
                segment.file = LazyFile::Open(file);
                if length < bytes {
                    self.quarantine(base, length, "the file was shortened");
                }
            }
            // The active segment's length was changed externally.
            Ok((_, length)) => self.recover_again(length, ops),
            Err(error)
                if error.kind == IoErrorKind::NotFound
                    && (!is_active || is_end_known && segment.bytes > 0) =>
            {
                self.on_file_missing(base, ops);
            }
            // The directory was removed since the last shutdown.
            Err(error) if is_active && error.kind == IoErrorKind::NotFound => {
                self.recover_again(0, ops);
            }
            Err(error) if is_transient(error) => {
                self.sync.retry_at = Some(now.mono.plus_ms(SPACE_RETRY_MS));
                self.drop_rebuild(base);
                self.fail_jobs_as_exhausted(base);
                if is_active && !self.appender.is_idle() {
                    self.on_storage_error(now, error, "opening the active segment", ops);
                } else {
                    self.report_exhausted("opening a segment", error);
                }
            }
            Err(error) => self.fail(format!("opening segment {base} in {dir} failed: {error}")),
        }

        self.advance_rebuilds(ops);
        self.drive_jobs(ops);
    }

    pub(crate) fn on_metadata_file_written(&mut self, result: Result<(), IoError>) {
        // These files can be rebuilt or rewritten later, but a device error is fatal.
        if let Err(error) = result
            && !is_transient(error)
        {
            self.fail(format!(
                "writing a metadata file in {} failed: {error}",
                self.spec.dir.display()
            ));
        }
    }
}

/// Returns how many bytes a segment of this size preallocates at a time.
fn reserve_window(segment_bytes: u64) -> u64 {
    (segment_bytes / 16).clamp(RESERVE_BYTES_MIN, RESERVE_BYTES_MAX)
}

#[cfg(test)]
mod tests {
    use super::reserve_window;

    #[test]
    fn reservations_are_a_small_part_of_a_segment() {
        let windows_mib = [1_u64, 8, 64, 1024, 2047].map(|mib| reserve_window(mib << 20) >> 20);
        assert_eq!(windows_mib, [1, 1, 4, 64, 64]);
    }
}
