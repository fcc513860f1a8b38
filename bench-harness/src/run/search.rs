//! Searches for the highest sustainable rate: it doubles the rate until one fails, bisects, and
//! confirms the result with a longer run.
//!
//! The search is independent of brokers. It receives whether a rate was sustained and returns the
//! next one to test. [`Bound::limit_of`] defines a sustained rate: the latency meets its limit and
//! no backlog grows, on either the producer side or the consumer side.

use serde::{Deserialize, Serialize};

use super::found::{Found, Second, State};
use super::verdict::BUSY_MAX;
use crate::units::time;

/// The next step of a search.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Next {
    /// Run briefly at this rate, in records per second.
    Probe(f64),
    /// Run at this rate for the confirmation time.
    Confirm(f64),
    /// The search has ended with this rate, or with `None` if even [`RATE_MIN`] fails.
    Done(Option<f64>),
}

/// The state of a search.
#[derive(Clone, Debug)]
pub struct Search {
    start: f64,
    /// How far a rate that holds and one that does not may lie apart, as a share.
    precision: f64,
    held: Option<f64>,
    failed: Option<f64>,
    /// How often a rate did not hold for longer.
    retreats: i32,
    is_over: bool,
    /// Whether the generator has reached its limit, which ends the probing.
    is_capped: bool,
}

/// The lowest rate that is tested, in records per second.
pub const RATE_MIN: f64 = 1.0;

impl Search {
    /// Starts a search at `start` records per second.
    pub const fn new(start: f64, precision: f64) -> Self {
        Self {
            start,
            precision,
            held: None,
            failed: None,
            retreats: 0,
            is_over: false,
            is_capped: false,
        }
    }

    /// Returns the next step. It stays the same until [`Self::take`] is called.
    pub fn next(&self) -> Next {
        match (self.held, self.failed) {
            (held, _) if self.is_over => Next::Done(held),
            (Some(held), _) if self.retreats > 0 || self.is_capped => Next::Confirm(held),
            (None, None) => Next::Probe(self.start.max(RATE_MIN)),
            (Some(held), None) => Next::Probe(held * 2.0),
            (None, Some(failed)) if failed / 2.0 < RATE_MIN => Next::Done(None),
            (None, Some(failed)) => Next::Probe(failed / 2.0),
            (Some(held), Some(failed)) if failed > held * (1.0 + self.precision) => {
                Next::Probe((held * failed).sqrt())
            }
            (Some(held), Some(_)) => Next::Confirm(held),
        }
    }

    /// Records that the generator could not offer the rate from [`Self::next`]. More probes would
    /// measure the generator, so only the confirmation of a lower rate remains.
    pub fn cap(&mut self) {
        if let Next::Confirm(rate) = self.next() {
            // A generator that fails at half the rate too is disturbed at any rate.
            self.held = Some(rate / 2.0).filter(|lower| self.retreats == 0 && *lower >= RATE_MIN);
            self.retreats += 1;
        }
        self.is_capped = true;
        self.is_over = self.held.is_none();
    }

