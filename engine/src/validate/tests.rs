//! Tests that each fault gets its error, that two faults get the error that Kafka checks first, and
//! that accepted batches are correct.

use std::assert_matches;

use super::*;
use crate::batch::{
    ATTRIBUTES_AT, CRC_AT, LAST_OFFSET_DELTA_AT, MAX_TIMESTAMP_AT, RECORD_COUNT_AT,
};
use crate::compression::CompressionError;
use crate::crc;
use crate::ids::ProducerId;
use crate::record::RecordError;
use proptest::prelude::*;

const NOW: WallMs = WallMs(1_700_000_000_000);
const CLIENT: Origin = Origin::Client { produce_version: 11 };
const HOUR_MS: i64 = 3_600_000;

fn full() -> ValidationRules {
    ValidationRules { strictness: Strictness::Full, ..ValidationRules::default() }
}

fn spec(codec: Codec) -> BatchSpec {
    BatchSpec { codec, ..BatchSpec::default() }
}

/// Three records with keys at NOW, NOW + 5 and NOW + 2.
fn batch(spec: BatchSpec) -> Bytes {
    let mut builder = BatchBuilder::new(spec);
    for step in [0, 5, 2] {
        builder.append(NOW.0 + step, Some(b"key"), Some(b"value"), &[]);
    }
    builder.build().expect("the build has all codecs")
}

/// Replaces the batch's bytes at `at` and recomputes its CRC.
fn patched(batch: &Bytes, at: usize, replacement: &[u8]) -> Bytes {
    let mut bytes = batch.to_vec();
    bytes[at..at + replacement.len()].copy_from_slice(replacement);
    let crc = crc::crc32c(&bytes[ATTRIBUTES_AT..]);
    bytes[CRC_AT..ATTRIBUTES_AT].copy_from_slice(&crc.to_be_bytes());
    bytes.into()
}

/// Returns the result of the header check, and asserts that the full check has the same errors.
fn validate_both_ways(records: &Bytes) -> Result<ValidatedBatch, ProduceError> {
    let header = validate(records, CLIENT, &ValidationRules::default(), NOW);
    // The full check must reject a batch with the same error as the header check.
    if let Err(error) = &header {
        assert_eq!(validate(records, CLIENT, &full(), NOW).as_ref(), Err(error));
    }
    header
}

#[test]
fn a_good_batch_passes_untouched_with_every_codec_and_strictness() {
    for codec in [Codec::None, Codec::Gzip, Codec::Snappy, Codec::Lz4, Codec::Zstd] {
        let batch = batch(spec(codec));
        for rules in [ValidationRules::default(), full()] {
            let valid = validate(&batch, CLIENT, &rules, NOW).expect("good");
            assert_eq!(valid.bytes, batch);
            assert_eq!(valid.bytes.as_ptr(), batch.as_ptr(), "the bytes are not copied");
            assert_eq!(valid.timestamps, TimestampPlan::Keep);
            assert_eq!(valid.log_append_time(NOW), WallMs(-1));

            let stamp = valid.stamp(Offset(10), LeaderEpoch(1), NOW);
            assert_eq!((stamp.resume_at(), stamp.header.last_offset()), (16, Offset(12)));
        }
    }
}

#[test]
fn anything_but_one_complete_batch_is_rejected() {
    let original = batch(spec(Codec::None));
    assert_eq!(validate_both_ways(&Bytes::new()), Err(ProduceError::Empty));
    assert_eq!(validate_both_ways(&original.slice(..original.len() - 1)), Err(ProduceError::Empty));
    assert_eq!(validate_both_ways(&original.slice(..10)), Err(ProduceError::Empty));

    let two = Bytes::from([original.as_ref(), original.as_ref()].concat());
    assert_eq!(validate_both_ways(&two), Err(ProduceError::ManyBatches));

    // A partial second batch is dropped.
    let torn = two.slice(..two.len() - 1);
    assert_eq!(validate_both_ways(&torn).map(|valid| valid.bytes), Ok(original.clone()));

    let garbage = Bytes::from([original.as_ref(), &[9; 30]].concat());
    assert_matches!(
        validate_both_ways(&garbage),
        Err(ProduceError::Corrupt(BatchError::Magic { .. }))
    );
}

