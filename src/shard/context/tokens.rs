//! Token owners: which part of the shard an operation's completion belongs to.

/// Partitions' logs use this owner plus their slot. The owners below it are the shard's own.
pub(crate) const LOG_OWNER_BASE: u32 = 32;
/// File operations of startup, checkpoints and shutdown.
pub(crate) const LIFECYCLE_OWNER: u32 = 0;
/// The metadata log.
pub(crate) const METADATA_OWNER: u32 = 1;
/// The snapshots and the quorum state of a single node's controller.
pub(crate) const CONTROLLER_OWNER: u32 = 2;
/// Reads that load group coordinators.
pub(crate) const GROUPS_OWNER: u32 = 3;
/// The log cleaner's checkpoint files.
pub(crate) const COMPACTION_OWNER: u32 = 4;
/// Reads that load transaction coordinators.
pub(crate) const TRANSACTIONS_OWNER: u32 = 5;
/// Operations of clients' TLS channels.
pub(crate) const CHANNEL_OWNER: u32 = 6;
/// Certificate reloads.
pub(crate) const CERTIFICATES_OWNER: u32 = 7;
/// Connections to other nodes.
pub(crate) const PEERS_OWNER: u32 = 8;
/// Password hashing for logins with delegation tokens.
pub(crate) const LOGINS_OWNER: u32 = 9;
/// The files beside a metadata log that a quorum replicates.
pub(crate) const QUORUM_OWNER: u32 = 10;
/// Write-ahead logs.
pub const WAL_OWNER: u32 = 11;
/// The replay of write-ahead logs at startup.
pub(crate) const REPLAY_OWNER: u32 = 12;
/// Snapshots of group coordinators, and the matching of their regular expressions.
pub(crate) const GROUP_TASKS_OWNER: u32 = 13;
/// Tiered storage.
pub(crate) const TIER_OWNER: u32 = 14;
/// The background scrub.
pub(crate) const SCRUB_OWNER: u32 = 15;
/// Moves between log directories.
pub(crate) const MOVE_OWNER: u32 = 16;
/// The decoding of the metrics that clients push.
pub(crate) const TELEMETRY_OWNER: u32 = 17;
/// Reads of the last batch of mirrored logs.
pub(crate) const MIRROR_OWNER: u32 = 22;
/// The validation of batches that are too large for a turn.
pub(crate) const VALIDATION_OWNER: u32 = 26;
/// The building of reports for the admin ports of other nodes.
pub(crate) const REPORT_OWNER: u32 = 29;
/// Reads that load share coordinators.
pub(crate) const SHARE_LOG_OWNER: u32 = 30;
/// Reads of share partitions.
pub(crate) const SHARES_OWNER: u32 = 31;
