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
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use crate::log_dirs::Dirs;
use crate::moves::move_request;
use crate::support::{Connection, batch, produce_request, wait_until, wanted};
use bytes::Bytes;
use millrace_engine::{BatchIter, ProducerId, ProducerStamp, RecordIter};
use millrace_net::messages::describe_log_dirs::DescribeLogDirsRequest;
use millrace_net::messages::produce::ProduceRequest;

/// The topics, named after their durability settings.
const TOPICS: [&str; 2] = ["page-cache", "group-commit"];
const PARTITIONS: i32 = 4;
/// The write-ahead log is so small that it is created and wraps within a round.
const WAL_BYTES: &str = "millrace.wal.bytes=262144";
const IN_FLIGHT: usize = 5;
const RECORDS_PER_BATCH: i64 = 20;

/// The producer of one partition, which outlives the broker processes.
struct Producer {
    topic: &'static str,
    partition: i32,
    #[expect(clippy::struct_field_names, reason = "the name of the field in the protocol")]
    producer_id: i64,
    /// Number of the first record that was never sent.
    next: i64,
    /// The first record number of each unacknowledged batch.
    unanswered: VecDeque<i64>,
    /// All records below this number are acknowledged.
    acknowledged: i64,
}

fn numbered(producer_id: i64, first: i64) -> Bytes {
    let producer = ProducerStamp {
        id: ProducerId(producer_id),
        epoch: 0,
        base_sequence: i32::try_from(first).expect("few records"),
    };
    batch(producer, (first..first + RECORDS_PER_BATCH).map(i64::to_be_bytes))
}

impl Producer {
    fn request(&self, first: i64) -> ProduceRequest {
        produce_request(self.topic, self.partition, numbered(self.producer_id, first))
    }

    /// Produces until the broker is gone.
    fn run(&mut self, address: SocketAddr, stop: &AtomicBool) -> std::io::Result<()> {
        let mut connection = Connection::open(address)?;
        for first in self.unanswered.clone() {
            connection.send(&self.request(first), 9)?;
        }
        loop {
            while self.unanswered.len() < IN_FLIGHT && !stop.load(Ordering::Relaxed) {
                let request = self.request(self.next);
                self.unanswered.push_back(self.next);
                self.next += RECORDS_PER_BATCH;
                connection.send(&request, 9)?;
            }
            let Some(first) = self.unanswered.front().copied() else { return Ok(()) };
            let response = connection.receive::<ProduceRequest>(9)?;
            let reply = &response.responses[0].partition_responses[0];
            assert_eq!(reply.error_code, 0, "{:?}", reply.error_message);
            assert_eq!(reply.base_offset, first, "numbers and offsets agree");
            self.unanswered.pop_front();
            self.acknowledged = first + RECORDS_PER_BATCH;
        }
    }
}

/// Reads a partition from an offset to its end, and checks that each record's number is its offset.
fn read_back(address: SocketAddr, producer: &Producer, mut offset: i64) -> i64 {
    let Producer { topic, partition, .. } = *producer;
    let mut connection = Connection::open(address).expect("the broker is up");
    loop {
        let response = connection.fetch(topic, partition, offset).expect("a response");
        assert_eq!(response.error_code, 0, "partition {partition} at offset {offset}");
        let records = response.records.clone().unwrap_or_default();
        let start = offset;
        for view in BatchIter::new(&records) {
            assert!(view.is_crc_right(), "partition {partition}: wrong CRC at {offset}");
            for record in RecordIter::new(view.records(), view.header.record_count) {
                let record = record.expect("a record");
                let at = view.header.base_offset.0 + i64::from(record.offset_delta);
                let number =
                    i64::from_be_bytes(record.value.expect("a value").try_into().expect("8 bytes"));
                assert_eq!(number, at, "partition {partition}: a gap or a repeat at {at}");
                offset = offset.max(at + 1);
            }
        }
        if offset == start {
            return offset;
        }
    }
}

fn kills() -> u64 {
    wanted("MILLRACE_KILLS", 6)
}

