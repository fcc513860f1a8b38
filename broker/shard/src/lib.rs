//! The shards of a broker, and the state that they share with the server's threads.
//!
//! `shard.rs` holds the components, and shows which of them may call which.

#![forbid(unsafe_code)]

mod api;
mod context;
mod coordinators;
pub mod decoders;
pub mod health;
mod lifecycle;
pub mod listener_tls;
mod metadata;
pub mod metrics;
mod mirrors;
mod network;
mod replicas;
pub mod settings;
pub mod setup;
mod shard;
pub mod shared;
pub mod telemetry;
pub mod token_keys;
mod upkeep;

pub use api::table::HANDLED;
pub use context::DiskSpace;
pub use context::messages::MessageBatch;
pub use context::tokens::TokenOwner;
pub use context::topics::OFFSETS_TOPIC;
pub use coordinators::groups::GroupState;
pub use lifecycle::errors::failure_text;
pub use network::channels::greeting;
pub use shard::Shard;
