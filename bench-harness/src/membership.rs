//! Makes Millrace or Kafka nodes form a cluster, and checks that they have.

use std::net::{SocketAddr, SocketAddrV4};

use anyhow::{Context as _, Result};
use millrace_load::client::Client;
use millrace_net::messages::describe_quorum::{DescribeQuorumRequest, PartitionData, TopicData};
use millrace_net::messages::metadata::{MetadataRequest, MetadataResponse};

/// Returns the flags that make Millrace node number `id` of `nodes`, counted from 1.
pub(crate) fn millrace_membership(nodes: &[SocketAddrV4], id: usize) -> Vec<String> {
    let mut flags = vec![format!("--set=node.id={id}")];
    if id > 1 {
        flags.push(format!("--join={}", nodes[0]));
    }
    flags
}

/// Returns the settings that make Kafka node number `id` of `nodes`, counted from 1. Each controller
/// uses the port above its broker's.
pub(crate) fn kafka_membership(nodes: &[SocketAddrV4], id: usize) -> Vec<String> {
    let voters =
        nodes.iter().zip(1..).map(|(node, id)| format!("{id}@{}:{}", node.ip(), node.port() + 1));
    let voters = voters.collect::<Vec<_>>().join(",");
    vec![format!("node.id={id}"), format!("controller.quorum.voters={voters}")]
}

/// Returns the brokers and all topics of the cluster at `addr`.
pub(crate) fn cluster_metadata(addr: SocketAddr) -> Result<MetadataResponse> {
    Client::connect(addr)?.call(&MetadataRequest { topics: None, ..Default::default() }, 9)
}

/// Returns whether a cluster has an active controller, and `count` nodes that serve and vote.
pub(crate) fn has_nodes(addr: SocketAddr, count: usize) -> Result<bool> {
    Ok(cluster_metadata(addr)?.brokers.len() == count && active_controller(addr, count)? > 0)
}

/// Returns the ID of the quorum's leader. It fails unless the quorum has `voters` voters.
pub(crate) fn active_controller(addr: SocketAddr, voters: usize) -> Result<i32> {
    let partitions = vec![PartitionData { partition_index: 0 }];
    let topics = vec![TopicData { topic_name: "__cluster_metadata".to_owned(), partitions }];
    let response = Client::connect(addr)?.call(&DescribeQuorumRequest { topics }, 1)?;

    let mut quorums = response.topics.iter().flat_map(|topic| &topic.partitions);
    let complete = quorums.find(|quorum| quorum.current_voters.len() == voters);
    Ok(complete.context("not all nodes are voters")?.leader_id)
}