#[test]
fn wrong_magic_and_length_get_kafkas_errors() {
    let original = batch(spec(Codec::None));
    for magic in [0, 1] {
        let old = patched(&original, MAGIC_AT, &[magic]);
        let magic = i8::from_be_bytes([magic]);
        assert_eq!(validate_both_ways(&old), Err(ProduceError::OldMagic { magic }));
    }

    let unknown = patched(&original, MAGIC_AT, &[3]);
    assert_eq!(
        validate_both_ways(&unknown),
        Err(ProduceError::Corrupt(BatchError::Magic { magic: 3 }))
    );

    // The length is at byte 8, and 14 is the smallest that any format allows.
    for batch_length in [i32::MIN, -1, 0, 13] {
        let short = patched(&original, 8, &batch_length.to_be_bytes());
        let error = ProduceError::Corrupt(BatchError::Length { batch_length });
        assert_eq!(validate_both_ways(&short), Err(error));
    }

    // This length suits an older format, but is too short for a header of format 2.
    let short = Bytes::from(patched(&original, 8, &20_i32.to_be_bytes()).slice(..32).to_vec());
    assert_matches!(validate_both_ways(&short), Err(ProduceError::Corrupt(_)));
}

#[test]
fn each_wrong_header_field_has_its_error() {
    let original = batch(spec(Codec::None));

    let moved = patched(&original, 0, &5_i64.to_be_bytes());
    assert_eq!(
        validate_both_ways(&moved),
        Err(ProduceError::BaseOffset { base_offset: Offset(5) })
    );

    let mut flipped = original.to_vec();
    flipped[70] ^= 1;
    assert_matches!(validate_both_ways(&flipped.into()), Err(ProduceError::Crc { .. }));

    let codec = patched(&original, ATTRIBUTES_AT, &[0, 6]);
    assert_eq!(validate_both_ways(&codec), Err(ProduceError::UnknownCodec { id: 6 }));

    let range = patched(&original, LAST_OFFSET_DELTA_AT, &(-1_i32).to_be_bytes());
    assert_eq!(
        validate_both_ways(&range),
        Err(ProduceError::OffsetRange { last_offset_delta: -1 })
    );

    let none = patched(&original, RECORD_COUNT_AT, &0_i32.to_be_bytes());
    assert_eq!(validate_both_ways(&none), Err(ProduceError::RecordCount { record_count: 0 }));

    let more = patched(&original, RECORD_COUNT_AT, &4_i32.to_be_bytes());
    assert_eq!(
        validate_both_ways(&more),
        Err(ProduceError::CountMismatch { last_offset_delta: 2, record_count: 4 })
    );

    let largest = patched(&original, LAST_OFFSET_DELTA_AT, &i32::MAX.to_be_bytes());
    assert_matches!(validate_both_ways(&largest), Err(ProduceError::CountMismatch { .. }));

    let control = patched(&original, ATTRIBUTES_AT, &[0, 0b10_0000]);
    assert_eq!(validate_both_ways(&control), Err(ProduceError::Control));

    let producer = ProducerStamp { id: ProducerId(3), epoch: 0, base_sequence: -1 };
    let unnumbered = batch(BatchSpec { producer, ..BatchSpec::default() });
    assert_eq!(
        validate_both_ways(&unnumbered),
        Err(ProduceError::Sequence { producer_id: ProducerId(3), base_sequence: -1 })
    );
}

#[test]
fn size_comes_before_crc_and_crc_before_counts() {
    let original = batch(spec(Codec::None));
    let mut bytes = patched(&original, RECORD_COUNT_AT, &9_i32.to_be_bytes()).to_vec();
    bytes[CRC_AT] ^= 1;
    let bytes = Bytes::from(bytes);

    let rules = ValidationRules { message_bytes_max: original.len() - 1, ..full() };
    assert_eq!(
        validate(&bytes, CLIENT, &rules, NOW),
        Err(ProduceError::TooLarge { bytes: original.len(), bytes_max: original.len() - 1 })
    );
    assert_matches!(validate(&bytes, CLIENT, &full(), NOW), Err(ProduceError::Crc { .. }));

    let rules = ValidationRules { message_bytes_max: original.len(), ..full() };
    assert!(validate(&original, CLIENT, &rules, NOW).is_ok());
}

