//! Builds batches from records, for internal topics, tools, compaction, recompression and tests.
//!
//! Unless it merges or recompresses them, the leader only stamps the batches that producers have
//! built. The output is deterministic.

use std::borrow::Cow;

use bytes::Bytes;
use millrace_wire::{Reader, WireError, Writer};

use crate::batch::{
    ATTRIBUTES_AT, BatchFlags, BatchHeader, CRC_AT, HEADER_BYTES, LOG_OVERHEAD_BYTES, TimestampType,
};
use crate::compression::{self, Codec, CompressionError, Level};
use crate::crc;
use crate::ids::{LeaderEpoch, Offset, ProducerId};
use crate::record::{self, Header, RecordDeltas};

/// The timestamp of a record or batch that has none. Kafka: `NO_TIMESTAMP`.
pub const NO_TIMESTAMP: i64 = -1;

/// The producer fields of a batch header.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ProducerStamp {
    /// The producer ID, if any.
    pub id: ProducerId,
    /// The producer epoch, or -1.
    pub epoch: i16,
    /// The first record's sequence, or -1.
    pub base_sequence: i32,
}

impl Default for ProducerStamp {
    fn default() -> Self {
        Self { id: ProducerId::NONE, epoch: -1, base_sequence: -1 }
    }
}

/// The header fields of a batch to build. The default is an uncompressed batch at offset 0.
#[derive(Clone, Copy, Debug)]
pub struct BatchSpec {
    /// Offset of the first record.
    pub base_offset: Offset,
    /// Epoch of the leader, or [`LeaderEpoch::NONE`] in a client's batch.
    pub leader_epoch: LeaderEpoch,
    /// The codec that compresses the records.
    pub codec: Codec,
    /// The compression level, or `None` for the codec's default.
    pub level: Level,
    /// The timestamp type. With `LogAppendTime`, all records get the largest appended timestamp.
    pub timestamp_type: TimestampType,
    /// The transactional, control and delete horizon flags.
    pub flags: BatchFlags,
    /// The producer ID, epoch and base sequence.
    pub producer: ProducerStamp,
    /// Overrides the first record's timestamp as the base, with a delete horizon or an earlier
    /// base.
    pub base_timestamp: Option<i64>,
}

impl Default for BatchSpec {
    fn default() -> Self {
        Self {
            base_offset: Offset(0),
            leader_epoch: LeaderEpoch::NONE,
            codec: Codec::None,
            level: None,
            timestamp_type: TimestampType::CreateTime,
            flags: BatchFlags::default(),
            producer: ProducerStamp::default(),
            base_timestamp: None,
        }
    }
}

/// Collects records and encodes them as one batch.
#[derive(Clone, Debug)]
pub struct BatchBuilder {
    spec: BatchSpec,
    body: Writer,
    base_timestamp: Option<i64>,
    max_timestamp: i64,
    record_count: i32,
    last_offset_delta: i32,
}

impl BatchBuilder {
    /// Creates a builder without records.
    pub const fn new(spec: BatchSpec) -> Self {
        Self {
            spec,
            body: Writer::new(),
            base_timestamp: spec.base_timestamp,
            max_timestamp: NO_TIMESTAMP,
            record_count: 0,
            last_offset_delta: -1,
        }
    }

