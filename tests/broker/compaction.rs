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
use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use bytes::Bytes;
use millrace_engine::compression::compress;
use millrace_engine::{
    BatchBuilder, BatchIter, BatchSpec, Codec, ProducerId, ProducerStamp, RecordIter,
};
use millrace_net::messages::produce::ProduceRequest;
use millrace_replication::random::Random;
use millrace_requests as requests;

use crate::support::{
    Broker, Connection, PRODUCE_VERSION, Resource, batch, batch_with_body, env_or, file_names,
    now_ms, produce_request, wait_with_backoff,
};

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

/// Returns the pseudorandom bits that determine the content of a record.
fn content_bits(number: i64) -> u64 {
    Random::new(number.cast_unsigned()).u64()
}

/// Records from [`tail_start`] on use other keys, so they supersede no record of the rounds.
fn key(number: i64) -> [u8; 8] {
    let first_key = if number < tail_start() { 0 } else { KEYS };
    (first_key + content_bits(number) % KEYS).to_be_bytes()
}

/// The number of kills, which is also the number of rounds.
fn kills() -> u64 {
    env_or("MILLRACE_COMPACTION_KILLS", 5)
}

/// The first number that no round sends.
fn tail_start() -> i64 {
    static FROM: OnceLock<i64> = OnceLock::new();
    *FROM.get_or_init(|| {
        let batches = i64::try_from(BATCHES_PER_ROUND).unwrap();
        i64::try_from(kills()).unwrap() * batches * RECORDS_PER_BATCH
    })
}

fn is_tombstone(number: i64) -> bool {
    (content_bits(number) >> 32).is_multiple_of(5)
}

fn value(number: i64) -> Option<Vec<u8>> {
    if is_tombstone(number) { None } else { Some(number.to_be_bytes().repeat(25)) }
}

/// Builds the batch whose first record has the number `first`.
fn numbered_batch(producer_id: i64, first: i64) -> Bytes {
    let base_sequence = i32::try_from(first).unwrap();
    let producer = ProducerStamp { id: ProducerId(producer_id), epoch: 0, base_sequence };
    let mut builder = BatchBuilder::new(BatchSpec { producer, ..BatchSpec::default() });
    for number in first..first + RECORDS_PER_BATCH {
        let timestamp = 1_700_000_000_000 + number;
        builder.append(timestamp, Some(&key(number)), value(number).as_deref(), &[]);
    }
    builder.build().unwrap()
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
    unacknowledged: VecDeque<i64>,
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
        connection.set_configs(Resource::Topic(topic), &configs);

        Self {
            topic,
            retention,
            producer_id: connection.producer_id(),
            sent_at: Vec::new(),
            unacknowledged: VecDeque::new(),
            acknowledged: 0,
        }
    }

    /// Number of the first record that was never sent.
    fn next(&self) -> i64 {
        i64::try_from(self.sent_at.len()).unwrap() * RECORDS_PER_BATCH
    }

    fn request(&self, first: i64) -> ProduceRequest {
        produce_request(self.topic, 0, numbered_batch(self.producer_id, first))
    }

    /// Resends the unacknowledged batches, then sends at most `batches` new ones. Returns when all are
    /// acknowledged, when `stop` is set, or when the broker is gone.
    fn run(
        &mut self,
        address: SocketAddr,
        batches: usize,
        stop: &AtomicBool,
    ) -> std::io::Result<()> {
        let mut connection = Connection::open(address)?;
        for first in self.unacknowledged.clone() {
            connection.send(&self.request(first), PRODUCE_VERSION)?;
        }

        let end = self.sent_at.len().saturating_add(batches);
        loop {
            let may_send =
                |producer: &Self| producer.sent_at.len() < end && !stop.load(Ordering::Relaxed);
            while self.unacknowledged.len() < IN_FLIGHT && may_send(self) {
                let first = self.next();
                self.unacknowledged.push_back(first);
                self.sent_at.push(Instant::now());
                connection.send(&self.request(first), PRODUCE_VERSION)?;
            }

            let Some(first) = self.unacknowledged.front().copied() else { return Ok(()) };
            assert_eq!(connection.acknowledgement()?, first, "numbers and offsets agree");
            self.unacknowledged.pop_front();
            self.acknowledged = first + RECORDS_PER_BATCH;
        }
    }

    /// Reads the topic, checks each record and that the last one of each key exists, and returns the record
    /// numbers.
    fn check(&self, address: SocketAddr) -> BTreeSet<i64> {
        let topic = self.topic;
        let (present, end) = read(address, topic);
        assert!(end >= self.acknowledged, "{topic}: {} acknowledged, {end}", self.acknowledged);
        assert!(end <= self.next(), "{topic}: {} sent, {end} there", self.next());

        let last: BTreeMap<_, _> = (0..end).map(|number| (key(number), number)).collect();
        for number in last.into_values() {
            let sent_at = self.sent_at[usize::try_from(number / RECORDS_PER_BATCH).unwrap()];
            let may_be_gone = is_tombstone(number) && sent_at.elapsed() >= self.retention;
            assert!(
                present.contains(&number) || may_be_gone,
                "{topic}: record {number}, the last of its key, is gone {:?} after it was sent",
                sent_at.elapsed()
            );
        }
        present
    }

    /// Counts the tombstones among these records that were sent before `deadline`.
    fn tombstones_before(&self, deadline: Instant, present: &BTreeSet<i64>) -> usize {
        let first_batch = self.sent_at.partition_point(|sent_at| *sent_at < deadline);
        let end = i64::try_from(first_batch).unwrap() * RECORDS_PER_BATCH;
        present.range(..end).filter(|number| is_tombstone(**number)).count()
    }
}

