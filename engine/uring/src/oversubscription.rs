//! Yields the CPU between turns when there are more shards than CPUs.
//!
//! The scheduler lets a thread keep a CPU for milliseconds. A shard would spend that time on ever
//! smaller turns for its few clients while the other shards wait, or it would sleep and wake for
//! each response from another shard. A shard that yields after responding handles all the work that
//! accumulated meanwhile in one turn.
//!
//! Yielding hurts if another process gets the CPU, and wastes a system call if no thread wants it.
//! A shard therefore yields only while this process alone keeps its CPUs busy.

use millrace_io::Mono;

/// Tracks the load on the CPUs that a shard shares with other shards.
#[derive(Debug)]
pub(crate) struct Oversubscription {
    cpus: u64,
    sampled_at: Mono,
    /// The process's CPU time at the last sample.
    sampled_cpu_ns: u64,
    is_busy: bool,
}

impl Oversubscription {
    /// Returns `None` if there is a CPU for each shard, or if `cpus` is 0 (unknown).
    pub(crate) fn of(shards: u16, cpus: usize) -> Option<Self> {
        let oversubscription =
            Self { cpus: cpus as u64, sampled_at: Mono(0), sampled_cpu_ns: 0, is_busy: false };
        (1..usize::from(shards)).contains(&cpus).then_some(oversubscription)
    }

    /// Returns whether the process has recently kept its CPUs busy. `cpu_ns` reads the process's
    /// CPU time and is called at most once per [`SAMPLE_INTERVAL_NS`].
    pub(crate) fn is_busy(&mut self, now: Mono, cpu_ns: impl FnOnce() -> u64) -> bool {
        let elapsed_ns = now.since(self.sampled_at);
        if elapsed_ns >= SAMPLE_INTERVAL_NS {
            let total_ns = cpu_ns();
            let used_ns = total_ns.saturating_sub(self.sampled_cpu_ns);
            self.is_busy = used_ns / self.cpus >= elapsed_ns / 8 * BUSY_EIGHTHS;
            self.sampled_at = now;
            self.sampled_cpu_ns = total_ns;
        }
        self.is_busy
    }
}

/// The sampling interval. It is longer than a time slice, so that the CPU use of other processes is
/// visible.
const SAMPLE_INTERVAL_NS: u64 = 4_000_000;
/// The utilization, in eighths, at which the CPUs count as busy.
const BUSY_EIGHTHS: u64 = 7;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn oversubscription_needs_more_shards_than_cpus() {
        let is_oversubscribed = [(1, 1), (2, 2), (2, 0), (2, 1), (8, 7)]
            .map(|(shards, cpus)| Oversubscription::of(shards, cpus).is_some());
        assert_eq!(is_oversubscribed, [false, false, false, true, true]);
    }

    #[test]
    fn processors_are_busy_while_the_process_has_nearly_all_of_their_time() {
        let mut oversubscription = Oversubscription::of(8, 2).expect("more shards than CPUs");
        let mut is_busy_at = |intervals: u64, used: u64| {
            oversubscription
                .is_busy(Mono(intervals * SAMPLE_INTERVAL_NS), || used * SAMPLE_INTERVAL_NS)
        };

        // The arguments are the time and the total CPU time so far, both in sampling intervals.
        assert!(!is_busy_at(10, 1), "at rest");
        assert!(is_busy_at(11, 3), "both, all the time");
        assert!(!is_busy_at(12, 4), "another program has one");
        assert!(is_busy_at(22, 22));
        assert!(
            oversubscription
                .is_busy(Mono(23 * SAMPLE_INTERVAL_NS - 1), || panic!("no sample is due"))
        );
    }
}
