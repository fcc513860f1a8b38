//! The requests and responses of a group coordinator.
//!
//! A request concerns one group or, for ListGroups, all groups of one partition. The caller splits
//! a client request that names several groups, and merges the responses.

use bytes::Bytes;
use millrace_net::ErrorCode;
use millrace_net::messages::alter_share_group_offsets::AlterShareGroupOffsetsResponse;
use millrace_net::messages::consumer_group_describe::DescribedGroup as ConsumerDescribedGroup;
use millrace_net::messages::consumer_group_heartbeat::{
    ConsumerGroupHeartbeatRequest, ConsumerGroupHeartbeatResponse,
};
use millrace_net::messages::delete_share_group_offsets::DeleteShareGroupOffsetsResponse;
use millrace_net::messages::describe_groups::DescribedGroup;
use millrace_net::messages::heartbeat::{HeartbeatRequest, HeartbeatResponse};
use millrace_net::messages::join_group::{JoinGroupRequest, JoinGroupResponse};
use millrace_net::messages::leave_group::{LeaveGroupRequest, LeaveGroupResponse, MemberResponse};
use millrace_net::messages::list_groups::ListedGroup;
use millrace_net::messages::offset_commit::{
    OffsetCommitRequest, OffsetCommitResponse, OffsetCommitResponsePartition,
    OffsetCommitResponseTopic,
};
use millrace_net::messages::offset_delete::{OffsetDeleteRequest, OffsetDeleteResponse};
use millrace_net::messages::offset_fetch::{OffsetFetchRequestGroup, OffsetFetchResponseGroup};
use millrace_net::messages::share_group_heartbeat::ShareGroupHeartbeatResponse;
use millrace_net::messages::streams_group_heartbeat::StreamsGroupHeartbeatResponse;
use millrace_net::messages::sync_group::{SyncGroupRequest, SyncGroupResponse};
use millrace_net::messages::{share_group_describe, streams_group_describe};
use millrace_replication::controller::NewTopic;

use crate::consumer::Target;
use crate::offsets::refuse_fetch;
use crate::{ShareRequest, StreamsRequest};

/// The client that sent a request.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Requester {
    /// The client id from the request header.
    pub client_id: String,
    /// The client's address in Kafka's format, such as `/127.0.0.1`.
    pub client_host: String,
    /// The request's version.
    pub version: i16,
}

/// A request to the group coordinator.
#[derive(Clone, Debug, PartialEq)]
pub enum GroupRequest {
    /// A JoinGroup request.
    Join(Box<JoinGroupRequest>, Requester),
    /// A SyncGroup request.
    Sync(SyncGroupRequest),
    /// A Heartbeat request.
    Heartbeat(HeartbeatRequest),
    /// A LeaveGroup request. The caller fills in `members` for versions 0 to 2, which have a single
    /// member id.
    Leave(LeaveGroupRequest),
    /// A DescribeGroups request for one group.
    Describe {
        /// The group to describe.
        group_id: String,
        /// The request's version. Before version 6, an unknown group is reported as `Dead`.
        version: i16,
    },
    /// A ListGroups request for this coordinator's groups.
    List {
        /// The states to list, ignoring case. An empty list selects all.
        states: Vec<String>,
        /// The group types to list, ignoring case. An empty list selects all.
        types: Vec<String>,
    },
    /// A DeleteGroups request for one group.
    Delete {
        /// The group to delete.
        group_id: String,
    },
    /// An OffsetCommit request for existing topics. Each topic must have both its name and its id
    /// set.
    Commit(OffsetCommitRequest, Requester),
    /// A TxnOffsetCommit request. It is like [`Self::Commit`], but the offsets take effect when the
    /// transaction commits.
    CommitInTransaction {
        /// The producer's id and epoch.
        producer: (i64, i16),
        /// The offsets to commit.
        request: OffsetCommitRequest,
    },
    /// An OffsetFetch request for one group. Topic names must be set, and topic ids are copied to
    /// the response.
    Fetch(OffsetFetchRequestGroup),
    /// Like `Fetch`, but a partition with an offset in an open transaction returns an error.
    FetchStable(OffsetFetchRequestGroup),
    /// An OffsetDelete request for existing topics.
    DeleteOffsets(OffsetDeleteRequest),
    /// A ConsumerGroupHeartbeat request.
    ConsumerHeartbeat(Box<ConsumerGroupHeartbeatRequest>, Requester),
    /// A ConsumerGroupDescribe request for one group.
    ConsumerDescribe {
        /// The group to describe.
        group_id: String,
    },
    /// A request for a share group.
    Share(Box<ShareRequest>),
    /// A request for a streams group.
    Streams(StreamsRequest),
}

