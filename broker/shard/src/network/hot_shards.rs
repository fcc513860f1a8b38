//! Finds the shards that should get no new connections, because a few of theirs keep them busy.
//!
//! Connections are otherwise placed by their number. That stays correct in a burst, whereas the load
//! that a new connection causes shows only later.

use millrace_io::{Mono, ShardId};

use crate::shared::shard_loads::ShardLoads;

/// The shortest time over which the work is averaged.
const WINDOW_NS: u64 = 1_000_000_000;
/// A shard with less work than this part of a CPU is never hot.
const HOT_PERCENT_MIN: u64 = 25;

#[derive(Debug)]
pub(super) struct HotShards {
    sampled_at: Mono,
    /// The total work of each shard at that time.
    totals_ns: Vec<u64>,
    are_hot: Vec<bool>,
}

impl HotShards {
    pub(super) fn new(shards: u16) -> Self {
        let shards = usize::from(shards);
        Self { sampled_at: Mono(0), totals_ns: vec![0; shards], are_hot: vec![false; shards] }
    }

    /// Returns for each shard whether its recent work exceeds twice the mean of the others. The least
    /// busy shard is therefore never hot.
    pub(super) fn sample(&mut self, now: Mono, loads: &ShardLoads) -> &[bool] {
        let elapsed_ns = now.since(self.sampled_at);
        if elapsed_ns < WINDOW_NS {
            return &self.are_hot;
        }
        self.sampled_at = now;

        let mut recent_ns = Vec::new();
        for (shard, total_ns) in (0..).zip(&mut self.totals_ns) {
            let previous_ns = std::mem::replace(total_ns, loads.total_ns(ShardId(shard)));
            recent_ns.push(total_ns.wrapping_sub(previous_ns));
        }

        let sum_ns: u64 = recent_ns.iter().sum();
        let others = recent_ns.len() as u64 - 1;
        for (is_hot, work_ns) in self.are_hot.iter_mut().zip(recent_ns) {
            let mean_ns = (sum_ns - work_ns).checked_div(others).unwrap_or(u64::MAX);
            *is_hot = work_ns / 2 > mean_ns && work_ns >= elapsed_ns / 100 * HOT_PERCENT_MIN;
        }
        &self.are_hot
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_shard_is_hot_while_it_is_busy_and_has_twice_the_work_of_the_others() {
        let loads = ShardLoads::new(3, 0);
        let mut hot_shards = HotShards::new(3);
        let mut now = Mono(0);
        let mut after_a_second = |work_ms: [usize; 3]| {
            for (shard, ms) in (0..).zip(work_ms) {
                loads.add(ShardId(shard), ms * 1_000_000);
            }
            now = now.plus_ms(1_000);
            hot_shards.sample(now, &loads).to_vec()
        };

        assert_eq!(after_a_second([100, 900, 300]), [false, true, false]);
        assert_eq!(after_a_second([500, 900, 500]), [false; 3], "all are busy");
        assert_eq!(after_a_second([0, 200, 0]), [false; 3], "none is busy");
    }
}