    /// Appends a record at the next offset. `timestamp` is in milliseconds, or [`NO_TIMESTAMP`].
    pub fn append(
        &mut self,
        timestamp: i64,
        key: Option<&[u8]>,
        value: Option<&[u8]>,
        headers: &[Header<'_>],
    ) {
        let offset_delta = self.last_offset_delta + 1;
        self.append_at(offset_delta, timestamp, key, value, headers.iter().copied());
    }

    /// Appends a record at an explicit offset delta, because compaction leaves gaps between
    /// offsets. It panics unless `offset_delta` exceeds the previous one.
    pub(crate) fn append_at<'a>(
        &mut self,
        offset_delta: i32,
        timestamp: i64,
        key: Option<&[u8]>,
        value: Option<&[u8]>,
        headers: impl Iterator<Item = Header<'a>> + Clone,
    ) {
        assert!(
            offset_delta > self.last_offset_delta,
            "offset delta {offset_delta} does not follow {}",
            self.last_offset_delta
        );

        let base = *self.base_timestamp.get_or_insert(timestamp);
        // The subtraction wraps, as does the addition with which readers restore the timestamp.
        let deltas = RecordDeltas { timestamp_delta: timestamp.wrapping_sub(base), offset_delta };
        record::write_record(&mut self.body, deltas, key, value, headers);

        self.max_timestamp = self.max_timestamp.max(timestamp);
        self.last_offset_delta = offset_delta;
        self.record_count += 1;
    }

    /// Appends the records of another batch at the next offsets, and rewrites only their deltas.
    /// `body` is that batch's uncompressed body, and `their_base` its base timestamp.
    pub(crate) fn append_encoded(&mut self, their_base: i64, body: &[u8]) -> Result<(), WireError> {
        let base = *self.base_timestamp.get_or_insert(their_base);
        let mut records = Reader::new(body);

        while records.remaining() > 0 {
            let length = records.varint()?;
            let mut fields = Reader::new(records.raw(length as usize)?);
            let attributes = fields.i8()?;
            let timestamp = their_base.wrapping_add(fields.varlong()?);
            let _offset_delta = fields.varint()?;

            self.last_offset_delta += 1;
            self.record_count += 1;
            self.max_timestamp = self.max_timestamp.max(timestamp);

            let deltas = RecordDeltas {
                timestamp_delta: timestamp.wrapping_sub(base),
                offset_delta: self.last_offset_delta,
            };
            record::write_encoded_record(&mut self.body, attributes, deltas, fields.rest());
        }
        Ok(())
    }

    /// Extends the batch to this offset delta, even if its last record is earlier. Compaction
    /// preserves a batch's last offset, and with it the last sequence number.
    pub fn keep_last_offset_delta(&mut self, last_offset_delta: i32) {
        self.last_offset_delta = self.last_offset_delta.max(last_offset_delta);
    }

    /// Raises `max_timestamp` to at least this value. With `LogAppendTime` it applies to all
    /// records.
    pub fn keep_max_timestamp(&mut self, max_timestamp: i64) {
        self.max_timestamp = self.max_timestamp.max(max_timestamp);
    }

    /// Returns the number of records appended so far.
    pub const fn record_count(&self) -> i32 {
        self.record_count
    }

    /// Returns the current uncompressed size of the batch in bytes.
    pub const fn uncompressed_bytes(&self) -> usize {
        HEADER_BYTES + self.body.len()
    }

    /// Encodes the complete batch, including its CRC.
    ///
    /// It fails if this build lacks the codec, and panics if the batch exceeds 2^31 - 1 bytes.
    pub fn build(self) -> Result<Bytes, CompressionError> {
        self.build_with(self.spec.codec, self.spec.level)
    }

