//! The values of `share.auto.offset.reset`.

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
            _ => duration_ms(text.strip_prefix("by_duration:")?).map(Self::ByDuration),
        }
    }
}

/// Parses an ISO 8601 duration with the units that Java's `Duration` has. It must not be negative.
fn duration_ms(text: &str) -> Option<i64> {
    let text = text.to_ascii_uppercase();
    let text = text.strip_prefix('+').unwrap_or(&text).strip_prefix('P')?;
    if text.is_empty() || text.ends_with('T') {
        return None;
    }
    let mut parts = <[&str; 2]>::from(text.split_once('T').unwrap_or((text, "")));
    let mut total = 0_i64;
    for (part, unit, ms) in
        [(0, 'D', 86_400_000), (1, 'H', 3_600_000), (1, 'M', 60_000), (1, 'S', 1000)]
    {
        let Some((number, rest)) = parts[part].split_once(unit) else { continue };
        let (whole, fraction) =
            number.split_once(['.', ',']).filter(|_| unit == 'S').unwrap_or((number, ""));
        if fraction.len() > 9 || !fraction.bytes().all(|it| it.is_ascii_digit()) {
            return None;
        }
        let sign = if whole.starts_with('-') { -1 } else { 1 };
        let fraction_ms = sign * format!("{fraction:0<3.3}").parse::<i64>().ok()?;
        total = whole
            .parse::<i64>()
            .ok()?
            .checked_mul(ms)?
            .checked_add(total)?
            .checked_add(fraction_ms)?;
        parts[part] = rest;
    }
    (parts == ["", ""] && total >= 0).then_some(total)
}
