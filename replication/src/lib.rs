//! Cluster metadata: Kafka's metadata records and the image that results from replaying them.
//!
//! The cluster state is a log of records. [`ImageDraft::replay`] is the only operation that changes
//! an image, both at startup and at run time. The [`controller`] module has functions from an image
//! and a request to records and a response. The owner of the log appends the records, replays them
//! and then sends the response.
//!
//! This crate is pure: it knows nothing of files, sockets, clocks or batches. Random ids and the
//! time are arguments.

#![forbid(unsafe_code)]

pub mod config_key;
pub mod control;
pub mod controller;
pub mod defaults;
pub mod image;
pub mod isr;
pub mod loss;
pub mod placement;
mod principal;
pub mod random;
pub mod record;
pub mod report;
mod types;
pub mod visits;

pub use image::{Image, ImageDelta, ImageDraft, ReplayError};
pub use principal::Principal;
pub use record::{Record, RecordError};
pub use types::{BrokerId, ConfigResource, ResourceType, directory};
