//! Decides on which connection a fetcher sends its next request (decision 35).
//!
//! ```text
//!            busy, slow or seeking            ready
//! Shared ───────────────────────────▶ Opening ─────▶ Own ◀──── the late response ────┐
//!  │  ▲──────────── not needed for KEPT_MS ───────────┘                              │
//!  └──────── the shard that runs the shared connection is blocked ──────────▶ Abandoned
//!
//! Dedicated: replicas that catch up, and all replicas of a node with one shard
//! ```
//!
//! A fetcher keeps using the shared connection while its own is opening. This module is pure, and
//! `fetcher.rs` carries out its decisions.

use millrace_io::Mono;

/// A shard that receives this much within [`WINDOW_MS`] is busy. This bounds the traffic of a shared
/// connection, and is reached before a distant leader's round trips limit a partition.
const BUSY_BYTES: usize = 1 << 20;
const WINDOW_MS: u64 = 1_000;
/// A shard that needs longer to apply a response would delay the others too much.
pub(super) const SLOW_MS: u64 = 100;
/// A connection is kept for this long after it was last needed.
const KEPT_MS: u64 = 10_000;

/// Whether a fetcher wants a connection of its own.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Own {
    Unneeded,
    Until(Mono),
    Dedicated,
}

/// What the shared fetcher knows about a fetcher.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Sharing {
    Absent,
    /// It has a request, to which it must respond by this time if that is set.
    Waiting(Option<Mono>),
    /// It has responded, and waits for the next request.
    Applying,
    /// It has a request whose response will be discarded.
    Abandoned,
}

/// The connection for the next request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Choice {
    Shared,
    /// Like `Shared`, after the own connection has been closed.
    CloseOwn,
    /// The own connection is opened, and the shared one is used until it is ready.
    PreferOwn,
    /// The own connection is open or reconnecting, and the fetcher waits for it.
    OnlyOwn,
}

/// The state of one fetcher's connections.
#[derive(Clone, Copy, Debug)]
pub(super) struct Connection {
    own: Own,
    sharing: Sharing,
    window_end: Mono,
    window_bytes: usize,
    /// When the latest response with records arrived, until it has been applied.
    received_at: Option<Mono>,
}

impl Connection {
    pub(super) const fn new(is_dedicated: bool) -> Self {
        Self {
            own: if is_dedicated { Own::Dedicated } else { Own::Unneeded },
            sharing: Sharing::Absent,
            window_end: Mono(0),
            window_bytes: 0,
            received_at: None,
        }
    }

    pub(super) const fn is_dedicated(&self) -> bool {
        matches!(self.own, Own::Dedicated)
    }

    /// Whether the shared fetcher has the fetcher's positions, and the fetcher relies on that.
    pub(super) const fn is_sharing(&self) -> bool {
        matches!(self.sharing, Sharing::Waiting(_) | Sharing::Applying)
    }

    /// Whether the shared fetcher owes a response, so that the fetcher must not end.
    pub(super) const fn awaits_shared_response(&self) -> bool {
        matches!(self.sharing, Sharing::Waiting(_) | Sharing::Abandoned)
    }

    /// Returns the time from which the request to the shared fetcher may be abandoned.
    pub(super) const fn shared_due_at(&self) -> Option<Mono> {
        if let Sharing::Waiting(due_at) = self.sharing { due_at } else { None }
    }

    /// Decides for the next request. The latest response must have been applied.
    #[inline]
    pub(super) fn choose(&mut self, now: Mono) -> Choice {
        if self.received_at.take().is_some_and(|received| received.plus_ms(SLOW_MS) < now) {
            self.require_own(now);
        }

        match (self.own, self.sharing) {
            (Own::Dedicated, _) | (_, Sharing::Abandoned) => Choice::OnlyOwn,
            (Own::Until(until), _) if now < until => Choice::PreferOwn,
            (Own::Until(_), _) => {
                self.own = Own::Unneeded;
                Choice::CloseOwn
            }
            (Own::Unneeded, _) => Choice::Shared,
        }
    }

