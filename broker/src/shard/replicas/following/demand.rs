//! Decides whether a shard needs a connection of its own to a leader (decision 35).

use millrace_io::Mono;

/// A shard that receives this much within [`WINDOW_MS`] is busy. This bounds the traffic of a shared
/// connection, and is reached before a distant leader's round trips limit a partition.
const BUSY_BYTES: usize = 1 << 20;
const WINDOW_MS: u64 = 1_000;
/// A shard that needs longer to apply a response would delay the others too much.
pub(super) const SLOW_MS: u64 = 100;
/// A connection is kept for this long after it was last needed.
const KEPT_MS: u64 = 10_000;

/// What a fetcher has recently needed from its leader.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Demand {
    window_end: Mono,
    window_bytes: usize,
    /// When the latest response with records arrived, until it has been applied.
    received_at: Option<Mono>,
    /// Until when the fetcher wants its own connection.
    own_until: Option<Mono>,
}

/// What a fetcher should do with its own connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum OwnConnection {
    Needed,
    /// It was needed until now.
    Expired,
    Unneeded,
}

impl Demand {
    /// Records a response with this many bytes of records.
    pub(super) fn on_response(&mut self, now: Mono, bytes: usize) {
        if now >= self.window_end {
            self.window_end = now.plus_ms(WINDOW_MS);
            self.window_bytes = 0;
        }

        self.window_bytes += bytes;
        if self.window_bytes >= BUSY_BYTES {
            self.require_own(now);
        }
        if bytes > 0 {
            self.received_at = Some(now);
        }
    }

    pub(super) fn require_own(&mut self, now: Mono) {
        self.own_until = Some(now.plus_ms(KEPT_MS));
    }

    /// Decides for the next request. The latest response must have been applied.
    pub(super) fn decide(&mut self, now: Mono) -> OwnConnection {
        if self.received_at.take().is_some_and(|received| received.plus_ms(SLOW_MS) < now) {
            self.require_own(now);
        }

        if self.own_until.take_if(|until| *until <= now).is_some() {
            OwnConnection::Expired
        } else if self.own_until.is_some() {
            OwnConnection::Needed
        } else {
            OwnConnection::Unneeded
        }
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
        let mut demand = Demand::default();
        for second in 0..5 {
            demand.on_response(at(second * 1_000), BUSY_BYTES / 2);
            assert_eq!(demand.decide(at(second * 1_000)), OwnConnection::Unneeded);
        }

        demand.on_response(at(4_500), BUSY_BYTES / 2);
        assert_eq!(demand.decide(at(4_500)), OwnConnection::Needed);
        assert_eq!(demand.decide(at(4_499 + KEPT_MS)), OwnConnection::Needed);
        assert_eq!(demand.decide(at(4_500 + KEPT_MS)), OwnConnection::Expired);
        assert_eq!(demand.decide(at(4_500 + KEPT_MS)), OwnConnection::Unneeded);
    }

    #[test]
    fn slow_appends_need_a_connection() {
        let mut demand = Demand::default();
        demand.on_response(at(0), 100);
        assert_eq!(demand.decide(at(SLOW_MS + 1)), OwnConnection::Needed);
    }
}
