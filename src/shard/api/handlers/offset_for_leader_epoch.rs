//! OffsetForLeaderEpoch, versions 2 to 4. Source: KIP-101, KIP-320.

use millrace_authorizer::{CLUSTER_NAME, Operation, ResourceKind};
use millrace_net::ErrorCode;
use millrace_net::messages::offset_for_leader_epoch::{
    EpochEndOffset, OffsetForLeaderEpochRequest, OffsetForLeaderEpochResponse,
    OffsetForLeaderTopicResult,
};
use millrace_wire::WireError;

use crate::shard::api::Handler;
use crate::shard::api::handlers::gather::{Gathered, Item, Place};
use crate::shard::context::{OwnerRequest, OwnerResponse, PartitionId};
use crate::shard::network::{Request, unless_denied};

impl Handler<'_> {
    pub(crate) fn handle_offset_for_leader_epoch(
        &mut self,
        request: &Request,
    ) -> Result<(), WireError> {
        let body: OffsetForLeaderEpochRequest = request.decode()?;
        let mut response = OffsetForLeaderEpochResponse::default();
        let mut items = Vec::new();
        let client = request.to.client;
        let is_broker = self.network.sees(
            client,
            Operation::ClusterAction,
            (ResourceKind::Cluster, CLUSTER_NAME),
        );
        for topic in &body.topics {
            let is_granted =
                is_broker || self.network.may_topic(client, Operation::Describe, &topic.topic);
            let image = self.cx.image.topic(&topic.topic).filter(|_| is_granted);
            let mut partitions = Vec::with_capacity(topic.partitions.len());
            for partition in &topic.partitions {
                let index = partition.partition;
                let known = image.filter(|topic| topic.partition(index).is_some());
                if let Some(image) = known {
                    items.push(Item {
                        partition: PartitionId { topic: image.id, index },
                        request: OwnerRequest::EpochEnd {
                            current_leader_epoch: partition.current_leader_epoch,
                            leader_epoch: partition.leader_epoch,
                        },
                        place: (response.topics.len(), partitions.len()),
                    });
                }
                let error = match known {
                    Some(_) => ErrorCode::None,
                    None => unless_denied(is_granted, ErrorCode::UnknownTopicOrPartition),
                };
                partitions.push(EpochEndOffset {
                    error_code: error.code(),
                    partition: index,
                    ..EpochEndOffset::default()
                });
            }
            let topic = topic.topic.clone();
            response.topics.push(OffsetForLeaderTopicResult { topic, partitions });
        }
        self.gather(&request.to, Gathered::EpochEnds(response), items);
        Ok(())
    }
}

impl Place for OffsetForLeaderEpochResponse {
    fn place(&mut self, (topic, partition): (usize, usize), response: OwnerResponse) {
        let OwnerResponse::EpochEnd(result) = response else { return };
        let place = &mut self.topics[topic].partitions[partition];
        match result {
            Ok((leader_epoch, end_offset)) => {
                place.leader_epoch = leader_epoch;
                place.end_offset = end_offset;
            }
            Err(error) => place.error_code = error.code(),
        }
    }
}
