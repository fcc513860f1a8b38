//! The work that each shard has done, from which a busy shard finds an idle one.

use millrace_io::ShardId;

use crate::metrics::counters::Counter;

/// The totals of the shards' work estimates, in ns. Each shard writes only its own.
#[derive(Debug)]
pub struct ShardLoads {
    totals: Box<[Total]>,
    /// The estimated cost of passing work to another shard and back, in ns.
    pub(crate) handoff_ns: u64,
}

/// Each total has its own cache lines, because it changes in most turns.
#[derive(Debug, Default)]
#[repr(align(128))]
struct Total(Counter);

impl ShardLoads {
    /// The cost of a handoff between threads, which is mostly that of two wake-ups.
    pub const HANDOFF_NS: u64 = 20_000;

    /// Creates the totals. With a lower `handoff_ns`, shards pass on smaller pieces of work.
    pub fn new(shards: u16, handoff_ns: u64) -> Self {
        Self { totals: (0..shards).map(|_| Total::default()).collect(), handoff_ns }
    }

    #[inline]
    pub(crate) fn add(&self, shard: ShardId, work_ns: usize) {
        self.totals[usize::from(shard.0)].0.add(work_ns as u64);
    }

    pub(crate) fn total_ns(&self, shard: ShardId) -> u64 {
        self.totals[usize::from(shard.0)].0.get()
    }
}
