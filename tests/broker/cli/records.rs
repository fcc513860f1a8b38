//! `millrace produce`, `consume` and `log`: records round-trip and are stored intact.

use std::fs;
use std::path::PathBuf;

use millrace_engine::{BatchBuilder, BatchSpec, Header};
use serde_json::Value;

use super::broker::{CliBroker, run, text};
use crate::support::now_ms;

/// Lines that are all different, some of them long.
fn lines(count: usize) -> Vec<u8> {
    let line = |index: usize| format!("line {index} {}\n", "x".repeat(index * 7 % 300));
    (0..count).map(line).collect::<String>().into_bytes()
}

#[test]
fn lines_round_trip_with_every_codec() {
    let broker = CliBroker::start();
    let input = lines(5_000);
    for codec in ["none", "gzip", "snappy", "lz4", "zstd"] {
        broker.ok(&["topic", "create", codec, "-p", "1"], b"");
        let arguments =
            ["produce", codec, "-z", codec, "--idempotent", "--batch-bytes", "20000", "--json"];
        let sent: Value = serde_json::from_str(&broker.ok(&arguments, &input)).unwrap();
        assert_eq!(sent["records"], 5_000);
        assert!(sent["batches"].as_u64().unwrap() > 10);
        assert_eq!(broker.ok(&["consume", codec], b"").as_bytes(), input, "{codec}");
    }
}

#[test]
fn keys_choose_partitions_and_all_record_fields_are_shown() {
    let broker = CliBroker::start();
    broker.ok(&["topic", "create", "t", "-p", "4"], b"");
    let arguments = ["produce", "t", "-k", "=>", "-H", "source=test", "--acks", "1"];
    broker.ok(&arguments, b"a=>1\nb=>2\na=>3\nno key\nb=>\n");

    let output = broker.ok(&["consume", "t", "--json"], b"");
    let records: Vec<Value> =
        output.lines().map(|line| serde_json::from_str(line).unwrap()).collect();
    assert_eq!(records.len(), 5);

    let with_key = |key: &str| -> Vec<&Value> {
        records.iter().filter(|record| record["key"] == key).collect()
    };
    let values: Vec<&Value> = with_key("a").iter().map(|record| &record["value"]).collect();
    assert_eq!(values, ["1", "3"], "the order of a key holds");
    assert_eq!(with_key("a")[0]["partition"], with_key("a")[1]["partition"]);
    assert_eq!(with_key("a")[1]["headers"][0]["value"], "test");
    assert_eq!(with_key("b")[1]["value"], "");
    assert!(with_key("a")[0]["timestamp"].as_i64().unwrap() > 1_700_000_000_000);

    let partition = with_key("b")[0]["partition"].to_string();
    let format = ["consume", "t", "-p", &partition, "--format", "{key}:{value};", "--max", "1"];
    let first = broker.ok(&format, b"");
    // Any of the earlier records may share the partition of key `b`.
    assert!(["b:2;", "a:1;", ":no key;"].contains(&first.as_str()), "{first}");
}

#[test]
fn consuming_starts_at_the_requested_position() {
    let broker = CliBroker::start();
    broker.ok(&["produce", "t", "--partition", "0"], b"0\n1\n2\n3\n4\n");

    let from = |start: &str| broker.ok(&["consume", "t", "--from", start], b"");
    assert_eq!(from("beginning"), "0\n1\n2\n3\n4\n");
    assert_eq!(from("3"), "3\n4\n");
    assert_eq!(from("-2"), "3\n4\n");
    assert_eq!(from("end"), "");
    assert_eq!(from("2020-01-01T00:00:00Z"), "0\n1\n2\n3\n4\n");
    assert_eq!(from("2999-01-01"), "");

    let output = broker.run(&["consume", "t", "--from", "99", "--follow"], b"");
    assert_eq!(output.status.code(), Some(1));
    assert!(text(&output.stderr).contains("OFFSET_OUT_OF_RANGE"), "{}", text(&output.stderr));
}

#[test]
fn following_prints_new_records() {
    let broker = CliBroker::start();
    broker.ok(&["topic", "create", "t"], b"");
    std::thread::scope(|scope| {
        let follow = scope.spawn(|| broker.ok(&["consume", "t", "--follow", "--max", "2"], b""));
        broker.ok(&["produce", "t"], b"one\n");
        broker.ok(&["produce", "t", "--acks", "0"], b"two\n");
        assert_eq!(follow.join().unwrap(), "one\ntwo\n");
    });
}

fn log_file(broker: &CliBroker, directory: &str) -> PathBuf {
    broker.data.path().join(directory).join("00000000000000000000.log")
}

