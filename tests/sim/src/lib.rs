//! The deterministic simulator: the whole broker on a simulated machine, with model clients and
//! checkers.
//!
//! One seed determines the machine, its faults, the topics and the clients' actions. The
//! [`oracle`], the clients and the broker's own assertions check the invariants.

#![forbid(unsafe_code)]

pub mod admin;
pub mod cluster;
pub mod compression;
pub mod consumer;
mod disk_meter;
pub mod group_log;
pub mod groups;
pub mod held;
pub mod keyed;
pub mod link;
mod log_capture;
pub mod log_run;
pub mod machine;
pub mod moves;
pub mod oracle;
pub mod outcome;
pub mod plan;
pub mod plant;
pub mod producer;
pub mod record;
pub mod run;
pub mod setup;
pub mod transactional;
