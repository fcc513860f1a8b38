//! Searches for the highest sustainable rate: it doubles the rate until one fails, bisects, and
//! confirms the result with a longer run.
//!
//! The search is independent of brokers. It receives whether a rate was sustained and returns the
//! next one to test. [`Bound::limit_of`] defines a sustained rate: the latency meets its limit and
//! no backlog grows, on either the producer side or the consumer side.

use serde::{Deserialize, Serialize};

use super::result::{RunResult, Second, State};
use super::verdict::BUSY_MAX;
use crate::units::time;

/// The next step of a search.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum Next {
    /// Run briefly at this rate, in records per second.
    Probe(f64),
    /// Run at this rate for the confirmation time.
    Confirm(f64),
    /// The search has ended with this rate, or with `None` if even [`RATE_MIN`] fails.
    Done(Option<f64>),
}

/// The state of a search.
#[derive(Clone, Debug)]
pub(crate) struct Search {
    start: f64,
    /// The relative gap between a sustained and a failed rate at which the bisection ends.
    precision: f64,
    /// The highest rate that passed a probe, which is lowered after a failed confirmation.
    sustained: Option<f64>,
    /// The lowest rate that failed a probe.
    failed: Option<f64>,
    /// The number of failed confirmations.
    retreats: i32,
    is_over: bool,
    /// Whether the generator has reached its limit, which ends the probing.
    is_capped: bool,
}

/// The lowest rate that is tested, in records per second.
pub(crate) const RATE_MIN: f64 = 1.0;

impl Search {
    /// Starts a search at `start` records per second.
    pub(crate) const fn new(start: f64, precision: f64) -> Self {
        Self {
            start,
            precision,
            sustained: None,
            failed: None,
            retreats: 0,
            is_over: false,
            is_capped: false,
        }
    }

    /// Returns the next step. It stays the same until [`Self::record`] is called.
    pub(crate) fn next(&self) -> Next {
        // The rate doubles or halves until the limit is bracketed, and is then bisected
        // geometrically. After a failed confirmation or at the generator's limit, probing is over.
        match (self.sustained, self.failed) {
            (sustained, _) if self.is_over => Next::Done(sustained),
            (Some(sustained), _) if self.retreats > 0 || self.is_capped => Next::Confirm(sustained),
            (None, None) => Next::Probe(self.start.max(RATE_MIN)),
            (Some(sustained), None) => Next::Probe(sustained * 2.0),
            (None, Some(failed)) if failed / 2.0 < RATE_MIN => Next::Done(None),
            (None, Some(failed)) => Next::Probe(failed / 2.0),
            (Some(sustained), Some(failed)) if failed > sustained * (1.0 + self.precision) => {
                Next::Probe((sustained * failed).sqrt())
            }
            (Some(sustained), Some(_)) => Next::Confirm(sustained),
        }
    }

    /// Records that the generator could not offer the rate from [`Self::next`]. More probes would
    /// measure the generator, so only the confirmation of a lower rate remains.
    pub(crate) fn cap(&mut self) {
        if let Next::Confirm(rate) = self.next() {
            // A generator that fails at half the rate too is disturbed at any rate.
            let lower = rate / 2.0;
            self.sustained =
                if self.retreats == 0 && lower >= RATE_MIN { Some(lower) } else { None };
            self.retreats += 1;
        }
        self.is_capped = true;
        self.is_over = self.sustained.is_none();
    }

    /// Records whether the rate from [`Self::next`] was sustained.
    pub(crate) fn record(&mut self, is_sustained: bool) {
        match self.next() {
            Next::Probe(rate) if is_sustained => self.sustained = Some(rate),
            Next::Probe(rate) => self.failed = Some(rate),
            Next::Confirm(_) if is_sustained => self.is_over = true,
            Next::Confirm(rate) => {
                // The probes were too optimistic, so only confirmations follow, in growing steps.
                self.retreats += 1;
                let lower = rate / (1.0 + self.precision).powi(self.retreats);
                self.sustained = if lower >= RATE_MIN { Some(lower) } else { None };
                self.is_over = self.sustained.is_none();
            }
            Next::Done(_) => {}
        }
    }
}

/// The limits that a sustainable rate must meet.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub struct Bound {
    /// The maximum p99 publish latency.
    pub p99_us: f64,
}

/// The reason why a rate was not sustained.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Limit {
    /// Records were lost, duplicated, reordered or corrupted.
    Integrity(String),
    /// The target rejected records.
    Refused(String),
    /// Consumer lag grew.
    Backlog(String),
    /// The latency exceeded its limit.
    Latency(String),
    /// The latency exceeded its limit, and the generator contributed to it.
    Generator(String),
}

impl Limit {
    /// Returns a short description.
    pub fn description(&self) -> &str {
        match self {
            Self::Integrity(description)
            | Self::Refused(description)
            | Self::Backlog(description)
            | Self::Latency(description)
            | Self::Generator(description) => description,
        }
    }
}

/// The share of the produced records by which consumers may lag over the measured time.
const LAG_SHARE_MAX: f64 = 0.02;
/// The number of consecutive slow seconds after which a run is abandoned.
const HOPELESS_SECONDS: usize = 3;

