//! Encodes format 2 record batches from a JSON description, and decodes them back.
//!
//! A description is a list of objects. Each may set `base_offset`, `leader_epoch`, `magic`,
//! `attributes`, `base_timestamp`, `max_timestamp`, `producer_id`, `producer_epoch`,
//! `base_sequence` and `last_offset_delta`, as well as:
//!
//! - `records`: a list of `[key, value]` or `{key, value, delta, headers}`, with text or null.
//! - `payload`: instead of `records`, an already compressed records section in hex. It needs
//!   `count`.
//! - `count`: a record count that overrides the real one.
//! - `repeat`: how often `records` is written.
//! - `length`: a batch length that overrides the real one.
//! - `crc`: a number that is added to the correct CRC.
//! - `cut`: the number of bytes to drop from the end.

use anyhow::{Context, Result};
use serde_json::{Value, json};

use crate::codec::{Input, SIGNED, UNSIGNED, from_hex, put_uvarint, to_hex};

/// The default batch timestamp, 2023-11-14T22:13:20Z, in Unix milliseconds.
pub const TIMESTAMP: i64 = 1_700_000_000_000;

/// The size of a batch's header.
const HEADER_BYTES: usize = 61;
/// The attribute bit of a batch whose timestamps come from the broker.
const LOG_APPEND_TIME: i64 = 8;
/// The attribute bit of a batch whose base timestamp is a delete horizon.
const DELETE_HORIZON: i64 = 64;

/// Computes CRC-32C (Castagnoli) bit by bit, which is slow but obviously correct.
pub fn crc32c(bytes: &[u8]) -> u32 {
    let mut crc = !0_u32;
    for byte in bytes {
        crc ^= u32::from(*byte);
        for _ in 0..8 {
            crc = if crc & 1 == 1 { (crc >> 1) ^ 0x82f6_3b78 } else { crc >> 1 };
        }
    }
    !crc
}

/// Encodes a list of batch descriptions.
pub fn encode_all(descriptions: &Value) -> Result<Vec<u8>> {
    let mut out = Vec::new();
    for batch in descriptions.as_array().context("records: not a list")? {
        match batch {
            Value::String(hex) => out.extend_from_slice(&from_hex(hex)?),
            description => encode(&mut out, description)?,
        }
    }
    Ok(out)
}

/// Appends the batch that one JSON object describes.
/// Its fields override the computed ones. To corrupt the batch, `crc` is added to the checksum, and
/// `cut` bytes are removed from the end.
fn encode(out: &mut Vec<u8>, batch: &Value) -> Result<()> {
    let int = |name: &str, default: i64| batch[name].as_i64().unwrap_or(default);
    let records = batch["records"].as_array().map_or_default(Vec::as_slice);

    let repeat = int("repeat", 1);
    let mut payload = Vec::new();
    let mut count = 0;
    if let Some(hex) = batch["payload"].as_str() {
        payload = from_hex(hex)?;
    } else {
        for _ in 0..repeat {
            for record in records {
                put_record(&mut payload, record, count);
                count += 1;
            }
        }
    }

    let count = int("count", count);
    let base_timestamp = int("base_timestamp", TIMESTAMP);
    let last_delta = int("last_offset_delta", count - 1);

    let mut checksummed = Vec::new();
    checksummed.extend_from_slice(&low_bytes::<2>(int("attributes", 0)));
    checksummed.extend_from_slice(&low_bytes::<4>(last_delta));
    checksummed.extend_from_slice(&base_timestamp.to_be_bytes());
    let delta_max = records.iter().filter_map(|record| record["delta"].as_i64()).max();
    let newest = base_timestamp + delta_max.unwrap_or(0);
    checksummed.extend_from_slice(&int("max_timestamp", newest).to_be_bytes());
    checksummed.extend_from_slice(&int("producer_id", -1).to_be_bytes());
    checksummed.extend_from_slice(&low_bytes::<2>(int("producer_epoch", -1)));
    checksummed.extend_from_slice(&low_bytes::<4>(int("base_sequence", -1)));
    checksummed.extend_from_slice(&low_bytes::<4>(count));
    checksummed.extend_from_slice(&payload);
    let crc = i64::from(crc32c(&checksummed)) + int("crc", 0);

    let start = out.len();
    out.extend_from_slice(&int("base_offset", 0).to_be_bytes());
    // The length also covers the leader epoch, the magic byte and the CRC.
    let length = int("length", i64::try_from(checksummed.len())? + 9);
    out.extend_from_slice(&low_bytes::<4>(length));
    out.extend_from_slice(&low_bytes::<4>(int("leader_epoch", -1)));
    out.extend_from_slice(&low_bytes::<1>(int("magic", 2)));
    out.extend_from_slice(&low_bytes::<4>(crc));
    out.extend_from_slice(&checksummed);

    let cut = usize::try_from(int("cut", 0))?;
    out.truncate(out.len().saturating_sub(cut).max(start));
    Ok(())
}

