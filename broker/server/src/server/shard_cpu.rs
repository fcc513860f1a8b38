//! Publishes the CPU time of the shards' threads. The watchdog's thread reads their clocks, so the
//! measurement costs the shards nothing.

use std::sync::Arc;

use millrace_io::Mono;
use millrace_shard::setup::Setup;
use millrace_uring::ShardMonitor;

/// The period over which the share of a CPU is averaged.
const WINDOW_NS: u64 = 5_000_000_000;

/// The only writer of the shards' CPU counters.
pub(super) struct CpuMeter {
    setup: Arc<Setup>,
    /// Each shard, and its CPU time at the start of the window.
    shards: Vec<(ShardMonitor, u64)>,
    window_start: Mono,
}

impl CpuMeter {
    pub(super) fn new(setup: &Arc<Setup>, shards: Vec<ShardMonitor>, now: Mono) -> Self {
        let shards = shards.into_iter().map(|shard| (shard, 0)).collect();
        Self { setup: Arc::clone(setup), shards, window_start: now }
    }

    /// Publishes each shard's CPU time and, at the end of a window, its share of a CPU in that
    /// window.
    pub(super) fn sample(&mut self, now: Mono) {
        let elapsed_ns = now.since(self.window_start);
        let ends_window = elapsed_ns >= WINDOW_NS;
        if ends_window {
            self.window_start = now;
        }

        for ((shard, start_ns), counters) in
            self.shards.iter_mut().zip(&self.setup.shared.shard_counters)
        {
            // The shard has not started yet, or its thread has exited.
            let (Some(counters), Some(cpu_ns)) = (counters.get(), shard.cpu_ns()) else { continue };
            counters.cpu_ns.set(cpu_ns);
            if ends_window {
                let used_ns = cpu_ns.saturating_sub(std::mem::replace(start_ns, cpu_ns));
                counters.cpu_permille.set((used_ns / (elapsed_ns / 1000)).min(1000));
            }
        }
    }
}
