//! Configuration: the definitions of all settings, their sources, and their typed values.
//!
//! This crate does no I/O. `main` reads the file, the environment and the host name and passes
//! them to [`load`], together with a function that reads referenced files. Later layers override
//! earlier ones:
//!
//! ```text
//! built-in defaults < server.properties < environment < flags        (static: one start)
//!                   < cluster-wide dynamic < this broker's dynamic   (metadata, while running)
//!                   < a topic's own overrides                        (topic configurations)
//! ```
//!
//! The defaults for topics have one value for the cluster, which all nodes' layers decide together
//! (`shared_defaults.rs`).
//!
//! An invalid value is always an error, and `layers/names.rs` decides whether an unknown name is
//! one. [`View`] resolves one name over all layers, [`BrokerConfig`] and [`TopicConfig`] are the
//! typed results, and [`describe`] builds the results of DescribeConfigs. Code names a setting
//! with a typed [`key`].

#![forbid(unsafe_code)]

mod assumed;
mod authorization;
pub mod bearer;
pub mod broker;
pub mod cordon;
pub mod delegation;
pub mod describe;
pub mod drill;
pub mod env;
mod jaas_file;
pub mod key;
pub mod layers;
pub mod listeners;
mod log_dir;
mod logging;
#[cfg(test)]
mod markdown;
pub mod membership;
pub mod offset_reset;
pub mod peers;
mod providers;
pub mod resources;
mod runtime;
pub mod sasl;
pub mod security;
pub mod shared_defaults;
pub mod tables;
mod tier;
pub mod tls;
pub mod topic;
pub mod view;

pub use bearer::{BearerConfig, KeyLocation, KeySource};
pub use broker::{BrokerConfig, ReplicationConfig, connections};
pub use delegation::DelegationConfig;
pub use layers::base_name;
pub use layers::{ConfigError, Flags, Inputs, Loaded, Origin, Setting, Statics, load};
pub use listeners::{AdvertisedHost, Discovery, Listener, Listeners, SHARD_ID_STEP};
pub use log_dir::LogDir;
pub use logging::logging_despite_errors;
pub use membership::{ControllerQuorum, ControllerRole, Membership};
pub use peers::{PeerConfig, PeerLogin};
pub use runtime::RuntimeSettings;
pub use sasl::SaslConfig;
pub use security::ListenerSecurity;
pub use tables::TABLES;
pub use topic::{CleanupPolicy, Durability, TimestampType, TopicConfig, Validation};
pub use view::{Source, View};
