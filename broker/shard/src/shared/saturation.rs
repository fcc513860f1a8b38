//! Decides whether a node is short of CPU time (decision 38).
//!
//! A saturated node prefers throughput to latency: it coalesces appends, and its followers share
//! their connections. `server/cpu_sampler.rs` takes the samples, and the shards only read the result.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use millrace_io::Mono;

/// The utilization at which a node becomes saturated, and the one below which that ends. The
/// difference is the room for what coalescing saves.
const SATURATED_PERMILLE: u64 = 875;
const RELIEVED_PERMILLE: u64 = 750;
/// Shards that use less of their CPUs would gain little, however busy other threads keep those.
const OWN_PERMILLE_MIN: u64 = 60;

/// One CPU, in thousandths.
const CPU: u64 = 1_000;

/// The use of CPU time during one interval.
#[derive(Clone, Copy, Debug)]
pub struct CpuSample {
    /// The length of the interval.
    pub elapsed_ns: u64,
    /// The number of shards.
    pub shards: u64,
    /// The number of CPUs in the affinity mask.
    pub allowed_cpus: u64,
    /// How long those CPUs were idle together, if that is known.
    pub idle_ns: Option<u64>,
    /// The thousandths of a CPU that the process may use, which a quota may reduce.
    pub usable_millicpus: u64,
    /// The CPU time of all threads.
    pub process_ns: u64,
    /// The CPU time of all shards.
    pub shards_ns: u64,
    /// The CPU time of the shard that used the most.
    pub busiest_shard_ns: u64,
}

impl CpuSample {
    /// Returns the part of the time of so many thousandths of a CPU that `ns` is.
    fn permille(&self, ns: u64, millicpus: u64) -> u64 {
        ns / (self.elapsed_ns / 1_000).saturating_mul(millicpus).div_ceil(CPU).max(1)
    }

    /// Returns the utilization of whatever limits the shards first: a thread, the quota or the CPUs.
    fn utilization_permille(&self) -> u64 {
        let of_thread = self.permille(self.busiest_shard_ns, CPU);
        if self.permille(self.shards_ns, (self.shards * CPU).min(self.usable_millicpus))
            < OWN_PERMILLE_MIN
        {
            return of_thread;
        }

        let of_quota = self.permille(self.process_ns, self.usable_millicpus);
        let idle = self.idle_ns.map_or(1_000, |ns| self.permille(ns, self.allowed_cpus * CPU));
        of_thread.max(of_quota).max(1_000_u64.saturating_sub(idle))
    }

    /// Whether CPU time limits the shards. A saturated node has a lower threshold.
    pub fn is_saturated(&self, was_saturated: bool) -> bool {
        let threshold = if was_saturated { RELIEVED_PERMILLE } else { SATURATED_PERMILLE };
        self.utilization_permille() >= threshold
    }

    /// Whether the shards outnumber the CPUs, and this process alone keeps those busy. A yield would
    /// otherwise lose a time slice to another process, or waste a system call.
    pub fn is_oversubscribed(&self) -> bool {
        (1..self.shards).contains(&self.allowed_cpus)
            && self.permille(self.process_ns, self.allowed_cpus * CPU) >= SATURATED_PERMILLE
    }
}

/// The latest decision about a node's CPUs.
#[derive(Debug, Default)]
pub struct CpuSaturation {
    /// When the latest saturation ends or has ended. It is 0 before the first.
    until: AtomicU64,
    is_oversubscribed: AtomicBool,
}

impl CpuSaturation {
    /// Makes the node count as saturated until this time.
    pub fn set_saturated_until(&self, until: Mono) {
        self.until.store(until.0, Ordering::Relaxed);
    }

    #[inline]
    pub(crate) fn is_saturated(&self, now: Mono) -> bool {
        now.0 < self.until.load(Ordering::Relaxed)
    }

    /// Whether the node is saturated, or was within the last `ms`.
    pub(crate) fn was_saturated_within(&self, now: Mono, ms: u64) -> bool {
        let until = Mono(self.until.load(Ordering::Relaxed));
        until > Mono(0) && now < until.plus_ms(ms)
    }

    /// Publishes [`CpuSample::is_oversubscribed`] to the shards.
    pub fn set_oversubscribed(&self, is_oversubscribed: bool) {
        self.is_oversubscribed.store(is_oversubscribed, Ordering::Relaxed);
    }

    /// See [`CpuSample::is_oversubscribed`].
    #[inline]
    pub fn is_oversubscribed(&self) -> bool {
        self.is_oversubscribed.load(Ordering::Relaxed)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns a sample of 100 ms on four CPUs, from times in ms.
    fn sample(shards: u64, [idle, process, all_shards, busiest]: [u64; 4]) -> CpuSample {
        const MS: u64 = 1_000_000;
        CpuSample {
            elapsed_ns: 100 * MS,
            shards,
            allowed_cpus: 4,
            idle_ns: Some(idle * MS),
            usable_millicpus: 4_000,
            process_ns: process * MS,
            shards_ns: all_shards * MS,
            busiest_shard_ns: busiest * MS,
        }
    }

    #[test]
    fn a_node_is_saturated_if_its_shards_lack_cpu_time() {
        let with_quota = |usable_millicpus, used| CpuSample {
            usable_millicpus,
            ..sample(4, [400 - used, used, used, used / 4])
        };
        let without_proc = CpuSample { idle_ns: None, ..sample(4, [0, 130, 120, 30]) };
        let cases = [
            ("half of the CPUs are idle", sample(4, [200, 200, 180, 50]), false),
            ("one shard is busy", sample(4, [290, 110, 100, 95]), true),
            ("the quota is used up", with_quota(2_000, 190), true),
            ("a quota of half a CPU is used up", with_quota(500, 48), true),
            ("a third of a quota of 1.5 CPUs is left", with_quota(1_500, 100), false),
            ("other processes take the rest", sample(4, [10, 130, 120, 30]), true),
            ("the idle time is unknown", without_proc, false),
            ("other processes take nearly all", sample(4, [0, 20, 20, 5]), false),
            ("compaction takes nearly all", sample(4, [0, 400, 20, 5]), false),
        ];
        for (situation, sample, expected) in cases {
            assert_eq!(sample.is_saturated(false), expected, "{situation}");
        }
    }

    #[test]
    fn saturation_ends_at_a_lower_utilization_than_it_begins() {
        let decisions =
            |idle| [false, true].map(|was| sample(4, [idle, 200, 200, 50]).is_saturated(was));
        assert_eq!([40, 80, 120].map(decisions), [[true, true], [false, true], [false, false]]);
    }

    #[test]
    fn oversubscription_needs_more_shards_than_cpus_and_nearly_all_of_their_time() {
        assert!(sample(8, [0, 390, 380, 50]).is_oversubscribed());
        assert!(!sample(4, [0, 390, 380, 95]).is_oversubscribed());
        assert!(!sample(8, [0, 200, 190, 25]).is_oversubscribed());
    }
}
