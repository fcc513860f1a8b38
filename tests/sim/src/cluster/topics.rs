//! Describes topics whose replicas a scenario places itself.

use millrace_net::messages::create_topics::{CreatableReplicaAssignment, CreatableTopic};

use super::node::id_of;

/// Returns a topic that has a partition for each list of nodes, which the first of them leads.
pub(super) fn assigned_topic(
    name: &str,
    partitions: impl IntoIterator<Item = impl IntoIterator<Item = usize>>,
) -> CreatableTopic {
    let assignments = (0..).zip(partitions).map(|(partition_index, nodes)| {
        let broker_ids = nodes.into_iter().map(|node| id_of(node).0).collect();
        CreatableReplicaAssignment { partition_index, broker_ids }
    });

    CreatableTopic {
        name: name.to_owned(),
        num_partitions: -1,
        replication_factor: -1,
        assignments: assignments.collect(),
        configs: Vec::new(),
    }
}