/// Reads a whole topic and compares each record with what was sent. Returns the record numbers and the end offset.
fn read(address: SocketAddr, topic: &str) -> (BTreeSet<i64>, i64) {
    let mut connection = Connection::open(address).unwrap();
    let mut present = BTreeSet::new();
    let mut offset = 0;
    loop {
        let response = connection.fetch(topic, 0, offset).unwrap();
        assert_eq!(response.error_code, 0, "{topic} at offset {offset}");
        assert_eq!(response.log_start_offset, 0, "{topic}: nothing is deleted but by its key");
        if offset >= response.high_watermark {
            return (present, offset);
        }

        let before = offset;
        for view in BatchIter::new(&response.records.unwrap_or_default()) {
            assert!(view.has_valid_crc(), "{topic}: wrong CRC at {offset}");
            for record in RecordIter::new(view.records(), view.header.record_count) {
                let record = record.unwrap();
                let number = view.header.base_offset.0 + i64::from(record.offset_delta);
                assert_eq!(record.key, Some(&key(number)[..]), "{topic}: not the key of {number}");
                assert_eq!(
                    record.value,
                    value(number).as_deref(),
                    "{topic}: not the value of {number}"
                );

                // The first batch may begin before the requested offset.
                let is_new = number >= before && present.last().is_none_or(|last| *last < number);
                assert!(is_new || number < before, "{topic}: {number} is out of order");
                if is_new {
                    present.insert(number);
                }
            }
            offset = offset.max(view.header.next_offset().0);
        }
        assert!(offset > before, "{topic}: nothing at offset {offset}, below the end");
    }
}

/// Counts the files of unfinished compactions in the directories of both topics.
fn unfinished_files(dir: &Path) -> usize {
    let names = [KEPT, SHORT].map(|topic| file_names(&dir.join(format!("{topic}-0")))).concat();
    names.iter().filter(|name| name.ends_with(".cleaned") || name.ends_with(".swap")).count()
}

/// Produces to both topics until the broker is killed, in the middle of a pass.
fn produce_and_kill(producers: &mut [Producer], broker: Broker, dir: &Path, random: &mut Random) {
    let address = broker.address;
    let stop = AtomicBool::new(false);
    // The kill hits the first pass after startup, or a later one.
    let delay = Duration::from_micros(random.u64() % 800_000);

    std::thread::scope(|scope| {
        for producer in producers {
            // The producer stops at the latest when the broker dies.
            scope.spawn(|| producer.run(address, BATCHES_PER_ROUND, &stop));
        }

        let started = Instant::now();
        while unfinished_files(dir) == 0 && started.elapsed() < Duration::from_mins(1) {
            std::thread::sleep(Duration::from_millis(1));
        }
        std::thread::sleep(delay);
        broker.kill();
    });
}

/// A compressed batch whose only record declares a length of 2 GiB.
fn batch_with_false_length() -> Bytes {
    // The largest length in zigzag encoding, followed by an invalid record.
    let body = [&[0xfe, 0xff, 0xff, 0xff, 0x0f][..], b"none"].concat();
    batch_with_body(Codec::Gzip, &compress(Codec::Gzip, &body, None).unwrap())
}

