//! Decides whether a partition's start moves past a segment for which a disk has no room.
//!
//! The first row that applies decides. A replica never deletes a segment alone.
//!
//! | Evidence | The start |
//! | --- | --- |
//! | The replica has not been in sync on the disk | Stays |
//! | The disk's logs alone exceed their limit | Moves |
//! | Most replicas lack room | Moves |
//! | Half lack room, the others are absent and would lack it too, and the disk is nearly full | Moves |
//! | Otherwise | Stays |

/// What is known about the disk of another replica.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum PeerRoom {
    /// It has room, or nothing shows otherwise.
    Enough,
    Lacking,
    /// It is down or is still copying, and has no more capacity than this disk has now.
    AbsentAndNoLarger,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct Evidence<'a> {
    pub(super) has_been_in_sync: bool,
    pub(super) exceeds_own_limit: bool,
    /// Whether more than half of the space that should stay free is used.
    pub(super) is_nearly_full: bool,
    /// The other replicas, without those that are being added.
    pub(super) peers: &'a [PeerRoom],
}

/// Implements the module's table.
pub(super) fn moves_start(evidence: Evidence<'_>) -> bool {
    let Evidence { has_been_in_sync, exceeds_own_limit, is_nearly_full, peers } = evidence;
    let replicas = peers.len() + 1;
    let lacking = peers.iter().filter(|peer| **peer == PeerRoom::Lacking).count() + 1;
    let is_undisputed = 2 * lacking == replicas && !peers.contains(&PeerRoom::Enough);
    let is_agreed = 2 * lacking > replicas || is_undisputed && is_nearly_full;

    has_been_in_sync && (exceeds_own_limit || is_agreed)
}

#[cfg(test)]
mod tests {
    use super::PeerRoom::{AbsentAndNoLarger, Enough, Lacking};
    use super::*;

    const ALONE: Evidence<'_> = Evidence {
        has_been_in_sync: true,
        exceeds_own_limit: false,
        is_nearly_full: true,
        peers: &[Enough, Enough],
    };

    #[test]
    fn each_row_of_the_table_holds() {
        let new = Evidence { has_been_in_sync: false, ..ALONE };
        for (evidence, expected) in [
            (Evidence { exceeds_own_limit: true, peers: &[Lacking], ..new }, false),
            (Evidence { exceeds_own_limit: true, ..ALONE }, true),
            (Evidence { peers: &[], ..ALONE }, true),
            (Evidence { peers: &[Lacking, Enough], ..ALONE }, true),
            (Evidence { peers: &[AbsentAndNoLarger], ..ALONE }, true),
            (ALONE, false),
            (Evidence { peers: &[AbsentAndNoLarger], is_nearly_full: false, ..ALONE }, false),
            (Evidence { peers: &[Enough], ..ALONE }, false),
            (Evidence { peers: &[AbsentAndNoLarger, Enough], ..ALONE }, false),
        ] {
            assert_eq!(moves_start(evidence), expected, "{evidence:?}");
        }
    }
}