#[test]
fn zstd_needs_a_client_that_knows_it() {
    let zstd = batch(spec(Codec::Zstd));
    let old = Origin::Client { produce_version: 6 };
    assert_eq!(
        validate(&zstd, old, &full(), NOW),
        Err(ProduceError::ZstdTooEarly { produce_version: 6 })
    );

    let new = Origin::Client { produce_version: 7 };
    assert!(validate(&zstd, new, &full(), NOW).is_ok());
    assert!(validate(&batch(spec(Codec::Lz4)), old, &full(), NOW).is_ok());
}

#[test]
fn timestamps_outside_the_window_are_named_in_both_modes() {
    let original = batch(spec(Codec::Gzip));
    for base in [ValidationRules::default(), full()] {
        // The second record, at NOW + 5, is 1 ms too late.
        let rules = ValidationRules { timestamp_after_max_ms: 4, ..base };
        let reason = RejectionReason::Timestamp {
            timestamp: NOW.0 + 5,
            earliest: NOW.0 - i64::MAX,
            latest: NOW.0 + 4,
        };
        assert_eq!(
            validate(&original, CLIENT, &rules, NOW),
            Err(ProduceError::Rejected {
                rejections: vec![Rejection { index: 1, reason }],
                count: 1,
                is_about_time: true
            })
        );
        let rules = ValidationRules { timestamp_after_max_ms: 5, ..base };
        assert!(validate(&original, CLIENT, &rules, NOW).is_ok());

        // An hour later the first record is 1 ms too old.
        let rules = ValidationRules { timestamp_before_max_ms: HOUR_MS - 1, ..base };
        let error = validate(&original, CLIENT, &rules, WallMs(NOW.0 + HOUR_MS));
        assert!(
            matches!(&error, Err(ProduceError::Rejected { rejections, count: 1, .. })
                if rejections[0].index == 0),
            "{error:?}"
        );
        let rules = ValidationRules { timestamp_before_max_ms: HOUR_MS, ..base };
        assert!(validate(&original, CLIENT, &rules, WallMs(NOW.0 + HOUR_MS)).is_ok());

        // With LogAppendTime, the timestamp window does not apply.
        let rules = ValidationRules {
            timestamp_type: TimestampType::LogAppendTime,
            timestamp_after_max_ms: 0,
            ..base
        };
        assert!(validate(&original, CLIENT, &rules, NOW).is_ok());
    }
}

#[test]
fn records_without_a_timestamp_pass_any_window() {
    let mut builder = BatchBuilder::new(BatchSpec::default());
    builder.append(NO_TIMESTAMP, None, Some(b"v"), &[]);
    let original = builder.build().expect("plain");
    let rules = ValidationRules {
        timestamp_before_max_ms: 1,
        timestamp_after_max_ms: 1,
        ..ValidationRules::default()
    };

    for strictness in [Strictness::Header, Strictness::Full] {
        let rules = ValidationRules { strictness, ..rules };
        assert!(validate(&original, CLIENT, &rules, NOW).is_ok());
    }
}

#[test]
fn a_client_may_not_claim_log_append_time_where_it_is_the_brokers() {
    let claim = BatchSpec { timestamp_type: TimestampType::LogAppendTime, ..BatchSpec::default() };
    let rules = ValidationRules {
        timestamp_type: TimestampType::LogAppendTime,
        ..ValidationRules::default()
    };

    let error = validate(&batch(claim), CLIENT, &rules, NOW);
    assert_matches!(
        error,
        Err(ProduceError::Rejected { count: 3, is_about_time: true, ref rejections })
            if rejections[2].reason == RejectionReason::LogAppendTime
    );

    // If the topic uses CreateTime, the batch's timestamp type is corrected.
    let original = batch(claim);
    let valid = validate_both_ways(&original).expect("repaired");
    let stamp = valid.stamp(Offset(0), LeaderEpoch(0), NOW);
    assert_eq!(stamp.header.timestamp_type(), TimestampType::CreateTime);
    assert_eq!(stamp.header.max_timestamp, NOW.0 + 5);
    assert_stamped_right(&valid, &stamp);
}

