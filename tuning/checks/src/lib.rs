//! Finds the host, container and cgroup settings that harm a log broker.
//!
//! The broker reports these findings about itself. The tuner also measures and applies their changes.

#![forbid(unsafe_code)]

mod check;
mod finding;
mod probe;

pub use check::{
    CONGESTION_CONTROL, Kernel, LocatedFinding, Space, check, check_directories, check_here,
    existing_ancestor,
};
pub use finding::{Change, Finding, Grade, Role};
pub use probe::{DiskSpeed, MachineSpeed, PROBE_FILE, Probe};
