//! The lag of the consumer groups that one shard coordinates. The shard computes it every few
//! seconds, and the admin port reads it.

use std::ops::Range;

use millrace_groups::GroupReport;

/// The groups that one shard coordinates.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct GroupLags {
    /// The groups, ordered by offsets topic partition and name.
    pub groups: Vec<GroupLag>,
    /// The number of groups and partitions that were omitted because of the limit.
    pub omitted: usize,
}

/// One group and its lag.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct GroupLag {
    /// The group and its offsets.
    pub report: GroupReport,
    /// For each committed offset, the number of retained records between it and the high watermark.
    /// `None` if this node has no replica of the partition.
    pub lags: Vec<Option<i64>>,
    /// For each committed offset, the number of deleted records after it, if `lags` has a value.
    pub deleted_unread: Vec<Option<i64>>,
}

/// Returns the number of `readable` offsets from `committed` on. Deleted records do not count. The
/// two are sampled at different times, so `committed` may be past the end.
pub fn lag(readable: &Range<i64>, committed: i64) -> i64 {
    readable.end.saturating_sub(readable.start.max(committed)).max(0)
}
