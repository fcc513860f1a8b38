//! What all commands of `millrace` share: the connection to a cluster, errors and output.

#![forbid(unsafe_code)]

pub mod address;
pub mod cluster;
pub mod config;
pub mod connection;
pub mod coordinator;
pub mod error;
pub mod fetch;
pub mod files;
pub mod isolation;
pub mod offsets;
pub mod outage;
pub mod output;
pub mod profile;
pub mod progress;
pub mod replicas;
pub mod segments;
pub mod selector;
pub mod start;
pub mod time;

use millrace_text::units::Unit;

/// Builds the end of a command's help from its example arguments. Two spaces start a comment.
#[macro_export]
macro_rules! examples {
    ($($line:literal),+ $(,)?) => { concat!("Examples:", $("\n  millrace ", $line),+) };
}

/// Parses `KEY=VALUE`.
pub fn key_value(text: &str) -> Result<(String, String), String> {
    let (key, value) = text.split_once('=').ok_or("it is not KEY=VALUE")?;
    Ok((key.trim().to_owned(), value.to_owned()))
}

/// Parses a positive number of bytes per second, with an optional decimal or binary unit.
pub fn byte_rate(text: &str) -> Result<i64, String> {
    let rate = Unit::BYTES_PER_SECOND.parse(text).ok().filter(|rate| *rate > 0);
    rate.ok_or_else(|| {
        format!("'{text}' is not a positive whole rate such as 500000, 10MB or 8MiB")
    })
}

/// Returns the milliseconds since 1970.
pub fn now_ms() -> i64 {
    millrace_uring::sys::now().wall.0
}
