//! Parses the output of Kafka's performance tools, which the librdkafka driver imitates.

use std::collections::{BTreeMap, VecDeque};

use crate::run::result::Latency;

/// The number of unrecognized lines that are kept, and of distinct errors that are counted.
const LINES_MAX: usize = 12;

/// What one client process has reported so far.
#[derive(Debug, Default)]
pub(super) struct Output {
    /// The number of acknowledged or consumed records.
    pub(super) records: u64,
    /// A producer's latency after its warm-up, which it prints when it ends.
    pub(super) latency: Option<Latency>,
    /// How often each exception was printed. The Java producer exits with 0 despite them.
    pub(super) errors: BTreeMap<String, u64>,
    /// The latest lines without figures, for error messages.
    pub(super) other: VecDeque<String>,
}

impl Output {
    /// Parses a line: a producer's summary or progress, a consumer's ten columns, or a message.
    /// The indented lines of a stack trace are skipped.
    pub(super) fn add(&mut self, line: &str) {
        let fields: Vec<&str> = line.trim_end_matches('.').split(", ").collect();
        let count = |suffix| fields[0].strip_suffix(suffix)?.parse::<u64>().ok();

        if let Some(count) = count(" steady state records sent") {
            self.latency = latency(count, &fields).or(self.latency.take());
        } else if let Some(count) = count(" records sent") {
            // Only the line with the total has percentiles.
            self.records =
                if latency(count, &fields).is_some() { count } else { self.records + count };
        } else if let [_, "0", _, _, total, _, _, _, _, _] = fields[..]
            && let Ok(total) = total.parse()
        {
            // The second column is the thread, and the fifth is the number of records so far.
            self.records = total;
        } else if !line.starts_with('\t') {
            let is_error =
                line.split([' ', ':']).next().is_some_and(|word| word.ends_with("Exception"));
            if is_error && (self.errors.len() < LINES_MAX || self.errors.contains_key(line)) {
                *self.errors.entry(line.to_owned()).or_default() += 1;
            }

            // The latest messages are kept for error reports, without consecutive duplicates.
            if self.other.len() == LINES_MAX {
                self.other.pop_front();
            }
            if self.other.back().is_none_or(|last| last != line) {
                self.other.push_back(line.to_owned());
            }
        }
    }
}

/// Parses the fields of a summary, such as `12 ms 99th`. Returns `None` for a line without
/// percentiles.
fn latency(count: u64, fields: &[&str]) -> Option<Latency> {
    let us = |name: &str| {
        let ms = fields.iter().find_map(|field| field.strip_suffix(name)?.strip_suffix(" ms "))?;
        Some(ms.parse::<f64>().ok()? * 1e3)
    };
    let p50 = us("50th")?;
    let p95 = us("95th")?;
    let p99 = us("99th")?;
    let p999 = us("99.9th")?;
    let mean = us("avg latency")?;
    let max = us("max latency")?;

    let mut curve = vec![(50.0, p50), (95.0, p95), (99.0, p99), (99.9, p999)];
    // The Java tool rounds down to milliseconds, and a logarithmic axis has no 0.
    curve.retain(|(_, us)| *us > 0.0);
    Some(Latency { count, mean, p50, p95, p99, p999, max, curve, ..Latency::default() })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::perf::sent_total;

    #[test]
    fn progress_is_summed_and_the_total_replaces_it() {
        let mut output = Output::default();
        let progress = "40 records sent, 8.0 records/sec (0.01 MB/sec), 7.2 ms avg latency, 27.0 ms max latency.";
        output.add(progress);
        output.add(progress);
        assert_eq!((output.records, &output.latency), (80, &None));

        let total = Latency { count: 90, p99: 9e3, p999: 12e3, ..Latency::default() };
        output.add(&sent_total(&total, 1, 1.0, ""));
        output.add(&sent_total(&Latency { count: 50, p99: 4e3, ..total }, 1, 1.0, " steady state"));
        let latency = output.latency.unwrap();
        assert_eq!((output.records, latency.count, latency.p99, latency.p999), (90, 50, 4e3, 12e3));
    }

    #[test]
    fn a_consumer_reports_totals_and_exceptions_are_counted() {
        let mut output = Output::default();
        let error = "org.apache.kafka.common.errors.NetworkException: Disconnected";
        let total = "2026-01-02 03:04:05:006, 0, 0.5, 0.1, 512, 9.5, 3012, -2962, 0.0, 0.0";
        for line in [total, "", error, "\tat a.b.C", error, total] {
            output.add(line);
        }
        assert_eq!((output.records, output.errors), (512, [(error.to_owned(), 2)].into()));
    }
}
