//! `kill -9` under load: acknowledged records survive in order, and idempotent retries create no duplicates.
//!
//! One producer per partition keeps several batches in flight. The broker is killed at a random moment and
//! restarted, and the producers resend their unacknowledged batches. Every record carries its number, so a
//! partition must read back as 0, 1, 2, … without gaps or duplicates. Every second kill waits until the logs have
//! begun to buffer their writes.
//!
//! `MILLRACE_KILLS` sets the number of rounds per driver.

use std::collections::VecDeque;
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use bytes::Bytes;
use millrace_engine::{ProducerId, ProducerStamp, RecordIter};
use millrace_net::messages::describe_log_dirs::DescribeLogDirsRequest;
use millrace_net::messages::produce::ProduceRequest;

use crate::log_dirs::Dirs;
use crate::moves::move_request;
use crate::support::{
    Broker, Connection, PRODUCE_VERSION, batch, env_or, has_io_uring, produce_request, wait_until,
};

/// The topics, named after their durability settings.
const TOPICS: [&str; 2] = ["page-cache", "group-commit"];
const PARTITIONS: i32 = 4;
/// The write-ahead log is so small that it is created and wraps within a round.
const WAL_BYTES: &str = "millrace.wal.bytes=262144";
const IN_FLIGHT: usize = 5;
const RECORDS_PER_BATCH: i64 = 20;
const MOVES: &str = "millrace_log_dir_moves_total";

/// The producer of one partition, which outlives the broker processes.
struct Producer {
    topic: &'static str,
    partition: i32,
    #[expect(clippy::struct_field_names, reason = "the name of the field in the protocol")]
    producer_id: i64,
    /// Number of the first record that was never sent.
    next: i64,
    /// The first record number of each unacknowledged batch.
    unacknowledged: VecDeque<i64>,
    /// All records below this number are acknowledged.
    acknowledged: i64,
    /// The offset from which the next round reads the partition back.
    check_from: i64,
}

fn numbered_batch(producer_id: i64, first: i64) -> Bytes {
    let producer = ProducerStamp {
        id: ProducerId(producer_id),
        epoch: 0,
        base_sequence: i32::try_from(first).unwrap(),
    };
    batch(producer, (first..first + RECORDS_PER_BATCH).map(i64::to_be_bytes))
}

impl Producer {
    fn request(&self, first: i64) -> ProduceRequest {
        produce_request(self.topic, self.partition, numbered_batch(self.producer_id, first))
    }

    /// Produces until the broker is gone.
    fn run(&mut self, address: SocketAddr) -> std::io::Result<()> {
        let mut connection = Connection::open(address)?;
        for first in self.unacknowledged.clone() {
            connection.send(&self.request(first), PRODUCE_VERSION)?;
        }

        loop {
            while self.unacknowledged.len() < IN_FLIGHT {
                let request = self.request(self.next);
                self.unacknowledged.push_back(self.next);
                self.next += RECORDS_PER_BATCH;
                connection.send(&request, PRODUCE_VERSION)?;
            }

            let first = self.unacknowledged[0];
            assert_eq!(connection.acknowledgement()?, first, "numbers and offsets agree");
            self.unacknowledged.pop_front();
            self.acknowledged = first + RECORDS_PER_BATCH;
        }
    }

    /// Asserts that the partition holds all acknowledged records, and advances `check_from`.
    fn check(&mut self, address: SocketAddr) {
        let end = read_back(address, self, self.check_from);
        let Self { topic, partition, acknowledged, .. } = *self;
        assert!(
            end >= acknowledged,
            "{topic}-{partition}: {acknowledged} acknowledged, {end} found"
        );

        // The next round reads some of these records again, to check that they stay.
        self.check_from = (end - 1000).max(0);
    }
}

/// Reads a partition from an offset to its end, and checks that each record's number is its offset.
/// Returns the end offset.
fn read_back(address: SocketAddr, producer: &Producer, offset: i64) -> i64 {
    let Producer { topic, partition, .. } = *producer;
    Connection::open(address).unwrap().read_batches(topic, partition, offset, |view| {
        for record in RecordIter::new(view.records(), view.header.record_count) {
            let record = record.unwrap();
            let offset = view.header.base_offset.0 + i64::from(record.offset_delta);
            let number = i64::from_be_bytes(record.value.unwrap().try_into().unwrap());
            assert_eq!(number, offset, "partition {partition}: a gap or a repeat");
        }
    })
}

fn kills() -> u64 {
    env_or("MILLRACE_KILLS", 6)
}

