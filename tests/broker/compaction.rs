//! Kills a broker during compactions. The last record of each key must remain at its offset, tombstones must stay
//! for `delete.retention.ms` and then disappear, and records without a key are rejected.
//!
//! One idempotent producer per topic overwrites the same keys, and about every fifth record is a tombstone. A
//! record's number equals its offset and determines its key, value and timestamp. Segments are small, and each kill
//! follows shortly after the files of a compaction appear.
//!
//! `MILLRACE_COMPACTION_KILLS` sets the number of kills.

#![expect(clippy::case_sensitive_file_extension_comparisons, reason = "the broker names the files")]

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::net::SocketAddr;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Mutex, OnceLock};
use std::time::{Duration, Instant};

use crate::support::{
    BROKER, Broker, Connection, PRODUCE_VERSION, TOPIC, now_ms, produce_request, wait_until, wanted,
};
use bytes::Bytes;
use millrace_engine::compression::compress;
use millrace_engine::{
    BatchBuilder, BatchIter, BatchSpec, Codec, ProducerId, ProducerStamp, RecordIter,
};
use millrace_net::messages::produce::ProduceRequest;
use millrace_replication::random::Random;

/// Tombstones of this topic outlive the test.
const KEPT: &str = "kept";
/// Tombstones of this topic expire quickly.
const SHORT: &str = "short";
const SHORT_RETENTION: Duration = Duration::from_millis(1_500);
const DAY: Duration = Duration::from_hours(24);
const KEYS: u64 = 200;
const RECORDS_PER_BATCH: i64 = 20;
const IN_FLIGHT: usize = 5;
/// A few segments, so that compaction can keep up.
const BATCHES_PER_ROUND: usize = 300;
/// Records are one millisecond apart, so this is also the number of records per segment.
const SEGMENT_RECORDS: &str = "500";
/// Kafka's INVALID_RECORD.
const INVALID_RECORD: i16 = 87;

/// The content of a record, derived from its number.
fn mixed(number: i64) -> u64 {
    Random::new(number.cast_unsigned()).u64()
}

/// Records from [`tail_from`] on have unique keys, so they supersede no earlier record.
fn key(number: i64) -> [u8; 8] {
    let keys = if number < tail_from() { 0 } else { KEYS };
    (keys + mixed(number) % KEYS).to_be_bytes()
}

/// The number of kills, which is also the number of rounds.
fn kills() -> u64 {
    wanted("MILLRACE_COMPACTION_KILLS", 5)
}

/// The first number that no round sends.
fn tail_from() -> i64 {
    static FROM: OnceLock<i64> = OnceLock::new();
    *FROM.get_or_init(|| {
        let batches = i64::try_from(BATCHES_PER_ROUND).expect("few");
        i64::try_from(kills()).expect("few") * batches * RECORDS_PER_BATCH
    })
}

fn is_tombstone(number: i64) -> bool {
    (mixed(number) >> 32).is_multiple_of(5)
}

fn value(number: i64) -> Option<Vec<u8>> {
    (!is_tombstone(number)).then(|| number.to_be_bytes().repeat(25))
}

fn numbered(producer_id: i64, first: i64) -> Bytes {
    let base_sequence = i32::try_from(first).expect("few records");
    let producer = ProducerStamp { id: ProducerId(producer_id), epoch: 0, base_sequence };
    let mut builder = BatchBuilder::new(BatchSpec { producer, ..BatchSpec::default() });
    for number in first..first + RECORDS_PER_BATCH {
        let timestamp = 1_700_000_000_000 + number;
        builder.append(timestamp, Some(&key(number)), value(number).as_deref(), &[]);
    }
    builder.build().expect("no codec")
}

/// The producer of one topic, which outlives the broker processes.
struct Producer {
    topic: &'static str,
    retention: Duration,
    #[expect(clippy::struct_field_names, reason = "the name of the field in the protocol")]
    producer_id: i64,
    /// When each batch was first sent.
    sent_at: Vec<Instant>,
    /// The first record number of each unacknowledged batch.
    unanswered: VecDeque<i64>,
    /// All records below this number are acknowledged.
    acknowledged: i64,
}

