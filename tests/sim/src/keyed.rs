//! A model client of a compacted topic. It overwrites keys repeatedly and reads back what
//! compaction has kept.
//!
//! It is the topic's only producer and has one request in flight, so it knows the record at every
//! offset. The topic has a durable contract, so no record may be lost in a kill or a power loss. It
//! checks that:
//!
//! - offsets increase, and each record is the one that was written at its offset;
//! - the latest value of every key is present, and so is a tombstone until its retention may have
//!   ended;
//! - the next batch in sequence is never rejected, even if compaction removed the preceding ones.

use std::collections::BTreeMap;

use bytes::Bytes;
use millrace_engine::{BatchBuilder, BatchIter, BatchSpec, Codec, OpenBatch};
use millrace_engine::{ProducerId, ProducerStamp};
use millrace_net::ErrorCode;
use millrace_net::messages::create_topics::{CreatableTopic, CreateTopicsRequest};
use millrace_net::messages::fetch::{FetchRequest, PartitionData};
use millrace_net::messages::init_producer_id::InitProducerIdRequest;
use millrace_net::messages::produce::{PartitionProduceResponse, ProduceRequest};
use millrace_requests as requests;
use millrace_world::{Rng, World};

use crate::link::{Link, error_of};
use crate::plan::{DURABILITY, MS, has_default_durability};

/// The topic's name.
const TOPIC: &str = "keyed";
/// The first timestamp. It is in the past even after the wall clock is set back.
const TIMESTAMP_MS: i64 = 1_767_139_200_000;
/// The most bytes to fetch at once.
const FETCH_BYTES: i32 = 1 << 20;
/// The largest decompressed size of a batch.
const BODY_BYTES_MAX: usize = 1 << 20;

#[derive(Debug, PartialEq, Eq)]
struct Record {
    key: String,
    /// A tombstone has no value.
    value: Option<String>,
}

#[derive(Debug)]
struct FetchedRecord {
    offset: i64,
    record: Record,
}

/// The compacted topic's configuration and the client's settings.
#[derive(Clone, Debug)]
pub struct Profile {
    configs: Vec<(String, String)>,
    /// Whether the second compaction may remove a tombstone. Otherwise it stays for a day.
    are_tombstones_brief: bool,
    keys: u64,
    codec: Codec,
    value_bytes_max: u64,
    pause_max: u64,
}

impl Profile {
    /// Returns the seed's settings, or `None` for the minority of seeds without this client.
    pub fn of_seed(seed: u64) -> Option<Self> {
        let mut rng = Rng::new(seed ^ 0x6B65_7965_6431);
        if rng.chance_per_mille(300) {
            return None;
        }

        let are_tombstones_brief = rng.chance_per_mille(500);
        let retention = if are_tombstones_brief { 0 } else { 86_400_000 };
        let config = |name: &str, value: String| (name.to_owned(), value);
        let mut configs = vec![
            config("cleanup.policy", "compact".to_owned()),
            config("segment.ms", rng.between(500, 5_000).to_string()),
            config("min.cleanable.dirty.ratio", ["0", "0.1", "0.5"][rng.index(3)].to_owned()),
            config("delete.retention.ms", retention.to_string()),
            config("index.interval.bytes", rng.between(0, 2000).to_string()),
            config("file.delete.delay.ms", rng.between(0, 2000).to_string()),
        ];
        if !has_default_durability(seed) {
            configs.push(config(DURABILITY, "group-commit".to_owned()));
        }
        if rng.chance_per_mille(300) {
            configs.push(config("max.compaction.lag.ms", "1000".to_owned()));
        }

        Some(Self {
            configs,
            are_tombstones_brief,
            keys: rng.between(1, 20),
            codec: [Codec::None, Codec::None, Codec::Lz4, Codec::Zstd][rng.index(4)],
            value_bytes_max: [20, 500, 20_000][rng.index(3)],
            pause_max: rng.between(1, 30) * MS,
        })
    }

    /// Makes the broker delete tombstones immediately without the client knowing, which imitates a
    /// broker that ignores `delete.retention.ms`.
    #[must_use]
    pub fn with_hasty_tombstones(mut self) -> Self {
        self.are_tombstones_brief = false;
        self.configs.retain(|(name, _)| name != "delete.retention.ms");
        self.configs.push(("delete.retention.ms".to_owned(), "0".to_owned()));
        self
    }
}

