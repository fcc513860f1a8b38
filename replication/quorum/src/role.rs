//! The roles of a quorum node and the transitions between them.
//!
//! ```text
//!               new epoch   leader found  timed out     won        refused    voted       resigns
//!  Unattached   Unattached  Follower      Prospective*  -          -          Unattached  -
//!  Prospective  Unattached  Follower      back**        Candidate  back**     Unattached  -
//!  Candidate    Unattached  Follower      Prospective*  Leader     Candidate  -           -
//!  Leader       Unattached  -             Resigned      -          -          -           Resigned
//!  Resigned     Unattached  -             Unattached    -          -          -           -
//!  Follower     Unattached  Follower      Prospective*  -          -          -           -
//!
//!  *  an observer cannot be elected, so it becomes Unattached and looks for a leader
//!  ** Follower if the node still knows a leader, otherwise Unattached
//!  -  cannot happen
//! ```
//!
//! `refused` means that too many voters have rejected the node for it to win a majority. A
//! candidate then waits for its election timeout, so that two candidates do not keep interrupting
//! each other. Source: KIP-595, KIP-996.

use std::collections::BTreeSet;

use millrace_io::Mono;
use millrace_replication::BrokerId;

use crate::follow::Following;
use crate::lead::Leading;
use crate::message::VoterKey;

/// A node's role in the current epoch.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum RoleName {
    /// The node knows no leader.
    Unattached,
    /// The node is collecting pre-votes before it increments the epoch.
    Prospective,
    /// The node has voted for itself and is requesting votes.
    Candidate,
    /// The node leads the epoch, and its log is authoritative.
    Leader,
    /// The node was the leader of this epoch and has resigned.
    Resigned,
    /// The node replicates the leader's log.
    Follower,
}

/// An event that causes a role transition.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Cause {
    NewEpoch,
    LeaderFound,
    TimedOut,
    Won,
    Refused,
    Voted,
    Resigns,
}

/// The node's voter status, which determines the roles that it can take.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum VoterStatus {
    /// The node is not a voter.
    Observer,
    Voter,
    /// A voter that knows the leader of its epoch, and where to reach it.
    VoterWithLeader,
}

/// Returns the next role according to the table in the module documentation, or `None` for an
/// impossible transition.
pub(crate) const fn next(
    role: RoleName,
    cause: Cause,
    voter_status: VoterStatus,
) -> Option<RoleName> {
    use RoleName::{Candidate, Follower, Leader, Prospective, Resigned, Unattached};
    let after_timeout = match voter_status {
        VoterStatus::Observer => Unattached,
        VoterStatus::Voter | VoterStatus::VoterWithLeader => Prospective,
    };
    let after_pre_vote = match voter_status {
        VoterStatus::Observer | VoterStatus::Voter => Unattached,
        VoterStatus::VoterWithLeader => Follower,
    };

    match (role, cause) {
        (_, Cause::NewEpoch) | (Resigned, Cause::TimedOut) => Some(Unattached),
        (Unattached | Prospective, Cause::Voted) => Some(Unattached),
        (Unattached | Prospective | Candidate | Follower, Cause::LeaderFound) => Some(Follower),
        (Unattached | Candidate | Follower, Cause::TimedOut) => Some(after_timeout),
        (Prospective, Cause::TimedOut | Cause::Refused) => Some(after_pre_vote),
        (Prospective, Cause::Won) | (Candidate, Cause::Refused) => Some(Candidate),
        (Candidate, Cause::Won) => Some(Leader),
        (Leader, Cause::TimedOut | Cause::Resigns) => Some(Resigned),
        (Unattached | Leader | Resigned | Follower, Cause::Won | Cause::Refused)
        | (Candidate | Leader | Resigned | Follower, Cause::Voted)
        | (Unattached | Prospective | Candidate | Resigned | Follower, Cause::Resigns)
        | (Leader | Resigned, Cause::LeaderFound) => None,
    }
}

/// The votes or pre-votes that have been received.
#[derive(Clone, Debug, Default)]
pub(crate) struct Votes {
    pub(crate) granted: BTreeSet<BrokerId>,
    pub(crate) refused: BTreeSet<BrokerId>,
}

impl Votes {
    pub(crate) fn has_responded(&self, id: BrokerId) -> bool {
        self.granted.contains(&id) || self.refused.contains(&id)
    }
}

/// A role with its state. `until` is the time at which the role times out.
#[derive(Debug)]
pub(crate) enum Role {
    Unattached { until: Mono },
    Prospective { until: Mono, votes: Votes },
    Candidate { until: Mono, votes: Votes },
    Leader(Box<Leading>),
    Resigned { until: Mono, resignation: Resignation },
    Follower(Following),
}

/// The state of a resigning leader's EndQuorumEpoch requests.
#[derive(Clone, Debug, Default)]
pub(crate) struct Resignation {
    /// The preferred successors, longest log first.
    pub(crate) successors: Vec<VoterKey>,
    /// The voters that have acknowledged the resignation.
    pub(crate) acknowledged: BTreeSet<BrokerId>,
}

impl Role {
    pub(crate) const fn name(&self) -> RoleName {
        match self {
            Self::Unattached { .. } => RoleName::Unattached,
            Self::Prospective { .. } => RoleName::Prospective,
            Self::Candidate { .. } => RoleName::Candidate,
            Self::Leader(_) => RoleName::Leader,
            Self::Resigned { .. } => RoleName::Resigned,
            Self::Follower(_) => RoleName::Follower,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ROLES: [RoleName; 6] = [
        RoleName::Unattached,
        RoleName::Prospective,
        RoleName::Candidate,
        RoleName::Leader,
        RoleName::Resigned,
        RoleName::Follower,
    ];
    const CAUSES: [Cause; 7] = [
        Cause::NewEpoch,
        Cause::LeaderFound,
        Cause::TimedOut,
        Cause::Won,
        Cause::Refused,
        Cause::Voted,
        Cause::Resigns,
    ];

    /// Returns the rows of the table in the module documentation.
    fn documented() -> Vec<Vec<String>> {
        let text = include_str!("role.rs");
        let rows = text.lines().filter_map(|line| line.strip_prefix("//!  "));
        let rows = rows.map(|row| row.split_whitespace().map(str::to_owned).collect::<Vec<_>>());
        // A row has the role and one cell for each of the seven causes.
        rows.filter(|row| row.len() == 8).collect()
    }

    #[test]
    fn transitions_match_the_documented_table() {
        let table = documented();
        assert_eq!(table.len(), ROLES.len());

        for (role, row) in ROLES.iter().zip(&table) {
            assert_eq!(row[0], format!("{role:?}"));
            for (cause, cell) in CAUSES.iter().zip(&row[1..]) {
                for voter_status in
                    [VoterStatus::Observer, VoterStatus::Voter, VoterStatus::VoterWithLeader]
                {
                    let expected = match (cell.as_str(), voter_status) {
                        ("-", _) => "None".to_owned(),
                        ("Prospective*", VoterStatus::Observer)
                        | ("back**", VoterStatus::Observer | VoterStatus::Voter) => {
                            "Some(Unattached)".to_owned()
                        }
                        ("back**", VoterStatus::VoterWithLeader) => "Some(Follower)".to_owned(),
                        (name, _) => format!("Some({})", name.trim_end_matches('*')),
                    };
                    let actual = format!("{:?}", next(*role, *cause, voter_status));
                    assert_eq!(actual, expected, "{role:?}, {cause:?}, {voter_status:?}");
                }
            }
        }
    }
}
