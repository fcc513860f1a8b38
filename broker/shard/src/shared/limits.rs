//! The limits that the shards of a node use together, so that one shard can use all of a limit.

mod compression;
mod disks;
mod in_flight;
mod room;
mod savings;
mod share_sessions;

use std::sync::{Arc, OnceLock};

use millrace_io::budget::Budget;
use millrace_io::rate::RateLimiter;
use millrace_net::quota::SharedRates;

use self::compression::SharedCompression;
pub(crate) use self::disks::DiskHistory;
use self::disks::Disks;
pub(crate) use self::in_flight::{NodeRequests, ShardRequests};
pub(crate) use self::room::{OwnLimit, Room};
pub(crate) use self::savings::{DiskSavings, Savings};
pub(crate) use self::share_sessions::{SessionStripes, ShareSessions};
use crate::shared::clock::Clocks;
use crate::shared::saturation::CpuSaturation;

/// Moves and compactions may catch up on this much time, which they lose in I/O and late timers.
const BURST_MS: u32 = 100;

/// The state of the limits whose sizes come from settings.
#[derive(Debug)]
pub struct SharedLimits {
    /// The time by which limits on age are applied.
    pub clocks: Clocks,
    /// Whether the node is short of CPU time.
    pub cpu: CpuSaturation,
    /// What retention by disk knows about the disks.
    pub(crate) disks: Disks,
    /// What compressed segments save on the disks of the cluster.
    pub(crate) savings: Savings,
    /// The key maps of running compactions. The shards set its size as they read the settings.
    pub(crate) key_maps: Budget,
    /// The slots of consumers' fetch sessions. The shards set its size as they start.
    pub(crate) session_slots: Budget,
    /// The share sessions that `SharedState::share_sessions` does not hold.
    pub(crate) share_sessions: SessionStripes,
    /// The requests without a response.
    pub(crate) requests: Arc<NodeRequests>,
    /// Whether the kernel lets a socket's receive buffer become large again after a limit.
    pub can_enlarge_receive_buffers: OnceLock<bool>,
    /// What each client has recently used of its quotas.
    pub(crate) client_rates: SharedRates,
    /// The reads and writes of throttled compactions.
    pub(crate) compaction_rate: RateLimiter,
    /// The copies between log directories.
    pub(crate) move_rate: RateLimiter,
    /// The reads of the scrub's periodic passes.
    pub(crate) scrub_pass_rate: RateLimiter,
    /// The reads of suspect segments, which must not wait for the passes.
    pub(crate) scrub_suspect_rate: RateLimiter,
    /// The decoded blocks of compressed segments.
    pub(crate) compression: SharedCompression,
}

impl Default for SharedLimits {
    fn default() -> Self {
        Self {
            clocks: Clocks::default(),
            cpu: CpuSaturation::default(),
            disks: Disks::default(),
            savings: Savings::default(),
            key_maps: Budget::new(0),
            session_slots: Budget::new(0),
            share_sessions: SessionStripes::default(),
            requests: Arc::default(),
            can_enlarge_receive_buffers: OnceLock::new(),
            client_rates: SharedRates::default(),
            compaction_rate: RateLimiter::with_burst(BURST_MS),
            move_rate: RateLimiter::with_burst(BURST_MS),
            scrub_pass_rate: RateLimiter::default(),
            scrub_suspect_rate: RateLimiter::default(),
            compression: SharedCompression::default(),
        }
    }
}
