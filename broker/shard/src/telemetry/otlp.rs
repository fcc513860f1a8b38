//! Reads the data points of an OpenTelemetry `MetricsData` message in place.
//!
//! A generated decoder would build the whole tree first, which takes a hundred times the size of a
//! message that consists of empty elements. Source: `opentelemetry/proto/metrics/v1/metrics.proto`.

use std::borrow::Cow;

/// The most attributes that are read of a resource, and of a data point.
const ATTRIBUTES_MAX: usize = 32;

/// The field numbers of the metric types.
const GAUGE: u64 = 5;
const SUM: u64 = 7;
const HISTOGRAM: u64 = 9;
const EXPONENTIAL_HISTOGRAM: u64 = 10;
const SUMMARY: u64 = 11;

/// The other field numbers, each named after its message and its field.
mod field {
    pub(super) const DATA_RESOURCE_METRICS: u64 = 1;
    pub(super) const RESOURCE_METRICS_RESOURCE: u64 = 1;
    pub(super) const RESOURCE_METRICS_SCOPES: u64 = 2;
    pub(super) const RESOURCE_ATTRIBUTES: u64 = 1;
    pub(super) const SCOPE_METRICS: u64 = 2;
    pub(super) const METRIC_NAME: u64 = 1;

    // All metric types that have these fields use the same numbers.
    pub(super) const POINTS: u64 = 1;
    pub(super) const TEMPORALITY: u64 = 2;
    pub(super) const IS_MONOTONIC: u64 = 3;

    pub(super) const POINT_ATTRIBUTES: u64 = 7;
    pub(super) const NUMBER_DOUBLE: u64 = 4;
    pub(super) const NUMBER_INTEGER: u64 = 6;
    pub(super) const DISTRIBUTION_COUNT: u64 = 4;
    pub(super) const DISTRIBUTION_SUM: u64 = 5;
    pub(super) const HISTOGRAM_COUNTS: u64 = 6;
    pub(super) const HISTOGRAM_BOUNDS: u64 = 7;
    pub(super) const HISTOGRAM_ATTRIBUTES: u64 = 9;
    pub(super) const EXPONENTIAL_HISTOGRAM_ATTRIBUTES: u64 = 1;
    pub(super) const SUMMARY_QUANTILES: u64 = 6;
    pub(super) const QUANTILE_RANK: u64 = 1;
    pub(super) const QUANTILE_VALUE: u64 = 2;

    pub(super) const ATTRIBUTE_KEY: u64 = 1;
    pub(super) const ATTRIBUTE_VALUE: u64 = 2;
    pub(super) const ANY_STRING: u64 = 1;
    pub(super) const ANY_BOOL: u64 = 2;
    pub(super) const ANY_INTEGER: u64 = 3;
    pub(super) const ANY_DOUBLE: u64 = 4;
}

/// The temporality of values that are changes since the previous push.
const DELTA: u64 = 1;

/// The wire types of protobuf.
const VARINT: u64 = 0;
const FIXED_64: u64 = 1;
const LENGTH_DELIMITED: u64 = 2;
const FIXED_32: u64 = 5;

/// The message is not valid protobuf.
#[derive(Debug)]
pub(super) struct Malformed;

pub(super) type Attribute<'a> = (Cow<'a, str>, Cow<'a, str>);

/// Which of a data point's numbers a value is.
#[derive(Clone, Copy)]
pub(super) enum Part {
    /// The only value of a gauge or a sum.
    Whole,
    Count,
    Sum,
    /// The number of observations up to this bound.
    Bucket(f64),
    Quantile(f64),
}

/// One value of a data point.
pub(super) struct Point<'a> {
    pub name: &'a str,
    pub part: Part,
    pub resource: &'a [Attribute<'a>],
    pub attributes: &'a [Attribute<'a>],
    pub value: f64,
    pub is_monotonic: bool,
    /// Whether the value is the change since the previous push.
    pub is_delta: bool,
}

#[derive(Clone, Copy)]
enum Value<'a> {
    Number(u64),
    Bytes(&'a [u8]),
}

