//! A blocking Kafka client for the command line, the benchmark, tests and a node that joins a cluster.
//!
//! - [`Connection`] sends requests in the versions that the caller chooses.
//! - [`Client`] adds version negotiation and authenticates when it connects.
//! - [`Security`] holds the TLS and SASL settings, which are read from Kafka's client [`Properties`].
//! - [`group`] and [`share`] have the protocol state of a consumer in a classic group and in a share group.
//!
//! The crate has no retry policy and does not track partition leaders: its users differ in both.

#![forbid(unsafe_code)]

mod client;
mod config_error;
mod connection;
mod credentials;
mod error;
pub mod group;
mod partitioner;
pub mod profile;
mod properties;
mod race;
mod random;
mod security;
pub mod share;

pub use client::{Client, Versions};
pub use config_error::{ConfigError, FileError};
pub use connection::{Connection, Sent};
pub use credentials::Credentials;
pub use error::{Error, ErrorKind, error_name};
pub use partitioner::partition_of;
pub use properties::Properties;
pub use race::{Stragglers, race};
pub use random::random_text;
pub use security::{Security, Stream};
