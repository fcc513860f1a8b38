//! A broker with a low file descriptor limit: operations wait for descriptors, nothing is lost, and the broker
//! recovers when some are released.

use std::net::TcpStream;

use millrace_engine::ProducerStamp;
use millrace_net::messages::produce::PartitionProduceData;

use crate::support::{Broker, Connection, backends, batch, produce_request, wait_for, wait_until};

/// The descriptor limit, which is lower than the partitions alone would need.
const FILES_MAX: u32 = 80;
const PARTITIONS: i32 = 80;
const ROUNDS: i64 = 2;
const STORAGE_ERROR: i16 = 56;

/// Produces a record to each partition, and retries where the broker could not open a file.
fn produce_to_all(connection: &mut Connection) {
    for partition in 0..PARTITIONS {
        wait_until("the record is taken", || {
            let records = batch(ProducerStamp::default(), ["value"]);
            match connection.produce("t", partition, records).unwrap().error_code {
                0 => true,
                STORAGE_ERROR => false,
                other => panic!("error {other}"),
            }
        });
    }
}

#[test]
fn running_out_of_file_descriptors_loses_nothing_on_each_driver() {
    for backend in backends() {
        let dir = tempfile::tempdir().unwrap();
        let arguments = ["--io-backend", backend, "--shards", "2"];
        let start = || Broker::start_with_files(FILES_MAX, dir.path(), &arguments);
        let broker = start();
        let mut connection = broker.connect();
        connection.create_topic("t", PARTITIONS, &[]);
        for _ in 0..ROUNDS {
            produce_to_all(&mut connection);
        }

        // The connections that exceed the descriptors wait or are closed.
        let held: Vec<TcpStream> =
            (0..2 * FILES_MAX).filter_map(|_| TcpStream::connect(broker.address).ok()).collect();
        broker.wait_for_log("LimitNOFILE");
        connection.metadata().expect("existing connections are served");

        drop(held);
        produce_to_all(&mut Connection::open(broker.address).expect("there is room again"));
        let log = broker.log();
        assert!(!log.contains("the log failed"), "{log}");

        broker.kill();
        let broker = start();
        let mut connection = broker.connect();
        for partition in 0..PARTITIONS {
            let end = wait_for("the partition is read", || {
                let response = connection.fetch("t", partition, 0).unwrap();
                (response.error_code == 0).then_some(response.high_watermark)
            });
            // Each partition got one more record after the descriptors were released.
            assert!(end > ROUNDS, "{backend}: partition {partition} ends at {end}");
        }

        let log = broker.log();
        assert!(!log.contains("the log failed"), "{log}");
        drop(connection);
        assert!(broker.stop(), "{log}");
    }
}

#[test]
fn no_write_is_refused_with_more_partitions_and_clients_than_descriptors() {
    const FILES_MAX: u32 = 160;
    const PARTITIONS: i32 = 170;
    let dir = tempfile::tempdir().unwrap();
    let broker = Broker::start_with_files(FILES_MAX, dir.path(), &["--shards", "2"]);
    let mut connection = broker.connect();
    connection.metadata().expect("it is admitted");
    let _idle: Vec<TcpStream> =
        (0..FILES_MAX).filter_map(|_| TcpStream::connect(broker.address).ok()).collect();

    // The second round rolls every log.
    connection.create_topic("t", PARTITIONS, &[("segment.ms", "1")]);
    for round in 0..ROUNDS {
        let records = batch(ProducerStamp::default(), ["value"]);
        let mut request = produce_request("t", 0, records.clone());
        request.timeout_ms = 120_000;
        request.topic_data[0].partition_data = (0..PARTITIONS)
            .map(|index| PartitionProduceData { index, records: Some(records.clone()) })
            .collect();

        let response = connection.request(&request, 9).unwrap();
        for partition in &response.responses[0].partition_responses {
            assert_eq!((partition.error_code, partition.base_offset), (0, round), "{partition:?}");
        }
    }

    assert!(dir.path().join("t-0/00000000000000000001.log").exists());
    broker.wait_for_log("near its limit on open files");
}

#[test]
fn creating_more_partitions_than_descriptors_never_exhausts_them() {
    const PARTITIONS: i32 = 600;
    let dir = tempfile::tempdir().unwrap();
    let broker = Broker::start_with_files(256, dir.path(), &["--shards", "1"]);
    broker.connect().create_topic("t", PARTITIONS, &[]);

    for index in 0..PARTITIONS {
        let segment = dir.path().join(format!("t-{index}/00000000000000000000.log"));
        wait_until("the segment exists", || segment.exists());
    }

    broker.signal("TERM");
    broker.wait_for_log("stopped cleanly");
    assert!(!broker.has_logged("errno=24"));
}