/// The producer and checker of the compacted topic.
#[derive(Debug)]
pub struct Keyed {
    profile: Profile,
    rng: Rng,
    link: Option<Link>,
    in_flight: Option<Call>,
    /// When it next does something, ns of the world's time.
    wake: u64,
    has_topic: bool,
    identity: Option<(ProducerId, i16)>,
    next_sequence: i32,
    /// The acknowledged record at each offset.
    acknowledged: BTreeMap<i64, Record>,
    /// The batch that is not acknowledged.
    current: Option<Batch>,
    reading: Option<Reading>,
    batches: u32,
    is_draining: bool,
    /// The number of complete reads since the client stopped producing.
    final_reads: u32,
    /// The number of records that compaction had removed at the last complete read.
    removed: u64,
    violation: Option<String>,
}

#[derive(Debug)]
struct Batch {
    records: Vec<Record>,
    bytes: Bytes,
}

/// A read of the whole topic that is in progress.
#[derive(Debug, Default)]
struct Reading {
    next: i64,
    fetched: Vec<FetchedRecord>,
}

#[derive(Clone, Copy, Debug)]
enum Call {
    Create,
    Identity,
    Produce,
    Fetch,
}

impl Keyed {
    /// Creates a client that has not connected yet.
    pub fn new(profile: Profile, rng: Rng) -> Self {
        Self {
            profile,
            rng,
            link: None,
            in_flight: None,
            wake: 0,
            has_topic: false,
            identity: None,
            next_sequence: 0,
            acknowledged: BTreeMap::new(),
            current: None,
            reading: None,
            batches: 0,
            is_draining: false,
            final_reads: 0,
            removed: 0,
            violation: None,
        }
    }

    /// Returns when the client is next due to act.
    pub const fn wake(&self) -> u64 {
        self.wake
    }

    /// Returns the client's connection, if it has one.
    pub const fn link(&self) -> Option<&Link> {
        self.link.as_ref()
    }

    /// Returns the first violation that was found, if any.
    pub fn violation(&self) -> Option<&str> {
        self.violation.as_deref()
    }

    /// Returns the number of records that compaction had removed at the last full read.
    pub const fn removed(&self) -> u64 {
        self.removed
    }

    /// Stops producing. The client finishes its pending batch and reads the whole topic once more.
    pub const fn drain(&mut self) {
        self.is_draining = true;
        self.final_reads = 0;
    }

    /// Whether all work is finished.
    pub const fn is_done(&self) -> bool {
        let has_read = self.final_reads > 0 || !self.has_topic;
        self.is_draining && self.in_flight.is_none() && self.current.is_none() && has_read
    }

    /// Handles a power loss of the broker's machine.
    pub fn on_power_loss<M>(&mut self, world: &mut World<M>) {
        if let Some(link) = &self.link {
            world.client_reset(link.client());
        }
        self.on_disconnected(world);
    }

    /// Runs the client when its wake-up time is reached.
    pub fn on_wake<M>(&mut self, world: &mut World<M>) {
        let pause = self.rng.below(self.profile.pause_max.max(1));
        self.wake = world.time() + 1 + pause;
        if self.in_flight.is_some() || self.is_done() {
            return;
        }

        let mut link = self.link.take().unwrap_or_else(|| Link::connect(world));
        self.in_flight = Some(self.request(world, &mut link));
        self.link = Some(link);
    }

    /// Sends the next request: CreateTopics, InitProducerId, and then writes with occasional reads.
    fn request<M>(&mut self, world: &mut World<M>, link: &mut Link) -> Call {
        if !self.has_topic {
            let configs = requests::topic_configs(&self.profile.configs);
            let topic = CreatableTopic { configs, ..requests::topic(TOPIC, 1, 1, &[]) };
            let request =
                CreateTopicsRequest { timeout_ms: 10_000, ..requests::create_topic(topic) };
            link.send(world, &request, 5);
            return Call::Create;
        }

        if self.identity.is_none() {
            let request = requests::init_producer_id();
            link.send(world, &request, 4);
            return Call::Identity;
        }

        let wants_reading =
            self.current.is_none() && (self.is_draining || self.rng.chance_per_mille(60));
        if self.reading.is_some() || wants_reading {
            let reading = self.reading.get_or_insert_default();
            let request = FetchRequest {
                max_bytes: FETCH_BYTES,
                ..requests::fetch(TOPIC, 0, reading.next, FETCH_BYTES)
            };
            link.send(world, &request, 11);
            return Call::Fetch;
        }

        link.send(world, &requests::produce(TOPIC, 0, self.batch(), 30_000), 9);
        Call::Produce
    }

