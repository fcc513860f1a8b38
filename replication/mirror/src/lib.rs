//! Mirrors, which copy topics from another cluster at the same offsets.
//!
//! - [`Mirror`] is what the metadata log stores about a mirror.
//! - [`protocol`] has the requests of the command line and the reports of the brokers.
//! - [`Controller`] turns both into metadata records. It never connects to a source.
//!
//! The brokers' side is `broker/shard/src/mirrors`.

#![forbid(unsafe_code)]

mod controller;
mod definition;
mod error;
pub mod offset_gate;
pub mod protocol;
mod security;
mod topic;
pub mod visibility;

pub use controller::{Controller, ReservedNames};
pub use definition::{
    Filter, Mirror, Settings, State, is_definition, literal_names, split_address,
};
pub use error::MirrorError;
pub use security::SourceSecurity;
pub use topic::{MirroredTopic, SourceTopic};
