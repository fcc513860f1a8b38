//! DescribeQuorum, versions 0 to 2: lists the voters and observers. Source: KIP-595, KIP-836.

use millrace_net::ErrorCode;
use millrace_net::messages::describe_quorum::{
    DescribeQuorumRequest, DescribeQuorumResponse, PartitionData, ResponsePartitionData,
    ResponseTopicData,
};
use millrace_wire::CLUSTER_METADATA_TOPIC;

use crate::api::Handler;
use crate::context::{MetadataLogPayload, MetadataLogRequest, MetadataLogResponse};
use crate::network::ReplyTo;

impl Handler<'_> {
    /// Queries shard 0, which owns the metadata log, for the quorum state.
    pub(crate) fn describe_quorum(&mut self, to: &ReplyTo, body: DescribeQuorumRequest) {
        if let [topic] = &body.topics[..]
            && topic.topic_name == CLUSTER_METADATA_TOPIC
            && topic.partitions == [PartitionData { partition_index: 0 }]
        {
            return self.request_metadata(
                to,
                MetadataLogRequest::Observers,
                |handler, to, reply| {
                    handler.reply(to, &describe(reply));
                },
            );
        }

        // A request for anything but the metadata partition fails for each of its partitions.
        let topics = body.topics.into_iter().map(|topic| ResponseTopicData {
            topic_name: topic.topic_name,
            partitions: topic.partitions.iter().map(unknown).collect(),
        });
        let response = DescribeQuorumResponse { topics: topics.collect(), ..Default::default() };
        self.reply(to, &response);
    }
}

/// Builds the response. One with an error refers the client to the current leader.
fn describe(reply: MetadataLogResponse) -> DescribeQuorumResponse {
    let error_code = reply.error.code();
    let leader_id = reply.leader_id;
    let leader_epoch = reply.leader_epoch;
    let mut partition =
        ResponsePartitionData { error_code, leader_id, leader_epoch, ..Default::default() };
    let mut response = DescribeQuorumResponse::default();

    if let MetadataLogPayload::Quorum(quorum) = reply.payload {
        partition.high_watermark = quorum.high_watermark;
        partition.current_voters = quorum.voters;
        partition.observers = quorum.observers;
        response.nodes = quorum.nodes;
    }

    let topic_name = CLUSTER_METADATA_TOPIC.to_owned();
    response.topics.push(ResponseTopicData { topic_name, partitions: vec![partition] });
    response
}

fn unknown(partition: &PartitionData) -> ResponsePartitionData {
    ResponsePartitionData {
        partition_index: partition.partition_index,
        error_code: ErrorCode::UnknownTopicOrPartition.code(),
        error_message: Some("only the metadata log has a quorum".to_owned()),
        ..Default::default()
    }
}
