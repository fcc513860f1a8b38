//! ListPartitionReassignments, version 0. Source: KIP-455.

use millrace_net::messages::list_partition_reassignments::{
    ListPartitionReassignmentsRequest, ListPartitionReassignmentsResponse,
    OngoingPartitionReassignment, OngoingTopicReassignment,
};
use millrace_replication::BrokerId;
use millrace_replication::image::{Partition, Topic};
use millrace_wire::WireError;

use crate::shard::api::Handler;
use crate::shard::network::Request;

impl Handler<'_> {
    /// Responds from the image. Even on a single node, a metadata log written by a larger cluster
    /// may contain reassignments.
    pub(crate) fn handle_list_partition_reassignments(
        &mut self,
        request: &Request,
    ) -> Result<(), WireError> {
        let body: ListPartitionReassignmentsRequest = request.decode()?;
        let all = |topic: &Topic| ongoing(topic, topic.partitions());
        let topics: Vec<OngoingTopicReassignment> = match &body.topics {
            None => self.cx.image.topics().filter_map(|topic| all(topic)).collect(),
            Some(topics) => topics
                .iter()
                .filter_map(|requested| {
                    let topic = self.cx.image.topic(&requested.name)?;
                    let indexes = requested.partition_indexes.iter();
                    ongoing(topic, indexes.filter_map(|index| topic.partition(*index)))
                })
                .collect(),
        };
        let response = ListPartitionReassignmentsResponse {
            error_message: None,
            topics,
            ..ListPartitionReassignmentsResponse::default()
        };
        self.network.reply(self.cx, &request.to, &response);
        Ok(())
    }
}

/// Returns the topic's partitions that are being reassigned, or `None` if there are none.
fn ongoing<'a>(
    topic: &Topic,
    partitions: impl Iterator<Item = &'a Partition>,
) -> Option<OngoingTopicReassignment> {
    let ids = |brokers: &[BrokerId]| brokers.iter().map(|broker| broker.0).collect();
    let partitions: Vec<OngoingPartitionReassignment> = partitions
        .filter(|it| !it.adding_replicas.is_empty() || !it.removing_replicas.is_empty())
        .map(|partition| OngoingPartitionReassignment {
            partition_index: partition.index,
            replicas: ids(&partition.replicas),
            adding_replicas: ids(&partition.adding_replicas),
            removing_replicas: ids(&partition.removing_replicas),
        })
        .collect();
    let name = topic.name.to_string();
    (!partitions.is_empty()).then_some(OngoingTopicReassignment { name, partitions })
}
