//! Segments come and go: rolling, reserving blocks, opening their files.
//!
//! ```text
//!  append decides ──▶ next file is opened ──▶ last write to the old segment ends ──▶ switch ──▶ write
//!  (offset known)     beside that write         (index flushed, blocks freed)
//! ```
//!
//! - The next file is made in the turn that decides the roll, beside the old segment's last write,
//!   so its cost is hidden; nothing goes into it before that write has ended. A crash in between
//!   leaves an empty file whose name is the end of the log, or lies behind it: recovery drops it.
//!   Where acknowledgements wait for syncs, it is made once the old segment is synced.
//! - Blocks are reserved without changing the file's length: the length always bounds the data.
//! - Indexes are flushed lazily; recovery builds what is missing from the batches.

use millrace_io::{FileRef, IoError, IoErrorKind, Now, Op};

use crate::append::queue::{NextSegment, Storage};
use crate::append::space::SPACE_RETRY_MS;
use crate::batch::BatchHeader;
use crate::config::Durability;
use crate::log::Log;
use crate::segment::{LazyFile, Segment, log_name};
use crate::wires::{Pending, may_pass};
use crate::{Offset, index};

/// Bytes of unflushed index entries that start a flush.
pub const INDEX_FLUSH_BYTES: usize = 4096;
/// The smallest and the largest reservation, bytes. In between as much as the segment holds, so
/// that a small partition costs little and a large one does not stop often.
pub const RESERVE_BYTES_MIN: u64 = 1 << 20;
/// See [`RESERVE_BYTES_MIN`].
pub const RESERVE_BYTES_MAX: u64 = 64 << 20;
/// A segment with fewer bytes reserves nothing; or this much, if its writes could then be held.
pub const RESERVE_FROM_BYTES: u64 = 256 << 10;
/// Where acknowledgements wait for syncs, a flush of the indexes also starts once the segment has grown by so many
/// bytes and so many ms have passed since the last. A start after a crash reads on from the last entry on disk.
const INDEX_LAG_MAX: (u64, u64) = (512 << 10, 5_000);
/// The window of early writeback while a write-ahead log stands in, bytes: its next sync stands behind each.
const WAL_WRITEBACK_BYTES: u32 = 256 << 10;

impl Log {
    /// Whether a batch has to start a new segment. Kafka's `LogSegment.shouldRoll`.
    pub(crate) fn must_roll(&self, now: Now, header: &BatchHeader) -> bool {
        let tip = &self.appender.tip;
        let config = &self.spec.config;
        if tip.bytes == 0 {
            return false;
        }
        let bytes = header.bytes_total() as u64;
        let is_full = tip.bytes + bytes > u64::from(config.segment_bytes);
        let is_far = header.last_offset().0 - tip.base.0 > i64::from(i32::MAX);
        // Nothing would be served of what came behind bytes that are no batches.
        let active = self.active();
        let is_bad = active.base_offset == tip.base && active.quarantined_from.is_some();
        is_full || is_far || is_bad || self.is_old(now, header) || self.is_index_full()
    }

    fn is_old(&self, now: Now, header: &BatchHeader) -> bool {
        let tip = &self.appender.tip;
        let age_ms = match tip.first_timestamp {
            Some(first) if first >= 0 && header.max_timestamp >= 0 => {
                header.max_timestamp.saturating_sub(first)
            }
            Some(_) | None => now.wall.0.saturating_sub(tip.made_ms),
        };
        let config = &self.spec.config;
        let jitter_max = config.segment_jitter_ms.min(config.segment_ms);
        let jitter = self.jitter(tip.base) % jitter_max.saturating_add(1).max(1);
        u64::try_from(age_ms).unwrap_or(0) > config.segment_ms - jitter
    }

    /// A number that differs between segments and partitions and is the same after a restart.
    pub(crate) fn jitter(&self, base: Offset) -> u64 {
        let mut mixed = base.0 as u64
            ^ u64::try_from(self.spec.topic_id.0 >> 64).unwrap_or(0)
            ^ u64::from(self.spec.owner);
        for shift in [33, 29, 32] {
            mixed = (mixed ^ (mixed >> shift)).wrapping_mul(0x9e37_79b9_7f4a_7c15);
        }
        mixed
    }

    /// True if what is queued could overfill an index of the active segment.
    fn is_index_full(&self) -> bool {
        let active = self.active();
        let bytes_max = self.spec.config.segment_index_bytes as usize;
        let queued = self.appender.queued_count() + 2;
        active.offsets.bytes_total() + queued * index::OFFSET_ENTRY_BYTES > bytes_max
            || active.times.bytes_total() + queued * index::TIME_ENTRY_BYTES > bytes_max
    }

