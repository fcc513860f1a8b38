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
use millrace_net::messages::produce::{PartitionProduceData, ProduceRequest, TopicProduceData};
use millrace_net::{ErrorCode, Request};
use millrace_replication::Image;
use millrace_wire::Uuid;
use millrace_world::Rng;

use super::controller::{PARTITIONS, TOPIC};
use super::operator::{Operation, Operator};
use super::terms::{Control, Terms};
use super::{MS, Plant, SECOND};

const VERSION: i16 = 13;
/// The longest pause between two requests for a partition, ns.
const PAUSE_NS: u64 = 800 * MS;
/// Records are stamped half a day early: clocks that are set back refuse none, and no producer expires.
pub(super) const EARLIER_MS: i64 = 1_767_182_400_000;
/// After this the node is taken for dead, ns.
const TIMEOUT_NS: u64 = SECOND;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Outstanding {
    Write(usize),
    Read(usize),
    Operator(Operation),
}

/// One partition as its clients see it.
#[derive(Debug, Default)]
struct Stream {
    /// The batch that is being written, and the numbers in it.
    batch: Option<(Bytes, u64)>,
    /// Numbers below are acknowledged.
    written: u64,
    /// Numbers below were read, and where the next one is to be.
    read: u64,
    offset: i64,
    /// Who is written to until it refuses, whoever leads meanwhile.
    leader: Option<usize>,
    /// When to go on; never while an answer is due.
    write_at: u64,
    read_at: u64,
}

pub(super) struct Client {
    streams: Vec<Stream>,
    /// What was asked of each node, oldest first, and when.
    requested: Vec<VecDeque<(Outstanding, u64)>>,
    rng: Rng,
    is_over: bool,
    /// Writers make no pauses until then.
    hurried_until: u64,
    operator: Operator,
    operator_at: u64,
    terms: Terms,
}

impl Client {
    pub(super) fn new(rng: &mut Rng, terms: Terms) -> Self {
        Self {
            streams: (0..PARTITIONS).map(|_| Stream::default()).collect(),
            requested: (0..terms.nodes).map(|_| VecDeque::new()).collect(),
            rng: rng.fork(),
            is_over: true,
            hurried_until: 0,
            operator: Operator::default(),
            operator_at: if terms.control == Control::Played { u64::MAX } else { 0 },
            terms,
        }
    }

    pub(super) const fn begin_writing(&mut self) {
        self.is_over = false;
    }

    /// Writers go on at once, and until then.
    pub(super) fn hurry(&mut self, until: u64) {
        self.hurried_until = until;
        for stream in self.streams.iter_mut().filter(|it| it.write_at < u64::MAX) {
            stream.write_at = 0;
        }
    }

    /// When there is something to ask, or to give up.
    pub(super) fn wake(&self) -> u64 {
        if self.terms.is_scripted() {
            return u64::MAX;
        }
        let streams = self.streams.iter().map(|it| it.write_at.min(it.read_at));
        let late =
            self.requested.iter().filter_map(|requested| Some(requested.front()?.1 + TIMEOUT_NS));
        streams.chain(late).fold(self.operator_at, u64::min)
    }

    /// What is under way is written to its end, and nothing more.
    pub(super) fn stop_writing(&mut self) {
        self.is_over = true;
    }

    pub(super) fn acknowledged(&self) -> u64 {
        self.streams.iter().map(|stream| stream.written).sum()
    }

    /// The number of acknowledged records in each partition.
    pub(super) fn ends(&self) -> Vec<i64> {
        self.streams.iter().map(|stream| stream.written.cast_signed()).collect()
    }

    pub(super) fn has_read_all(&self) -> bool {
        self.streams.iter().all(|it| it.batch.is_none() && it.read >= it.written)
    }

    /// What is asked now, and of which node.
    pub(super) fn requests(&mut self, now: u64, image: &Image) -> Vec<(usize, Vec<u8>)> {
        let mut requests = Vec::new();
        let topic = image.topic(TOPIC);
        if self.operator_at <= now {
            let pause = if self.terms.has_moves { SECOND / 8 } else { 2 * SECOND };
            self.operator_at =
                now + self.rng.below(if topic.is_some() { pause } else { PAUSE_NS / 4 });
            let brokers = self.terms.brokers();
            if topic.map_or(image.live_brokers().count() == brokers, |_| !self.is_over) {
                let (action, frame) = Operator::request(image, self.terms, &mut self.rng);
                let node = self.rng.index(brokers);
                self.requested[node].push_back((Outstanding::Operator(action), now));
                requests.push((node, frame));
            }
        }
        for ((at, stream), index) in self.streams.iter_mut().enumerate().zip(0..) {
            let leader = topic.and_then(|it| {
                Some((it.id, usize::try_from(it.partition(index)?.leader.0 - 1).ok()?))
            });
            if stream.write_at <= now {
                stream.write_at = now + PAUSE_NS / 4;
                if stream.batch.is_none() && !self.is_over {
                    let count = self.rng.between(1, 5);
                    stream.batch = Some((batch(now, index, (stream.written, count)), count));
                }
                if let (Some((bytes, _)), Some((id, node))) = (&stream.batch, leader) {
                    let node = *stream.leader.get_or_insert(node);
                    stream.write_at = u64::MAX;
                    self.requested[node].push_back((Outstanding::Write(at), now));
                    let acks = if self.terms.plant == Plant::HastyAck { 1 } else { -1 };
                    requests.push((node, frame(&produce((id, index), acks, bytes.clone()))));
                }
            }
            if stream.read_at <= now {
                stream.read_at = now + PAUSE_NS / 4;
                if let Some((id, node)) =
                    leader.filter(|_| !self.is_over || stream.read < stream.written)
                {
                    stream.read_at = u64::MAX;
                    self.requested[node].push_back((Outstanding::Read(at), now));
                    requests.push((node, frame(&fetch((id, index), stream.offset))));
                }
            }
        }
        requests
    }

