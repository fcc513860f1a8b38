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

    let (days, mut time) = text.split_once('T').unwrap_or((text, ""));
    let mut total_ms = 0;
    if !days.is_empty() {
        total_ms = whole_units_ms(days.strip_suffix('D')?, 86_400_000)?;
    }

    for (unit, unit_ms) in [('H', 3_600_000), ('M', 60_000)] {
        if let Some((count, rest)) = time.split_once(unit) {
            total_ms = total_ms.checked_add(whole_units_ms(count, unit_ms)?)?;
            time = rest;
        }
    }

    if !time.is_empty() {
        let seconds = time.strip_suffix('S')?;
        let (whole, fraction) = seconds.split_once(['.', ',']).unwrap_or((seconds, ""));
        // Each part may be negative, and the fraction has the sign of the whole seconds.
        let sign = if whole.starts_with('-') { -1 } else { 1 };
        total_ms = total_ms.checked_add(whole_units_ms(whole, 1000)?)?;
        total_ms = total_ms.checked_add(sign * fraction_ms(fraction)?)?;
    }

    (total_ms >= 0).then_some(total_ms)
}

fn whole_units_ms(count: &str, unit_ms: i64) -> Option<i64> {
    count.parse::<i64>().ok()?.checked_mul(unit_ms)
}

/// Converts up to nine decimal places of a second to whole milliseconds.
fn fraction_ms(digits: &str) -> Option<i64> {
    if digits.len() > 9 || !digits.bytes().all(|byte| byte.is_ascii_digit()) {
        return None;
    }

    // The format truncates or pads to three digits.
    format!("{digits:0<3.3}").parse().ok()
}
