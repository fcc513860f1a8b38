//! The commands that read compressed segments without a broker, and compressed uploads.

mod decompress;
mod tier;

use std::fs;
use std::ops::Range;
use std::path::{Path, PathBuf};

use millrace_engine::ProducerStamp;
use serde_json::Value;

use super::broker::{run, text};
use crate::support::{
    Broker, Resource, batch, corrupt_middle, file_names, wait_until, with_settings,
};

const SETTING: &str = "millrace.segment.compression";
const COMPRESSED: &str = ".zstd.log";
/// The exit status for corrupt data.
const DAMAGED: i32 = 4;
/// The records fill three segments of three blocks, and begin a fourth.
const RECORDS: i64 = 10_000;
const BATCH_RECORDS: u8 = 50;
/// The offsets in the second block of the first segment.
const SECOND_BLOCK: Range<i64> = 1000..2000;

fn start(data: &Path, settings: &[&str]) -> Broker {
    let common = ["millrace.segment.compression.lag.ms=0", "log.segment.bytes=3050000"];
    Broker::start(data, &with_settings(&["--shards", "1"], &[&common, settings].concat()))
}

fn value(offset: i64) -> String {
    format!("{offset:010}").repeat(100)
}

fn produce(broker: &Broker, offsets: Range<i64>) {
    let mut connection = broker.connect();
    for first in offsets.step_by(BATCH_RECORDS.into()) {
        let values = (first..first + i64::from(BATCH_RECORDS)).map(value);
        connection.append_with_retries("t", 0, &batch(ProducerStamp::default(), values));
    }
}

fn configure(broker: &Broker, name: &str, value: &str) {
    broker.connect().set_configs(Resource::Topic("t"), &[(name, Some(value))]);
}

/// Runs a command that must end with `status`, and returns its standard output and error.
#[track_caller]
fn command(line: &str, status: i32) -> (String, String) {
    let output = run(&line.split_whitespace().collect::<Vec<_>>(), b"");
    assert_eq!(output.status.code(), Some(status), "{line}: {}", text(&output.stderr));
    (text(&output.stdout).to_owned(), text(&output.stderr).to_owned())
}

#[track_caller]
fn json(line: &str, status: i32) -> Value {
    serde_json::from_str(&command(&format!("{line} --json"), status).0).unwrap()
}

#[track_caller]
fn assert_serves(broker: &Broker, offsets: impl Iterator<Item = i64>) {
    // A tiered partition rejects requests until its leader has read the store.
    let mut connection = broker.connect();
    wait_until("the partition is served", || {
        connection.fetch("t", 0, 0).unwrap().records.is_some_and(|records| !records.is_empty())
    });

    let (read, _) = command(&format!("consume t --bootstrap {}", broker.address), 0);
    assert!(read.lines().eq(offsets.map(value)), "read {} records", read.lines().count());
}

fn files(directory: &Path, suffix: &str) -> Vec<PathBuf> {
    let names = file_names(directory).into_iter().filter(|name| name.ends_with(suffix));
    names.map(|name| directory.join(name)).collect()
}

/// Starts a broker whose topic has all records, and no compression yet.
fn start_filled(data: &Path, settings: &[&str]) -> Broker {
    let broker = start(data, settings);
    broker.connect().create_topic("t", 1, &[]);
    produce(&broker, 0..RECORDS);
    broker
}

fn compress(broker: &Broker, data: &Path) {
    configure(broker, SETTING, "zstd");
    wait_until("only the active segment is plain", || {
        let partition = data.join("t-0");
        files(&partition, COMPRESSED).len() == 3 && files(&partition, ".log").len() == 4
    });
}

fn compress_and_stop(broker: Broker, data: &Path) {
    compress(&broker, data);
    configure(&broker, SETTING, "none");
    assert!(broker.stop());
}

#[test]
fn dump_and_verify_show_the_original_segments_in_every_state_of_a_replacement() {
    let data = tempfile::tempdir().unwrap();
    let partition = data.path().join("t-0");
    let first = partition.join("00000000000000000000.log");
    let show = |verb, path: &Path| command(&format!("log {verb} {} --json", path.display()), 0);
    let show_all = || ["dump", "verify"].map(|verb| show(verb, &partition));

    assert!(start_filled(data.path(), &[]).stop());
    let original = fs::read(&first).unwrap();
    let expected = show_all();
    let expected_first = show("dump", &first);
    compress_and_stop(start(data.path(), &[]), data.path());

    assert_eq!(show_all(), expected);
    assert_eq!(show("dump", &first), expected_first);
    let compressed = files(&partition, COMPRESSED).remove(0);
    assert_eq!(show("dump", &compressed), expected_first);

    // Of two files, the `.log` file counts unless it is shorter.
    fs::write(&first, &original[..100]).unwrap();
    assert_eq!(show_all(), expected);
    fs::write(&first, &original).unwrap();
    corrupt_middle(&compressed);
    assert_eq!(show_all(), expected);
}

#[test]
fn dump_and_verify_report_the_offsets_of_corrupt_blocks_and_read_the_rest() {
    let data = tempfile::tempdir().unwrap();
    compress_and_stop(start_filled(data.path(), &[]), data.path());
    let partition = data.path().join("t-0");
    let segments = files(&partition, COMPRESSED);

    corrupt_middle(&segments[0]);
    let bytes = fs::read(&segments[1]).unwrap();
    fs::write(&segments[1], &bytes[..bytes.len() / 2]).unwrap();

    let report = &json(&format!("log verify {}", partition.display()), DAMAGED)[0];
    let problems = report["problems"].as_array().unwrap();
    assert_eq!(problems.len(), 3, "{report}");
    for (problem, part) in problems.iter().zip(["1000 to 1999", "table", "4000 to 5999"]) {
        assert!(problem.as_str().unwrap().contains(part), "{problem}");
    }
    assert_eq!(report["records"], 7000);

    let (batches, error) = command(&format!("log dump {} --json", partition.display()), DAMAGED);
    assert_eq!(batches.lines().count(), 7000 / usize::from(BATCH_RECORDS));
    assert!(error.contains("the offsets 1000 to 1999 are unreadable"), "{error}");
}