    pub(super) fn require_own(&mut self, now: Mono) {
        if !self.is_dedicated() {
            self.own = Own::Until(now.plus_ms(KEPT_MS));
        }
    }

    /// Records a response, on any connection, with this many bytes of records.
    #[inline]
    pub(super) fn on_records(&mut self, now: Mono, bytes: usize) {
        if self.is_dedicated() || bytes == 0 {
            return;
        }

        if now >= self.window_end {
            self.window_end = now.plus_ms(WINDOW_MS);
            self.window_bytes = 0;
        }
        self.window_bytes += bytes;
        if self.window_bytes >= BUSY_BYTES {
            self.require_own(now);
        }
        self.received_at = Some(now);
    }

    pub(super) fn on_shared_request(&mut self, due_at: Option<Mono>) {
        debug_assert!(!self.is_dedicated() && !self.awaits_shared_response(), "{self:?}");
        self.sharing = Sharing::Waiting(due_at);
    }

    /// Records the shared fetcher's response. Returns false if its request was abandoned, and the
    /// caller must then leave the shared fetcher.
    pub(super) fn on_shared_response(&mut self, now: Mono) -> bool {
        debug_assert!(self.awaits_shared_response(), "{self:?}");
        if self.sharing == Sharing::Abandoned {
            self.sharing = Sharing::Absent;
            self.require_own(now);
            return false;
        }

        self.sharing = Sharing::Applying;
        true
    }

    pub(super) fn abandon_shared_request(&mut self) {
        debug_assert!(matches!(self.sharing, Sharing::Waiting(_)), "{self:?}");
        self.sharing = Sharing::Abandoned;
    }

    /// Stops sharing between two requests. Returns whether the shared fetcher must be notified.
    #[inline]
    pub(super) fn leave_shared(&mut self) -> bool {
        let was_applying = self.sharing == Sharing::Applying;
        if was_applying {
            self.sharing = Sharing::Absent;
        }
        was_applying
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(ms: u64) -> Mono {
        Mono(0).plus_ms(ms)
    }

    #[test]
    fn a_high_rate_needs_a_connection_until_it_has_ended() {
        let mut connection = Connection::new(false);
        for second in 0..5 {
            connection.on_records(at(second * 1_000), BUSY_BYTES / 2);
            assert_eq!(connection.choose(at(second * 1_000)), Choice::Shared);
        }

        connection.on_records(at(4_500), BUSY_BYTES / 2);
        assert_eq!(connection.choose(at(4_500)), Choice::PreferOwn);
        assert_eq!(connection.choose(at(4_499 + KEPT_MS)), Choice::PreferOwn);
        assert_eq!(connection.choose(at(4_500 + KEPT_MS)), Choice::CloseOwn);
        assert_eq!(connection.choose(at(4_500 + KEPT_MS)), Choice::Shared);
    }

    #[test]
    fn slow_appends_need_a_connection() {
        let mut connection = Connection::new(false);
        connection.on_records(at(0), 100);
        assert_eq!(connection.choose(at(SLOW_MS + 1)), Choice::PreferOwn);
    }

    #[test]
    fn a_fetcher_shares_nothing_until_its_abandoned_request_has_had_a_response() {
        let mut connection = Connection::new(false);
        connection.on_shared_request(Some(at(1_000)));
        connection.require_own(at(1_000));
        connection.abandon_shared_request();
        assert_eq!(connection.choose(at(60_000)), Choice::OnlyOwn);
        assert!(!connection.is_sharing() && !connection.leave_shared());

        assert!(!connection.on_shared_response(at(60_000)));
        assert_eq!(connection.choose(at(60_000)), Choice::PreferOwn);
        assert_eq!(connection.choose(at(60_000 + KEPT_MS)), Choice::CloseOwn);
    }

    #[test]
    fn a_dedicated_connection_never_expires() {
        let mut connection = Connection::new(true);
        connection.require_own(at(0));
        assert_eq!(connection.choose(at(2 * KEPT_MS)), Choice::OnlyOwn);
    }
}
