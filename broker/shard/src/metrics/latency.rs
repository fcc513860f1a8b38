//! Histograms of durations that one shard writes and any thread reads.
//!
//! The buckets are laid out as in an HDR histogram: each power of two is divided into equal parts.
//! `hdrhistogram` itself needs exclusive access to record, so only readers use it.

use crate::metrics::counters::Counter;

/// The number of buckets in `/metrics`: powers of two from 1 µs to about 67 s, and one for longer
/// durations.
pub const LATENCY_BUCKETS: usize = bucket_count(0);

/// All longer durations share the last bucket.
pub const TRACKED_US_MAX: u64 = 1 << 26;

/// A histogram with one bucket for each power of two. It is small, because each API has one.
pub(crate) type ApiLatency = Latency<0, LATENCY_BUCKETS>;

/// A histogram with 32 buckets for each power of two, which takes 5.5 KiB.
pub type StageLatency = Latency<5, { bucket_count(5) }>;

const fn bucket_count(precision_bits: u32) -> usize {
    bucket_index(TRACKED_US_MAX, precision_bits) + 1
}

/// Returns the bucket of the durations that exceed `floor_us` by up to a microsecond.
#[inline]
#[expect(clippy::cast_possible_truncation, reason = "there are only hundreds of buckets")]
const fn bucket_index(floor_us: u64, precision_bits: u32) -> usize {
    // Only the highest set bit and the `precision_bits` after it select the bucket.
    let dropped_bits = ((floor_us >> precision_bits) | 1).ilog2();
    (((dropped_bits as u64) << precision_bits) + (floor_us >> dropped_bits)) as usize
}

/// A histogram that divides each power of two of microseconds into `2^PRECISION_BITS` buckets.
#[derive(Debug)]
pub struct Latency<const PRECISION_BITS: u32, const BUCKETS: usize> {
    buckets: [Counter; BUCKETS],
    sum_ns: Counter,
}

impl<const PRECISION_BITS: u32, const BUCKETS: usize> Default for Latency<PRECISION_BITS, BUCKETS> {
    fn default() -> Self {
        const { assert!(BUCKETS == bucket_count(PRECISION_BITS)) };
        Self { buckets: std::array::from_fn(|_| Counter::default()), sum_ns: Counter::default() }
    }
}

impl<const PRECISION_BITS: u32, const BUCKETS: usize> Latency<PRECISION_BITS, BUCKETS> {
    /// The number of buckets.
    pub const BUCKETS: usize = BUCKETS;

    /// Records one duration. Only the owning shard may call this.
    pub fn observe(&self, ns: u64) {
        // As in Prometheus, a bucket includes its upper bound.
        let floor_us = (ns.saturating_sub(1) / 1000).min(TRACKED_US_MAX);
        self.buckets[bucket_index(floor_us, PRECISION_BITS)].add(1);
        self.sum_ns.add(ns);
    }

    /// Returns the upper bound of a bucket. Only that of the last exceeds [`TRACKED_US_MAX`].
    pub const fn upper_bound_us(index: usize) -> u64 {
        // This inverts `bucket_index`.
        let dropped_bits = (index >> PRECISION_BITS).saturating_sub(1);
        let leading_bits = (index - (dropped_bits << PRECISION_BITS)) as u64;
        (leading_bits + 1) << dropped_bits
    }

    /// Returns the count of one bucket.
    pub fn count(&self, index: usize) -> u64 {
        self.buckets[index].get()
    }

    /// Merges the buckets into those of `/metrics`. Entry `i` counts the durations up to `2^i` µs
    /// that no earlier entry counts.
    pub fn counts_by_power_of_two(&self) -> [u64; LATENCY_BUCKETS] {
        let mut counts = [0; LATENCY_BUCKETS];
        for (index, bucket) in self.buckets.iter().enumerate() {
            let power = Self::upper_bound_us(index).next_power_of_two().ilog2();
            counts[power as usize] += bucket.get();
        }
        counts
    }

    /// Returns the sum of all durations.
    pub fn sum_ns(&self) -> u64 {
        self.sum_ns.get()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_duration_falls_into_the_smallest_power_of_two_that_holds_it() {
        let latency = ApiLatency::default();
        for ns in [0, 1000, 1001, 2000, 2001, 4_000_000, u64::MAX / 2] {
            latency.observe(ns);
        }

        let counts = latency.counts_by_power_of_two();
        assert_eq!(counts[0], 2, "up to 1 µs");
        assert_eq!(counts[1], 2, "up to 2 µs");
        assert_eq!(counts[2], 1, "up to 4 µs");
        assert_eq!(counts[12], 1, "up to 4096 µs");
        assert_eq!(counts[27], 1, "beyond");
    }

    #[test]
    fn fine_buckets_include_their_bound_and_merge_into_the_coarse_ones() {
        let fine = StageLatency::default();
        let coarse = ApiLatency::default();

        let mut shortest_ns = 0;
        for index in 0..StageLatency::BUCKETS {
            let longest_ns = StageLatency::upper_bound_us(index) * 1000;
            for ns in [shortest_ns, longest_ns] {
                fine.observe(ns);
                coarse.observe(ns);
            }
            assert_eq!(fine.count(index), 2, "bucket {index}");
            shortest_ns = longest_ns + 1;
        }

        assert_eq!(fine.counts_by_power_of_two(), coarse.counts_by_power_of_two());
    }
}
