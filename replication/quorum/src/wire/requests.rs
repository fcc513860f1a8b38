//! Converts quorum requests to and from Kafka protocol messages.

use millrace_net::ErrorCode;
use millrace_net::messages::add_raft_voter::{AddRaftVoterRequest, Listener};
use millrace_net::messages::api_versions::ApiVersionsRequest;
use millrace_net::messages::begin_quorum_epoch::{self, BeginQuorumEpochRequest, LeaderEndpoint};
use millrace_net::messages::end_quorum_epoch::{self, EndQuorumEpochRequest, ReplicaInfo};
use millrace_net::messages::fetch::{FetchPartition, FetchRequest, FetchTopic, ReplicaState};
use millrace_net::messages::fetch_snapshot::{
    FetchSnapshotRequest, PartitionSnapshot, SnapshotId, TopicSnapshot,
};
use millrace_net::messages::remove_raft_voter::RemoveRaftVoterRequest;
use millrace_net::messages::update_raft_voter::{
    self, KRaftVersionFeature, UpdateRaftVoterRequest,
};
use millrace_net::messages::vote::{self, VoteRequest};
use millrace_replication::BrokerId;
use millrace_replication::control::Voter;
use millrace_wire::Uuid;

use super::{TOPIC_ID, TOPIC_NAME, key};
use crate::message::{Ack, Address, Fetch, LogEnd, Request, VoteKind, VoterKey};

/// The maximum number of log bytes that a Fetch asks for.
const FETCH_BYTES: i32 = 1 << 20;
/// How long a leader may take to add a voter, ms.
const ADD_VOTER_TIMEOUT_MS: i32 = 30_000;

/// A quorum request as a Kafka protocol message.
#[derive(Clone, Debug, PartialEq)]
#[expect(missing_docs, reason = "each has the name of its API")]
pub enum Message {
    Vote(VoteRequest),
    BeginQuorumEpoch(BeginQuorumEpochRequest),
    EndQuorumEpoch(EndQuorumEpochRequest),
    Fetch(FetchRequest),
    FetchSnapshot(FetchSnapshotRequest),
    AddRaftVoter(AddRaftVoterRequest),
    RemoveRaftVoter(RemoveRaftVoterRequest),
    UpdateRaftVoter(UpdateRaftVoterRequest),
    ApiVersions(ApiVersionsRequest),
}

/// Converts a request to a Kafka protocol message.
///
/// - `cluster_id`: the cluster id, or an empty string if it is not known yet.
/// - `listener`: the name of the sender's controller listener.
///
/// Sizes, positions and times that exceed the protocol's signed fields are saturated.
pub fn write(cluster_id: &str, listener: &str, request: Request) -> Message {
    let cluster_id = Some(cluster_id.to_owned()).filter(|id| !id.is_empty());
    let topic_name = TOPIC_NAME.to_owned();

    match request {
        Request::Vote { receiver, candidate, epoch, last, kind } => {
            let partition = vote::PartitionData {
                partition_index: 0,
                replica_epoch: epoch,
                replica_id: candidate.id.0,
                replica_directory_id: candidate.directory_id,
                voter_directory_id: receiver.map_or(Uuid::ZERO, |key| key.directory_id),
                last_offset_epoch: last.epoch,
                last_offset: last.offset,
                pre_vote: kind == VoteKind::Pre,
            };
            let voter_id = receiver.map_or(-1, |key| key.id.0);
            let topics = vec![vote::TopicData { topic_name, partitions: vec![partition] }];
            Message::Vote(VoteRequest { cluster_id, voter_id, topics })
        }
        Request::BeginEpoch { receiver, leader, epoch, address } => {
            let partition = begin_quorum_epoch::PartitionData {
                partition_index: 0,
                voter_directory_id: receiver.map_or(Uuid::ZERO, |key| key.directory_id),
                leader_id: leader.0,
                leader_epoch: epoch,
            };
            let endpoint = |Address { host, port }| {
                let name = listener.to_owned();
                LeaderEndpoint { name, host, port }
            };
            Message::BeginQuorumEpoch(BeginQuorumEpochRequest {
                cluster_id,
                voter_id: receiver.map_or(-1, |key| key.id.0),
                topics: vec![begin_quorum_epoch::TopicData {
                    topic_name,
                    partitions: vec![partition],
                }],
                leader_endpoints: address.into_iter().map(endpoint).collect(),
            })
        }
        Request::EndEpoch { leader, epoch, successors } => {
            let candidate = |key: &VoterKey| ReplicaInfo {
                candidate_id: key.id.0,
                candidate_directory_id: key.directory_id,
            };
            let partition = end_quorum_epoch::PartitionData {
                partition_index: 0,
                leader_id: leader.0,
                leader_epoch: epoch,
                preferred_successors: successors.iter().map(|key| key.id.0).collect(),
                preferred_candidates: successors.iter().map(candidate).collect(),
            };
            let topics =
                vec![end_quorum_epoch::TopicData { topic_name, partitions: vec![partition] }];
            let leader_endpoints = Vec::new();
            Message::EndQuorumEpoch(EndQuorumEpochRequest { cluster_id, topics, leader_endpoints })
        }
        Request::Fetch(fetch) => Message::Fetch(write_fetch(cluster_id, &fetch)),
        Request::FetchSnapshot { replica, epoch, snapshot, position, bytes_max } => {
            let partition = PartitionSnapshot {
                partition: 0,
                current_leader_epoch: epoch,
                snapshot_id: SnapshotId { end_offset: snapshot.offset, epoch: snapshot.epoch },
                position: i64::try_from(position).unwrap_or(i64::MAX),
                replica_directory_id: replica.directory_id,
            };
            Message::FetchSnapshot(FetchSnapshotRequest {
                cluster_id,
                replica_id: replica.id.0,
                max_bytes: i32::try_from(bytes_max).unwrap_or(i32::MAX),
                topics: vec![TopicSnapshot { name: topic_name, partitions: vec![partition] }],
            })
        }
        Request::AddVoter { voter, ack } => {
            let listener = |(name, host, port)| Listener { name, host, port };
            Message::AddRaftVoter(AddRaftVoterRequest {
                cluster_id,
                timeout_ms: ADD_VOTER_TIMEOUT_MS,
                voter_id: voter.id.0,
                voter_directory_id: voter.directory_id,
                listeners: voter.endpoints.into_iter().map(listener).collect(),
                ack_when_committed: ack == Ack::Committed,
            })
        }
        Request::RemoveVoter(VoterKey { id, directory_id }) => {
            Message::RemoveRaftVoter(RemoveRaftVoterRequest {
                cluster_id,
                voter_id: id.0,
                voter_directory_id: directory_id,
            })
        }
        Request::UpdateVoter { epoch, voter } => {
            let listener = |(name, host, port)| update_raft_voter::Listener { name, host, port };
            let (min_supported_version, max_supported_version) = voter.kraft_versions;
            Message::UpdateRaftVoter(UpdateRaftVoterRequest {
                cluster_id,
                current_leader_epoch: epoch,
                voter_id: voter.id.0,
                voter_directory_id: voter.directory_id,
                listeners: voter.endpoints.into_iter().map(listener).collect(),
                kraft_version_feature: KRaftVersionFeature {
                    min_supported_version,
                    max_supported_version,
                },
            })
        }
        Request::Versions => Message::ApiVersions(ApiVersionsRequest {
            client_software_name: "millrace".to_owned(),
            client_software_version: env!("CARGO_PKG_VERSION").to_owned(),
            ..ApiVersionsRequest::default()
        }),
    }
}