    /// Returns the batch that was not acknowledged, or a new one.
    fn batch(&mut self) -> Bytes {
        if let Some(batch) = &self.current {
            return batch.bytes.clone();
        }

        let rng = &mut self.rng;
        let keys = self.profile.keys;
        let bytes_max = self.profile.value_bytes_max;
        let count = rng.between(1, 6);
        let records: Vec<Record> = (0..count)
            .map(|_| {
                let key = format!("key-{}", rng.below(keys));
                let length = usize::try_from(rng.between(1, bytes_max)).expect("small");
                // A word has up to 16 hexadecimal digits, so the value has about `length` bytes.
                let value = format!("{:x}", rng.word()).repeat(length / 16 + 1);
                let is_tombstone = rng.chance_per_mille(150);
                Record { key, value: if is_tombstone { None } else { Some(value) } }
            })
            .collect();

        let (id, epoch) = self.identity.unwrap_or((ProducerId::NONE, -1));
        let stamp = ProducerStamp { id, epoch, base_sequence: self.next_sequence };
        let spec = BatchSpec { codec: self.profile.codec, producer: stamp, ..BatchSpec::default() };
        let mut builder = BatchBuilder::new(spec);
        self.batches += 1;
        let timestamp = TIMESTAMP_MS + i64::from(self.batches) * 100;
        for Record { key, value } in &records {
            let value = value.as_ref().map(String::as_bytes);
            builder.append(timestamp, Some(key.as_bytes()), value, &[]);
        }

        self.next_sequence += i32::try_from(count).expect("few");
        let bytes = builder.build().expect("all codecs are in");
        self.current = Some(Batch { records, bytes: bytes.clone() });
        bytes
    }

    /// Handles incoming data or a closed connection.
    pub fn on_readable<M>(&mut self, world: &mut World<M>) {
        while let Some(link) = &mut self.link
            && let Some(frame) = link.receive(world)
        {
            if let Err(violation) = self.on_response(world, &frame) {
                self.violation.get_or_insert(format!("keyed client: {violation}"));
                return;
            }
        }

        if self.link.as_ref().is_some_and(|link| link.has_ended(world)) {
            self.on_disconnected(world);
        }
    }

    fn on_disconnected<M>(&mut self, world: &World<M>) {
        self.link = None;
        self.in_flight = None;
        self.back_off(world);
    }

    fn back_off<M>(&mut self, world: &World<M>) {
        self.wake = world.time() + self.rng.between(5_000_000, 200_000_000);
    }

    fn on_response<M>(&mut self, world: &World<M>, frame: &[u8]) -> Result<(), String> {
        let Some(link) = &mut self.link else { return Ok(()) };
        match self.in_flight.take() {
            None => Err("a response that nobody asked for".to_owned()),
            Some(Call::Create) => {
                let response = link.take::<CreateTopicsRequest>(frame)?;
                let result = response.topics.first().ok_or("no topic in the answer")?;
                let error = error_of(result.error_code)?;
                // A request whose response was lost may have created the topic.
                self.has_topic = matches!(error, ErrorCode::None | ErrorCode::TopicAlreadyExists);
                if !self.has_topic && !is_transient(error) {
                    return Err(format!("creating: {} {:?}", error.name(), result.error_message));
                }
                Ok(())
            }
            Some(Call::Identity) => {
                let response = link.take::<InitProducerIdRequest>(frame)?;
                if response.error_code == 0 {
                    let id = ProducerId(response.producer_id);
                    self.identity = Some((id, response.producer_epoch));
                } else {
                    self.back_off(world);
                }
                Ok(())
            }
            Some(Call::Produce) => {
                let response = link.take::<ProduceRequest>(frame)?;
                let topic = response.responses.first().ok_or("no topic in the answer")?;
                let part = topic.partition_responses.first().ok_or("no partition")?;
                self.on_produced(world, part)
            }
            Some(Call::Fetch) => {
                let response = link.take::<FetchRequest>(frame)?;
                let topic = response.responses.first().ok_or("no topic in the answer")?;
                let part = topic.partitions.first().ok_or("no partition in the answer")?;
                self.on_fetched(world, part)
            }
        }
    }

    fn on_produced<M>(
        &mut self,
        world: &World<M>,
        part: &PartitionProduceResponse,
    ) -> Result<(), String> {
        let error = error_of(part.error_code)?;
        if is_transient(error) || error == ErrorCode::UnknownTopicOrPartition {
            self.back_off(world);
            return Ok(());
        }
        if !error.is_none() && error != ErrorCode::DuplicateSequenceNumber {
            return Err(format!("{} for the next batch in order", error.name()));
        }

        let batch = self.current.take().ok_or("nothing was sent")?;
        for (offset, record) in (part.base_offset..).zip(batch.records) {
            if self.acknowledged.insert(offset, record).is_some() {
                return Err(format!("{offset} was given out twice"));
            }
        }
        Ok(())
    }

