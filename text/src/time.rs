//! Converts between Kafka's milliseconds and the text of timestamps and durations.

use std::sync::LazyLock;

use jiff::SignedDuration;
use jiff::civil::{DateTime, Time};
use jiff::fmt::temporal::Pieces;
use regex::Regex;

/// Civil times are used because `jiff::Timestamp` lacks the last day of 9999, on which certificates
/// without an expiry end.
const EPOCH: DateTime = DateTime::constant(1970, 1, 1, 0, 0, 0, 0);

/// Formats a timestamp in UTC with milliseconds. A timestamp with a year of more than four digits is
/// formatted as `@MILLISECONDS`.
pub fn format_timestamp(ms: i64) -> String {
    let Ok(time) = EPOCH.checked_add(SignedDuration::from_millis(ms)) else {
        return format!("@{ms}");
    };

    let sign = if time.year() < 0 { "-" } else { "" };
    let year = time.year().abs();
    format!("{sign}{year:04}-{}.{:03}Z", time.strftime("%m-%dT%H:%M:%S"), time.millisecond())
}

/// The result of [`parse_timestamp`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ParsedTimestamp {
    /// The milliseconds since the Unix epoch, rounded down.
    pub ms: i64,
    /// Whether the text has `Z` or an offset from UTC.
    pub has_zone: bool,
}

/// Parses RFC 3339 text such as `2026-01-31T12:00:00Z`. The time of day, its seconds and the UTC
/// offset are optional. The defaults are midnight and UTC.
pub fn parse_timestamp(text: &str) -> Option<ParsedTimestamp> {
    // The program has no database of time zones, so it cannot honor a zone's name.
    let pieces =
        Pieces::parse(text).ok().filter(|pieces| pieces.time_zone_annotation().is_none())?;
    let time = pieces.date().to_datetime(pieces.time().unwrap_or(Time::midnight()));
    let offset = pieces.to_numeric_offset();

    let local_ms =
        i64::try_from(time.duration_since(EPOCH).as_nanos().div_euclid(1_000_000)).ok()?;
    let offset_ms = offset.map_or(0, |offset| i64::from(offset.seconds()) * 1_000);
    Some(ParsedTimestamp { ms: local_ms - offset_ms, has_zone: offset.is_some() })
}

/// Parses `PnDTnHnMn.nS` into milliseconds, as Java's `Duration` does. Each part may have a sign,
/// but their sum must not be negative.
///
/// Stored settings have this syntax, which differs from that of ISO 8601 and so from `jiff`'s.
pub fn parse_java_duration(text: &str) -> Option<i64> {
    static SYNTAX: LazyLock<Regex> = LazyLock::new(|| {
        let n = r"([-+]?\d+)";
        let time = format!(r"T(?:{n}H)?(?:{n}M)?(?:{n}(?:[.,](\d{{0,9}}))?S)?");
        Regex::new(&format!(r"(?i-u)^\+?P(?:{n}D)?(?:{time})?$")).expect("the pattern is valid")
    });

    // The pattern's parts are all optional, but Java needs one after each of these characters.
    if text.ends_with(['P', 'p', 'T', 't']) {
        return None;
    }

    let parts = SYNTAX.captures(text)?;
    let part = |index| parts.get(index).map_or("0", |part| part.as_str());

    // The fraction has the sign of the seconds, and is truncated or padded to three digits.
    let fraction_ms: i64 = format!("{:0<3.3}", part(5)).parse().ok()?;
    let mut ms = if part(4).starts_with('-') { -fraction_ms } else { fraction_ms };
    for (index, unit_ms) in (1..).zip([86_400_000, 3_600_000, 60_000, 1_000]) {
        ms = ms.checked_add(part(index).parse::<i64>().ok()?.checked_mul(unit_ms)?)?;
    }
    (ms >= 0).then_some(ms)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn timestamps_are_formatted_as_rfc_3339() {
        assert_eq!(format_timestamp(0), "1970-01-01T00:00:00.000Z");
        assert_eq!(format_timestamp(951_827_696_789), "2000-02-29T12:34:56.789Z");
        assert_eq!(format_timestamp(-1), "1969-12-31T23:59:59.999Z");
        assert_eq!(format_timestamp(253_402_300_799_000), "9999-12-31T23:59:59.000Z");
        assert_eq!(format_timestamp(i64::MAX), format!("@{}", i64::MAX));
    }

    #[test]
    fn timestamps_are_parsed_with_optional_parts() {
        for (text, ms, has_zone) in [
            ("1970-01-01", 0, false),
            ("1970-01-02 00:01", 86_460_000, false),
            ("1970-01-01T00:00:00.5", 500, false),
            ("1970-01-01T00:01z", 60_000, true),
            ("1969-12-31T23:59:59.5001Z", -500, true),
            ("2000-02-29T00:00:00Z", 951_782_400_000, true),
            ("2000-03-01 01:30:00+01:30", 951_868_800_000, true),
            ("1999-12-31T19:00:00.123-05:00", 946_684_800_123, true),
            ("1970-01-01t00:00-00:30", 1_800_000, true),
            ("9999-12-31T23:59:59Z", 253_402_300_799_000, true),
        ] {
            assert_eq!(parse_timestamp(text), Some(ParsedTimestamp { ms, has_zone }), "{text}");
        }

        for text in ["2024-01-01T24:00:00Z", "2023-02-29", "2023-02-01x", "2023-02-01T10:00[CET]"] {
            assert_eq!(parse_timestamp(text), None, "{text}");
        }
    }

    #[test]
    fn durations_have_the_units_of_java() {
        assert_eq!(parse_java_duration("P1D"), Some(86_400_000));
        assert_eq!(parse_java_duration("+PT1H30M"), Some(5_400_000));
        assert_eq!(parse_java_duration("p2dt0.25s"), Some(172_800_250));
        assert_eq!(parse_java_duration("PT1H-5M-0,5S"), Some(3_299_500));
        assert_eq!(parse_java_duration("PT0S"), Some(0));

        for text in
            ["", "P", "PT", "1D", "P1H", "PT1D", "PT1.5H", "PT-1S", "-PT1S", "P1DT", "P1W", "P1M"]
        {
            assert_eq!(parse_java_duration(text), None, "{text}");
        }
    }
}
