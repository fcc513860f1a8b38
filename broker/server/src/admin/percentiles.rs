//! The percentiles of each request stage over a recent window.
//!
//! The shards' counts only grow. A window is therefore the difference between the current counts and
//! those that an earlier scrape has saved, and costs the shards nothing.

use std::sync::{Mutex, PoisonError};

use hdrhistogram::Histogram;
use millrace_io::Mono;
use millrace_shard::metrics::counters::{Counters, STAGES, Stage};
use millrace_shard::metrics::latency::{StageLatency, TRACKED_US_MAX};

use super::exposition::Exposition;
use super::metrics::{Family, GAUGE, seconds};

const PERCENTILES: [f64; 5] = [50.0, 90.0, 99.0, 99.9, 100.0];
/// A window is at least this long, so that one reader cannot empty the window of another.
const WINDOW_MS_MIN: u64 = 10_000;
/// This precision is finer than the shards' buckets, so it adds no error.
const SIGNIFICANT_DIGITS: u8 = 2;

pub(super) fn percentile_family() -> Family {
    Family::new(
        "millrace_stage_percentile_seconds",
        GAUGE,
        "Percentiles 50, 90, 99, 99.9 and 100 of the time that recent requests spent in each stage.",
    )
}

/// The window of each stage.
#[derive(Debug, Default)]
pub struct Percentiles(Mutex<[Window; STAGES.len()]>);

impl Percentiles {
    /// Appends the percentiles of each stage whose window is not empty.
    pub(super) fn write(&self, out: &mut Exposition, shards: &[&Counters], now: Mono) {
        out.begin(&percentile_family());

        // The counts are read under the lock, so they are never older than the saved ones.
        let mut windows = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        for (stage, window) in STAGES.into_iter().zip(windows.iter_mut()) {
            let histogram = window.advance(now, &total_counts(shards, stage));
            if histogram.is_empty() {
                continue;
            }

            for percentile in PERCENTILES {
                // The histogram stores each bucket's bound minus one.
                let us = histogram.value_at_percentile(percentile) + 1;
                let value = if us > TRACKED_US_MAX { "+Inf".to_owned() } else { seconds(us) };
                let percentile = percentile.to_string();
                out.sample(&[("stage", stage.name()), ("percentile", &percentile)], value);
            }
        }
    }
}

/// Sums each bucket of a stage over the shards.
fn total_counts(shards: &[&Counters], stage: Stage) -> Vec<u64> {
    let total = |index| shards.iter().map(|shard| shard.stage(stage).count(index)).sum();
    (0..StageLatency::BUCKETS).map(total).collect()
}

/// The saved counts of one stage. An empty list stands for the start of the process.
#[derive(Debug, Default)]
struct Window {
    start: Vec<u64>,
    /// These counts replace `start` at the first scrape from `advance_at` on.
    next_start: Vec<u64>,
    advance_at: Mono,
}

impl Window {
    /// Moves the window if that is due, and returns its durations in microseconds. Each is one less
    /// than its bucket's bound, because the buckets of `hdrhistogram` exclude their bounds.
    fn advance(&mut self, now: Mono, counts: &[u64]) -> Histogram<u64> {
        if now >= self.advance_at {
            self.start = std::mem::replace(&mut self.next_start, counts.to_vec());
            self.advance_at = now.plus_ms(WINDOW_MS_MIN);
        }

        let mut histogram = Histogram::new(SIGNIFICANT_DIGITS).expect("the precision is valid");
        for (index, count) in counts.iter().enumerate() {
            let recent = count - self.start.get(index).unwrap_or(&0);
            if recent > 0 {
                let us = StageLatency::upper_bound_us(index) - 1;
                histogram.record_n(us, recent).expect("the histogram grows as needed");
            }
        }
        histogram
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the value of each sample.
    fn scrape(percentiles: &Percentiles, shards: &[&Counters], now_ms: u64) -> Vec<String> {
        let mut out = Exposition::default();
        percentiles.write(&mut out, shards, Mono(0).plus_ms(now_ms));

        out.samples().iter().map(|line| line.rsplit(' ').next().unwrap().to_owned()).collect()
    }

    #[test]
    fn percentiles_cover_all_shards_and_are_at_most_a_32nd_too_high() {
        let fast = Counters::default();
        let slow = Counters::default();
        for us in 1..=5_000 {
            fast.stage(Stage::Sync).observe(us * 1000);
            slow.stage(Stage::Sync).observe((5_000 + us) * 1000);
        }

        let values = scrape(&Percentiles::default(), &[&fast, &slow], 0);

        // The exact values are 5, 9, 9.9, 9.99 and 10 ms.
        assert_eq!(values, ["0.00512", "0.009216", "0.009984", "0.01024", "0.01024"]);
    }

    #[test]
    fn durations_survive_frequent_scrapes_and_then_leave_the_window() {
        let percentiles = Percentiles::default();
        let shard = Counters::default();

        // A duration of 100 s exceeds the largest bucket bound, which is about 67 s.
        shard.stage(Stage::Park).observe(100_000_000_000);
        for now_ms in [0, 1, WINDOW_MS_MIN - 1] {
            assert_eq!(scrape(&percentiles, &[&shard], now_ms), ["+Inf"; 5]);
        }

        shard.stage(Stage::Park).observe(37_000);
        assert_eq!(scrape(&percentiles, &[&shard], WINDOW_MS_MIN), ["0.000037"; 5]);
        assert!(scrape(&percentiles, &[&shard], 2 * WINDOW_MS_MIN).is_empty());
    }
}
