//! Builds record batches in the format with magic 2. See "Record Batch" in Kafka's documentation.

use std::time::{SystemTime, UNIX_EPOCH};

use millrace_engine::ProducerStamp;
use millrace_wire::Writer;

use crate::rng::Rng;

/// The sizes of a batch and its records.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct BatchShape {
    /// The total size, or 0 for the size of `records_max` records.
    pub batch_bytes: usize,
    /// The size of a record's value. The last record is adjusted to fill the batch.
    pub record_bytes: usize,
    /// The maximum number of records.
    pub records_max: usize,
}

/// The size of a batch's header.
const HEADER_BYTES: usize = 61;
/// The position of the first byte that the CRC covers.
const CRC_FROM: usize = 21;
/// The position of the producer ID, which the epoch and the base sequence follow.
const PRODUCER_AT: usize = 43;
/// The position of the first byte that a batch's length field counts.
const LENGTH_FROM: usize = 12;
/// A margin for the next record of a batch, whose offset delta and length may need longer varints.
const VARINT_GROWTH_BYTES: usize = 16;

/// Returns the current time. A broker would delete records with a fixed, old timestamp.
fn timestamp_ms() -> i64 {
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    i64::try_from(now.as_millis()).unwrap_or(i64::MAX)
}

/// Builds a batch whose values are derived from `seed`, and returns it with its record count.
///
/// Panics if no sequence of records has exactly `batch_bytes` bytes, which happens only near sizes
/// at which a varint grows.
pub fn build_batch(shape: BatchShape, seed: u64) -> (Vec<u8>, i32) {
    let mut rng = Rng::new(seed);
    let mut records = Writer::new();
    let mut count = 0;
    let room = shape.batch_bytes.saturating_sub(HEADER_BYTES);
    while (count as usize) < shape.records_max {
        let record = encode_record(count, shape.record_bytes, &mut rng);
        let next_record_bytes_max = record.len() + VARINT_GROWTH_BYTES;
        // If there may be no room for a record after this one, this one takes all that is left.
        if shape.batch_bytes > 0 && records.len() + record.len() + next_record_bytes_max > room {
            let value_bytes = fit(count, room - records.len());
            records.raw(&encode_record(count, value_bytes, &mut rng));
            count += 1;
            break;
        }
        records.raw(&record);
        count += 1;
    }

    let batch = with_header(records.as_slice(), count);
    assert!(
        shape.batch_bytes == 0 || batch.len() == shape.batch_bytes,
        "the batch has {} bytes instead of {}: records_max is too small",
        batch.len(),
        shape.batch_bytes
    );
    (batch, count)
}

/// Builds a batch with one record for each 8-byte key. The values are derived from `seed`.
pub fn build_keyed_batch(keys: &[u64], record_bytes: usize, seed: u64) -> Vec<u8> {
    let mut rng = Rng::new(seed);
    let mut records = Writer::new();
    let mut count = 0;
    for key in keys {
        records.raw(&encode_keyed(count, Some(&key.to_be_bytes()), record_bytes, &mut rng));
        count += 1;
    }
    with_header(records.as_slice(), count)
}

/// Returns the value size that makes record number `index` exactly `bytes` long.
fn fit(index: i32, bytes: usize) -> usize {
    let mut rng = Rng::new(1);
    // The other fields of a record take fewer than 32 bytes, so only these sizes can match.
    (bytes.saturating_sub(32)..bytes)
        .find(|value| encode_record(index, *value, &mut rng).len() == bytes)
        .unwrap_or_else(|| panic!("no value size gives a record of {bytes} bytes"))
}

fn encode_record(index: i32, value_bytes: usize, rng: &mut Rng) -> Vec<u8> {
    encode_keyed(index, None, value_bytes, rng)
}

/// Encodes record number `index` of a batch, with a random value.
fn encode_keyed(index: i32, key: Option<&[u8]>, value_bytes: usize, rng: &mut Rng) -> Vec<u8> {
    let mut body = Writer::over(Vec::with_capacity(value_bytes + 16));
    body.i8(0); // attributes
    body.varlong(0); // timestamp delta
    body.varint(index); // offset delta
    match key {
        Some(key) => {
            body.varint(i32::try_from(key.len()).expect("a key is short"));
            body.raw(key);
        }
        None => body.varint(-1),
    }
    body.varint(i32::try_from(value_bytes).expect("a record is no longer than a batch"));
    let mut value = vec![0; value_bytes];
    rng.fill(&mut value);
    body.raw(&value);
    body.varint(0); // header count

    let mut record = Writer::over(Vec::with_capacity(body.len() + 5));
    record.varint(i32::try_from(body.len()).expect("a record is no longer than a batch"));
    record.raw(body.as_slice());
    record.into_vec()
}

