//! The number of shards that `millrace.shards` selects. [`crate::Topology`] has the default.

use millrace_io::ticket::SHARDS_MAX;

/// Returns the requested number of shards, or else one less than the number of CPUs.
///
/// The last CPU is left to the kernel's network stack, writeback, compaction and other programs. On two
/// CPUs, a second shard slowed down a broker whose clients ran on the same machine.
pub fn shard_count(requested: Option<u16>, cpus: usize) -> u16 {
    let fitting = u16::try_from(cpus.saturating_sub(1)).unwrap_or(SHARDS_MAX);
    requested.unwrap_or(fitting).clamp(1, SHARDS_MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn default_count_leaves_one_cpu_free() {
        let counts = [1, 2, 3, 16].map(|cpus| shard_count(None, cpus));
        assert_eq!(counts, [1, 1, 2, 15]);
        assert_eq!(shard_count(Some(4), 2), 4, "as many as were asked for");
    }
}
