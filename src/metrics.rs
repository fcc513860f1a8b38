//! What is watched: what shards count and measure, for the admin port to read.
//!
//! One shard writes, anybody reads; nobody waits for the other.

pub mod counters;
pub mod group_lag;
pub mod published;
pub mod quota_use;
pub mod slowest;
pub mod topics;
