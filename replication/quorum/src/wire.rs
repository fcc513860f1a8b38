//! The quorum's requests and answers in Kafka's words, and back: [`requests`] and [`responses`].
//!
//! There is one partition of one topic, so what is a list in the messages has one item here.

pub mod requests;
pub mod responses;

use millrace_net::ErrorCode;
use millrace_replication::BrokerId;
use millrace_replication::controller::CLUSTER_METADATA_TOPIC;
use millrace_wire::Uuid;

use crate::message::{Address, Fault, Known, VoterKey};

/// Name and id of the metadata log's topic; its partition is 0.
pub const TOPIC: (&str, Uuid) = (CLUSTER_METADATA_TOPIC, Uuid(1));

/// The first version of Vote that knows pre-votes. A voter without it has not got them: its answer is
/// [`Fault::UnsupportedVersion`], and it is asked for its vote at once.
pub const PRE_VOTE_FROM: i16 = 2;

/// Kafka's code for a fault.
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

/// The fault that a code means. One that no node of a quorum sends is taken for a node that cannot serve now.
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
    let known = ALL.into_iter().find(|fault| error_code(Some(*fault)).code() == code);
    Some(known.unwrap_or(Fault::BrokerNotAvailable))
}

/// An id of a message's: -1 is none.
fn node(id: i32) -> Option<BrokerId> {
    (id >= 0).then_some(BrokerId(id))
}

fn key(id: i32, directory_id: Uuid) -> VoterKey {
    VoterKey { id: BrokerId(id), directory_id }
}

/// What an answer says of the leader.
///
/// - `errors`: of the whole answer, and of its partition.
/// - `nodes`: who is where.
fn known(
    errors: (i16, i16),
    (leader, epoch): (i32, i32),
    nodes: impl Iterator<Item = (i32, String, u16)>,
) -> Known {
    let (whole, part) = errors;
    if whole != 0 {
        // What stands beside it means nothing.
        return Known { fault: fault(whole), epoch: -1, leader: None, address: None };
    }
    let leader = node(leader);
    let mut nodes = nodes.filter(|(id, ..)| leader == Some(BrokerId(*id)));
    let address = nodes.next().map(|(_, host, port)| Address { host, port });
    Known { fault: fault(part), epoch, leader, address }
}

#[cfg(test)]
mod tests;
