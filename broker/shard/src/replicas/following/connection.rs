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
//! A node that is short of CPU time shares for as long as that limits no shard. A fetcher keeps using
//! the shared connection while its own is opening. This module is pure, and `fetcher.rs` carries out its
//! decisions.

use millrace_io::Mono;

/// A shard that receives this much within [`WINDOW_MS`] is busy. On its own connection, it does not
/// wait for the rounds of other shards, but each round costs as much as one for all of them.
const BUSY_BYTES: usize = 1 << 20;
/// The most that one thread should receive and decrypt for all shards within [`WINDOW_MS`].
const SHARED_BYTES_MAX: usize = 256 << 20;
const WINDOW_MS: u64 = 1_000;
/// A shard that needs longer to apply a response would delay the others too much.
pub(super) const SLOW_MS: u64 = 100;
/// A connection is kept for this long after it was last needed, and so is a preference for sharing.
pub(super) const KEPT_MS: u64 = 10_000;

/// The state of a fetcher's own connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Own {
    Closed,
    Open,
    Dedicated,
}

/// What the decisions depend on besides the fetcher's traffic.
#[derive(Clone, Copy, Debug)]
pub(super) struct NodeState {
    pub now: Mono,
    pub shards: usize,
    pub has_several_disks: bool,
    /// Whether the node has been short of CPU time within [`KEPT_MS`].
    pub is_saturated: bool,
    /// `replica.fetch.max.bytes`.
    pub partition_bytes_max: usize,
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
    /// The fetcher waits until its own connection is ready.
    OnlyOwn,
}

/// The state of one fetcher's connections.
#[derive(Clone, Copy, Debug)]
pub(super) struct Connection {
    own: Own,
    sharing: Sharing,
    /// Until when sharing would limit this shard or others.
    needed_until: Mono,
    /// Until when an own connection would only lower the latency.
    preferred_until: Mono,
    window_end: Mono,
    window_bytes: usize,
    /// When the latest response with records arrived, until it has been applied.
    received_at: Option<Mono>,
}

impl Connection {
    pub(super) const fn new(is_dedicated: bool) -> Self {
        Self {
            own: if is_dedicated { Own::Dedicated } else { Own::Closed },
            sharing: Sharing::Absent,
            needed_until: Mono(0),
            preferred_until: Mono(0),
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
    pub(super) fn choose(&mut self, node: NodeState) -> Choice {
        let now = node.now;
        if self.received_at.take().is_some_and(|received| received.plus_ms(SLOW_MS) < now) {
            // On a saturated node, the shard has more likely waited for a CPU than for its disk.
            if node.has_several_disks {
                self.require_own(now);
            } else {
                self.preferred_until = now.plus_ms(KEPT_MS);
            }
        }

        let wants_own = now < self.needed_until || now < self.preferred_until && !node.is_saturated;
        match (self.own, self.sharing) {
            (Own::Dedicated, _) | (_, Sharing::Abandoned) => Choice::OnlyOwn,
            _ if wants_own => {
                self.own = Own::Open;
                Choice::PreferOwn
            }
            (Own::Open, _) => {
                self.own = Own::Closed;
                Choice::CloseOwn
            }
            (Own::Closed, _) => Choice::Shared,
        }
    }

    /// Records that the fetcher cannot do without its own connection, which the caller may open.
    pub(super) fn require_own(&mut self, now: Mono) {
        if !self.is_dedicated() {
            self.own = Own::Open;
            self.needed_until = now.plus_ms(KEPT_MS);
        }
    }

    /// Records a response, on any connection, with this many bytes of records.
    pub(super) fn on_records(&mut self, node: NodeState, bytes: usize) {
        let now = node.now;
        if now >= self.window_end {
            self.window_end = now.plus_ms(WINDOW_MS);
            self.window_bytes = 0;
        }
        self.window_bytes += bytes;
        self.received_at = Some(now);

        // Only an own connection enlarges its fetches for a distant leader.
        let may_be_limited = bytes > node.partition_bytes_max / 2;
        if may_be_limited || self.window_bytes >= SHARED_BYTES_MAX / node.shards {
            self.require_own(now);
        } else if self.window_bytes >= BUSY_BYTES {
            self.preferred_until = now.plus_ms(KEPT_MS);
        }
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

    fn idle(ms: u64) -> NodeState {
        NodeState {
            now: at(ms),
            shards: 16,
            has_several_disks: false,
            is_saturated: false,
            partition_bytes_max: 1 << 20,
        }
    }

    fn saturated(ms: u64) -> NodeState {
        NodeState { is_saturated: true, ..idle(ms) }
    }

    #[test]
    fn a_high_rate_needs_a_connection_until_it_has_ended() {
        let mut connection = Connection::new(false);
        for second in 0..5 {
            connection.on_records(idle(second * 1_000), BUSY_BYTES / 2);
            assert_eq!(connection.choose(idle(second * 1_000)), Choice::Shared);
        }

        connection.on_records(idle(4_500), BUSY_BYTES / 2);
        assert_eq!(connection.choose(idle(4_500)), Choice::PreferOwn);
        assert_eq!(connection.choose(idle(4_499 + KEPT_MS)), Choice::PreferOwn);
        assert_eq!(connection.choose(idle(4_500 + KEPT_MS)), Choice::CloseOwn);
        assert_eq!(connection.choose(idle(4_500 + KEPT_MS)), Choice::Shared);
    }

    #[test]
    fn a_saturated_node_shares_unless_that_limits_a_shard() {
        // The columns are the number and the size of the responses, and the expected choice.
        let cases = [
            (100, 100 << 10, Choice::Shared),
            (200, 100 << 10, Choice::PreferOwn),
            (1, 600 << 10, Choice::PreferOwn),
        ];
        for (responses, bytes, expected) in cases {
            let mut connection = Connection::new(false);
            (0..responses).for_each(|_| connection.on_records(saturated(0), bytes));
            assert_eq!(connection.choose(saturated(0)), expected, "{responses} of {bytes}");
            assert_eq!(connection.choose(idle(0)), Choice::PreferOwn);
        }
    }

    #[test]
    fn slow_appends_need_a_connection_unless_only_the_cpus_explain_them() {
        let late = SLOW_MS + 1;
        let with_disks = NodeState { has_several_disks: true, ..saturated(late) };
        let choices = [idle(late), saturated(late), with_disks].map(|node| {
            let mut connection = Connection::new(false);
            connection.on_records(idle(0), 100);
            connection.choose(node)
        });
        assert_eq!(choices, [Choice::PreferOwn, Choice::Shared, Choice::PreferOwn]);
    }

    #[test]
    fn a_fetcher_shares_nothing_until_its_abandoned_request_has_had_a_response() {
        let mut connection = Connection::new(false);
        connection.on_shared_request(Some(at(1_000)));
        connection.require_own(at(1_000));
        connection.abandon_shared_request();
        assert_eq!(connection.choose(idle(60_000)), Choice::OnlyOwn);
        assert!(!connection.is_sharing() && !connection.leave_shared());

        assert!(!connection.on_shared_response(at(60_000)));
        assert_eq!(connection.choose(idle(60_000)), Choice::PreferOwn);
        assert_eq!(connection.choose(idle(60_000 + KEPT_MS)), Choice::CloseOwn);
    }

    #[test]
    fn a_dedicated_connection_never_expires() {
        let mut connection = Connection::new(true);
        connection.require_own(at(0));
        assert_eq!(connection.choose(saturated(2 * KEPT_MS)), Choice::OnlyOwn);
    }
}
