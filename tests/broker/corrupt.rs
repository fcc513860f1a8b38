//! Corruption in old segments: what clients see and what the broker logs.
//!
//! Fetched bytes bypass the broker, so a corrupt value reaches the client and fails its CRC check, as with Kafka.
//! The broker detects a corrupt header, logs it, and serves everything except that part of the segment.

use std::fs::OpenOptions;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};

use millrace_engine::{BatchIter, ProducerStamp};
use millrace_net::ErrorCode;

use crate::support::{
    Broker, Cluster, Connection, Resource, backends, batch, file_names, millrace, wait_until,
};

/// The number of batches that `fill` writes. Each has one record, and ten make a segment.
const BATCHES: i64 = 40;
const VALUE_BYTES: usize = 100_000;
/// The position of the magic byte in a batch.
const MAGIC_POSITION: u64 = 16;

/// Fills several segments of a new topic, stops the broker, and returns the partition's directory.
fn fill(dir: &Path, backend: &str, topic: &str) -> PathBuf {
    let broker = Broker::start(dir, &["--io-backend", backend]);
    let mut connection = broker.connect();
    connection.create_topic(topic, 1, &[("segment.bytes", "1048576")]);

    for offset in 0..BATCHES {
        let records = batch(ProducerStamp::default(), [vec![7; VALUE_BYTES]]);
        let produced = connection.produce(topic, 0, records).unwrap();
        assert_eq!((produced.error_code, produced.base_offset), (0, offset));
    }

    assert!(broker.stop(), "a clean stop: all of it is below the recovery point");
    dir.join(format!("{topic}-0"))
}

/// Returns the base offsets of a partition's segments in ascending order.
fn base_offsets(directory: &Path) -> Vec<i64> {
    file_names(directory)
        .iter()
        .filter_map(|name| name.strip_suffix(".log")?.parse().ok())
        .collect()
}

/// Returns the base offset and the file of the second segment.
fn old_segment(directory: &Path) -> (i64, PathBuf) {
    let bases = base_offsets(directory);
    assert!(bases.len() > 3, "{bases:?}");
    (bases[1], directory.join(format!("{:020}.log", bases[1])))
}

/// Inverts the byte at `position`.
fn corrupt(file: &Path, position: u64) {
    let file = OpenOptions::new().read(true).write(true).open(file).unwrap();
    let mut byte = [0];
    file.read_exact_at(&mut byte, position).unwrap();
    file.write_all_at(&[!byte[0]], position).unwrap();
}

/// Fetches from each offset separately. Returns the error code and whether the first batch's CRC is valid.
fn fetch_each_offset(connection: &mut Connection, topic: &str) -> Vec<(i16, Option<bool>)> {
    let fetch_at = |offset| {
        let response = connection.fetch(topic, 0, offset).unwrap();
        let records = response.records.unwrap_or_default();
        let first = BatchIter::new(&records).next().map(|view| {
            assert_eq!(view.header.base_offset.0, offset);
            view.has_valid_crc()
        });
        (response.error_code, first)
    };
    (0..BATCHES).map(fetch_at).collect()
}

const GOOD: (i16, Option<bool>) = (0, Some(true));
const CRC_MISMATCH: (i16, Option<bool>) = (0, Some(false));
const CORRUPT: (i16, Option<bool>) = (ErrorCode::CorruptMessage.code(), None);
const OUT_OF_RANGE: (i16, Option<bool>) = (ErrorCode::OffsetOutOfRange.code(), None);

#[test]
fn a_corrupt_value_is_served_with_a_crc_mismatch_on_each_driver() {
    for backend in backends() {
        let dir = tempfile::tempdir().unwrap();
        let (base, file) = old_segment(&fill(dir.path(), backend, "t"));
        // This byte is within the value of the segment's first record.
        corrupt(&file, 5_000);

        let broker = Broker::start(dir.path(), &["--io-backend", backend]);
        let mut connection = broker.connect();
        for (result, offset) in fetch_each_offset(&mut connection, "t").into_iter().zip(0..) {
            let expected = if offset == base { CRC_MISMATCH } else { GOOD };
            assert_eq!(result, expected, "{backend}: offset {offset}");
        }
        assert!(broker.stop());
    }
}