#[test]
fn log_append_time_is_stamped_over_any_codec() {
    let rules =
        ValidationRules { timestamp_type: TimestampType::LogAppendTime, ..Default::default() };
    for codec in [Codec::None, Codec::Zstd] {
        let valid = validate(&batch(spec(codec)), CLIENT, &rules, NOW).expect("good");
        let appended = WallMs(NOW.0 + 77);
        assert_eq!(valid.log_append_time(appended), appended);
        let stamp = valid.stamp(Offset(100), LeaderEpoch(2), appended);
        assert_eq!(stamp.header.max_timestamp, appended.0);
        assert_stamped_right(&valid, &stamp);
    }
}

fn assert_stamped_right(valid: &ValidatedBatch, stamp: &StampedHeader) {
    let mut whole = stamp.as_slice().to_vec();
    whole.extend_from_slice(&valid.bytes[stamp.resume_at()..]);
    let view = BatchView::first(&whole).expect("batch");
    assert!(view.has_valid_crc());
    assert_eq!(view.header, stamp.header);
}

#[test]
fn a_compacted_topic_needs_keys_even_in_compressed_batches() {
    let rules = ValidationRules { keys: Keys::Required, ..ValidationRules::default() };
    for codec in [Codec::None, Codec::Snappy] {
        assert!(validate(&batch(spec(codec)), CLIENT, &rules, NOW).is_ok());

        let mut builder = BatchBuilder::new(spec(codec));
        builder.append(NOW.0, Some(b""), None, &[]);
        builder.append(NOW.0, None, Some(b"v"), &[]);
        let keyless = builder.build().expect("compresses");

        assert_eq!(
            validate(&keyless, CLIENT, &rules, NOW),
            Err(ProduceError::Rejected {
                rejections: vec![Rejection { index: 1, reason: RejectionReason::NoKey }],
                count: 1,
                is_about_time: false,
            })
        );
        assert!(validate_both_ways(&keyless).is_ok());
    }
}

#[test]
fn the_named_rejections_are_bounded_and_the_count_is_not() {
    let mut builder = BatchBuilder::new(spec(Codec::Lz4));
    // Each timestamp exceeds the default limit of one hour in the future.
    for _ in 0..REJECTIONS_MAX + 500 {
        builder.append(NOW.0 + 2 * HOUR_MS, None, None, &[]);
    }

    let error = validate_both_ways(&builder.build().expect("compresses"));
    assert_matches!(
        error,
        Err(ProduceError::Rejected { ref rejections, count: 1500, .. })
            if rejections.len() == REJECTIONS_MAX
    );
}

#[test]
fn only_the_full_check_finds_a_body_that_contradicts_its_header() {
    let original = batch(spec(Codec::None));
    // Two records in the header, three in the body.
    let fewer = patched(&original, LAST_OFFSET_DELTA_AT, &1_i32.to_be_bytes());
    let fewer = patched(&fewer, RECORD_COUNT_AT, &2_i32.to_be_bytes());

    assert!(validate_both_ways(&fewer).is_ok());
    assert_matches!(
        validate(&fewer, CLIENT, &full(), NOW),
        Err(ProduceError::Body(RecordError::Remaining { .. }))
    );

    // The attributes claim gzip, but the records are not compressed.
    let compressed = patched(&original, ATTRIBUTES_AT, &[0, 1]);
    assert!(validate_both_ways(&compressed).is_ok());
    assert_matches!(
        validate(&compressed, CLIENT, &full(), NOW),
        Err(ProduceError::Compression(CompressionError::Corrupt { codec: Codec::Gzip, .. }))
    );
}

