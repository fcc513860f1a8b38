//! Decides how long a group waits for the producers that the previous group acknowledged.
//!
//! ```text
//! without waiting  sync A │ sync B │ sync A │ …       each producer waits for two syncs
//! with waiting     sync A and B │ both send again │ sync A and B │ …
//! ```
//!
//! Producers that send again after each acknowledgement get the same latency with half the syncs.
//! For all others the wait only adds latency. Each wait is therefore evaluated, and after an
//! unproductive one the number of groups that skip waiting grows exponentially.

use millrace_io::Mono;

/// After a group smaller than this, the next one does not wait, so an idle broker responds at once.
const GROUP_BYTES_MIN: u64 = 8 << 10;
/// The maximum number of groups that skip waiting after unproductive waits.
const BACKOFF_GROUPS_MAX: u32 = 1023;
/// Once most of the expected data has arrived, a pause of the sync time divided by this ends the
/// wait.
const PAUSE_PARTS: u64 = 8;
/// A sample of the sync time may exceed twice the average by this much, so that the average can
/// grow from zero.
const SAMPLE_MARGIN_NS: u64 = 100_000;

/// The state of the linger heuristic. All byte counts refer to batch data.
#[derive(Debug, Default)]
pub(crate) struct Linger {
    /// The moving average of the time from a group's write to the end of its sync, in nanoseconds.
    sync_ns: u64,
    /// The bytes collected for the next group. `arrived_at` is when the last of them arrived.
    bytes: u64,
    arrived_at: Mono,
    /// The next group is written when it reaches this size, or at `until`.
    expected_bytes: u64,
    until: Mono,
    /// The group's size when it started waiting.
    waits_from: Option<u64>,
    sent: Sent,
    /// The length of the last backoff in groups. `backoff_left` is the part that remains.
    backoff: u32,
    backoff_left: u32,
}

/// The group that is in flight.
#[derive(Clone, Copy, Debug, Default)]
struct Sent {
    at: Mono,
    bytes: u64,
    /// Whether the group grew while it waited, or `None` if it did not wait.
    has_grown: Option<bool>,
}

impl Linger {
    pub(crate) const fn on_gathered(&mut self, now: Mono, bytes: u64) {
        self.bytes += bytes;
        self.arrived_at = now;
    }

    /// Returns whether the collected group should wait, although it could be written now. It also
    /// records the start of the wait.
    pub(crate) fn waits(&mut self, now: Mono) -> bool {
        let waits = now < self.end();
        if waits {
            self.waits_from.get_or_insert(self.bytes);
        }
        waits
    }

    /// Returns when the waiting group is written, unless more data arrives.
    pub(crate) fn deadline(&self) -> Option<Mono> {
        self.waits_from.map(|_| self.end())
    }

    /// Whether the last group that was sent has waited.
    pub(crate) const fn has_waited(&self) -> bool {
        self.sent.has_grown.is_some()
    }

    /// Returns when the wait ends, which is in the past once the expected data has arrived.
    fn end(&self) -> Mono {
        if self.bytes >= self.expected_bytes {
            Mono(0)
        } else if self.bytes >= self.expected_bytes / 4 * 3 {
            self.until.min(Mono(self.arrived_at.0 + self.sync_ns / PAUSE_PARTS))
        } else {
            self.until
        }
    }

    /// Records that the group is being written. Its wait counts as growth only if the last data
    /// arrived within half a sync time.
    pub(crate) fn on_sent(&mut self, now: Mono) {
        let bytes = std::mem::take(&mut self.bytes);
        let is_recent = now.since(self.arrived_at) <= self.sync_ns / 2;
        let has_grown = self.waits_from.take().map(|before| bytes > before && is_recent);
        self.sent = Sent { at: now, bytes, has_grown };
    }

