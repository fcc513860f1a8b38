//! The continuations that run when one of the coordinator's appends commits or fails.

use std::sync::Arc;

use bytes::Bytes;
use millrace_io::ticket::Ticket;
use millrace_net::ErrorCode;
use millrace_net::messages::join_group::JoinGroupResponse;
use millrace_net::messages::offset_commit::OffsetCommitResponse;
use millrace_net::messages::offset_delete::OffsetDeleteResponse;

use super::group::Group;
use super::member::MemberNumber;
use super::queue::Outcome;

/// What to do when an append commits or fails.
#[derive(Debug)]
pub(super) enum Continuation {
    /// Only replay the records.
    Nothing,
    /// Respond to an offset commit.
    Commit { ticket: Ticket, response: OffsetCommitResponse },
    /// Respond to a transactional offset commit.
    CommitInTransaction { ticket: Ticket, response: OffsetCommitResponse, producer_id: i64 },
    /// Respond to OffsetDelete.
    DeleteOffsets { ticket: Ticket, response: OffsetDeleteResponse },
    /// Respond to DeleteGroups, if a client requested the deletion. The group is restored if the
    /// append fails.
    DeleteGroup { ticket: Option<Ticket>, group: Box<Group> },
    /// Distribute the assignments if the group is still in their generation.
    Sync { group: Arc<str>, assignments: Vec<(MemberNumber, Bytes)> },
    /// Respond to a static member that returned under a new member id.
    StaticJoin { ticket: Ticket, response: JoinGroupResponse },
    /// Complete a change from a group's queue.
    Change { group: Arc<str>, outcome: Box<Outcome> },
}

/// Maps a log error to the code that clients get. Like Kafka's coordinator, it replaces codes that
/// group clients cannot handle.
pub(super) const fn append_error(error: ErrorCode) -> ErrorCode {
    #[expect(clippy::wildcard_enum_match_arm, reason = "most of Kafka's codes are passed through")]
    match error {
        ErrorCode::UnknownTopicOrPartition
        | ErrorCode::NotEnoughReplicas
        | ErrorCode::NotEnoughReplicasAfterAppend
        | ErrorCode::RequestTimedOut
        | ErrorCode::LeaderNotAvailable => ErrorCode::CoordinatorNotAvailable,
        ErrorCode::NotLeaderOrFollower | ErrorCode::KafkaStorageError => ErrorCode::NotCoordinator,
        ErrorCode::MessageTooLarge
        | ErrorCode::RecordListTooLarge
        | ErrorCode::InvalidFetchSize => ErrorCode::UnknownServerError,
        other => other,
    }
}
