//! Compares merged batches with the batches that validation alone would store.

use kafka_protocol::records::RecordBatchDecoder;
use millrace_world::Rng;

use super::*;
use crate::{
    BatchView, CompressionPolicy, Header, Keys, OpenBatch, Origin, ProducerId, ProducerStamp,
    Strictness, validate,
};

const NOW: WallMs = WallMs(1_800_000_000_000);
const CODECS: [Codec; 5] = [Codec::None, Codec::Gzip, Codec::Snappy, Codec::Lz4, Codec::Zstd];

fn small(bytes: &Bytes, rules: &ValidationRules) -> Option<SmallBatch> {
    SmallBatch::validate(bytes, 9, rules, NOW, &mut Effort::unlimited(1 << 20))
}

fn random_bytes(rng: &mut Rng, length_max: usize) -> Option<Vec<u8>> {
    let length = rng.index(length_max + 2).checked_sub(1)?;
    Some((0..length).map(|_| rng.word().to_le_bytes()[0]).collect())
}

fn random_batch(rng: &mut Rng) -> Bytes {
    let codec = if rng.chance_per_mille(800) { Codec::None } else { CODECS[rng.index(5)] };
    let mut builder = BatchBuilder::new(BatchSpec { codec, ..BatchSpec::default() });

    for _ in 0..=rng.index(3) {
        let timestamp = match rng.index(100) {
            0 => NO_TIMESTAMP,
            1 => [0, i64::MIN, i64::MAX][rng.index(3)],
            2..=20 => NOW.0 - rng.below(1 << 31) as i64,
            _ => NOW.0 - rng.below(200) as i64,
        };
        let key = random_bytes(rng, 20);
        let value = random_bytes(rng, 150);
        let header_value = random_bytes(rng, 3);
        let headers = vec![Header { key: b"host", value: header_value.as_deref() }; rng.index(3)];
        builder.append(timestamp, key.as_deref(), value.as_deref(), &headers);
    }
    builder.build().unwrap()
}

/// Describes each record as a consumer sees it, and checks the header against the records.
fn consume(batch: &ValidatedBatch) -> Vec<String> {
    let view = BatchView::first(&batch.bytes).unwrap();
    let open = OpenBatch::open(&view, MERGED_BYTES_MAX).unwrap();
    let records: Vec<_> = open.records().map(Result::unwrap).collect();

    let latest = records.iter().map(|record| record.timestamp).fold(NO_TIMESTAMP, i64::max);
    assert_eq!((view.header.crc, view.header.max_timestamp), (view.crc_computed(), latest));
    assert!(records.iter().map(|record| record.offset.0).eq(0..=view.header.last_offset().0));

    let describe = |found: &crate::LogRecord<'_>| {
        format!(
            "{:?}",
            (found.timestamp, found.record.key, found.record.value, found.record.headers)
        )
    };
    records.iter().map(describe).collect()
}

#[test]
fn consumers_see_the_same_records_with_and_without_merging() {
    let mut joined = 0;
    for seed in 0..120 {
        let rng = &mut Rng::new(seed);
        let rules = ValidationRules {
            strictness: Strictness::Full,
            message_bytes_max: [400, 1_000, 5_000, 1 << 20][rng.index(4)],
            keys: if seed % 7 == 0 { Keys::Required } else { Keys::Optional },
            compression: CODECS.get(rng.index(6)).map_or(CompressionPolicy::Producer, |&codec| {
                CompressionPolicy::Topic { codec, level: None }
            }),
            ..ValidationRules::default()
        };

        let mut groups: Vec<(MergedBatch, Vec<String>)> = Vec::new();
        for _ in 0..50 {
            let bytes = random_batch(rng);
            let Some(batch) = small(&bytes, &rules) else { continue };
            let alone =
                validate(&bytes, Origin::Client { produce_version: 9 }, &rules, NOW).unwrap();
            assert!(batch.unchanged().is_none_or(|unchanged| unchanged == alone), "seed {seed}");

            if groups.last().is_some_and(|(merged, _)| merged.accepts(&batch)) {
                joined += 1;
            } else {
                groups.push((MergedBatch::for_batch(&batch), Vec::new()));
            }
            let (merged, expected) = groups.last_mut().unwrap();
            assert_eq!(alone.header.codec(), Ok(merged.format.codec), "seed {seed}");
            assert_eq!(merged.push(&batch) as usize, expected.len(), "seed {seed}");
            expected.extend(consume(&alone));
        }

        for (merged, expected) in groups {
            let stored = merged.build(None).unwrap();
            assert!(stored.bytes.len() <= rules.message_bytes_max, "seed {seed}");
            assert_eq!(consume(&stored), expected, "seed {seed}");
        }
    }
    assert!(joined > 2_000, "only {joined} batches joined another");
}

fn line(spec: BatchSpec, timestamp: i64, length: usize) -> Bytes {
    let mut builder = BatchBuilder::new(spec);
    builder.append(timestamp, None, Some(&vec![b'x'; length]), &[]);
    builder.build().unwrap()
}

#[test]
fn large_idempotent_and_corrupt_batches_are_not_merged() {
    let rules = ValidationRules::default();
    let plain = BatchSpec::default();
    assert!(small(&line(plain, NOW.0, 100), &rules).is_some());

    let producer = ProducerStamp { id: ProducerId(7), epoch: 0, base_sequence: 0 };
    let mut corrupt = line(plain, NOW.0, 100).to_vec();
    corrupt[100] ^= 1;
    for bytes in [
        line(plain, NOW.0, SMALL_BYTES_MAX),
        line(BatchSpec { codec: Codec::Zstd, ..plain }, NOW.0, SMALL_BYTES_MAX),
        line(BatchSpec { producer, ..plain }, NOW.0, 100),
        corrupt.into(),
    ] {
        assert!(small(&bytes, &rules).is_none());
    }
}

#[test]
fn distant_and_absent_timestamps_start_another_batch() {
    let at = |timestamp| {
        small(&line(BatchSpec::default(), timestamp, 1), &ValidationRules::default()).unwrap()
    };
    let accepts = |base, timestamp| MergedBatch::for_batch(&at(base)).accepts(&at(timestamp));

    assert!(accepts(NOW.0, NOW.0 - (1 << 31)) && accepts(NO_TIMESTAMP, NO_TIMESTAMP));
    assert!(!accepts(NOW.0, NOW.0 - (1 << 31) - 1));
    assert!(!accepts(5, NO_TIMESTAMP) && !accepts(NO_TIMESTAMP, 5));
}

#[test]
fn another_decoder_reads_a_full_merged_batch() {
    let bytes = line(BatchSpec { codec: Codec::Gzip, ..BatchSpec::default() }, NOW.0, 1);
    let batch = small(&bytes, &ValidationRules::default()).unwrap();
    let mut merged = MergedBatch::for_batch(&batch);
    let mut count = 0;
    while merged.accepts(&batch) {
        count = i64::from(merged.push(&batch)) + 1;
    }
    assert!((MERGED_BYTES_MAX - 20..=MERGED_BYTES_MAX).contains(&merged.body_bytes()));

    let decoded = RecordBatchDecoder::decode(&mut merged.build(None).unwrap().bytes).unwrap();
    assert!(decoded.records.iter().map(|record| record.offset).eq(0..count));
}
