//! A limit on bytes per second that all shards share.
//!
//! The limiter keeps a *debt*: the bytes that were transferred ahead of the rate. The rate is an
//! argument of each call, because settings and load change it. Time since the previous call repays
//! the debt at that rate.

use std::sync::{Mutex, MutexGuard, PoisonError};

use crate::Mono;

const NS_PER_SECOND: i128 = 1_000_000_000;

/// Spaces transfers out in time. By default, idle time is not saved up.
#[derive(Debug, Default)]
pub struct RateLimiter {
    burst_ns: u64,
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    /// The debt at the time `at`, in billionths of a byte. It is negative if time is saved up.
    debt: i128,
    at: Mono,
    /// The rate of the latest call.
    rate: u64,
}

impl State {
    fn add(&mut self, bytes: u64) {
        self.debt = self.debt.saturating_add(i128::from(bytes) * NS_PER_SECOND);
    }

    fn delay_ns(&self) -> u64 {
        let ns = self.debt.max(0).checked_div(self.rate.into());
        ns.and_then(|ns| u64::try_from(ns).ok()).unwrap_or(u64::MAX)
    }
}

impl RateLimiter {
    /// Creates a limiter that lets transfers catch up on `burst_ms` of unused time.
    pub fn with_burst(burst_ms: u32) -> Self {
        Self { burst_ns: u64::from(burst_ms) * 1_000_000, ..Self::default() }
    }

    /// Adds bytes that have been transferred to the debt.
    pub fn charge(&self, now: Mono, rate: u64, bytes: u64) {
        let mut state = self.lock();
        self.repay(&mut state, now, rate);
        state.add(bytes);
    }

    /// Returns how long it takes to repay the debt, in ns. At a rate of 0, that is `u64::MAX`.
    pub fn delay_ns(&self, now: Mono, rate: u64) -> u64 {
        let mut state = self.lock();
        self.repay(&mut state, now, rate);
        state.delay_ns()
    }

    /// Reserves the next free period for a transfer, and returns its start. A change of the rate
    /// cancels the earlier reservations, so that it applies at once.
    pub fn reserve(&self, now: Mono, rate: u64, bytes: u64) -> Mono {
        let mut state = self.lock();
        if state.rate != rate {
            state.debt = 0;
        }
        self.repay(&mut state, now, rate);

        let start = Mono(state.at.0.saturating_add(state.delay_ns()));
        state.add(bytes);
        start
    }

    fn repay(&self, state: &mut State, now: Mono, rate: u64) {
        let repaid = i128::from(rate).saturating_mul(now.since(state.at).into());
        let saved_max = i128::from(rate) * i128::from(self.burst_ns);
        state.debt = state.debt.saturating_sub(repaid).max(-saved_max);

        // The turn of another shard may have begun later than the caller's.
        state.at = state.at.max(now);
        state.rate = rate;
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MS: u64 = 1_000_000;

    #[test]
    fn debt_is_repaid_at_the_current_rate() {
        let limiter = RateLimiter::default();
        limiter.charge(Mono(5_000 * MS), 1_000, 500);
        assert_eq!(limiter.delay_ns(Mono(5_000 * MS), 1_000), 500 * MS, "idle time is not saved");
        assert_eq!(limiter.delay_ns(Mono(5_100 * MS), 1_000), 400 * MS);
        assert_eq!(limiter.delay_ns(Mono(5_000 * MS), 1_000), 400 * MS, "time never runs back");

        assert_eq!(limiter.delay_ns(Mono(5_100 * MS), 4_000), 100 * MS);
        assert_eq!(limiter.delay_ns(Mono(9_000 * MS), 0), u64::MAX);
        assert_eq!(limiter.delay_ns(Mono(u64::MAX), u64::MAX), 0);
    }

    #[test]
    fn reservations_follow_each_other_until_the_rate_changes() {
        let limiter = RateLimiter::default();
        let starts = [1_000, 1_000, 1_000, 10, 10].map(|rate| limiter.reserve(Mono(0), rate, 100));
        assert_eq!(starts, [0, 100, 200, 0, 10_000].map(|ms| Mono(ms * MS)));
    }

    #[test]
    fn unused_time_is_saved_up_to_the_burst() {
        let limiter = RateLimiter::with_burst(100);
        limiter.charge(Mono(5_000 * MS), 1_000, 250);
        assert_eq!(limiter.delay_ns(Mono(5_000 * MS), 1_000), 150 * MS);
    }
}
