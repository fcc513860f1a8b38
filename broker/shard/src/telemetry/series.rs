//! Turns one push into the Prometheus series of its client.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use millrace_collections::CollectTree as _;
use millrace_engine::compression::decompress;
use millrace_engine::{Codec, CompressionError};
use millrace_net::ErrorCode;

use super::otlp::{self, Part, Point};

/// The most series of one client.
const SERIES_MAX: usize = 2_000;
/// The most bytes in the name and the attributes of one series.
const SERIES_BYTES_MAX: usize = 1_024;
/// The labels that the broker adds. A client's attribute of such a name is ignored.
pub const OWN_LABELS: [&str; 4] =
    ["client_id", "client_instance_id", "client_software_name", "user"];

/// A metric name and its labels, sorted. The names are valid for Prometheus.
pub(crate) type Key = (String, Vec<(String, String)>);
/// The latest sample of each metric that one client has pushed.
pub type Series = BTreeMap<Key, Sample>;

/// The value of a metric.
#[derive(Clone, Copy, Debug)]
pub struct Sample {
    /// The latest value, or the sum of the changes.
    pub value: f64,
    /// Whether the metric is a counter, and not a gauge.
    pub is_counter: bool,
    /// Whether the value is the sum of the changes that the client has pushed.
    pub is_delta: bool,
}

/// A validated push.
pub(crate) struct Push {
    pub codec: Codec,
    pub payload: Bytes,
    /// The size limit after decompression.
    pub bytes_max: usize,
    pub previous: Arc<Series>,
}

/// The client's new series, and the number of data points that were dropped.
pub(crate) type Decoded = Result<(Series, usize), ErrorCode>;

impl Push {
    /// Returns the series of a push, with its deltas added to the previous values, and the number
    /// of points that were dropped.
    pub(crate) fn decode(self) -> Decoded {
        let data =
            decompress(self.codec, &self.payload, self.bytes_max).map_err(|error| match error {
                // A client retries after this error, but stops pushing after INVALID_RECORD.
                CompressionError::TooLarge { .. } => ErrorCode::TelemetryTooLarge,
                CompressionError::Unsupported { .. } => ErrorCode::UnsupportedCompressionType,
                CompressionError::Corrupt { .. } => ErrorCode::InvalidRecord,
            })?;

        let mut series = Series::new();
        let mut points = 0;
        let mut accepted = 0;
        let add = |point: Option<Point<'_>>| {
            points += 1;
            if accepted >= SERIES_MAX {
                return;
            }
            // A point is dropped if it has no value or no name, or is too large.
            let Some(point) = point else { return };
            let Some(key) = key_of(&point) else { return };

            let Point { mut value, is_monotonic: is_counter, is_delta, .. } = point;
            if is_delta {
                // A change that is not a number would invalidate all later sums.
                let change = if value.is_finite() { value } else { 0.0 };
                let before = series.get(&key).or_else(|| self.previous.get(&key));
                value = before.map_or(0.0, |sample| sample.value) + change;
            }
            series.insert(key, Sample { value, is_counter, is_delta });
            accepted += 1;
        };

        otlp::read(&data, add).map_err(|_| ErrorCode::InvalidRecord)?;

        // A client may omit a sum that has not changed.
        for (key, sample) in self.previous.iter().filter(|(_, sample)| sample.is_delta) {
            if series.len() < SERIES_MAX && !series.contains_key(key) {
                series.insert(key.clone(), *sample);
            }
        }
        Ok((series, points - accepted))
    }
}

/// Returns the Prometheus name and labels of a point, or `None` if it is unnamed or too large.
fn key_of(point: &Point<'_>) -> Option<Key> {
    let attributes = point.resource.iter().chain(point.attributes);
    let bytes: usize = attributes.clone().map(|(key, value)| key.len() + value.len()).sum();
    if point.name.is_empty() || point.name.len() + bytes > SERIES_BYTES_MAX {
        return None;
    }

    // For Prometheus, an empty value means that the label is absent.
    let labels = attributes.filter(|(_, value)| !value.is_empty()).map(|(key, value)| {
        let is_valid = key.starts_with(|c: char| c.is_ascii_alphabetic());
        (identifier(if is_valid { "" } else { "key_" }, key), value.to_string())
    });
    let mut labels: BTreeMap<_, _> =
        labels.filter(|(key, _)| !OWN_LABELS.contains(&&**key)).collect_tree();

    let (suffix, label) = match point.part {
        Part::Whole => ("", None),
        Part::Count => ("_count", None),
        Part::Sum => ("_sum", None),
        Part::Bucket(bound) => ("_bucket", Some(("le", bound))),
        Part::Quantile(quantile) => ("", Some(("quantile", quantile))),
    };
    labels.extend(label.map(|(key, value)| (key.to_owned(), format_number(value))));
    Some((identifier("kafka_client_", point.name) + suffix, labels.into_iter().collect()))
}

/// Formats a number for Prometheus.
pub fn format_number(value: f64) -> String {
    if value.is_infinite() {
        return if value > 0.0 { "+Inf" } else { "-Inf" }.to_owned();
    }
    format!("{value:?}").trim_end_matches(".0").to_owned()
}

/// Appends a name to a prefix, with an underscore for each character that Prometheus forbids.
fn identifier(prefix: &str, name: &str) -> String {
    prefix
        .chars()
        .chain(name.chars().map(|c| if c.is_ascii_alphanumeric() { c } else { '_' }))
        .collect()
}
