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
use millrace_wire::{WireError, Writer};

use super::{TOPIC, error_code, known};
use crate::message::{Address, Known, LogEnd, Response, ResponseBody};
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

struct Said {
    error_code: i16,
    leader_id: i32,
    leader_epoch: i32,
    /// The leader's node id, host and port.
    node: Option<(i32, String, u16)>,
}

/// Encodes the body of the response to a request with API `key` and `version`.
pub fn write(
    writer: &mut Writer,
    (key, version): (ApiKey, i16),
    (known, response): (&Known, &Response),
    content: Content,
) {
    let leader_id = known.leader.map_or(-1, |id| id.0);
    let address = known.address.clone();
    let said = Said {
        error_code: error_code(known.fault).code(),
        leader_id,
        leader_epoch: known.epoch,
        node: address.map(|Address { host, port }| (leader_id, host, port)),
    };
    match response {
        Response::Vote { granted } => write_vote(writer, version, said, *granted),
        Response::Piece { snapshot, position, .. } => {
            write_piece(writer, version, said, (*snapshot, *position, content));
        }
        Response::Diverging(_) | Response::Snapshot(_) | Response::Records { .. } => {
            write_fetch(writer, version, said, response, content.bytes);
        }
        Response::Nothing => write_rest(writer, (key, version), said),
    }
}

fn write_vote(writer: &mut Writer, version: i16, said: Said, vote_granted: bool) {
    let partition = vote::ResponsePartitionData {
        partition_index: 0,
        error_code: said.error_code,
        leader_id: said.leader_id,
        leader_epoch: said.leader_epoch,
        vote_granted,
    };
    let node = said.node.map(|(node_id, host, port)| vote::NodeEndpoint { node_id, host, port });
    let topic_name = TOPIC.0.to_owned();
    let topics = vec![vote::ResponseTopicData { topic_name, partitions: vec![partition] }];
    let node_endpoints = node.into_iter().collect();
    VoteResponse { error_code: 0, topics, node_endpoints }.encode(writer, version);
}

fn write_piece(
    writer: &mut Writer,
    version: i16,
    said: Said,
    (snapshot, position, content): (LogEnd, u64, Content),
) {
    let partition = ResponsePartitionSnapshot {
        index: 0,
        error_code: said.error_code,
        snapshot_id: fetch_snapshot::SnapshotId {
            end_offset: snapshot.offset,
            epoch: snapshot.epoch,
        },
        current_leader: fetch_snapshot::LeaderIdAndEpoch {
            leader_id: said.leader_id,
            leader_epoch: said.leader_epoch,
        },
        size: i64::try_from(content.size).unwrap_or(i64::MAX),
        position: i64::try_from(position).unwrap_or(i64::MAX),
        unaligned_records: content.bytes,
    };
    let name = TOPIC.0.to_owned();
    let node = said.node;
    let node =
        node.map(|(node_id, host, port)| fetch_snapshot::NodeEndpoint { node_id, host, port });
    let response = FetchSnapshotResponse {
        topics: vec![ResponseTopicSnapshot { name, partitions: vec![partition] }],
        node_endpoints: node.into_iter().collect(),
        ..FetchSnapshotResponse::default()
    };
    response.encode(writer, version);
}

