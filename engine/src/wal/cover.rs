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
use crate::sync::pass::{Handed, Holding};
use crate::wal::WalResponse;
use crate::wal::format::Place;

/// The size in bytes of the largest write that goes to the WAL. Writing a larger one twice takes
/// longer than syncing its segment.
const HANDED_BYTES_MAX: u64 = 64 << 10;

impl Log {
    /// Enables the write-ahead log for this log. The caller must then handle [`LogEvent::Wrote`],
    /// [`LogEvent::Held`] and [`LogEvent::Void`], and respond through [`Self::on_wal`].
    ///
    /// `keeps_reservations` is true if writes to preallocated blocks cannot run out of space on
    /// this file system, which allows segment writes to be deferred.
    pub const fn offer_wal(&mut self, keeps_reservations: bool) {
        self.cover.is_offered = true;
        self.cover.keeps_reservations = keeps_reservations;
    }

    /// Returns whether the log would pass its writes to a write-ahead log.
    pub fn wants_wal(&self) -> bool {
        self.cover.is_offered && self.appender.contract == Durability::GroupCommit
    }

    /// Returns whether a first append would have to wait for the log's files to be created.
    pub fn is_being_made(&self) -> bool {
        self.is_running() && !self.is_touched && self.wires.count() > 0
    }

    /// Returns the end offset of the data that survives a power loss, in the log's own files or in
    /// a write-ahead log.
    pub fn safe_offset(&self) -> Offset {
        self.durable.max(self.cover.safe)
    }

    /// Returns whether the writes below `end` that went to the WAL are synced in the log's own
    /// files.
    pub fn has_synced(&self, end: Offset) -> bool {
        self.durable >= end.min(self.cover.handed_end)
    }

    /// Requests a sync in the next turn, so that [`Self::has_synced`] becomes true for `end`.
    /// Returns false if it was already requested.
    pub fn request_sync(&mut self, end: Offset) -> bool {
        let before = self.cover.requested_end;
        self.cover.requested_end = before.max(end.min(self.cover.handed_end));
        self.cover.requested_end > before
    }

    /// Handles a response from the write-ahead log. The caller must then call [`Self::end_turn`].
    pub fn on_wal(&mut self, now: Now, response: WalResponse) {
        if !self.phase_takes_writes() {
            return;
        }
        let committed = self.committed_offset();
        let is_ahead = self.cover.held.state == Holding::Ahead;
        if is_ahead && let WalResponse::Safe(end) = response {
            self.on_held(now, end);
        }
        let cover = &mut self.cover;
        match response {
            WalResponse::Refused(end) if is_ahead && end > self.written => {
                cover.held.state = Holding::Refused;
            }
            WalResponse::Safe(end) => {
                cover.confirmed_end = end.min(cover.handed_end).min(self.written);
            }
            WalResponse::Refused(end) => cover.own_end = cover.own_end.max(end.min(self.written)),
            WalResponse::Voided(_) if cover.handed != Handed::Voiding => {}
            WalResponse::Voided(Ok(())) => cover.handed = Handed::Nothing,
            WalResponse::Voided(Err(error)) => {
                let dir = self.spec.dir.display();
                self.fail(format!(
                    "cannot truncate {dir} because its write-ahead log has failed: {error}"
                ));
            }
        }
        self.cover.advance(self.durable);
        self.settle_acks(committed);
    }

    /// Passes the write from `position` to the end of the active segment to the WAL, or leaves it
    /// to the log's own next sync.
    pub(crate) fn cover_write(&mut self, now: Now, position: u64, chunks: &mut Vec<Bytes>) {
        let active = self.active();
        if active.bytes - position <= HANDED_BYTES_MAX && self.may_hand_over() {
            let (place, chunks) =
                (Place { segment: active.base_offset, position }, std::mem::take(chunks));
            self.cover.handed = Handed::Writes;
            self.cover.handed_end = self.written;
            self.events.push(LogEvent::Wrote { place, chunks, end: self.written });
        } else {
            self.leave_to_own_sync(now);
        }
    }

    /// Returns whether the rules currently allow a write to go to the WAL.
    pub(crate) fn may_hand_over(&self) -> bool {
        self.wants_wal()
            && self.is_running()
            && self.sync.is_only_behind()
            && !self.janitor.is_dooming
            && self.cutting.is_none()
            && self.appender.next_base().is_none()
    }

    /// Marks the written data as committed only after the log's own sync.
    pub(crate) fn leave_to_own_sync(&mut self, now: Now) {
        self.cover.own_end = self.written;
        self.sync.dirty_since.get_or_insert(now.mono);
    }

    /// Returns whether all writes in the WAL are synced in the log's own files, and requests that
    /// if not.
    pub(crate) fn stands_alone(&mut self) -> bool {
        self.request_sync(self.log_end);
        self.has_synced(self.log_end)
    }

    /// Returns whether no write can be replayed from the WAL, and starts invalidating them if some
    /// can.
    pub(crate) fn is_voided(&mut self) -> bool {
        if self.stands_alone() {
            self.void_writes();
        }
        self.cover.handed == Handed::Nothing
    }

    /// Invalidates this log's writes in the WAL, if there are any.
    pub(crate) fn void_writes(&mut self) {
        if self.cover.handed == Handed::Writes {
            self.cover.handed = Handed::Voiding;
            self.events.push(LogEvent::Void);
        }
    }
}
