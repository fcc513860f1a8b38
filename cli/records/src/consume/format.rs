//! Formats records as text or JSON.

use millrace_engine::LogRecord;
use millrace_text::format_timestamp;
use serde_json::{Value, json};

/// Converts a record to JSON. Bytes that are not UTF-8 appear in hexadecimal, in a field ending in
/// `_hex`.
pub(crate) fn record_json(topic: &str, partition: i32, record: &LogRecord<'_>) -> Value {
    let mut value = json!({
        "topic": topic,
        "partition": partition,
        "offset": record.offset.0,
        "timestamp": record.timestamp,
    });
    insert_bytes(&mut value, "key", record.record.key);
    insert_bytes(&mut value, "value", record.record.value);

    let header = |header: millrace_engine::Header<'_>| {
        // A header always has a `key`. If that is not exact, it also has `key_hex`.
        let mut value = json!({ "key": String::from_utf8_lossy(header.key) });
        insert_bytes(&mut value, "key", Some(header.key));
        insert_bytes(&mut value, "value", header.value);
        value
    };
    value["headers"] = record.record.headers.iter().map(header).collect();
    value
}

fn insert_bytes(object: &mut Value, name: &str, bytes: Option<&[u8]>) {
    match bytes.map(std::str::from_utf8) {
        None => object[name] = Value::Null,
        Some(Ok(text)) => object[name] = json!(text),
        Some(Err(_)) => {
            object[format!("{name}_hex")] = json!(hex(bytes.unwrap_or_default()));
        }
    }
}

fn hex(bytes: &[u8]) -> String {
    bytes
        .iter()
        .flat_map(|byte| [byte >> 4, byte & 15])
        .map(|digit| char::from_digit(digit.into(), 16).unwrap_or('?'))
        .collect()
}

/// Appends `format` with its placeholders filled in. A null key or value is printed as empty.
pub(super) fn format_record(
    out: &mut Vec<u8>,
    format: &str,
    topic: &str,
    partition: i32,
    record: &LogRecord<'_>,
) {
    let mut rest = format;
    while let Some(start) = rest.find(['{', '\\']) {
        out.extend_from_slice(&rest.as_bytes()[..start]);
        rest = &rest[start..];

        let name = rest.find('}').map_or("", |end| &rest[..=end]);
        let consumed = match name {
            "{topic}" => extend(out, topic.as_bytes(), name),
            "{partition}" => extend(out, partition.to_string().as_bytes(), name),
            "{offset}" => extend(out, record.offset.to_string().as_bytes(), name),
            "{timestamp}" => extend(out, record.timestamp.to_string().as_bytes(), name),
            "{time}" => extend(out, format_timestamp(record.timestamp).as_bytes(), name),
            "{key}" => extend(out, record.record.key.unwrap_or_default(), name),
            "{value}" => extend(out, record.record.value.unwrap_or_default(), name),
            "{headers}" => {
                for (index, header) in record.record.headers.iter().enumerate() {
                    out.extend_from_slice(if index > 0 { b"," } else { b"" });
                    out.extend_from_slice(header.key);
                    out.push(b'=');
                    out.extend_from_slice(header.value.unwrap_or_default());
                }
                name.len()
            }
            _ => match rest.as_bytes().get(..2) {
                Some(b"\\n") => extend(out, b"\n", "\\n"),
                Some(b"\\t") => extend(out, b"\t", "\\t"),
                Some(b"\\0") => extend(out, b"\0", "\\0"),
                Some(b"\\\\") => extend(out, b"\\", "\\\\"),
                // Any other brace or backslash is a literal of one byte.
                _ => extend(out, &rest.as_bytes()[..1], "{"),
            },
        };
        rest = &rest[consumed..];
    }
    out.extend_from_slice(rest.as_bytes());
}

/// Appends `bytes` and returns the length of the placeholder that they replace.
fn extend(out: &mut Vec<u8>, bytes: &[u8], replaced: &str) -> usize {
    out.extend_from_slice(bytes);
    replaced.len()
}

#[cfg(test)]
mod tests {
    use super::*;
    use millrace_engine::{BatchBuilder, BatchSpec, BatchView, Header, OpenBatch};

    /// Runs `test` on a record with timestamp 7, key `k`, a value that is not UTF-8 and header
    /// `h=1`.
    fn with_record(test: impl Fn(&LogRecord<'_>)) {
        let mut builder = BatchBuilder::new(BatchSpec::default());
        let header = Header { key: b"h", value: Some(b"1") };
        builder.append(7, Some(b"k"), Some(b"\xff\x01"), &[header]);
        let batch = builder.build().expect("no codec");
        let open = OpenBatch::open(&BatchView::first(&batch).expect("batch"), 100).expect("opens");
        let record = open.records().next().expect("one").expect("readable");
        test(&record);
    }

    #[test]
    fn format_fills_placeholders_and_keeps_unknown_ones() {
        with_record(|record| {
            let mut out = Vec::new();
            let format =
                r"{topic}/{partition}@{offset} {timestamp}\t{key}={value}{what} {headers}\n{";
            format_record(&mut out, format, "t", 3, record);
            assert_eq!(out, b"t/3@0 7\tk=\xff\x01{what} h=1\n{");
        });
    }

    #[test]
    fn json_shows_invalid_utf8_in_hexadecimal() {
        with_record(|record| {
            let value = record_json("t", 3, record);
            assert_eq!(value["key"], "k");
            assert_eq!(value["value_hex"], "ff01");
            assert_eq!(value["headers"][0], json!({"key": "h", "value": "1"}));
        });
    }
}
