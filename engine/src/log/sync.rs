//! Decides when to fsync a log, which files to sync, and what counts as durable afterwards.
//!
//! A failed fsync is fatal and is never retried, because the kernel may have dropped the pages.

pub(crate) mod coverage;
pub(crate) mod marker;
pub(crate) mod pass;

use std::ops::Range;

use millrace_io::{FileRef, IoError, Mono, Now, Op};

use crate::Offset;
use crate::config::Durability;
use crate::event::LogEvent;
use crate::in_flight::{Pending, is_exhausted, is_transient};
use crate::log::append::queue::Commit;
use crate::log::append::space::SPACE_RETRY_MS;
use crate::log::{Log, Phase};
use crate::segment::Segment;

/// The unsynced bytes that trigger a background sync under the page-cache contract. This limits how
/// much recovery has to scan.
pub(crate) const BACKGROUND_SYNC_BYTES: u64 = 256 << 20;

/// The longest time in milliseconds that data stays unsynced under the page-cache contract.
pub(crate) const BACKGROUND_SYNC_MS: u64 = 60_000;

/// Background syncs are spread over this many seconds. The logs of one second share journal commits.
const STAGGER_SECONDS: u64 = 30;

impl Log {
    /// Requires the next appended record to be synced before it is committed, even under the
    /// page-cache contract. Later records wait for that sync too.
    pub fn demand_sync(&mut self) {
        let log_end = self.offsets.log_end();
        self.cover.demand_sync(log_end..log_end.next(), &self.offsets);
    }

    /// Requests a sync of the written records, which delays no append. Returns true if there are any
    /// to sync, and the caller must then call [`Self::end_turn`].
    pub fn sync_soon(&mut self) -> bool {
        let is_needed = self.safe_offset() < self.offsets.written();
        if is_needed {
            self.sync.request();
        }
        is_needed
    }

    /// Syncs all records, because no other replica has them any more. Those above the high watermark
    /// count as committed only afterwards. The caller must then call [`Self::end_turn`].
    pub fn sync_only_copy(&mut self) {
        self.sync_soon();

        let uncommitted = self.offsets.high_watermark()..self.offsets.log_end();
        if !uncommitted.is_empty() {
            self.cover.demand_sync(uncommitted, &self.offsets);
        }
    }

    /// Records what the append of these offsets waits for.
    #[inline]
    pub(super) fn record_commit(&mut self, range: Range<Offset>, commit: Commit) {
        if commit == Commit::Sync
            && self.appender.contract() == Durability::PageCache
            && self.safe_offset() < range.end
        {
            self.cover.demand_sync(range, &self.offsets);
            if self.cover.count_demand() && self.wants_wal() {
                self.events.push(LogEvent::WalWanted);
            }
        }
    }

    /// Starts a sync pass if the contract, `flush.*`, a roll or the limit on unsynced data requires
    /// it.
    pub(super) fn maybe_sync<M>(&mut self, now: Now, ops: &mut Vec<Op<M>>) {
        let is_clean = self.offsets.durable() == self.offsets.written()
            && !self.sync.is_requested()
            && !self.segments.last().is_some_and(|active| active.is_truncated);
        let is_delayed = self.sync.retry_at().is_some_and(|retry_at| now.mono < retry_at);

        if self.sync.is_running() {
            return;
        }
        if self.sync_marker.has_deferred() && self.ensure_sync_marker(ops) {
            self.sync_deferred(ops);
        }
        // The kernel may report a failure to only one of two concurrent syncs of a file.
        if self.is_syncing_truncation() {
            return;
        }

        if is_clean || is_delayed || !self.is_sync_due(now) {
            if !is_delayed {
                self.sync.cancel_delay();
            }
            // A log that syncs every append keeps its marker until it is idle.
            if self.sync_marker.is_present()
                && !(self.is_running() && self.cover.expects_demand(&self.offsets))
            {
                self.sync_marker.maybe_remove(&self.spec.dir, &mut self.in_flight_ops, ops);
            }
            return;
        }

        self.sync.cancel_delay();
        // Batches that are held in memory must be in the file before it is synced.
        let waits_for_held = self.held.written_bytes() > 0;
        if waits_for_held || self.open_unsynced_files(ops) || !self.ensure_sync_marker(ops) {
            return;
        }

        self.begin_sync_pass(now, ops);
    }

