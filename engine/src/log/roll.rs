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

pub(crate) mod next;
pub(crate) mod tip;

use millrace_io::{FileRef, IoError, IoErrorKind, Now, Op};

use crate::Offset;
use crate::config::Durability;
use crate::in_flight::{Pending, is_transient};
use crate::log::append::space::SPACE_RETRY_MS;
use crate::log::append::storage::Storage;
use crate::log::roll::next::NextSegment;
use crate::log::roll::tip::Tip;
use crate::log::{Log, MoveState};
use crate::segment::{LazyFile, Segment};

/// The minimum preallocation in bytes. Between the limits it is a sixteenth of the segment's size.
/// Up to one and a half windows are unused, and they count as used disk space.
pub(crate) const RESERVE_BYTES_MIN: u64 = 1 << 20;
/// The maximum preallocation in bytes. See [`RESERVE_BYTES_MIN`].
pub(crate) const RESERVE_BYTES_MAX: u64 = 64 << 20;
/// A segment below this size preallocates nothing, or this much if that lets its writes be held for
/// a write-ahead log.
pub(crate) const RESERVE_FROM_BYTES: u64 = 256 << 10;
/// The early writeback window in bytes while a write-ahead log covers the writes. It is small
/// because the write-ahead log's next sync queues behind each writeback.
const WAL_WRITEBACK_BYTES: u32 = 256 << 10;

impl Log {
    /// Starts creating the next segment's file as soon as its base offset is known.
    pub(super) fn prepare_next<M>(&mut self, ops: &mut Vec<Op<M>>) {
        // A second segment created before the first would fail for lack of the directory, or be
        // taken for the start of the log after a crash.
        let active = self.segments.active();
        let is_first_missing = active.bytes == 0 && active.file.get().is_none();
        if self.next_segment.is_pending() || self.directory.is_missing() || is_first_missing {
            return;
        }
        let Some(base) = self.appender.next_base() else {
            return;
        };

        // Without a sync, a power loss could keep the roll's producer snapshot but lose earlier
        // batches. In a compacted log that gap looks normal, and retries of the lost batches would
        // be acknowledged as duplicates.
        let is_synced = self.offsets.durable() == self.offsets.written()
            && !self.appender.has_in_flight()
            && self.appender.next_write_rolls() == Some(true);
        let needs_sync = self.appender.contract() != Durability::PageCache
            || (self.cover.is_demand_unmet(&self.offsets) && self.cover.demanded_from() < base);
        if !self.ensure_wal_writes_synced() || (needs_sync && !is_synced) {
            return;
        }

        self.next_segment.create(base, &self.spec.dir, &mut self.in_flight_ops, ops);
    }

    pub(super) fn on_next_opened(&mut self, base: Offset, result: Result<(FileRef, u64), IoError>) {
        if !self.next_segment.is_creating(base) {
            return;
        }

        match result {
            Ok((file, 0)) => self.next_segment = NextSegment::Open { base, file },
            Ok((_, length)) => {
                let dir = self.spec.dir.display();
                self.fail(format!("new segment {base} in {dir} already holds {length} bytes"));
            }
            Err(error) => self.next_segment = NextSegment::Failed { base, error },
        }
    }

    /// Makes the next segment the active one if its file is open. No write may be in flight.
    /// Returns whether it switched.
    pub(super) fn maybe_switch_segment<M>(&mut self, now: Now, ops: &mut Vec<Op<M>>) -> bool {
        if let NextSegment::Failed { error, .. } = self.next_segment {
            self.on_storage_error(now, error, "creating a segment", ops);
            return false;
        }
        let Some((base, file)) = self.next_segment.take_open() else { return false };

        assert!(
            base >= self.offsets.written(),
            "a segment starts where the last one ends, or behind a gap"
        );

        self.release_unused_segments(now);
        self.unload_unused_aborted();
        self.seal_active(ops);
        let mut segment = Segment::empty(base, now.wall.0);
        segment.file = LazyFile::Open(file);
        self.segments.push(segment);

        self.pacing.on_switched();
        self.reader.forget_recent();
        self.sync.mark_directory_dirty();
        self.sync.request();
        self.write_snapshot(base, ops);
        true
    }

    /// Closes the active segment without waiting for an append. Returns false if it is empty or in use.
    pub fn try_roll<M>(&mut self, now: Now, ops: &mut Vec<Op<M>>) -> bool {
        let may_roll = self.is_running()
            && !self.is_being_truncated()
            && self.move_state == MoveState::No
            && self.segments.active().bytes > 0
            && matches!(self.storage, Storage::Healthy)
            && self.is_between_appends()
            && self.ensure_wal_writes_synced();
        if !may_roll {
            return false;
        }

        let base = self.segments.active().base_offset;
        self.seal_active(ops);
        self.begin_empty_segment(now, ops);
        self.maybe_trim(base, ops);
        self.sync.request();
        true
    }

    /// Whether all appends are written, and no roll has begun.
    pub(super) fn is_between_appends(&self) -> bool {
        self.appender.is_idle()
            && !self.next_segment.is_pending()
            && matches!(self.storage, Storage::Healthy | Storage::Full { .. })
            && !matches!(self.segments.active().file, LazyFile::Opening)
            && self.offsets.log_end() == self.offsets.written()
    }

