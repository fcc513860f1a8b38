//! Startup time with small and large partitions and with many partitions, after a kill and after a clean stop.
//!
//! Times run from process creation to the client's response. They are printed, and the work of recovery is asserted.
//! `MILLRACE_RESTART_MIB` sets the size of the large partition.

use std::path::Path;
use std::time::{Duration, Instant};

use bytes::Bytes;
use millrace_engine::ProducerStamp;
use millrace_net::messages::api_versions::ApiVersionsRequest;

use crate::support::{
    Broker, Connection, PRODUCE_VERSION, Resource, batch, env_or, produce_request, wait_until,
};

/// Partitions in the second test.
const PARTITIONS: i32 = 1_000;
/// The approximate size of the batches that fill a partition.
const BATCH_BYTES: u64 = 900 << 10;

/// The startup times that a client measured.
#[derive(Debug)]
#[allow(dead_code, reason = "printed")]
struct StartupTimes {
    api_versions: Duration,
    metadata: Duration,
    fetch: Duration,
}

/// Starts a broker and times ApiVersions, Metadata and a fetch from `offset` of partition 0.
fn start(dir: &Path, topic: &str, offset: i64) -> (Broker, StartupTimes) {
    let started = Instant::now();
    let broker = Broker::start(dir, &["--shards", "1"]);
    let mut connection = broker.connect();
    if let Err(error) = connection.request(&ApiVersionsRequest::default(), 0) {
        panic!("{error}; the broker's log: {:#?}", broker.log_lines());
    }
    let api_versions = started.elapsed();

    connection.metadata().unwrap();
    let metadata = started.elapsed();

    let fetched = connection.fetch(topic, 0, offset).unwrap();
    assert_eq!(
        fetched.error_code,
        0,
        "offset {offset}; the broker's log: {:#?}",
        broker.log_lines()
    );
    assert!(fetched.records.is_some_and(|records| !records.is_empty()), "nothing at {offset}");
    (broker, StartupTimes { api_versions, metadata, fetch: started.elapsed() })
}

/// Produces `mib` MiB to partition 0 with several batches in flight, and returns the number of records.
fn fill(connection: &mut Connection, topic: &str, mib: u64) -> i64 {
    const UNACKNOWLEDGED_BATCHES: u64 = 4;

    let value = Bytes::from(vec![7_u8; usize::try_from(BATCH_BYTES).unwrap()]);
    let request = produce_request(topic, 0, batch(ProducerStamp::default(), [value]));
    let batches = ((mib << 20) / BATCH_BYTES).max(2);

    for sent in 0..batches {
        connection.send(&request, PRODUCE_VERSION).expect("the broker reads");
        if sent >= UNACKNOWLEDGED_BATCHES {
            connection.acknowledgement().unwrap();
        }
    }
    for _ in 0..batches.min(UNACKNOWLEDGED_BATCHES) {
        connection.acknowledgement().unwrap();
    }
    i64::try_from(batches).unwrap()
}

/// Waits until a shard has written its checkpoint.
fn wait_for_checkpoint(dir: &Path) {
    let newest = || {
        let entries = std::fs::read_dir(dir).unwrap().filter_map(Result::ok);
        let is_checkpoint = |entry: &std::fs::DirEntry| {
            entry.path().extension().is_some_and(|extension| extension == "checkpoint")
        };
        let modified = |entry: std::fs::DirEntry| entry.metadata().ok()?.modified().ok();
        entries.filter(is_checkpoint).filter_map(modified).max()
    };

    let before = std::time::SystemTime::now();
    wait_until("a checkpoint is written", || newest().is_some_and(|time| time > before));
}

/// Returns how many bytes of the logs recovery has read.
fn verified_bytes(broker: &Broker) -> u64 {
    const SUFFIX: &str = " bytes) were verified";
    let log = broker.wait_for_log(SUFFIX);
    let (before, _) = log.split_once(SUFFIX).unwrap();
    before.rsplit('(').next().unwrap().parse().unwrap()
}

