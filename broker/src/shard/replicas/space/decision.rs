//! Decides what a replica may do with a segment for which its disk has no room.
//!
//! The first row that applies decides.
//!
//! | Evidence | Remedy |
//! | --- | --- |
//! | The replica is being added, or has no leader | Wait |
//! | It is complete, and most replicas lack room | Delete |
//! | It is complete, half lack room, and the others are down and had no larger disks | Delete |
//! | The shortage is small or brief | Wait |
//! | It leads, or most replicas would be shortened | Hand over |
//! | Its leader is complete | Shorten |
//! | Otherwise | Wait |

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Remedy {
    /// The partition's start moves, on all replicas.
    Delete,
    /// Only this replica deletes the segment.
    Shorten,
    /// The replica keeps the segment, and leaves the leadership to others.
    HandOver,
    Wait,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Role {
    Leader,
    Follower {
        has_complete_leader: bool,
    },
    /// The replica is being added, or has no leader.
    Inactive,
}

/// What is known about the disk of another replica.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum PeerRoom {
    /// It has room, or nothing shows otherwise.
    Enough,
    Lacking,
    /// Its broker is fenced, and it last had no more capacity than this disk has now.
    DownAndNoLarger,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct Evidence<'a> {
    pub(super) role: Role,
    pub(super) is_shortened: bool,
    /// The other replicas, without those that are being added.
    pub(super) peers: &'a [PeerRoom],
    pub(super) shortened_peers: usize,
    /// Whether this disk has lacked clearly more room than the others for a while.
    pub(super) is_short_alone: bool,
}

/// Implements the module's table.
pub(super) fn decide(evidence: Evidence<'_>) -> Remedy {
    let Evidence { role, is_shortened, peers, shortened_peers, is_short_alone } = evidence;
    let replicas = peers.len() + 1;
    let lacking = peers.iter().filter(|peer| **peer == PeerRoom::Lacking).count() + 1;
    let is_agreed =
        2 * lacking > replicas || 2 * lacking == replicas && !peers.contains(&PeerRoom::Enough);
    let is_minority = is_shortened || 2 * (shortened_peers + 1) <= replicas;

    match role {
        Role::Inactive => Remedy::Wait,
        // The oldest segment of a shortened replica lies in the middle of the other logs.
        _ if is_agreed && !is_shortened => Remedy::Delete,
        _ if !is_short_alone => Remedy::Wait,
        _ if !is_minority => Remedy::HandOver,
        Role::Leader => Remedy::HandOver,
        Role::Follower { has_complete_leader: true } => Remedy::Shorten,
        Role::Follower { has_complete_leader: false } => Remedy::Wait,
    }
}

#[cfg(test)]
mod tests {
    use super::PeerRoom::{DownAndNoLarger, Enough, Lacking};
    use super::*;

    const ALONE: Evidence<'_> = Evidence {
        role: Role::Follower { has_complete_leader: true },
        is_shortened: false,
        peers: &[Enough, Enough],
        shortened_peers: 0,
        is_short_alone: true,
    };

    #[test]
    fn each_row_of_the_table_holds() {
        for (evidence, expected) in [
            (Evidence { role: Role::Inactive, peers: &[Lacking], ..ALONE }, Remedy::Wait),
            (Evidence { role: Role::Leader, peers: &[], ..ALONE }, Remedy::Delete),
            (Evidence { peers: &[Lacking, Enough], ..ALONE }, Remedy::Delete),
            (Evidence { peers: &[DownAndNoLarger], ..ALONE }, Remedy::Delete),
            (Evidence { is_short_alone: false, ..ALONE }, Remedy::Wait),
            (Evidence { shortened_peers: 1, ..ALONE }, Remedy::HandOver),
            (Evidence { role: Role::Leader, ..ALONE }, Remedy::HandOver),
            (ALONE, Remedy::Shorten),
            (Evidence { peers: &[Enough], ..ALONE }, Remedy::Shorten),
            (Evidence { peers: &[DownAndNoLarger, Enough], ..ALONE }, Remedy::Shorten),
            (Evidence { peers: &[Lacking, Lacking], is_shortened: true, ..ALONE }, Remedy::Shorten),
            (
                Evidence { role: Role::Follower { has_complete_leader: false }, ..ALONE },
                Remedy::Wait,
            ),
        ] {
            assert_eq!(decide(evidence), expected, "{evidence:?}");
        }
    }
}
