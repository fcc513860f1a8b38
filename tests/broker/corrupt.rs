//! Corruption in old segments: what clients see and what the broker logs.
//!
//! Fetched bytes bypass the broker, so a corrupt value reaches the client and fails its CRC check, as with Kafka.
//! The broker detects a corrupt header, logs it, and serves everything except that part of the segment.

use std::fs::OpenOptions;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};

use crate::support::{Broker, Connection, backends, batch, wait_until};
use millrace_engine::{BatchIter, ProducerStamp};

/// Batches of one record; eight of them make a segment.
const BATCHES: i64 = 40;
const VALUE_BYTES: usize = 100_000;

/// The directory of partition `topic-0`.
fn fill(dir: &Path, backend: &str, topic: &str) -> PathBuf {
    let broker = Broker::start(dir, &["--io-backend", backend]);
    let mut connection = Connection::open(broker.address).expect("the broker is up");
    connection.create_topic(topic, 1, &[("segment.bytes", "1048576")]);
    for offset in 0..BATCHES {
        let records = batch(ProducerStamp::default(), [vec![7; VALUE_BYTES]]);
        let produced = connection.produce(topic, 0, records).expect("served");
        assert_eq!((produced.error_code, produced.base_offset), (0, offset));
    }
    assert!(broker.stop(), "a clean stop: all of it is below the recovery point");
    dir.join(format!("{topic}-0"))
}

/// The second segment: base offset and file.
fn old_segment(directory: &Path) -> (i64, PathBuf) {
    let mut bases: Vec<i64> = std::fs::read_dir(directory)
        .expect("the partition's folder")
        .filter_map(|entry| entry.ok()?.file_name().into_string().ok())
        .filter_map(|name| name.strip_suffix(".log")?.parse().ok())
        .collect();
    bases.sort_unstable();
    assert!(bases.len() > 3, "{bases:?}");
    (bases[1], directory.join(format!("{:020}.log", bases[1])))
}

/// Inverts the byte at `position`.
fn corrupt(file: &Path, position: u64) {
    let file = OpenOptions::new().read(true).write(true).open(file).expect("the segment");
    let mut byte = [0];
    file.read_exact_at(&mut byte, position).expect("within the file");
    file.write_all_at(&[!byte[0]], position).expect("written");
}

/// Fetches from each offset separately. Returns the error code and whether the first batch's CRC is valid.
fn look(connection: &mut Connection, topic: &str) -> Vec<(i16, Option<bool>)> {
    let look_at = |offset| {
        let response = connection.fetch(topic, 0, offset).expect("a response");
        let records = response.records.unwrap_or_default();
        let first = BatchIter::new(&records).next().map(|view| {
            assert_eq!(view.header.base_offset.0, offset);
            view.is_crc_right()
        });
        (response.error_code, first)
    };
    (0..BATCHES).map(look_at).collect()
}

const GOOD: (i16, Option<bool>) = (0, Some(true));
/// CORRUPT_MESSAGE, nothing else.
const CORRUPT: (i16, Option<bool>) = (2, None);
/// KAFKA_STORAGE_ERROR, nothing else.
const REFUSED: (i16, Option<bool>) = (56, None);

#[test]
fn a_corrupt_value_is_served_with_a_crc_mismatch_on_each_driver() {
    for backend in backends() {
        let dir = tempfile::tempdir().expect("a directory");
        let (base, file) = old_segment(&fill(dir.path(), backend, "t"));
        corrupt(&file, 5_000);
        let broker = Broker::start(dir.path(), &["--io-backend", backend]);
        let mut connection = Connection::open(broker.address).expect("the broker is up");
        for (found, offset) in look(&mut connection, "t").into_iter().zip(0..) {
            let expected = if offset == base { (0, Some(false)) } else { GOOD };
            assert_eq!(found, expected, "{backend}: offset {offset}");
        }
        assert!(broker.stop());
    }
}