/// Moves all partitions back and forth between two log directories until the broker is gone.
fn keep_moving(address: SocketAddr, dirs: &Dirs) -> std::io::Result<()> {
    let mut connection = Connection::open(address)?;
    loop {
        let described = connection.request(&DescribeLogDirsRequest { topics: None }, 5)?;
        for (dir, other) in described.results.iter().zip(["b", "a"]) {
            for topic in &dir.topics {
                let current = topic.partitions.iter().filter(|it| !it.is_future_key);
                let indexes = current.map(|it| it.partition_index).collect();
                connection.request(&move_request(&dirs.path(other), &topic.name, indexes), 2)?;
            }
        }
        std::thread::sleep(Duration::from_millis(10));
    }
}

fn run(backend: &str, has_moves: bool) {
    let dirs = Dirs::new();
    let mut producers: Vec<Producer> = Vec::new();
    let mut checked = vec![0; TOPICS.len() * usize::try_from(PARTITIONS).expect("a few")];
    let mut random = millrace_replication::random::Random::new(0x6b69_6c6c);
    for round in 0..=kills() {
        let arguments = ["--io-backend", backend, "--set", WAL_BYTES];
        let broker = dirs.start_with(if has_moves { &["a", "b"] } else { &["a"] }, &arguments);
        if round == 0 {
            producers = set_up(broker.address);
        }
        for (producer, checked) in producers.iter().zip(&mut checked) {
            let end =
                read_back(broker.address, producer, if round == kills() { 0 } else { *checked });
            assert!(
                end >= producer.acknowledged,
                "{backend}, round {round}, {}-{}: {} acknowledged, {end} found",
                producer.topic,
                producer.partition,
                producer.acknowledged
            );
            // The next round reads some of these records again, to check that they stay.
            *checked = end.saturating_sub(1000).max(0);
        }
        let (address, moves) = (broker.address, "millrace_log_dir_moves_total");
        if round == kills() {
            std::thread::scope(|scope| {
                if has_moves {
                    scope.spawn(|| keep_moving(address, &dirs));
                }
                scope.spawn(move || {
                    wait_until("moves end", || !has_moves || broker.metric(moves) >= 4);
                    broker.kill();
                });
            });
            break;
        }
        let stop = Arc::new(AtomicBool::new(false));
        let waits_for_held = round % 2 == 1 && millrace_uring::keeps_reservations(&dirs.path("a"));
        std::thread::scope(|scope| {
            for producer in &mut producers {
                let stop = Arc::clone(&stop);
                scope.spawn(move || producer.run(address, &stop));
            }
            if has_moves {
                scope.spawn(|| keep_moving(address, &dirs));
            }
            let ms = 20 + random.u64() % 180;
            scope.spawn(move || {
                // The producers are not throttled, so a copy does not always catch up with them.
                let until = Instant::now() + Duration::from_secs(1);
                wait_until("a move ends", || {
                    !has_moves || broker.metric(moves) > 0 || Instant::now() > until
                });
                wait_until("segments follow the write-ahead log", || {
                    !waits_for_held || broker.metric("millrace_wal_writes_held_total") > 0
                });
                std::thread::sleep(Duration::from_millis(ms));
                broker.kill();
            });
        });
    }
    let total: i64 = producers.iter().map(|producer| producer.acknowledged).sum();
    println!("{backend}: {} kills, {total} records acknowledged, all there", kills());
    assert!(total > 0, "nothing was acknowledged, so nothing was tested");
}

fn set_up(address: SocketAddr) -> Vec<Producer> {
    let mut connection = Connection::open(address).expect("the broker is up");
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
            unanswered: VecDeque::new(),
            acknowledged: 0,
        })
        .collect()
}

#[test]
fn nothing_acknowledged_is_lost_when_killed_on_io_uring() {
    if millrace_uring::probe(millrace_uring::Backend::Uring).is_available {
        run("uring", false);
    } else {
        println!("io_uring is not to be had here; the other test runs");
    }
}

#[test]
fn nothing_acknowledged_is_lost_when_killed_on_epoll() {
    run("epoll", false);
}

#[test]
fn nothing_acknowledged_is_lost_when_killed_during_moves() {
    run("auto", true);
}
