//! DescribeQuorum, versions 0 to 2: lists the voters and observers. Source: KIP-595, KIP-836.

use millrace_net::ErrorCode;
use millrace_net::messages::describe_quorum::{
    DescribeQuorumRequest, DescribeQuorumResponse, Listener, Node, PartitionData, ReplicaState,
    ResponsePartitionData, ResponseTopicData,
};
use millrace_replication::control::Voter;
use millrace_replication::controller::CLUSTER_METADATA_TOPIC;
use millrace_wire::{Uuid, WireError};

use crate::shard::api::Handler;
use crate::shard::api::handlers::fetch_metadata::Waiting;
use crate::shard::context::{Found, MetadataLogRequest, MetadataLogResponse, Observer, Standing};
use crate::shard::network::{ReplyTo, Request};

impl Handler<'_> {
    /// Queries shard 0, which owns the metadata log, for the quorum state.
    pub(crate) fn handle_describe_quorum(&mut self, request: &Request) -> Result<(), WireError> {
        let body: DescribeQuorumRequest = request.decode()?;
        let is_metadata = match body.topics.as_slice() {
            [topic] => {
                topic.topic_name == CLUSTER_METADATA_TOPIC
                    && matches!(topic.partitions.as_slice(), [PartitionData { partition_index: 0 }])
            }
            _ => false,
        };
        if is_metadata {
            self.request_metadata(Waiting::Quorum(request.to), MetadataLogRequest::Observers);
            return Ok(());
        }
        let topics = body.topics.into_iter().map(|topic| ResponseTopicData {
            topic_name: topic.topic_name,
            partitions: topic.partitions.iter().map(unknown).collect(),
        });
        let response = DescribeQuorumResponse { topics: topics.collect(), ..Default::default() };
        self.network.reply(self.cx, &request.to, &response);
        Ok(())
    }

    /// Builds the response. A single node uses the image, which holds only committed records.
    pub(super) fn finish_describe_quorum(&mut self, to: &ReplyTo, reply: MetadataLogResponse) {
        let response = if let Found::Quorum(standing) = reply.found {
            of_several(reply.leader, *standing)
        } else if let Found::Observers(known) = reply.found {
            self.describe_quorum(self.cx.now.wall.0, &known)
        } else {
            refused(&reply)
        };
        self.network.reply(self.cx, to, &response);
    }

    pub(super) fn describe_quorum(
        &self,
        now_ms: i64,
        observers: &[Observer],
    ) -> DescribeQuorumResponse {
        let node_id = self.cx.setup.node_id;
        let end_offset = self.cx.image.offset() + 1;
        let voter = ReplicaState {
            replica_id: node_id,
            // A static quorum does not identify its voters by directory id.
            replica_directory_id: Uuid::ZERO,
            log_end_offset: end_offset,
            last_fetch_timestamp: now_ms,
            last_caught_up_timestamp: now_ms,
        };
        let partition = ResponsePartitionData {
            leader_id: node_id,
            leader_epoch: self.cx.metadata_epoch.0,
            high_watermark: end_offset,
            current_voters: vec![voter],
            observers: observers.iter().map(observer_state).collect(),
            ..ResponsePartitionData::default()
        };
        DescribeQuorumResponse {
            topics: of_metadata(partition),
            // The controller runs inside the broker process and has no listener of its own.
            nodes: vec![Node { node_id, listeners: Vec::new() }],
            ..DescribeQuorumResponse::default()
        }
    }
}

fn of_metadata(partition: ResponsePartitionData) -> Vec<ResponseTopicData> {
    let topic_name = CLUSTER_METADATA_TOPIC.to_owned();
    vec![ResponseTopicData { topic_name, partitions: vec![partition] }]
}

/// Builds the error response that refers the client to the current leader.
fn refused(response: &MetadataLogResponse) -> DescribeQuorumResponse {
    let partition = ResponsePartitionData {
        error_code: response.error.code(),
        leader_id: response.leader.0,
        leader_epoch: response.leader.1,
        ..ResponsePartitionData::default()
    };
    DescribeQuorumResponse { topics: of_metadata(partition), ..Default::default() }
}

/// Builds the response for a multi-node quorum.
fn of_several((leader_id, leader_epoch): (i32, i32), standing: Standing) -> DescribeQuorumResponse {
    let partition = ResponsePartitionData {
        leader_id,
        leader_epoch,
        high_watermark: standing.high_watermark,
        current_voters: standing.voters.iter().map(observer_state).collect(),
        observers: standing.observers.iter().map(observer_state).collect(),
        ..ResponsePartitionData::default()
    };
    let listener = |(name, host, port)| Listener { name, host, port };
    let node = |voter: Voter| Node {
        node_id: voter.id.0,
        listeners: voter.endpoints.into_iter().map(listener).collect(),
    };
    DescribeQuorumResponse {
        topics: of_metadata(partition),
        nodes: standing.nodes.into_iter().map(node).collect(),
        ..DescribeQuorumResponse::default()
    }
}

fn observer_state(observer: &Observer) -> ReplicaState {
    ReplicaState {
        replica_id: observer.node.0,
        replica_directory_id: observer.node.1,
        log_end_offset: observer.offset,
        last_fetch_timestamp: observer.requested_ms,
        last_caught_up_timestamp: observer.caught_up_ms,
    }
}

fn unknown(partition: &PartitionData) -> ResponsePartitionData {
    ResponsePartitionData {
        partition_index: partition.partition_index,
        error_code: ErrorCode::UnknownTopicOrPartition.code(),
        error_message: Some("only the metadata log has a quorum".to_owned()),
        ..ResponsePartitionData::default()
    }
}