impl Producer {
    fn new(connection: &mut Connection, topic: &'static str, retention: Duration) -> Self {
        connection.create_topic(topic, 1, &[("cleanup.policy", "compact")]);
        let retention_ms = retention.as_millis().to_string();
        let configs = [
            ("segment.ms", Some(SEGMENT_RECORDS)),
            ("min.cleanable.dirty.ratio", Some("0")),
            ("delete.retention.ms", Some(retention_ms.as_str())),
        ];
        connection.set_configs((TOPIC, topic), &configs);
        Self {
            topic,
            retention,
            producer_id: connection.producer_id(),
            sent_at: Vec::new(),
            unanswered: VecDeque::new(),
            acknowledged: 0,
        }
    }

    /// Number of the first record that was never sent.
    fn next(&self) -> i64 {
        i64::try_from(self.sent_at.len()).expect("few batches") * RECORDS_PER_BATCH
    }

    fn request(&self, first: i64) -> ProduceRequest {
        produce_request(self.topic, 0, numbered(self.producer_id, first))
    }

    /// Resends the unacknowledged batches, then sends at most `batches` new ones. Returns when all are
    /// acknowledged, when `stop` says so, or when the broker is gone.
    fn run(
        &mut self,
        address: SocketAddr,
        batches: usize,
        stop: &AtomicBool,
    ) -> std::io::Result<()> {
        let mut connection = Connection::open(address)?;
        for first in self.unanswered.clone() {
            connection.send(&self.request(first), PRODUCE_VERSION)?;
        }
        let end = self.sent_at.len().saturating_add(batches);
        loop {
            let may_send = |it: &Self| it.sent_at.len() < end && !stop.load(Ordering::Relaxed);
            while self.unanswered.len() < IN_FLIGHT && may_send(self) {
                let first = self.next();
                self.unanswered.push_back(first);
                self.sent_at.push(Instant::now());
                connection.send(&self.request(first), PRODUCE_VERSION)?;
            }
            let Some(first) = self.unanswered.front().copied() else { return Ok(()) };
            let response = connection.receive::<ProduceRequest>(PRODUCE_VERSION)?;
            let reply = &response.responses[0].partition_responses[0];
            assert_eq!(reply.error_code, 0, "{:?}", reply.error_message);
            assert_eq!(reply.base_offset, first, "numbers and offsets agree");
            self.unanswered.pop_front();
            self.acknowledged = first + RECORDS_PER_BATCH;
        }
    }

    /// Reads the topic, checks each record and that the last one of each key exists, and returns the record
    /// numbers.
    fn check(&self, address: SocketAddr) -> BTreeSet<i64> {
        let topic = self.topic;
        let (there, end) = read(address, topic);
        assert!(end >= self.acknowledged, "{topic}: {} acknowledged, {end}", self.acknowledged);
        assert!(end <= self.next(), "{topic}: {} sent, {end} there", self.next());
        let last: BTreeMap<_, _> = (0..end).map(|number| (key(number), number)).collect();
        for number in last.into_values() {
            let sent_at = self.sent_at[usize::try_from(number / RECORDS_PER_BATCH).expect("few")];
            let may_be_gone = is_tombstone(number) && sent_at.elapsed() >= self.retention;
            assert!(
                there.contains(&number) || may_be_gone,
                "{topic}: record {number}, the last of its key, is gone {:?} after it was sent",
                sent_at.elapsed()
            );
        }
        there
    }

    /// The tombstones among these records that were sent before `then`.
    fn tombstones_before(&self, then: Instant, there: &BTreeSet<i64>) -> usize {
        let first_batch = self.sent_at.partition_point(|at| *at < then);
        let end = i64::try_from(first_batch).expect("few batches") * RECORDS_PER_BATCH;
        there.range(..end).filter(|number| is_tombstone(**number)).count()
    }
}