fn write_fetch(cluster_id: Option<String>, fetch: &Fetch) -> FetchRequest {
    let replica_id = fetch.replica.id.0;
    let partition = FetchPartition {
        partition: 0,
        current_leader_epoch: fetch.epoch,
        fetch_offset: fetch.last.offset,
        last_fetched_epoch: fetch.last.epoch,
        log_start_offset: -1,
        partition_max_bytes: 0,
        replica_directory_id: fetch.replica.directory_id,
        high_watermark: fetch.high_watermark,
    };
    let topic = TOPIC_NAME.to_owned();
    let topic_id = TOPIC_ID;
    FetchRequest {
        cluster_id,
        replica_id,
        replica_state: ReplicaState { replica_id, replica_epoch: -1 },
        max_wait_ms: i32::try_from(fetch.wait_ms).unwrap_or(i32::MAX),
        max_bytes: FETCH_BYTES,
        session_epoch: -1,
        topics: vec![FetchTopic { topic, topic_id, partitions: vec![partition] }],
        ..FetchRequest::default()
    }
}

/// Converts a Kafka protocol message to a request.
///
/// An error is the response's top-level error: the request is for another cluster or another log.
pub fn read(cluster_id: &str, message: Message) -> Result<Request, ErrorCode> {
    let check_cluster = |id: &Option<String>| match id {
        Some(id) if id != cluster_id => Err(ErrorCode::InconsistentClusterId),
        Some(_) | None => Ok(()),
    };

    match message {
        Message::Vote(VoteRequest { cluster_id, voter_id, topics }) => {
            check_cluster(&cluster_id)?;
            let partition =
                only_partition(topics, |topic| (topic.topic_name == TOPIC_NAME, topic.partitions))?;
            Ok(Request::Vote {
                receiver: receiver(voter_id, partition.voter_directory_id),
                candidate: key(partition.replica_id, partition.replica_directory_id),
                epoch: partition.replica_epoch,
                last: LogEnd { epoch: partition.last_offset_epoch, offset: partition.last_offset },
                kind: if partition.pre_vote { VoteKind::Pre } else { VoteKind::Standard },
            })
        }
        Message::BeginQuorumEpoch(body) => {
            check_cluster(&body.cluster_id)?;
            let partition = only_partition(body.topics, |topic| {
                (topic.topic_name == TOPIC_NAME, topic.partitions)
            })?;
            let endpoint = body.leader_endpoints.into_iter().next();
            Ok(Request::BeginEpoch {
                receiver: receiver(body.voter_id, partition.voter_directory_id),
                leader: BrokerId(partition.leader_id),
                epoch: partition.leader_epoch,
                address: endpoint.map(|LeaderEndpoint { host, port, .. }| Address { host, port }),
            })
        }
        Message::EndQuorumEpoch(body) => {
            check_cluster(&body.cluster_id)?;
            let partition = only_partition(body.topics, |topic| {
                (topic.topic_name == TOPIC_NAME, topic.partitions)
            })?;
            let candidates = partition.preferred_candidates.into_iter();
            let candidates =
                candidates.map(|replica| key(replica.candidate_id, replica.candidate_directory_id));
            let mut successors: Vec<VoterKey> = candidates.collect();
            // Version 0 lists the successors only by node id.
            if successors.is_empty() {
                let ids = partition.preferred_successors.into_iter();
                successors = ids.map(|id| key(id, Uuid::ZERO)).collect();
            }
            let leader = BrokerId(partition.leader_id);
            let epoch = partition.leader_epoch;
            Ok(Request::EndEpoch { leader, epoch, successors })
        }
        Message::Fetch(body) => {
            check_cluster(&body.cluster_id)?;
            // The version determines which of the two fields has the id. The other is -1.
            let id = body.replica_id.max(body.replica_state.replica_id);
            // A negative wait time means no wait.
            let wait_ms = u64::try_from(body.max_wait_ms).unwrap_or(0);
            let partition = only_partition(body.topics, |topic| {
                (topic.topic == TOPIC_NAME || topic.topic_id == TOPIC_ID, topic.partitions)
            })?;
            Ok(Request::Fetch(Fetch {
                replica: key(id, partition.replica_directory_id),
                epoch: partition.current_leader_epoch,
                last: LogEnd {
                    epoch: partition.last_fetched_epoch,
                    offset: partition.fetch_offset,
                },
                high_watermark: partition.high_watermark,
                wait_ms,
            }))
        }
        Message::FetchSnapshot(body) => {
            check_cluster(&body.cluster_id)?;
            let partition =
                only_partition(body.topics, |topic| (topic.name == TOPIC_NAME, topic.partitions))?;
            let SnapshotId { end_offset: offset, epoch } = partition.snapshot_id;
            Ok(Request::FetchSnapshot {
                replica: key(body.replica_id, partition.replica_directory_id),
                epoch: partition.current_leader_epoch,
                snapshot: LogEnd { epoch, offset },
                // A negative position is out of range too.
                position: u64::try_from(partition.position).unwrap_or(u64::MAX),
                bytes_max: u32::try_from(body.max_bytes).unwrap_or(0),
            })
        }
        Message::AddRaftVoter(body) => {
            check_cluster(&body.cluster_id)?;
            let listeners = body.listeners.into_iter();
            let voter = Voter {
                id: BrokerId(body.voter_id),
                directory_id: body.voter_directory_id,
                endpoints: listeners
                    .map(|listener| (listener.name, listener.host, listener.port))
                    .collect(),
                // The leader gets the actual range with ApiVersions.
                kraft_versions: (0, 1),
            };
            let ack = if body.ack_when_committed { Ack::Committed } else { Ack::Appended };
            Ok(Request::AddVoter { voter, ack })
        }
        Message::RemoveRaftVoter(body) => {
            check_cluster(&body.cluster_id)?;
            Ok(Request::RemoveVoter(key(body.voter_id, body.voter_directory_id)))
        }
        Message::UpdateRaftVoter(body) => {
            check_cluster(&body.cluster_id)?;
            let listeners = body.listeners.into_iter();
            let feature = body.kraft_version_feature;
            let voter = Voter {
                id: BrokerId(body.voter_id),
                directory_id: body.voter_directory_id,
                endpoints: listeners
                    .map(|listener| (listener.name, listener.host, listener.port))
                    .collect(),
                kraft_versions: (feature.min_supported_version, feature.max_supported_version),
            };
            Ok(Request::UpdateVoter { epoch: body.current_leader_epoch, voter })
        }
        Message::ApiVersions(_) => Ok(Request::Versions),
    }
}

fn receiver(id: i32, directory_id: Uuid) -> Option<VoterKey> {
    (id >= 0).then(|| key(id, directory_id))
}

/// Returns the request's only partition, or an error unless it names exactly one of the metadata
/// topic. `split` returns whether a topic is the metadata topic, and its partitions.
fn only_partition<T, P>(
    topics: Vec<T>,
    split: impl Fn(T) -> (bool, Vec<P>),
) -> Result<P, ErrorCode> {
    let mut topics = topics.into_iter().map(split);
    let (Some((true, partitions)), None) = (topics.next(), topics.next()) else {
        return Err(ErrorCode::InvalidRequest);
    };

    let mut partitions = partitions.into_iter();
    match (partitions.next(), partitions.next()) {
        (Some(partition), None) => Ok(partition),
        (Some(_) | None, _) => Err(ErrorCode::InvalidRequest),
    }
}
