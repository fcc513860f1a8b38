//! Converts quorum responses to and from Kafka protocol messages.

use bytes::Bytes;
use millrace_net::messages::add_raft_voter::{AddRaftVoterRequest, AddRaftVoterResponse};
use millrace_net::messages::api_versions::ApiVersionsRequest;
use millrace_net::messages::begin_quorum_epoch::{
    self, BeginQuorumEpochRequest, BeginQuorumEpochResponse,
};
use millrace_net::messages::end_quorum_epoch::{
    self, EndQuorumEpochRequest, EndQuorumEpochResponse,
};
use millrace_net::messages::fetch::{
    EpochEndOffset, FetchRequest, FetchResponse, FetchableTopicResponse, LeaderIdAndEpoch,
    NodeEndpoint, PartitionData, SnapshotId,
};
use millrace_net::messages::fetch_snapshot::{
    self, FetchSnapshotRequest, FetchSnapshotResponse, ResponsePartitionSnapshot,
    ResponseTopicSnapshot,
};
use millrace_net::messages::remove_raft_voter::{RemoveRaftVoterRequest, RemoveRaftVoterResponse};
use millrace_net::messages::update_raft_voter::{
    CurrentLeader, UpdateRaftVoterRequest, UpdateRaftVoterResponse,
};
use millrace_net::messages::vote::{self, VoteRequest, VoteResponse};
use millrace_net::{ApiKey, ErrorCode, header::read_response};
use millrace_replication::BrokerId;
use millrace_wire::{WireError, Writer};

use super::{TOPIC_ID, TOPIC_NAME, error_code, fault};
use crate::message::{Address, LogEnd, Response, ResponseBody, ResponseStatus};
use crate::records;

/// The name of the feature whose levels are the versions of the quorum's protocol.
const KRAFT_VERSION: &str = "kraft.version";

/// The payload of a response, which the owner supplies because the quorum does not hold the log.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Content {
    /// Log batches, or a chunk of a snapshot.
    pub bytes: Bytes,
    /// The size of the whole snapshot in bytes.
    pub size: u64,
}

/// A response's error and leader, in the representation of the Kafka protocol.
struct WireStatus {
    error_code: i16,
    leader_id: i32,
    leader_epoch: i32,
    /// The leader's node id, host and port.
    node: Option<(i32, String, u16)>,
}

/// Encodes the body of the response to a request with API `key` and `version`.
pub fn write(
    writer: &mut Writer,
    key: ApiKey,
    version: i16,
    status: &ResponseStatus,
    response: &Response,
    content: Content,
) {
    let leader_id = status.leader.map_or(-1, |id| id.0);
    let address = status.address.clone();
    let status = WireStatus {
        error_code: error_code(status.fault).code(),
        leader_id,
        leader_epoch: status.epoch,
        node: address.map(|Address { host, port }| (leader_id, host, port)),
    };

    match response {
        Response::Vote { granted } => write_vote(writer, version, status, *granted),
        Response::Chunk { snapshot, position, .. } => {
            write_chunk(writer, version, status, *snapshot, *position, content);
        }
        Response::Diverging(_) | Response::Snapshot(_) | Response::Records { .. } => {
            write_fetch(writer, version, status, response, content.bytes);
        }
        Response::Nothing => write_without_payload(writer, key, version, status),
    }
}

fn write_vote(writer: &mut Writer, version: i16, status: WireStatus, vote_granted: bool) {
    let partition = vote::ResponsePartitionData {
        partition_index: 0,
        error_code: status.error_code,
        leader_id: status.leader_id,
        leader_epoch: status.leader_epoch,
        vote_granted,
    };

    let node = status.node.map(|(node_id, host, port)| vote::NodeEndpoint { node_id, host, port });
    let topic_name = TOPIC_NAME.to_owned();
    let topics = vec![vote::ResponseTopicData { topic_name, partitions: vec![partition] }];
    let node_endpoints = node.into_iter().collect();
    VoteResponse { error_code: 0, topics, node_endpoints }.encode(writer, version);
}