/// Reads a whole topic and compares each record with what was sent. Returns the record numbers and the end offset.
fn read(address: SocketAddr, topic: &str) -> (BTreeSet<i64>, i64) {
    let mut connection = Connection::open(address).expect("the broker is up");
    let mut there = BTreeSet::new();
    let mut offset = 0;
    loop {
        let response = connection.fetch(topic, 0, offset).expect("a response");
        assert_eq!(response.error_code, 0, "{topic} at offset {offset}");
        assert_eq!(response.log_start_offset, 0, "{topic}: nothing is deleted but by its key");
        if offset >= response.high_watermark {
            return (there, offset);
        }
        let before = offset;
        for view in BatchIter::new(&response.records.unwrap_or_default()) {
            assert!(view.is_crc_right(), "{topic}: wrong CRC at {offset}");
            for record in RecordIter::new(view.records(), view.header.record_count) {
                let record = record.expect("a record");
                let at = view.header.base_offset.0 + i64::from(record.offset_delta);
                assert_eq!(record.key, Some(&key(at)[..]), "{topic}: not the key of {at}");
                assert_eq!(record.value, value(at).as_deref(), "{topic}: not the value of {at}");
                // The first batch may begin before the requested offset.
                let is_new = at >= before && there.last().is_none_or(|last| *last < at);
                assert!(is_new || at < before, "{topic}: {at} is out of order");
                if is_new {
                    there.insert(at);
                }
            }
            offset = offset.max(view.header.next_offset().0);
        }
        assert!(offset > before, "{topic}: nothing at offset {offset}, below the end");
    }
}

/// The files of unfinished compactions in the directories of both topics.
fn unfinished(dir: &Path) -> usize {
    let names = |topic| {
        let directory = std::fs::read_dir(dir.join(format!("{topic}-0"))).into_iter().flatten();
        directory.filter_map(|entry| entry.ok()?.file_name().into_string().ok())
    };
    let is_one = |name: &String| name.ends_with(".cleaned") || name.ends_with(".swap");
    names(KEPT).chain(names(SHORT)).filter(is_one).count()
}

/// Produces to both topics until the broker is killed, in the middle of a pass.
fn produce_and_kill(producers: &mut [Producer], broker: Broker, dir: &Path, random: &mut Random) {
    let (address, stop) = (broker.address, AtomicBool::new(false));
    // The kill hits the first pass after startup, or a later one.
    let delay = Duration::from_micros(random.u64() % 800_000);
    let broker = Mutex::new(Some(broker));
    std::thread::scope(|scope| {
        for producer in producers {
            // The producer stops at the latest when the broker dies.
            scope.spawn(|| producer.run(address, BATCHES_PER_ROUND, &stop));
        }
        let began = Instant::now();
        while unfinished(dir) == 0 && began.elapsed() < Duration::from_mins(1) {
            std::thread::yield_now();
        }
        std::thread::sleep(delay);
        if let Some(broker) = broker.lock().expect("not poisoned").take() {
            broker.kill();
        }
    });
}

/// A compressed batch whose only record declares a length of 2 GiB.
fn lying() -> Bytes {
    // The largest length in zigzag encoding, followed by an invalid record.
    let body = [&[0xfe, 0xff, 0xff, 0xff, 0x0f][..], b"none"].concat();
    crate::support::packed_batch(
        Codec::Gzip,
        &compress(Codec::Gzip, &body, None).expect("gzip is in"),
    )
}

/// CVE-2026-114349: the cleaner allocated the length that a record declared, and its crash stopped compaction for
/// all topics. A compacted topic rejects such a batch, but it may have been stored before the topic became
/// compacted.
#[test]
fn a_batch_with_a_false_record_length_does_not_stop_other_compactions() {
    let dir = tempfile::tempdir().expect("a directory");
    let mut broker = Broker::start(dir.path(), &["--shards", "1"]);
    let mut connection = Connection::open(broker.address).expect("the broker is up");
    connection.set_configs((BROKER, ""), &[("log.cleaner.backoff.ms", Some("10"))]);
    connection.create_topic("spoiled", 1, &[("millrace.validation", "header")]);
    connection.create_topic("good", 1, &[("cleanup.policy", "compact")]);
    assert_eq!(connection.produce("good", 0, lying()).expect("told").error_code, INVALID_RECORD);
    assert_eq!(connection.produce("spoiled", 0, lying()).expect("told").error_code, 0);
    let before = broker.memory_bytes();
    let eager = [
        ("cleanup.policy", Some("compact")),
        ("segment.ms", Some("1")),
        ("min.cleanable.dirty.ratio", Some("0")),
    ];
    for topic in ["spoiled", "good"] {
        connection.set_configs((TOPIC, topic), &eager);
    }
    // Each record is a segment.
    let mut timestamp = now_ms();
    let mut put = |topic: &str| {
        timestamp += 10;
        let mut builder = BatchBuilder::new(BatchSpec::default());
        builder.append(timestamp, Some(b"key"), Some(b"value"), &[]);
        let batch = builder.build().expect("no codec");
        assert_eq!(connection.produce(topic, 0, batch).expect("told").error_code, 0);
        // Fetches no longer return the records that compaction removed from the front.
        let records = connection.fetch(topic, 0, 0).expect("told").records.unwrap_or_default();
        BatchIter::new(&records).next().map_or(0, |view| view.header.base_offset.0)
    };
    wait_until("the log says that the spoiled one is left alone", || {
        put("spoiled");
        broker
            .said()
            .iter()
            .any(|line| line.contains("spoiled-0: compaction failed and is disabled"))
    });
    let first = put("good");
    wait_until("the other one is compacted all the same", || put("good") > first + 1);
    let grown = broker.memory_bytes().saturating_sub(before);
    assert!(broker.is_up() && grown < 256 << 20, "{grown} bytes");
    let peak = broker.peak_bytes();
    assert!(peak < 512 << 20, "{peak} bytes at the peak");
}

