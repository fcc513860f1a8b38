//! The clients of the simulated cluster. Each partition has a consumer and an idempotent producer
//! with `acks=all` and one batch in flight.
//!
//! A partition's records are numbered from 0, so the consumer detects missing, duplicate and
//! reordered records.

use std::collections::VecDeque;

use bytes::Bytes;
use millrace_engine::{BatchBuilder, BatchIter, BatchSpec, ProducerId, ProducerStamp, RecordIter};
use millrace_net::fetch_response::ReplicaResponse;
use millrace_net::header::{read_response, request_frame};
use millrace_net::messages::fetch::{FetchPartition, FetchRequest, FetchTopic};
use millrace_net::messages::produce::{
    PartitionProduceData, PartitionProduceResponse, ProduceRequest, TopicProduceData,
};
use millrace_net::{ErrorCode, Request};
use millrace_replication::Image;
use millrace_wire::Uuid;
use millrace_world::Rng;

use super::controller::TOPIC;
use super::node::leader_index;
use super::operator::{Operation, Operator};
use super::shipper::Shipper;
use super::terms::{Control, Parameters, Scenario};
use super::tier::EARLY_MS;
use super::{MS, Plant, SECOND};

const VERSION: i16 = 13;
/// The longest pause between two requests for a partition, ns.
const PAUSE_NS: u64 = 800 * MS;
/// A node that does not respond within this time counts as dead.
const TIMEOUT_NS: u64 = SECOND;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Outstanding {
    Write(usize),
    Line { index: usize, number: u64, acks: i16 },
    Read(usize),
    Operator(Operation),
}

/// One partition as its clients see it.
#[derive(Debug, Default)]
struct Stream {
    /// The batch that is being written, and the number of its records.
    batch: Option<(Bytes, u64)>,
    /// The number of acknowledged records.
    written: u64,
    /// The number of records that were read.
    read: u64,
    /// The next offset to fetch.
    offset: i64,
    /// The offset after the last record that was acknowledged with `acks=all`.
    acked_end: i64,
    /// Whether the fetch in flight was sent before the consumer was rewound.
    is_read_obsolete: bool,
    /// The node that gets the writes until it refuses one, even if another node leads by then.
    leader: Option<usize>,
    /// When to write and to read next. Each is `u64::MAX` while its request is in flight.
    write_at: u64,
    read_at: u64,
    shipper: Shipper,
}

pub(super) struct Client {
    streams: Vec<Stream>,
    /// The requests in flight to each node, oldest first, with the time at which they were sent.
    in_flight: Vec<VecDeque<(Outstanding, u64)>>,
    rng: Rng,
    is_stopped: bool,
    /// Writers make no pauses until then.
    hurried_until: u64,
    operator: Operator,
    operator_at: u64,
    terms: Parameters,
}

impl Client {
    pub(super) fn new(rng: &mut Rng, terms: Parameters) -> Self {
        let has_operator = terms.control != Control::Played
            && !matches!(terms.scenario, Scenario::Balance | Scenario::Service);
        Self {
            streams: (0..terms.partitions()).map(|_| Stream::default()).collect(),
            in_flight: (0..terms.nodes).map(|_| VecDeque::new()).collect(),
            rng: rng.fork(),
            is_stopped: true,
            hurried_until: 0,
            operator: Operator::default(),
            operator_at: if has_operator { 0 } else { u64::MAX },
            terms,
        }
    }

    pub(super) const fn begin_writing(&mut self) {
        self.is_stopped = false;
    }

    /// Makes the producers write at once, and without pauses up to the time `until`.
    pub(super) fn hurry(&mut self, until: u64) {
        self.hurried_until = until;
        for stream in self.streams.iter_mut().filter(|stream| stream.write_at < u64::MAX) {
            stream.write_at = 0;
        }
    }

