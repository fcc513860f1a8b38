//! How a node describes itself, and how a cluster is judged.
//!
//! - [`report`] has the types of a node's report, and [`protocol`] its kinds.
//! - `doctor` observes a cluster as a client, and the admin port as a node. Both describe what they
//!   have seen as a [`cluster::Cluster`].
//! - [`diagnosis::diagnose`] applies the [`rules`] to that view. It returns the problems, each with
//!   its [`Check`], and the evidence for the verdict in [`survival`].

#![forbid(unsafe_code)]

mod catalog;
pub mod cluster;
pub mod diagnosis;
pub mod forecast;
pub mod previous;
pub mod protocol;
pub mod racks;
mod records;
pub mod report;
pub mod rules;
pub mod storage;
pub mod survival;

pub use catalog::{Check, Scope, Severity};
