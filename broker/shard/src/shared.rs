//! State that the shards of a node use together. It depends on no shard, so that the server can
//! create it before them.

pub mod clock;
pub mod descriptors;
pub mod failover;
pub mod limits;
pub mod memory;
pub(crate) mod replication_use;
pub(crate) mod restrictions;
pub mod saturation;
pub mod shard_loads;
pub mod wakeups;

pub use replication_use::ReplicationUse;
pub use restrictions::Restrictions;
