//! The process around the shards: its startup, its threads and the admin port.

#![forbid(unsafe_code)]

pub mod admin;
mod server;
pub mod startup;

pub use server::{Bound, Machine, Server};