    /// Returns when the next request is due or times out.
    pub(super) fn wake(&self) -> u64 {
        if self.terms.is_scripted() {
            return u64::MAX;
        }

        let requests = self.streams.iter().map(|stream| stream.write_at.min(stream.read_at));
        let oldest = self.in_flight.iter().filter_map(VecDeque::front);
        let timeouts = oldest.map(|(_, sent_at)| sent_at + TIMEOUT_NS);
        requests.chain(timeouts).fold(self.operator_at, u64::min)
    }

    /// Lets the producers finish their current batches, and start no others.
    pub(super) fn stop_writing(&mut self) {
        self.is_stopped = true;
    }

    pub(super) fn acknowledged(&self) -> u64 {
        self.streams.iter().map(|stream| stream.written).sum()
    }

    /// The number of acknowledged records in each partition.
    pub(super) fn ends(&self) -> Vec<i64> {
        self.streams.iter().map(|stream| stream.written.cast_signed()).collect()
    }

    pub(super) fn has_read_all(&self) -> bool {
        self.streams.iter().all(|stream| stream.batch.is_none() && stream.read >= stream.written)
    }

    /// Permits a partition to lose what follows its last record that was acknowledged with `acks=all`,
    /// and rewinds its consumer. Returns the offset from which records may be lost.
    pub(super) fn permit_loss(&mut self, index: usize) -> i64 {
        let stream = &mut self.streams[index];
        stream.read -= stream.shipper.forget_from(stream.acked_end);
        stream.offset = stream.offset.min(stream.acked_end);
        stream.is_read_obsolete = stream.read_at == u64::MAX;
        stream.acked_end
    }

    /// Returns the operator's next request with its node, if one is due.
    fn operator_request(&mut self, now: u64, image: &Image) -> Option<(usize, Vec<u8>)> {
        if self.operator_at > now {
            return None;
        }

        let has_topic = image.topic(TOPIC).is_some();
        let pause = if self.terms.has_moves { SECOND / 8 } else { 2 * SECOND };
        self.operator_at = now + self.rng.below(if has_topic { pause } else { PAUSE_NS / 4 });

        let brokers = self.terms.brokers();
        // The topic is created once all brokers are live. Later operations accompany the writes.
        let is_active =
            if has_topic { !self.is_stopped } else { image.live_brokers().count() == brokers };
        if !is_active {
            return None;
        }

        let (operation, frame) = Operator::request(image, self.terms, &mut self.rng);
        let node = self.rng.index(brokers);
        self.in_flight[node].push_back((Outstanding::Operator(operation), now));
        Some((node, frame))
    }

    /// Returns the requests that are due, each with the node that it goes to.
    pub(super) fn requests(&mut self, now: u64, image: &Image) -> Vec<(usize, Vec<u8>)> {
        let mut requests = Vec::new();
        requests.extend(self.operator_request(now, image));

        let topic_id = image.topic(TOPIC).map(|topic| topic.id);
        for ((index, stream), partition) in self.streams.iter_mut().enumerate().zip(0..) {
            let leader = topic_id.zip(leader_index(image, TOPIC, partition));

            if stream.write_at <= now {
                // This is the retry time in case there is no batch or no leader.
                stream.write_at = now + PAUSE_NS / 4;
                if stream.batch.is_none() && !self.is_stopped {
                    let count = self.rng.between(1, 5);
                    stream.batch = Some((batch(now, partition, stream.written, count), count));
                }
                if let (Some((bytes, _)), Some((id, node))) = (&stream.batch, leader) {
                    // Writes stay with the last known leader until one fails there.
                    let node = *stream.leader.get_or_insert(node);
                    // The response schedules the next write.
                    stream.write_at = u64::MAX;
                    self.in_flight[node].push_back((Outstanding::Write(index), now));
                    let acks = if self.terms.plant == Plant::HastyAck { 1 } else { -1 };
                    requests.push((node, frame(&produce(id, partition, acks, bytes.clone()))));

                    let lines = if self.terms.merge_ms().is_some() { self.rng.below(6) } else { 0 };
                    for _ in 0..lines {
                        let (number, line) = stream.shipper.next_line(timestamp(now));
                        let acks = [1, -1][self.rng.index(2)];
                        self.in_flight[node]
                            .push_back((Outstanding::Line { index, number, acks }, now));
                        requests.push((node, frame(&produce(id, partition, acks, line))));
                    }
                }
            }

            if stream.read_at <= now {
                stream.read_at = now + PAUSE_NS / 4;
                if let Some((id, node)) = leader
                    && (!self.is_stopped || stream.read < stream.written)
                {
                    stream.read_at = u64::MAX;
                    self.in_flight[node].push_back((Outstanding::Read(index), now));
                    requests.push((node, frame(&fetch(id, partition, stream.offset))));
                }
            }
        }
        requests
    }

