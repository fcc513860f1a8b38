//! Presents each shard as a separate broker when `millrace.shard.listeners` is set.
//!
//! A client then connects directly to the shard that owns a partition, so its requests never cross
//! shards. The cluster metadata still has one broker: responses split it into one id per shard, and
//! ids in requests are mapped back.
//!
//! ```text
//! node.id 1, 3 shards      advertised id    port
//! shard 0                  1                the first port
//! shard 1                  10001            the first port + 1
//! shard 2                  20001            the first port + 2
//! ```
//!
//! Every address serves every request, and clients of the main listener get the same metadata.

use millrace_io::ShardId;
use millrace_io::slab::Key;
use millrace_replication::image::{Partition, Topic};
use millrace_replication::{BrokerId, Image};

use crate::context::{Context, PartitionId};
use crate::network::Network;
use crate::setup::BoundListener;

/// Translates partition metadata for the clients of one listener.
pub(crate) struct ListenerView<'a> {
    pub(crate) image: &'a Image,
    cx: &'a Context,
    /// True if the listener has a separate address for each shard.
    has_shards: bool,
}

/// A partition's leader and offline replicas, as reported to clients.
pub(crate) struct AdvertisedReplicas {
    /// The leader's id, or -1 if there is none.
    pub(crate) leader: i32,
    pub(crate) offline: Vec<i32>,
    /// The id under which this node is advertised for the partition.
    own: i32,
    node: BrokerId,
}

impl ListenerView<'_> {
    /// Returns a partition's leader and offline replicas as this listener's clients see them. With
    /// per-shard addresses, this node appears under the id of the partition's shard.
    pub(crate) fn advertised(&self, topic: &Topic, partition: &Partition) -> AdvertisedReplicas {
        let node = BrokerId(self.cx.setup.node_id);
        let id = PartitionId { topic: topic.id, index: partition.index };
        let own = if self.has_shards {
            self.cx.setup.advertised_id(self.cx.owner_of(id))
        } else {
            node.0
        };

        let offline = self.image.offline_replicas(partition);
        // A replica in an offline log directory is not reported as the leader.
        let is_led = partition.leader != BrokerId::NONE && !offline.contains(&partition.leader);

        let mut advertised =
            AdvertisedReplicas { leader: BrokerId::NONE.0, offline: Vec::new(), own, node };
        advertised.offline = advertised.ids(&offline);
        if is_led {
            advertised.leader = advertised.id(partition.leader);
        }
        advertised
    }
}

impl AdvertisedReplicas {
    /// Returns the advertised id of a broker that holds the partition.
    pub(crate) fn id(&self, broker: BrokerId) -> i32 {
        if broker == self.node { self.own } else { broker.0 }
    }

    /// Applies [`Self::id`] to each broker.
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

    /// Returns the metadata translation for a connection's listener.
    pub(crate) fn listener_view<'a>(&self, cx: &'a Context, client: Key) -> ListenerView<'a> {
        let listener = self.listener_of(cx, client);
        let has_shards =
            listener.is_some_and(|listener| cx.setup.shard_ports(&listener.name).next().is_some());
        ListenerView { image: &cx.image, cx, has_shards }
    }

    /// Returns true if a partition belongs in a listing of this node's data. A shard's own address
    /// lists only that shard's partitions, so that a client does not get each one once per shard.
    pub(crate) fn is_listed_for(&self, cx: &Context, client: Key, partition: PartitionId) -> bool {
        if !has_replica(cx, partition) {
            return false;
        }

        let requested: Option<ShardId> =
            self.listener_of(cx, client).and_then(|listener| listener.shard);
        requested.is_none_or(|shard| cx.owner_of(partition) == shard)
    }
}

/// Returns true if this broker has a replica of the partition.
fn has_replica(cx: &Context, partition: PartitionId) -> bool {
    let this_broker = BrokerId(cx.setup.node_id);
    !cx.has_peers
        || cx
            .image
            .topic_by_id(partition.topic)
            .and_then(|topic| topic.partition(partition.index))
            .is_some_and(|partition| partition.replicas.contains(&this_broker))
}

/// Keeps the partitions that this broker leads.
pub(crate) fn led_here(cx: &Context, mut partitions: Vec<PartitionId>) -> Vec<PartitionId> {
    if cx.has_peers {
        let this_broker = BrokerId(cx.setup.node_id);
        let leader = |id: &PartitionId| {
            let topic = cx.image.topic_by_id(id.topic)?;
            Some(topic.partition(id.index)?.leader)
        };
        partitions.retain(|id| leader(id) == Some(this_broker));
    }
    partitions
}
