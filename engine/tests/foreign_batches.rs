//! Checks batches against an independent implementation in both directions: each side must read and
//! accept what the other writes.
//!
//! lz4 and zstd are excluded because they would add C builds to the tests. The unit tests cover
//! them with frames from the reference tools.

use bytes::{Bytes, BytesMut};
use kafka_protocol::protocol::StrBytes;
use kafka_protocol::records::{
    Compression, Record, RecordBatchDecoder, RecordBatchEncoder, RecordEncodeOptions, TimestampType,
};
use millrace_engine::{
    BatchBuilder, BatchFlags, BatchSpec, BatchView, Codec, Header, LeaderEpoch, LogRecord, Offset,
    OpenBatch, Origin, ProducerId, ProducerStamp, Strictness, ValidationRules, validate,
};
use millrace_io::WallMs;
use proptest::prelude::*;

const START: i64 = 1_700_000_000_000;

fn codecs() -> impl Strategy<Value = (Codec, Compression)> {
    prop_oneof![
        Just((Codec::None, Compression::None)),
        Just((Codec::Gzip, Compression::Gzip)),
        Just((Codec::Snappy, Compression::Snappy)),
    ]
}

fn records() -> impl Strategy<Value = Vec<Record>> {
    let bytes = || proptest::collection::vec(any::<u8>(), 0..300).prop_map(Bytes::from);
    let nullable = move || proptest::option::of(bytes());
    let headers = proptest::collection::vec(("[a-z]{0,5}", nullable()), 0..4);
    let record = (nullable(), nullable(), headers, -5000_i64..5000);

    (proptest::collection::vec(record, 1..30), 0_i64..1 << 40, 0_i16..9).prop_map(
        |(records, producer_id, producer_epoch)| {
            records
                .into_iter()
                .zip(0_i32..)
                .map(|((key, value, headers, shift), index)| Record {
                    transactional: true,
                    control: false,
                    delete_horizon: false,
                    partition_leader_epoch: -1,
                    producer_id,
                    producer_epoch,
                    timestamp_type: TimestampType::Creation,
                    offset: index.into(),
                    sequence: index,
                    timestamp: START + shift,
                    key,
                    value,
                    headers: headers
                        .into_iter()
                        .map(|(key, value)| (StrBytes::from_string(key), value))
                        .collect(),
                })
                .collect()
        },
    )
}

/// A record in a form that can be compared between the two implementations.
#[derive(Debug, PartialEq)]
struct Content {
    key: Option<Vec<u8>>,
    value: Option<Vec<u8>>,
    headers: Vec<(Vec<u8>, Option<Vec<u8>>)>,
    timestamp: i64,
    offset: i64,
}

impl Content {
    fn from_engine(stored: &LogRecord<'_>) -> Self {
        let headers = stored.record.headers.iter();
        Self {
            key: owned(stored.record.key),
            value: owned(stored.record.value),
            headers: headers.map(|header| (header.key.to_vec(), owned(header.value))).collect(),
            timestamp: stored.timestamp,
            offset: stored.offset.0,
        }
    }

    fn from_foreign(record: &Record) -> Self {
        let headers = record.headers.iter();
        Self {
            key: owned(record.key.as_deref()),
            value: owned(record.value.as_deref()),
            headers: headers
                .map(|(key, value)| (key.as_bytes().to_vec(), owned(value.as_deref())))
                .collect(),
            timestamp: record.timestamp,
            offset: record.offset,
        }
    }
}

fn owned(bytes: Option<&[u8]>) -> Option<Vec<u8>> {
    bytes.map(<[u8]>::to_vec)
}

fn decode_with_engine(bytes: &[u8]) -> Vec<Content> {
    let view = BatchView::first(bytes).expect("a batch");
    let batch = OpenBatch::open(&view, 1 << 20).expect("opens");
    batch.records().map(|record| Content::from_engine(&record.expect("readable"))).collect()
}

proptest! {
    #[test]
    fn engine_validates_and_decodes_foreign_batches(
        records in records(),
        (_, compression) in codecs(),
    ) {
        let mut bytes = BytesMut::new();
        let options = RecordEncodeOptions { version: 2, compression };
        RecordBatchEncoder::encode(&mut bytes, &records, &options).expect("encodes");
        let bytes = bytes.freeze();

        let rules = ValidationRules { strictness: Strictness::Full, ..Default::default() };
        let client = Origin::Client { produce_version: 11 };
        let valid = validate(&bytes, client, &rules, WallMs(START)).expect("accepted");

        prop_assert_eq!(&valid.bytes, &bytes);
        prop_assert_eq!(valid.header.producer_id, ProducerId(records[0].producer_id));
        prop_assert!(valid.header.is_transactional());
        let expected: Vec<Content> = records.iter().map(Content::from_foreign).collect();
        prop_assert_eq!(decode_with_engine(&bytes), expected);
    }

    #[test]
    fn foreign_decoder_reads_engine_batches(
        records in records(),
        (codec, compression) in codecs(),
        base_offset in 0_i64..1 << 50,
    ) {
        let mut builder = BatchBuilder::new(BatchSpec {
            base_offset: Offset(base_offset),
            leader_epoch: LeaderEpoch(12),
            codec,
            flags: BatchFlags { transactional: true, ..BatchFlags::default() },
            producer: ProducerStamp {
                id: ProducerId(records[0].producer_id),
                epoch: records[0].producer_epoch,
                base_sequence: 0,
            },
            ..BatchSpec::default()
        });
        for record in &records {
            let headers: Vec<_> = record
                .headers
                .iter()
                .map(|(key, value)| Header { key: key.as_bytes(), value: value.as_deref() })
                .collect();
            let key = record.key.as_deref();
            let value = record.value.as_deref();
            builder.append(record.timestamp, key, value, &headers);
        }
        let mut bytes = builder.build().expect("builds");

        let decoded = RecordBatchDecoder::decode(&mut bytes).expect("decodes");
        prop_assert_eq!(decoded.compression, compression);
        let expected: Vec<Record> = records
            .into_iter()
            .map(|record| Record {
                offset: record.offset + base_offset,
                partition_leader_epoch: 12,
                ..record
            })
            .collect();
        prop_assert_eq!(decoded.records, expected);
    }
}
