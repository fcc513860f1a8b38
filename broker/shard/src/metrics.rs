//! The metrics that shards record and the admin port reads.
//!
//! Each value has one writer, its shard, and any number of readers. A reader never blocks a shard
//! for long.

pub mod backpressure;
pub mod cluster;
pub mod counters;
pub mod details;
pub(crate) mod disks;
pub mod errors;
mod filling;
pub mod findings;
pub mod group_lag;
pub mod host;
pub mod latency;
pub(crate) mod load;
pub mod mirrors;
pub(crate) mod outlook;
pub(crate) mod producer_ids;
pub mod published;
pub mod quota_use;
pub mod rejected;
pub mod report;
pub(crate) mod slow_followers;
pub mod slowest;
mod small_batches;
pub(crate) mod storage;
pub mod topics;
pub mod traffic;
mod usage;
