//! Decides when to fsync a log, which files to sync, and what counts as durable afterwards.
//!
//! A failed fsync is fatal and is never retried, because the kernel may have dropped the pages.

pub(crate) mod pass;

use millrace_io::{FileRef, IoError, Mono, Now, Op};

use crate::Offset;
use crate::append::space::SPACE_RETRY_MS;
use crate::config::Durability;
use crate::in_flight::{Pending, is_exhausted, is_transient};
use crate::log::{Log, Phase};
use crate::segment::{SYNC_PENDING_FILE, Segment};
use crate::sync::pass::SyncMarker;

/// The unsynced bytes that trigger a background sync under the page-cache contract. This limits how
/// much recovery has to scan.
pub(crate) const BACKGROUND_SYNC_BYTES: u64 = 256 << 20;

/// The longest time in milliseconds that data stays unsynced under the page-cache contract.
pub(crate) const BACKGROUND_SYNC_MS: u64 = 60_000;

impl Log {
    /// Requires the next appended record to be synced before it is committed, even under the
    /// page-cache contract. Later records wait for that sync too.
    pub fn demand_sync(&mut self) {
        let safe = self.safe_offset();
        let demanded = &mut self.cover.demanded;
        // An earlier demand that is still unmet is extended.
        let start = if safe < demanded.end { demanded.start } else { self.offsets.log_end() };
        *demanded = start.min(self.offsets.log_end())..self.offsets.log_end().next();
    }

    /// Returns whether written data is waiting for a sync that `demand_sync` required.
    pub(crate) fn is_sync_demanded(&self) -> bool {
        self.cover.demanded.start < self.offsets.written()
            && self.safe_offset() < self.cover.demanded.end
    }

    /// Starts a sync pass if the contract, `flush.*`, a roll or the limit on unsynced data requires
    /// it.
    pub(crate) fn maybe_sync<M>(&mut self, now: Now, ops: &mut Vec<Op<M>>) {
        let is_clean = self.offsets.durable() == self.offsets.written()
            && !self.sync.is_wanted
            && !self.segments.last().is_some_and(|active| active.is_truncated);
        let is_early = self.sync.retry_at.is_some_and(|retry_at| now.mono < retry_at);

        if self.sync.is_running() {
            return;
        }
        if !self.sync.deferred.is_empty() && self.ensure_sync_marker(ops) {
            self.sync_deferred(ops);
        }
        if self.is_syncing_truncation() {
            return;
        }

        if is_clean || is_early || !self.is_sync_due(now) {
            if !is_early {
                self.sync.retry_at = None;
            }
            self.maybe_unmark_sync(ops);
            return;
        }

        self.sync.retry_at = None;
        // Batches that are held in memory must be in the file before it is synced.
        let waits_for_held = self.cover.held.written_bytes > 0;
        if waits_for_held || self.open_unsynced_files(ops) || !self.ensure_sync_marker(ops) {
            return;
        }

        self.begin_sync_pass(now, ops);
    }

    /// Syncs the directory if it has changed, and every segment with unsynced data.
    fn begin_sync_pass<M>(&mut self, now: Now, ops: &mut Vec<Op<M>>) {
        self.sync.syncs_metadata =
            std::mem::take(&mut self.sync.is_wanted) || self.sync.is_directory_dirty;
        // `after_write` postpones the epoch file while writes are only in the write-ahead log.
        if !self.has_synced(self.offsets.written()) {
            self.maybe_write_epochs(ops);
        }
        self.sync.target = self.offsets.written();
        self.sync.began = now.mono;

        if std::mem::take(&mut self.sync.is_directory_dirty) {
            self.sync.outstanding += 1;
            let token = self.in_flight_ops.register(Pending::DirectorySynced);
            ops.push(Op::SyncDir { token, path: self.spec.dir.clone() });
        }

        for segment in &mut self.segments {
            let Some(file) = segment.file.get().cloned() else { continue };
            if !segment.is_unsynced() {
                continue;
            }

            segment.is_truncated = false;
            self.sync.outstanding += 1;
            let base = segment.base_offset;
            let bytes = segment.bytes;
            let token = self.in_flight_ops.register(Pending::Synced { base, bytes });
            ops.push(Op::Sync { token, file });
        }
        self.maybe_end_sync();
    }

