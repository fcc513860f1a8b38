//! Parses the dates and times in arguments.

use millrace_text::{format_timestamp, parse_timestamp};

use crate::output;

/// Returns the milliseconds since 1970. As in Kafka's tools, a time without a zone is in UTC. That
/// causes a warning, because the user may have read it from a local clock.
pub(crate) fn parse(text: &str) -> Option<i64> {
    let ms = parse_timestamp(text)?;
    if !has_zone(text) {
        output::warn(&format!(
            "'{text}' has no time zone, so it means {} in UTC; end the time with Z, or with an \
             offset such as +02:00",
            format_timestamp(ms)
        ));
    }
    Some(ms)
}

fn has_zone(text: &str) -> bool {
    text.split_once(['T', 't', ' ']).is_some_and(|(_, time)| time.contains(['Z', 'z', '+', '-']))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_dashes_of_a_date_are_no_zone() {
        for text in ["2026-01-31", "2026-01-31T12:00", "2026-01-31 12:00:00.5"] {
            assert!(!has_zone(text), "{text}");
        }
        for text in ["2026-01-31T12:00Z", "2026-01-31 12:00:00+01:00", "2026-01-31t12:00-05:00"] {
            assert!(has_zone(text), "{text}");
        }
    }
}
