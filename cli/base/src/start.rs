//! Parses a position in a partition, such as that of `consume --from`, and finds its offset.

use std::collections::BTreeMap;
use std::str::FromStr;

use millrace_net::messages::metadata::MetadataResponseTopic;
use millrace_text::units::Unit;

use crate::cluster::Cluster;
use crate::error::CliError;
use crate::offsets::{EARLIEST, offsets};

/// A position in each partition of a topic.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Start {
    /// The log start offset.
    Beginning,
    /// The offset after the last record.
    End,
    /// A given offset.
    Offset(i64),
    /// This many records before the end.
    Last(i64),
    /// The first record at or after this timestamp.
    Time(i64),
}

impl Start {
    /// Returns the offset in each partition of `ends`, which holds their end offsets.
    pub fn resolve(
        self,
        cluster: &mut Cluster,
        topic: &MetadataResponseTopic,
        ends: &BTreeMap<i32, i64>,
    ) -> Result<BTreeMap<i32, i64>, CliError> {
        let wanted: Vec<i32> = ends.keys().copied().collect();
        let listed = match self {
            Self::Beginning | Self::Last(_) => offsets(cluster, topic, &wanted, EARLIEST)?,
            // ListOffsets gives negative timestamps special meanings, such as the end.
            Self::Time(ms) => offsets(cluster, topic, &wanted, ms.max(0))?,
            Self::End | Self::Offset(_) => ends.clone(),
        };

        let mut resolved = BTreeMap::new();
        for (&index, &end) in ends {
            // `offsets` fails unless it has every wanted partition.
            let listed = listed[&index];
            let offset = match self {
                Self::Offset(offset) => offset,
                Self::Last(count) => listed.max(end - count),
                // No record is that recent.
                Self::Time(_) if listed < 0 => end,
                Self::Beginning | Self::End | Self::Time(_) => listed,
            };
            resolved.insert(index, offset);
        }
        Ok(resolved)
    }
}

impl FromStr for Start {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let refuse = || {
            format!(
                "'{text}' is not one of: beginning, end, OFFSET, -N for the last N records, \
                 -1h for an hour ago, @MILLISECONDS since 1970, 2026-01-31T12:00:00Z"
            )
        };

        match text {
            "beginning" | "earliest" => return Ok(Self::Beginning),
            "end" | "latest" => return Ok(Self::End),
            _ => {}
        }
        if let Some(ms) = text.strip_prefix('@') {
            return ms.parse().map(Self::Time).map_err(|_| refuse());
        }
        if let Some(age) = text.strip_prefix('-')
            && let Ok(age_ms) = Unit::MILLISECONDS.convert(age)
        {
            return Ok(Self::Time(crate::now_ms().saturating_sub(age_ms)));
        }
        match text.parse::<i64>() {
            Ok(0) if text.starts_with('-') => {
                Err(format!("'{text}' is ambiguous: use 0 for offset 0, or end for the end"))
            }
            Ok(number) if number < 0 => Ok(Self::Last(number.saturating_neg())),
            Ok(number) => Ok(Self::Offset(number)),
            Err(_) => crate::time::parse(text).map(Self::Time).ok_or_else(refuse),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn all_position_formats_parse() {
        assert_eq!("beginning".parse(), Ok(Start::Beginning));
        assert_eq!("end".parse(), Ok(Start::End));
        assert_eq!("17".parse(), Ok(Start::Offset(17)));
        assert_eq!("-5".parse(), Ok(Start::Last(5)));
        assert_eq!("@1700000000000".parse(), Ok(Start::Time(1_700_000_000_000)));
        assert_eq!("2023-11-14T22:13:20Z".parse(), Ok(Start::Time(1_700_000_000_000)));
        assert!("yesterday".parse::<Start>().is_err());
        assert!("2023-13-01".parse::<Start>().is_err());
    }

    #[test]
    fn negative_zero_is_refused() {
        assert_eq!("0".parse(), Ok(Start::Offset(0)));
        for text in ["-0", "-00"] {
            assert!(text.parse::<Start>().is_err_and(|error| error.contains("ambiguous")));
        }
    }
}