    /// Returns the nodes whose oldest request has timed out.
    pub(super) fn timed_out_nodes(&self, now: u64) -> Vec<usize> {
        let is_late = |node: &usize| {
            self.in_flight[*node].front().is_some_and(|(_, since)| since + TIMEOUT_NS <= now)
        };
        (0..self.in_flight.len()).filter(is_late).collect()
    }

    /// Gives up the requests in flight to a node.
    pub(super) fn on_lost(&mut self, now: u64, node: usize) {
        for stream in &mut self.streams {
            stream.shipper.on_disconnected(node);
        }

        for (request, _) in std::mem::take(&mut self.in_flight[node]) {
            match request {
                Outstanding::Write(index) => {
                    self.streams[index].write_at = now + PAUSE_NS / 4;
                    self.streams[index].leader = None;
                }
                Outstanding::Read(index) => self.streams[index].read_at = now + PAUSE_NS,
                Outstanding::Operator(_) | Outstanding::Line { .. } => {}
            }
        }
    }

    /// Handles the response to a node's oldest request. A node that `is_stale` has a restored disk,
    /// so it may lack records.
    pub(super) fn on_response(
        &mut self,
        now: u64,
        node: usize,
        is_stale: bool,
        frame: &Bytes,
    ) -> Result<(), String> {
        let Some((request, _)) = self.in_flight[node].pop_front() else {
            return Err("an answer that nobody asked for".to_owned());
        };

        let next_request_at =
            now + self.rng.below(if self.is_stopped { PAUSE_NS / 4 } else { PAUSE_NS });
        match request {
            Outstanding::Write(index) => {
                let stream = &mut self.streams[index];
                stream.write_at = if now < self.hurried_until { now } else { next_request_at };

                let data = produce_result(frame)?;
                match ErrorCode::from_code(data.error_code) {
                    Some(ErrorCode::None) => {
                        let count = stream.batch.take().map_or(0, |(_, count)| count);
                        stream.written += count;
                        stream.acked_end =
                            stream.acked_end.max(data.base_offset + count.cast_signed());
                    }
                    Some(
                        error @ (ErrorCode::OutOfOrderSequenceNumber
                        | ErrorCode::InvalidProducerEpoch
                        | ErrorCode::InvalidRecord
                        | ErrorCode::CorruptMessage),
                    ) => {
                        let written = stream.written;
                        return Err(format!(
                            "partition {index} behind record {written}: {error:?}"
                        ));
                    }
                    // After any other error, the batch is retried at the current leader.
                    _ => stream.leader = None,
                }
                Ok(())
            }
            Outstanding::Line { index, number, acks } => {
                let data = produce_result(frame)?;
                if acks == 1 && data.error_code == ErrorCode::NotEnoughReplicas.code() {
                    return Err(format!("line {number} needed replicas despite acks=1"));
                }
                if acks == -1 && data.error_code == 0 {
                    let stream = &mut self.streams[index];
                    stream.shipper.acknowledge(node, data.base_offset, number)?;
                    stream.acked_end = stream.acked_end.max(data.base_offset + 1);
                }
                Ok(())
            }
            Outstanding::Read(index) => self.on_read(index, next_request_at, is_stale, frame),
            Outstanding::Operator(operation) => self.operator.on_response(operation, frame),
        }
    }

