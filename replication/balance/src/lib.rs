//! Balances the replicas and leaders of a cluster.
//!
//! [`plan`] is a function from a [`Cluster`] to moves. The command line calls it once, and the
//! controller's [`balancer`] calls it repeatedly with the [`load`] that the nodes report.
//!
//! This crate is pure: the time is an argument, and the same input always gives the same output.

#![forbid(unsafe_code)]

pub mod balancer;
mod cluster;
pub mod load;
mod planner;

pub use cluster::{Cluster, Disk, Load, Node, Partition, Role};
pub use planner::{
    FailedReplicas, Goal, Move, Obstacle, Plan, Reason, Scope, Shortage, plan, plan_with_failures,
};
