//! Keeps a connection's receive buffer small while the node holds the connection back.
//!
//! A client's timeout runs from the moment it has written a request, also while that waits in the
//! kernel. TCP cannot take back a window, so a new connection starts with a limit, and loses it once
//! it turns out to be fast, or to wait for the network instead of the node.

use millrace_io::Mono;

/// The client's own send buffer grows with the window, to about ten times this size.
pub(super) const LIMIT_BYTES: usize = 192 << 10;
/// A connection with this credit drains the largest buffer that the kernel chooses long before a timeout.
const UNLIMITED_CREDIT_BYTES: usize = 4 << 20;
/// The least time over which the pauses of a connection are measured.
const PERIOD_NS: u64 = 500_000_000;
/// On a loaded node, a connection loses its limit once it has not been held back for this long.
const RELEASE_NS: u64 = 2_000_000_000;

#[derive(Debug, Default)]
pub(super) struct ReceiveWindow {
    is_unlimited: bool,
    /// The size of the small deliveries since they last filled the limit.
    delivered_bytes: usize,
    /// The start of the measurement, which is the connection's first burst at the earliest.
    since: Option<Mono>,
    /// For how long before that the connection was not held back.
    free_ns: u64,
    paused_ns: u64,
    paused_since: Option<Mono>,
}

impl ReceiveWindow {
    /// Returns the most that the kernel should hold, unless it may choose that.
    #[inline]
    pub(super) const fn limit(&self) -> Option<usize> {
        if self.is_unlimited { None } else { Some(LIMIT_BYTES) }
    }

    /// Adds up small deliveries, which a limit can slow down too. Returns true each time they reach it.
    #[inline]
    pub(super) fn is_filled_by(&mut self, bytes: usize) -> bool {
        self.delivered_bytes += bytes;
        let is_filled = !self.is_unlimited && self.delivered_bytes >= LIMIT_BYTES;
        if is_filled {
            self.delivered_bytes = 0;
        }
        is_filled
    }

    pub(super) fn set_paused(&mut self, now: Mono, is_paused: bool) {
        self.paused_ns += self.paused_since.take().map_or(0, |since| now.since(since));
        self.paused_since = is_paused.then_some(now);
    }

    /// Adapts the limit of a busy connection to its credit and its pauses.
    pub(super) fn review(&mut self, now: Mono, credit_bytes: usize, is_node_loaded: bool) {
        let is_fast = credit_bytes >= UNLIMITED_CREDIT_BYTES;
        self.is_unlimited |= is_fast;
        let elapsed_ns = now.since(*self.since.get_or_insert(now));
        if elapsed_ns < PERIOD_NS {
            return;
        }

        self.set_paused(now, self.paused_since.is_some());
        let is_held_back = std::mem::take(&mut self.paused_ns) > elapsed_ns / 2;
        self.since = Some(now);
        self.free_ns = if is_held_back { 0 } else { self.free_ns + elapsed_ns };

        if is_held_back {
            self.is_unlimited = is_fast;
        } else if credit_bytes > LIMIT_BYTES && (!is_node_loaded || self.free_ns >= RELEASE_NS) {
            self.is_unlimited = true;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: usize = 1 << 20;

    /// Returns the limit after each second, from the paused milliseconds and the credit in it.
    fn limits<const N: usize>(
        is_node_loaded: bool,
        seconds: [(u64, usize); N],
    ) -> [Option<usize>; N] {
        let mut window = ReceiveWindow::default();
        let mut now = Mono(0);
        window.review(now, 0, is_node_loaded);

        seconds.map(|(paused_ms, credit_bytes)| {
            window.set_paused(now, true);
            window.set_paused(now.plus_ms(paused_ms), false);
            now = now.plus_ms(1_000);
            window.review(now, credit_bytes, is_node_loaded);
            window.limit()
        })
    }

    #[test]
    fn a_connection_that_waits_for_the_node_has_a_limit_unless_it_is_fast() {
        let limits = limits(true, [(990, 0), (990, 2 * MIB), (990, 8 * MIB), (990, 100)]);
        assert_eq!(limits, [Some(LIMIT_BYTES), Some(LIMIT_BYTES), None, Some(LIMIT_BYTES)]);
    }

    #[test]
    fn a_connection_that_waits_for_the_network_has_no_limit() {
        let limited = Some(LIMIT_BYTES);
        assert_eq!(limits(false, [(0, 100), (100, MIB), (0, 100)]), [limited, None, None]);
        assert_eq!(
            limits(true, [(0, MIB), (900, 0), (0, MIB), (0, MIB)]),
            [limited, limited, limited, None]
        );
    }
}
