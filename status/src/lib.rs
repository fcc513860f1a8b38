//! The checks and thresholds that `millrace doctor` and the admin page share.
//!
//! `doctor` observes a cluster as a client, and the page as a node. Both pass their observations to
//! the same [`rules`], and describe a problem with the same [`Check`].

#![forbid(unsafe_code)]

mod any;
mod catalog;
pub mod disks;
pub mod failover;
pub mod forecast;
pub mod logins;
pub mod node;
pub mod racks;
pub mod rules;
pub mod savings;
pub mod storage;
pub mod survival;

pub use any::AnyCheck;
pub use catalog::{Check, Scope, Severity};