/// Returns the `N` least significant bytes in big-endian order.
fn low_bytes<const N: usize>(value: i64) -> [u8; N] {
    let mut bytes = [0; N];
    bytes.copy_from_slice(&value.to_be_bytes()[8 - N..]);
    bytes
}

/// Appends a signed varint in zigzag encoding.
fn put_varint(out: &mut Vec<u8>, value: i64) {
    put_uvarint(out, ((value << 1) ^ (value >> 63)).cast_unsigned());
}

fn put_blob(out: &mut Vec<u8>, blob: &Value) {
    match blob.as_str() {
        None => put_varint(out, -1),
        Some(text) => {
            put_varint(out, text.len() as i64);
            out.extend_from_slice(text.as_bytes());
        }
    }
}

/// Appends a record. `index` is its offset delta, unless the description has an `offset`.
fn put_record(out: &mut Vec<u8>, record: &Value, index: i64) {
    let (key, value) = match record {
        Value::Array(pair) => (&pair[0], &pair[1]),
        other => (&other["key"], &other["value"]),
    };
    let headers = record["headers"].as_array().map_or_default(Vec::as_slice);

    // The first byte holds the record's attributes, which are unused.
    let mut body = vec![0];
    put_varint(&mut body, record["delta"].as_i64().unwrap_or(0));
    put_varint(&mut body, record["offset"].as_i64().unwrap_or(index));
    put_blob(&mut body, key);
    put_blob(&mut body, value);
    put_varint(&mut body, headers.len() as i64);
    for header in headers {
        put_blob(&mut body, &header[0]);
        put_blob(&mut body, &header[1]);
    }

    put_varint(out, body.len() as i64);
    out.extend_from_slice(&body);
}

/// Decodes batches into JSON. An incomplete last batch becomes `{"partial": bytes}`.
pub fn decode_all(bytes: &[u8]) -> Result<Value> {
    let mut batches = Vec::new();
    let mut position = 0;
    while position < bytes.len() {
        let rest = &bytes[position..];
        // The length field follows the base offset and counts the bytes after it.
        let size = rest.get(8..12).map(|length| {
            12 + length.iter().fold(0_usize, |sum, byte| (sum << 8) | usize::from(*byte))
        });
        match size {
            Some(size) if (HEADER_BYTES..=rest.len()).contains(&size) => {
                batches.push(decode(&rest[..size])?);
                position += size;
            }
            _ => {
                batches.push(json!({ "partial": rest.len() }));
                break;
            }
        }
    }
    Ok(Value::Array(batches))
}

