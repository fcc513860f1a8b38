//! Configuration: the definitions of all settings, their sources, and their typed values.
//!
//! This module does no I/O. `main` reads the file, the environment and the host name and passes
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

mod assumed;
mod authorization;
pub mod bearer;
pub mod broker;
pub(crate) mod common;
pub(crate) mod cordon;
pub mod delegation;
pub mod describe;
pub(crate) mod drill;
pub mod env;
mod jaas_file;
pub mod key;
pub mod layers;
pub mod listeners;
mod logging;
pub mod markdown;
pub mod membership;
pub mod offset_reset;
pub mod peers;
mod providers;
pub mod resources;
mod runtime;
pub mod sasl;
pub mod security;
pub(crate) mod shared_defaults;
pub mod tables;
pub mod tier;
pub mod tls;
pub mod topic;
pub(crate) mod topic_config;
pub mod view;

pub use bearer::{BearerConfig, KeyLocation, KeySource};
pub use broker::{BrokerConfig, ReplicationConfig, connections};
pub use delegation::DelegationConfig;
pub(crate) use key::setting;
pub(crate) use layers::base_name;
pub use layers::{ConfigError, Flags, Inputs, Loaded, Origin, Setting, Statics, load};
pub use listeners::{AdvertisedHost, Listener, Listeners};
pub use logging::logging_despite_errors;
pub use membership::{ControllerQuorum, ControllerRole, Membership};
pub use millrace_properties::{self as properties, decode};
pub use peers::{PeerConfig, PeerLogin};
pub(crate) use runtime::RuntimeSettings;
pub use sasl::SaslConfig;
pub use security::ListenerSecurity;
pub use tables::TABLES;
pub use topic::{CleanupPolicy, Durability, TimestampType, TopicConfig, Validation};
pub use view::{Source, View};