    /// Syncs a file outside a sync pass, once the `sync-pending` marker exists.
    pub(crate) fn sync_file<M>(&mut self, pending: Pending, file: FileRef, ops: &mut Vec<Op<M>>) {
        if self.ensure_sync_marker(ops) {
            let token = self.in_flight_ops.register(pending);
            ops.push(Op::Sync { token, file });
        } else {
            self.sync.deferred.push((pending, file));
        }
    }

    /// Returns whether the `sync-pending` marker is in place, and starts creating it if not.
    ///
    /// Only the page-cache contract, where syncs are rare, uses the marker. The other contracts
    /// distrust the page cache after every unclean shutdown.
    pub(crate) fn ensure_sync_marker<M>(&mut self, ops: &mut Vec<Op<M>>) -> bool {
        if self.appender.contract != Durability::PageCache {
            return true;
        }

        if self.sync.mark == SyncMarker::Absent {
            self.sync.mark = SyncMarker::Creating;
            self.create_sync_marker(ops);
        }
        matches!(self.sync.mark, SyncMarker::Present | SyncMarker::Skipped)
    }

    fn create_sync_marker<M>(&mut self, ops: &mut Vec<Op<M>>) {
        let path = self.spec.dir.join(SYNC_PENDING_FILE);
        let token = self.in_flight_ops.register(Pending::SyncMarked);
        ops.push(Op::Touch { token, path });
    }

    /// Handles the creation of the `sync-pending` marker, and starts the work that waited for it.
    pub(crate) fn on_sync_marked<M>(
        &mut self,
        now: Now,
        result: Result<(), IoError>,
        ops: &mut Vec<Op<M>>,
    ) {
        match result {
            Ok(()) => self.sync.mark = SyncMarker::Present,
            Err(error) if !is_transient(error) => {
                let dir = self.spec.dir.display();
                self.fail(format!("creating the sync-pending marker in {dir} failed: {error}"));
            }
            Err(_) if matches!(self.phase, Phase::Closing) => self.sync.mark = SyncMarker::Skipped,
            Err(_) => {
                // A full disk accepts no more writes, so the delay cannot add unsynced data.
                self.sync.mark = SyncMarker::Absent;
                self.sync.retry_at = Some(now.mono.plus_ms(SPACE_RETRY_MS));
            }
        }

        // Syncs outside a pass cannot wait for space, because some of them recover from a full
        // disk.
        self.sync_deferred(ops);
    }

    /// Submits the syncs and truncations that waited for the marker or for a sync pass.
    fn sync_deferred<M>(&mut self, ops: &mut Vec<Op<M>>) {
        for (pending, file) in std::mem::take(&mut self.sync.deferred) {
            if matches!(pending, Pending::Truncation) {
                self.truncate_active(file, ops);
            } else {
                let token = self.in_flight_ops.register(pending);
                ops.push(Op::Sync { token, file });
            }
        }
    }

    pub(crate) fn on_sync_unmarked<M>(&mut self, ops: &mut Vec<Op<M>>) {
        // If the removal failed, the marker only causes extra work after an unclean shutdown.
        self.sync.mark = SyncMarker::Absent;
        if !self.sync.deferred.is_empty() {
            // This creates the marker again. Its completion starts the deferred work.
            self.ensure_sync_marker(ops);
        }
    }

    /// Removes the `sync-pending` marker once all syncs have succeeded.
    fn maybe_unmark_sync<M>(&mut self, ops: &mut Vec<Op<M>>) {
        let is_needed = |pending: &Pending| pending.is_sync() || pending.is_write_cleanup();
        if self.sync.mark == SyncMarker::Present && !self.in_flight_ops.any(is_needed) {
            self.sync.mark = SyncMarker::Removing;
            let path = self.spec.dir.join(SYNC_PENDING_FILE);
            let token = self.in_flight_ops.register(Pending::SyncUnmarked);
            ops.push(Op::Remove { token, path });
        }
    }

    /// Opens the closed files that the sync pass needs. Returns true if the pass must wait for
    /// them.
    fn open_unsynced_files<M>(&mut self, ops: &mut Vec<Op<M>>) -> bool {
        let needs_open = |segment: &Segment| segment.is_unsynced() && segment.file.get().is_none();
        let waiting: Vec<usize> =
            (0..self.segments.len()).filter(|index| needs_open(&self.segments[*index])).collect();
        for index in &waiting {
            self.open_segment(*index, ops);
        }
        !waiting.is_empty()
    }