/// Wraps `count` encoded records in an uncompressed batch without a producer ID.
fn with_header(records: &[u8], count: i32) -> Vec<u8> {
    let mut batch = Writer::over(Vec::with_capacity(HEADER_BYTES + records.len()));
    batch.i64(0); // base offset
    batch.i32(
        i32::try_from(HEADER_BYTES + records.len() - LENGTH_FROM).expect("a batch fits a frame"),
    );
    batch.i32(-1); // leader epoch
    batch.i8(2); // magic
    batch.u32(0); // CRC, which `seal` sets
    batch.i16(0); // attributes
    batch.i32(count - 1); // last offset delta
    let timestamp = timestamp_ms();
    batch.i64(timestamp); // base timestamp
    batch.i64(timestamp); // maximum timestamp
    batch.i64(-1); // producer ID
    batch.i16(-1); // producer epoch
    batch.i32(-1); // base sequence
    batch.i32(count);
    batch.raw(records);

    let mut batch = batch.into_vec();
    seal(&mut batch);
    batch
}

/// Marks a batch as transactional with the producer ID, epoch and base sequence in `stamp`, or as
/// non-transactional for `None`.
pub fn stamp_batch(batch: &mut [u8], stamp: Option<ProducerStamp>) {
    const TRANSACTIONAL: u8 = 0x10;

    let ProducerStamp { id, epoch, base_sequence: sequence } = stamp.unwrap_or_default();
    // This is the low byte of the attributes.
    batch[CRC_FROM + 1] = if stamp.is_some() { TRANSACTIONAL } else { 0 };
    batch[PRODUCER_AT..PRODUCER_AT + 8].copy_from_slice(&id.0.to_be_bytes());
    batch[PRODUCER_AT + 8..PRODUCER_AT + 10].copy_from_slice(&epoch.to_be_bytes());
    batch[PRODUCER_AT + 10..PRODUCER_AT + 14].copy_from_slice(&sequence.to_be_bytes());
    seal(batch);
}

/// Sets the batch's CRC.
fn seal(batch: &mut [u8]) {
    let crc = crc_fast::checksum(crc_fast::CrcAlgorithm::Crc32Iscsi, &batch[CRC_FROM..]);
    let crc = u32::try_from(crc).expect("a CRC-32 has 32 bits");
    batch[CRC_FROM - 4..CRC_FROM].copy_from_slice(&crc.to_be_bytes());
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn batch_has_exactly_the_requested_size() {
        for batch_bytes in [65_536, 1_048_576, 16_384] {
            for record_bytes in [100, 1_000] {
                let shape = BatchShape { batch_bytes, record_bytes, records_max: usize::MAX };
                let (batch, count) = build_batch(shape, 7);
                assert_eq!(batch.len(), batch_bytes);
                let minimum = batch_bytes / (record_bytes + 16);
                assert!(count as usize >= minimum, "{count} records, at least {minimum}");
            }
        }
    }

    #[test]
    fn keys_take_eight_bytes() {
        let shape = BatchShape { batch_bytes: 0, record_bytes: 200, records_max: 2 };
        let (without, _) = build_batch(shape, 7);
        let with = build_keyed_batch(&[1, 2], 200, 7);
        // The key's length takes one byte in both cases.
        assert_eq!(with.len(), without.len() + 2 * 8);
    }

    #[test]
    fn batch_without_a_requested_size_is_not_padded() {
        let shape = BatchShape { batch_bytes: 0, record_bytes: 200, records_max: 1 };
        let (batch, count) = build_batch(shape, 7);
        // The terms are the header, then the record's length, attributes, timestamp delta, offset
        // delta, key length, value length, value and header count.
        assert_eq!((batch.len(), count), (61 + 2 + 1 + 1 + 1 + 1 + 2 + 200 + 1, 1));
    }
}
