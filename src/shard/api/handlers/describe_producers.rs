//! DescribeProducers, version 0. Source: KIP-664.

use millrace_authorizer::Operation;
use millrace_net::ErrorCode;
use millrace_net::messages::describe_producers::{
    DescribeProducersRequest, DescribeProducersResponse, PartitionResponse, ProducerState,
    TopicResponse,
};
use millrace_replication::controller::topic_name_check;
use millrace_wire::WireError;

use crate::shard::api::Handler;
use crate::shard::api::handlers::gather::{Gathered, Item, Place};
use crate::shard::context::{OwnerRequest, OwnerResponse, PartitionId};
use crate::shard::network::Request;

impl Handler<'_> {
    pub(crate) fn handle_describe_producers(&mut self, request: &Request) -> Result<(), WireError> {
        let body: DescribeProducersRequest = request.decode()?;
        let mut response = DescribeProducersResponse::default();
        let mut items = Vec::new();
        for topic in &body.topics {
            let is_granted =
                self.network.may_topic(request.to.client, Operation::Read, &topic.name);
            let image = self.cx.image.topic(&topic.name).filter(|_| is_granted);
            let is_name_bad = topic_name_check(&topic.name).is_err();
            let mut partitions = Vec::with_capacity(topic.partition_indexes.len());
            for index in topic.partition_indexes.iter().copied() {
                let known = image.filter(|topic| topic.partition(index).is_some());
                if let Some(image) = known {
                    items.push(Item {
                        partition: PartitionId { topic: image.id, index },
                        request: OwnerRequest::Producers,
                        place: (response.topics.len(), partitions.len()),
                    });
                }
                let error = match known {
                    Some(_) => ErrorCode::None,
                    None if !is_granted => ErrorCode::TopicAuthorizationFailed,
                    None if is_name_bad => ErrorCode::InvalidTopicException,
                    None => ErrorCode::UnknownTopicOrPartition,
                };
                // Kafka has an error message for an unknown topic, but not for an unknown
                // partition.
                let is_unknown = image.is_none() && is_granted;
                let message = is_unknown.then(|| "there is no such topic".to_owned());
                partitions.push(PartitionResponse {
                    partition_index: index,
                    error_code: error.code(),
                    error_message: message,
                    ..PartitionResponse::default()
                });
            }
            response.topics.push(TopicResponse { name: topic.name.clone(), partitions });
        }
        self.gather(&request.to, Gathered::Producers(response), items);
        Ok(())
    }
}

impl Place for DescribeProducersResponse {
    fn place(&mut self, (topic, partition): (usize, usize), response: OwnerResponse) {
        let OwnerResponse::Producers(result) = response else { return };
        let place = &mut self.topics[topic].partitions[partition];
        match result {
            Ok(producers) => {
                let each = producers.into_iter().map(|producer| ProducerState {
                    producer_id: producer.producer_id,
                    producer_epoch: producer.producer_epoch,
                    last_sequence: producer.last_sequence,
                    last_timestamp: producer.last_timestamp,
                    coordinator_epoch: producer.coordinator_epoch,
                    current_txn_start_offset: producer.current_txn_start_offset,
                });
                place.active_producers = each.collect();
            }
            Err(error) => place.error_code = error.code(),
        }
    }
}