    /// Nodes that have not answered for too long.
    pub(super) fn silent(&self, now: u64) -> Vec<usize> {
        let is_late = |node: &usize| {
            self.requested[*node].front().is_some_and(|(_, since)| since + TIMEOUT_NS <= now)
        };
        (0..self.requested.len()).filter(is_late).collect()
    }

    /// A node answers nothing that it was asked.
    pub(super) fn on_lost(&mut self, now: u64, node: usize) {
        for (requested, _) in std::mem::take(&mut self.requested[node]) {
            match requested {
                Outstanding::Write(at) => {
                    (self.streams[at].write_at, self.streams[at].leader) =
                        (now + PAUSE_NS / 4, None);
                }
                Outstanding::Read(at) => self.streams[at].read_at = now + PAUSE_NS,
                Outstanding::Operator(_) => {}
            }
        }
    }

    /// - `is_stale`: the node may lead with an old log until a follower has objected.
    pub(super) fn on_response(
        &mut self,
        now: u64,
        (node, is_stale): (usize, bool),
        frame: &Bytes,
    ) -> Result<(), String> {
        let Some((requested, _)) = self.requested[node].pop_front() else {
            return Err("an answer that nobody asked for".to_owned());
        };
        let next = now + self.rng.below(if self.is_over { PAUSE_NS / 4 } else { PAUSE_NS });
        match requested {
            Outstanding::Write(at) => {
                let stream = &mut self.streams[at];
                stream.write_at = if now < self.hurried_until { now } else { next };
                let (_, response) = read_response::<ProduceRequest>(frame, VERSION)
                    .map_err(|error| format!("produce: {error}"))?;
                let data = &response.responses[0].partition_responses[0];
                match ErrorCode::from_code(data.error_code) {
                    Some(ErrorCode::None) => {
                        let count = stream.batch.take().map_or(0, |(_, count)| count);
                        stream.written += count;
                    }
                    Some(
                        error @ (ErrorCode::OutOfOrderSequenceNumber
                        | ErrorCode::InvalidProducerEpoch
                        | ErrorCode::InvalidRecord
                        | ErrorCode::CorruptMessage),
                    ) => {
                        let written = stream.written;
                        return Err(format!("partition {at} behind record {written}: {error:?}"));
                    }
                    _ => stream.leader = None,
                }
                Ok(())
            }
            Outstanding::Read(at) => self.on_read(at, next, is_stale, frame),
            Outstanding::Operator(action) => self.operator.on_response(action, frame),
        }
    }

    fn on_read(
        &mut self,
        at: usize,
        next: u64,
        is_stale: bool,
        frame: &Bytes,
    ) -> Result<(), String> {
        let stream = &mut self.streams[at];
        stream.read_at = next;
        let response =
            ReplicaResponse::read(frame, VERSION).map_err(|error| format!("fetch: {error}"))?;
        let Some(data) = response.partitions.first() else { return Ok(()) };
        if data.error_code == ErrorCode::OffsetOutOfRange.code() && !is_stale {
            return Err(format!("partition {at}: offset {} is out of range", stream.offset));
        }
        for batch in BatchIter::new(&data.records) {
            for record in RecordIter::new(batch.records(), batch.header.record_count) {
                let record = record.map_err(|error| error.to_string())?;
                let offset = batch.header.base_offset.0 + i64::from(record.offset_delta);
                if offset < stream.offset {
                    continue;
                }
                let value = record.value.and_then(|value| value.first_chunk()).copied();
                let number = u64::from_be_bytes(value.unwrap_or_default());
                if number != stream.read {
                    let read = stream.read;
                    return Err(format!(
                        "partition {at}: record {number} at offset {offset}, where {read} is due"
                    ));
                }
                stream.read += 1;
                stream.offset = offset + 1;
            }
        }
        Ok(())
    }

    /// What the operator was told holds.
    pub(super) fn judge(&self, image: &Image) -> Result<(), String> {
        self.operator.judge(image)
    }
}

fn frame<R: Request>(request: &R) -> Vec<u8> {
    request_frame(request, VERSION, 7, Some("sim"))
}

fn batch(now: u64, partition: i32, (first, count): (u64, u64)) -> Bytes {
    let producer = ProducerStamp {
        id: ProducerId(500 + i64::from(partition)),
        epoch: 0,
        base_sequence: i32::try_from(first).unwrap_or(0),
    };
    let mut builder = BatchBuilder::new(BatchSpec { producer, ..BatchSpec::default() });
    for number in first..first + count {
        builder.append(
            EARLIER_MS + (now / MS).cast_signed(),
            None,
            Some(&number.to_be_bytes()),
            &[],
        );
    }
    builder.build().expect("not packed")
}

fn produce((topic_id, index): (Uuid, i32), acks: i16, records: Bytes) -> ProduceRequest {
    let partition = PartitionProduceData { index, records: Some(records) };
    let topic = TopicProduceData {
        topic_id,
        partition_data: vec![partition],
        ..TopicProduceData::default()
    };
    ProduceRequest { acks, timeout_ms: 2_000, topic_data: vec![topic], ..Default::default() }
}

fn fetch((topic_id, partition): (Uuid, i32), fetch_offset: i64) -> FetchRequest {
    let partition = FetchPartition {
        partition,
        fetch_offset,
        partition_max_bytes: 1 << 20,
        ..FetchPartition::default()
    };
    let topic = FetchTopic { topic_id, partitions: vec![partition], ..FetchTopic::default() };
    FetchRequest { max_bytes: 1 << 20, topics: vec![topic], ..FetchRequest::default() }
}
