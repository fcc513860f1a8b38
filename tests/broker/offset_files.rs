//! The contents of Kafka's checkpoint files while the broker runs and after a kill.

use std::path::Path;

use millrace_engine::ProducerStamp;
use millrace_engine::checkpoint_file::read_offsets;

use crate::support::{Broker, backends, batch, wait_until, with_settings};

/// The partitions and offsets in a file. A missing file has none.
fn offsets(dir: &Path, file: &str) -> Vec<(String, i32, i64)> {
    let bytes = std::fs::read(dir.join(file)).unwrap_or_else(|_| b"0\n0\n".to_vec());
    let entries = read_offsets(&bytes).expect("a whole file, at any moment");
    entries.into_iter().map(|entry| (entry.topic, entry.partition, entry.offset.0)).collect()
}

#[test]
fn checkpoints_of_a_deleted_topic_do_not_apply_to_its_successor_on_each_driver() {
    for backend in backends() {
        let dir = tempfile::tempdir().unwrap();
        let arguments = ["--io-backend", backend];
        let values = |count| batch(ProducerStamp::default(), vec![[7; 10]; count]);
        let broker = Broker::start(dir.path(), &arguments);
        let mut connection = broker.connect();
        connection.create_topic("t", 1, &[]);
        connection.append("t", 0, values(10));
        connection.delete_records("t", 0, 8);
        assert!(broker.stop());
        let log_starts = || offsets(dir.path(), "log-start-offset-checkpoint");
        assert_eq!(log_starts(), [("t".to_owned(), 0, 8)]);

        let broker = Broker::start(dir.path(), &arguments);
        let mut connection = broker.connect();
        connection.delete_topic("t");
        connection.create_topic("t", 1, &[]);
        connection.append_with_retries("t", 0, &values(5));
        broker.kill();
        assert_eq!(log_starts(), [("t".to_owned(), 0, 8)], "the entry of the old topic remains");

        let broker = Broker::start(dir.path(), &arguments);
        let mut connection = broker.connect();
        let fetched = connection.fetch("t", 0, 0).unwrap();
        assert_eq!((fetched.error_code, fetched.log_start_offset), (0, 0));
        assert!(fetched.records.is_some_and(|records| !records.is_empty()));
    }
}

#[test]
fn checkpoints_are_written_while_the_broker_runs_on_each_driver() {
    for backend in backends() {
        let dir = tempfile::tempdir().unwrap();
        let settings = [
            "log.flush.offset.checkpoint.interval.ms=100",
            "log.flush.start.offset.checkpoint.interval.ms=100",
            "replica.high.watermark.checkpoint.interval.ms=100",
        ];
        let arguments = with_settings(&["--io-backend", backend, "--shards", "2"], &settings);
        let broker = Broker::start(dir.path(), &arguments);
        let mut connection = broker.connect();
        connection.create_topic("t", 2, &[("flush.messages", "1")]);

        for partition in 0..2 {
            let values = vec![[7; 10]; 3 + usize::try_from(partition).unwrap()];
            let records = batch(ProducerStamp::default(), values);
            connection.append("t", partition, records);
        }

        let ends = [("t".to_owned(), 0, 3), ("t".to_owned(), 1, 4)];
        let checkpointed = |file: &str| offsets(dir.path(), file);
        wait_until("high watermarks", || checkpointed("replication-offset-checkpoint") == ends);
        wait_until("recovery points", || checkpointed("recovery-point-offset-checkpoint") == ends);
        assert!(checkpointed("log-start-offset-checkpoint").is_empty(), "all start at 0");

        connection.delete_records("t", 1, 2);
        let start = [("t".to_owned(), 1, 2)];
        wait_until("log starts", || checkpointed("log-start-offset-checkpoint") == start);

        broker.kill();
        assert_eq!(checkpointed("log-start-offset-checkpoint"), start, "it outlives the process");
    }
}
