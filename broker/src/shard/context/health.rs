//! What the components of a shard know about the health of their node.

use std::sync::Arc;

use millrace_io::{Mono, ShardId};
use millrace_replication::BrokerId;

use crate::health::Stalls;

/// Shard 0 decides the condition and sends it to all shards (`metadata/health.rs`).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum NodeCondition {
    #[default]
    Healthy,
    /// A disk or a shard is stalled, or the node is unreachable. Its followers do not fetch.
    Sick,
    /// The node is sick and has lost its leaderships, but its image cannot show that, because the
    /// metadata log is stalled. It serves neither metadata nor replicated partitions.
    Outdated,
}

#[derive(Debug, Default)]
pub(crate) struct NodeHealth {
    pub condition: NodeCondition,
    pub stalls: Arc<Stalls>,
    /// When a follower last fetched from any shard, which proves that the node can be reached.
    pub follower_fetched_at: Option<Mono>,
    /// The followers that this node keeps out of its ISRs, in order (`metadata/slow_followers.rs`).
    pub slow_followers: Arc<[BrokerId]>,
}

impl NodeHealth {
    pub(crate) fn is_shard_stalled(&self, shard: ShardId) -> bool {
        self.stalls.shards.get(usize::from(shard.0)).is_some_and(|status| status.is_stalled)
    }
}