    /// Syncs the directory if it has changed, and every segment with unsynced data.
    fn begin_sync_pass<M>(&mut self, now: Now, ops: &mut Vec<Op<M>>) {
        self.sync.begin(now.mono, self.offsets.written());
        // `after_write` postpones the epoch file while writes are only in the write-ahead log.
        if !self.has_synced(self.offsets.written()) {
            self.maybe_write_epochs(ops);
        }

        if self.sync.take_directory_dirty() {
            self.sync.on_sync_submitted();
            let token = self.in_flight_ops.register(Pending::DirectorySynced);
            ops.push(Op::SyncDir { token, path: self.spec.dir.clone() });
        }

        self.segments.update_working_set(|segment| {
            let Some(file) = segment.file.get().cloned() else { return };
            if !segment.is_unsynced() {
                return;
            }

            segment.is_truncated = false;
            self.sync.on_sync_submitted();
            let base = segment.base_offset;
            let bytes = segment.bytes;
            let token = self.in_flight_ops.register(Pending::Synced { base, bytes });
            ops.push(Op::Sync { token, file });
        });
        self.maybe_end_sync();
    }

    /// Syncs a file outside a sync pass, once the `sync-pending` marker exists.
    pub(super) fn sync_file<M>(&mut self, pending: Pending, file: FileRef, ops: &mut Vec<Op<M>>) {
        if self.ensure_sync_marker(ops) {
            let token = self.in_flight_ops.register(pending);
            ops.push(Op::Sync { token, file });
        } else {
            self.sync_marker.defer(pending, file);
        }
    }

    /// Returns whether the `sync-pending` marker is in place, and starts creating it if not.
    ///
    /// Only the page-cache contract uses the marker. The other contracts distrust the page cache
    /// after every unclean shutdown.
    pub(super) fn ensure_sync_marker<M>(&mut self, ops: &mut Vec<Op<M>>) -> bool {
        self.appender.contract() != Durability::PageCache
            || self.sync_marker.ensure(&self.spec.dir, &mut self.in_flight_ops, ops)
    }

    /// Handles the creation of the `sync-pending` marker, and starts the work that waited for it.
    pub(super) fn on_sync_marked<M>(
        &mut self,
        now: Now,
        result: Result<(), IoError>,
        ops: &mut Vec<Op<M>>,
    ) {
        match result {
            Ok(()) => self.sync_marker.on_present(),
            Err(error) if !is_transient(error) => {
                let dir = self.spec.dir.display();
                self.fail(format!("creating the sync-pending marker in {dir} failed: {error}"));
            }
            Err(_) if matches!(self.phase, Phase::Closing { .. }) => self.sync_marker.skip(),
            Err(_) => {
                // A full disk accepts no more writes, so the delay cannot add unsynced data.
                self.sync_marker.on_absent();
                self.sync.delay_until(now.mono.plus_ms(SPACE_RETRY_MS));
            }
        }

        // Syncs outside a pass cannot wait for space, because some of them recover from a full
        // disk.
        self.sync_deferred(ops);
    }

    /// Submits the syncs and truncations that waited for the marker or for a sync pass.
    fn sync_deferred<M>(&mut self, ops: &mut Vec<Op<M>>) {
        for (pending, file) in self.sync_marker.take_deferred() {
            if matches!(pending, Pending::Truncation) {
                self.truncate_active(file, ops);
            } else {
                let token = self.in_flight_ops.register(pending);
                ops.push(Op::Sync { token, file });
            }
        }
    }

    pub(super) fn on_sync_unmarked<M>(&mut self, ops: &mut Vec<Op<M>>) {
        // If the removal failed, the marker only causes extra work after an unclean shutdown.
        self.sync_marker.on_absent();
        if self.sync_marker.has_deferred() {
            // This creates the marker again. Its completion starts the deferred work.
            self.ensure_sync_marker(ops);
        }
    }

    /// Opens the closed files that the sync pass needs. Returns true if the pass must wait for
    /// them.
    fn open_unsynced_files<M>(&mut self, ops: &mut Vec<Op<M>>) -> bool {
        let needs_open = |segment: &Segment| segment.is_unsynced() && segment.file.get().is_none();
        let waiting: Vec<usize> = self
            .segments
            .working_indexes()
            .filter(|index| needs_open(&self.segments[*index]))
            .collect();
        for index in &waiting {
            self.open_segment(*index, ops);
        }
        !waiting.is_empty()
    }

