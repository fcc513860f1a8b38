//! Token owners: which part of the shard an operation's completion belongs to.

use millrace_io::Token;

/// Partitions' logs use this owner plus their slot. The owners below it are [`TokenOwner`]s.
pub(crate) const LOG_OWNER_BASE: u32 = 32;

/// Defines [`TokenOwner`] together with the list that maps an id back to its variant.
macro_rules! token_owners {
    ($($(#[$doc:meta])* $owner:ident,)*) => {
        /// A part of the shard that issues operations, other than a partition's log.
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub enum TokenOwner {
            $($(#[$doc])* $owner,)*
        }

        const OWNERS: &[TokenOwner] = &[$(TokenOwner::$owner,)*];
    };
}

token_owners! {
    /// File operations of the renewal, of postponed startup steps and of shutdown.
    Lifecycle,
    /// The metadata log.
    Metadata,
    /// The snapshots and the quorum state of a single node's controller.
    Controller,
    /// Reads that load group coordinators.
    Groups,
    /// The log cleaner's checkpoint files.
    Compaction,
    /// Reads that load transaction coordinators.
    Transactions,
    /// Operations of clients' TLS channels.
    ClientTls,
    /// Certificate reloads.
    Certificates,
    /// Connections to other nodes.
    Peers,
    /// Password hashing for logins with delegation tokens.
    Logins,
    /// The files beside a metadata log that a quorum replicates.
    Quorum,
    /// Write-ahead logs.
    Wal,
    /// The tasks of startup.
    Startup,
    /// Snapshots of group coordinators, and the matching of their regular expressions.
    GroupTasks,
    /// Tiered storage.
    Tier,
    /// The background scrub.
    Scrub,
    /// Moves between log directories.
    Move,
    /// The decoding of the metrics that clients push.
    Telemetry,
    /// Reads of the last batch of mirrored logs.
    Mirror,
    /// The validation of batches that are too large for a turn.
    Validation,
    /// The building of reports for the admin ports of other nodes.
    Report,
    /// Reads that load share coordinators.
    ShareLog,
    /// Reads of share partitions.
    Shares,
    /// Checkpoint writes of a running shard.
    Checkpoints,
    /// The load reports and the rounds of the balancer.
    Balancer,
    /// The compression of merged batches at a high level.
    Merging,
    /// The layer that presents compressed segments as their original files.
    SegmentFiles,
    /// The compression of closed segments.
    Compressor,
    /// The disks' histories. The sequence number is the index of the log directory.
    Space,
    /// The writes that store a step of the clock.
    Clock,
}

const _: () = assert!(OWNERS.len() <= LOG_OWNER_BASE as usize);

impl TokenOwner {
    /// Returns the owner of a token, or `None` for a partition's log.
    #[inline]
    pub(crate) fn of(token: Token) -> Option<Self> {
        OWNERS.get(token.owner as usize).copied()
    }

    /// Returns the value of [`Token::owner`] in this owner's tokens.
    pub const fn id(self) -> u32 {
        self as u32
    }

    /// Returns the token of this owner's operation `seq`.
    pub(crate) const fn token(self, seq: u32) -> Token {
        Token { owner: self.id(), seq }
    }
}
