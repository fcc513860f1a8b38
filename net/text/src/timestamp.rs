//! Converts between Kafka timestamps (milliseconds since the Unix epoch) and RFC 3339 text.

use time::OffsetDateTime;
use time::macros::format_description;
use time::parsing::Parsed;

const NANOS_PER_MS: i128 = 1_000_000;

/// Formats a timestamp in UTC with milliseconds. A timestamp with a year of more than four digits is
/// formatted as `@MILLISECONDS`.
pub fn format_timestamp(ms: i64) -> String {
    let format =
        format_description!("[year]-[month]-[day]T[hour]:[minute]:[second].[subsecond digits:3]Z");
    let time = OffsetDateTime::from_unix_timestamp_nanos(i128::from(ms) * NANOS_PER_MS).ok();
    time.and_then(|time| time.format(format).ok()).unwrap_or_else(|| format!("@{ms}"))
}

/// Parses RFC 3339 text such as `2026-01-31T12:00:00Z`. The time of day, its seconds, leading zeros
/// and the UTC offset are optional. The defaults are midnight and UTC.
pub fn parse_timestamp(text: &str) -> Option<i64> {
    let format = format_description!(
        version = 2,
        "[year]-[month padding:none]-[day padding:none]\
         [optional [T[hour padding:none]:[minute padding:none]\
         [optional [:[second padding:none][optional [.[subsecond]]]]]\
         [optional [[first [Z] [[offset_hour padding:none sign:mandatory]:[offset_minute]]]]]]]"
    );

    let text = text.to_ascii_uppercase().replacen(' ', "T", 1);
    let mut parsed = Parsed::new().with_hour_24(0)?.with_minute(0)?.with_offset_hour(0)?;
    if !parsed.parse_items(text.as_bytes(), format).ok()?.is_empty() {
        return None;
    }

    // Unix time has no leap seconds, so second 60 is the first second of the next minute.
    let is_leap_second = parsed.second() == Some(60);
    if is_leap_second {
        parsed.set_second(59)?;
    }
    let nanos = OffsetDateTime::try_from(parsed).ok()?.unix_timestamp_nanos();
    Some(i64::try_from(nanos.div_euclid(NANOS_PER_MS)).ok()? + i64::from(is_leap_second) * 1_000)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn timestamps_are_formatted_as_rfc_3339() {
        assert_eq!(format_timestamp(0), "1970-01-01T00:00:00.000Z");
        assert_eq!(format_timestamp(951_827_696_789), "2000-02-29T12:34:56.789Z");
        assert_eq!(format_timestamp(-1), "1969-12-31T23:59:59.999Z");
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
