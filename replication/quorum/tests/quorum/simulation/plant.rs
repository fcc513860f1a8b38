//! Planted bugs at the boundary between the quorum and its log and network.

/// A bug.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Plant {
    /// None.
    None,
    /// `quorum-state` does not remember whom a node voted for.
    LostVote,
    /// The log says that it is synced when it is only written: followers fetch on before the sync, and leaders
    /// count themselves.
    EarlySync,
    /// A log is cut to the high watermark at a start (KIP-101).
    TruncatedToMark,
    /// What a majority has counts though no record of the leader's own epoch is behind it (Raft, 5.4.2).
    OldEpochCounted,
    /// A Fetch counts though the follower's log is another one (KAFKA-13141).
    DivergingCounted,
    /// A node that has lost its disk is taken for the one that it was (KAFKA-16526).
    SameDirectory,
    /// The last epoch of a log is forgotten at a start (KAFKA-15510).
    ForgottenEpoch,
    /// A candidate tells the end of its log, and not of what is synced.
    UnsyncedClaim,
}

impl Plant {
    /// All of them.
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
