//! Reads the data points of an OpenTelemetry `MetricsData` message in place.
//!
//! A generated decoder would build the whole tree first, which takes a hundred times the size of a
//! message that consists of empty elements. Source: `opentelemetry/proto/metrics/v1/metrics.proto`.

use std::borrow::Cow;

/// The most attributes that are read of a resource, and of a data point.
const ATTRIBUTES_MAX: usize = 32;

/// The message is not valid protobuf.
#[derive(Debug)]
pub(super) struct Malformed;

pub(super) type Attribute<'a> = (Cow<'a, str>, Cow<'a, str>);

/// A value of a gauge or a sum.
pub(super) struct Point<'a> {
    pub name: &'a str,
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

/// Calls `visit` for each data point, with `None` for one that is not a plain number.
pub(super) fn read(data: &[u8], mut visit: impl FnMut(Option<Point<'_>>)) -> Result<(), Malformed> {
    each(data, 1, |resource_metrics| {
        let mut resource = Vec::new();
        each(resource_metrics, 1, |it| read_attributes(it, 1, &mut resource))?;
        each(resource_metrics, 2, |scope| {
            each(scope, 2, |metric| read_metric(metric, &resource, &mut visit))
        })
    })
}

fn read_metric(
    metric: &[u8],
    resource: &[Attribute<'_>],
    visit: &mut impl FnMut(Option<Point<'_>>),
) -> Result<(), Malformed> {
    const GAUGE: u64 = 5;
    const SUM: u64 = 7;
    let (mut name, mut kind, mut data) = (Cow::default(), 0, &[][..]);
    fields(metric, |number, value| {
        match (number, value) {
            (1, Value::Bytes(text)) => name = String::from_utf8_lossy(text),
            // The others are histograms and summaries.
            (GAUGE | SUM | 9..=11, Value::Bytes(bytes)) => (kind, data) = (number, bytes),
            _ => {}
        }
        Ok(())
    })?;
    let (mut is_delta, mut is_monotonic) = (false, false);
    fields(data, |number, value| {
        is_delta |= matches!((kind, number, value), (SUM, 2, Value::Number(1)));
        is_monotonic |= matches!((kind, number, value), (SUM, 3, Value::Number(1)));
        Ok(())
    })?;
    each(data, 1, |point| {
        let (mut found, mut attributes) = (None, Vec::new());
        if kind <= SUM {
            read_attributes(point, 7, &mut attributes)?;
            fields(point, |number, value| {
                match (number, value) {
                    (4, Value::Number(bits)) => found = Some(f64::from_bits(bits)),
                    #[expect(clippy::cast_precision_loss, reason = "Prometheus has only floats")]
                    (6, Value::Number(bits)) => found = Some(bits.cast_signed() as f64),
                    _ => {}
                }
                Ok(())
            })?;
        }
        let (name, attributes) = (&*name, &attributes[..]);
        visit(found.map(|value| Point {
            name,
            resource,
            attributes,
            value,
            is_monotonic,
            is_delta,
        }));
        Ok(())
    })
}

/// Reads the `KeyValue` messages of a repeated field. A value that is not a scalar counts as empty.
fn read_attributes<'a>(
    message: &'a [u8],
    number: u64,
    attributes: &mut Vec<Attribute<'a>>,
) -> Result<(), Malformed> {
    each(message, number, |pair| {
        let (mut key, mut text) = Attribute::default();
        each(pair, 1, |bytes| {
            key = String::from_utf8_lossy(bytes);
            Ok(())
        })?;
        each(pair, 2, |any| {
            fields(any, |number, value| {
                text = match (number, value) {
                    (1, Value::Bytes(bytes)) => String::from_utf8_lossy(bytes),
                    (2, Value::Number(flag)) => (flag != 0).to_string().into(),
                    (3, Value::Number(bits)) => bits.cast_signed().to_string().into(),
                    (4, Value::Number(bits)) => format!("{:?}", f64::from_bits(bits)).into(),
                    _ => Cow::default(),
                };
                Ok(())
            })
        })?;
        attributes.extend((attributes.len() < ATTRIBUTES_MAX).then_some((key, text)));
        Ok(())
    })
}

/// Calls `visit` for each length-delimited field with this number.
fn each<'a>(
    message: &'a [u8],
    wanted: u64,
    mut visit: impl FnMut(&'a [u8]) -> Result<(), Malformed>,
) -> Result<(), Malformed> {
    fields(message, |number, value| match value {
        Value::Bytes(bytes) if number == wanted => visit(bytes),
        Value::Bytes(_) | Value::Number(_) => Ok(()),
    })
}

/// Calls `visit` with the number and the value of each field of a protobuf message.
fn fields<'a>(
    mut rest: &'a [u8],
    mut visit: impl FnMut(u64, Value<'a>) -> Result<(), Malformed>,
) -> Result<(), Malformed> {
    let fixed = |bytes: &[u8]| bytes.iter().rfold(0, |all, byte| all << 8 | u64::from(*byte));
    while !rest.is_empty() {
        let tag = varint(&mut rest)?;
        let value = match tag & 7 {
            _ if tag >> 3 == 0 => None,
            0 => Some(Value::Number(varint(&mut rest)?)),
            1 => rest.split_off(..8).map(fixed).map(Value::Number),
            2 => usize::try_from(varint(&mut rest)?)
                .ok()
                .and_then(|length| rest.split_off(..length))
                .map(Value::Bytes),
            5 => rest.split_off(..4).map(fixed).map(Value::Number),
            _ => None,
        };
        visit(tag >> 3, value.ok_or(Malformed)?)?;
    }
    Ok(())
}

fn varint(rest: &mut &[u8]) -> Result<u64, Malformed> {
    let last = rest.iter().take(10).position(|byte| *byte < 0x80).ok_or(Malformed)?;
    let bytes = rest.split_off(..=last).ok_or(Malformed)?;
    Ok(bytes.iter().rfold(0, |all, byte| all << 7 | u64::from(byte & 0x7f)))
}
