//! DescribeProducers, version 0. Source: KIP-664.

use millrace_authorizer::Operation;
use millrace_net::ErrorCode;
use millrace_net::messages::describe_producers::{
    DescribeProducersRequest, DescribeProducersResponse, PartitionResponse, TopicRequest,
    TopicResponse,
};
use millrace_replication::controller::check_topic_name;

use crate::api::Handler;
use crate::api::handlers::amplification::is_repetitive;
use crate::api::handlers::gather::Gather;
use crate::context::{OwnerRequest, OwnerResponse};
use crate::network::ReplyTo;

impl Handler<'_> {
    pub(crate) fn describe_producers(&mut self, to: &ReplyTo, body: DescribeProducersRequest) {
        let partitions = body
            .topics
            .iter()
            .flat_map(|topic| topic.partition_indexes.iter().map(|index| (index, &topic.name)));
        if is_repetitive(partitions) {
            return self.refuse_excessive(to);
        }

        let plan = move |handler: &mut Handler<'_>,
                         to: &ReplyTo,
                         gather: &mut Gather,
                         topic: TopicRequest| {
            let find = handler.partitions_for(to, Operation::Read, &topic.name);
            let partitions = topic.partition_indexes.iter().map(|&partition_index| {
                let mut id = find(partition_index);
                // Kafka has a message for an unknown topic, but not for an unknown partition.
                let is_unknown = id == Err(ErrorCode::UnknownTopicOrPartition)
                    && handler.cx.image.topic(&topic.name).is_none();
                if is_unknown && check_topic_name(&topic.name).is_err() {
                    id = Err(ErrorCode::InvalidTopicException);
                }
                PartitionResponse {
                    partition_index,
                    error_code: gather.try_add(id, OwnerRequest::Producers),
                    error_message: is_unknown.then(|| "there is no such topic".to_owned()),
                    ..Default::default()
                }
            });
            let partitions = partitions.collect();
            TopicResponse { name: topic.name.clone(), partitions }
        };

        self.gather_topics(to, body.topics.into_iter(), plan, |handler, to, topics, results| {
            let mut response = DescribeProducersResponse { topics, ..Default::default() };
            // Only the partitions without an error were queried, and the results match them.
            let partitions = response.topics.iter_mut().flat_map(|topic| &mut topic.partitions);
            for (partition, result) in
                partitions.filter(|partition| partition.error_code == 0).zip(results)
            {
                let OwnerResponse::Producers(result) = result else { continue };
                match result {
                    Ok(producers) => partition.active_producers = producers,
                    Err(error) => partition.error_code = error.code(),
                }
            }
            handler.reply(to, &response);
        });
    }
}