fn write_chunk(
    writer: &mut Writer,
    version: i16,
    status: WireStatus,
    snapshot: LogEnd,
    position: u64,
    content: Content,
) {
    let partition = ResponsePartitionSnapshot {
        index: 0,
        error_code: status.error_code,
        snapshot_id: fetch_snapshot::SnapshotId {
            end_offset: snapshot.offset,
            epoch: snapshot.epoch,
        },
        current_leader: fetch_snapshot::LeaderIdAndEpoch {
            leader_id: status.leader_id,
            leader_epoch: status.leader_epoch,
        },
        size: i64::try_from(content.size).unwrap_or(i64::MAX),
        // A rejected request's position may be out of range.
        position: i64::try_from(position).unwrap_or(i64::MAX),
        unaligned_records: content.bytes,
    };

    let name = TOPIC_NAME.to_owned();
    let node = status.node.map(|(node_id, host, port)| fetch_snapshot::NodeEndpoint {
        node_id,
        host,
        port,
    });
    let response = FetchSnapshotResponse {
        topics: vec![ResponseTopicSnapshot { name, partitions: vec![partition] }],
        node_endpoints: node.into_iter().collect(),
        ..FetchSnapshotResponse::default()
    };
    response.encode(writer, version);
}

fn write_fetch(
    writer: &mut Writer,
    version: i16,
    status: WireStatus,
    reply: &Response,
    records: Bytes,
) {
    let mut data = PartitionData {
        error_code: status.error_code,
        high_watermark: -1,
        current_leader: LeaderIdAndEpoch {
            leader_id: status.leader_id,
            leader_epoch: status.leader_epoch,
        },
        records: Some(records),
        ..PartitionData::default()
    };
    match reply {
        Response::Diverging(LogEnd { epoch, offset }) => {
            data.diverging_epoch = EpochEndOffset { epoch: *epoch, end_offset: *offset };
        }
        Response::Snapshot(LogEnd { epoch, offset }) => {
            data.snapshot_id = SnapshotId { end_offset: *offset, epoch: *epoch };
        }
        Response::Records { high_watermark, .. } => data.high_watermark = *high_watermark,
        Response::Vote { .. } | Response::Chunk { .. } | Response::Nothing => {}
    }

    let node = |(node_id, host, port)| {
        let port = i32::from(port);
        NodeEndpoint { node_id, host, port, rack: None }
    };
    let topic = TOPIC_NAME.to_owned();
    let topic_id = TOPIC_ID;
    let response = FetchResponse {
        responses: vec![FetchableTopicResponse { topic, topic_id, partitions: vec![data] }],
        node_endpoints: status.node.map(node).into_iter().collect(),
        ..FetchResponse::default()
    };
    response.encode(writer, version);
}

/// Encodes a response without a payload, including an error response of any API.
fn write_without_payload(writer: &mut Writer, key: ApiKey, version: i16, status: WireStatus) {
    let topic_name = TOPIC_NAME.to_owned();
    let WireStatus { error_code, leader_id, leader_epoch, .. } = status;

    #[expect(clippy::wildcard_enum_match_arm, reason = "the keys are Kafka's")]
    match key {
        ApiKey::Vote => {
            let vote_granted = false;
            write_vote(writer, version, status, vote_granted);
        }
        ApiKey::BeginQuorumEpoch => {
            use begin_quorum_epoch::{NodeEndpoint, ResponsePartitionData, ResponseTopicData};
            let partition =
                ResponsePartitionData { partition_index: 0, error_code, leader_id, leader_epoch };
            let node =
                status.node.map(|(node_id, host, port)| NodeEndpoint { node_id, host, port });
            let topics = vec![ResponseTopicData { topic_name, partitions: vec![partition] }];
            let node_endpoints = node.into_iter().collect();
            BeginQuorumEpochResponse { error_code: 0, topics, node_endpoints }
                .encode(writer, version);
        }
        ApiKey::EndQuorumEpoch => {
            use end_quorum_epoch::{NodeEndpoint, ResponsePartitionData, ResponseTopicData};
            let partition =
                ResponsePartitionData { partition_index: 0, error_code, leader_id, leader_epoch };
            let node =
                status.node.map(|(node_id, host, port)| NodeEndpoint { node_id, host, port });
            let topics = vec![ResponseTopicData { topic_name, partitions: vec![partition] }];
            let node_endpoints = node.into_iter().collect();
            EndQuorumEpochResponse { error_code: 0, topics, node_endpoints }
                .encode(writer, version);
        }
        ApiKey::Fetch => write_fetch(writer, version, status, &Response::Nothing, Bytes::new()),
        ApiKey::FetchSnapshot => {
            write_chunk(writer, version, status, LogEnd::default(), 0, Content::default());
        }
        ApiKey::AddRaftVoter => {
            let response = AddRaftVoterResponse { error_code, ..AddRaftVoterResponse::default() };
            response.encode(writer, version);
        }
        ApiKey::RemoveRaftVoter => {
            let response =
                RemoveRaftVoterResponse { error_code, ..RemoveRaftVoterResponse::default() };
            response.encode(writer, version);
        }
        ApiKey::UpdateRaftVoter => {
            let (_, host, port) = status.node.unwrap_or_default();
            let port = i32::from(port);
            let current_leader = CurrentLeader { leader_id, leader_epoch, host, port };
            UpdateRaftVoterResponse { throttle_time_ms: 0, error_code, current_leader }
                .encode(writer, version);
        }
        other => panic!("{other:?} is not the quorum's"),
    }
}

