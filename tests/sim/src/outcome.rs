//! The result of a simulation run.

/// The first violation and the statistics of a run.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Outcome {
    /// The first violation, if there was one.
    pub violation: Option<String>,
    /// A hash of all events, used to check that a run is deterministic.
    pub trace: u64,
    /// The number of acknowledged records.
    pub acked_count: u64,
    /// The number of records that were read.
    pub read_count: u64,
    /// The number of records that compaction had removed at the last full read.
    pub compacted_count: u64,
    /// The number of acknowledged offset commits.
    pub commit_count: u64,
    /// The number of offset commits that were rejected for an old generation or epoch.
    pub fenced_count: u64,
    /// The number of transactions whose commit was acknowledged.
    pub transaction_count: u64,
    /// The number of offsets that were legitimately deleted or expired.
    pub forgotten_count: u64,
    /// The number of records that compaction removed from the offsets topic.
    pub offsets_removed: u64,
    /// The number of times that a group coordinator was compared with its log.
    pub states_compared: u64,
    /// The number of those comparisons in which the coordinator had loaded a snapshot.
    pub snapshots_compared: u64,
    /// What was done with compressed segments.
    pub compression: crate::compression::Counts,
    /// The number of shard turns.
    pub turns: u64,
}
