//! The meters of the replication throttles (`shard/replicas/throttles.rs`).

use std::sync::Mutex;

use millrace_net::quota::Rate;

/// The recent traffic of throttled replicas, summed over all shards of the process.
#[derive(Debug, Default)]
pub struct ReplicationUse {
    pub(crate) led: Mutex<Rate>,
    pub(crate) followed: Mutex<Rate>,
    pub(crate) balanced: Mutex<Rate>,
}
