//! Tests with messages of formats 0 and 1, written by `MemoryRecords.builder` of Apache Kafka
//! 4.3.1. Each set has three records from offset 100 on: `k0: value 0`, `value 1` without a key,
//! and `k2` without a value.

use millrace_engine::{
    BatchEnd, BatchIter, Durability, LogConfig, LogEvent, Offset, OpenBatch, Opening, ReadOutcome,
    TruncationReason,
};

use super::TIMESTAMP;
use super::rig::{Rig, batch};

const MESSAGES: [(&str, &str); 6] = [
    (
        "format 0",
        "0000000000000064000000177dc2b9eb0000000000026b300000000776616c756520300000000000000065000000152d73dae30000ffffffff0000000776616c756520310000000000000066000000108b23e3da0000000000026b32ffffffff",
    ),
    (
        "format 1",
        "00000000000000640000001f135a133801000000015d3ef79800000000026b300000000776616c7565203000000000000000650000001d0a2077e801000000015d3ef79814ffffffff0000000776616c75652031000000000000006600000018c967604801000000015d3ef7980a000000026b32ffffffff",
    ),
    (
        "format 0, gzip",
        "00000000000000660000005d6eb1b8050001ffffffff0000004f1f8b08000000000000ff63600083142016af3db4f33598c7946d0024d9cb12734a53150c202a1852815854b7f8d6630686ff4080506008559006c402ddca8f6f41cd3002290300f003983360000000",
    ),
    (
        "format 1, gzip",
        "00000000000000660000006c7d86e2ff01010000015d3ef79814ffffffff000000561f8b08000000000000ff6360800379e128610b46208331d6eefb0c900853b60190642f4bcc294d5530802a03a990e552287f01572af21f08100a0da10a998058e2647a82075c2117d84c239072005c4c5e5b78000000",
    ),
    (
        "format 1, snappy",
        "0000000000000066000000858b77bbd501020000015d3ef79814ffffffff0000006f82534e415050590000000001000000010000005b7800001901341f135a133801000000015d3ef798011830026b300000000776616c756520010b01010122101d0a2077e80109052b1014ffffffff1929003101262c0000000200000018c96760481529280a000000026b32ffffffff",
    ),
    (
        "format 1, lz4",
        "000000000000006600000082a448316301030000015d3ef79814ffffffff0000006c04224d186040825d00000016000100e01f135a133801000000015d3ef7981800d0026b300000000776616c7565200b00000200002200501d0a2077e80900012b005614ffffffff290010312600c50000000200000018c96760482900b00a000000026b32ffffffff00000000",
    ),
];

fn from_hex(hex: &str) -> Vec<u8> {
    (0..hex.len())
        .step_by(2)
        .map(|index| u8::from_str_radix(&hex[index..index + 2], 16).unwrap())
        .collect()
}

#[test]
fn legacy_messages_decode_to_their_records() {
    for (name, hex) in MESSAGES {
        let bytes = from_hex(hex);
        let mut batches = BatchIter::new(&bytes);
        let mut records = Vec::new();
        for view in batches.by_ref() {
            assert!(view.has_valid_crc(), "{name}");
            let open =
                OpenBatch::open(&view, 1 << 20).unwrap_or_else(|error| panic!("{name}: {error}"));
            for record in open.records() {
                let record = record.unwrap();
                let text = |bytes: Option<&[u8]>| {
                    bytes.map(|bytes| String::from_utf8_lossy(bytes).into_owned())
                };
                let key = text(record.record.key);
                let value = text(record.record.value);
                records.push((record.offset.0, record.timestamp, key, value));
            }
        }
        assert_eq!(batches.end(), Some(BatchEnd::Clean), "{name}");

        let times = if name.starts_with("format 0") {
            [-1; 3]
        } else {
            [1_500_000_000_000, 1_500_000_000_020, 1_500_000_000_010]
        };
        let text = |text: &str| Some(text.to_owned());
        let expected = vec![
            (100, times[0], text("k0"), text("value 0")),
            (101, times[1], None, text("value 1")),
            (102, times[2], text("k2"), None),
        ];
        assert_eq!(records, expected, "{name}");
    }
}

