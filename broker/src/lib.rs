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
pub mod shared_limits;
pub mod startup;
pub mod telemetry;
pub mod token_keys;
pub mod wakeups;

pub use shared::{descriptors, memory, shard_loads};