#[test]
fn the_last_record_of_each_key_survives_kills_in_the_middle_of_compactions() {
    let kills = kills();
    let dir = tempfile::tempdir().expect("a directory");
    let mut random = Random::new(0x636c_6561_6e65_6421);
    let mut broker = Broker::start(dir.path(), &[]);
    let mut connection = Connection::open(broker.address).expect("the broker is up");
    let eager = [
        ("log.cleaner.backoff.ms", Some("10")),
        // The throttle makes a pass last long enough to be interrupted.
        ("log.cleaner.io.max.bytes.per.second", Some("8000000")),
    ];
    connection.set_configs((BROKER, ""), &eager);
    let mut producers = [
        Producer::new(&mut connection, KEPT, DAY),
        Producer::new(&mut connection, SHORT, SHORT_RETENTION),
    ];
    drop(connection);
    let mut in_a_pass = 0;
    for round in 0..kills {
        produce_and_kill(&mut producers, broker, dir.path(), &mut random);
        in_a_pass += u64::from(unfinished(dir.path()) > 0);
        broker = Broker::start(dir.path(), &[]);
        for producer in &producers {
            let there = producer.check(broker.address).len();
            let (topic, acknowledged) = (producer.topic, producer.acknowledged);
            println!("round {round}: {topic}: {there} records are left of {acknowledged}");
        }
    }
    assert!(in_a_pass > 0, "no kill came in the middle of a compaction");

    let mut connection = Connection::open(broker.address).expect("the broker is up");
    let keyless = crate::support::batch(ProducerStamp::default(), ["no key"]);
    let refused = connection.produce(KEPT, 0, keyless).expect("a response");
    assert_eq!(refused.error_code, INVALID_RECORD, "{:?}", refused.error_message);

    // Each batch now rolls the previous segment. The tombstones then expire in one topic and stay in the other.
    connection.set_configs((BROKER, ""), &[("log.cleaner.io.max.bytes.per.second", None)]);
    for producer in &producers {
        connection.set_configs((TOPIC, producer.topic), &[("segment.ms", Some("1"))]);
    }
    let never = AtomicBool::new(false);
    for producer in &mut producers {
        while producer.acknowledged < tail_from() {
            producer.run(broker.address, 1, &never).expect("it serves");
        }
    }
    let then = Instant::now();
    let mut left = [0, 0];
    wait_until("both are compacted, and the short-lived tombstones are gone", || {
        let mut is_done = true;
        for (producer, left) in producers.iter_mut().zip(&mut left) {
            producer.run(broker.address, 2, &never).expect("it serves");
            let there = producer.check(broker.address);
            *left = producer.tombstones_before(then, &there);
            // Records that are newer than the last pass may not be compacted yet.
            is_done &= there.len() < usize::try_from(8 * KEYS).expect("few");
        }
        is_done && left[1] == 0
    });
    assert!(left[0] > 0, "tombstones are the last of some keys, and stay for a day");
    let total: i64 = producers.iter().map(|producer| producer.acknowledged).sum();
    println!("{kills} kills, {in_a_pass} of them in a pass, {total} records acknowledged");
    assert!(broker.stop(), "it stops cleanly");
}