    /// Has the file of the next segment made as soon as its offset is known.
    pub(crate) fn prepare_next<M>(&mut self, ops: &mut Vec<Op<M>>) {
        // A second segment before the first one is there would fail for want of a folder, or be
        // taken for the log's beginning after a crash. Both were found by the simulator.
        let active = self.active();
        let is_first_missing = active.bytes == 0 && active.file.get().is_none();
        if self.appender.next.is_some() || self.appender.is_directory_missing || is_first_missing {
            return;
        }
        let Some(base) = self.appender.next_base() else {
            return;
        };
        // A power loss could else keep the producers' snapshot of the roll and lose batches before it. In a
        // compacted log nothing tells that gap from others, and who sent them again would hear that they are there.
        let is_synced = self.durable == self.written
            && self.appender.in_flight.is_empty()
            && self.appender.queue.front().is_some_and(|front| front.rolls);
        if !self.stands_alone() || self.appender.contract != Durability::PageCache && !is_synced {
            return;
        }
        self.appender.next = Some(NextSegment { base, file: LazyFile::Opening, failed: None });
        let path = self.spec.dir.join(log_name(base));
        let token = self.wires.token(Pending::NextOpened { base });
        ops.push(Op::Open { token, path, mode: crate::append::NEW_SEGMENT });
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

    /// Makes the next segment the active one, if its file is there. No write is in flight.
    pub(crate) fn maybe_switch_segment<M>(&mut self, now: Now, ops: &mut Vec<Op<M>>) -> bool {
        let Some(next) = self.appender.next.take() else {
            return false;
        };
        if let Some(error) = next.failed {
            self.appender.next = Some(next);
            self.on_storage_error(now, error, "making a segment", ops);
            return false;
        }
        let LazyFile::Open(file) = next.file else {
            self.appender.next = Some(next);
            return false;
        };
        assert!(
            next.base >= self.written,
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

    /// Closes the active segment for writing: its indexes are complete, its reserve goes back.
    fn seal_active<M>(&mut self, ops: &mut Vec<Op<M>>) {
        let active = self.active_mut();
        active.index_time();
        active.is_index_unsynced = true;
        let base = active.base_offset;
        self.flush_indexes(base, ops);
        self.maybe_trim(base, ops);
    }

    /// Frees the blocks reserved behind a segment's end.
    pub(crate) fn maybe_trim<M>(&mut self, base: Offset, ops: &mut Vec<Op<M>>) {
        let Some(segment) = self.segment_mut(base) else {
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
            let token = self.wires.token(Pending::Trimmed { base });
            ops.push(Op::Truncate { token, file, length });
        }
    }

    /// Blocks that stay reserved do no harm: what came of it is of no interest.
    pub(crate) fn on_trimmed(&mut self, base: Offset) {
        if let Some(segment) = self.segment_mut(base) {
            segment.is_trimming = false;
        }
    }

    /// What a write leaves to do: reserve more, write back early, flush a full index tail.
    pub(crate) fn after_write<M>(&mut self, now: Now, ops: &mut Vec<Op<M>>) {
        self.maybe_reserve(now, ops);
        self.maybe_write_back(ops);
        // A first epoch is found again in the batches above the recovery point, so its file can wait for the
        // log's own first sync: two syncs for each of many new logs would hold up the write-ahead log.
        if self.has_synced(self.written) || self.epochs.entries().len() > 1 {
            self.maybe_write_epochs(ops);
        }
        let active = self.active();
        let base = active.base_offset;
        let is_due = |bytes: usize| bytes >= INDEX_FLUSH_BYTES;
        let (lag_bytes, lag_ms) = INDEX_LAG_MAX;
        let (flushed_bytes, flushed_at) = self.appender.index_flushed;
        let lags = self.appender.contract != Durability::PageCache
            && active.bytes >= flushed_bytes + lag_bytes
            && now.mono >= flushed_at.plus_ms(lag_ms);
        if lags || is_due(active.offsets.unflushed_bytes().max(active.times.unflushed_bytes())) {
            self.appender.index_flushed = (active.bytes, now.mono);
            self.flush_indexes(base, ops);
        }
    }

    fn maybe_reserve<M>(&mut self, now: Now, ops: &mut Vec<Op<M>>) {
        let limit = u64::from(self.spec.config.segment_bytes);
        let always = self.spec.config.reserve_bytes;
        let is_on = self.spec.config.preallocate || always > 0;
        let is_running = self.is_running();
        let wants_to_hold = self.wants_to_hold(now);
        let active = self.active_mut();
        let is_small = active.bytes < RESERVE_FROM_BYTES;
        let window = match always {
            0 if is_small => RESERVE_FROM_BYTES,
            0 => active.bytes.clamp(RESERVE_BYTES_MIN, RESERVE_BYTES_MAX),
            bytes => bytes,
        };
        let is_due = (!is_small || wants_to_hold || always > 0)
            && active.reserved_bytes < limit
            && active.reserved_bytes < active.bytes + window / 2;
        if !is_on || active.is_reserving || !is_due || !is_running {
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
        let token = self.wires.token(Pending::Reserved { base, end });
        ops.push(Op::Allocate { token, file, position, length: end - position });
    }

    /// A reservation ended. Without room it is not repeated before the next window: the write
    /// itself tells whether the disk is full.
    pub(crate) fn on_reserved<M>(
        &mut self,
        base: Offset,
        end: u64,
        result: Result<(), IoError>,
        ops: &mut Vec<Op<M>>,
    ) {
        let is_active = self.segments.last().is_some_and(|active| active.base_offset == base);
        let is_healthy = self.appender.storage == Storage::Healthy;
        let Some(segment) = self.segment_mut(base) else {
            return;
        };
        segment.is_reserving = false;
        segment.reserved_bytes = segment.reserved_bytes.max(end);
        if result.is_err() {
            segment.reserved_from = segment.reserved_bytes;
        }
        // The active one of a log that closes is trimmed when nothing is written to it any more.
        if !is_active || !is_healthy {
            self.maybe_trim(base, ops);
        }
    }

    /// Sends the window before the current one to the device, so that the kernel's own write-back
    /// never finds so much that it stops the writer.
    fn maybe_write_back<M>(&mut self, ops: &mut Vec<Op<M>>) {
        let most = if self.has_synced(self.log_end) { u32::MAX } else { WAL_WRITEBACK_BYTES };
        let window = u64::from(self.spec.config.writeback_bytes.min(most));
        let from = self.appender.writeback_from;
        let active = self.active();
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

    /// A segment's file is open, or not.
    pub(crate) fn on_segment_opened<M>(
        &mut self,
        now: Now,
        base: Offset,
        result: Result<(FileRef, u64), IoError>,
        ops: &mut Vec<Op<M>>,
    ) {
        let is_active = self.segments.last().is_some_and(|active| active.base_offset == base);
        let dir = self.spec.dir.display().to_string();
        let Some(segment) = self.segment_mut(base) else {
            return;
        };
        segment.file = LazyFile::Closed;
        match result {
            Ok((file, length)) if length == segment.bytes => {
                segment.file = LazyFile::Open(file);
                // It may have been made just now: then its name is not durable.
                self.sync.is_directory_dirty |= is_active && length == 0;
                // Before the first record comes, which can then do without a sync of its own.
                self.sync.is_wanted |= is_active && length == 0 && self.wants_wal();
            }
            Ok((file, length)) if !is_active => {
                // What is behind its batches is never read; what is missing is not served.
                let bytes = segment.bytes;
                segment.file = LazyFile::Open(file);
                if length < bytes {
                    self.quarantine(base, length, "the file is shorter than at the last stop");
                }
            }
            Ok((_, length)) => self.recover_again(length, ops),
            // Somebody took the folder away since the last stop.
            Err(error) if is_active && error.kind == IoErrorKind::NotFound => {
                self.recover_again(0, ops);
            }
            Err(error) if may_pass(error) => {
                self.sync.retry_at = Some(now.mono.plus_ms(SPACE_RETRY_MS));
                self.drop_rebuild(base);
                self.fail_jobs_of(base);
                if is_active && !self.appender.is_idle() {
                    self.on_storage_error(now, error, "opening the active segment", ops);
                } else {
                    self.note_exhausted("opening a segment", error);
                }
            }
            Err(error) => self.fail(format!("opening segment {base} in {dir} failed: {error}")),
        }
        self.pursue_rebuilds(ops);
        self.drive_jobs(ops);
    }

    pub(crate) fn on_small_file(&mut self, result: Result<(), IoError>) {
        // Metadata, epochs and snapshots are rebuilt or written again; a device error is not that.
        if let Err(error) = result
            && !may_pass(error)
        {
            self.fail(format!("writing beside {} failed: {error}", self.spec.dir.display()));
        }
    }
}
