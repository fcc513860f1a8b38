//! The faults that the simulator injects, and their probabilities.

use crate::Rng;

/// A fault plan. Probabilities are per mille of the affected operations.
///
/// [`Faults::none`] still delays and reorders completions and splits streams, as a healthy machine
/// does. [`crate::World::set_faults`] changes the plan during a run.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Faults {
    /// Reads that fail with EIO, per mille.
    pub read_error: u32,
    /// Writes that fail with EIO after some prefix, per mille.
    pub write_error: u32,
    /// Syncs that fail with EIO and drop the dirty pages, per mille.
    pub sync_error: u32,
    /// Operations that open a file and fail for lack of descriptors, per mille.
    pub open_exhausted: u32,
    /// Background computations whose worker panics, per mille.
    pub worker_panic: u32,
    /// Writes that reach the page cache in two steps, per mille.
    pub write_split: u32,
    /// Operations that suffer a latency spike, per mille.
    pub spike: u32,
    /// The longest latency spike in milliseconds.
    pub spike_ms_max: u64,
    /// Turns after which a shard stalls, per mille.
    pub stall: u32,
    /// The longest stall in milliseconds.
    pub stall_ms_max: u64,
    /// Dirty pages that are torn by a power loss, per mille.
    pub torn_page: u32,
    /// The capacity of the disk in bytes.
    pub disk_bytes_max: u64,
    /// Stream segments that are followed by a connection reset, per mille.
    pub reset: u32,
    /// Deliveries that are limited to a few bytes, per mille.
    pub trickle: u32,
    /// Jumps of the wall clock, per mille of turns.
    pub clock_jump: u32,
    /// The largest wall-clock jump in either direction, in milliseconds.
    pub clock_jump_ms_max: u64,
}

impl Faults {
    /// A healthy machine with a very large disk.
    pub const fn none() -> Self {
        Self {
            read_error: 0,
            write_error: 0,
            sync_error: 0,
            open_exhausted: 0,
            worker_panic: 0,
            write_split: 0,
            spike: 0,
            spike_ms_max: 0,
            stall: 0,
            stall_ms_max: 0,
            // Even a healthy disk can tear a page when it loses power.
            torn_page: 300,
            disk_bytes_max: u64::MAX,
            reset: 0,
            trickle: 0,
            clock_jump: 0,
            clock_jump_ms_max: 0,
        }
    }

    /// Picks faults that break no guarantee: split writes, spikes, stalls, trickles, resets and
    /// clock jumps. Each is enabled in about half of the runs, with a random intensity.
    ///
    /// Disabling some faults entirely (swarm testing) finds more bugs than enabling all of them,
    /// because one fault can hide the effects of another.
    pub fn swarm(rng: &mut Rng) -> Self {
        let mut pick = |high: u64| -> u32 {
            let is_enabled = rng.chance_per_mille(500);
            let strength = rng.between(1, high);
            if is_enabled { u32::try_from(strength).unwrap_or(u32::MAX) } else { 0 }
        };

        Self {
            write_split: pick(500),
            spike: pick(50),
            spike_ms_max: u64::from(pick(3000)) + 1,
            stall: pick(30),
            stall_ms_max: u64::from(pick(500)) + 1,
            torn_page: pick(900),
            reset: pick(10),
            trickle: pick(300),
            clock_jump: pick(3),
            clock_jump_ms_max: u64::from(pick(7_200_000)) + 1,
            ..Self::none()
        }
    }
}

/// The kind of operation that fails once with EIO. See [`crate::World::fail_once`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FailingOp {
    /// Reading a file or listing a directory.
    Read,
    /// Writing, truncating or preallocating. A prefix of a write may still be stored.
    Write,
    /// Syncing a file; the dirty pages are dropped, see [`crate::Disk`].
    Sync,
    /// Opening a file.
    Open,
    /// Renaming, removing, creating a directory or syncing one.
    Name,
}