#[test]
fn a_wrong_largest_timestamp_is_repaired_by_the_full_check() {
    for codec in [Codec::None, Codec::Gzip] {
        let original = batch(spec(codec));
        let wrong = patched(&original, MAX_TIMESTAMP_AT, &(NOW.0 - 50).to_be_bytes());
        let valid = validate(&wrong, CLIENT, &full(), NOW).expect("repaired");
        let stamp = valid.stamp(Offset(0), LeaderEpoch(0), NOW);
        assert_eq!(stamp.header.max_timestamp, NOW.0 + 5);
        assert_stamped_right(&valid, &stamp);

        // Both levels correct a header timestamp outside the window, using the records.
        let far = patched(&original, MAX_TIMESTAMP_AT, &(NOW.0 + 2 * HOUR_MS).to_be_bytes());
        let valid = validate_both_ways(&far).expect("repaired");
        assert_eq!(valid.stamp(Offset(0), LeaderEpoch(0), NOW).header.max_timestamp, NOW.0 + 5);
    }
}

#[test]
fn batches_are_recompressed_with_the_topics_codec() {
    let producer = ProducerStamp { id: ProducerId(3), epoch: 1, base_sequence: 40 };
    for source in [Codec::None, Codec::Gzip, Codec::Zstd] {
        for target in [Codec::None, Codec::Lz4, Codec::Zstd] {
            let original = batch(BatchSpec { codec: source, producer, ..BatchSpec::default() });
            let policy = CompressionPolicy::Topic { codec: target, level: None };
            let rules = ValidationRules { compression: policy, ..Default::default() };

            let valid = validate(&original, CLIENT, &rules, NOW).expect("good");
            assert_eq!(valid.header.codec(), Ok(target));
            if source == target {
                assert_eq!(valid.bytes, original);
            } else {
                assert_eq!(
                    valid.bytes,
                    batch(BatchSpec { codec: target, producer, ..Default::default() })
                );
            }
            assert_eq!((valid.header.last_sequence(), valid.header.record_count), (42, 3));
            assert_stamped_right(&valid, &valid.stamp(Offset(5), LeaderEpoch(0), NOW));
        }
    }

    // The size limit also applies to the batch after it is decompressed for storage.
    let policy = CompressionPolicy::Topic { codec: Codec::None, level: None };
    let mut builder = BatchBuilder::new(spec(Codec::Gzip));
    builder.append(NOW.0, None, Some(&[0; 5000]), &[]);
    let original = builder.build().expect("compresses");
    let rules =
        ValidationRules { compression: policy, message_bytes_max: 4000, ..Default::default() };

    let error = validate(&original, CLIENT, &rules, NOW);
    assert_matches!(error, Err(ProduceError::TooLarge { bytes_max: 4000, .. }));
}

#[test]
fn offset_gaps_in_a_compressed_batch_are_closed() {
    for codec in [Codec::None, Codec::Gzip] {
        let mut builder = BatchBuilder::new(spec(codec));
        for offset_delta in [0, 3] {
            builder.append_at(offset_delta, NOW.0, None, Some(b"v"), [].into_iter());
        }
        let gaps = builder.build().expect("compresses");
        // The header must match the two records, or the batch is rejected before they are read.
        let gaps = patched(&gaps, LAST_OFFSET_DELTA_AT, &1_i32.to_be_bytes());

        let valid = validate(&gaps, CLIENT, &full(), NOW).expect("good");
        // As in Kafka, the offsets of an uncompressed batch are not checked.
        let last = match codec {
            Codec::None => 3,
            Codec::Gzip | Codec::Snappy | Codec::Lz4 | Codec::Zstd => 1,
        };

        let body = &valid.bytes[61..];
        let body = compression::decompress(codec, body, 1000).expect("readable");
        let record = RecordIter::new(&body, 2).last().expect("two").expect("readable");
        assert_eq!(record.offset_delta, last);
    }
}

#[test]
fn a_coordinator_writes_control_batches_and_needs_no_sequence() {
    let flags = BatchFlags { transactional: true, control: true, delete_horizon: false };
    let producer = ProducerStamp { id: ProducerId(3), epoch: 0, base_sequence: -1 };
    let marker = batch(BatchSpec { flags, producer, ..BatchSpec::default() });
    let policy = CompressionPolicy::Topic { codec: Codec::Gzip, level: None };
    let rules = ValidationRules { compression: policy, ..full() };

    let valid = validate(&marker, Origin::Coordinator, &rules, NOW).expect("good");
    assert_eq!(valid.bytes, marker, "control batches are not packed");
}