    /// Returns whether a request, the durability contract or a limit requires a sync now.
    pub(crate) fn is_sync_due(&self, now: Now) -> bool {
        let config = &self.spec.config;
        if self.sync.is_wanted || self.offsets.durable() < self.cover.requested_end {
            return true;
        }
        if self.appender.contract != Durability::PageCache {
            // Only the writes that no write-ahead log covers need the log's own sync.
            return self.offsets.durable() < self.cover.uncovered_end
                || self.segments.active().is_truncated;
        }

        let messages =
            u64::try_from(self.offsets.written().0 - self.offsets.durable().0).unwrap_or(0);
        let segment = self.segments.active();
        self.is_sync_demanded()
            || messages >= config.flush_messages
            || segment.bytes - segment.synced_bytes >= BACKGROUND_SYNC_BYTES
            || self.sync_deadline().is_some_and(|deadline| now.mono >= deadline)
    }

    /// Returns the deadline for syncing the written data, or `None` if there is no such data or a
    /// running pass or held batches must be finished first.
    pub(crate) fn sync_deadline(&self) -> Option<Mono> {
        let ms = self.spec.config.flush_ms.min(BACKGROUND_SYNC_MS);
        if self.sync.is_running() || self.cover.held.written_bytes > 0 {
            return None;
        }

        let due = self.sync.dirty_since.map(|since| since.plus_ms(ms));
        due.max(self.sync.retry_at)
    }

    /// Fails the log after an fsync error. A retry would prove nothing, because the kernel may have
    /// marked the unwritten pages as clean.
    pub(crate) fn fail_sync(&mut self, reason: String) {
        self.has_sync_failed = true;
        self.fail(reason);
    }

    /// Leaves a marker that warns the next recovery that the page cache may hold data that the disk
    /// lacks. It matters only during this boot, so it needs no sync.
    pub(crate) fn maybe_mark_sync_failed<M>(&mut self, ops: &mut Vec<Op<M>>) {
        if self.has_sync_failed
            && !matches!(self.sync.mark, SyncMarker::Creating | SyncMarker::Removing)
        {
            self.has_sync_failed = false;
            if self.sync.mark != SyncMarker::Present {
                self.sync.mark = SyncMarker::Creating;
                self.create_sync_marker(ops);
            }
        }
    }

    pub(crate) fn on_synced(&mut self, base: Offset, bytes: u64, result: Result<(), IoError>) {
        if let Err(error) = result {
            let dir = self.spec.dir.display();
            self.fail_sync(format!("fsync of segment {base} in {dir} failed: {error}"));
            return;
        }

        if let Some(segment) = self.segments.find_mut(base) {
            // Compaction may have replaced the segment with a smaller one in the meantime.
            segment.synced_bytes = segment.synced_bytes.max(bytes).min(segment.bytes);
        }
        self.sync.outstanding -= 1;
        self.maybe_end_sync();
    }

    pub(crate) fn on_directory_synced(&mut self, now: Now, result: Result<(), IoError>) {
        if let Err(error) = result {
            if is_exhausted(error) {
                self.postpone_directory_sync(now, error);
                return;
            }
            self.fail_sync(format!(
                "fsync of directory {} failed: {error}",
                self.spec.dir.display()
            ));
            return;
        }

        self.sync.outstanding -= 1;
        self.maybe_end_sync();
    }

    /// Postpones a directory sync because the directory could not be opened. No fsync was
    /// attempted, so this is not fatal. The pass's data is not durable until the directory is
    /// synced.
    fn postpone_directory_sync(&mut self, now: Now, error: IoError) {
        // A closing log skips the retry, because its checkpoint records what is durable.
        self.report_exhausted("syncing a directory", error);
        self.sync.target = self.offsets.durable();
        self.sync.is_directory_dirty = true;
        self.sync.is_wanted = true;
        self.sync.retry_at = Some(now.mono.plus_ms(SPACE_RETRY_MS));
        self.sync.outstanding -= 1;
        self.maybe_end_sync();
    }

    /// Ends the sync pass once all its syncs have completed, and advances the durable offset.
    fn maybe_end_sync(&mut self) {
        if self.sync.outstanding > 0 {
            return;
        }

        self.offsets.advance_durable(self.sync.target);
        self.cover.advance(self.offsets.durable());
        // Data written during the pass keeps the older timestamp. Syncing it early is harmless,
        // whereas syncing it late would violate `flush.ms`.
        if self.offsets.durable() >= self.cover.uncovered_end {
            self.sync.dirty_since = None;
        }
    }
}
