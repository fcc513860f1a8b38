//! Gives each client's connection one *credit*: the request bytes that it may have without a response.
//!
//! ```text
//! credit = the connection's completion rate × TARGET_NS, within an equal share of the node's budget
//! ```
//!
//! The credit of a new connection doubles with each round of responses. Connections that share a slow
//! follower or disk then hold about [`TARGET_NS`] of its work together, and those of other partitions
//! are not affected. A connection waits only for its own requests, and may always have one.

use millrace_io::Mono;

use crate::context::Context;
use crate::metrics::backpressure::Resource;

/// The time in which a connection should complete what it has in flight.
const TARGET_NS: u64 = 2_000_000_000;
/// A node with fewer request bytes in flight does not limit connections by their rates.
pub(super) const UNLIMITED_BYTES_MAX: usize = 2 << 20;
/// The credit of a new or slow connection. It holds the five requests of a default Java producer.
const INITIAL_BYTES: usize = 128 << 10;
/// A connection whose outstanding requests are this small is always read, so that the broker
/// notices when a client with a long poll disconnects.
pub(super) const NEGLIGIBLE_BYTES: usize = 4 << 10;
/// A shorter pause is part of the growth of a credit, and is not reported as backpressure.
const REPORTED_PAUSE_NS: u64 = 500_000_000;

/// The requests that a node has in flight, and its budget for them.
#[derive(Clone, Copy, Debug)]
pub(super) struct NodeLoad {
    bytes: usize,
    connections: usize,
    budget_bytes: usize,
    /// The resource that sets the budget.
    pub(super) resource: Resource,
}

impl NodeLoad {
    /// Returns the load of a node that has `bytes` in flight.
    #[inline]
    pub(super) fn of(cx: &Context, bytes: usize) -> Self {
        let shared = &cx.setup.shared;
        let mut load = Self {
            bytes,
            connections: shared.limits.requests.connections(),
            budget_bytes: shared.memory.shard.in_flight.saturating_mul(cx.setup.shards.into()),
            resource: Resource::InFlightRequests,
        };

        // Completion rates show a saturated disk too late, because the page cache has just absorbed
        // writes at full speed. One second of requests keeps that disk busy.
        if let Some(rate) = cx.saturated_disk_rate() {
            load.budget_bytes = load.budget_bytes.min(usize::try_from(rate).unwrap_or(usize::MAX));
            load.resource = Resource::Disk;
        }
        load
    }

    pub(super) const fn exceeds_budget(self) -> bool {
        self.bytes > self.budget_bytes
    }
}

/// The completion rate of one connection, from which its credit follows.
#[derive(Debug, Default)]
pub(super) struct Credit {
    /// The size of the requests that have completed since `since`.
    completed_bytes: usize,
    since: Mono,
    /// The bytes per [`TARGET_NS`] that were completed before that.
    earlier_bytes: usize,
    /// Since when the credit has kept the connection from being read.
    exhausted_since: Option<Mono>,
}

impl Credit {
    #[inline]
    pub(super) const fn on_completed(&mut self, frame_bytes: usize) {
        self.completed_bytes += frame_bytes;
    }

    /// Returns whether a connection with `bytes_in_flight` may receive a further request.
    #[inline]
    pub(super) fn admits(&mut self, now: Mono, bytes_in_flight: usize, load: NodeLoad) -> bool {
        let mut credit = usize::MAX;
        if load.bytes > UNLIMITED_BYTES_MAX {
            self.end_period(now);
            credit = self.bytes_per_target().max(INITIAL_BYTES);
        }
        if load.exceeds_budget() {
            // The share is in bytes, or producers with 1 MB batches would starve those with 16 KiB.
            credit = credit.min(load.budget_bytes / load.connections.max(1));
        }

        let has_room = bytes_in_flight < credit;
        if !has_room {
            self.exhausted_since.get_or_insert(now);
        }
        has_room
    }

    /// Records that the connection is read again. Returns whether the credit paused it for long.
    pub(super) fn end_pause(&mut self, now: Mono) -> bool {
        self.exhausted_since.take().is_some_and(|since| now.since(since) > REPORTED_PAUSE_NS)
    }

