//! The data path of share groups on one shard.
//!
//! - `leader` and `partition` run the share partitions of the partitions that this shard leads.
//! - `coordinator` runs share coordinators on the runtime.
//! - `client` takes requests from share partitions and group coordinators to the right coordinator.

mod client;
mod coordinator;
mod dead_letters;
mod extent;
mod known_losses;
mod leader;
mod partition;
mod progress;
mod settings;

use std::collections::BTreeMap;

use millrace_io::Mono;
use millrace_io::slab::{Key, Slab};
use millrace_io::ticket::REQUESTS_MAX;
use millrace_replication::ImageDelta;
use millrace_share::{ShareCoordinator, ShareKey};

pub(crate) use self::coordinator::{new_topic, share_coordinator_of};
pub(crate) use self::known_losses::WithKnownLosses;
use self::partition::{SharePartition, Task};
use crate::context::PartitionId;
use crate::coordinators::CoordinatorsMut;
use crate::coordinators::runtime::Runtime;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum ShareTimer {
    /// The locks or the cached extent of a share partition time out.
    Partition(Key),
    /// The backoff of a call is over.
    Retry(Key),
}

pub(super) struct Shares {
    pub(super) coordinators: Runtime<ShareCoordinator>,
    pub(super) progress: progress::Progress,
    client: client::Client,
    partitions: Slab<Box<SharePartition>>,
    by_key: BTreeMap<ShareKey, Key>,
    /// The keys of each partition's share partitions.
    by_partition: BTreeMap<PartitionId, Vec<Key>>,
    /// The share partitions' reads and writes in flight.
    tasks: Slab<(Key, Task)>,
    settings: settings::Cache,
    /// The number of waiters that were ever registered.
    waiters: u64,
}

impl Shares {
    pub(super) fn new() -> Self {
        Self {
            coordinators: Runtime::new(),
            progress: progress::Progress::default(),
            client: client::Client::new(),
            // A share partition has at most three tasks, and those of unloaded ones may remain.
            partitions: Slab::new(REQUESTS_MAX / 8),
            by_key: BTreeMap::new(),
            by_partition: BTreeMap::new(),
            tasks: Slab::new(REQUESTS_MAX),
            settings: settings::Cache::default(),
            waiters: 0,
        }
    }

    pub(super) fn next_deadline(&self) -> Option<Mono> {
        self.coordinators.next_deadline()
    }
}

impl CoordinatorsMut<'_> {
    pub(super) fn on_share_timer(&mut self, timer: ShareTimer) {
        match timer {
            ShareTimer::Partition(key) => self.with_share_partition(key, SharePartition::on_timer),
            ShareTimer::Retry(call) => self.attempt_call(call),
        }
    }

    pub(super) fn apply_share_delta(&mut self, delta: &ImageDelta) {
        self.delete_share_topics(delta);
        self.reroute_calls();
        if self.state.shares.settings.invalidate(self.cx, delta) {
            self.reconfigure_share_partitions();
        }
    }
}