/// Extracts the error and the leader from a response's fields. `nodes` are the ids, hosts and ports
/// of the endpoints in the response.
fn read_status(
    top_level_error: i16,
    partition_error: i16,
    leader_id: i32,
    epoch: i32,
    mut nodes: impl Iterator<Item = (i32, String, u16)>,
) -> ResponseStatus {
    if top_level_error != 0 {
        // With a top-level error, the other fields are meaningless.
        return ResponseStatus {
            fault: fault(top_level_error),
            epoch: -1,
            leader: None,
            address: None,
        };
    }

    let leader = (leader_id >= 0).then_some(BrokerId(leader_id));
    let endpoint = nodes.find(|(id, ..)| leader == Some(BrokerId(*id)));
    let address = endpoint.map(|(_, host, port)| Address { host, port });
    ResponseStatus { fault: fault(partition_error), epoch, leader, address }
}

/// Builds a response that has only an error code, which may also mean success.
fn code_only_response(code: ErrorCode) -> (ResponseStatus, ResponseBody) {
    let status =
        ResponseStatus { fault: fault(code.code()), epoch: -1, leader: None, address: None };
    (status, ResponseBody::Nothing)
}

/// Decodes the response to a request with API `key` and `version`. `frame` excludes the length
/// prefix.
pub fn read(
    frame: &[u8],
    key: ApiKey,
    version: i16,
) -> Result<(ResponseStatus, ResponseBody), WireError> {
    // The three APIs of an election have these fields, but each in its own generated types.
    macro_rules! read_election_response {
        ($request:ty) => {{
            let (_, body) = read_response::<$request>(frame, version)?;
            let nodes =
                body.node_endpoints.into_iter().map(|node| (node.node_id, node.host, node.port));
            let Some(partition) = first_partition(body.topics, |topic| topic.partitions) else {
                return Ok(code_only_response(missing_partition_error(body.error_code)));
            };

            let status = read_status(
                body.error_code,
                partition.error_code,
                partition.leader_id,
                partition.leader_epoch,
                nodes,
            );
            (status, partition)
        }};
    }

    #[expect(clippy::wildcard_enum_match_arm, reason = "the keys are Kafka's")]
    Ok(match key {
        ApiKey::Vote => {
            let (status, partition) = read_election_response!(VoteRequest);
            (status, ResponseBody::Vote { granted: partition.vote_granted })
        }
        ApiKey::BeginQuorumEpoch => {
            let (status, _) = read_election_response!(BeginQuorumEpochRequest);
            (status, ResponseBody::Nothing)
        }
        ApiKey::EndQuorumEpoch => {
            let (status, _) = read_election_response!(EndQuorumEpochRequest);
            (status, ResponseBody::Nothing)
        }
        ApiKey::Fetch => read_fetch(read_response::<FetchRequest>(frame, version)?.1),
        ApiKey::FetchSnapshot => {
            read_chunk(read_response::<FetchSnapshotRequest>(frame, version)?.1)
        }
        ApiKey::AddRaftVoter => {
            let (_, body) = read_response::<AddRaftVoterRequest>(frame, version)?;
            code_only_response(code(body.error_code))
        }
        ApiKey::RemoveRaftVoter => {
            let (_, body) = read_response::<RemoveRaftVoterRequest>(frame, version)?;
            code_only_response(code(body.error_code))
        }
        ApiKey::UpdateRaftVoter => {
            let (_, body) = read_response::<UpdateRaftVoterRequest>(frame, version)?;
            let CurrentLeader { leader_id, leader_epoch, host, port } = body.current_leader;
            let node = u16::try_from(port).ok().filter(|port| *port > 0);
            let node = node.map(|port| (leader_id, host, port)).into_iter();
            let top_level_error = 0;
            let status =
                read_status(top_level_error, body.error_code, leader_id, leader_epoch, node);
            (status, ResponseBody::Nothing)
        }
        ApiKey::ApiVersions => {
            let (_, body) = read_response::<ApiVersionsRequest>(frame, version)?;
            let mut features = body.supported_features.into_iter();
            let versions = features.find(|feature| feature.name == KRAFT_VERSION);
            let versions = versions.map(|feature| (feature.min_version, feature.max_version));
            let (status, _) = code_only_response(code(body.error_code));
            (status, ResponseBody::Versions(versions))
        }
        _ => return Err(WireError::Invalid("the response is not for a quorum API")),
    })
}