#[test]
fn a_start_after_a_kill_verifies_only_the_tail_of_a_log() {
    let large_mib = env_or("MILLRACE_RESTART_MIB", 32);

    for mib in [large_mib / 50, large_mib] {
        let dir = tempfile::tempdir().unwrap();
        let broker = Broker::start(dir.path(), &["--shards", "1"]);
        let mut connection = broker.connect();
        connection.create_topic("t", 1, &[]);
        let records = fill(&mut connection, "t", mib);

        broker.kill();
        let (broker, times) = start(dir.path(), "t", records / 2);
        println!("{mib} MiB in one partition, killed at once: {times:?}");

        // The tail that recovery must read now has the same size, however large the log is.
        let mut connection = broker.connect();
        fill(&mut connection, "t", 1);
        wait_for_checkpoint(dir.path());
        broker.kill();
        let (broker, times) = start(dir.path(), "t", records / 2);
        println!("{mib} MiB in one partition, killed after a checkpoint: {times:?}");
        let verified = verified_bytes(&broker);
        assert!(verified < 3 * BATCH_BYTES, "{verified} bytes of {mib} MiB were verified");

        assert!(broker.stop());
        let (broker, times) = start(dir.path(), "t", records / 2);
        println!("{mib} MiB in one partition, stopped: {times:?}");
        drop(broker);
    }
}

#[test]
fn a_thousand_partitions_are_served_from_the_first_request_after_a_start() {
    let dir = tempfile::tempdir().unwrap();
    let broker = Broker::start(dir.path(), &["--shards", "1"]);
    let mut connection = broker.connect();
    let started = Instant::now();
    connection.create_topic("many", PARTITIONS, &[]);
    println!("{PARTITIONS} partitions made in {:?}", started.elapsed());

    for partition in 0..PARTITIONS {
        let records = batch(ProducerStamp::default(), [[7_u8; 100]]);
        connection.append_with_retries("many", partition, &records);
    }
    println!("one record in each: {} MiB", broker.memory_bytes() >> 20);

    let started = Instant::now();
    assert!(broker.stop());
    println!("stopped in {:?}", started.elapsed());

    let (broker, times) = start(dir.path(), "many", 0);
    println!("stopped: {times:?}, {} MiB", broker.memory_bytes() >> 20);
    assert!(!broker.has_logged("recover"), "{}", broker.log());
    broker.kill();

    let (broker, times) = start(dir.path(), "many", 0);
    println!("killed: {times:?}, {} MiB", broker.memory_bytes() >> 20);
    assert!(broker.stop());
}

#[test]
fn new_producers_are_refused_at_the_limit_until_the_periodic_check_expires_others() {
    const THROTTLING_QUOTA_EXCEEDED: i16 = 89;
    let broker = Broker::temporary(&["--set", "producer.id.expiration.check.interval.ms=20"]);
    let mut connection = broker.connect();
    connection.create_topic("t", 1, &[]);
    connection.set_configs(Resource::AllBrokers, &[("millrace.producer.ids.max", Some("1"))]);
    let produce = |connection: &mut Connection, id| {
        let id = millrace_engine::ProducerId(id);
        let records = batch(ProducerStamp { id, epoch: 0, base_sequence: 0 }, ["x"]);
        connection.produce("t", 0, records).unwrap().error_code
    };

    assert_eq!(produce(&mut connection, 1), 0);
    assert_eq!(produce(&mut connection, 2), THROTTLING_QUOTA_EXCEEDED);
    broker.wait_for_log("t-0: the partition tracks");

    connection.set_configs(Resource::AllBrokers, &[("producer.id.expiration.ms", Some("1"))]);
    wait_until("the first producer expires", || produce(&mut connection, 2) == 0);
}

#[test]
fn a_start_after_a_kill_logs_what_recovery_did_and_one_after_a_stop_does_not() {
    let dir = tempfile::tempdir().unwrap();
    let start = || Broker::start(dir.path(), &["--shards", "1"]);
    let broker = start();
    let mut connection = broker.connect();
    connection.create_topic("t", 1, &[]);
    let records = batch(ProducerStamp::default(), ["x"]);
    connection.append("t", 0, records);

    broker.kill();
    let broker = start();
    for expected in ["was not clean; recovering 1 partitions", "nothing was truncated"] {
        broker.wait_for_log(expected);
    }

    assert!(broker.stop());
    let broker = start();
    assert!(!broker.has_logged("recover"));
    assert!(broker.stop());
}
