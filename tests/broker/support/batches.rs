//! Builders for valid and malformed record batches.

use std::ops::Range;

use bytes::Bytes;
use millrace_engine::crc::crc32c;
use millrace_engine::{BatchBuilder, BatchSpec, Codec, ProducerStamp};

use super::now_ms;

/// The size of a batch's header.
pub(crate) const HEADER_BYTES: usize = 61;
const LENGTH_FIELD: Range<usize> = 8..12;
const CRC_FIELD: Range<usize> = 17..21;
const ATTRIBUTES_FIELD: Range<usize> = 21..23;

/// Builds a batch of records with these values.
pub(crate) fn batch<V: AsRef<[u8]>>(
    producer: ProducerStamp,
    values: impl IntoIterator<Item = V>,
) -> Bytes {
    // The timestamp is current, because retention would delete old records 30 s after startup.
    let timestamp = now_ms();
    let mut builder = BatchBuilder::new(BatchSpec { producer, ..BatchSpec::default() });
    for value in values {
        builder.append(timestamp, None, Some(value.as_ref()), &[]);
    }
    builder.build().unwrap()
}

/// Builds a batch from an arbitrary body and a valid header that declares one record.
pub(crate) fn batch_with_body(codec: Codec, body: &[u8]) -> Bytes {
    let template = batch(ProducerStamp::default(), ["x"]);
    let mut batch = [&template[..HEADER_BYTES], body].concat();

    let length = u32::try_from(batch.len() - LENGTH_FIELD.end).unwrap();
    batch[LENGTH_FIELD].copy_from_slice(&length.to_be_bytes());
    // The codec is the low bits of the attributes.
    batch[ATTRIBUTES_FIELD].copy_from_slice(&codec.id().to_be_bytes());
    let crc = crc32c(&batch[CRC_FIELD.end..]);
    batch[CRC_FIELD].copy_from_slice(&crc.to_be_bytes());
    Bytes::from(batch)
}