proptest! {
    #[test]
    fn validating_arbitrary_bytes_never_panics(
        bytes in proptest::collection::vec(any::<u8>(), 0..300),
        codec in 0_usize..5,
        at in 0_usize..110,
        version in 0_i16..13,
    ) {
        let _ = validate_both_ways(&bytes.clone().into());

        // The bytes are also patched into a valid batch with a correct CRC, to reach later checks.
        let codec = [Codec::None, Codec::Gzip, Codec::Snappy, Codec::Lz4, Codec::Zstd][codec];
        let mut builder = BatchBuilder::new(spec(codec));
        for step in 0..20 {
            builder.append(NOW.0 + step, Some(b"key"), Some(b"a value of some length"), &[]);
        }
        let original = builder.build().expect("compresses");

        let at = at.min(original.len());
        let replacement = &bytes[..bytes.len().min(original.len() - at).min(8)];
        let rules = ValidationRules {
            compression: CompressionPolicy::Topic { codec: Codec::Lz4, level: None },
            ..full()
        };
        let origin = Origin::Client { produce_version: version };

        let hostile = patched(&original, at, replacement);
        let _ = validate(&hostile, Origin::Coordinator, &rules, NOW);
        if let Ok(valid) = validate(&hostile, origin, &rules, NOW) {
            assert_stamped_right(&valid, &valid.stamp(Offset(3), LeaderEpoch(1), NOW));
        }
    }
}

#[test]
fn the_record_size_limit_applies_only_to_compressed_batches() {
    // The attributes, two deltas, two lengths and the header count take 6 bytes.
    let record_bytes = b"key".len() + b"value".len() + 6;
    for codec in [Codec::None, Codec::Gzip, Codec::Snappy, Codec::Lz4, Codec::Zstd] {
        let original = batch(spec(codec));
        let with_limit = |record_bytes_max| {
            let rules = ValidationRules { record_bytes_max, ..ValidationRules::default() };
            validate(&original, CLIENT, &rules, NOW)
        };

        assert!(with_limit(record_bytes).is_ok(), "{codec:?}");
        let bytes_max = record_bytes - 1;
        let refusal = ProduceError::RecordTooLarge { index: 0, bytes: record_bytes, bytes_max };
        match codec {
            Codec::None => assert!(with_limit(bytes_max).is_ok()),
            Codec::Gzip | Codec::Snappy | Codec::Lz4 | Codec::Zstd => {
                assert_eq!(with_limit(bytes_max), Err(refusal), "{codec:?}");
            }
        }
    }
}

/// Generates a body and its record count, with varints of every width.
fn any_body() -> impl Strategy<Value = (Vec<u8>, i32)> {
    use crate::record::{Header, RecordDeltas, write_record};

    let length = || prop_oneof![30 => 0_usize..6, 4 => 60_usize..70, 1 => 8180_usize..8200];
    let field = move || proptest::option::of(length());
    let delta = (any::<i64>(), prop_oneof![9 => 40..64, 1 => 0..40]).prop_map(|(n, by)| n >> by);
    let headers = proptest::collection::vec((length(), field()), 0..3);

    proptest::collection::vec((delta, field(), field(), headers), 1..5).prop_map(|records| {
        static FILLER: [u8; 8200] = [0; 8200];
        let bytes = |length: usize| &FILLER[..length];
        let mut body = millrace_wire::Writer::new();
        let mut offset_delta = 0;
        for (timestamp_delta, key, value, headers) in records {
            let headers = headers
                .iter()
                .map(|(key, value)| Header { key: bytes(*key), value: value.map(bytes) });
            let deltas = RecordDeltas { timestamp_delta, offset_delta };
            write_record(&mut body, deltas, key.map(bytes), value.map(bytes), headers);
            offset_delta += 1;
        }
        (body.into_vec(), offset_delta)
    })
}

