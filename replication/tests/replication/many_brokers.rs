//! Tests the controller's decisions in a multi-broker cluster. Each decision is replayed as the
//! metadata log would replay it.

#![allow(clippy::unwrap_used, reason = "tests")]

mod brokers;
mod directories;
mod elections;
mod health;
mod isr_changes;
mod model;
mod placement;
mod reassignments;
mod recovery;
mod rig;
