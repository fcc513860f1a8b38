//! Shards that outnumber their processors go round.
//!
//! The scheduler lets a thread keep a processor for milliseconds. A shard would spend them on ever smaller turns for
//! its own few clients while all others wait, or sleep and be woken for each answer of another shard. One that gives way after it has
//! answered finds, when it is back, all that its clients and the other shards have for it, and takes that in one turn.
//!
//! Giving way is a loss where another program gets the processor, and a call in vain where nobody wants it. So it is
//! done only while the process by itself keeps its processors busy.

use millrace_io::Mono;

/// What a shard knows of the processors that it shares with others.
#[derive(Debug)]
pub(crate) struct Oversubscription {
    cpus: u64,
    /// When the process's CPU time was read last, and what it was, ns.
    looked: (Mono, u64),
    is_busy: bool,
}

impl Oversubscription {
    /// None if each shard can have a processor, or their number is not known (0).
    pub(crate) fn of(shards: u16, cpus: usize) -> Option<Self> {
        let oversubscription = Self { cpus: cpus as u64, looked: (Mono(0), 0), is_busy: false };
        (1..usize::from(shards)).contains(&cpus).then_some(oversubscription)
    }

    /// Whether the process has kept its processors busy of late.
    ///
    /// - `cpu_ns`: reads the CPU time of the process; called once in [`LOOK_NS`] at most.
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

/// Longer than a time slice, so that another program's shows; ns.
const LOOK_NS: u64 = 4_000_000;
/// Of their time, from which on processors are busy.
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
        let mut oversubscription = Oversubscription::of(8, 2).expect("a crowd");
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
