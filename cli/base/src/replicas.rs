//! The replication factor of a topic.

use std::collections::BTreeSet;

use millrace_collections::CollectTree as _;
use millrace_net::messages::metadata::MetadataResponseTopic;

use crate::cluster::{Cluster, node_of};
use crate::output;

/// The replication factor that a warning suggests, if there are enough nodes.
const RECOMMENDED_REPLICAS: usize = 3;

/// Warns that the broker's default gave a new topic one replica, if the cluster could hold more.
pub fn warn_of_single_replica(cluster: &Cluster, name: &str) {
    let nodes: BTreeSet<_> = cluster.brokers().keys().copied().map(node_of).collect_tree();
    let factor = nodes.len().min(RECOMMENDED_REPLICAS);
    if factor <= 1 {
        return;
    }

    // With two nodes, a setting would also keep later topics from getting a third replica.
    let remedy = if factor < RECOMMENDED_REPLICAS {
        "add a third node"
    } else {
        "check default.replication.factor on the brokers"
    };
    output::warn(&format!(
        "topic {name} was created with one replica, so it does not survive the loss of a node; run \
         `millrace topic alter {name} --replication-factor {factor} --execute`, and {remedy}"
    ));
}

/// Returns the largest number of replicas among a topic's partitions.
pub fn replication(topic: &MetadataResponseTopic) -> usize {
    topic.partitions.iter().map(|partition| partition.replica_nodes.len()).max().unwrap_or(0)
}
