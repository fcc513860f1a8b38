//! Parses and formats durations such as `7d` or `1h30m`, and sizes such as `10GB` or `1.5GiB`.

use std::ops::RangeInclusive;
use std::str::FromStr;

use bytesize::ByteSize;

const SECOND_US: u128 = 1_000_000;
const MINUTE_US: u128 = 60 * SECOND_US;
const HOUR_US: u128 = 60 * MINUTE_US;
const DAY_US: u128 = 24 * HOUR_US;

/// The suffixes of durations, with their lengths in microseconds.
const DURATIONS: &[(&str, u128)] = &[
    ("us", 1),
    ("ms", 1_000),
    ("s", SECOND_US),
    ("m", MINUTE_US),
    ("min", MINUTE_US),
    ("h", HOUR_US),
    ("d", DAY_US),
    ("w", 7 * DAY_US),
];

/// The suffixes of sizes, in bytes. `M` and `Mb` are left out, because programs disagree on them.
const SIZES: &[(&str, u128)] = &[
    ("B", 1),
    ("kB", 1_000),
    ("KB", 1_000),
    ("MB", 1_000_000),
    ("GB", 1_000_000_000),
    ("TB", 1_000_000_000_000),
    ("KiB", 1 << 10),
    ("MiB", 1 << 20),
    ("GiB", 1 << 30),
    ("TiB", 1 << 40),
];

/// Amounts are fixed-point numbers with this many decimal places, so that they are exact.
const PLACES: usize = 9;
const ONE: u128 = 1_000_000_000;

/// The unit that a flag or a setting gives to a number without a suffix.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Unit {
    name: &'static str,
    /// The length in microseconds, or the size in bytes.
    factor: u128,
    dimension: Dimension,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Dimension {
    Duration,
    Size,
    Rate,
}

/// The reason why a text is not a valid amount.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum UnitError {
    /// The text is neither a number nor an amount with a suitable suffix.
    #[error("expected a number of {}, or {}", .0.name, .0.examples())]
    Malformed(Unit),
    /// The amount does not fit the type of the result.
    #[error("the value is too large, or is not a whole number of {}", .0.name)]
    Unrepresentable(Unit),
    /// The amount is outside these limits.
    #[error("the value must be from {} to {} {}", .1.start(), .1.end(), .0.name)]
    OutOfRange(Unit, RangeInclusive<u32>),
}

impl Unit {
    const MICROSECONDS: Self = Self::new("microseconds", 1, Dimension::Duration);
    /// A duration in milliseconds.
    pub const MILLISECONDS: Self = Self::new("milliseconds", 1_000, Dimension::Duration);
    /// A duration in seconds.
    pub const SECONDS: Self = Self::new("seconds", SECOND_US, Dimension::Duration);
    const MINUTES: Self = Self::new("minutes", MINUTE_US, Dimension::Duration);
    const HOURS: Self = Self::new("hours", HOUR_US, Dimension::Duration);
    /// A duration in days.
    pub const DAYS: Self = Self::new("days", DAY_US, Dimension::Duration);
    const BYTES: Self = Self::new("bytes", 1, Dimension::Size);
    /// A size in MB.
    pub const MEGABYTES: Self = Self::new("MB", 1_000_000, Dimension::Size);
    /// A size in GB.
    pub const GIGABYTES: Self = Self::new("GB", 1_000_000_000, Dimension::Size);
    /// A size in MiB.
    pub const MEBIBYTES: Self = Self::new("MiB", 1 << 20, Dimension::Size);
    /// A size in bytes that may be followed by `/s`.
    pub const BYTES_PER_SECOND: Self = Self::new("bytes per second", 1, Dimension::Rate);

    const fn new(name: &'static str, factor: u128, dimension: Dimension) -> Self {
        Self { name, factor, dimension }
    }

    /// Returns the unit that the name of a Kafka setting implies.
    pub(crate) fn of_setting(name: &str) -> Option<Self> {
        let words: Vec<_> = name.split('.').collect();
        match words[..] {
            [.., "us"] => Some(Self::MICROSECONDS),
            [.., "ms" | "millis"] => Some(Self::MILLISECONDS),
            [.., "seconds" | "secs"] => Some(Self::SECONDS),
            [.., "minutes"] => Some(Self::MINUTES),
            [.., "hours"] => Some(Self::HOURS),
            [.., "bytes", "per", "second"] | [.., "throttled", "rate"] => {
                Some(Self::BYTES_PER_SECOND)
            }
            [.., "buffer" | "receive", "size"] => Some(Self::BYTES),
            _ => words.contains(&"bytes").then_some(Self::BYTES),
        }
    }

    /// Parses a number of this unit, or converts an amount with a suffix to this unit.
    pub fn parse<T: FromStr>(self, text: &str) -> Result<T, UnitError> {
        let mut text = text.trim();
        if self.dimension == Dimension::Rate {
            text = text.trim_end_matches("/s").trim_end();
        }
        text.parse().or_else(|_| self.convert(text))
    }

    /// Like [`Self::parse`], but the suffix is required. An integer result is never rounded.
    pub fn convert<T: FromStr>(self, text: &str) -> Result<T, UnitError> {
        let amount = self.amount(text).ok_or(UnitError::Malformed(self))?;
        let whole = amount / (self.factor * ONE);
        let remainder = amount % (self.factor * ONE);

        // The result is parsed from text, so that `T` decides whether a fraction is valid.
        let number = match remainder {
            0 => whole.to_string(),
            _ => format!("{whole}.{:0PLACES$}", remainder / self.factor),
        };
        number.parse().map_err(|_| UnitError::Unrepresentable(self))
    }