fn write_fetch(writer: &mut Writer, version: i16, said: Said, reply: &Response, records: Bytes) {
    let mut data = PartitionData {
        error_code: said.error_code,
        high_watermark: -1,
        current_leader: LeaderIdAndEpoch {
            leader_id: said.leader_id,
            leader_epoch: said.leader_epoch,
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
        Response::Vote { .. } | Response::Piece { .. } | Response::Nothing => {}
    }
    let node = |(node_id, host, port)| {
        let port = i32::from(port);
        NodeEndpoint { node_id, host, port, rack: None }
    };
    let (topic, topic_id) = (TOPIC.0.to_owned(), TOPIC.1);
    let response = FetchResponse {
        responses: vec![FetchableTopicResponse { topic, topic_id, partitions: vec![data] }],
        node_endpoints: said.node.map(node).into_iter().collect(),
        ..FetchResponse::default()
    };
    response.encode(writer, version);
}

/// Encodes a response without a payload, including an error response of any API.
fn write_rest(writer: &mut Writer, (key, version): (ApiKey, i16), said: Said) {
    let topic_name = TOPIC.0.to_owned();
    let Said { error_code, leader_id, leader_epoch, node } = said;
    #[expect(clippy::wildcard_enum_match_arm, reason = "the keys are Kafka's")]
    match key {
        ApiKey::Vote => {
            let said = Said { error_code, leader_id, leader_epoch, node };
            write_vote(writer, version, said, false);
        }
        ApiKey::BeginQuorumEpoch => {
            use begin_quorum_epoch::{NodeEndpoint, ResponsePartitionData, ResponseTopicData};
            let partition =
                ResponsePartitionData { partition_index: 0, error_code, leader_id, leader_epoch };
            let node = node.map(|(node_id, host, port)| NodeEndpoint { node_id, host, port });
            let topics = vec![ResponseTopicData { topic_name, partitions: vec![partition] }];
            let node_endpoints = node.into_iter().collect();
            BeginQuorumEpochResponse { error_code: 0, topics, node_endpoints }
                .encode(writer, version);
        }
        ApiKey::EndQuorumEpoch => {
            use end_quorum_epoch::{NodeEndpoint, ResponsePartitionData, ResponseTopicData};
            let partition =
                ResponsePartitionData { partition_index: 0, error_code, leader_id, leader_epoch };
            let node = node.map(|(node_id, host, port)| NodeEndpoint { node_id, host, port });
            let topics = vec![ResponseTopicData { topic_name, partitions: vec![partition] }];
            let node_endpoints = node.into_iter().collect();
            EndQuorumEpochResponse { error_code: 0, topics, node_endpoints }
                .encode(writer, version);
        }
        ApiKey::Fetch => {
            let said = Said { error_code, leader_id, leader_epoch, node };
            write_fetch(writer, version, said, &Response::Nothing, Bytes::new());
        }
        ApiKey::FetchSnapshot => {
            let said = Said { error_code, leader_id, leader_epoch, node };
            write_piece(writer, version, said, (LogEnd::default(), 0, Content::default()));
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
            let (_, host, port) = node.unwrap_or_default();
            let port = i32::from(port);
            let current_leader = CurrentLeader { leader_id, leader_epoch, host, port };
            UpdateRaftVoterResponse { throttle_time_ms: 0, error_code, current_leader }
                .encode(writer, version);
        }
        other => panic!("{other:?} is not the quorum's"),
    }
}

/// Builds a response that has only an error code.
fn of_error(code: ErrorCode) -> (Known, ResponseBody) {
    (known((code.code(), 0), (-1, -1), std::iter::empty()), ResponseBody::Nothing)
}

/// Decodes the response to a request with API `key` and `version`. `frame` excludes the length
/// prefix.
pub fn read(
    frame: &[u8],
    (key, version): (ApiKey, i16),
) -> Result<(Known, ResponseBody), WireError> {
    #[expect(clippy::wildcard_enum_match_arm, reason = "the keys are Kafka's")]
    Ok(match key {
        ApiKey::Vote => {
            let (_, body) = read_response::<VoteRequest>(frame, version)?;
            let nodes = body.node_endpoints.into_iter().map(|it| (it.node_id, it.host, it.port));
            let Some(part) = first(body.topics, |topic| topic.partitions) else {
                return Ok(of_error(refused(body.error_code)));
            };
            let errors = (body.error_code, part.error_code);
            let known = known(errors, (part.leader_id, part.leader_epoch), nodes);
            (known, ResponseBody::Vote { granted: part.vote_granted })
        }
        ApiKey::BeginQuorumEpoch => {
            let (_, body) = read_response::<BeginQuorumEpochRequest>(frame, version)?;
            let nodes = body.node_endpoints.into_iter().map(|it| (it.node_id, it.host, it.port));
            let Some(part) = first(body.topics, |topic| topic.partitions) else {
                return Ok(of_error(refused(body.error_code)));
            };
            let errors = (body.error_code, part.error_code);
            let known = known(errors, (part.leader_id, part.leader_epoch), nodes);
            (known, ResponseBody::Nothing)
        }
        ApiKey::EndQuorumEpoch => {
            let (_, body) = read_response::<EndQuorumEpochRequest>(frame, version)?;
            let nodes = body.node_endpoints.into_iter().map(|it| (it.node_id, it.host, it.port));
            let Some(part) = first(body.topics, |topic| topic.partitions) else {
                return Ok(of_error(refused(body.error_code)));
            };
            let errors = (body.error_code, part.error_code);
            let known = known(errors, (part.leader_id, part.leader_epoch), nodes);
            (known, ResponseBody::Nothing)
        }
        ApiKey::Fetch => read_fetch(read_response::<FetchRequest>(frame, version)?.1),
        ApiKey::FetchSnapshot => {
            read_piece(read_response::<FetchSnapshotRequest>(frame, version)?.1)
        }
        ApiKey::AddRaftVoter => {
            let (_, body) = read_response::<AddRaftVoterRequest>(frame, version)?;
            of_error(code(body.error_code))
        }
        ApiKey::RemoveRaftVoter => {
            let (_, body) = read_response::<RemoveRaftVoterRequest>(frame, version)?;
            of_error(code(body.error_code))
        }
        ApiKey::UpdateRaftVoter => {
            let (_, body) = read_response::<UpdateRaftVoterRequest>(frame, version)?;
            let CurrentLeader { leader_id, leader_epoch, host, port } = body.current_leader;
            let node = u16::try_from(port).ok().filter(|port| *port > 0);
            let node = node.map(|port| (leader_id, host, port)).into_iter();
            let known = known((0, body.error_code), (leader_id, leader_epoch), node);
            (known, ResponseBody::Nothing)
        }
        ApiKey::ApiVersions => {
            let (_, body) = read_response::<ApiVersionsRequest>(frame, version)?;
            let mut features = body.supported_features.into_iter();
            let level = features.find(|feature| feature.name == KRAFT_VERSION);
            let level = level.map(|feature| (feature.min_version, feature.max_version));
            (of_error(code(body.error_code)).0, ResponseBody::Versions(level))
        }
        _ => return Err(WireError::Invalid("the response is not for a quorum API")),
    })
}

fn read_fetch(body: FetchResponse) -> (Known, ResponseBody) {
    let nodes = body.node_endpoints.into_iter();
    let nodes = nodes.map(|it| (it.node_id, it.host, u16::try_from(it.port).unwrap_or(0)));
    let Some(part) = first(body.responses, |topic| topic.partitions) else {
        return of_error(refused(body.error_code));
    };
    let leader = (part.current_leader.leader_id, part.current_leader.leader_epoch);
    let known = known((body.error_code, part.error_code), leader, nodes);
    let (parted, snapshot) = (part.diverging_epoch, part.snapshot_id);
    let responded = if known.fault.is_some() {
        ResponseBody::Nothing
    } else if parted.end_offset >= 0 {
        ResponseBody::Diverging(LogEnd { epoch: parted.epoch, offset: parted.end_offset })
    } else if snapshot.end_offset >= 0 {
        ResponseBody::Snapshot(LogEnd { epoch: snapshot.epoch, offset: snapshot.end_offset })
    } else {
        let batches = records::read(&part.records.unwrap_or_default());
        ResponseBody::Records { batches, high_watermark: part.high_watermark }
    };
    (known, responded)
}

fn read_piece(body: FetchSnapshotResponse) -> (Known, ResponseBody) {
    let nodes = body.node_endpoints.into_iter().map(|it| (it.node_id, it.host, it.port));
    let Some(part) = first(body.topics, |topic| topic.partitions) else {
        return of_error(refused(body.error_code));
    };
    let leader = (part.current_leader.leader_id, part.current_leader.leader_epoch);
    let known = known((body.error_code, part.error_code), leader, nodes);
    let responded = ResponseBody::Piece {
        size: u64::try_from(part.size).unwrap_or(0),
        position: u64::try_from(part.position).unwrap_or(0),
        bytes: part.unaligned_records,
    };
    (known, responded)
}

/// The first partition of the first topic.
fn first<T, P>(topics: Vec<T>, partitions: impl Fn(T) -> Vec<P>) -> Option<P> {
    partitions(topics.into_iter().next()?).into_iter().next()
}

fn code(code: i16) -> ErrorCode {
    ErrorCode::from_code(code).unwrap_or(ErrorCode::UnknownServerError)
}

/// Returns the error for a response that lacks its partition. Such a response fails even if its
/// error code is 0.
fn refused(error_code: i16) -> ErrorCode {
    if error_code == 0 { ErrorCode::UnknownServerError } else { code(error_code) }
}