    /// Evaluates the synced group's wait, and decides whether and how long the next group waits.
    pub(crate) fn on_synced(&mut self, now: Mono) {
        // The sample is capped, because one disk stall says little about the next sync.
        let duration_ns = now.since(self.sent.at).min(self.sync_ns * 2 + SAMPLE_MARGIN_NS);
        self.sync_ns = (self.sync_ns * 7 + duration_ns) / 8;

        // Much data during the sync means that producers do not wait for responses, or that there
        // are too many for a wait to collect.
        let was_productive =
            self.sent.has_grown.map(|has_grown| has_grown && self.bytes <= self.sent.bytes / 3);
        // After each useless wait, exponentially more groups are sent without waiting.
        match was_productive {
            Some(true) => self.backoff /= 2,
            Some(false) => {
                self.backoff_left = self.backoff;
                self.backoff = (self.backoff * 2 + 1).min(BACKOFF_GROUPS_MAX);
            }
            None => self.backoff_left = self.backoff_left.saturating_sub(1),
        }

        let lingers = self.backoff_left == 0 && self.sent.bytes >= GROUP_BYTES_MIN;
        // The acknowledged producers are expected to send as much again.
        self.expected_bytes = if lingers { self.sent.bytes + self.bytes } else { 0 };
        self.until = Mono(now.0 + self.sync_ns);
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::{Linger, Mono};

    const SYNC_US: u64 = 1_000;
    const RUN_US: u64 = 4_000_000;

    /// The number of syncs and requests, and the mean response time in microseconds.
    #[derive(Debug)]
    struct Served {
        syncs: u64,
        requests: u64,
        mean_us: u64,
    }

    /// Simulates `(time, bytes)` requests against a disk. `follow_up` returns the request that
    /// follows the response to a group's n-th request.
    fn simulate(
        requests: impl Iterator<Item = (u64, u64)>,
        mut follow_up: impl FnMut(u64) -> Option<(u64, u64)>,
    ) -> Served {
        let mut due: BTreeMap<u64, Vec<u64>> = BTreeMap::new();
        for (at, bytes) in requests {
            due.entry(at).or_default().push(bytes);
        }

        let mut linger = Linger::default();
        let mut gathered = Vec::new();
        let mut sent = Vec::new();
        let mut ends_at = None;
        let mut syncs = 0;
        let mut requests = 0;
        let mut waited_us = 0;

        for us in 0..RUN_US {
            let now = Mono(us * 1_000);
            for bytes in due.remove(&us).unwrap_or_default() {
                linger.on_gathered(now, bytes);
                gathered.push(us);
            }

            if ends_at.take_if(|at| *at == us).is_some() {
                linger.on_synced(now);
                for (nth, arrived_us) in (0..).zip(sent.drain(..)) {
                    requests += 1;
                    waited_us += us - arrived_us;
                    if let Some((after_us, bytes)) = follow_up(nth) {
                        due.entry(us + after_us).or_default().push(bytes);
                    }
                }
            }

            if ends_at.is_none() && !gathered.is_empty() && !linger.waits(now) {
                linger.on_sent(now);
                sent.append(&mut gathered);
                ends_at = Some(us + SYNC_US);
                syncs += 1;
            }
        }
        Served { syncs, requests, mean_us: waited_us / requests }
    }

    #[test]
    fn producers_that_return_share_one_sync_and_wait_for_one() {
        // Each of 80 producers sends again soon after its response, so a sync serves nearly all.
        let served = simulate((0..80).map(|n| (n * 20, 1_000)), |nth| Some((50 + nth * 5, 1_000)));
        assert!(served.requests > served.syncs * 78, "{served:?}");
        assert!(served.mean_us < SYNC_US * 13 / 10, "{served:?}");
    }

    #[test]
    fn a_steady_stream_waits_for_a_sync_and_a_half() {
        // Without lingering, a request waits for half of the running sync and then for its own.
        let served = simulate((0..RUN_US / 25).map(|n| (n * 25, 1_000)), |_| None);
        assert!(served.mean_us < SYNC_US * 152 / 100, "{served:?}");
    }

    #[test]
    fn the_end_of_a_burst_does_not_linger() {
        let times = (0..800).flat_map(|burst| (0..10).map(move |n| burst * 5_000 + n * 10));
        let served = simulate(times.map(|at| (at, 20_000)), |_| None);
        // One request of a burst waits for one sync, and the other nine for almost two.
        assert!(served.mean_us < SYNC_US * 189 / 100, "{served:?}");
    }

    #[test]
    fn a_single_producer_does_not_linger() {
        let mut sizes = [90_000, 80_000, 30_000, 20_000].into_iter().cycle();
        let served =
            simulate(std::iter::once((0, 1_000)), |_| sizes.next().map(|bytes| (50, bytes)));
        assert!(served.mean_us < SYNC_US * 101 / 100, "{served:?}");
    }
}
