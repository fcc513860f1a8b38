//! Converts between Kafka timestamps (milliseconds since the Unix epoch) and RFC 3339 text.

use std::ops::RangeInclusive;
use std::str::FromStr;

use jiff::SignedDuration;
use jiff::civil::{Date, DateTime};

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

/// Parses RFC 3339 text such as `2026-01-31T12:00:00Z`. The time of day, its seconds, leading zeros
/// and the UTC offset are optional. The defaults are midnight and UTC.
pub fn parse_timestamp(text: &str) -> Option<i64> {
    let (date, rest) = text.split_once(['T', 't', ' ']).unwrap_or((text, "00:00"));
    let (time, offset) = rest.split_at(rest.find(['Z', 'z', '+', '-']).unwrap_or(rest.len()));

    Some(midnight_ms(date)? + time_of_day_ms(time)? - utc_offset_ms(offset)?)
}

/// Parses `YEAR-MONTH-DAY`. The year may have a sign.
fn midnight_ms(text: &str) -> Option<i64> {
    let sign = if text.starts_with('-') { -1 } else { 1 };
    let (year, rest) = text.strip_prefix(['+', '-']).unwrap_or(text).split_once('-')?;
    let (month, day) = rest.split_once('-')?;

    let year: i16 = number(year, 4..=4)?;
    let date = Date::new(sign * year, number(month, 1..=2)?, number(day, 1..=2)?).ok()?;
    Some(date.duration_since(EPOCH.date()).as_secs() * 1_000)
}

/// Parses `HOUR:MINUTE[:SECOND[.FRACTION]]`, and rounds down to milliseconds.
fn time_of_day_ms(text: &str) -> Option<i64> {
    let (hour, rest) = text.split_once(':')?;
    let (minute, rest) = rest.split_once(':').unwrap_or((rest, "0"));
    let (second, fraction) = rest.split_once('.').unwrap_or((rest, "0"));

    let hour: i64 = number(hour, 1..=2)?;
    let minute: i64 = number(minute, 1..=2)?;
    let second: i64 = number(second, 1..=2)?;
    // Unix time has no leap seconds, so second 60 is the first second of the next minute.
    if hour > 23 || minute > 59 || second > 60 || !is_digits(fraction) {
        return None;
    }

    // The fraction is truncated or padded to three digits.
    let millisecond: i64 = format!("{fraction:0<3.3}").parse().ok()?;
    Some(((hour * 60 + minute) * 60 + second) * 1_000 + millisecond)
}

/// Parses `+HOURS:MINUTES`, `-HOURS:MINUTES`, `Z` or nothing.
fn utc_offset_ms(text: &str) -> Option<i64> {
    if matches!(text, "" | "Z" | "z") {
        return Some(0);
    }

    let sign = if text.starts_with('-') { -1 } else { 1 };
    let (hours, minutes) = text.strip_prefix(['+', '-'])?.split_once(':')?;
    let hours: i64 = number(hours, 1..=2)?;
    let minutes: i64 = number(minutes, 2..=2)?;
    if hours > 25 || minutes > 59 {
        return None;
    }
    Some(sign * (hours * 60 + minutes) * 60_000)
}

/// Parses an unsigned decimal number with the given count of digits.
fn number<T: FromStr>(text: &str, digits: RangeInclusive<usize>) -> Option<T> {
    if is_digits(text) && digits.contains(&text.len()) { text.parse().ok() } else { None }
}

fn is_digits(text: &str) -> bool {
    !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_digit())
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
        assert_eq!(parse_timestamp("1970-01-01"), Some(0));
        assert_eq!(parse_timestamp("1969-12-31T23:59:59.5Z"), Some(-500));
        assert_eq!(parse_timestamp("2000-02-29T00:00:00Z"), Some(951_782_400_000));
        assert_eq!(parse_timestamp("2000-03-01T01:30:00+01:30"), Some(951_868_800_000));
        assert_eq!(parse_timestamp("1999-12-31T19:00:00.123-05:00"), Some(946_684_800_123));
        assert_eq!(parse_timestamp("2024-01-01T24:00:00Z"), None);
        assert_eq!(parse_timestamp("1970-1-2 0:01"), Some(86_460_000));
        assert_eq!(parse_timestamp("1970-01-01t00:00:00-00:30"), Some(1_800_000));
        assert_eq!(parse_timestamp("1970-01-01T00:00:60z"), Some(60_000));
        assert_eq!(parse_timestamp("2023-02-29"), None);
        assert_eq!(parse_timestamp("2023-02-01x"), None);
    }
}
