//! Parses the dates and times in arguments.

use millrace_text::{ParsedTimestamp, format_timestamp, parse_timestamp};

use crate::output;

/// Returns the milliseconds since 1970. As in Kafka's tools, a time without a zone is in UTC. That
/// causes a warning, because the user may have read it from a local clock.
pub fn parse(text: &str) -> Option<i64> {
    let ParsedTimestamp { ms, has_zone } = parse_timestamp(text)?;
    if !has_zone {
        output::warn(&format!(
            "'{text}' has no time zone, so it means {} in UTC; end the time with Z, or with an \
             offset such as +02:00",
            format_timestamp(ms)
        ));
    }
    Some(ms)
}
