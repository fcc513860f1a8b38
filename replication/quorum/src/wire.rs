//! Converts the quorum's [`requests`] and [`responses`] to and from Kafka protocol messages.
//!
//! The metadata log is one partition of one topic, so each topic and partition list has exactly one
//! item.

pub mod requests;
pub mod responses;

use millrace_net::ErrorCode;
use millrace_replication::BrokerId;
use millrace_wire::{CLUSTER_METADATA_TOPIC, Uuid};

use crate::message::{Fault, VoterKey};

/// The name of the metadata log's topic, whose only partition is 0.
pub const TOPIC_NAME: &str = CLUSTER_METADATA_TOPIC;
/// The id of the metadata log's topic.
pub const TOPIC_ID: Uuid = Uuid(1);

/// The first Vote version that supports pre-votes. A pre-vote to an older voter fails with
/// [`Fault::UnsupportedVersion`], and the sender starts a real election at once.
pub const PRE_VOTE_FROM: i16 = 2;

/// Returns Kafka's error code for a fault.
pub const fn error_code(fault: Option<Fault>) -> ErrorCode {
    match fault {
        None => ErrorCode::None,
        Some(Fault::FencedLeaderEpoch) => ErrorCode::FencedLeaderEpoch,
        Some(Fault::UnknownLeaderEpoch) => ErrorCode::UnknownLeaderEpoch,
        Some(Fault::NotLeaderOrFollower) => ErrorCode::NotLeaderOrFollower,
        Some(Fault::BrokerNotAvailable) => ErrorCode::BrokerNotAvailable,
        Some(Fault::InvalidRequest) => ErrorCode::InvalidRequest,
        Some(Fault::InvalidVoterKey) => ErrorCode::InvalidVoterKey,
        Some(Fault::SnapshotNotFound) => ErrorCode::SnapshotNotFound,
        Some(Fault::PositionOutOfRange) => ErrorCode::PositionOutOfRange,
        Some(Fault::VoterNotFound) => ErrorCode::VoterNotFound,
        Some(Fault::DuplicateVoter) => ErrorCode::DuplicateVoter,
        Some(Fault::RequestTimedOut) => ErrorCode::RequestTimedOut,
        Some(Fault::UnsupportedVersion) => ErrorCode::UnsupportedVersion,
    }
}

/// Returns the fault for an error code. A code that quorum nodes do not send is treated as
/// `BrokerNotAvailable`.
pub fn fault(code: i16) -> Option<Fault> {
    const ALL: [Fault; 12] = [
        Fault::FencedLeaderEpoch,
        Fault::UnknownLeaderEpoch,
        Fault::NotLeaderOrFollower,
        Fault::BrokerNotAvailable,
        Fault::InvalidRequest,
        Fault::InvalidVoterKey,
        Fault::SnapshotNotFound,
        Fault::PositionOutOfRange,
        Fault::VoterNotFound,
        Fault::DuplicateVoter,
        Fault::RequestTimedOut,
        Fault::UnsupportedVersion,
    ];
    if code == ErrorCode::None.code() {
        return None;
    }

    let matching = ALL.into_iter().find(|fault| error_code(Some(*fault)).code() == code);
    Some(matching.unwrap_or(Fault::BrokerNotAvailable))
}

fn key(id: i32, directory_id: Uuid) -> VoterKey {
    VoterKey { id: BrokerId(id), directory_id }
}

#[cfg(test)]
mod tests;