    /// Returns the connection's recent completion rate.
    pub(super) fn bytes_per_second(&mut self, now: Mono) -> usize {
        const TARGET_SECONDS: usize = (TARGET_NS / 1_000_000_000) as usize;

        // A paused connection's period ends with its responses. Those that arrive together after a long
        // wait would otherwise count as the work of one short period, and the credit would not shrink.
        if self.exhausted_since.is_none() {
            self.end_period(now);
        }

        // A connection that has just started has not had a whole period yet.
        (self.bytes_per_target() / TARGET_SECONDS).max(self.completed_bytes)
    }

    /// Returns what the connection has recently completed in [`TARGET_NS`].
    pub(super) fn bytes_per_target(&self) -> usize {
        self.earlier_bytes.max(self.completed_bytes)
    }

    /// Starts a new period of measurement if the current one has lasted for [`TARGET_NS`].
    fn end_period(&mut self, now: Mono) {
        let elapsed_ns = now.since(self.since);
        if elapsed_ns >= TARGET_NS {
            let scaled =
                self.completed_bytes as u128 * u128::from(TARGET_NS) / u128::from(elapsed_ns);
            self.earlier_bytes = usize::try_from(scaled).expect("it is a part");
            self.completed_bytes = 0;
            self.since = now;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: usize = 1 << 20;
    const REQUEST_BYTES: usize = 100_000;

    fn load(bytes: usize, budget_bytes: usize, connections: usize) -> NodeLoad {
        NodeLoad { bytes, connections, budget_bytes, resource: Resource::InFlightRequests }
    }

    #[test]
    fn the_credit_holds_two_seconds_of_requests_as_the_rate_changes() {
        let load = load(50 * MIB, 128 * MIB, 100);
        let mut credit = Credit::default();
        let mut now = Mono(0);
        let mut in_flight = 0;

        for per_second in [10, 200, 5] {
            for _ in 0..100 * per_second {
                while credit.admits(now, in_flight * REQUEST_BYTES, load) {
                    in_flight += 1;
                }
                now = now.plus_ms(1_000 / per_second as u64);
                in_flight -= 1;
                credit.on_completed(REQUEST_BYTES);
            }
            assert_eq!(in_flight + 1, 2 * per_second);
        }

        let later = now.plus_ms(60_000);
        assert!(!credit.admits(later, INITIAL_BYTES, load), "an idle connection starts again");
    }

    #[test]
    fn requests_that_complete_together_count_for_their_whole_wait() {
        let load = load(50 * MIB, 128 * MIB, 4);
        let mut credit = Credit::default();
        assert!(!credit.admits(Mono(0), 8 * MIB, load));
        for second in 1..8 {
            assert_eq!(credit.bytes_per_second(Mono(0).plus_ms(second * 1_000)), 0);
        }

        let now = Mono(0).plus_ms(8_000);
        credit.on_completed(8 * MIB);
        assert!(credit.admits(now, 2 * MIB - 1, load));
        assert!(!credit.admits(now, 2 * MIB, load));
    }

    #[test]
    fn the_credit_is_the_lower_of_the_rate_and_the_share() {
        // The columns are the completed bytes, the node's load and the expected credit.
        let cases = [
            (0, load(3 * MIB, 16 * MIB, 4), INITIAL_BYTES),
            (8 * MIB, load(3 * MIB, 16 * MIB, 4), 8 * MIB),
            (8 * MIB, load(17 * MIB, 16 * MIB, 4), 4 * MIB),
            (MIB, load(17 * MIB, 16 * MIB, 4), MIB),
            (8 * MIB, load(2 * MIB, MIB, 128), 8 << 10),
        ];
        for (completed_bytes, load, expected) in cases {
            let mut credit = Credit::default();
            credit.on_completed(completed_bytes);
            assert!(credit.admits(Mono(0), expected - 1, load), "{load:?}");
            assert!(!credit.admits(Mono(0), expected, load), "{load:?}");
        }

        assert!(Credit::default().admits(Mono(0), 2 * MIB, load(2 * MIB, 16 * MIB, 4)));
    }
}
