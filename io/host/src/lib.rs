//! Reads `/proc`, `/sys` and control groups. `procfs-core` parses the files that have a structure.
//!
//! A sandbox may hide any of these files, so every reader can return nothing. A [`Host`] is a
//! directory tree, so tests can construct one.

#![forbid(unsafe_code)]

mod cgroup;
mod cpu;
mod disk;
mod host;
mod network;
mod process;
mod topology;

pub use cgroup::Hierarchy;
pub use cpu::MachineTimes;
pub use disk::{Disk, DiskActivity};
pub use host::Host;
pub use process::{Limits, Process, ThreadTimes};
pub use topology::Topology;

/// The unit of the times in `/proc`. `USER_HZ` is 100 on every supported architecture.
pub const TICK_NS: u64 = 10_000_000;
