//! Measures recent usage and computes the time until it is within a limit again.

use std::collections::VecDeque;

use super::rules::Limit;

/// The sampling window: `quota.window.num` samples of `quota.window.size.seconds` each.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct WindowConfig {
    /// The number of samples, at least 1.
    pub samples: u32,
    /// The length of a sample in milliseconds, at least 1.
    pub sample_ms: u64,
}

impl Default for WindowConfig {
    /// Returns Kafka's default of 11 one-second samples.
    fn default() -> Self {
        Self { samples: 11, sample_ms: 1000 }
    }
}

impl WindowConfig {
    /// Returns the total length of all samples in milliseconds.
    pub(crate) const fn window_ms(&self) -> u64 {
        self.sample_ms.saturating_mul(self.samples as u64)
    }

    /// Returns the length of all samples but the last, in milliseconds. It is the minimum divisor
    /// for usage, so that a client's first bytes do not look like a high rate.
    const fn window_ms_min(&self) -> u64 {
        self.sample_ms.saturating_mul(self.samples.saturating_sub(1) as u64)
    }
}

#[derive(Clone, Copy, Debug)]
struct Sample {
    begin_ms: u64,
    last_ms: u64,
    used: i64,
}

/// Measures usage over a sliding window of samples.
///
/// The rate is the total usage divided by the window's length up to now. Whole samples from before
/// the first use count towards that length.
#[derive(Clone, Debug, Default)]
pub struct Rate {
    samples: VecDeque<Sample>,
}

impl Rate {
    /// Records usage. A negative amount is a refund.
    pub fn record(&mut self, config: &WindowConfig, now_ms: u64, amount: i64) {
        self.purge(config, now_ms);
        match self.samples.back_mut() {
            Some(sample) if now_ms.saturating_sub(sample.begin_ms) < config.sample_ms => {
                sample.used = sample.used.saturating_add(amount);
                sample.last_ms = now_ms;
            }
            Some(_) | None => {
                self.samples.push_back(Sample { begin_ms: now_ms, last_ms: now_ms, used: amount });
            }
        }
    }

    /// Returns the units used within the window, and the milliseconds since its first sample began.
    fn usage(&mut self, config: &WindowConfig, now_ms: u64) -> (u64, u64) {
        self.purge(config, now_ms);

        // The sum is negative if a refund has outlived the usage that it belongs to.
        let used: i64 = self.samples.iter().map(|sample| sample.used).sum();
        let begin_ms = self.samples.front().map_or(now_ms, |sample| sample.begin_ms);
        (u64::try_from(used).unwrap_or(0), now_ms.saturating_sub(begin_ms))
    }

    /// Returns the milliseconds without usage after which the rate is within the limit, or 0 if it
    /// already is.
    ///
    /// The formula is (rate − limit) ÷ limit × window, rounded as in Kafka.
    pub fn throttle_ms(&mut self, config: &WindowConfig, now_ms: u64, limit: Limit) -> u64 {
        let (used, elapsed_ms) = self.usage(config, now_ms);
        // As in Kafka, a short history is padded with whole samples up to the minimum window.
        let whole_samples_ms = elapsed_ms - elapsed_ms % config.sample_ms;
        let missing_ms = config.window_ms_min().saturating_sub(whole_samples_ms);
        let window_ms = (elapsed_ms + missing_ms).max(1);

        let limit = limit.millionths_per_second();
        // This is used × 1000 ÷ window ÷ limit × window, with the limit in millionths.
        let needed_ms = (u128::from(used) * 1_000_000_000 + limit / 2) / limit;
        u64::try_from(needed_ms.saturating_sub(window_ms.into())).unwrap_or(u64::MAX)
    }

    /// Returns the milliseconds until usage is within `units_per_second`, or 0 if it already is.
    /// The window starts at the first use, so there is no initial burst allowance. Replication
    /// throttles use this. Source: Kafka's `SimpleRate`.
    pub fn wait_ms_from_first(
        &mut self,
        config: &WindowConfig,
        now_ms: u64,
        units_per_second: u64,
    ) -> u64 {
        let (used, elapsed_ms) = self.usage(config, now_ms);
        let window_ms = elapsed_ms.max(config.sample_ms);

        let needed_ms = u128::from(used) * 1_000 / u128::from(units_per_second.max(1));
        u64::try_from(needed_ms).unwrap_or(u64::MAX).saturating_sub(window_ms)
    }

    /// Returns whether the window has no usage, so that the rate can be discarded.
    pub fn is_idle(&mut self, config: &WindowConfig, now_ms: u64) -> bool {
        self.purge(config, now_ms);
        self.samples.is_empty()
    }

    /// Removes the samples that have left the window.
    fn purge(&mut self, config: &WindowConfig, now_ms: u64) {
        while let Some(sample) = self.samples.front()
            && now_ms.saturating_sub(sample.last_ms) >= config.window_ms()
        {
            self.samples.pop_front();
        }
        while self.samples.len() > config.samples as usize {
            self.samples.pop_front();
        }
    }
}