/// Moves all partitions back and forth between two log directories until the broker is gone.
fn keep_moving(address: SocketAddr, dirs: &Dirs) -> std::io::Result<()> {
    let mut connection = Connection::open(address)?;
    loop {
        let described = connection.request(&DescribeLogDirsRequest { topics: None }, 5)?;
        // The directories are listed as `a` and `b`, so each is paired with the other one.
        for (dir, other) in described.results.iter().zip(["b", "a"]) {
            for topic in &dir.topics {
                let current = topic.partitions.iter().filter(|partition| !partition.is_future_key);
                let indexes = current.map(|partition| partition.partition_index).collect();
                connection.request(&move_request(&dirs.path(other), &topic.name, indexes), 2)?;
            }
        }
        std::thread::sleep(Duration::from_millis(10));
    }
}

/// Kills the broker `delay` after it has reached the states that a round is meant to interrupt.
fn kill_when_busy(broker: Broker, has_moves: bool, awaits_buffering: bool, delay: Duration) {
    if has_moves {
        // The producers are not throttled, so a copy does not always catch up with them.
        let deadline = Instant::now() + Duration::from_secs(1);
        wait_until("a move ends", || broker.metric(MOVES) > 0 || Instant::now() > deadline);
    }
    if awaits_buffering {
        wait_until("segments follow the write-ahead log", || {
            broker.metric("millrace_wal_writes_held_total") > 0
        });
    }

    std::thread::sleep(delay);
    broker.kill();
}

/// Checks that partitions can still be moved, and kills the broker.
fn check_moves_complete(broker: Broker, dirs: &Dirs) {
    let address = broker.address;
    std::thread::scope(|scope| {
        scope.spawn(|| keep_moving(address, dirs));
        wait_until("moves end", || broker.metric(MOVES) >= 4);
        broker.kill();
    });
}

fn kill_repeatedly_under_load(backend: &str, has_moves: bool) {
    let dirs = Dirs::new();
    let names: &[&str] = if has_moves { &["a", "b"] } else { &["a"] };
    let start = || dirs.start_with(names, &["--io-backend", backend, "--set", WAL_BYTES]);
    let mut random = millrace_replication::random::Random::new(0x6b69_6c6c);
    let mut broker = start();
    let mut producers = create_producers(broker.address);

    for round in 0..kills() {
        println!("{backend}: round {round}");
        let address = broker.address;
        for producer in &mut producers {
            producer.check(address);
        }

        // Logs only buffer writes on a file system that guarantees preallocated space.
        let awaits_buffering =
            round % 2 == 1 && millrace_uring::keeps_reservations(&dirs.path("a"));
        let delay = Duration::from_millis(20 + random.u64() % 180);
        std::thread::scope(|scope| {
            for producer in &mut producers {
                scope.spawn(move || producer.run(address));
            }
            if has_moves {
                scope.spawn(|| keep_moving(address, &dirs));
            }
            kill_when_busy(broker, has_moves, awaits_buffering, delay);
        });
        broker = start();
    }

    for producer in &mut producers {
        producer.check_from = 0;
        producer.check(broker.address);
    }
    if has_moves {
        check_moves_complete(broker, &dirs);
    }

    let total: i64 = producers.iter().map(|producer| producer.acknowledged).sum();
    println!("{backend}: {} kills, {total} records acknowledged, all there", kills());
    assert!(total > 0, "nothing was acknowledged, so nothing was tested");
}

/// Creates the topics, which are named after their durability, and a producer for each partition.
fn create_producers(address: SocketAddr) -> Vec<Producer> {
    let mut connection = Connection::open(address).unwrap();
    for topic in TOPICS {
        connection.create_topic(topic, PARTITIONS, &[("millrace.durability", topic)]);
    }

    TOPICS
        .into_iter()
        .flat_map(|topic| (0..PARTITIONS).map(move |partition| (topic, partition)))
        .map(|(topic, partition)| Producer {
            topic,
            partition,
            producer_id: connection.producer_id(),
            next: 0,
            unacknowledged: VecDeque::new(),
            acknowledged: 0,
            check_from: 0,
        })
        .collect()
}

#[test]
fn nothing_acknowledged_is_lost_when_killed_on_io_uring() {
    if has_io_uring() {
        kill_repeatedly_under_load("uring", false);
    }
}

#[test]
fn nothing_acknowledged_is_lost_when_killed_on_epoll() {
    kill_repeatedly_under_load("epoll", false);
}

#[test]
fn nothing_acknowledged_is_lost_when_killed_during_moves() {
    kill_repeatedly_under_load("auto", true);
}