/// Decodes one complete batch. Long payloads are summarized, and the broker's clock is masked.
fn decode(bytes: &[u8]) -> Result<Value> {
    let mut input = Input { bytes, position: 0 };
    let base_offset = input.int(8, SIGNED)?;
    let _length = input.int(4, SIGNED)?;
    let leader_epoch = input.int(4, SIGNED)?;
    let magic = input.int(1, SIGNED)?;
    let crc = input.int(4, UNSIGNED)?;
    let has_valid_crc = crc == i64::from(crc32c(&bytes[input.position..]));
    let attributes = input.int(2, SIGNED)?;
    let last_offset_delta = input.int(4, SIGNED)?;
    let base_timestamp = input.int(8, SIGNED)?;
    let max_timestamp = input.int(8, SIGNED)?;
    let producer_id = input.int(8, SIGNED)?;
    let producer_epoch = input.int(2, SIGNED)?;
    let base_sequence = input.int(4, SIGNED)?;
    let count = input.int(4, SIGNED)?;
    let payload = &bytes[input.position..];

    let has_horizon = attributes & DELETE_HORIZON != 0;
    let payload_summary = match payload.len() {
        _ if has_horizon => json!(decode_records(payload, count)?),
        length if length > 200 => json!(format!("{length} bytes, crc {:08x}", crc32c(payload))),
        _ => json!(to_hex(payload)),
    };

    // The delete horizon depends on the broker's clock.
    let base_timestamp = if has_horizon { json!("<now>") } else { json!(base_timestamp) };
    // With LogAppendTime, so does the maximum timestamp.
    let is_append_time = attributes & LOG_APPEND_TIME != 0 && max_timestamp > TIMESTAMP;
    let max_timestamp = if is_append_time { json!("<now>") } else { json!(max_timestamp) };

    Ok(json!({
        "base_offset": base_offset, "leader_epoch": leader_epoch, "magic": magic,
        "crc_right": has_valid_crc, "attributes": attributes, "last_offset_delta": last_offset_delta,
        "base_timestamp": base_timestamp, "max_timestamp": max_timestamp,
        "producer_id": producer_id, "producer_epoch": producer_epoch,
        "base_sequence": base_sequence, "count": count, "payload": payload_summary,
    }))
}

/// Decodes records as offset delta, key and value. Timestamps are omitted, because they are
/// relative to a delete horizon.
fn decode_records(payload: &[u8], count: i64) -> Result<Vec<Value>> {
    let mut input = Input { bytes: payload, position: 0 };
    let mut records = Vec::new();
    for _ in 0..count {
        let length = varint(&mut input)?;
        let end = input.position + usize::try_from(length)?;

        let _attributes = input.take(1)?;
        let _timestamp_delta = varint(&mut input)?;
        let offset_delta = varint(&mut input)?;
        let key = decode_blob(&mut input)?;
        let value = decode_blob(&mut input)?;
        records.push(json!([offset_delta, key, value]));

        // The headers are skipped.
        input.position = end;
    }
    Ok(records)
}

/// Reads a key or a value as hex, or as null.
fn decode_blob(input: &mut Input<'_>) -> Result<Value> {
    let length = varint(input)?;
    if length < 0 {
        return Ok(Value::Null);
    }
    Ok(json!(to_hex(input.take(usize::try_from(length)?)?)))
}

/// Reads a signed varint in zigzag encoding.
fn varint(input: &mut Input<'_>) -> Result<i64> {
    let zigzag = input.uvarint()?;
    Ok((zigzag >> 1).cast_signed() ^ -(zigzag & 1).cast_signed())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn crc32c_gives_the_check_value_of_rfc_3720() {
        assert_eq!(crc32c(b"123456789"), 0xe306_9283);
    }

    #[test]
    fn batch_that_is_encoded_decodes_to_its_description() {
        let described = json!([{ "records": [["k", "v"], [null, null]], "producer_id": 7 }]);
        let decoded = decode_all(&encode_all(&described).unwrap()).unwrap();

        assert_eq!(decoded[0]["count"], 2);
        assert_eq!(decoded[0]["producer_id"], 7);
        assert_eq!(decoded[0]["crc_right"], true);
    }
}
