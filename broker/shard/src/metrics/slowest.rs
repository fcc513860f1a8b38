//! Records the slowest requests with their clients and the duration of each stage.
//!
//! Each shard keeps the slowest requests of the current and the previous minute, and the admin port
//! serves them at `/slowest`. A request that is faster than all kept ones costs one comparison. A
//! deliberate wait, such as that of a fetch for records, is reported but does not count as slowness.

use std::net::SocketAddr;
use std::sync::{Mutex, MutexGuard, PoisonError};

use millrace_collections::SharedSort as _;
use millrace_io::Mono;
use millrace_net::ApiKey;

/// The number of requests kept per shard and minute.
pub(crate) const SLOWEST_MAX: usize = 16;
/// The length of a period.
const PERIOD_NS: u64 = 60_000_000_000;
/// Faster requests are never kept.
pub(crate) const SLOW_NS_MIN: u64 = 100_000;
/// The number of characters of a client id that are kept.
pub(crate) const CLIENT_ID_CHARS_MAX: usize = 64;

/// One request and the durations of its stages.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SlowRequest {
    /// The API of the request.
    pub api: ApiKey,
    /// The client id, truncated to [`CLIENT_ID_CHARS_MAX`] characters.
    pub client_id: String,
    /// The client's address.
    pub peer: SocketAddr,
    /// The time at which the response was ready.
    pub ended: Mono,
    /// The time spent waiting behind earlier requests of the connection.
    pub queue_ns: u64,
    /// The time from the start of processing until the response was ready, excluding `park_ns`.
    pub work_ns: u64,
    /// The time spent in a deliberate wait.
    pub park_ns: u64,
}

impl SlowRequest {
    /// Returns the duration by which requests are ranked.
    pub const fn total_ns(&self) -> u64 {
        self.queue_ns + self.work_ns
    }
}

/// One shard's slowest requests.
#[derive(Debug, Default)]
pub struct Slowest(Mutex<Periods>);

#[derive(Debug, Default)]
struct Periods {
    period: u64,
    /// The requests of the current period, slowest first.
    current: Vec<SlowRequest>,
    previous: Vec<SlowRequest>,
}

impl Slowest {
    /// Keeps a request if it is among the slowest. Returns the duration below which further
    /// requests need not be recorded until the next period.
    pub fn record(&self, request: SlowRequest) -> u64 {
        let mut periods = self.lock();
        periods.advance_to(Self::period_of(request.ended));

        let total = request.total_ns();
        let index = periods.current.partition_point(|other| other.total_ns() >= total);
        periods.current.insert(index, request);
        periods.current.truncate(SLOWEST_MAX);

        let last = periods.current.last().map_or(0, SlowRequest::total_ns);
        if periods.current.len() < SLOWEST_MAX { SLOW_NS_MIN } else { last.max(SLOW_NS_MIN) }
    }

    /// Returns the number of the period that contains a time.
    pub(crate) const fn period_of(now: Mono) -> u64 {
        now.0 / PERIOD_NS
    }

    /// Returns the requests of the current and the previous period, slowest first.
    pub fn all(&self, now: Mono) -> Vec<SlowRequest> {
        let mut periods = self.lock();
        periods.advance_to(Self::period_of(now));
        let mut requests: Vec<SlowRequest> =
            periods.current.iter().chain(&periods.previous).cloned().collect();
        requests.sort_shared_by_key(|request| std::cmp::Reverse(request.total_ns()));
        requests
    }

    fn lock(&self) -> MutexGuard<'_, Periods> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Periods {
    fn advance_to(&mut self, period: u64) {
        if period > self.period {
            let current = std::mem::take(&mut self.current);
            self.previous = if period == self.period + 1 { current } else { Vec::new() };
            self.period = period;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn request(ended_ms: u64, work_ns: u64) -> SlowRequest {
        SlowRequest {
            api: ApiKey::Produce,
            client_id: "c".to_owned(),
            peer: SocketAddr::from(([127, 0, 0, 1], 1)),
            ended: Mono(ended_ms * 1_000_000),
            queue_ns: 0,
            work_ns,
            park_ns: 7,
        }
    }

    #[test]
    fn the_slowest_of_two_minutes_are_kept_slowest_first() {
        let slowest = Slowest::default();
        let works = |slowest: &Slowest| -> Vec<u64> {
            slowest.all(Mono(0)).iter().map(|request| request.work_ns).collect()
        };

        // Once the list is full, the bound is the duration of its fastest request.
        for work in 0..20 {
            let bound = slowest.record(request(1, SLOW_NS_MIN + work));
            let is_full = work + 1 >= SLOWEST_MAX as u64;
            let expected = if is_full { work + 1 - SLOWEST_MAX as u64 } else { 0 };
            assert_eq!(bound, SLOW_NS_MIN + expected);
        }

        assert_eq!(works(&slowest).first(), Some(&(SLOW_NS_MIN + 19)));
        assert_eq!(works(&slowest).len(), SLOWEST_MAX);

        assert_eq!(slowest.record(request(60_001, 5)), SLOW_NS_MIN, "a new minute begins");
        assert_eq!(works(&slowest).len(), SLOWEST_MAX + 1);

        slowest.record(request(120_001, 6));
        assert_eq!(works(&slowest), [6, 5], "the first minute is forgotten");

        slowest.record(request(600_001, 8));
        assert_eq!(works(&slowest), [8]);
        assert_eq!(slowest.all(Mono(12 * PERIOD_NS)), [], "an idle shard forgets too");
    }
}
