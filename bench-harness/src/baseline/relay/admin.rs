//! The requests with which the load generator prepares a run on the `relay` baseline.

use std::net::SocketAddr;

use anyhow::{Context as _, Result, bail};
use millrace_net::ApiKey;
use millrace_net::header::{RequestHeader, response_frame};
use millrace_net::messages::api_versions::{ApiVersion, ApiVersionsResponse};
use millrace_net::messages::create_topics::{
    CreatableTopicResult, CreateTopicsRequest, CreateTopicsResponse,
};
use millrace_net::messages::delete_topics::{DeletableTopicResult, DeleteTopicsResponse};
use millrace_net::messages::list_offsets::ListOffsetsResponse;
use millrace_net::messages::metadata::{
    MetadataResponse, MetadataResponseBroker, MetadataResponsePartition, MetadataResponseTopic,
};
use millrace_wire::Reader;

use super::partition::Topic;

/// The one supported version of each API.
const VERSIONS: [(ApiKey, i16); 6] = [
    (ApiKey::Produce, 3),
    (ApiKey::Fetch, 7),
    (ApiKey::ListOffsets, 5),
    (ApiKey::Metadata, 9),
    (ApiKey::CreateTopics, 5),
    (ApiKey::DeleteTopics, 5),
];

/// Handles a request other than Produce and Fetch, and returns its response frame.
#[allow(clippy::wildcard_enum_match_arm, reason = "the baseline supports few APIs")]
pub(super) fn respond(
    header: &RequestHeader<'_>,
    mut reader: Reader<'_>,
    topic: &mut Topic,
    address: SocketAddr,
) -> Result<Vec<u8>> {
    let version = header.version;
    let id = header.correlation_id;
    Ok(match header.key {
        ApiKey::ApiVersions => {
            let api_keys = Vec::from(VERSIONS.map(|(key, only)| ApiVersion {
                api_key: key.code(),
                min_version: only,
                max_version: only,
            }));
            response_frame(&ApiVersionsResponse { api_keys, ..Default::default() }, version, id)
        }
        ApiKey::Metadata => response_frame(&metadata(topic, address), version, id),
        // Each run has a new topic, and reads unlisted partitions from offset 0.
        ApiKey::ListOffsets => response_frame(&ListOffsetsResponse::default(), version, id),
        ApiKey::CreateTopics => {
            let request = CreateTopicsRequest::decode(&mut reader, version)?;
            let new = request.topics.first().context("the request has no topic")?;
            let failure = topic.reset(&new.name, new.num_partitions).err();
            let topics = vec![CreatableTopicResult {
                // A failure is reported as -1, which is UNKNOWN_SERVER_ERROR.
                error_code: -i16::from(failure.is_some()),
                error_message: failure.map(|error| error.to_string()),
                ..Default::default()
            }];
            response_frame(&CreateTopicsResponse { topics, ..Default::default() }, version, id)
        }
        ApiKey::DeleteTopics => {
            topic.reset("", 0)?;
            let responses = vec![DeletableTopicResult::default()];
            response_frame(&DeleteTopicsResponse { responses, ..Default::default() }, version, id)
        }
        other => bail!("the relay baseline does not support {other:?}"),
    })
}

fn metadata(topic: &Topic, address: SocketAddr) -> MetadataResponse {
    let host = address.ip().to_string();
    let port = address.port().into();
    let partitions = (0..).take(topic.partitions.len()).map(|partition_index| {
        MetadataResponsePartition { partition_index, leader_id: 1, ..Default::default() }
    });
    let name = Some(topic.name.clone());
    let partitions = partitions.collect();
    MetadataResponse {
        brokers: vec![MetadataResponseBroker { node_id: 1, host, port, rack: None }],
        topics: vec![MetadataResponseTopic { name, partitions, ..Default::default() }],
        ..Default::default()
    }
}
