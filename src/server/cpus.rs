//! How many shards a broker has, and where they run.

use millrace_io::ticket::SHARDS_MAX;

/// As many as were asked for, else one less than the process has CPUs: the kernel's network, what is written
/// and compacted behind, and the machine's other programs run on the last one. On two CPUs a second shard
/// made a broker slower whose clients ran beside it, and one shard serves more than their network takes.
pub(crate) fn shard_count(asked: Option<u16>, cpus: usize) -> u16 {
    let fitting = u16::try_from(cpus.saturating_sub(1)).unwrap_or(SHARDS_MAX);
    asked.unwrap_or(fitting).clamp(1, SHARDS_MAX)
}

/// A CPU for each of several shards, where each can have one of its own and one is left. The first ones, which
/// serve most interrupts, are left to others. Without one to spare, whatever else runs takes a shard's CPU for
/// milliseconds, and a shard that is bound to it cannot go elsewhere. A container that gets the time of fewer CPUs
/// than it may run on is left to the scheduler, too: its neighbours would choose the same ones.
pub(super) fn shard_cpus(shards: u16, cpus: usize, allowed: &[usize]) -> Vec<usize> {
    let free = allowed.len().checked_sub(usize::from(shards));
    match free {
        Some(free @ 1..) if shards > 1 && allowed.len() == cpus => allowed[free..].to_vec(),
        _ => Vec::new(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn without_a_number_one_cpu_is_left_to_others() {
        let counts = [1, 2, 3, 16].map(|cpus| shard_count(None, cpus));
        assert_eq!(counts, [1, 1, 2, 15]);
        assert_eq!(shard_count(Some(4), 2), 4, "as many as were asked for");
    }

    #[test]
    fn shards_have_cpus_of_their_own_only_where_nobody_else_chooses_the_same() {
        assert_eq!(shard_cpus(2, 4, &[0, 1, 2, 3]), [2, 3]);
        assert_eq!(shard_cpus(2, 3, &[3, 5, 7]), [5, 7]);
        assert!(shard_cpus(2, 2, &[5, 7]).is_empty(), "none is left for others");
        assert!(shard_cpus(1, 4, &[0, 1, 2, 3]).is_empty(), "one goes where there is room");
        assert!(shard_cpus(3, 2, &[0, 1]).is_empty(), "more shards than CPUs");
        assert!(shard_cpus(2, 3, &[0, 1, 2, 3]).is_empty(), "the time of three CPUs on four");
        assert!(shard_cpus(2, 2, &[]).is_empty(), "unknown");
    }
}