#[test]
fn a_corrupt_header_is_reported_and_not_served_on_each_driver() {
    for backend in backends() {
        let dir = tempfile::tempdir().unwrap();
        let (base, file) = old_segment(&fill(dir.path(), backend, "t"));
        // This corrupts the header of the third batch.
        let batch_bytes = batch(ProducerStamp::default(), [vec![7; VALUE_BYTES]]).len() as u64;
        corrupt(&file, 2 * batch_bytes + MAGIC_POSITION);

        let broker = Broker::start(dir.path(), &["--io-backend", backend]);
        let mut connection = broker.connect();
        for (result, offset) in fetch_each_offset(&mut connection, "t").into_iter().zip(0..) {
            let expected = if offset == base + 2 { CORRUPT } else { GOOD };
            assert_eq!(result, expected, "{backend}: offset {offset}");
        }

        wait_until("the corrupt segment is logged", || {
            let log = broker.log();
            log.contains("t-0") && log.contains(&base.to_string()) && log.contains("byte")
        });
        println!("{backend}: {}", broker.log_lines().last().unwrap());

        // The partition keeps working.
        let records = batch(ProducerStamp::default(), [[7; 10]]);
        let produced = connection.produce("t", 0, records).unwrap();
        assert_eq!((produced.error_code, produced.base_offset), (0, BATCHES));
        assert!(broker.stop());
    }
}

/// Startup must not wait forever for such a log. A clean stop must keep its recovery point, or the next start would
/// take the corruption for a torn tail and truncate it.
#[test]
fn a_log_that_cannot_be_opened_is_left_unchanged_and_blocks_no_other_on_each_driver() {
    for backend in backends() {
        let dir = tempfile::tempdir().unwrap();
        let good = fill(dir.path(), backend, "good");
        let bad = fill(dir.path(), backend, "bad");
        assert!(good.is_dir());

        let file = last_segment(&bad);
        // This corrupts the header of the last batch.
        let batch_bytes = batch(ProducerStamp::default(), [vec![7; VALUE_BYTES]]).len() as u64;
        corrupt(&file, file.metadata().unwrap().len() - batch_bytes + MAGIC_POSITION);
        let corrupted = std::fs::read(&file).unwrap();
        // As after a crash, recovery reads the log, all of which is below the recovery point.
        std::fs::remove_file(dir.path().join(".kafka_cleanshutdown")).unwrap();

        for round in 0..3 {
            let broker = Broker::start(dir.path(), &["--io-backend", backend]);
            let mut connection = broker.connect();
            assert!(
                fetch_each_offset(&mut connection, "good").iter().all(|result| *result == GOOD)
            );
            let response = connection.fetch("bad", 0, BATCHES - 1).unwrap();
            assert_eq!(
                response.error_code,
                ErrorCode::KafkaStorageError.code(),
                "{backend}, round {round}"
            );
            broker.wait_for_log("bad-0: the log failed");
            assert!(broker.stop(), "{backend}, round {round}");
            assert_eq!(std::fs::read(&file).unwrap(), corrupted, "round {round}");
        }
    }
}

/// An operator frees disk space by removing the oldest segments while the broker is down.
#[test]
fn removing_old_segments_by_hand_only_moves_the_log_start_on_each_driver() {
    for backend in backends() {
        for is_clean in [true, false] {
            let dir = tempfile::tempdir().unwrap();
            let directory = fill(dir.path(), backend, "t");
            if !is_clean {
                Broker::start(dir.path(), &["--io-backend", backend]).kill();
            }

            let (first, _) = old_segment(&directory);
            std::fs::remove_file(directory.join(format!("{:020}.log", 0))).unwrap();

            let broker = Broker::start(dir.path(), &["--io-backend", backend]);
            let mut connection = broker.connect();
            for (result, offset) in fetch_each_offset(&mut connection, "t").into_iter().zip(0..) {
                // OFFSET_OUT_OF_RANGE makes clients continue at the log start.
                let expected = if offset < first { OUT_OF_RANGE } else { GOOD };
                assert_eq!(result, expected, "{backend}, clean {is_clean}: offset {offset}");
            }

            let records = batch(ProducerStamp::default(), [[7; 10]]);
            let produced = connection.produce("t", 0, records).unwrap();
            assert_eq!((produced.error_code, produced.base_offset), (0, BATCHES));
            if is_clean {
                broker.wait_for_log("t-0: the partition directory was changed");
            }
            assert!(broker.stop());
        }
    }
}

#[test]
fn a_missing_segment_fails_log_verify_and_reads_until_the_operator_gives_it_up() {
    let dir = tempfile::tempdir().unwrap();
    let (base, file) = old_segment(&fill(dir.path(), "auto", "t"));
    let verify = || {
        let mut command = millrace();
        command.args(["log", "verify"]).arg(dir.path()).output().unwrap().status.code()
    };
    assert_eq!(verify(), Some(0));
    std::fs::remove_file(&file).unwrap();
    // Status 4 means that data is corrupt.
    assert_eq!(verify(), Some(4));

    let broker = Broker::start(dir.path(), &[]);
    let mut connection = broker.connect();
    for (result, offset) in fetch_each_offset(&mut connection, "t").into_iter().zip(0..) {
        // The missing segment had ten records.
        let expected = if (base..base + 10).contains(&offset) { CORRUPT } else { GOOD };
        assert_eq!(result, expected, "offset {offset}");
    }
    wait_until("the loss is reported", || broker.metric("millrace_segments_corrupt") == 1);
    assert!(broker.stop());
    assert_eq!(verify(), Some(4));

    // The broker has recreated the file. A `.skip` file in its place gives up the lost records.
    std::fs::rename(&file, file.with_extension("skip")).unwrap();
    assert_eq!(verify(), Some(0));
}

