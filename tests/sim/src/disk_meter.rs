//! Measures the simulated disk for the broker, as the server's thread does with a real one.

use std::sync::Arc;
use std::sync::mpsc::{self, Receiver};

use millrace_engine::{DiskBudget, SpaceLevel};
use millrace_shard::health::space_interval_ms;
use millrace_shard::{DiskSpace, MessageBatch, Shard};
use millrace_world::World;

use crate::plan::MS;

/// The budget of one process, whose log directories share one disk.
pub(crate) struct DiskMeter {
    budget: Arc<DiskBudget>,
    requests: Receiver<()>,
    next_at: u64,
}

impl DiskMeter {
    /// Gives the budget to shards that have not run yet.
    pub(crate) fn attach(shards: &mut [Shard]) -> Self {
        let (sender, requests) = mpsc::sync_channel(1);
        let budget = Arc::new(DiskBudget::new(shards[0].setup().shards, sender));
        for shard in shards {
            shard.set_disk_budgets(vec![Arc::clone(&budget); shard.setup().log_dirs.len()]);
        }
        Self { budget, requests, next_at: 0 }
    }

    /// Returns when a full disk is measured next. The server's thread then wakes all shards.
    pub(crate) fn wake(&self) -> Option<u64> {
        (self.budget.usage().level == SpaceLevel::Full).then_some(self.next_at)
    }

    /// Measures the disk if that was requested or is due.
    pub(crate) fn poll(&mut self, world: &mut World<MessageBatch>, shards: &mut [Shard]) {
        if self.requests.try_recv().is_err() && world.time() < self.next_at {
            return;
        }

        world.disk_mut().collect_garbage();
        let bytes_total = world.disk_size();
        let bytes_usable = world.disk().capacity_bytes().saturating_sub(world.disk().used_bytes());
        self.budget.measure(|| Some((bytes_total, bytes_usable)));
        self.next_at = world.time() + space_interval_ms(self.budget.usage().level) * MS;

        let space = DiskSpace { bytes_total, bytes_usable, is_read_only: false };
        for shard in shards {
            shard.set_disk_space(vec![Some(space); shard.setup().log_dirs.len()]);
        }
    }
}