    /// Returns whether a request, the durability contract or a limit requires a sync now.
    pub(super) fn is_sync_due(&self, now: Now) -> bool {
        let config = &self.spec.config;
        if self.sync.is_requested() || self.cover.is_sync_requested(self.offsets.durable()) {
            return true;
        }
        // Only the writes that no write-ahead log covers need the log's own sync.
        let needs_own_sync = || {
            self.cover.has_uncovered(self.offsets.durable()) || self.segments.active().is_truncated
        };
        if self.appender.contract() != Durability::PageCache {
            return needs_own_sync();
        }

        let messages =
            u64::try_from(self.offsets.written().0 - self.offsets.durable().0).unwrap_or(0);
        let segment = self.segments.active();
        (self.cover.is_sync_demanded(&self.offsets) && needs_own_sync())
            || messages >= config.flush_messages
            || segment.bytes - segment.synced_bytes >= BACKGROUND_SYNC_BYTES
            || self.sync_deadline().is_some_and(|deadline| now.mono >= deadline)
    }

    /// Returns the deadline for syncing the written data, or `None` if there is no such data or a
    /// running pass or held batches must be finished first.
    pub(super) fn sync_deadline(&self) -> Option<Mono> {
        if self.sync.is_running() || self.held.written_bytes() > 0 {
            return None;
        }

        self.sync.deadline(|dirty_since| {
            let periodic = self.staggered(dirty_since.plus_ms(BACKGROUND_SYNC_MS));
            periodic.min(dirty_since.plus_ms(self.spec.config.flush_ms))
        })
    }

    /// Returns the start of this log's last second for a background sync that is not after `latest`.
    /// Logs that a producer began to write together would otherwise always sync together.
    fn staggered(&self, latest: Mono) -> Mono {
        // The owner differs within a shard, and the partition's last digit between shards.
        let digit = self.spec.dir.as_os_str().as_encoded_bytes().last().copied().unwrap_or(0);
        let phase = u64::from(self.spec.owner) + 6 * u64::from(digit);

        let second = latest.0 / 1_000_000_000;
        Mono((second - (second + phase) % STAGGER_SECONDS) * 1_000_000_000)
    }

    /// Fails the log after an fsync error. A retry would prove nothing, because the kernel may have
    /// marked the unwritten pages as clean.
    pub(super) fn fail_sync(&mut self, reason: String) {
        self.sync_marker.on_sync_failed();
        self.fail(reason);
    }

    /// Handles the sync of the segment at `base`, whose length was `bytes` when the sync began.
    pub(super) fn on_synced(&mut self, base: Offset, bytes: u64, result: Result<(), IoError>) {
        if let Err(error) = result {
            let dir = self.spec.dir.display();
            self.fail_sync(format!("fsync of segment {base} in {dir} failed: {error}"));
            return;
        }

        if let Some(segment) = self.segments.find_mut(base) {
            // Compaction may have replaced the segment with a smaller one in the meantime.
            segment.synced_bytes = segment.synced_bytes.max(bytes).min(segment.bytes);
        }
        self.sync.on_sync_completed();
        self.maybe_end_sync();
    }

    pub(super) fn on_directory_synced(&mut self, now: Now, result: Result<(), IoError>) {
        match result {
            Ok(()) => self.sync.on_sync_completed(),
            // The directory could not be opened, so no fsync was attempted and a retry is safe. A
            // closing log skips the retry, because its checkpoint records what is durable.
            Err(error) if is_exhausted(error) => {
                self.report_exhausted("syncing a directory", error);
                let retry_at = now.mono.plus_ms(SPACE_RETRY_MS);
                self.sync.postpone_directory(self.offsets.durable(), retry_at);
            }
            Err(error) => {
                let dir = self.spec.dir.display();
                return self.fail_sync(format!("fsync of directory {dir} failed: {error}"));
            }
        }
        self.maybe_end_sync();
    }

    /// Ends the sync pass once all its syncs have completed, and advances the durable offset.
    fn maybe_end_sync(&mut self) {
        let Some(synced_end) = self.sync.synced_end() else { return };

        self.offsets.advance_durable(synced_end);
        self.cover.advance(self.offsets.durable());
        if self.cover.has_uncovered(self.offsets.durable()) {
            self.sync.mark_data_dirty_since_pass();
        } else {
            self.sync.mark_data_clean();
        }
    }
}
