//! Planted bugs at the boundary between the quorum and its log and network.

/// A planted bug.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Plant {
    /// The simulation runs without a bug.
    None,
    /// `quorum-state` does not remember whom a node voted for.
    LostVote,
    /// The log reports written records as synced, so followers and leaders confirm them too early.
    EarlySync,
    /// The log is truncated to the high watermark at startup (KIP-101).
    TruncatedToMark,
    /// Records commit without a later record of the leader's own epoch (Raft, 5.4.2).
    OldEpochCounted,
    /// A Fetch counts although the follower's log diverges (KAFKA-13141).
    DivergingCounted,
    /// A node keeps its directory id after losing its disk (KAFKA-16526).
    SameDirectory,
    /// The last epoch of a log is forgotten at a start (KAFKA-15510).
    ForgottenEpoch,
    /// A candidate advertises its log end offset instead of its synced offset.
    UnsyncedClaim,
}

impl Plant {
    /// All planted bugs.
    pub(crate) const ALL: [Self; 8] = [
        Self::LostVote,
        Self::EarlySync,
        Self::TruncatedToMark,
        Self::OldEpochCounted,
        Self::DivergingCounted,
        Self::SameDirectory,
        Self::ForgottenEpoch,
        Self::UnsyncedClaim,
    ];
}