/// The active segment.
fn last_segment(directory: &Path) -> PathBuf {
    let base = base_offsets(directory).pop().unwrap();
    directory.join(format!("{base:020}.log"))
}

const EAGER_SCRUB: [&str; 2] = ["--set", "millrace.scrub.interval.ms=100"];

#[test]
fn the_scrub_continues_its_pass_after_a_restart() {
    let dir = tempfile::tempdir().unwrap();
    let directory = fill(dir.path(), "auto", "t");
    let start = |rate: u32| {
        let rate = format!("millrace.scrub.bytes.per.second={rate}");
        let options = ["--set", "millrace.shards=1", "--set", &rate];
        Broker::start(dir.path(), &[&EAGER_SCRUB[..], &options].concat())
    };
    let file = dir.path().join("millrace-scrub-0.progress");

    let broker = start(500_000);
    let mut stored = Vec::new();
    wait_until("the progress is beyond the first segment", || {
        stored = std::fs::read(&file).unwrap_or_default();
        stored.get(20..28).is_some_and(|base| base != [0; 8])
    });
    assert!(broker.stop());
    corrupt(&directory.join("00000000000000000000.log"), 5_000);

    // A position within a batch, as after a compaction, must not count as corruption.
    let mut shifted = stored[..44].to_vec();
    shifted[28..36].copy_from_slice(&77_u64.to_be_bytes());
    shifted.extend(millrace_engine::crc::crc32c(&shifted).to_be_bytes());

    for content in [stored, shifted] {
        std::fs::write(&file, content).unwrap();
        let broker = start(2_000_000);

        // Only the next pass returns to the first segment.
        broker.wait_for_log("is corrupt at offset 0,");
        assert!(broker.metric("millrace_scrub_passes_total") >= 1);
        assert_eq!(broker.metric("millrace_segments_corrupt"), 1);
        assert!(broker.stop());
    }
}

#[test]
fn the_scrub_reports_a_corrupt_segment_that_no_client_reads() {
    let dir = tempfile::tempdir().unwrap();
    let (base, file) = old_segment(&fill(dir.path(), "auto", "t"));
    corrupt(&file, 5_000);

    let off = ["--set", "millrace.scrub.bytes.per.second=0"];
    let broker = Broker::start(dir.path(), &[&EAGER_SCRUB[..], &off].concat());
    let mut connection = broker.connect();
    // The scrub is disabled, and reading every batch must not start it.
    fetch_each_offset(&mut connection, "t");
    assert_eq!(broker.metric("millrace_scrub_bytes_total"), 0);

    connection.set_configs(
        Resource::AllBrokers,
        &[("millrace.scrub.bytes.per.second", Some("100000000"))],
    );
    broker.wait_for_log(&format!("t-0: segment {base:020}.log is corrupt at offset {base},"));
    broker.await_metric("millrace_segments_corrupt", 1);

    // Inverting the byte again repairs it.
    corrupt(&file, 5_000);
    broker.wait_for_log("is intact again");
    broker.await_metric("millrace_segments_corrupt", 0);
    assert!(broker.stop());
}

#[test]
fn corrupt_segments_of_a_leader_and_a_follower_are_repaired_from_each_other() {
    let cluster = Cluster::start(2, &EAGER_SCRUB);
    cluster.client().create_topic_on("t", &[1, 2], &[("segment.bytes", "1048576")]);
    let leader = cluster.node(1);
    let follower = cluster.node(2);
    let mut connection = leader.connect();

    for _ in 0..BATCHES {
        let records = batch(ProducerStamp::default(), [vec![7; VALUE_BYTES]]);
        connection.append_with_retries("t", 0, &records);
    }

    let files = [leader, follower].map(|node| old_segment(&node.dir().join("t-0")).1);
    let intact = std::fs::read(&files[0]).unwrap();
    // The magic byte of the leader's third batch is corrupted. Reading it quarantines the segment.
    corrupt(&files[0], intact.len() as u64 / 10 * 2 + MAGIC_POSITION);
    fetch_each_offset(&mut connection, "t");
    leader.wait_for_log("is intact again");

    corrupt(&files[1], 5_000);
    follower.wait_for_log("bytes from broker 1");

    assert!(files.iter().all(|file| std::fs::read(file).unwrap() == intact));
    assert!(fetch_each_offset(&mut connection, "t").iter().all(|result| *result == GOOD));
    leader.await_metric("millrace_segment_repairs_total", 1);
}
