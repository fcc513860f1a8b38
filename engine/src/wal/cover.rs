//! A log's side of a write-ahead log: which writes it hands over, and what counts as committed then.
//!
//! A start repeats those writes in the last segment of the folder, and knows nothing else. Hence the rules:
//! - a write is handed over only while its segment's name, and any cut, is durable;
//! - it counts only once all writes before it do;
//! - no next segment is made before they are all synced in the log itself;
//! - the log is not cut before they are, and are taken back.

use bytes::Bytes;
use millrace_io::Now;

use crate::Offset;
use crate::config::Durability;
use crate::event::LogEvent;
use crate::log::Log;
use crate::sync::pass::{Handed, Holding};
use crate::wal::WalResponse;
use crate::wal::format::Place;

/// Larger writes are synced where they are, bytes: to write them twice takes longer than a sync of their own.
const HANDED_BYTES_MAX: u64 = 64 << 10;

impl Log {
    /// From now on the caller takes [`LogEvent::Wrote`], [`LogEvent::Held`] and [`LogEvent::Void`], and answers
    /// them by [`Self::on_wal`].
    ///
    /// - `keeps_reservations`: a write into reserved blocks finds room on this filesystem, so segments may follow later.
    pub const fn offer_wal(&mut self, keeps_reservations: bool) {
        self.cover.is_offered = true;
        self.cover.keeps_reservations = keeps_reservations;
    }

    /// Whether it would hand its writes over.
    pub fn wants_wal(&self) -> bool {
        self.cover.is_offered && self.appender.contract == Durability::GroupCommit
    }

    /// Whether a first record would have to wait for files that are being made.
    pub fn is_being_made(&self) -> bool {
        self.is_running() && !self.is_touched && self.wires.count() > 0
    }

    /// End of what outlives a power loss, in the log's own files or in a write-ahead log.
    pub fn safe_offset(&self) -> Offset {
        self.durable.max(self.cover.safe)
    }

    /// Whether what it has handed over below `end` is synced in its own files.
    pub fn has_synced(&self, end: Offset) -> bool {
        self.durable >= end.min(self.cover.handed_end)
    }

    /// Has the next turn see to [`Self::has_synced`]. False if that was asked before.
    pub fn request_sync(&mut self, end: Offset) -> bool {
        let before = self.cover.requested_end;
        self.cover.requested_end = before.max(end.min(self.cover.handed_end));
        self.cover.requested_end > before
    }

    /// Takes an answer of the write-ahead log; [`Self::end_turn`] has to follow.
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
                self.fail(format!("{dir} cannot be cut, its write-ahead log has failed: {error}"));
            }
        }
        self.cover.advance(self.durable);
        self.settle_acks(committed);
    }

    /// The active segment was written from `position` to its end: that is handed over, or left to the log's
    /// own next sync.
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

    /// Whether the rules let a write be handed over now.
    pub(crate) fn may_hand_over(&self) -> bool {
        self.wants_wal()
            && self.is_running()
            && self.sync.is_only_behind()
            && !self.janitor.is_dooming
            && self.cutting.is_none()
            && self.appender.next_base().is_none()
    }

    /// What is written counts once the log has synced it.
    pub(crate) fn leave_to_own_sync(&mut self, now: Now) {
        self.cover.own_end = self.written;
        self.sync.dirty_since.get_or_insert(now.mono);
    }

    /// Whether all that was handed over is synced in the log's own files; else that is seen to.
    pub(crate) fn stands_alone(&mut self) -> bool {
        self.request_sync(self.log_end);
        self.has_synced(self.log_end)
    }

    /// Whether no start will repeat any write; else that is seen to.
    pub(crate) fn is_voided(&mut self) -> bool {
        if self.stands_alone() {
            self.void_writes();
        }
        self.cover.handed == Handed::Nothing
    }

    /// Takes back what was handed over, if anything was.
    pub(crate) fn void_writes(&mut self) {
        if self.cover.handed == Handed::Writes {
            self.cover.handed = Handed::Voiding;
            self.events.push(LogEvent::Void);
        }
    }
}