/// The response to a [`GroupRequest`].
#[derive(Clone, Debug, PartialEq)]
pub enum GroupResponse {
    /// The JoinGroup response.
    Joined(JoinGroupResponse),
    /// The SyncGroup response.
    Synced(SyncGroupResponse),
    /// The Heartbeat response.
    Heartbeat(HeartbeatResponse),
    /// The LeaveGroup response.
    Left(LeaveGroupResponse),
    /// The DescribeGroups result for one group.
    Described(DescribedGroup),
    /// The ListGroups result for this coordinator.
    Listed(Result<Vec<ListedGroup>, ErrorCode>),
    /// The DeleteGroups result for one group.
    Deleted(ErrorCode),
    /// The OffsetCommit or TxnOffsetCommit response.
    Committed(OffsetCommitResponse),
    /// The OffsetFetch result for one group.
    Fetched(OffsetFetchResponseGroup),
    /// The OffsetDelete response.
    DeletedOffsets(OffsetDeleteResponse),
    /// The ConsumerGroupHeartbeat response.
    ConsumerHeartbeat(ConsumerGroupHeartbeatResponse),
    /// The ConsumerGroupDescribe result for one group.
    ConsumerDescribed(ConsumerDescribedGroup),
    /// The ShareGroupHeartbeat response.
    ShareHeartbeat(ShareGroupHeartbeatResponse),
    /// The ShareGroupDescribe result for one group.
    ShareDescribed(share_group_describe::DescribedGroup),
    /// The initialized partitions of a share group, by topic id.
    SharePartitions(Result<Target, ErrorCode>),
    /// The AlterShareGroupOffsets response.
    ShareOffsetsAltered(AlterShareGroupOffsetsResponse),
    /// The DeleteShareGroupOffsets response.
    ShareOffsetsDeleted(DeleteShareGroupOffsetsResponse),
    /// The StreamsGroupHeartbeat response, and the internal topics that the caller must create.
    StreamsHeartbeat(Box<StreamsGroupHeartbeatResponse>, Vec<NewTopic>),
    /// The StreamsGroupDescribe result for one group.
    StreamsDescribed(Box<streams_group_describe::DescribedGroup>),
}

impl GroupResponse {
    /// Converts the response to an error response.
    pub(super) fn failed(self, error: ErrorCode, error_message: Option<String>) -> Self {
        let error_code = error.code();
        match self {
            Self::Joined(response) => Self::Joined(refuse_join(&response.member_id, error)),
            Self::Synced(_) => Self::Synced(refuse_sync(error)),
            Self::Heartbeat(mut response) => {
                response.error_code = error.code();
                Self::Heartbeat(response)
            }
            Self::Left(_) => Self::Left(LeaveGroupResponse {
                error_code: error.code(),
                ..LeaveGroupResponse::default()
            }),
            Self::Deleted(_) => Self::Deleted(error),
            Self::ConsumerHeartbeat(_) => {
                Self::ConsumerHeartbeat(refuse_consumer_heartbeat(error, None))
            }
            Self::ShareHeartbeat(_) => Self::ShareHeartbeat(ShareGroupHeartbeatResponse {
                error_code,
                error_message,
                ..Default::default()
            }),
            Self::ShareOffsetsAltered(_) => {
                Self::ShareOffsetsAltered(AlterShareGroupOffsetsResponse {
                    error_code,
                    error_message,
                    ..Default::default()
                })
            }
            Self::ShareOffsetsDeleted(_) => {
                Self::ShareOffsetsDeleted(DeleteShareGroupOffsetsResponse {
                    error_code,
                    error_message,
                    ..Default::default()
                })
            }
            Self::StreamsHeartbeat(..) => {
                let response = StreamsGroupHeartbeatResponse {
                    error_code,
                    error_message,
                    ..Default::default()
                };
                Self::StreamsHeartbeat(Box::new(response), Vec::new())
            }
            // These responses either depend on no append or have an error code per partition.
            Self::Described(_)
            | Self::Listed(_)
            | Self::Committed(_)
            | Self::Fetched(_)
            | Self::DeletedOffsets(_)
            | Self::ShareDescribed(_)
            | Self::SharePartitions(_)
            | Self::StreamsDescribed(_)
            | Self::ConsumerDescribed(_) => self,
        }
    }
}