    /// Returns a parser for a flag with limits.
    pub fn within<T: From<u32>>(
        self,
        range: RangeInclusive<u32>,
    ) -> impl Fn(&str) -> Result<T, UnitError> + Clone {
        move |text| match self.parse::<u32>(text)? {
            number if range.contains(&number) => Ok(number.into()),
            _ => Err(UnitError::OutOfRange(self, range.clone())),
        }
    }

    /// Adds up the terms of a text, in fixed-point microseconds or bytes.
    fn amount(self, text: &str) -> Option<u128> {
        let suffixes = if self.dimension == Dimension::Duration { DURATIONS } else { SIZES };
        let mut rest = text;
        let mut total = 0_u128;
        let mut previous_factor = u128::MAX;

        loop {
            let (number, tail) = rest.split_at(rest.find(char::is_alphabetic)?);
            rest = tail.trim_start_matches(char::is_alphabetic);
            let suffix = &tail[..tail.len() - rest.len()];

            // Terms must descend, because `1m15d` was probably meant to begin with a month.
            let &(_, factor) = suffixes.iter().find(|(known, _)| *known == suffix)?;
            if factor >= previous_factor {
                return None;
            }
            previous_factor = factor;

            total = total.checked_add(fixed_point(number.trim())?.checked_mul(factor)?)?;
            if rest.is_empty() {
                return Some(total);
            }
        }
    }

    const fn examples(self) -> &'static str {
        match self.dimension {
            Dimension::Duration => "a duration such as 90s, 1h30m or 7d",
            Dimension::Size | Dimension::Rate => "a size such as 512KiB, 10MB or 1.5GB",
        }
    }
}

/// Parses an unsigned decimal number, and returns it multiplied by [`ONE`].
fn fixed_point(number: &str) -> Option<u128> {
    let (whole, fraction) = number.split_once('.').unwrap_or((number, ""));
    if !whole.starts_with(|first: char| first.is_ascii_digit()) || fraction.len() > PLACES {
        return None;
    }
    format!("{whole}{fraction:0<PLACES$}").parse().ok()
}

/// Parses a duration into milliseconds.
pub fn millis<T: FromStr>(text: &str) -> Result<T, UnitError> {
    Unit::MILLISECONDS.parse(text)
}

/// Parses a duration into seconds.
pub fn seconds<T: FromStr>(text: &str) -> Result<T, UnitError> {
    Unit::SECONDS.parse(text)
}

/// Parses a size into bytes.
pub fn bytes<T: FromStr>(text: &str) -> Result<T, UnitError> {
    Unit::BYTES.parse(text)
}

/// Converts a setting's value to the integer that Kafka expects. Returns `None` if the setting has
/// no unit, or if the value is empty or already a number.
pub fn setting_number(name: &str, value: &str) -> Option<Result<i64, UnitError>> {
    let is_plain = value.trim().is_empty() || value.trim().parse::<f64>().is_ok();
    if is_plain { None } else { Some(Unit::of_setting(name)?.parse(value)) }
}

/// Formats a size with a decimal unit, such as `1.5 MB` or `2.25 GB`.
pub fn format_bytes(bytes: u64) -> String {
    let places = if bytes < bytesize::GB { 1 } else { 2 };
    format!("{:.places$}", ByteSize(bytes).display().si())
}

/// Formats a size with a binary unit, such as `3.7 GiB` or `8 MiB`.
pub fn format_binary_bytes(bytes: u64) -> String {
    ByteSize(bytes).display().iec().to_string().replace(".0 ", " ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn amounts_are_converted_exactly() {
        assert_eq!(millis("250"), Ok(250));
        assert_eq!(millis("7d"), Ok(604_800_000));
        assert_eq!(millis("1h 30m0.001s"), Ok(5_400_001));
        assert_eq!(seconds("50ms"), Ok(0.05));
        assert_eq!(bytes("1.1 GB"), Ok(1_100_000_000));
        assert_eq!(bytes("9007199254740993B"), Ok(9_007_199_254_740_993_i64));
        assert_eq!(Unit::BYTES_PER_SECOND.parse("8MiB/s"), Ok(8 << 20));
    }

    #[test]
    fn ambiguous_inexact_and_huge_amounts_are_refused() {
        let huge = "9".repeat(28) + "w";
        for text in ["", "d", ".s", "1M", "1m15d", "1h30", "-1h", "1,5h", "1GB", "1µs", &huge] {
            assert_eq!(seconds::<i64>(text), Err(UnitError::Malformed(Unit::SECONDS)), "{text}");
        }
        for text in ["10G", "1Mb", "1m", "1MB/s", "0.5B", "3GB"] {
            assert!(bytes::<i32>(text).is_err(), "{text}");
        }

        let limited = Unit::SECONDS.within::<u32>(1..=60);
        assert_eq!(["0", "1m", "61s"].map(|text| limited(text).ok()), [None, Some(60), None]);
    }

    #[test]
    fn sizes_are_formatted_with_the_largest_unit_that_fits() {
        let sizes = [999, 8 << 20, 4_000_000_000];

        assert_eq!(sizes.map(format_bytes), ["999 B", "8.4 MB", "4.00 GB"]);
        assert_eq!(sizes.map(format_binary_bytes), ["999 B", "8 MiB", "3.7 GiB"]);
    }

    #[test]
    fn the_name_of_a_setting_chooses_its_unit() {
        assert_eq!(setting_number("log.retention.hours", "1w"), Some(Ok(168)));
        assert_eq!(setting_number("quota.window.size.seconds", "1m"), Some(Ok(60)));
        assert_eq!(setting_number("log.cleaner.io.buffer.size", "1kB"), Some(Ok(1_000)));
        assert_eq!(setting_number("retention.ms", "-1"), None);
        assert_eq!(setting_number("group.max.size", "1kB"), None);
    }
}