#[test]
fn a_corrupt_header_is_reported_and_not_served_on_each_driver() {
    for backend in backends() {
        let dir = tempfile::tempdir().expect("a directory");
        let (base, file) = old_segment(&fill(dir.path(), backend, "t"));
        // The third batch's magic.
        let batch_bytes = batch(ProducerStamp::default(), [vec![7; VALUE_BYTES]]).len() as u64;
        corrupt(&file, 2 * batch_bytes + 16);
        let broker = Broker::start(dir.path(), &["--io-backend", backend]);
        let mut connection = Connection::open(broker.address).expect("the broker is up");
        for (found, offset) in look(&mut connection, "t").into_iter().zip(0..) {
            let expected = if offset == base + 2 { CORRUPT } else { GOOD };
            assert_eq!(found, expected, "{backend}: offset {offset}");
        }
        wait_until("the broker says which segment is damaged", || {
            let said = broker.said().join("\n");
            said.contains("t-0") && said.contains(&base.to_string()) && said.contains("byte")
        });
        println!("{backend}: {}", broker.said().last().expect("lines"));
        // The partition keeps working.
        let records = batch(ProducerStamp::default(), [[7; 10]]);
        let produced = connection.produce("t", 0, records).expect("served");
        assert_eq!((produced.error_code, produced.base_offset), (0, BATCHES));
        assert!(broker.stop());
    }
}

/// Startup must not wait forever for such a log. A clean stop must keep its recovery point, or the next start would
/// take the corruption for a torn tail and truncate it.
#[test]
fn a_log_that_cannot_be_opened_is_left_unchanged_and_blocks_no_other_on_each_driver() {
    for backend in backends() {
        let dir = tempfile::tempdir().expect("a directory");
        let good = fill(dir.path(), backend, "good");
        let bad = fill(dir.path(), backend, "bad");
        assert!(good.is_dir());
        let file = last_segment(&bad);
        // The last batch's magic.
        let batch_bytes = batch(ProducerStamp::default(), [vec![7; VALUE_BYTES]]).len() as u64;
        corrupt(&file, file.metadata().expect("the segment").len() - batch_bytes + 16);
        let corrupted = std::fs::read(&file).expect("the segment");
        // As after a crash, recovery reads the log, all of which is below the recovery point.
        std::fs::remove_file(dir.path().join(".kafka_cleanshutdown")).expect("a clean stop");
        for round in 0..3 {
            let broker = Broker::start(dir.path(), &["--io-backend", backend]);
            let mut connection = Connection::open(broker.address).expect("the broker is up");
            assert!(look(&mut connection, "good").iter().all(|found| *found == GOOD));
            let response = connection.fetch("bad", 0, BATCHES - 1).expect("a response");
            assert_eq!(response.error_code, REFUSED.0, "{backend}, round {round}");
            broker.wait_for_log("bad-0: the log failed");
            assert!(broker.stop(), "{backend}, round {round}");
            assert_eq!(std::fs::read(&file).expect("the segment"), corrupted, "round {round}");
        }
    }
}