fn read_fetch(body: FetchResponse) -> (ResponseStatus, ResponseBody) {
    let nodes = body.node_endpoints.into_iter();
    // An invalid port becomes 0, to which no connection succeeds.
    let nodes = nodes.map(|node| (node.node_id, node.host, u16::try_from(node.port).unwrap_or(0)));
    let Some(partition) = first_partition(body.responses, |topic| topic.partitions) else {
        return code_only_response(missing_partition_error(body.error_code));
    };

    let LeaderIdAndEpoch { leader_id, leader_epoch } = partition.current_leader;
    let status = read_status(body.error_code, partition.error_code, leader_id, leader_epoch, nodes);

    let diverging = partition.diverging_epoch;
    let snapshot = partition.snapshot_id;
    let response = if status.fault.is_some() {
        ResponseBody::Nothing
    } else if diverging.end_offset >= 0 {
        ResponseBody::Diverging(LogEnd { epoch: diverging.epoch, offset: diverging.end_offset })
    } else if snapshot.end_offset >= 0 {
        ResponseBody::Snapshot(LogEnd { epoch: snapshot.epoch, offset: snapshot.end_offset })
    } else {
        let batches = records::read(&partition.records.unwrap_or_default());
        ResponseBody::Records { batches, high_watermark: partition.high_watermark }
    };
    (status, response)
}

fn read_chunk(body: FetchSnapshotResponse) -> (ResponseStatus, ResponseBody) {
    let nodes = body.node_endpoints.into_iter().map(|node| (node.node_id, node.host, node.port));
    let Some(partition) = first_partition(body.topics, |topic| topic.partitions) else {
        return code_only_response(missing_partition_error(body.error_code));
    };

    let fetch_snapshot::LeaderIdAndEpoch { leader_id, leader_epoch } = partition.current_leader;
    let status = read_status(body.error_code, partition.error_code, leader_id, leader_epoch, nodes);

    // Only a faulty peer sends negative values. A snapshot is verified before it is loaded.
    let response = ResponseBody::Chunk {
        size: u64::try_from(partition.size).unwrap_or(0),
        position: u64::try_from(partition.position).unwrap_or(0),
        bytes: partition.unaligned_records,
    };
    (status, response)
}

/// The first partition of the first topic.
fn first_partition<T, P>(topics: Vec<T>, partitions: impl Fn(T) -> Vec<P>) -> Option<P> {
    partitions(topics.into_iter().next()?).into_iter().next()
}

fn code(code: i16) -> ErrorCode {
    ErrorCode::from_code(code).unwrap_or(ErrorCode::UnknownServerError)
}

/// Returns the error for a response that lacks its partition. Such a response fails even if its
/// error code is 0.
fn missing_partition_error(error_code: i16) -> ErrorCode {
    if error_code == 0 { ErrorCode::UnknownServerError } else { code(error_code) }
}