    /// Adds a response to the current read of the whole topic, and checks the read once it ends.
    fn on_fetched<M>(&mut self, world: &World<M>, part: &PartitionData) -> Result<(), String> {
        let error = error_of(part.error_code)?;
        if !error.is_none() {
            if is_transient(error) || error == ErrorCode::UnknownTopicOrPartition {
                self.back_off(world);
                return Ok(());
            }
            return Err(format!("fetch: {}", error.name()));
        }

        let known_end = self.acknowledged.last_key_value().map_or(0, |(offset, _)| offset + 1);
        if part.high_watermark < known_end {
            return Err(format!("ends at {}, known to {known_end}", part.high_watermark));
        }
        if part.log_start_offset > 0 {
            return Err(format!("starts at {}", part.log_start_offset));
        }

        let mut reading = self.reading.take().ok_or("nothing was being read")?;
        let before = reading.next;
        let bytes = part.records.clone().unwrap_or_default();
        for batch in BatchIter::new(&bytes) {
            if !batch.has_valid_crc() {
                return Err(format!("a wrong CRC at {:?}", batch.header.base_offset));
            }
            let after = batch.header.next_offset().0;
            if after <= reading.next {
                return Err(format!("a batch that ends at {after} behind {}", reading.next));
            }
            reading.next = after;
            read_batch(&batch, &mut reading.fetched)?;
        }

        if reading.next > before && reading.next < part.high_watermark {
            self.reading = Some(reading);
            return Ok(());
        }

        self.final_reads += u32::from(self.is_draining && self.current.is_none());
        self.check(&reading.fetched)
    }

    /// Checks the result of a complete read, and counts the records that compaction has removed.
    fn check(&mut self, fetched: &[FetchedRecord]) -> Result<(), String> {
        if !fetched.is_sorted_by(|earlier, later| earlier.offset < later.offset) {
            return Err("offsets do not grow".to_owned());
        }

        for FetchedRecord { offset, record } in fetched {
            let was_written = match (self.acknowledged.get(offset), &self.current) {
                (Some(expected), _) => expected == record,
                (None, Some(batch)) => batch.records.contains(record),
                (None, None) => false,
            };
            if !was_written {
                return Err(format!("{} at {offset} was never written there", record.key));
            }
        }

        let mut last: BTreeMap<&str, (i64, bool)> = BTreeMap::new();
        for (offset, Record { key, value }) in &self.acknowledged {
            last.insert(key, (*offset, value.is_none()));
        }
        for (key, (offset, is_tombstone)) in last {
            let is_present = fetched.binary_search_by_key(&offset, |entry| entry.offset).is_ok();
            let is_superseded =
                fetched.iter().any(|entry| entry.offset > offset && entry.record.key == key);
            let may_be_gone = is_tombstone && self.profile.are_tombstones_brief;
            if !is_present && !is_superseded && !may_be_gone {
                return Err(format!("the last value of {key}, at {offset}, is lost"));
            }
        }

        self.removed = (self.acknowledged.len() as u64).saturating_sub(fetched.len() as u64);
        Ok(())
    }
}

fn read_batch(
    batch: &millrace_engine::BatchView<'_>,
    fetched: &mut Vec<FetchedRecord>,
) -> Result<(), String> {
    let base_offset = batch.header.base_offset;
    let open = OpenBatch::open(batch, BODY_BYTES_MAX);
    let open = open.map_err(|error| format!("the batch at {base_offset:?}: {error:?}"))?;

    for record in open.records() {
        let record = record.map_err(|error| format!("the batch at {base_offset:?}: {error}"))?;
        let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
        let key = record.record.key.map(text).ok_or("a record without a key")?;
        let value = record.record.value.map(text);
        fetched.push(FetchedRecord { offset: record.offset.0, record: Record { key, value } });
    }
    Ok(())
}

/// Whether the error comes from an injected fault and not from an invalid request.
fn is_transient(error: ErrorCode) -> bool {
    let is_corrupt = error == ErrorCode::CorruptMessage;
    !is_corrupt && error.is_retriable()
        || matches!(error, ErrorCode::KafkaStorageError | ErrorCode::UnknownServerError)
}