impl Bound {
    /// Returns why a run's rate was not sustained, or `None` if it was.
    pub(crate) fn limit_of(self, result: &RunResult) -> Option<Limit> {
        if !result.integrity.is_intact() {
            return Some(Limit::Integrity("records were lost or corrupted".to_owned()));
        }

        let mut p99 = result.publish.p99;
        if result.is_interrupted {
            // The run may have ended during its warm-up, which the totals exclude.
            let latencies = result.seconds.iter().filter_map(|second| second.publish);
            p99 = latencies.map(|latency| latency.p99).fold(p99, f64::max);
        }
        if p99 > self.p99_us {
            let explanation = format!("p99 {}", time(p99));
            return Some(if result.state_of("generator") == Some(State::Failed) {
                Limit::Generator(format!("{explanation}; the load generator contributed to it"))
            } else {
                Limit::Latency(explanation)
            });
        }

        if let Some((reason, _)) = result.errors.iter().next() {
            return Some(Limit::Refused(format!("rejected: {reason}")));
        }
        if result.totals.acknowledged == 0 {
            return Some(Limit::Refused("nothing was acknowledged".to_owned()));
        }

        let share = lag_share(result);
        if share > LAG_SHARE_MAX {
            return Some(Limit::Backlog(format!("consumers lagged by {:.0} %", share * 100.0)));
        }
        None
    }

    /// Returns whether the generator alone explains a failure: one of its threads never slept, or
    /// its own delay used most of the permitted latency.
    pub(crate) fn is_generator_limit(self, limit: &Limit, result: &RunResult) -> bool {
        let is_saturated = result.generator_busy + result.generator_waited > BUSY_MAX;
        match limit {
            Limit::Generator(_) => is_saturated || result.lateness.p99 > self.p99_us / 2.0,
            Limit::Backlog(_) => is_saturated,
            Limit::Integrity(_) | Limit::Refused(_) | Limit::Latency(_) => false,
        }
    }

    /// Returns whether the last seconds are so slow that the run cannot meet the limit.
    pub(crate) fn is_hopeless(self, last: &[Second]) -> bool {
        let is_far_off = |second: &Second| {
            let p50 = second.publish.map_or(f64::INFINITY, |latency| latency.p50);
            p50 > 2.0 * self.p99_us && (second.counts.created + second.counts.acknowledged > 0)
        };
        last.len() >= HOPELESS_SECONDS && last.iter().rev().take(HOPELESS_SECONDS).all(is_far_off)
    }
}

/// Returns the share of the records in the measured time that the consumers did not read in it.
fn lag_share(result: &RunResult) -> f64 {
    let plan = &result.plan;
    if plan.consumers == 0 {
        return 0.0;
    }

    let end = plan.warmup_s + result.steady_s;
    let is_steady = |second: &&Second| {
        second.second as f64 >= plan.warmup_s && (second.second + 1) as f64 <= end
    };
    let steady = || result.seconds.iter().filter(is_steady);
    let acknowledged: u64 = steady().map(|second| second.counts.acknowledged).sum();
    let received: u64 = steady().map(|second| second.counts.received).sum();

    let expected = acknowledged as f64 * plan.groups as f64;
    (expected - received as f64) / expected.max(1.0)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Searches a target that passes probes up to `probed` and confirmations up to `kept`.
    /// Returns the resulting rate and the number of runs.
    fn search(start: f64, probed: f64, kept: f64) -> (Option<f64>, usize) {
        let mut search = Search::new(start, 0.05);
        for tries in 0..100 {
            match search.next() {
                Next::Probe(rate) => search.record(rate <= probed),
                Next::Confirm(rate) => search.record(rate <= kept),
                Next::Done(rate) => return (rate, tries),
            }
        }
        panic!("it does not end");
    }

    #[test]
    fn the_highest_rate_is_found_from_below_and_from_above() {
        for start in [10.0, 10_000.0, 5e6] {
            for capacity in [3.0, 777.0, 123_456.0] {
                let (rate, tries) = search(start, capacity, capacity);
                let rate = rate.unwrap();
                assert!(rate <= capacity && rate * 1.05 >= capacity, "{rate} of {capacity}");
                assert!(tries < 40, "{tries}");
            }
        }
    }

    #[test]
    fn failed_confirmation_lowers_the_rate() {
        let (rate, _) = search(10_000.0, 100_000.0, 80_000.0);
        assert!((60_000.0..=80_000.0).contains(&rate.unwrap()), "{rate:?}");
    }

    #[test]
    fn the_generators_limit_ends_the_probing() {
        let mut search = Search::new(100.0, 0.05);
        search.record(true);
        search.cap();
        assert_eq!(search.next(), Next::Confirm(100.0));
        // The first capped confirmation halves the rate, and the second ends the search.
        search.cap();
        assert_eq!(search.next(), Next::Confirm(50.0));
        search.cap();
        assert_eq!(search.next(), Next::Done(None));
    }

    #[test]
    fn search_ends_if_no_rate_is_sustained() {
        assert_eq!(search(10_000.0, 0.0, 0.0).0, None);
        assert_eq!(search(10_000.0, 100_000.0, 0.0).0, None, "nothing lasts");
    }
}
