//! The values of `share.auto.offset.reset`.

use millrace_text::parse_java_duration;

/// Where a share group starts in a partition for which it has no start offset.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OffsetReset {
    /// The group starts at the log start offset.
    Earliest,
    /// The group starts at the high watermark.
    Latest,
    /// The group starts at the first record that is at most this many milliseconds old.
    ByDuration(i64),
}

impl OffsetReset {
    /// Parses `earliest`, `latest` or `by_duration:PnDTnHnMn.nS`.
    pub fn parse(text: &str) -> Option<Self> {
        match text {
            "earliest" => Some(Self::Earliest),
            "latest" => Some(Self::Latest),
            _ => parse_java_duration(text.strip_prefix("by_duration:")?).map(Self::ByDuration),
        }
    }
}