fn any_rules() -> impl Strategy<Value = ValidationRules> {
    use proptest::sample::select;

    let window = || select(&[0, 5000, HOUR_MS, i64::MAX][..]);
    let keys = select(&[Keys::Optional, Keys::Required][..]);
    let kind = select(&[TimestampType::CreateTime, TimestampType::LogAppendTime][..]);
    let limit = select(&[20, RECORD_BYTES_UNLIMITED][..]);

    (window(), window(), keys, kind, limit).prop_map(|(before, after, keys, kind, limit)| {
        ValidationRules {
            timestamp_before_max_ms: before,
            timestamp_after_max_ms: after,
            keys,
            timestamp_type: kind,
            record_bytes_max: limit,
            ..full()
        }
    })
}

proptest! {
    #![proptest_config(ProptestConfig {
        cases: 3000,
        rng_seed: proptest::test_runner::RngSeed::Fixed(1),
        ..ProptestConfig::default()
    })]

    #[test]
    fn the_fast_path_accepts_only_what_the_general_parser_accepts(
        (mut body, record_count) in any_body(),
        rules in any_rules(),
        attributes in proptest::sample::select(&[0, 0, 3, 8][..]),
        base_timestamp in proptest::sample::select(&[NOW.0, NOW.0, -1, i64::MIN, i64::MAX][..]),
    ) {
        let header = BatchHeader::parse(&batch(spec(Codec::None))).expect("whole");
        let check = |body: &[u8], record_count| {
            let header = BatchHeader { attributes, base_timestamp, record_count, ..header };
            if let Some(checked) = accept_records(&header, body, &rules, NOW) {
                assert_eq!(check_records(&header, body, &rules, NOW), Ok(checked), "{body:x?}");
            }
        };

        prop_assert!(Summary::of(&body, record_count).is_some());
        (-1..6).for_each(|count| check(&body, count));

        for at in 0..body.len().min(100) {
            check(&body[..at], record_count);
            for bit in 0..8 {
                body[at] ^= 1 << bit;
                check(&body, record_count);
                body[at] ^= 1 << bit;
            }
        }
    }
}

#[test]
fn the_path_for_ordinary_batches_changes_no_result() {
    let producer = ProducerStamp { id: ProducerId(3), epoch: 0, base_sequence: 0 };
    let batch = batch(BatchSpec { producer, ..BatchSpec::default() });
    assert!(is_ordinary(&batch, &full(), NOW));

    let compression = CompressionPolicy::Topic { codec: Codec::Snappy, level: None };
    for rules in [
        full(),
        ValidationRules { compression, ..full() },
        ValidationRules { message_bytes_max: batch.len() - 1, ..full() },
        ValidationRules { timestamp_type: TimestampType::LogAppendTime, ..full() },
    ] {
        for bit in 0..8 * batch.len() {
            let mut damaged = batch.to_vec();
            damaged[bit / 8] ^= 1 << (bit % 8);
            // Each damaged batch is tried with a recomputed CRC and with the original one.
            for bytes in [patched(&batch, 0, &damaged), damaged.into()] {
                assert_eq!(
                    validate(&bytes, CLIENT, &rules, NOW),
                    validate_in_order(
                        &bytes,
                        CLIENT,
                        &rules,
                        NOW,
                        &mut Effort::unlimited(DECOMPRESSED_BYTES_MAX)
                    ),
                    "bit {bit}"
                );
            }
        }
    }
}

#[test]
fn damage_is_found_in_a_run_of_records_of_one_size() {
    for (key, value_bytes) in [(None, 8), (Some(&b"key"[..]), 70)] {
        let mut builder = BatchBuilder::new(BatchSpec::default());
        // A run ends at record 40, where the timestamp changes, and at record 64, whose offset
        // delta needs a second byte.
        for index in 0..70 {
            builder.append(NOW.0 + index / 40, key, Some(&vec![0; value_bytes]), &[]);
        }
        let batch = builder.build().expect("not compressed");
        let header = BatchHeader::parse(&batch).expect("whole");
        let mut body = batch[HEADER_BYTES..].to_vec();

        for bit in 0..8 * body.len() {
            body[bit / 8] ^= 1 << (bit % 8);
            let checked = check_records(&header, &body, &full(), NOW).ok();
            let expected = checked.filter(|checked| checked.offsets == InnerOffsets::Consecutive);
            assert_eq!(accept_records(&header, &body, &full(), NOW), expected, "bit {bit}");
            body[bit / 8] ^= 1 << (bit % 8);
        }
    }
}
