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
    /// The time of the last sample, and the process's CPU time then, in nanoseconds.
    looked: (Mono, u64),
    is_busy: bool,
}

impl Oversubscription {
    /// Returns `None` if there is a CPU for each shard, or if `cpus` is 0 (unknown).
    pub(crate) fn of(shards: u16, cpus: usize) -> Option<Self> {
        let oversubscription = Self { cpus: cpus as u64, looked: (Mono(0), 0), is_busy: false };
        (1..usize::from(shards)).contains(&cpus).then_some(oversubscription)
    }

    /// Returns whether the process has recently kept its CPUs busy. `cpu_ns` reads the process's
    /// CPU time and is called at most once per [`LOOK_NS`].
    pub(crate) fn is_busy(&mut self, now: Mono, cpu_ns: impl FnOnce() -> u64) -> bool {
        let passed_ns = now.since(self.looked.0);
        if passed_ns >= LOOK_NS {
            let (_, before_ns) = std::mem::replace(&mut self.looked, (now, cpu_ns()));
            let used_ns = self.looked.1.saturating_sub(before_ns);
            self.is_busy = used_ns / self.cpus >= passed_ns / 8 * BUSY_EIGHTHS;
        }
        self.is_busy
    }
}

/// The sampling interval. It is longer than a time slice, so that the CPU use of other processes is
/// visible.
const LOOK_NS: u64 = 4_000_000;
/// The utilization, in eighths, at which the CPUs count as busy.
const BUSY_EIGHTHS: u64 = 7;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_more_shards_than_processors_are_a_crowd() {
        let are = [(1, 1), (2, 2), (2, 0), (2, 1), (8, 7)]
            .map(|it| Oversubscription::of(it.0, it.1).is_some());
        assert_eq!(are, [false, false, false, true, true]);
    }

    #[test]
    fn processors_are_busy_while_the_process_has_nearly_all_of_their_time() {
        let mut oversubscription = Oversubscription::of(8, 2).expect("more shards than CPUs");
        let mut at = |looks: u64, used: u64| {
            oversubscription.is_busy(Mono(looks * LOOK_NS), || used * LOOK_NS)
        };
        assert!(!at(10, 1), "at rest");
        assert!(at(11, 3), "both, all the time");
        assert!(!at(12, 4), "another program has one");
        assert!(at(22, 22));
        assert!(
            oversubscription.is_busy(Mono(23 * LOOK_NS - 1), || panic!("it is not time to look"))
        );
    }
}
