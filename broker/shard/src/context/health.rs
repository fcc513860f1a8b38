//! What the components of a shard know about the health of their node.

use std::sync::Arc;

use millrace_io::{Mono, ShardId};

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
    /// Until when `acks=1` need not wait for the ISR (`metadata/lease.rs`). It is `None` while the
    /// controller in this process grants the lease, because that one fences no broker of its own.
    pub lease_until: Option<Mono>,
}

impl NodeHealth {
    #[inline]
    pub(crate) fn holds_lease(&self, now: Mono) -> bool {
        self.lease_until.is_none_or(|until| now < until)
    }

    pub(crate) fn is_shard_stalled(&self, shard: ShardId) -> bool {
        self.stalls.shards.get(usize::from(shard.0)).is_some_and(|status| status.is_stalled)
    }
}
