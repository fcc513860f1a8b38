//! The send schedule of records. It is fixed before the run and does not depend on the broker.

use std::sync::Arc;

use super::trace::{Entry, Trace};
use crate::rng::Rng;

/// The arrival pattern of records.
#[derive(Clone, Copy, Debug, PartialEq, serde::Serialize, serde::Deserialize)]
pub enum Arrivals {
    /// Records are evenly spaced.
    Constant,
    /// Records arrive independently at random, like the combined traffic of many users.
    Poisson,
    /// Records arrive in bursts of this size, spaced to give the mean rate.
    Bursts(u32),
}

/// A rate and its duration.
#[derive(Clone, Copy, Debug, PartialEq, serde::Serialize, serde::Deserialize)]
pub struct Step {
    /// The records per second of all producers together.
    pub rate: f64,
    /// The duration, which may be infinite.
    #[serde(deserialize_with = "null_as_infinite")]
    pub seconds: f64,
}

/// JSON has no infinity, so a report holds `null` in its place.
fn null_as_infinite<'de, D: serde::Deserializer<'de>>(deserializer: D) -> Result<f64, D::Error> {
    let seconds: Option<f64> = serde::Deserialize::deserialize(deserializer)?;
    Ok(seconds.unwrap_or(f64::INFINITY))
}

/// An upper bound on the rounding error that accumulates over some minutes, in records.
const ROUNDING: f64 = 1e-3;

/// One worker's share of the arrivals, which the workers take in rotation.
#[derive(Debug)]
pub struct Schedule {
    steps: Vec<Step>,
    arrivals: Arrivals,
    rng: Rng,
    workers: f64,
    /// The index of the current step.
    step: usize,
    /// The end of the current step, in seconds from the start.
    step_end: f64,
    /// When the next record is due, in seconds from the start.
    next: f64,
    /// The position of the next record within its burst.
    in_burst: f64,
    /// The trace that replaces the steps, if any.
    playback: Option<Playback>,
}

/// A trace and the position in it.
#[derive(Debug)]
struct Playback {
    trace: Arc<Trace>,
    speed: f64,
    position: usize,
}

impl Schedule {
    /// Creates the schedule of worker number `worker`.
    pub fn new(steps: &[Step], arrivals: Arrivals, worker: usize, workers: usize) -> Self {
        let first = steps.first().copied().unwrap_or(Step { rate: 0.0, seconds: 0.0 });
        let mut schedule = Self {
            steps: steps.to_vec(),
            arrivals,
            rng: Rng::new(0x9e37_79b9 * (worker as u64 + 1)),
            workers: workers.max(1) as f64,
            step: 0,
            step_end: first.seconds,
            next: 0.0,
            in_burst: 0.0,
            playback: None,
        };

        // The workers' first records are staggered, except in bursts, which they send together.
        match arrivals {
            Arrivals::Constant => schedule.advance(worker as f64),
            Arrivals::Poisson => {
                let gap = schedule.exponential();
                schedule.advance(gap);
            }
            Arrivals::Bursts(count) => schedule.advance_in_bursts(worker as f64, count),
        }
        schedule
    }

    /// Creates the schedule of worker number `worker` from a trace, at `speed` times the original
    /// rate.
    pub fn of_trace(trace: Arc<Trace>, speed: f64, worker: usize, workers: usize) -> Self {
        let playback = Some(Playback { trace, speed, position: worker });
        Self { playback, ..Self::new(&[], Arrivals::Constant, worker, workers) }
    }

    /// Returns the size and key of the next record during playback.
    pub fn shape(&self) -> Option<Entry> {
        self.playback.as_ref()?.next().copied()
    }

    /// Returns the scheduled time of the next record since the start, or `None` after the last
    /// step.
    pub fn due_ns(&self) -> Option<u64> {
        if let Some(playback) = &self.playback {
            return Some(nanos(playback.next()?.at_us as f64 / 1e6 / playback.speed));
        }
        (self.step < self.steps.len()).then(|| nanos(self.next))
    }

    /// Advances to the next record.
    #[allow(clippy::cast_possible_truncation, reason = "a number of threads")]
    pub fn step(&mut self) {
        if let Some(playback) = &mut self.playback {
            playback.position += self.workers as usize;
            return;
        }

        match self.arrivals {
            Arrivals::Constant => self.advance(self.workers),
            Arrivals::Poisson => {
                let gap = self.exponential() * self.workers;
                self.advance(gap);
            }
            Arrivals::Bursts(count) => self.advance_in_bursts(self.workers, count),
        }
    }

