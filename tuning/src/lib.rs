//! Finds, changes and restores the host, container and cgroup settings that affect a log broker.
//!
//! - [`check`] reads `/proc` and `/sys` and reports problems.
//! - [`Plan`] writes the recommended changes as a script or as configuration files.
//! - [`apply`] records the old values and makes the changes, and [`rollback`] restores them.
//! - [`verify`] measures each change and keeps those that help.
//! - [`Probe`] measures the disk, memory and wake-ups, and stores the result for the broker.
//! - [`search`] finds broker settings for a [`Workload`], and [`grade`] compares them with an
//!   exhaustive search.
//!
//! A [`Host`] is a directory tree, so tests can construct one. Only [`broker_cost`] and
//! [`cost_over_defaults`] start brokers, and they use private ones.

#![forbid(unsafe_code)]
#![allow(clippy::cast_precision_loss, reason = "figures for people")]

mod activity;
mod check;
mod disk;
mod finding;
mod grid;
mod host;
mod journal;
mod plan;
mod probe;
mod search;
mod shards;
mod surface;
mod topology;
mod trial;
mod verify;
mod workload;

pub use activity::{DiskActivity, ThreadTimes, disk_activity, thread_times};
pub use check::{
    Kernel, LocatedFinding, Space, check, check_directories, check_here, cpu_quota,
    existing_ancestor,
};
pub use finding::{Change, Finding, Grade, Role};
pub use grid::{Graded, grade};
pub use host::Host;
pub use journal::{Applied, JournalError, apply, rollback};
pub use millrace_load::stats::Estimate;
pub use plan::{Form, Plan};
pub use probe::{DiskSpeed, MachineSpeed, PROBE_FILE, PROBE_STEPS, Probe};
pub use search::{Knob, SearchResult, Step, search};
pub use shards::shard_count;
pub use topology::Topology;
pub use trial::{broker_cost, cost_over_defaults};
pub use verify::{Cost, Verdict, Verified, verify};
pub use workload::Workload;