    /// Checks that the fetched records continue partition `index`'s numbering, and advances its
    /// consumer. A node that `is_stale` has a restored disk, so it may lack the offset.
    fn on_read(
        &mut self,
        index: usize,
        next_request_at: u64,
        is_stale: bool,
        frame: &Bytes,
    ) -> Result<(), String> {
        let stream = &mut self.streams[index];
        stream.read_at = next_request_at;
        if std::mem::take(&mut stream.is_read_obsolete) {
            return Ok(());
        }

        let response =
            ReplicaResponse::read(frame, VERSION).map_err(|error| format!("fetch: {error}"))?;
        let Some(data) = response.partitions.first() else { return Ok(()) };
        if data.error_code == ErrorCode::OffsetOutOfRange.code() && !is_stale {
            return Err(format!("partition {index}: offset {} is out of range", stream.offset));
        }

        for batch in BatchIter::new(&data.records) {
            for record in RecordIter::new(batch.records(), batch.header.record_count) {
                let record = record.map_err(|error| error.to_string())?;
                let offset = batch.header.base_offset.0 + i64::from(record.offset_delta);
                if offset < stream.offset {
                    continue;
                }

                stream.offset = offset + 1;
                let line =
                    record.key.and_then(|key| key.first_chunk()).copied().map(u64::from_be_bytes);
                stream.shipper.observe(offset, line)?;
                if line.is_some() {
                    continue;
                }

                let value = record.value.and_then(|value| value.first_chunk()).copied();
                let number = u64::from_be_bytes(value.unwrap_or_default());
                if number != stream.read {
                    let read = stream.read;
                    return Err(format!(
                        "partition {index}: record {number} at offset {offset}, where {read} is due"
                    ));
                }

                stream.read += 1;
            }
        }
        Ok(())
    }

    /// Checks that the topics exist whose creation was acknowledged.
    pub(super) fn check_created_topics(&self, image: &Image) -> Result<(), String> {
        self.operator.check_created_topics(image)
    }
}

fn produce_result(frame: &Bytes) -> Result<PartitionProduceResponse, String> {
    let (_, mut response) = read_response::<ProduceRequest>(frame, VERSION)
        .map_err(|error| format!("produce: {error}"))?;
    Ok(response.responses.remove(0).partition_responses.remove(0))
}

const fn timestamp(now: u64) -> i64 {
    EARLY_MS + (now / MS).cast_signed()
}

fn frame<R: Request>(request: &R) -> Vec<u8> {
    let correlation_id = 7;
    request_frame(request, VERSION, correlation_id, Some("sim"))
}

/// Builds a batch of `count` records whose values and sequence numbers count up from `first`.
fn batch(now: u64, partition: i32, first: u64, count: u64) -> Bytes {
    let producer = ProducerStamp {
        id: ProducerId(500 + i64::from(partition)),
        epoch: 0,
        base_sequence: i32::try_from(first).unwrap_or(0),
    };

    let mut builder = BatchBuilder::new(BatchSpec { producer, ..BatchSpec::default() });
    for number in first..first + count {
        builder.append(timestamp(now), None, Some(&number.to_be_bytes()), &[]);
    }
    builder.build().expect("not packed")
}

fn produce(topic_id: Uuid, index: i32, acks: i16, records: Bytes) -> ProduceRequest {
    let partition = PartitionProduceData { index, records: Some(records) };
    let topic = TopicProduceData {
        topic_id,
        partition_data: vec![partition],
        ..TopicProduceData::default()
    };
    ProduceRequest { acks, timeout_ms: 2_000, topic_data: vec![topic], ..Default::default() }
}

fn fetch(topic_id: Uuid, partition: i32, fetch_offset: i64) -> FetchRequest {
    let partition = FetchPartition {
        partition,
        fetch_offset,
        partition_max_bytes: 1 << 20,
        ..FetchPartition::default()
    };
    let topic = FetchTopic { topic_id, partitions: vec![partition], ..FetchTopic::default() };
    FetchRequest { max_bytes: 1 << 20, topics: vec![topic], ..FetchRequest::default() }
}