/// Creates a directory with legacy messages in an old segment and at the start of the last one.
/// Also returns the content of the last segment.
fn old_log(hex: &str) -> (Rig, Vec<u8>) {
    let mut rig = Rig::new(LogConfig::default());
    rig.close();
    rig.kill();
    for name in rig.file_names() {
        rig.remove(&name);
    }

    let old = from_hex(hex);
    let shifted = shifted(&old, 3);
    rig.put_file("00000000000000000100.log", old);
    rig.put_file("00000000000000000103.log", shifted.clone());
    (rig, shifted)
}

/// Adds `by` to the offsets of the messages, which no checksum covers.
fn shifted(messages: &[u8], by: i64) -> Vec<u8> {
    let mut shifted = messages.to_vec();
    let views: Vec<_> = BatchIter::new(messages).map(|view| (view.position, view.header)).collect();
    for (position, header) in views {
        shifted[position..position + 8].copy_from_slice(&(header.base_offset.0 + by).to_be_bytes());
    }
    shifted
}

// Recovery must not mistake a legacy message for a torn tail and truncate it.
#[test]
fn old_messages_are_kept_and_served_and_new_batches_follow_them() {
    for (name, hex) in MESSAGES {
        for durability in [Durability::PageCache, Durability::GroupCommit] {
            for recovery_point in [0, 103, 106] {
                let (mut rig, last_segment) = old_log(hex);
                rig.config = LogConfig { durability, ..LogConfig::default() }.into();

                let recovery_point = Offset(recovery_point);
                let report = rig.reopen(Opening { recovery_point, ..Opening::default() });
                assert_eq!((report.log_end, report.truncation), (Offset(106), None), "{name}");
                assert_eq!(rig.file("00000000000000000103.log"), last_segment, "{name}");
                assert_eq!(rig.append(&batch(2, 10, TIMESTAMP)), Ok(Offset(106)), "{name}");

                let mut next = 100;
                let mut batch_ends = Vec::new();
                while Offset(next) < rig.log.high_watermark() {
                    let ReadOutcome::Ready(plan) = rig.read_plan(next, 1) else {
                        panic!("{name}: {next} cannot be read")
                    };
                    let bytes = rig.fetch(&plan);
                    let view = BatchIter::new(&bytes).next().unwrap();
                    assert!(view.has_valid_crc() && view.header.last_offset().0 >= next, "{name}");
                    next = view.header.next_offset().0;
                    batch_ends.push(next);
                }
                assert_eq!(batch_ends.last(), Some(&108), "{name}: {batch_ends:?}");

                let expected = if name.starts_with("format 0") {
                    None
                } else {
                    Some((101, 1_500_000_000_020))
                };
                let legacy_record =
                    rig.find_timestamp(1_500_000_000_015).filter(|(_, time)| *time < TIMESTAMP);
                assert_eq!(legacy_record, expected, "{name}");

                rig.kill();
                assert_eq!(rig.reopen(Opening::default()).log_end, Offset(108), "{name}");
                assert!(
                    !rig.has_event(|event| matches!(event, LogEvent::Corrupt { .. })),
                    "{name}"
                );
            }
        }
    }
}

#[test]
fn only_a_torn_legacy_message_is_truncated() {
    for (name, hex) in MESSAGES {
        let (mut rig, last_segment) = old_log(hex);
        let views: Vec<_> =
            BatchIter::new(&last_segment).map(|view| (view.position, view.header)).collect();
        let (position, header) = *views.last().unwrap();
        rig.put_file("00000000000000000103.log", last_segment[..last_segment.len() - 1].to_vec());

        let report = rig.reopen(Opening::default());
        // A compressed set is one wrapper message, so all three of its records are lost.
        let end = if views.len() == 1 { Offset(103) } else { header.base_offset };
        assert_eq!(report.log_end, end, "{name}");
        assert_eq!(
            report.truncation.map(|truncation| (truncation.position, truncation.reason)),
            Some((position as u64, TruncationReason::Torn))
        );
    }
}
