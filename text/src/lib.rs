//! Text that people read and type, shared by the broker and the command line.

#![forbid(unsafe_code)]

pub mod decode;
pub mod escapes;
mod nearest;
pub mod pattern;
pub mod redact;
mod time;
pub mod units;
pub mod version;

pub use escapes::printable;
pub use nearest::{misspelled, nearest};
pub use time::{ParsedTimestamp, format_timestamp, parse_java_duration, parse_timestamp};

/// Formats `host:port`, with an IPv6 address in brackets.
pub fn host_and_port(host: &str, port: impl std::fmt::Display) -> String {
    if host.contains(':') { format!("[{host}]:{port}") } else { format!("{host}:{port}") }
}
