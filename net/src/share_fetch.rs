//! What ShareFetch needs beyond its generated codec: a response whose records are file ranges, and
//! conversions that let one code path serve ShareAcknowledge as a fetch of nothing.

use bytes::Bytes;
use millrace_io::{Chunk, recycle};
use millrace_wire::Writer;
use millrace_wire::field::{self, Form};

use crate::api_key::ApiKey;
use crate::frame::LENGTH_BYTES;
use crate::header::append_response_header;
use crate::messages::share_acknowledge::{
    self as acknowledge, ShareAcknowledgeRequest, ShareAcknowledgeResponse,
};
use crate::messages::share_fetch::{
    AcknowledgementBatch, FetchPartition, FetchTopic, ShareFetchRequest, ShareFetchResponse,
};

/// The share session epoch that opens a session.
pub const OPENING_EPOCH: i32 = 0;
/// The share session epoch that closes a session.
pub const CLOSING_EPOCH: i32 = -1;

/// Returns the epoch of the request that follows one with `epoch`.
pub fn next_epoch(epoch: i32) -> i32 {
    epoch.checked_add(1).unwrap_or(1)
}

/// What a member reports about an acquired offset. The discriminants are the protocol's.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(i8)]
pub enum Acknowledgement {
    /// The offset has no record.
    Gap = 0,
    /// The record was processed.
    Accept = 1,
    /// The record is to be delivered again.
    Release = 2,
    /// The record cannot be processed, and is not delivered again.
    Reject = 3,
    /// The record is still being processed, so its lock starts again.
    Renew = 4,
}

impl Acknowledgement {
    /// Returns the type with this code, if there is one.
    pub fn from_code(code: i8) -> Option<Self> {
        let all = [Self::Gap, Self::Accept, Self::Release, Self::Reject, Self::Renew];
        all.get(usize::try_from(code).ok()?).copied()
    }
}

/// Encodes a response frame. `records` has one chunk for each partition with acquired records, in
/// order, and replaces the partitions' `records` fields.
pub fn response_chunks(
    response: &ShareFetchResponse,
    version: i16,
    correlation_id: i32,
    records: Vec<Chunk>,
) -> Vec<Chunk> {
    let mut writer = Writer::over(recycle::take());
    append_response_header(&mut writer, ApiKey::ShareFetch, version, correlation_id);
    writer.i32(response.throttle_time_ms);
    writer.i16(response.error_code);
    field::write_nullable_message(&mut writer, Form::Compact, response.error_message.as_deref());
    writer.i32(response.acquisition_lock_timeout_ms);
    writer.compact_array_count(Some(response.responses.len()));

    // These are the positions in `writer` at which the records belong.
    let mut positions = Vec::with_capacity(records.len());
    for topic in &response.responses {
        writer.uuid(topic.topic_id);
        writer.compact_array_count(Some(topic.partitions.len()));
        for partition in &topic.partitions {
            writer.i32(partition.partition_index);
            writer.i16(partition.error_code);
            field::write_nullable_message(
                &mut writer,
                Form::Compact,
                partition.error_message.as_deref(),
            );
            writer.i16(partition.acknowledge_error_code);
            field::write_nullable_message(
                &mut writer,
                Form::Compact,
                partition.acknowledge_error_message.as_deref(),
            );
            partition.current_leader.encode(&mut writer, version);

            let acquired = &partition.acquired_records;
            if !acquired.is_empty()
                && let Some(chunk) = records.get(positions.len())
            {
                // A byte string's length is encoded like an array count.
                writer.compact_array_count(Some(chunk.len()));
                positions.push(writer.len());
            } else {
                writer.compact_array_count(Some(0));
            }
            field::write_array(&mut writer, Form::Compact, acquired, |writer, range| {
                range.encode(writer, version);
            });
            writer.no_tagged_fields();
        }
        writer.no_tagged_fields();
    }
    let nodes = &response.node_endpoints;
    field::write_array(&mut writer, Form::Compact, nodes, |writer, node| {
        node.encode(writer, version);
    });
    writer.no_tagged_fields();

    let length = writer.len() - LENGTH_BYTES + records.iter().map(Chunk::len).sum::<usize>();
    let length = i32::try_from(length).expect("the size of a response is limited");
    writer.as_mut_slice()[..LENGTH_BYTES].copy_from_slice(&length.to_be_bytes());

    let fields: Bytes = recycle::share(writer.into_vec());
    let mut chunks = recycle::take();
    let mut from = 0;
    for (position, chunk) in positions.into_iter().zip(records) {
        chunks.extend([Chunk::Bytes(fields.slice(from..position)), chunk]);
        from = position;
    }
    chunks.push(Chunk::Bytes(fields.slice(from..)));
    chunks
}

impl From<ShareAcknowledgeRequest> for ShareFetchRequest {
    fn from(request: ShareAcknowledgeRequest) -> Self {
        let convert_batch = |batch: acknowledge::AcknowledgementBatch| AcknowledgementBatch {
            first_offset: batch.first_offset,
            last_offset: batch.last_offset,
            acknowledge_types: batch.acknowledge_types,
        };
        let convert_partition = |partition: acknowledge::AcknowledgePartition| FetchPartition {
            partition_index: partition.partition_index,
            acknowledgement_batches: partition
                .acknowledgement_batches
                .into_iter()
                .map(convert_batch)
                .collect(),
        };
        let topics = request.topics.into_iter().map(|topic| FetchTopic {
            topic_id: topic.topic_id,
            partitions: topic.partitions.into_iter().map(convert_partition).collect(),
        });

        Self {
            group_id: request.group_id,
            member_id: request.member_id,
            share_session_epoch: request.share_session_epoch,
            is_renew_ack: request.is_renew_ack,
            topics: topics.collect(),
            max_bytes: 0,
            ..Self::default()
        }
    }
}

impl From<ShareFetchResponse> for ShareAcknowledgeResponse {
    fn from(response: ShareFetchResponse) -> Self {
        let topics = response.responses.into_iter().map(|topic| {
            let partitions = topic.partitions.into_iter().map(|data| acknowledge::PartitionData {
                partition_index: data.partition_index,
                error_code: data.acknowledge_error_code,
                error_message: data.acknowledge_error_message,
                current_leader: acknowledge::LeaderIdAndEpoch {
                    leader_id: data.current_leader.leader_id,
                    leader_epoch: data.current_leader.leader_epoch,
                },
            });
            let topic_id = topic.topic_id;
            let partitions = partitions.collect();
            acknowledge::ShareAcknowledgeTopicResponse { topic_id, partitions }
        });

        let nodes = response.node_endpoints.into_iter().map(|node| acknowledge::NodeEndpoint {
            node_id: node.node_id,
            host: node.host,
            port: node.port,
            rack: node.rack,
        });

        Self {
            throttle_time_ms: response.throttle_time_ms,
            error_code: response.error_code,
            error_message: response.error_message,
            acquisition_lock_timeout_ms: response.acquisition_lock_timeout_ms,
            responses: topics.collect(),
            node_endpoints: nodes.collect(),
        }
    }
}
