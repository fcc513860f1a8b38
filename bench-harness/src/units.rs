//! Formats times, counts and sizes for reports.

/// Formats a time in µs with a suitable unit.
pub fn time(us: f64) -> String {
    match us {
        us if us < 1_000.0 => format!("{us:.0} us"),
        us if us < 10_000.0 => format!("{:.2} ms", us / 1e3),
        us if us < 1_000_000.0 => format!("{:.1} ms", us / 1e3),
        us => format!("{:.2} s", us / 1e6),
    }
}

/// Formats a count with the suffix k, M or G.
pub fn short(count: f64) -> String {
    match count {
        count if count < 10_000.0 => format!("{count:.0}"),
        count if count < 1e6 => format!("{:.1} k", count / 1e3),
        count if count < 1e9 => format!("{:.2} M", count / 1e6),
        count => format!("{:.2} G", count / 1e9),
    }
}

/// Formats a size with a decimal unit.
#[expect(clippy::cast_possible_truncation, reason = "a fraction of a byte does not matter")]
pub fn bytes(count: f64) -> String {
    millrace_text::units::format_bytes(count.round() as u64)
}
