//! Selects the records that `consume` prints, by their own timestamp and their value.

use clap::Args;
use millrace_cli_base::error::CliError;
use millrace_cli_base::start::Start;
use millrace_engine::LogRecord;
use millrace_text::pattern::compile_for_bytes;
use regex::bytes::Regex;

/// A group would commit or accept the records that a filter has skipped.
const GROUPS: [&str; 2] = ["group", "share"];

#[derive(Debug, Args)]
pub(super) struct Filter {
    /// Print only the records whose timestamp is at or after this time: -1h for an hour ago,
    /// @MILLISECONDS since 1970, or 2026-01-31T12:00:00Z.
    #[arg(long, value_name = "TIME", value_parser = time, allow_hyphen_values = true, conflicts_with_all = GROUPS)]
    pub time_from: Option<i64>,
    /// Print only the records whose timestamp is before this time. Each partition is still read to
    /// its end, because a late record can be anywhere.
    #[arg(long, value_name = "TIME", value_parser = time, allow_hyphen_values = true, conflicts_with_all = GROUPS)]
    time_until: Option<i64>,
    /// Print only the records whose value contains a match of this regular expression. (?i) ignores case.
    #[arg(long, value_name = "REGEX", value_parser = compile_for_bytes, allow_hyphen_values = true, conflicts_with_all = GROUPS)]
    grep: Option<Regex>,
}

impl Filter {
    /// Fails if no record can pass.
    pub(super) fn check(&self) -> Result<(), CliError> {
        match self.time_from.zip(self.time_until) {
            Some((from, until)) if until <= from => {
                Err(CliError::usage("--time-until must be later than --time-from"))
            }
            Some(_) | None => Ok(()),
        }
    }

    pub(super) fn passes(&self, record: &LogRecord<'_>) -> bool {
        let value = record.record.value.unwrap_or_default();
        self.time_from.is_none_or(|from| record.timestamp >= from)
            && self.time_until.is_none_or(|until| record.timestamp < until)
            && self.grep.as_ref().is_none_or(|pattern| pattern.is_match(value))
    }
}

/// Parses the forms of a position that are times.
fn time(text: &str) -> Result<i64, String> {
    match text.parse() {
        Ok(Start::Time(ms)) => Ok(ms),
        Ok(Start::Beginning | Start::End | Start::Offset(_) | Start::Last(_)) | Err(_) => {
            Err(format!(
                "'{text}' is not one of: -1h for an hour ago, @MILLISECONDS since 1970, 2026-01-31T12:00:00Z"
            ))
        }
    }
}

#[cfg(test)]
mod tests {
    #[test]
    fn long_repetition_of_a_unicode_class_is_accepted() {
        assert!(super::compile_for_bytes(r"\w{300}").unwrap().is_match(&[b'a'; 300]));
    }
}
