//! What a node is in an epoch, and what makes it something else.
//!
//! ```text
//!               new epoch   leader found  timed out      won        refused       voted       resigns
//!  Unattached   Unattached  Follower      Prospective*   -          -             Unattached  -
//!  Prospective  Unattached  Follower      back**         Candidate  back**        Unattached  -
//!  Candidate    Unattached  Follower      Prospective*   Leader     Candidate     -           -
//!  Leader       Unattached  -             Resigned       -          -             -           Resigned
//!  Resigned     Unattached  -             Unattached     -          -             -           -
//!  Follower     Unattached  Follower      Prospective*   -          -             -           -
//!
//!  *  an observer, which is no voter, becomes Unattached and looks for a leader
//!  ** Follower of the leader that it still knows, else Unattached
//!  -  cannot happen
//! ```
//!
//! `refused` means that a majority has become impossible. A candidate then waits its time out, so that two of
//! them do not run after each other. Source: KIP-595, KIP-996.

use std::collections::BTreeSet;

use millrace_io::Mono;
use millrace_replication::BrokerId;

use crate::follow::Following;
use crate::lead::Leading;
use crate::message::VoterKey;

/// What a node is in an epoch.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum RoleName {
    /// It knows no leader.
    Unattached,
    /// It asks whether it would get votes, before it raises the epoch.
    Prospective,
    /// It has voted for itself and asks for votes.
    Candidate,
    /// It has the log that counts.
    Leader,
    /// It was the leader of this epoch and has given it up.
    Resigned,
    /// It copies its leader's log.
    Follower,
}

/// What happens to a role.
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

/// What a node may become.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Standing {
    /// It has no vote.
    Observer,
    Voter,
    /// A voter that knows the leader of its epoch, and where to reach it.
    VoterWithLeader,
}

/// The table in this file's head; `None` for what cannot happen.
pub(crate) const fn next(role: RoleName, cause: Cause, standing: Standing) -> Option<RoleName> {
    use RoleName::{Candidate, Follower, Leader, Prospective, Resigned, Unattached};
    let bid = match standing {
        Standing::Observer => Unattached,
        Standing::Voter | Standing::VoterWithLeader => Prospective,
    };
    let back = match standing {
        Standing::Observer | Standing::Voter => Unattached,
        Standing::VoterWithLeader => Follower,
    };
    match (role, cause) {
        (_, Cause::NewEpoch) | (Resigned, Cause::TimedOut) => Some(Unattached),
        (Unattached | Prospective, Cause::Voted) => Some(Unattached),
        (Unattached | Prospective | Candidate | Follower, Cause::LeaderFound) => Some(Follower),
        (Unattached | Candidate | Follower, Cause::TimedOut) => Some(bid),
        (Prospective, Cause::TimedOut | Cause::Refused) => Some(back),
        (Prospective, Cause::Won) | (Candidate, Cause::Refused) => Some(Candidate),
        (Candidate, Cause::Won) => Some(Leader),
        (Leader, Cause::TimedOut | Cause::Resigns) => Some(Resigned),
        (Unattached | Leader | Resigned | Follower, Cause::Won | Cause::Refused)
        | (Candidate | Leader | Resigned | Follower, Cause::Voted)
        | (Unattached | Prospective | Candidate | Resigned | Follower, Cause::Resigns)
        | (Leader | Resigned, Cause::LeaderFound) => None,
    }
}

/// Votes, or what would be votes.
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

/// A role with what it needs to know. `until`: when it ends, if nothing happens.
#[derive(Debug)]
pub(crate) enum Role {
    Unattached { until: Mono },
    Prospective { until: Mono, votes: Votes },
    Candidate { until: Mono, votes: Votes },
    Leader(Box<Leading>),
    Resigned { until: Mono, farewell: Farewell },
    Follower(Following),
}

/// What a leader says that resigns.
#[derive(Clone, Debug, Default)]
pub(crate) struct Farewell {
    /// Who should follow it: the voter with the longest log first.
    pub(crate) successors: Vec<VoterKey>,
    /// Voters that have heard it.
    pub(crate) reported: BTreeSet<BrokerId>,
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

    /// The lines of the table in the file's head.
    fn documented() -> Vec<Vec<String>> {
        let text = include_str!("role.rs");
        let rows = text.lines().filter_map(|line| line.strip_prefix("//!  "));
        let rows = rows.map(|row| row.split_whitespace().map(str::to_owned).collect::<Vec<_>>());
        rows.filter(|row| row.len() == 8).collect()
    }

    #[test]
    fn the_table_is_the_one_in_the_files_head() {
        let table = documented();
        assert_eq!(table.len(), ROLES.len());
        for (role, row) in ROLES.iter().zip(&table) {
            assert_eq!(row[0], format!("{role:?}"));
            for (cause, cell) in CAUSES.iter().zip(&row[1..]) {
                for standing in [Standing::Observer, Standing::Voter, Standing::VoterWithLeader] {
                    let expected = match (cell.as_str(), standing) {
                        ("-", _) => "None".to_owned(),
                        ("Prospective*", Standing::Observer)
                        | ("back**", Standing::Observer | Standing::Voter) => {
                            "Some(Unattached)".to_owned()
                        }
                        ("back**", Standing::VoterWithLeader) => "Some(Follower)".to_owned(),
                        (name, _) => format!("Some({})", name.trim_end_matches('*')),
                    };
                    let found = format!("{:?}", next(*role, *cause, standing));
                    assert_eq!(found, expected, "{role:?}, {cause:?}, {standing:?}");
                }
            }
        }
    }
}