    /// Records whether the rate from [`Self::next`] was sustained.
    pub fn take(&mut self, has_held: bool) {
        match self.next() {
            Next::Probe(rate) if has_held => self.held = Some(rate),
            Next::Probe(rate) => self.failed = Some(rate),
            Next::Confirm(_) if has_held => self.is_over = true,
            Next::Confirm(rate) => {
                // Short runs have been too kind, so only long ones count from here on, in steps that grow.
                self.retreats += 1;
                let lower = rate / (1.0 + self.precision).powi(self.retreats);
                self.held = Some(lower).filter(|lower| *lower >= RATE_MIN);
                self.is_over = self.held.is_none();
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
    pub fn says(&self) -> &str {
        match self {
            Self::Integrity(says)
            | Self::Refused(says)
            | Self::Backlog(says)
            | Self::Latency(says)
            | Self::Generator(says) => says,
        }
    }
}

/// The share of what was written that readers may fall behind by while it is measured.
const BEHIND_SHARE_MAX: f64 = 0.02;
/// Seconds in a row of which each shows that a rate is far beyond what holds.
const HOPELESS_SECONDS: usize = 3;

impl Bound {
    /// Returns why a run's rate was not sustained, or `None` if it was.
    pub fn limit_of(&self, found: &Found) -> Option<Limit> {
        if !found.integrity.is_whole() {
            return Some(Limit::Integrity("records were lost or corrupted".to_owned()));
        }
        // What ended early may have ended before anything counted.
        let seconds = found.seconds.iter().filter(|_| found.is_interrupted);
        let seconds = seconds.filter_map(|one| one.publish.map(|four| four[1]));
        let p99 = seconds.fold(found.publish.p99, f64::max);
        if p99 > self.p99_us {
            let says = format!("p99 {}", time(p99));
            return Some(if found.state_of("generator") == Some(State::Failed) {
                Limit::Generator(format!("{says}; the load generator contributed to it"))
            } else {
                Limit::Latency(says)
            });
        }
        if let Some((reason, _)) = found.errors.iter().next() {
            return Some(Limit::Refused(format!("rejected: {reason}")));
        }
        if found.totals.acknowledged == 0 {
            return Some(Limit::Refused("nothing was acknowledged".to_owned()));
        }
        let (behind, written) = fell_behind(found);
        let share = behind / written.max(1.0);
        (share > BEHIND_SHARE_MAX)
            .then(|| Limit::Backlog(format!("consumers lagged by {:.0} %", share * 100.0)))
    }

    /// Returns whether the generator alone explains a failure: one of its threads never slept, or
    /// its own delay used most of the permitted latency.
    pub fn is_generator_limit(&self, limit: &Limit, found: &Found) -> bool {
        let is_saturated = found.generator_busy + found.generator_waited > BUSY_MAX;
        match limit {
            Limit::Generator(_) => is_saturated || found.lateness.p99 > self.p99_us / 2.0,
            Limit::Backlog(_) => is_saturated,
            Limit::Integrity(_) | Limit::Refused(_) | Limit::Latency(_) => false,
        }
    }

    /// Returns whether the last seconds are so slow that the run cannot meet the limit.
    pub fn is_hopeless(&self, last: &[Second]) -> bool {
        let is_far_off = |one: &Second| {
            let p50 = one.publish.map_or(f64::INFINITY, |four| four[0]);
            p50 > 2.0 * self.p99_us && (one.counts.made + one.counts.acknowledged > 0)
        };
        last.len() >= HOPELESS_SECONDS && last.iter().rev().take(HOPELESS_SECONDS).all(is_far_off)
    }
}

/// By how many records readers fell behind in the seconds that count, and how many they should have read.
fn fell_behind(found: &Found) -> (f64, f64) {
    let plan = &found.plan;
    if plan.consumers == 0 {
        return (0.0, 0.0);
    }
    let end = plan.warmup_s + found.steady_s;
    let is_steady =
        |one: &&Second| one.second as f64 >= plan.warmup_s && (one.second + 1) as f64 <= end;
    let steady = found.seconds.iter().filter(is_steady);
    let (written, read) = steady.fold((0, 0), |(written, read), one| {
        (written + one.counts.acknowledged, read + one.counts.received)
    });
    let written = written as f64 * plan.groups as f64;
    (written - read as f64, written)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Searches where rates up to `probed` hold for a while, and up to `kept` for longer.
    fn search(start: f64, probed: f64, kept: f64) -> (Option<f64>, usize) {
        let mut search = Search::new(start, 0.05);
        for tries in 0..100 {
            match search.next() {
                Next::Probe(rate) => search.take(rate <= probed),
                Next::Confirm(rate) => search.take(rate <= kept),
                Next::Done(rate) => return (rate, tries),
            }
        }
        panic!("it does not end");
    }

    #[test]
    fn the_highest_rate_is_found_from_below_and_from_above() {
        for start in [10.0, 10_000.0, 5e6] {
            for most in [3.0, 777.0, 123_456.0] {
                let (rate, tries) = search(start, most, most);
                let rate = rate.unwrap();
                assert!(rate <= most && rate * 1.05 >= most, "{rate} of {most}");
                assert!(tries < 40, "{tries}");
            }
        }
    }

    #[test]
    fn a_rate_that_does_not_last_is_given_up_for_one_that_does() {
        let (rate, _) = search(10_000.0, 100_000.0, 80_000.0);
        assert!((60_000.0..=80_000.0).contains(&rate.unwrap()), "{rate:?}");
    }

    #[test]
    fn the_generators_limit_ends_the_probing() {
        let mut search = Search::new(100.0, 0.05);
        search.take(true);
        search.cap();
        assert_eq!(search.next(), Next::Confirm(100.0));
        search.cap();
        assert_eq!(search.next(), Next::Confirm(50.0));
        search.cap();
        assert_eq!(search.next(), Next::Done(None));
    }

    #[test]
    fn a_target_that_holds_nothing_ends_the_search() {
        assert_eq!(search(10_000.0, 0.0, 0.0).0, None);
        assert_eq!(search(10_000.0, 100_000.0, 0.0).0, None, "nothing lasts");
    }
}
