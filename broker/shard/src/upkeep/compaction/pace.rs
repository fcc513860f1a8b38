//! Throttles compaction while clients are active.
//!
//! An unthrottled compaction reads more than 1 GB/s and doubles the p99 latency of concurrent
//! produce requests. Unless `log.cleaner.io.max.bytes.per.second` is set, a busy shard therefore
//! limits compaction to [`BUSY_RATE`], and an idle shard does not limit it. See
//! decision 11 for the measurements.
//!
//! A throttled compaction could fall behind the producers. The limit doubles whenever a compaction
//! starts with a larger backlog than the previous one, and halves otherwise.

use millrace_io::Mono;

/// The combined read and write rate of all shards while clients are active, in bytes per second.
const BUSY_RATE: u64 = 100_000_000;
/// The limit doubles at most this many times, to 1.6 GB/s.
const DOUBLINGS_MAX: u32 = 4;
/// The request rate at which a shard counts as busy. Idle consumers stay below it, because each one
/// fetches twice a second.
const BUSY_REQUESTS_PER_S: u64 = 250;
/// The minimum window over which the request rate is measured.
const WINDOW_NS: u64 = 100_000_000;

/// The adaptive compaction rate limit of one shard.
#[derive(Debug, Default)]
pub(super) struct Pace {
    /// The start of the measurement window. `requests` is the shard's request count at that time.
    since: Mono,
    requests: u64,
    is_busy: bool,
    doublings: u32,
    /// Whether the latest compaction was throttled.
    was_throttled: bool,
    /// The backlog when the latest compaction started.
    dirty_bytes: u64,
}

impl Pace {
    /// Adjusts the limit when a compaction starts. `dirty_bytes` is the shard's total backlog.
    pub(super) fn begin(&mut self, now: Mono, requests: u64, dirty_bytes: u64) {
        // The limit doubles if the backlog has grown under throttling, and otherwise halves.
        let is_behind = self.was_throttled && dirty_bytes > self.dirty_bytes;
        self.doublings = if is_behind {
            (self.doublings + 1).min(DOUBLINGS_MAX)
        } else {
            self.doublings.saturating_sub(1)
        };

        // The shard counts as busy until the first window has been measured.
        let doublings = self.doublings;
        *self = Self {
            since: now,
            requests,
            is_busy: true,
            doublings,
            was_throttled: false,
            dirty_bytes,
        };
    }

    /// Returns the current limit of the node in bytes per second, or `None` if this shard is not
    /// throttled. `configured` is the operator's limit.
    pub(super) fn allowed(
        &mut self,
        now: Mono,
        requests: u64,
        configured: Option<u64>,
    ) -> Option<u64> {
        if let Some(rate) = configured {
            return Some(rate.max(1));
        }

        // Without a configured limit, compaction is throttled only while the request rate is high.
        let elapsed = now.since(self.since);
        if elapsed >= WINDOW_NS {
            let scaled_requests =
                u128::from(requests.saturating_sub(self.requests)) * 1_000_000_000;
            self.is_busy = scaled_requests >= u128::from(BUSY_REQUESTS_PER_S) * u128::from(elapsed);
            self.since = now;
            self.requests = requests;
        }

        self.was_throttled |= self.is_busy;
        self.is_busy.then_some(BUSY_RATE << self.doublings)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MS: u64 = 1_000_000;

    #[test]
    fn compaction_is_throttled_only_while_clients_are_active() {
        let mut pace = Pace::default();
        pace.begin(Mono(0), 1000, 1);

        assert_eq!(pace.allowed(Mono(MS), 1000, None), Some(BUSY_RATE), "nothing is known yet");
        assert_eq!(pace.allowed(Mono(100 * MS), 1024, None), None, "240 a second");
        assert_eq!(pace.allowed(Mono(150 * MS), 2024, None), None, "within a window");
        assert_eq!(pace.allowed(Mono(200 * MS), 2024, None), Some(BUSY_RATE));
        assert_eq!(pace.allowed(Mono(300 * MS), 2024, None), None);
    }

    #[test]
    fn configured_rate_applies_regardless_of_clients() {
        let mut pace = Pace::default();
        pace.begin(Mono(0), 0, 1);

        for (ms, requests) in [(1, 0), (200, 100_000), (400, 100_000)] {
            assert_eq!(pace.allowed(Mono(ms * MS), requests, Some(7_000)), Some(7_000));
        }
        assert_eq!(pace.allowed(Mono(500 * MS), 0, Some(0)), Some(1), "it never stands still");
    }

    #[test]
    fn limit_doubles_while_the_backlog_grows_and_halves_otherwise() {
        let mut pace = Pace::default();
        let mut allowed = Vec::new();

        for dirty in [100, 200, 300, 400, 500, 600, 700, 100, 100, 200] {
            pace.begin(Mono(0), 0, dirty);
            allowed.push(pace.allowed(Mono(1), 0, None).unwrap() / BUSY_RATE);
        }

        assert_eq!(allowed, [1, 2, 4, 8, 16, 16, 16, 8, 4, 8]);
    }
}