impl GroupRequest {
    /// Returns the group id, or `None` for ListGroups.
    pub fn group_id(&self) -> Option<&str> {
        match self {
            Self::Join(request, _) => Some(&request.group_id),
            Self::Sync(request) => Some(&request.group_id),
            Self::Heartbeat(request) => Some(&request.group_id),
            Self::Leave(request) => Some(&request.group_id),
            Self::Describe { group_id, .. } | Self::Delete { group_id } => Some(group_id),
            Self::List { .. } => None,
            Self::Commit(request, _) | Self::CommitInTransaction { request, .. } => {
                Some(&request.group_id)
            }
            Self::Fetch(request) | Self::FetchStable(request) => Some(&request.group_id),
            Self::DeleteOffsets(request) => Some(&request.group_id),
            Self::ConsumerHeartbeat(request, _) => Some(&request.group_id),
            Self::ConsumerDescribe { group_id }
            | Self::Streams(StreamsRequest::Describe(group_id)) => Some(group_id),
            Self::Streams(StreamsRequest::Heartbeat(request, _)) => Some(&request.group_id),
            Self::Share(request) => Some(request.group_id()),
        }
    }

    /// Builds the error response to this request.
    pub fn refuse(&self, error: ErrorCode) -> GroupResponse {
        match self {
            Self::Join(request, _) => GroupResponse::Joined(refuse_join(&request.member_id, error)),
            Self::Sync(_) => GroupResponse::Synced(refuse_sync(error)),
            Self::Heartbeat(_) => GroupResponse::Heartbeat(HeartbeatResponse {
                error_code: error.code(),
                ..HeartbeatResponse::default()
            }),
            Self::Leave(_) => GroupResponse::Left(LeaveGroupResponse {
                error_code: error.code(),
                ..LeaveGroupResponse::default()
            }),
            Self::Describe { group_id, .. } => GroupResponse::Described(DescribedGroup {
                error_code: error.code(),
                group_id: group_id.clone(),
                ..DescribedGroup::default()
            }),
            Self::List { .. } => GroupResponse::Listed(Err(error)),
            Self::Delete { .. } => GroupResponse::Deleted(error),
            Self::Commit(request, _) | Self::CommitInTransaction { request, .. } => {
                GroupResponse::Committed(commit_response(request, error))
            }
            Self::Fetch(request) | Self::FetchStable(request) => {
                GroupResponse::Fetched(refuse_fetch(request, error))
            }
            Self::DeleteOffsets(_) => refuse_offset_delete(error),
            Self::ConsumerHeartbeat(..) => {
                GroupResponse::ConsumerHeartbeat(refuse_consumer_heartbeat(error, None))
            }
            Self::Share(request) => request.refuse(error, None),
            Self::Streams(request) => request.refuse(error, None),
            Self::ConsumerDescribe { group_id } => {
                GroupResponse::ConsumerDescribed(refuse_consumer_describe(group_id, error, None))
            }
        }
    }

