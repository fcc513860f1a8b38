//! Forecasts when a disk will be full.
//!
//! Under retention, the usage of a steady disk rises most of the time and falls in steps. The
//! forecast therefore follows the peak of the usage, which rises only if the disk is filling.

use std::collections::VecDeque;

use crate::rules;

/// A disk is reported if it will be full within this many seconds.
pub const HORIZON_S: u64 = 86_400;
/// A trend is extended to at most this many times the period in which it was observed.
const REACH: u64 = 20;
/// The peak must rise in each of this many consecutive periods, so one burst is no trend.
const PERIODS: usize = 3;
/// The samples cover four hours at their usual interval of five seconds.
const SAMPLES_MAX: usize = 2_880;
/// A peak is forgotten after this time, which includes a weekly cycle.
const PEAK_MS: u64 = 8 * 86_400_000;

/// The growth of a disk that will be full soon.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Forecast {
    /// The rate at which the disk fills.
    pub bytes_per_s: u64,
    /// The time that is left at this rate.
    pub full_in_s: u64,
}

#[derive(Clone, Copy, Debug, Default)]
struct Peak {
    at_ms: u64,
    used_bytes: u64,
}

/// The recent usage of one disk.
#[derive(Clone, Debug, Default)]
pub struct DiskHistory {
    /// The highest usage up to the time of each sample, newest first.
    samples: VecDeque<Peak>,
    /// The highest usage, and when it was last reached.
    peak: Peak,
    free_bytes: u64,
    is_low: bool,
}

impl DiskHistory {
    /// Adds a measurement at a monotonic time. A negative size is unknown, and clears the history.
    pub fn record(&mut self, at_ms: u64, free_bytes: i64, total_bytes: i64) {
        let (Ok(free), Ok(total)) = (u64::try_from(free_bytes), u64::try_from(total_bytes)) else {
            *self = Self::default();
            return;
        };

        // The peak of a disk that was nearly full must not hide that it fills again.
        let is_low = rules::disk(free_bytes, total_bytes).is_some();
        if self.is_low && !is_low || at_ms.saturating_sub(self.peak.at_ms) > PEAK_MS {
            *self = Self::default();
        }
        self.is_low = is_low;
        self.free_bytes = free;

        let used_bytes = total.saturating_sub(free);
        if used_bytes >= self.peak.used_bytes {
            self.peak = Peak { at_ms, used_bytes };
        }
        self.samples.truncate(SAMPLES_MAX - 1);
        self.samples.push_front(Peak { at_ms, ..self.peak });
    }

    /// Returns the most recent trend that fills the disk soon, if there is one.
    pub fn forecast(&self) -> Option<Forecast> {
        let longest = self.samples.len().checked_sub(1)? / PERIODS;
        if longest == 0 || self.free_bytes == 0 {
            return None;
        }

        let doubling = (0..=longest.ilog2()).map(|exponent| 1 << exponent);
        doubling.chain([longest]).find_map(|period| self.forecast_by(period))
    }

    /// Extends the slowest rise in the latest periods, each of which has `period` samples.
    fn forecast_by(&self, period: usize) -> Option<Forecast> {
        let rates = (0..PERIODS).map(|index| {
            let end = self.samples[index * period];
            let start = self.samples[(index + 1) * period];
            let elapsed_ms = end.at_ms.saturating_sub(start.at_ms).max(1);
            (end.used_bytes - start.used_bytes).saturating_mul(1_000) / elapsed_ms
        });
        let bytes_per_s = rates.min()?;
        let full_in_s = self.free_bytes.checked_div(bytes_per_s)?;

        let observed_ms =
            self.samples[0].at_ms.saturating_sub(self.samples[PERIODS * period].at_ms);
        let reach_s = HORIZON_S.min(observed_ms / 1_000 * REACH);
        (full_in_s <= reach_s).then_some(Forecast { bytes_per_s, full_in_s })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MB: i64 = 1_000_000;
    const TOTAL: i64 = 100_000 * MB;

    /// Returns the forecasts of a run in which `used_mb` gives the usage at each second.
    fn forecasts(seconds: i64, used_mb: impl Fn(i64) -> i64) -> Vec<Option<Forecast>> {
        let mut history = DiskHistory::default();
        let sample = |second: i64| {
            history.record(second.unsigned_abs() * 1_000, TOTAL - used_mb(second) * MB, TOTAL);
            history.forecast()
        };
        (0..=seconds).step_by(5).map(sample).collect()
    }

    #[test]
    fn constant_growth_gives_its_rate_and_the_time_left() {
        let expected = Forecast { bytes_per_s: 10_000_000, full_in_s: 9_000 };
        assert_eq!(forecasts(1_000, |second| 10 * second).pop(), Some(Some(expected)));
    }

    #[test]
    fn a_steady_disk_a_burst_and_slow_growth_give_no_forecast() {
        let usages: [fn(i64) -> i64; 3] = [
            |second| 50_000 + (second + 295) % 300 * 100,
            |second| if second < 1_000 { 0 } else { 80_000 },
            |second| second / 2,
        ];
        for usage in usages {
            assert!(forecasts(20_000, usage).iter().all(Option::is_none));
        }
    }

    #[test]
    fn growth_is_found_between_deletions_and_after_a_full_disk() {
        let outgrows_retention = |second| 20_000 + second % 300 * 20 + 2 * second;
        assert!(forecasts(10_000, outgrows_retention).pop().flatten().is_some());

        let refills = |second| if second < 100 { 99_000 } else { 50 * second };
        assert!(forecasts(500, refills).pop().flatten().is_some());
    }

    #[test]
    fn a_forecast_ends_after_the_growth() {
        assert_eq!(forecasts(600, |second| 100 * second.min(300)).pop(), Some(None));
    }
}
