//! The compaction thread panics in a running broker. The broker survives, logs and counts the panic, and compacts
//! the next log on a new thread. The next start compacts the abandoned log.
//!
//! The `faults` feature of io/uring injects the panic. A panic on any other thread would abort the process.

use millrace_requests as requests;

use crate::support::{ANY_PORT, Broker, Connection, Resource, millrace, wait_until};

const KEYS: usize = 5;
const BATCHES: usize = 40;

/// Creates a compacted topic and overwrites the same few keys, with one segment for each batch.
fn fill(connection: &mut Connection, topic: &str) {
    connection.create_topic(topic, 1, &[("cleanup.policy", "compact"), ("segment.ms", "1")]);
    let ratio = ("min.cleanable.dirty.ratio", Some("0"));
    for number in 0..BATCHES {
        let timestamp = 1_700_000_000_000 + 10 * i64::try_from(number).unwrap();
        let key = format!("key-{}", number % KEYS);
        connection.append(
            topic,
            0,
            requests::single_record(timestamp, Some(key.as_bytes()), Some(&[7; 100])),
        );
    }

    // Only now may it be compacted.
    connection.set_configs(Resource::Topic(topic), &[ratio]);
}

/// How many records are left in the topic.
fn record_count(connection: &mut Connection, topic: &str) -> i32 {
    let mut count = 0;
    connection.read_batches(topic, 0, 0, |view| count += view.header.record_count);
    count
}

#[test]
fn a_worker_that_panics_is_logged_and_replaced_while_the_broker_serves() {
    let dir = tempfile::tempdir().unwrap();
    let panic_in_second_job = [("MILLRACE_FAULT_COMPUTE", "2")];
    let mut broker =
        Broker::try_start(millrace().envs(panic_in_second_job), ANY_PORT, dir.path(), &[]).unwrap();
    let mut connection = broker.connect();
    connection.set_configs(Resource::AllBrokers, &[("log.cleaner.backoff.ms", Some("10"))]);

    fill(&mut connection, "fatal");
    let restarts = "millrace_compaction_worker_restarts_total";
    wait_until("a worker has died", || broker.sample(restarts) == 1);
    wait_until("the failure is counted", || {
        broker.sample("millrace_compaction_failures_total") == 1
            && broker.sample("millrace_compaction_uncleanable_partitions") == 1
    });
    let log = broker.wait_for_log("fatal-0: compaction failed and is disabled");
    assert!(log.contains("'millrace-idle'") || log.contains("'millrace-nice'"), "{log}");

    let produced = i32::try_from(BATCHES).unwrap();
    assert_eq!(record_count(&mut connection, "fatal"), produced, "nothing of it is changed");

    fill(&mut connection, "next");
    let compacted_max = i32::try_from(KEYS + 5).unwrap();
    wait_until("the next log is compacted", || {
        record_count(&mut connection, "next") < compacted_max
    });
    assert_eq!(record_count(&mut connection, "fatal"), produced);
    assert_eq!(broker.sample(restarts), 1);
    assert!(broker.is_up());
    assert!(broker.stop(), "the stop does not wait for the dead worker");

    let broker = Broker::start(dir.path(), &[]);
    let mut connection = broker.connect();
    wait_until("the abandoned log is compacted", || {
        record_count(&mut connection, "fatal") < compacted_max
    });
}
