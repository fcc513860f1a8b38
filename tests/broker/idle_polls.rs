//! Idle long polls use little memory and no CPU time, and an idle broker releases memory.
//!
//! `MILLRACE_POLLS` sets the number of polls. Raise `ulimit -n` to match.

use std::time::{Duration, Instant};

use millrace_engine::ProducerStamp;
use millrace_net::messages::fetch::FetchRequest;

use crate::support::{Broker, FETCH_VERSION, batch, env_or, fetch_request, wait_until};

const PARTITIONS: i32 = 1_000;
/// The maximum wait of a poll in milliseconds, which is longer than the test.
const WAIT_MS: i32 = 120_000;
/// The memory budget of one poll, including its connection.
const POLL_BYTES_MAX: u64 = 8 << 10;
/// The fixed memory growth that is allowed once the broker serves clients.
const WARM_BYTES_MAX: u64 = 24 << 20;

#[test]
fn idle_long_polls_cost_little_memory_and_no_cpu() {
    let polls = env_or("MILLRACE_POLLS", 300);
    let window = Duration::from_secs(env_or("MILLRACE_POLL_SECONDS", 2));
    let broker = Broker::temporary(&[]);
    let mut producer = broker.connect();
    producer.create_topic("many", PARTITIONS, &[]);
    wait_until("all partitions are open", || {
        let all: Vec<i32> = (0..PARTITIONS).collect();
        let response = producer.request(&fetch_request("many", &all, 0, 0), FETCH_VERSION).unwrap();
        response.responses[0].partitions.iter().all(|partition| partition.error_code == 0)
    });

    let before = broker.memory_bytes();
    let started = Instant::now();
    let mut connections = Vec::new();
    for number in 0..polls {
        let mut connection = broker.connect();
        let partition = i32::try_from(number).unwrap() % PARTITIONS;
        connection.send(&fetch_request("many", &[partition], 0, WAIT_MS), FETCH_VERSION).unwrap();
        connections.push(connection);
    }

    broker.await_metric("millrace_fetch_waiters", polls);

    // The creation of the partitions may still cause work in the background.
    let mut last = broker.cpu_time();
    wait_until("the broker is idle", || {
        std::thread::sleep(Duration::from_millis(500));
        let is_quiet = broker.cpu_time().saturating_sub(last) < Duration::from_millis(30);
        last = broker.cpu_time();
        is_quiet
    });
    let parked = started.elapsed();

    let cpu_before = broker.cpu_time();
    std::thread::sleep(window);
    let idle_cpu = broker.cpu_time().saturating_sub(cpu_before);
    let grown = broker.memory_bytes().saturating_sub(before);
    let per_poll = grown / polls;
    println!(
        "{polls} long polls over {PARTITIONS} partitions: parked in {parked:?}, {} MiB before, \
         {per_poll} bytes each, {idle_cpu:?} CPU in {window:?}",
        before >> 20
    );

    // One record wakes only the polls of its partition.
    let cpu_before = broker.cpu_time();
    let started = Instant::now();
    let produced = producer.produce("many", 7, batch(ProducerStamp::default(), [[7_u8; 8]]));
    assert_eq!(produced.unwrap().error_code, 0);
    let partitions = usize::try_from(PARTITIONS).unwrap();
    let mut count = 0;
    for connection in connections.iter_mut().skip(7).step_by(partitions) {
        let response = connection.receive::<FetchRequest>(FETCH_VERSION).unwrap();
        assert!(response.responses[0].partitions[0].records.is_some());
        count += 1;
    }
    let wake_cpu = broker.cpu_time().saturating_sub(cpu_before);
    println!("{count} polls woken in {:?}, {wake_cpu:?} CPU", started.elapsed());

    assert!(idle_cpu < window / 4, "{idle_cpu:?} CPU for nothing");
    let grown_max = WARM_BYTES_MAX + polls * POLL_BYTES_MAX;
    assert!(grown < grown_max, "{grown} bytes for {polls} polls, {per_poll} for each");

    drop(connections);
    wait_until("the polls are gone", || broker.memory_bytes() < before + (64 << 20));
    assert!(broker.stop());
}

#[test]
fn an_idle_broker_releases_the_memory_of_a_burst() {
    let dir = tempfile::tempdir().unwrap();
    let broker = Broker::start(dir.path(), &["--shards", "2"]);
    let mut connection = broker.connect();
    connection.create_topic("first", 2, &[]);
    let before = broker.memory_bytes();

    connection.create_topic("many", 5_000, &[]);
    wait_until("the checkpoint, which briefly needs memory, is written", || {
        let file = std::fs::read_to_string(dir.path().join("replication-offset-checkpoint"));
        file.is_ok_and(|text| text.lines().count() > 5_000)
    });
    wait_until("each takes less than 4 kB", || broker.memory_bytes() < before + 5_000 * 4_000);
    assert!(broker.stop());
}