    /// Whether the request can create a group.
    pub fn can_create_group(&self) -> bool {
        match self {
            Self::Join(..) | Self::Commit(..) | Self::CommitInTransaction { .. } => true,
            Self::ConsumerHeartbeat(request, _) => request.member_epoch == 0,
            Self::Share(request) => {
                matches!(**request, ShareRequest::Heartbeat(..) | ShareRequest::AlterOffsets(_))
            }
            Self::Streams(request) => matches!(request, StreamsRequest::Heartbeat(..)),
            Self::Sync(_)
            | Self::Heartbeat(_)
            | Self::Leave(_)
            | Self::Delete { .. }
            | Self::Describe { .. }
            | Self::List { .. }
            | Self::Fetch(_)
            | Self::FetchStable(_)
            | Self::DeleteOffsets(_)
            | Self::ConsumerDescribe { .. } => false,
        }
    }

    /// Whether the request can change a group's membership. Such requests are executed one at a
    /// time per group.
    pub(super) const fn is_ordered(&self) -> bool {
        match self {
            Self::Join(..)
            | Self::Sync(_)
            | Self::Heartbeat(_)
            | Self::Leave(_)
            | Self::Delete { .. }
            | Self::ConsumerHeartbeat(..) => true,
            Self::Share(request) => !request.is_query(),
            Self::Streams(request) => matches!(request, StreamsRequest::Heartbeat(..)),
            Self::Describe { .. }
            | Self::List { .. }
            | Self::Commit(..)
            | Self::CommitInTransaction { .. }
            | Self::Fetch(_)
            | Self::FetchStable(_)
            | Self::DeleteOffsets(_)
            | Self::ConsumerDescribe { .. } => false,
        }
    }
}

/// Builds a ConsumerGroupHeartbeat error response with an error code and a message.
pub(super) fn refuse_consumer_heartbeat(
    error: ErrorCode,
    message: Option<String>,
) -> ConsumerGroupHeartbeatResponse {
    ConsumerGroupHeartbeatResponse {
        error_code: error.code(),
        error_message: Some(message.unwrap_or_else(|| error.name().to_owned())),
        ..ConsumerGroupHeartbeatResponse::default()
    }
}

/// Builds a ConsumerGroupDescribe error result for one group.
pub(super) fn refuse_consumer_describe(
    group_id: &str,
    error: ErrorCode,
    message: Option<String>,
) -> ConsumerDescribedGroup {
    ConsumerDescribedGroup {
        error_code: error.code(),
        error_message: message,
        group_id: group_id.to_owned(),
        ..ConsumerDescribedGroup::default()
    }
}

pub(super) fn refuse_join(member_id: &str, error: ErrorCode) -> JoinGroupResponse {
    JoinGroupResponse {
        error_code: error.code(),
        member_id: member_id.to_owned(),
        // The protocol name is null in the versions that allow it.
        protocol_name: None,
        ..JoinGroupResponse::default()
    }
}

pub(super) fn refuse_sync(error: ErrorCode) -> SyncGroupResponse {
    SyncGroupResponse {
        error_code: error.code(),
        assignment: Bytes::new(),
        ..SyncGroupResponse::default()
    }
}

pub(super) fn refuse_offset_delete(error: ErrorCode) -> GroupResponse {
    GroupResponse::DeletedOffsets(OffsetDeleteResponse {
        error_code: error.code(),
        ..OffsetDeleteResponse::default()
    })
}

/// Builds an OffsetCommit response with the same error code for all partitions.
pub fn commit_response(request: &OffsetCommitRequest, error: ErrorCode) -> OffsetCommitResponse {
    let topics = request.topics.iter().map(|topic| OffsetCommitResponseTopic {
        name: topic.name.clone(),
        topic_id: topic.topic_id,
        partitions: topic
            .partitions
            .iter()
            .map(|partition| OffsetCommitResponsePartition {
                partition_index: partition.partition_index,
                error_code: error.code(),
            })
            .collect(),
    });
    OffsetCommitResponse { throttle_time_ms: 0, topics: topics.collect() }
}

/// Builds a LeaveGroup response with the same error code for all members.
pub(super) fn leave_response(request: &LeaveGroupRequest, error: ErrorCode) -> LeaveGroupResponse {
    let members = request.members.iter().map(|member| MemberResponse {
        member_id: member.member_id.clone(),
        group_instance_id: member.group_instance_id.clone(),
        error_code: error.code(),
    });
    LeaveGroupResponse { members: members.collect(), ..LeaveGroupResponse::default() }
}
