//! Measures a disk's write rate over the times in which it has work.

use millrace_io::Mono;

/// There is no estimate before this many bytes or this much time.
const SAMPLE_BYTES_MIN: u64 = 4 << 20;
const SAMPLE_NS_MIN: u64 = 250_000_000;
/// Beyond this busy time, the weight of the history is halved.
const HISTORY_NS: u64 = 2_000_000_000;

#[derive(Debug, Default)]
pub(super) struct RateMeter {
    bytes: u64,
    busy_ns: u64,
    counted_until: Mono,
}

impl RateMeter {
    /// Records that the disk gets work after it had none.
    pub(super) const fn resume(&mut self, now: Mono) {
        self.counted_until = now;
    }

    pub(super) fn record(&mut self, bytes: u64, now: Mono) {
        self.bytes += bytes;
        self.busy_ns += now.since(self.counted_until);
        self.counted_until = now;

        while self.busy_ns > HISTORY_NS {
            self.bytes /= 2;
            self.busy_ns /= 2;
        }
    }

    pub(super) fn bytes_per_second(&self) -> Option<u64> {
        let is_measured = self.bytes >= SAMPLE_BYTES_MIN || self.busy_ns >= SAMPLE_NS_MIN;
        let busy_ms = (self.busy_ns / 1_000_000).max(1);
        is_measured.then(|| self.bytes * 1000 / busy_ms)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rate_ignores_idle_time_and_follows_a_slowdown() {
        let second = |number: u64| Mono(0).plus_ms(1000 * number);
        let mut meter = RateMeter::default();
        assert_eq!(meter.bytes_per_second(), None);

        meter.resume(second(99));
        meter.record(500_000_000, second(100));
        assert_eq!(meter.bytes_per_second(), Some(500_000_000));

        for number in 101..=112 {
            meter.record(10_000_000, second(number));
        }
        assert_eq!(meter.bytes_per_second().unwrap() / 1_000_000, 10);
    }
}