    /// Like [`Self::build`], with another codec and level.
    pub(crate) fn build_with(&self, codec: Codec, level: Level) -> Result<Bytes, CompressionError> {
        let spec = BatchSpec { codec, ..self.spec };
        let compressed = match spec.codec {
            Codec::None => Cow::Borrowed(self.body.as_slice()),
            Codec::Gzip | Codec::Snappy | Codec::Lz4 | Codec::Zstd => {
                Cow::Owned(compression::compress(spec.codec, self.body.as_slice(), level)?)
            }
        };

        let Ok(batch_length) = i32::try_from(HEADER_BYTES - LOG_OVERHEAD_BYTES + compressed.len())
        else {
            panic!("a batch of {} bytes exceeds 2^31 - 1", compressed.len());
        };
        let header = BatchHeader {
            base_offset: spec.base_offset,
            batch_length,
            leader_epoch: spec.leader_epoch,
            crc: 0,
            attributes: BatchHeader::attributes_of(spec.codec, spec.timestamp_type, spec.flags),
            last_offset_delta: self.last_offset_delta,
            base_timestamp: self.base_timestamp.unwrap_or(NO_TIMESTAMP),
            max_timestamp: self.max_timestamp,
            producer_id: spec.producer.id,
            producer_epoch: spec.producer.epoch,
            base_sequence: spec.producer.base_sequence,
            record_count: self.record_count,
        };

        let mut bytes = Vec::with_capacity(HEADER_BYTES + compressed.len());
        bytes.extend_from_slice(&header.encode());
        bytes.extend_from_slice(&compressed);
        let crc = crc::crc32c(&bytes[ATTRIBUTES_AT..]);
        bytes[CRC_AT..ATTRIBUTES_AT].copy_from_slice(&crc.to_be_bytes());
        Ok(bytes.into())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::batch::walk::BatchView;
    use crate::record::RecordIter;
    use proptest::prelude::*;

    #[test]
    fn a_built_batch_reads_back_with_everything_in_it() {
        let mut builder = BatchBuilder::new(BatchSpec {
            base_offset: Offset(9),
            leader_epoch: LeaderEpoch(4),
            flags: BatchFlags { transactional: true, ..BatchFlags::default() },
            producer: ProducerStamp { id: ProducerId(7), epoch: 2, base_sequence: 30 },
            ..BatchSpec::default()
        });
        builder.append(1000, Some(b"a"), Some(b"1"), &[]);
        builder.append(990, None, None, &[Header { key: b"h", value: None }]);
        builder.append(1020, Some(b""), Some(b""), &[]);

        let plain = builder.uncompressed_bytes();
        let batch = builder.build().expect("no codec");
        assert_eq!(batch.len(), plain);

        let view = BatchView::first(&batch).expect("batch");
        assert!(view.has_valid_crc());
        assert_eq!(view.bytes.len(), batch.len());
        let header = view.header;
        assert_eq!((header.base_offset, header.last_offset()), (Offset(9), Offset(11)));
        assert_eq!((header.base_timestamp, header.max_timestamp), (1000, 1020));
        assert_eq!((header.record_count, header.last_sequence()), (3, 32));
        assert!(header.is_transactional() && !header.is_control());

        let records: Vec<_> =
            RecordIter::new(view.records(), 3).collect::<Result<_, _>>().expect("readable");
        assert_eq!(records[1].timestamp_delta, -10);
        assert_eq!((records[1].key, records[1].headers.count), (None, 1));
        assert_eq!(records[2].key, Some(&b""[..]));
    }

    proptest! {
        #[test]
        fn records_round_trip_through_every_codec(
            values in proptest::collection::vec(
                proptest::collection::vec(any::<u8>(), 0..300), 1..50),
            start in any::<i64>(),
        ) {
            for codec in [Codec::None, Codec::Gzip, Codec::Snappy, Codec::Lz4, Codec::Zstd] {
                let spec = BatchSpec { codec, ..BatchSpec::default() };
                let mut builder = BatchBuilder::new(spec);
                for (value, step) in values.iter().zip(0..) {
                    builder.append(start.wrapping_add(step), None, Some(value), &[]);
                }
                let batch = builder.build().expect("the build has all codecs");

                let view = BatchView::first(&batch).expect("batch");
                prop_assert!(view.has_valid_crc());
                prop_assert_eq!(view.header.codec(), Ok(codec));

                let body = compression::decompress(codec, view.records(), 1 << 20).expect("fits");
                let mut walk = RecordIter::new(&body, view.header.record_count);
                for (value, step) in values.iter().zip(0..) {
                    let record = walk.next().expect("there").expect("readable");
                    prop_assert_eq!(record.value, Some(&value[..]));
                    let base = view.header.base_timestamp;
                    let time = base.wrapping_add(record.timestamp_delta);
                    prop_assert_eq!(time, start.wrapping_add(step));
                }
                prop_assert_eq!(walk.next(), None);
            }
        }
    }
}
