//! Self-identifying records, which let a consumer detect lost, duplicated and corrupt ones.

use bytes::Bytes;
use millrace_engine::BatchView;
use millrace_engine::record::RecordIter;
use millrace_engine::{
    BatchBuilder, BatchIter, BatchSpec, Codec, Offset, ProducerStamp, compression,
};

/// The largest decompressed size of a batch.
const BODY_BYTES_MAX: usize = 1 << 20;

/// A value is generated this many bytes at a time.
const WORD_BYTES: usize = 8;

/// Identifies a record by its producer and its sequence number.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct RecordId {
    /// The producer's number in the simulation.
    pub producer: u32,
    /// The record's sequence number among that producer's records for one partition.
    pub number: u32,
}

impl RecordId {
    /// Returns the record's value: its id, followed by filler that is derived from the id.
    ///
    /// `length` is the size in bytes and must be at least 8.
    pub fn value(self, length: usize) -> Vec<u8> {
        let mut words = vec![[0; WORD_BYTES]; length.div_ceil(WORD_BYTES).max(1)];
        for (index, word) in words.iter_mut().enumerate() {
            *word = self.filler(index * WORD_BYTES);
        }
        words[0] = (u64::from(self.producer) << 32 | u64::from(self.number)).to_be_bytes();

        let mut value = words.into_flattened();
        value.truncate(length);
        value
    }

    /// Like [`Self::value`], but the filler repeats one word, so that it compresses.
    pub fn repetitive_value(self, length: usize) -> Vec<u8> {
        let mut value = self.value(WORD_BYTES);
        value.extend(self.filler(WORD_BYTES).repeat(length / WORD_BYTES));
        value.truncate(length);
        value
    }

    /// Parses and verifies a value. The error describes the corruption.
    pub fn of_value(value: &[u8]) -> Result<Self, String> {
        let word = |position: usize| {
            let bytes = value.get(position..position + 4).and_then(|bytes| bytes.try_into().ok());
            bytes.map(u32::from_be_bytes).ok_or_else(|| format!("a value of {} bytes", value.len()))
        };
        let id = Self { producer: word(0)?, number: word(4)? };

        let expected = id.value(value.len());
        if value == expected || value == id.repetitive_value(value.len()) {
            return Ok(id);
        }

        let position = value.iter().zip(&expected).take_while(|(a, b)| a == b).count();
        Err(format!("{id:?} is corrupt from byte {position} of {} on", value.len()))
    }

    /// Returns the filler word at a position of the value.
    fn filler(self, position: usize) -> [u8; WORD_BYTES] {
        let id = u64::from(self.number ^ self.producer.rotate_left(16));
        let mixed = id.wrapping_mul(0x9E37_79B9_7F4A_7C15).wrapping_add(position as u64);
        mixed.wrapping_mul(0xD6E8_FEB8_6659_FD93).to_be_bytes()
    }
}

/// Builds a batch as a client does.
pub fn build(
    ids: &[RecordId],
    stamp: ProducerStamp,
    codec: Codec,
    value_of: impl Fn(RecordId) -> Vec<u8>,
    timestamp_ms: i64,
) -> Bytes {
    let spec = BatchSpec { codec, producer: stamp, ..BatchSpec::default() };
    let mut builder = BatchBuilder::new(spec);
    for id in ids {
        builder.append(timestamp_ms, None, Some(&value_of(*id)), &[]);
    }
    builder.build().expect("all codecs are in")
}

/// Decodes fetched bytes into record ids with their offsets. A partial batch at the end is ignored,
/// as clients do. Any other defect is an error.
pub fn read(bytes: &[u8]) -> Result<Vec<(Offset, RecordId)>, String> {
    let mut records = Vec::new();
    let mut batches = BatchIter::new(bytes);
    for batch in &mut batches {
        read_batch(&batch, &mut records)?;
    }

    if let Some(millrace_engine::BatchEnd::Corrupt { position, error }) = batches.end() {
        return Err(format!("no batch at byte {position} of {}: {error:?}", bytes.len()));
    }
    Ok(records)
}

fn read_batch(batch: &BatchView<'_>, records: &mut Vec<(Offset, RecordId)>) -> Result<(), String> {
    let header = &batch.header;
    let base = header.base_offset;
    if !batch.has_valid_crc() {
        return Err(format!("the CRC of the batch at {base:?} is wrong"));
    }

    let codec = header.codec().map_err(|id| format!("codec {id} at {base:?}"))?;
    let body = match codec {
        Codec::None => Bytes::copy_from_slice(batch.records()),
        Codec::Gzip | Codec::Snappy | Codec::Lz4 | Codec::Zstd => {
            let body = compression::decompress(codec, batch.records(), BODY_BYTES_MAX);
            body.map_err(|error| format!("the batch at {base:?}: {error:?}"))?.into()
        }
    };

    for record in RecordIter::new(&body, header.record_count) {
        let record = record.map_err(|error| format!("the batch at {base:?}: {error}"))?;
        let id = RecordId::of_value(record.value.unwrap_or_default())?;
        records.push((Offset(base.0 + i64::from(record.offset_delta)), id));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_batch_reads_back_and_a_corrupt_byte_is_detected() {
        let ids = [0, 1, 2].map(|number| RecordId { producer: 3, number });
        for codec in [Codec::None, Codec::Lz4] {
            let batch = build(&ids, ProducerStamp::default(), codec, |id| id.value(50), 1000);
            let records = read(&batch).expect("readable");
            let expected: Vec<_> = (0..).map(Offset).zip(ids).collect();
            assert_eq!(records, expected);

            let mut corrupted = batch.to_vec();
            corrupted[80] ^= 1;
            assert!(read(&corrupted).is_err());
        }

        let mut value = ids[1].value(50);
        assert_eq!(RecordId::of_value(&value), Ok(ids[1]));
        value[30] ^= 1;
        assert!(RecordId::of_value(&value).is_err());
    }
}
