//! The Kafka protocol without I/O: messages, headers, error codes and advertised versions.
//!
//! - [`messages`] has every request and response as a struct with `decode` and `encode` for all
//!   versions. `net/codegen` generates it from the schemas in `net/schema`.
//! - [`header`] handles headers and complete frames.
//! - [`produce`] and [`fetch_request`] decode Produce and Fetch requests in place.
//! - [`fetch`] encodes a Fetch response around file ranges, which are sent without being read.
//! - [`fetch_session`] keeps the state of incremental fetch sessions.
//! - [`api_versions`] lists the versions that a broker advertises.
//! - [`Connection`] splits bytes into frames and orders replies.
//! - [`quota`] computes client quotas and throttle times.
//! - [`subscription`] has the formats that consumers exchange through a classic group.
//!
//! Decoding never panics and never allocates more than the frame's size justifies. Encoding a
//! message in an unsupported version is a bug and panics. This crate knows nothing about logs,
//! topics or shards.

#![forbid(unsafe_code)]

pub mod api_key;
pub mod api_versions;
mod connection;
pub mod error_code;
pub mod fetch;
pub mod fetch_request;
pub mod fetch_response;
pub mod fetch_session;
pub mod frame;
pub mod header;
pub mod message;
pub mod messages;
pub mod produce;
pub mod quota;
pub mod share_fetch;
pub mod subscription;
pub mod throttle;

pub use api_key::ApiKey;
pub use connection::{BULK_BYTES_MIN, Connection, FrameError, ReplySlot};
pub use error_code::ErrorCode;
pub use message::{Message, Request};