    /// Advances by `records` records in bursts of `count`. Time passes only between bursts.
    fn advance_in_bursts(&mut self, records: f64, count: u32) {
        let position = self.in_burst + records;
        self.in_burst = position % f64::from(count.max(1));
        if position > self.in_burst {
            self.advance(position - self.in_burst);
        }
    }

    /// Advances by the time that `records` records take, which may span several steps.
    fn advance(&mut self, mut records: f64) {
        while let Some(step) = self.steps.get(self.step) {
            let records_left_in_step = (self.step_end - self.next) * step.rate;
            // A rounding error must not make room for another record.
            if step.rate > 0.0 && records + ROUNDING < records_left_in_step {
                self.next += records / step.rate;
                return;
            }

            records -= records_left_in_step.max(0.0);
            self.next = self.step_end;
            self.step += 1;
            self.step_end += self.steps.get(self.step).map_or(0.0, |step| step.seconds);
        }
    }

    /// Returns an exponentially distributed gap with mean 1.
    fn exponential(&mut self) -> f64 {
        -(1.0 - self.rng.unit()).ln()
    }
}

impl Playback {
    fn next(&self) -> Option<&Entry> {
        self.trace.entries().get(self.position)
    }
}

/// Converts seconds to nanoseconds.
#[allow(clippy::cast_possible_truncation, reason = "runs last hours, not centuries")]
pub fn nanos(seconds: f64) -> u64 {
    (seconds * 1e9).round() as u64
}

#[cfg(test)]
mod tests {
    use super::*;

    fn schedule_all(steps: &[Step], arrivals: Arrivals, workers: usize) -> Vec<u64> {
        let mut due_times = Vec::new();
        for worker in 0..workers {
            let mut schedule = Schedule::new(steps, arrivals, worker, workers);
            while let Some(due) = schedule.due_ns() {
                due_times.push(due);
                schedule.step();
            }
        }
        due_times.sort_unstable();
        due_times
    }

    #[test]
    fn workers_share_one_even_schedule() {
        let steps = [Step { rate: 1000.0, seconds: 2.0 }];
        let one = schedule_all(&steps, Arrivals::Constant, 1);
        let three = schedule_all(&steps, Arrivals::Constant, 3);

        assert_eq!(one.len(), 2000);
        assert_eq!(three.len(), 2000);
        let difference = one.iter().zip(&three).map(|(a, b)| a.abs_diff(*b)).max();
        assert!(difference < Some(1000), "the same times but for rounding: {difference:?}");
    }

    #[test]
    fn bursts_keep_the_rate_with_any_number_of_workers() {
        let steps = [Step { rate: 100.0, seconds: 1.0 }];
        for (count, workers) in [(1, 2), (5, 2), (10, 3)] {
            assert_eq!(schedule_all(&steps, Arrivals::Bursts(count), workers).len(), 100);
        }
    }

    #[test]
    fn steps_follow_each_other_at_their_rates() {
        let steps = [
            Step { rate: 100.0, seconds: 1.0 },
            Step { rate: 0.0, seconds: 1.0 },
            Step { rate: 1000.0, seconds: 1.0 },
        ];
        let due_times = schedule_all(&steps, Arrivals::Constant, 2);
        let within = |from: u64, to: u64| {
            due_times.iter().filter(|due| (from..to).contains(&(**due / 1_000_000))).count()
        };
        assert_eq!((within(0, 1000), within(1001, 2000)), (100, 0));
        assert!((999..=1001).contains(&within(2000, 3000)), "{}", within(2000, 3000));
    }

    #[test]
    fn random_arrivals_keep_the_mean_rate_and_their_spread() {
        let steps = [Step { rate: 10_000.0, seconds: 10.0 }];
        let due_times = schedule_all(&steps, Arrivals::Poisson, 2);
        // The standard deviation of a count with mean 100,000 is 316.
        assert!((98_000..102_000).contains(&due_times.len()), "{}", due_times.len());

        let gaps: Vec<f64> = due_times.windows(2).map(|pair| (pair[1] - pair[0]) as f64).collect();
        let mean = gaps.iter().sum::<f64>() / gaps.len() as f64;
        let variance = gaps.iter().map(|gap| (gap - mean).powi(2)).sum::<f64>() / gaps.len() as f64;
        let spread = variance.sqrt() / mean;
        assert!((0.95..1.05).contains(&spread), "{spread}: an exponential's is 1");
    }

    #[test]
    fn records_of_a_burst_are_due_together() {
        let steps = [Step { rate: 1000.0, seconds: 1.0 }];
        let due_times = schedule_all(&steps, Arrivals::Bursts(100), 2);
        assert_eq!(due_times.len(), 1000);
        assert!(due_times.chunks(100).all(|burst| burst.iter().all(|due| *due == burst[0])));
    }
}
