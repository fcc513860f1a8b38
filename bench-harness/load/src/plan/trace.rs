//! A trace of real traffic: the time, size and key of each record, without its content.
//!
//! The text format has one record per line: the µs since the first record, the value size and the
//! key as a number (0 for none). Keys are hashed with a random secret that is new for each
//! recording and is never stored.
//!
//! ```text
//! millrace-bench trace 1
//! 0 412 9f3c2a11
//! 1000 388 0
//! ```

use std::fmt::Write as _;
use std::path::Path;

use anyhow::{Context as _, Result, ensure};

/// One record of a trace.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Entry {
    /// The time since the first record.
    pub at_us: u64,
    /// The size of the value.
    pub bytes: usize,
    /// The hashed key, or 0 for none.
    pub key: u64,
}

/// The records of a trace, ordered by time.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Trace(Vec<Entry>);

const HEADER: &str = "millrace-bench trace 1";
/// The size limit of a value in a trace, which exceeds any broker's default limit.
const VALUE_BYTES_MAX: usize = 64 << 20;

impl Trace {
    /// Creates a trace from records that are ordered by time.
    pub const fn new(entries: Vec<Entry>) -> Self {
        Self(entries)
    }

    /// Reads a file in the format of [`Self::text`].
    pub fn read(path: &Path) -> Result<Self> {
        let text = std::fs::read_to_string(path).with_context(|| path.display().to_string())?;
        Self::parse(&text).with_context(|| path.display().to_string())
    }

    /// Parses the format of [`Self::text`].
    pub fn parse(text: &str) -> Result<Self> {
        let mut lines = text.lines().map(str::trim_end);
        ensure!(lines.next() == Some(HEADER), "the file does not start with '{HEADER}'");

        let mut entries: Vec<Entry> = Vec::new();
        for (index, line) in lines.enumerate().filter(|(_, line)| !line.is_empty()) {
            // The header is line 1.
            let line_number = index + 2;
            let mut fields = line.split_whitespace();
            let mut field = |radix| u64::from_str_radix(fields.next()?, radix).ok();
            let entry = (field(10), field(10), field(16));
            let (Some(at_us), Some(bytes), Some(key)) = entry else {
                anyhow::bail!("line {line_number} is not TIME BYTES KEY");
            };

            let bytes = usize::try_from(bytes)?;
            ensure!(
                bytes <= VALUE_BYTES_MAX,
                "line {line_number}: a record of {bytes} bytes is too large"
            );
            let last = entries.last().map_or(0, |last| last.at_us);
            ensure!(at_us >= last, "line {line_number}: the timestamp goes backwards");
            entries.push(Entry { at_us, bytes, key });
        }

        ensure!(!entries.is_empty(), "the trace has no records");
        Ok(Self(entries))
    }

    /// Returns the trace as text.
    pub fn text(&self) -> String {
        let mut out = format!("{HEADER}\n");
        for Entry { at_us, bytes, key } in &self.0 {
            // Writing to a string does not fail.
            let _written = writeln!(out, "{at_us} {bytes} {key:x}");
        }
        out
    }

    /// Returns the records.
    pub fn entries(&self) -> &[Entry] {
        &self.0
    }

    /// Returns the seconds from the first record to the last.
    pub fn seconds(&self) -> f64 {
        self.0.last().map_or(0.0, |last| last.at_us as f64 / 1e6)
    }

    /// Returns the smallest and the largest value size.
    pub fn bounds(&self) -> (usize, usize) {
        let sizes = || self.0.iter().map(|entry| entry.bytes);
        (sizes().min().unwrap_or(0), sizes().max().unwrap_or(0))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn trace_round_trips_and_invalid_text_is_explained() {
        let entry = |at_us, bytes, key| Entry { at_us, bytes, key };
        let trace = Trace(vec![entry(0, 412, 0x9f3c), entry(1_000, 0, 0), entry(1_000, 7, 1)]);
        assert_eq!(Trace::parse(&trace.text()).unwrap(), trace);
        assert_eq!((trace.bounds(), trace.seconds()), ((0, 412), 0.001));

        for (text, expected) in [
            ("", "does not start"),
            ("0 1 2\n", "does not start"),
            ("millrace-bench trace 1\n", "no records"),
            ("millrace-bench trace 1\r\n0 1 2\r\n5 x 2\r\n", "line 3"),
            ("millrace-bench trace 1\n9 1 2\n5 1 2\n", "goes back"),
            ("millrace-bench trace 1\n9 99999999999 2\n", "bytes"),
        ] {
            let error = Trace::parse(text).unwrap_err().to_string();
            assert!(error.contains(expected), "{text:?}: {error}");
        }
    }
}