/// Calls `visit` for each value of each data point, and with `None` for a point without any.
pub(super) fn read(data: &[u8], mut visit: impl FnMut(Option<Point<'_>>)) -> Result<(), Malformed> {
    for_each_bytes(data, field::DATA_RESOURCE_METRICS, |resource_metrics| {
        let mut resource = Vec::new();
        for_each_bytes(resource_metrics, field::RESOURCE_METRICS_RESOURCE, |message| {
            read_attributes(message, field::RESOURCE_ATTRIBUTES, &mut resource)
        })?;

        for_each_bytes(resource_metrics, field::RESOURCE_METRICS_SCOPES, |scope| {
            for_each_bytes(scope, field::SCOPE_METRICS, |metric| {
                read_metric(metric, &resource, &mut visit)
            })
        })
    })
}

/// Visits the values of one `Metric` message. Its type is the number of the field with its data.
fn read_metric(
    metric: &[u8],
    resource: &[Attribute<'_>],
    visit: &mut impl FnMut(Option<Point<'_>>),
) -> Result<(), Malformed> {
    let mut name = Cow::default();
    let mut kind = 0;
    let mut data = &[][..];
    for_each_field(metric, |number, value| {
        match (number, value) {
            (field::METRIC_NAME, Value::Bytes(text)) => name = String::from_utf8_lossy(text),
            (GAUGE | SUM | HISTOGRAM..=SUMMARY, Value::Bytes(bytes)) => {
                kind = number;
                data = bytes;
            }
            _ => {}
        }
        Ok(())
    })?;

    let has_temporality = matches!(kind, SUM | HISTOGRAM | EXPONENTIAL_HISTOGRAM);
    let is_delta = has_temporality && scalar(data, field::TEMPORALITY)? == Some(DELTA);
    let is_monotonic = kind == SUM && scalar(data, field::IS_MONOTONIC)? == Some(1);

    for_each_bytes(data, field::POINTS, |point| {
        let mut attributes = Vec::new();
        let number = match kind {
            HISTOGRAM => field::HISTOGRAM_ATTRIBUTES,
            EXPONENTIAL_HISTOGRAM => field::EXPONENTIAL_HISTOGRAM_ATTRIBUTES,
            _ => field::POINT_ATTRIBUTES,
        };
        read_attributes(point, number, &mut attributes)?;

        let name = &*name;
        let attributes = &attributes[..];
        let point_of = |part, value| {
            let is_monotonic = is_monotonic || matches!(part, Part::Count | Part::Bucket(_));
            Point { name, part, resource, attributes, value, is_monotonic, is_delta }
        };

        if matches!(kind, HISTOGRAM | EXPONENTIAL_HISTOGRAM | SUMMARY) {
            return read_distribution(kind, point, |part, value| {
                visit(Some(point_of(part, value)));
            });
        }

        #[expect(clippy::cast_precision_loss, reason = "Prometheus has only floats")]
        let integer = scalar(point, field::NUMBER_INTEGER)?.map(|bits| bits.cast_signed() as f64);
        let value = double(point, field::NUMBER_DOUBLE)?.or(integer);
        visit(value.map(|value| point_of(Part::Whole, value)));
        Ok(())
    })
}

/// Reads a data point of a histogram or a summary. The buckets of an exponential histogram are
/// skipped, because their bounds change between pushes.
#[expect(clippy::cast_precision_loss, reason = "Prometheus has only floats")]
fn read_distribution(
    kind: u64,
    point: &[u8],
    mut visit: impl FnMut(Part, f64),
) -> Result<(), Malformed> {
    let count = scalar(point, field::DISTRIBUTION_COUNT)?.unwrap_or(0) as f64;
    visit(Part::Count, count);

    match double(point, field::DISTRIBUTION_SUM)? {
        Some(sum) => visit(Part::Sum, sum),
        // Protobuf omits a sum of zero from a summary. In a histogram, the sum is optional.
        None if kind == SUMMARY => visit(Part::Sum, 0.0),
        None => {}
    }

    if kind == HISTOGRAM {
        visit(Part::Bucket(f64::INFINITY), count);

        let counts = fixed_list(point, field::HISTOGRAM_COUNTS)?;
        let bounds = fixed_list(point, field::HISTOGRAM_BOUNDS)?;
        let mut total = 0.0;
        for (count, bound) in counts.into_iter().zip(bounds) {
            total += count as f64;
            let bound = f64::from_bits(bound);
            if bound.is_finite() {
                visit(Part::Bucket(bound), total);
            }
        }
    } else if kind == SUMMARY {
        for_each_bytes(point, field::SUMMARY_QUANTILES, |quantile| {
            let rank = double(quantile, field::QUANTILE_RANK)?.unwrap_or(0.0);
            let value = double(quantile, field::QUANTILE_VALUE)?.unwrap_or(0.0);
            visit(Part::Quantile(rank), value);
            Ok(())
        })?;
    }
    Ok(())
}

/// Reads the `KeyValue` messages of a repeated field. A value that is not a scalar counts as empty.
fn read_attributes<'a>(
    message: &'a [u8],
    number: u64,
    attributes: &mut Vec<Attribute<'a>>,
) -> Result<(), Malformed> {
    for_each_bytes(message, number, |pair| {
        let mut key = Cow::default();
        for_each_bytes(pair, field::ATTRIBUTE_KEY, |bytes| {
            key = String::from_utf8_lossy(bytes);
            Ok(())
        })?;

        let mut text = Cow::default();
        for_each_bytes(pair, field::ATTRIBUTE_VALUE, |any| {
            for_each_field(any, |number, value| {
                text = match (number, value) {
                    (field::ANY_STRING, Value::Bytes(bytes)) => String::from_utf8_lossy(bytes),
                    (field::ANY_BOOL, Value::Number(flag)) => (flag != 0).to_string().into(),
                    (field::ANY_INTEGER, Value::Number(bits)) => {
                        bits.cast_signed().to_string().into()
                    }
                    (field::ANY_DOUBLE, Value::Number(bits)) => {
                        format!("{:?}", f64::from_bits(bits)).into()
                    }
                    _ => Cow::default(),
                };
                Ok(())
            })
        })?;

        if attributes.len() < ATTRIBUTES_MAX {
            attributes.push((key, text));
        }
        Ok(())
    })
}

/// Returns the last value of a numeric field.
fn scalar(message: &[u8], wanted: u64) -> Result<Option<u64>, Malformed> {
    let mut last = None;
    for_each_field(message, |number, value| {
        if let Value::Number(bits) = value
            && number == wanted
        {
            last = Some(bits);
        }
        Ok(())
    })?;
    Ok(last)
}

fn double(message: &[u8], wanted: u64) -> Result<Option<f64>, Malformed> {
    Ok(scalar(message, wanted)?.map(f64::from_bits))
}

/// Returns the values of a repeated 64-bit field, which may be packed.
fn fixed_list(message: &[u8], wanted: u64) -> Result<Vec<u64>, Malformed> {
    let mut list = Vec::new();
    for_each_field(message, |number, value| {
        match value {
            _ if number != wanted => {}
            Value::Number(bits) => list.push(bits),
            Value::Bytes(packed) => {
                let (values, []) = packed.as_chunks() else { return Err(Malformed) };
                list.extend(values.iter().copied().map(u64::from_le_bytes));
            }
        }
        Ok(())
    })?;
    Ok(list)
}

/// Calls `visit` for each length-delimited field with this number.
fn for_each_bytes<'a>(
    message: &'a [u8],
    wanted: u64,
    mut visit: impl FnMut(&'a [u8]) -> Result<(), Malformed>,
) -> Result<(), Malformed> {
    for_each_field(message, |number, value| match value {
        Value::Bytes(bytes) if number == wanted => visit(bytes),
        Value::Bytes(_) | Value::Number(_) => Ok(()),
    })
}

/// Calls `visit` with the number and the value of each field of a protobuf message.
fn for_each_field<'a>(
    mut rest: &'a [u8],
    mut visit: impl FnMut(u64, Value<'a>) -> Result<(), Malformed>,
) -> Result<(), Malformed> {
    let little_endian =
        |bytes: &[u8]| bytes.iter().rfold(0, |value, byte| value << 8 | u64::from(*byte));

    while !rest.is_empty() {
        let tag = varint(&mut rest)?;
        let number = tag >> 3;
        let wire_type = tag & 7;
        if number == 0 {
            return Err(Malformed);
        }

        let value = match wire_type {
            VARINT => Value::Number(varint(&mut rest)?),
            FIXED_64 => Value::Number(little_endian(rest.split_off(..8).ok_or(Malformed)?)),
            FIXED_32 => Value::Number(little_endian(rest.split_off(..4).ok_or(Malformed)?)),
            LENGTH_DELIMITED => {
                let length = usize::try_from(varint(&mut rest)?).map_err(|_| Malformed)?;
                Value::Bytes(rest.split_off(..length).ok_or(Malformed)?)
            }
            _ => return Err(Malformed),
        };
        visit(number, value)?;
    }
    Ok(())
}

/// Consumes a varint of at most ten bytes. Each has seven bits of the value, lowest first, and all
/// but the last have their high bit set.
fn varint(rest: &mut &[u8]) -> Result<u64, Malformed> {
    let last = rest.iter().take(10).position(|byte| *byte < 0x80).ok_or(Malformed)?;
    let bytes = rest.split_off(..=last).ok_or(Malformed)?;
    Ok(bytes.iter().rfold(0, |value, byte| value << 7 | u64::from(byte & 0x7f)))
}