/// An operator frees disk space by removing the oldest segments while the broker is down.
#[test]
fn removing_old_segments_by_hand_only_moves_the_log_start_on_each_driver() {
    for backend in backends() {
        for is_clean in [true, false] {
            let dir = tempfile::tempdir().expect("a directory");
            let directory = fill(dir.path(), backend, "t");
            if !is_clean {
                Broker::start(dir.path(), &["--io-backend", backend]).kill();
            }
            let (first, _) = old_segment(&directory);
            std::fs::remove_file(directory.join(format!("{:020}.log", 0)))
                .expect("the first segment");
            let broker = Broker::start(dir.path(), &["--io-backend", backend]);
            let mut connection = Connection::open(broker.address).expect("the broker is up");
            for (found, offset) in look(&mut connection, "t").into_iter().zip(0..) {
                // OFFSET_OUT_OF_RANGE makes clients continue at the log start.
                let expected = if offset < first { (1, None) } else { GOOD };
                assert_eq!(found, expected, "{backend}, clean {is_clean}: offset {offset}");
            }
            let records = batch(ProducerStamp::default(), [[7; 10]]);
            let produced = connection.produce("t", 0, records).expect("served");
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
    let dir = tempfile::tempdir().expect("a directory");
    let (base, file) = old_segment(&fill(dir.path(), "auto", "t"));
    let verify = || {
        let mut command = std::process::Command::new(env!("CARGO_BIN_EXE_millrace"));
        command.args(["log", "verify"]).arg(dir.path()).output().expect("it runs").status.code()
    };
    assert_eq!(verify(), Some(0));
    std::fs::remove_file(&file).expect("the segment");
    assert_eq!(verify(), Some(4));

    let broker = Broker::start(dir.path(), &["--admin", "127.0.0.1:0"]);
    let mut connection = Connection::open(broker.address).expect("the broker is up");
    for (found, offset) in look(&mut connection, "t").into_iter().zip(0..) {
        let expected = if (base..base + 10).contains(&offset) { CORRUPT } else { GOOD };
        assert_eq!(found, expected, "offset {offset}");
    }
    wait_until("the loss is reported", || broker.metric("millrace_segments_corrupt") == 1);
    assert!(broker.stop());
    assert_eq!(verify(), Some(4));

    std::fs::rename(&file, file.with_extension("skip")).expect("the empty segment");
    assert_eq!(verify(), Some(0));
}

/// The active segment.
fn last_segment(directory: &Path) -> PathBuf {
    let bases = std::fs::read_dir(directory)
        .expect("the partition's folder")
        .filter_map(|entry| entry.ok()?.file_name().into_string().ok())
        .filter_map(|name| name.strip_suffix(".log")?.parse::<i64>().ok());
    let base = bases.max().expect("segments");
    directory.join(format!("{base:020}.log"))
}

const EAGER_SCRUB: [&str; 4] =
    ["--admin", "127.0.0.1:0", "--set", "millrace.scrub.interval.ms=100"];

#[test]
fn the_scrub_reports_a_corrupt_segment_that_no_client_reads() {
    let dir = tempfile::tempdir().expect("a directory");
    let (base, file) = old_segment(&fill(dir.path(), "auto", "t"));
    corrupt(&file, 5_000);
    let off = ["--set", "millrace.scrub.bytes.per.second=0"];
    let broker = Broker::start(dir.path(), &[&EAGER_SCRUB[..], &off].concat());
    let mut connection = Connection::open(broker.address).expect("the broker is up");
    look(&mut connection, "t");
    assert_eq!(broker.metric("millrace_scrub_bytes_total"), 0);
    connection.set_configs((4, ""), &[("millrace.scrub.bytes.per.second", Some("100000000"))]);
    broker.wait_for_log(&format!("t-0: segment {base:020}.log is corrupt at offset {base},"));
    assert_eq!(broker.metric("millrace_segments_corrupt"), 1);
    corrupt(&file, 5_000);
    broker.wait_for_log("is intact again");
    assert_eq!(broker.metric("millrace_segments_corrupt"), 0);
    assert!(broker.stop());
}

#[test]
fn corrupt_segments_of_a_leader_and_a_follower_are_repaired_from_each_other() {
    use millrace_net::messages::create_topics::{
        CreatableReplicaAssignment, CreatableTopic, CreatableTopicConfig, CreateTopicsRequest,
    };
    let dirs = [(); 2].map(|()| tempfile::tempdir().expect("a directory"));
    let leader = Broker::start(dirs[0].path(), &EAGER_SCRUB);
    let address = leader.address.to_string();
    let follower =
        Broker::start(dirs[1].path(), &[&EAGER_SCRUB[..], &["--join", &address]].concat());
    let mut connection = Connection::open(leader.address).expect("the broker is up");
    wait_until("both serve", || connection.metadata().is_ok_and(|it| it.brokers.len() == 2));
    let topic = CreatableTopic {
        name: "t".to_owned(),
        num_partitions: -1,
        replication_factor: -1,
        assignments: vec![CreatableReplicaAssignment {
            partition_index: 0,
            broker_ids: vec![1, 2],
        }],
        configs: vec![CreatableTopicConfig {
            name: "segment.bytes".to_owned(),
            value: Some("1048576".to_owned()),
        }],
    };
    let request =
        CreateTopicsRequest { topics: vec![topic], timeout_ms: 30_000, validate_only: false };
    assert_eq!(connection.request(&request, 5).expect("served").topics[0].error_code, 0);
    for _ in 0..BATCHES {
        let records = batch(ProducerStamp::default(), [vec![7; VALUE_BYTES]]);
        wait_until("it is stored", || {
            connection.produce("t", 0, records.clone()).expect("served").error_code == 0
        });
    }
    let files = dirs.each_ref().map(|dir| old_segment(&dir.path().join("t-0")).1);
    let intact = std::fs::read(&files[0]).expect("the segment");
    // The magic byte of the leader's third batch is corrupted. Reading it quarantines the segment.
    corrupt(&files[0], intact.len() as u64 / 10 * 2 + 16);
    look(&mut connection, "t");
    leader.wait_for_log("is intact again");
    corrupt(&files[1], 5_000);
    follower.wait_for_log("bytes from broker 1");
    assert!(files.iter().all(|file| std::fs::read(file).expect("the segment") == intact));
    assert!(look(&mut connection, "t").iter().all(|found| *found == GOOD));
    assert_eq!(leader.metric("millrace_segment_repairs_total"), 1);
}
