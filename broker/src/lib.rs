//! Millrace, the broker: composes the pure crates with a driver.

#![forbid(unsafe_code)]

pub mod admin;
pub mod config;
pub mod decoders;
mod error_map;
pub mod health;
pub mod listener_tls;
pub mod logging;
pub mod metrics;
pub mod server;
pub mod setup;
pub mod shard;
pub mod shared;
pub mod startup;
pub mod telemetry;
pub mod token_keys;

pub use shared::{descriptors, limits as shared_limits, memory, shard_loads, wakeups};