#[test]
fn log_files_are_dumped_and_corruption_is_located() {
    let broker = CliBroker::start();
    broker.ok(&["topic", "create", "t", "-c", "index.interval.bytes=0"], b"");
    broker.ok(&["produce", "t", "--batch-bytes", "3000", "-z", "lz4"], &lines(1_000));
    let file = log_file(&broker, "t-0");
    let path = file.to_str().unwrap();

    let batches = ok(&["log", "dump", path, "--json"]);
    let last: Value = serde_json::from_str(batches.lines().last().unwrap()).unwrap();
    assert_eq!((last["last_offset"].as_i64(), last["codec"].as_str()), (Some(999), Some("lz4")));
    let records = ok(&["log", "dump", path, "--records", "--from", "990"]);
    assert!(records.lines().last().unwrap().contains("\"line 999 "));

    let verified = run(&["log", "verify", path, "--json"], b"");
    assert!(verified.status.success(), "{}", text(&verified.stdout));
    let report: Value = serde_json::from_slice(&verified.stdout).unwrap();
    assert_eq!(
        (report[0]["records"].as_u64(), report[0]["next_offset"].as_i64()),
        (Some(1000), Some(1000))
    );

    // The test corrupts a copy, so that the broker's own files stay intact.
    let copy = tempfile::tempdir().unwrap();
    let corrupt = copy.path().join("00000000000000000000.log");
    let mut bytes = fs::read(&file).unwrap();
    let second: Value = serde_json::from_str(batches.lines().nth(1).unwrap()).unwrap();
    let position = usize::try_from(second["position"].as_u64().unwrap()).unwrap();
    // The copy gets three faults: a flipped bit, a short last batch and a wrong index entry.
    bytes[position + 100] ^= 1;
    bytes.truncate(bytes.len() - 1);
    fs::write(&corrupt, bytes).unwrap();
    let index = 9_i32.to_be_bytes().into_iter().chain(5_i32.to_be_bytes()).collect::<Vec<u8>>();
    fs::write(corrupt.with_extension("index"), index).unwrap();

    let output = run(&["log", "verify", copy.path().to_str().unwrap()], b"");
    assert_eq!(output.status.code(), Some(4));
    let stdout = text(&output.stdout);
    for part in [
        format!("at byte {position}: CRC"),
        "truncated batch".into(),
        "no batch starts at byte 5".into(),
    ] {
        assert!(stdout.contains(&part), "{part} is missing:\n{stdout}");
    }
}

fn ok(arguments: &[&str]) -> String {
    let output = run(arguments, b"");
    assert!(output.status.success(), "{arguments:?}: {}", text(&output.stderr));
    text(&output.stdout).to_owned()
}

#[test]
fn json_output_is_produced_again_byte_for_byte() {
    let broker = CliBroker::start();
    broker.query("topic create original copy -p 3 -c retention.ms=-1");
    let all_bytes: Vec<u8> = (0..=255).collect();
    let parts: [Option<&[u8]>; 5] = [
        None,
        Some(b""),
        Some(&all_bytes),
        Some(&all_bytes[..128]),
        Some("é\u{9b}\u{202e}🦀".as_bytes()),
    ];
    let mut builder = BatchBuilder::new(BatchSpec::default());
    for key in parts {
        for (value, timestamp) in parts.into_iter().zip([7, now_ms(), 0, -1, 3]) {
            let headers = parts.map(|value| Header { key: key.unwrap_or(b"h"), value });
            builder.append(timestamp, key, value, &headers);
        }
    }
    let mut client = broker.connect();
    client.append("original", 2, builder.build().unwrap());

    let dump = broker.ok(&["consume", "original", "--json"], b"");
    let flags = [
        "--input-format=json",
        "--keep-partitions",
        "--acks=1",
        "--linger=1h",
        "--batch-bytes=1MB",
    ];
    broker.ok(&[&["produce", "copy"], &flags[..]].concat(), dump.as_bytes());

    assert_eq!(dump.lines().count(), 25);
    let [original, copy] =
        ["original", "copy"].map(|topic| client.fetch(topic, 2, 0).unwrap().records);
    assert_eq!(original, copy);
    let as_text = broker.run(&["produce", "copy"], dump.as_bytes());
    assert!(text(&as_text.stderr).contains("--input-format json"));
}

#[test]
fn invalid_json_records_are_rejected_and_the_others_are_stored() {
    let broker = CliBroker::start();
    let input = br#"{"value": "old", "timestamp": 5}
        {"key": "no value"}
        {"value": {"a": 1}}
        {"value_hex": "abc"}
        {"value": "", "header": []}
        {"value": "", "headers": [{"value": "no key"}]}
        {"value": "", "timestamp": 1.5}
        {"value": "trunc

        {"value": "new"}"#;

    let output = broker.run(&["produce", "t", "--input-format=json"], input);

    assert_eq!(output.status.code(), Some(1));
    assert!(text(&output.stderr).contains("7 of 10 lines"), "{}", text(&output.stderr));
    assert_eq!(broker.ok(&["consume", "t", "--from", "-1h"], b""), "new\n");
    assert_eq!(broker.ok(&["consume", "t", "--until", "-1h"], b""), "old\n");
}

#[test]
fn a_time_without_a_zone_is_utc_and_causes_a_warning() {
    let broker = CliBroker::start();
    let record = br#"{"value": "noon", "timestamp": 1769860800000}"#;
    broker.query("topic create t --config retention.ms=-1");
    broker.ok(&["produce", "t", "--input-format=json"], record);

    for (time, has_zone) in [("2026-01-31T12:00", false), ("2026-01-31 14:00:00+02:00", true)] {
        let output = broker.run(&["consume", "t", "--time-from", time], b"");
        assert_eq!(text(&output.stdout), "noon\n");
        assert_eq!(
            text(&output.stderr).matches("has no time zone").count(),
            usize::from(!has_zone)
        );
    }
}
