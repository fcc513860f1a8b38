//! One broker a shard: how clients see this node where `millrace.shard.listeners` is set.
//!
//! A client that reaches each shard at an address of its own goes to a partition's owner by itself, and
//! none of its requests crosses the mesh. The metadata has one broker all the same: it is taken apart in
//! answers, and what clients say is put together again.
//!
//! ```text
//!  node.id 1, 3 shards      told as       at
//!  shard 0                  1             the first port
//!  shard 1                  10001         the next
//!  shard 2                  20001         the one behind
//! ```
//!
//! Any address serves any request, and a client of the listener itself is told the same.

use millrace_io::ShardId;
use millrace_io::slab::Key;
use millrace_replication::image::{Partition, Topic};
use millrace_replication::{BrokerId, Image};

use crate::setup::{BoundListener, Setup};
use crate::shard::context::Context;
use crate::shard::context::partition::{PartitionId, owner_of};
use crate::shard::network::Network;

/// What the clients of one listener are told of partitions.
pub(crate) struct Telling<'a> {
    pub(crate) image: &'a Image,
    setup: &'a Setup,
    /// Its shards have addresses of their own.
    has_shards: bool,
}

/// Who holds a partition, as clients are told.
pub(crate) struct Holders {
    /// -1 for nobody.
    pub(crate) leader: i32,
    /// Replicas that cannot serve.
    pub(crate) offline: Vec<i32>,
    /// What a broker is called that holds it.
    own: i32,
    node: BrokerId,
}

impl Telling<'_> {
    /// Who holds a partition.
    pub(crate) fn holders(&self, topic: &Topic, partition: &Partition) -> Holders {
        let node = BrokerId(self.setup.node_id);
        let id = PartitionId { topic: topic.id, index: partition.index };
        let own = if self.has_shards {
            self.setup.reported_id(owner_of(id, self.setup.shards))
        } else {
            node.0
        };
        let offline = self.image.offline_replicas(partition);
        // Nobody leads from a log directory that is missing.
        let is_led = partition.leader != BrokerId::NONE && !offline.contains(&partition.leader);
        let mut holders = Holders { leader: BrokerId::NONE.0, offline: Vec::new(), own, node };
        holders.offline = holders.ids(&offline);
        if is_led {
            holders.leader = holders.id(partition.leader);
        }
        holders
    }
}

impl Holders {
    /// What clients call a broker that holds the partition.
    pub(crate) fn id(&self, broker: BrokerId) -> i32 {
        if broker == self.node { self.own } else { broker.0 }
    }

    /// The same of several.
    pub(crate) fn ids(&self, brokers: &[BrokerId]) -> Vec<i32> {
        brokers.iter().map(|broker| self.id(*broker)).collect()
    }
}

impl Network {
    pub(crate) fn listener_of<'a>(
        &self,
        cx: &'a Context,
        client: Key,
    ) -> Option<&'a BoundListener> {
        let client = self.clients.get(client)?;
        cx.setup.listeners.get(usize::from(client.listener))
    }

    /// What the client of a connection is told.
    pub(crate) fn telling<'a>(&self, cx: &'a Context, client: Key) -> Telling<'a> {
        let listener = self.listener_of(cx, client);
        let has_shards = listener.is_some_and(|it| cx.setup.shard_ports(&it.name).next().is_some());
        Telling { image: &cx.image, setup: &cx.setup, has_shards }
    }

    /// Whether a client that asks for what this node has means a partition: at a shard's own address it
    /// means that shard's, or it would be told everything once for each.
    pub(crate) fn is_wanted(&self, cx: &Context, client: Key, partition: PartitionId) -> bool {
        if !has_replica(cx, partition) {
            return false;
        }
        let requested: Option<ShardId> =
            self.listener_of(cx, client).and_then(|listener| listener.shard);
        requested.is_none_or(|shard| owner_of(partition, cx.setup.shards) == shard)
    }
}

/// Whether this broker holds a partition.
fn has_replica(cx: &Context, partition: PartitionId) -> bool {
    let me = BrokerId(cx.setup.node_id);
    !cx.has_peers
        || cx
            .image
            .topic_by_id(partition.topic)
            .and_then(|topic| topic.partition(partition.index))
            .is_some_and(|known| known.replicas.contains(&me))
}

/// Those of some partitions that this broker leads.
pub(crate) fn led_here(cx: &Context, mut partitions: Vec<PartitionId>) -> Vec<PartitionId> {
    if cx.has_peers {
        let me = BrokerId(cx.setup.node_id);
        let leader = |id: &PartitionId| {
            let topic = cx.image.topic_by_id(id.topic)?;
            Some(topic.partition(id.index)?.leader)
        };
        partitions.retain(|id| leader(id) == Some(me));
    }
    partitions
}