/// CVE-2026-114349: the cleaner allocated the length that a record declared, and its crash stopped compaction for
/// all topics. A compacted topic rejects such a batch, but it may have been stored before the topic became
/// compacted.
#[test]
fn a_batch_with_a_false_record_length_does_not_stop_other_compactions() {
    let mut broker = Broker::temporary(&["--shards", "1"]);
    let mut connection = broker.connect();
    connection.set_configs(Resource::AllBrokers, &[("log.cleaner.backoff.ms", Some("10"))]);
    connection.create_topic("corrupt", 1, &[("millrace.validation", "header")]);
    connection.create_topic("good", 1, &[("cleanup.policy", "compact")]);

    assert_eq!(
        connection.produce("good", 0, batch_with_false_length()).unwrap().error_code,
        INVALID_RECORD
    );
    connection.append("corrupt", 0, batch_with_false_length());

    let before = broker.memory_bytes();
    let eager = [
        ("cleanup.policy", Some("compact")),
        ("segment.ms", Some("1")),
        ("min.cleanable.dirty.ratio", Some("0")),
    ];
    for topic in ["corrupt", "good"] {
        connection.set_configs(Resource::Topic(topic), &eager);
    }

    // Each record is a segment.
    let mut timestamp = now_ms();
    let mut append_and_get_first_offset = |topic: &str| {
        timestamp += 10;
        connection.append(
            topic,
            0,
            requests::single_record(timestamp, Some(b"key"), Some(b"value")),
        );
        // Fetches no longer return the records that compaction removed from the front.
        let records = connection.fetch(topic, 0, 0).unwrap().records.unwrap_or_default();
        BatchIter::new(&records).next().map_or(0, |view| view.header.base_offset.0)
    };

    wait_with_backoff("compaction of the corrupt topic is disabled", || {
        append_and_get_first_offset("corrupt");
        broker.has_logged("corrupt-0: compaction failed and is disabled")
    });
    let first = append_and_get_first_offset("good");
    wait_with_backoff("the other topic is still compacted", || {
        append_and_get_first_offset("good") > first + 1
    });

    let grown = broker.memory_bytes().saturating_sub(before);
    assert!(broker.is_up() && grown < 256 << 20, "{grown} bytes");
    let peak = broker.peak_bytes();
    assert!(peak < 512 << 20, "{peak} bytes at the peak");
}

#[test]
fn the_last_record_of_each_key_survives_kills_in_the_middle_of_compactions() {
    let kills = kills();
    let dir = tempfile::tempdir().unwrap();
    let mut random = Random::new(0x636c_6561_6e65_6421);
    let mut broker = Broker::start(dir.path(), &[]);
    let mut connection = broker.connect();
    let eager = [
        ("log.cleaner.backoff.ms", Some("10")),
        // The throttle makes a pass last long enough to be interrupted.
        ("log.cleaner.io.max.bytes.per.second", Some("8000000")),
    ];
    connection.set_configs(Resource::AllBrokers, &eager);
    let mut producers = [
        Producer::new(&mut connection, KEPT, DAY),
        Producer::new(&mut connection, SHORT, SHORT_RETENTION),
    ];
    drop(connection);

    let mut kills_during_a_pass = 0;
    for round in 0..kills {
        produce_and_kill(&mut producers, broker, dir.path(), &mut random);
        kills_during_a_pass += u64::from(unfinished_files(dir.path()) > 0);
        broker = Broker::start(dir.path(), &[]);
        for producer in &producers {
            let present = producer.check(broker.address).len();
            let topic = producer.topic;
            let acknowledged = producer.acknowledged;
            println!("round {round}: {topic}: {present} records are left of {acknowledged}");
        }
    }
    assert!(kills_during_a_pass > 0, "no kill came in the middle of a compaction");

    let mut connection = broker.connect();
    let keyless = batch(ProducerStamp::default(), ["no key"]);
    let refused = connection.produce(KEPT, 0, keyless).unwrap();
    assert_eq!(refused.error_code, INVALID_RECORD, "{:?}", refused.error_message);

    let never = AtomicBool::new(false);
    for producer in &mut producers {
        while producer.acknowledged < tail_start() {
            producer.run(broker.address, 1, &never).unwrap();
        }
    }

    // Each batch now rolls the previous segment. The tombstones then expire in one topic and stay in the other.
    connection.set_configs(Resource::AllBrokers, &[("log.cleaner.io.max.bytes.per.second", None)]);
    for producer in &producers {
        connection.set_configs(Resource::Topic(producer.topic), &[("segment.ms", Some("1"))]);
    }

    let tail_started = Instant::now();
    let mut tombstones = BTreeMap::new();
    wait_with_backoff("both are compacted, and the short-lived tombstones are gone", || {
        let mut is_compacted = true;
        for producer in &mut producers {
            producer.run(broker.address, 2, &never).unwrap();
            let present = producer.check(broker.address);
            tombstones.insert(producer.topic, producer.tombstones_before(tail_started, &present));
            // The tail keeps growing, so only the records before it are counted.
            is_compacted &= present.range(..tail_start()).count() <= usize::try_from(KEYS).unwrap();
        }
        is_compacted && tombstones[SHORT] == 0
    });
    assert!(tombstones[KEPT] > 0, "tombstones are the last of some keys, and stay for a day");

    let total: i64 = producers.iter().map(|producer| producer.acknowledged).sum();
    println!(
        "{kills} kills, {kills_during_a_pass} of them in a pass, {total} records acknowledged"
    );
    assert!(broker.stop(), "it stops cleanly");
}
