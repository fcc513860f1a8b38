//! A partition log's side of the write-ahead log (WAL): which writes it passes to the WAL, and when
//! they are committed.
//!
//! After a crash, startup simply replays those writes into the directory's last segment. That
//! requires these rules:
//! - A write goes to the WAL only while its segment's directory entry and any truncation are
//!   durable.
//! - A write is committed only after all earlier writes are.
//! - The log rolls only after all such writes are synced in its own files.
//! - The log is truncated only after they are synced and invalidated in the WAL.

use bytes::Bytes;
use millrace_io::Now;

use crate::Offset;
use crate::config::Durability;
use crate::event::LogEvent;
use crate::log::Log;
use crate::wal::WalResponse;
use crate::wal::format::SegmentPosition;

/// The size in bytes of the largest write that goes to the WAL. Writing a larger one twice takes
/// longer than syncing its segment.
const SUBMITTED_BYTES_MAX: u64 = 64 << 10;

impl Log {
    /// Enables the write-ahead log for this log. The caller must then handle [`LogEvent::Wrote`],
    /// [`LogEvent::Held`] and [`LogEvent::Void`], and respond through [`Self::on_wal`].
    ///
    /// `keeps_reservations` is true if writes to preallocated blocks cannot run out of space on
    /// this file system, which allows segment writes to be deferred.
    pub const fn offer_wal(&mut self, keeps_reservations: bool) {
        self.cover.offer(keeps_reservations);
    }

    /// Returns whether the log would pass its writes to a write-ahead log.
    pub fn wants_wal(&self) -> bool {
        let needs_syncs = match self.appender.contract() {
            Durability::PageCache => self.cover.has_frequent_demands(),
            Durability::GroupCommit => true,
            Durability::EveryBatch => false,
        };
        needs_syncs && self.cover.is_offered()
    }

    /// Returns whether batches that are queued or being written may soon go to the WAL.
    pub fn has_appends_for_wal(&self) -> bool {
        let is_writing = self.appender.has_in_flight() && !self.held.is_awaiting_wal();
        (is_writing || self.appender.queued_count() > 0) && self.may_use_wal()
    }

    /// Returns whether a first append would have to wait for the log's files to be created.
    pub fn is_being_created(&self) -> bool {
        self.is_running() && !self.activity.has_appended() && !self.in_flight_ops.is_empty()
    }

    /// Returns the end offset of the data that survives a power loss, in the log's own files or in
    /// a write-ahead log.
    pub fn safe_offset(&self) -> Offset {
        self.cover.safe_offset(&self.offsets)
    }

    /// Returns whether the writes below `end` that went to the WAL are synced in the log's own
    /// files.
    pub fn has_synced(&self, end: Offset) -> bool {
        self.cover.has_synced(end, &self.offsets)
    }

    /// Requests a sync in the next turn, so that [`Self::has_synced`] becomes true for `end`.
    /// Returns false if it was already requested.
    pub fn request_sync(&mut self, end: Offset) -> bool {
        self.cover.request_sync(end)
    }

    /// Handles a response from the write-ahead log. The caller must then call [`Self::end_turn`].
    pub fn on_wal(&mut self, now: Now, response: WalResponse) {
        if !self.accepts_writes() {
            return;
        }

        let committed = self.committed_offset();
        let is_awaiting_wal = self.held.is_awaiting_wal();
        // Held batches count as written only once the write-ahead log has synced them.
        if is_awaiting_wal && let WalResponse::Safe(end) = response {
            let bytes = self.mark_written(now, end);
            self.held.on_confirmed(bytes, &self.appender);
        }

        let written = self.offsets.written();
        match response {
            // The rejected batches are only in memory, so the next turn writes them to the segment.
            WalResponse::Refused(end) if is_awaiting_wal && end > written => self.held.on_refused(),
            WalResponse::Safe(end) => self.cover.on_confirmed(end.min(written)),
            WalResponse::Refused(end) => {
                self.cover.on_refused(end.min(written));
                self.sync.mark_data_dirty(now.mono);
            }
            WalResponse::Voided(_) if !self.cover.is_voiding() => {}
            WalResponse::Voided(Ok(())) => self.cover.on_voided(),
            WalResponse::Voided(Err(error)) => {
                let dir = self.spec.dir.display();
                self.fail(format!(
                    "cannot truncate {dir} because its write-ahead log has failed: {error}"
                ));
            }
        }

        self.cover.advance(self.offsets.durable());
        self.acknowledge_committed(committed);
    }

    /// Passes the write from `position` to the end of the active segment to the WAL, or leaves it
    /// to the log's own next sync.
    pub(super) fn cover_write(&mut self, now: Now, position: u64, chunks: &mut Vec<Bytes>) {
        let active = self.segments.active();
        if active.bytes - position <= SUBMITTED_BYTES_MAX && self.may_use_wal() {
            let target = SegmentPosition { segment: active.base_offset, position };
            let chunks = std::mem::take(chunks);
            self.cover.on_submitted(self.offsets.written());
            self.events.push(LogEvent::Wrote { target, chunks, end: self.offsets.written() });
        } else {
            self.leave_to_own_sync(now);
        }
    }

    /// Returns whether the rules currently allow a write to go to the WAL.
    pub(super) fn may_use_wal(&self) -> bool {
        self.wants_wal()
            && (self.appender.contract() != Durability::PageCache
                || self.cover.is_demand_unmet(&self.offsets))
            && self.is_running()
            && self.sync.needs_only_data_sync()
            && !self.deletions.is_in_flight()
            && self.pending_truncation.is_none()
            && self.appender.next_base().is_none()
    }

    /// Marks the written data as committed only after the log's own sync.
    pub(super) fn leave_to_own_sync(&mut self, now: Now) {
        self.cover.leave_uncovered(self.offsets.written());
        self.sync.mark_data_dirty(now.mono);
    }

    /// Returns whether all writes in the WAL are synced in the log's own files, and requests that
    /// if not.
    pub(super) fn ensure_wal_writes_synced(&mut self) -> bool {
        self.request_sync(self.offsets.log_end());
        self.has_synced(self.offsets.log_end())
    }

    /// Returns whether no write can be replayed from the WAL, and starts invalidating them if some
    /// can.
    pub(super) fn ensure_wal_writes_voided(&mut self) -> bool {
        if self.ensure_wal_writes_synced() {
            self.void_writes();
        }
        self.cover.is_void()
    }

    /// Invalidates this log's writes in the WAL, if there are any.
    pub(super) fn void_writes(&mut self) {
        if self.cover.begin_voiding() {
            self.events.push(LogEvent::Void);
        }
    }
}