    /// Makes a new segment at the log end the active one.
    pub(super) fn begin_empty_segment<M>(&mut self, now: Now, ops: &mut Vec<Op<M>>) {
        self.segments.push(Segment::empty(self.offsets.log_end(), now.wall.0));
        self.tip = Tip::of(self.segments.active());
        self.pacing.on_switched();
        self.reader.forget_recent();

        self.open_segment(self.segments.active_index(), ops);
        self.sync.mark_directory_dirty();
        self.write_snapshot(self.offsets.log_end(), ops);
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
    pub(super) fn maybe_trim<M>(&mut self, base: Offset, ops: &mut Vec<Op<M>>) {
        // A fixed reserve outlasts idleness and restarts, because the disk may fill meanwhile.
        let is_rolling = self.appender.next_write_rolls() == Some(true);
        if self.spec.config.reserve_bytes > 0 && self.segments.is_active_base(base) && !is_rolling {
            return;
        }
        let Some(segment) = self.segments.find_mut(base) else {
            return;
        };
        if segment.reservation.end() <= segment.bytes || segment.reservation.is_busy() {
            return;
        }

        segment.reservation.release();
        let length = segment.bytes;
        if let Some(file) = segment.file.get().cloned() {
            segment.reservation.begin_trim();
            let token = self.in_flight_ops.register(Pending::Trimmed { base });
            ops.push(Op::Truncate { token, file, length });
        }
    }

    /// Finishes a trim. The result is ignored, because leftover preallocated blocks are harmless.
    pub(super) fn on_trimmed(&mut self, base: Offset) {
        if let Some(segment) = self.segments.find_mut(base) {
            segment.reservation.end_trim();
        }
    }

    /// Starts the follow-up work of a write: preallocation, early writeback and index flushes.
    pub(super) fn after_write<M>(&mut self, now: Now, ops: &mut Vec<Op<M>>) {
        self.maybe_reserve(now, ops);

        let relies_on_wal = !self.has_synced(self.offsets.log_end());
        // The write-ahead log's next sync queues behind each writeback, which must then be small.
        let window_max = if relies_on_wal { WAL_WRITEBACK_BYTES } else { u32::MAX };
        let window = u64::from(self.spec.config.writeback_bytes.min(window_max));
        self.pacing.maybe_write_back(self.segments.active(), window, ops);

        // Recovery finds a first epoch in the batches above the recovery point, so its file can
        // wait for the log's own first sync. Two syncs for each of many new logs would delay the
        // write-ahead log.
        if self.has_synced(self.offsets.written()) || self.epochs.entries().len() > 1 {
            self.maybe_write_epochs(ops);
        }

        let active = self.segments.active();
        let base = active.base_offset;
        let is_cached = self.appender.contract() == Durability::PageCache && !relies_on_wal;
        if self.pacing.take_index_flush(now.mono, active, is_cached) {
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
        // By default, a small segment preallocates only in order to hold writes in memory.
        let is_due = (!is_small || wants_to_hold || fixed_window > 0)
            && active.reservation.end() < limit
            && active.reservation.end() < active.bytes + window / 2;
        if !is_enabled || active.reservation.is_reserving() || !is_due || !is_running {
            return;
        }

        let position = active.reservation.end().max(active.bytes);
        let end = (position + window).min(limit);
        let Some(file) = active.file.get().cloned() else {
            return;
        };
        // Retention by disk would delete records to make room for the unused blocks.
        if !wants_to_hold && self.disk.usage().percent_max.is_some() {
            return active.reservation.skip_until(end);
        }
        if end <= position || !self.disk.try_preallocate(end - position) {
            return;
        }

        active.reservation.begin_reserve();
        let base = active.base_offset;
        let length = end - position;
        let token = self.in_flight_ops.register(Pending::Reserved { base, end, length });
        ops.push(Op::Allocate { token, file, position, length });
    }

    /// Handles a finished preallocation. One that failed for lack of space is not retried until the
    /// next window, because the write itself shows whether the disk is full.
    pub(super) fn on_reserved<M>(
        &mut self,
        base: Offset,
        end: u64,
        result: Result<(), IoError>,
        ops: &mut Vec<Op<M>>,
    ) {
        let is_active = self.segments.is_active_base(base);
        let is_healthy = self.storage == Storage::Healthy;
        let Some(segment) = self.segments.find_mut(base) else {
            return;
        };

        segment.reservation.end_reserve(end);
        if result.is_err() {
            segment.reservation.revoke_guarantee();
        }

        // A closing log trims its active segment later, once writes have stopped.
        if !is_active || !is_healthy {
            self.maybe_trim(base, ops);
        }
    }

    /// Handles the result of opening a segment's file.
    pub(super) fn on_segment_opened<M>(
        &mut self,
        now: Now,
        base: Offset,
        result: Result<(FileRef, u64), IoError>,
        ops: &mut Vec<Op<M>>,
    ) {
        let is_active = self.segments.is_active_base(base);
        // Clients or replicas know the log's end, so its offsets must not be assigned again.
        let is_end_known = self.activity.has_appended() || self.is_elected;
        let dir = self.spec.dir.display().to_string();
        let Some(segment) = self.segments.find_mut(base) else {
            return;
        };

        segment.file = LazyFile::Closed;
        match result {
            Ok((file, length)) if length == segment.bytes => {
                segment.file = LazyFile::Open(file);
                if is_active && length == 0 {
                    // The file may have just been created, so its directory entry is not durable.
                    self.sync.mark_directory_dirty();
                    // A sync before the first record lets that record use the write-ahead log.
                    if self.wants_wal() {
                        self.sync.request();
                    }
                }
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
                self.sync.delay_until(now.mono.plus_ms(SPACE_RETRY_MS));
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
        if !is_active {
            self.release_unused_segments(now);
        }
    }

    pub(super) fn on_metadata_file_written(&mut self, result: Result<(), IoError>) {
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
