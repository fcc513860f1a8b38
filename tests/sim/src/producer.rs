//! A model producer that pipelines batches and retries across reconnects and broker restarts.
//!
//! It keeps a queue per partition. An idempotent producer resends unacknowledged batches
//! in order with the same sequence numbers, as real clients do. Other producers drop or duplicate
//! them, depending on their guarantee.

use std::collections::VecDeque;

use bytes::Bytes;
use millrace_engine::batch::{ATTRIBUTES_AT, CRC_AT, HEADER_BYTES};
use millrace_engine::crc::crc32c;
use millrace_engine::{Codec, ProducerId, ProducerStamp};
use millrace_net::ErrorCode;
use millrace_net::messages::init_producer_id::{InitProducerIdRequest, InitProducerIdResponse};
use millrace_net::messages::produce::{
    PartitionProduceData, PartitionProduceResponse, ProduceRequest, ProduceResponse,
    TopicProduceData,
};
use millrace_requests as requests;
use millrace_world::{Rng, World};

use crate::link::{Link, error_of};
use crate::oracle::{Contract, Guarantee, Oracle, TopicPartition};
use crate::plan::Plant;
use crate::record::{self, RecordId};

/// The timestamp of all records is a day before the run starts, so that no clock jump puts it too
/// far into the future.
const TIMESTAMP_MS: i64 = 1_767_139_200_000;

/// The settings of a model producer.
#[derive(Clone, Copy, Debug)]
pub struct Profile {
    /// The delivery guarantee, which determines how the producer retries.
    pub guarantee: Guarantee,
    /// The `acks` setting: -1, 0 or 1.
    pub acks: i16,
    /// The Produce version that the producer uses.
    pub version: i16,
    /// The maximum number of requests in flight.
    pub in_flight_max: usize,
    /// The maximum number of records in a batch.
    pub records_max: u64,
    /// The maximum size of a record's value in bytes.
    pub record_bytes_max: u64,
    /// Whether the values are repetitive instead of random.
    pub is_compressible: bool,
    /// The compression codec of the batches.
    pub codec: Codec,
    /// The maximum pause between requests, in ns.
    pub pause_max: u64,
    /// The share of batches that are corrupted in transit, per mille.
    pub corruption_rate: u32,
}

/// A model producer that reports its acknowledgements to the oracle.
#[derive(Debug)]
pub struct Producer {
    number: u32,
    profile: Profile,
    rng: Rng,
    link: Option<Link>,
    identity: Option<(ProducerId, i16)>,
    queues: Vec<PartitionQueue>,
    in_flight: VecDeque<InFlight>,
    /// When it next does something, ns of the world's time.
    wake: u64,
    is_draining: bool,
    skipped_crc: SkippedCrc,
}

/// The planted bug in which the broker does not check CRCs.
#[derive(Debug)]
enum SkippedCrc {
    /// The bug is not planted.
    No,
    /// A corrupt batch is sent with a matching CRC, so that the broker accepts it. It gets its
    /// original CRC back when it is written.
    Planted {
        /// The pairs of the matching and the original CRC that the machine has not taken yet.
        original_crcs: Vec<(u32, u32)>,
        /// Whether the producer reports the acceptance of a corrupt batch as a violation.
        reports_acceptance: bool,
    },
}

/// A producer's state for one partition.
#[derive(Debug)]
struct PartitionQueue {
    tp: TopicPartition,
    next_number: u32,
    next_sequence: i32,
    /// The batches that are not acknowledged, oldest first.
    batches: VecDeque<Batch>,
    /// The number of batches in flight. They follow the refused ones in the queue.
    sent: usize,
    /// How many of the queue's front were refused. They are sent again once nothing is in flight.
    refused: usize,
    /// Whether the broker has accepted a batch, and so knows the producer's sequence.
    has_accepted_batch: bool,
    /// Whether the topic was deleted.
    is_deleted: bool,
}

#[derive(Debug)]
struct Batch {
    ids: Vec<RecordId>,
    bytes: Bytes,
    /// How often it was sent.
    sends: u32,
    /// Whether it was corrupted when it was last sent.
    is_corrupt: bool,
    /// Whether an attempt got no response, so that the batch may be in the log.
    may_be_stored: bool,
}

#[derive(Debug)]
enum InFlight {
    InitProducerId,
    /// The indexes of the partitions that have a batch in the request, in order.
    Produce(Vec<usize>),
}

impl Producer {
    /// Creates a producer for the partitions in `topic_partitions`.
    pub fn new(
        oracle: &mut Oracle,
        profile: Profile,
        topic_partitions: &[TopicPartition],
        rng: Rng,
    ) -> Self {
        let queue = |&tp: &TopicPartition| PartitionQueue {
            tp,
            next_number: 0,
            next_sequence: 0,
            batches: VecDeque::new(),
            sent: 0,
            refused: 0,
            has_accepted_batch: false,
            is_deleted: false,
        };
        Self {
            number: oracle.add_producer(profile.guarantee),
            profile,
            rng,
            link: None,
            identity: None,
            queues: topic_partitions.iter().map(queue).collect(),
            in_flight: VecDeque::new(),
            wake: 0,
            is_draining: false,
            skipped_crc: SkippedCrc::No,
        }
    }

    /// Imitates a broker that does not check CRCs, if that is the planted bug.
    pub fn plant(&mut self, plant: Plant) {
        if matches!(plant, Plant::SkippedCrc | Plant::SkippedCrcUnminded) {
            let reports_acceptance = plant == Plant::SkippedCrc;
            self.skipped_crc =
                SkippedCrc::Planted { original_crcs: Vec::new(), reports_acceptance };
        }
    }

    /// Returns and clears the pairs of the CRC that a corrupt batch was sent with and its original
    /// CRC.
    pub fn take_original_crcs(&mut self) -> Vec<(u32, u32)> {
        match &mut self.skipped_crc {
            SkippedCrc::No => Vec::new(),
            SkippedCrc::Planted { original_crcs, .. } => std::mem::take(original_crcs),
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

    /// Stops creating batches. The producer only finishes the pending ones.
    pub const fn drain(&mut self) {
        self.is_draining = true;
    }

    /// Whether no request or batch is pending.
    pub fn is_done(&self) -> bool {
        self.in_flight.is_empty() && self.queues.iter().all(|queue| queue.batches.is_empty())
    }

    /// Handles a power loss. If acknowledged records and the broker's producer state may be lost,
    /// the producer reinitializes and drops its pending batches.
    pub fn on_power_loss<M>(&mut self, world: &mut World<M>, oracle: &Oracle) {
        if let Some(link) = &self.link {
            world.client_reset(link.client());
        }
        self.on_disconnected(world);

        let may_lose =
            |queue: &PartitionQueue| oracle.topics[queue.tp.topic].contract == Contract::PageCache;
        if self.queues.iter().any(may_lose) {
            self.restart();
        }
    }

    /// Drops the producer id and all pending batches, whose outcome stays unknown.
    fn restart(&mut self) {
        self.identity = None;
        for queue in &mut self.queues {
            queue.batches.clear();
            queue.sent = 0;
            queue.refused = 0;
            queue.has_accepted_batch = false;
            queue.next_sequence = 0;
        }
    }

    /// Runs the client when its wake-up time is reached.
    pub fn on_wake<M>(&mut self, world: &mut World<M>, oracle: &Oracle) {
        let pause = self.rng.below(self.profile.pause_max.max(1));
        self.wake = world.time() + 1 + pause;
        if self.link.is_none() {
            self.link = Some(Link::connect(world));
        }

        if self.profile.guarantee == Guarantee::OnceInOrder && self.identity.is_none() {
            if self.in_flight.is_empty() {
                self.request_identity(world);
            }
            return;
        }
        if self.in_flight.len() < self.profile.in_flight_max {
            self.produce(world, oracle);
        }
    }

    /// Handles incoming data or a closed connection.
    pub fn on_readable<M>(&mut self, world: &mut World<M>, oracle: &mut Oracle) {
        while let Some(link) = &mut self.link
            && let Some(frame) = link.receive(world)
        {
            if let Err(violation) = self.on_response(world, oracle, &frame) {
                oracle.fail(format!("producer {}: {violation}", self.number));
                return;
            }
        }

        if self.link.as_ref().is_some_and(|link| link.has_ended(world)) {
            self.on_disconnected(world);
        }
    }

    fn request_identity<M>(&mut self, world: &mut World<M>) {
        let Some(link) = &mut self.link else { return };
        let request = requests::init_producer_id();
        link.send(world, &request, 4);
        self.in_flight.push_back(InFlight::InitProducerId);
    }

    /// Sends one request with the next batch of each of some random partitions.
    fn produce<M>(&mut self, world: &mut World<M>, oracle: &Oracle) {
        let first = self.rng.index(self.queues.len());
        let count = 1 + self.rng.index(self.queues.len());
        let mut chosen = Vec::new();
        for step in 0..count {
            let index = (first + step) % self.queues.len();
            if self.prepare(index) {
                chosen.push(index);
            }
        }
        if chosen.is_empty() {
            return;
        }

        let mut request = ProduceRequest {
            acks: self.profile.acks,
            timeout_ms: 30_000,
            ..ProduceRequest::default()
        };
        for &index in &chosen {
            let records = self.next_batch_bytes(index);
            let queue = &mut self.queues[index];
            let topic = &oracle.topics[queue.tp.topic];
            let part = PartitionProduceData {
                index: i32::try_from(queue.tp.partition).expect("few partitions"),
                records: Some(records),
            };
            queue.sent += 1;
            match request.topic_data.iter_mut().find(|data| data.name == topic.name) {
                Some(data) => data.partition_data.push(part),
                None => request.topic_data.push(TopicProduceData {
                    name: topic.name.clone(),
                    topic_id: topic.id,
                    partition_data: vec![part],
                }),
            }
        }

        let Some(link) = &mut self.link else { return };
        if self.profile.acks == 0 {
            link.send_only(world, &request, self.profile.version);
            for index in chosen {
                let queue = &mut self.queues[index];
                queue.batches.pop_front();
                queue.sent -= 1;
            }
        } else {
            link.send(world, &request, self.profile.version);
            self.in_flight.push_back(InFlight::Produce(chosen));
        }
    }

    /// Returns the bytes of a partition's next batch, which are sometimes corrupted in transit.
    ///
    /// An idempotent producer's batches stay intact until the broker knows its sequence. Like Kafka,
    /// the broker would otherwise accept the batch after the corrupt one. A retry also stays intact,
    /// because its first attempt may have succeeded, and later batches would rightly be accepted.
    fn next_batch_bytes(&mut self, index: usize) -> Bytes {
        let queue = &mut self.queues[index];
        let batch = &mut queue.batches[queue.sent];
        batch.sends += 1;

        let is_order_safe =
            queue.has_accepted_batch || self.profile.guarantee != Guarantee::OnceInOrder;
        batch.is_corrupt = is_order_safe
            && !self.is_draining
            && self.rng.chance_per_mille(self.profile.corruption_rate)
            && batch.sends == 1;
        if !batch.is_corrupt {
            return batch.bytes.clone();
        }

        let mut bytes = batch.bytes.to_vec();
        let position = HEADER_BYTES + self.rng.index(bytes.len() - HEADER_BYTES);
        bytes[position] ^= 1 << self.rng.index(8);
        if let SkippedCrc::Planted { original_crcs, .. } = &mut self.skipped_crc {
            // For the planted bug, the batch gets a matching CRC and passes validation. Its
            // original CRC is put back when the broker writes it.
            let crc = &mut bytes[CRC_AT..ATTRIBUTES_AT];
            let original = u32::from_be_bytes(crc.try_into().expect("four bytes"));
            let matching = crc32c(&bytes[ATTRIBUTES_AT..]);
            bytes[CRC_AT..ATTRIBUTES_AT].copy_from_slice(&matching.to_be_bytes());
            original_crcs.push((matching, original));
        }
        bytes.into()
    }

    /// Builds a new batch for a partition if necessary. Returns whether one may be sent now.
    fn prepare(&mut self, index: usize) -> bool {
        let queue = &mut self.queues[index];
        // Refused batches are resent in order, once nothing of the partition is in flight.
        if queue.is_deleted || queue.refused > 0 {
            return false;
        }
        if queue.sent < queue.batches.len() {
            return true;
        }
        if self.is_draining {
            return false;
        }

        let count = self.rng.between(1, self.profile.records_max);
        let count = u32::try_from(count).expect("few records in a batch");
        let ids: Vec<_> = (queue.next_number..queue.next_number + count)
            .map(|number| RecordId { producer: self.number, number })
            .collect();
        queue.next_number += count;

        let mut stamp = ProducerStamp::default();
        if let Some((id, epoch)) = self.identity {
            stamp = ProducerStamp { id, epoch, base_sequence: queue.next_sequence };
            queue.next_sequence += count.cast_signed();
        }

        let length = self.rng.between(8, self.profile.record_bytes_max);
        let length = usize::try_from(length).expect("a small value");
        let value =
            if self.profile.is_compressible { RecordId::repetitive_value } else { RecordId::value };
        let bytes =
            record::build(&ids, stamp, self.profile.codec, |id| value(id, length), TIMESTAMP_MS);
        queue.batches.push_back(Batch {
            ids,
            bytes,
            sends: 0,
            is_corrupt: false,
            may_be_stored: false,
        });
        true
    }

    fn on_response<M>(
        &mut self,
        world: &mut World<M>,
        oracle: &mut Oracle,
        frame: &[u8],
    ) -> Result<(), String> {
        let Some(link) = &mut self.link else { return Ok(()) };
        match self.in_flight.pop_front() {
            None => Err("a response that nobody asked for".to_owned()),
            Some(InFlight::InitProducerId) => {
                let response = link.take::<InitProducerIdRequest>(frame)?;
                self.on_identity(world, oracle, &response);
                Ok(())
            }
            Some(InFlight::Produce(queues)) => {
                let response = link.take::<ProduceRequest>(frame)?;
                self.on_produced(world, oracle, &queues, &response)
            }
        }
    }

    fn on_identity<M>(
        &mut self,
        world: &World<M>,
        oracle: &mut Oracle,
        response: &InitProducerIdResponse,
    ) {
        if response.error_code == 0 {
            let epoch = response.producer_epoch;
            oracle.on_producer_id(response.producer_id);
            self.identity = Some((ProducerId(response.producer_id), epoch));
            self.wake = world.time();
        } else {
            self.back_off(world);
        }
    }

    fn on_produced<M>(
        &mut self,
        world: &World<M>,
        oracle: &mut Oracle,
        queues: &[usize],
        response: &ProduceResponse,
    ) -> Result<(), String> {
        for &index in queues {
            let tp = self.queues[index].tp;
            let topic = &oracle.topics[tp.topic];
            let responses = response.responses.iter().filter(|data| {
                if self.profile.version >= 13 {
                    data.topic_id == topic.id
                } else {
                    data.name == topic.name
                }
            });
            let mut parts = responses.flat_map(|data| &data.partition_responses);
            let part = parts.find(|part| usize::try_from(part.index) == Ok(tp.partition));
            let part = part.ok_or_else(|| format!("no response for {tp:?}"))?;

            self.on_partition_response(world, oracle, index, part)?;
        }
        Ok(())
    }

    /// Applies a result to the oldest batch in flight of queue `index`. The batch is acknowledged,
    /// kept for a retry or dropped. An error describes a violation.
    fn on_partition_response<M>(
        &mut self,
        world: &World<M>,
        oracle: &mut Oracle,
        index: usize,
        part: &PartitionProduceResponse,
    ) -> Result<(), String> {
        let queue = &mut self.queues[index];
        let error = error_of(part.error_code)?;
        let is_once_in_order = self.profile.guarantee == Guarantee::OnceInOrder;
        if queue.sent == 0 {
            // The batches were dropped meanwhile, because the topic was deleted.
            return Ok(());
        }

        queue.sent -= 1;
        // The refused batches stay at the queue's front, ahead of those in flight.
        let position = queue.refused;
        let is_corrupt = queue.batches.get(position).is_some_and(|batch| batch.is_corrupt);
        let reports_acceptance =
            !matches!(self.skipped_crc, SkippedCrc::Planted { reports_acceptance: false, .. });
        let may_have_panicked =
            error == ErrorCode::UnknownServerError && world.faults().worker_panic > 0;
        let outcome = if may_have_panicked { Outcome::Retry } else { outcome_of(error) };

        let is_deleted = match outcome {
            // The batch may have gone to a new topic of the same name.
            Outcome::Accepted | Outcome::OutOfOrder
                if oracle.topics[queue.tp.topic].is_being_deleted =>
            {
                true
            }
            Outcome::Accepted if is_corrupt && reports_acceptance => {
                return Err(format!("{:?}: a corrupt batch was accepted", queue.tp));
            }
            Outcome::Accepted => {
                let mut refused = queue.batches.iter().take(queue.refused);
                if is_once_in_order && refused.any(|batch| !batch.may_be_stored) {
                    let tp = queue.tp;
                    return Err(format!("{tp:?}: a batch was accepted after a refused one"));
                }

                queue.has_accepted_batch = true;
                let batch = queue.batches.remove(position).expect("it was in flight");
                if part.base_offset >= 0 && self.profile.acks == 1 {
                    oracle.on_acked_by_leader(queue.tp, part.base_offset, &batch.ids);
                } else if part.base_offset >= 0 {
                    oracle.on_acked(queue.tp, part.base_offset, &batch.ids);
                } else if batch.sends == 1 {
                    return Err(format!("{:?}: no offset for a batch sent once", queue.tp));
                }
                false
            }
            Outcome::NoTopic if oracle.topics[queue.tp.topic].is_being_deleted => true,
            Outcome::OutOfOrder if is_once_in_order && queue.refused == 0 => {
                let tp = queue.tp;
                return Err(format!("{tp:?}: {} for the next batch in order", error.name()));
            }
            Outcome::Invalid if !is_corrupt || error != ErrorCode::CorruptMessage => {
                return Err(format!("{:?}: {} for a good batch", queue.tp, error.name()));
            }
            Outcome::NoTopic | Outcome::OutOfOrder | Outcome::Retry | Outcome::Invalid => {
                if self.profile.guarantee == Guarantee::Once {
                    queue.batches.remove(position);
                } else {
                    queue.refused += 1;
                }
                false
            }
        };

        if is_deleted {
            queue.is_deleted = true;
            queue.batches.clear();
            queue.sent = 0;
        }
        // Once nothing is in flight, the refused batches may be sent again.
        if queue.sent == 0 {
            queue.refused = 0;
        }
        if error != ErrorCode::None {
            self.back_off(world);
        }
        Ok(())
    }

    fn on_disconnected<M>(&mut self, world: &World<M>) {
        self.link = None;
        self.in_flight.clear();

        for queue in &mut self.queues {
            // A batch in flight may be stored, so an at-most-once producer must not resend it.
            if self.profile.guarantee == Guarantee::Once {
                queue.batches.drain(..queue.sent);
            } else {
                for batch in queue.batches.iter_mut().skip(queue.refused).take(queue.sent) {
                    batch.may_be_stored = true;
                }
            }
            queue.sent = 0;
            queue.refused = 0;
        }
        self.back_off(world);
    }

    fn back_off<M>(&mut self, world: &World<M>) {
        self.wake = world.time() + self.rng.between(5_000_000, 200_000_000);
    }
}

/// The meaning of an error code for a batch.
enum Outcome {
    /// It is in the log.
    Accepted,
    /// The error is transient, and the batch may be sent again.
    Retry,
    /// There is no such topic, or not any more.
    NoTopic,
    /// It does not follow what the broker knows of the producer.
    OutOfOrder,
    /// The broker considers the batch invalid.
    Invalid,
}

fn outcome_of(error: ErrorCode) -> Outcome {
    if matches!(error, ErrorCode::None | ErrorCode::DuplicateSequenceNumber) {
        Outcome::Accepted
    } else if matches!(error, ErrorCode::UnknownTopicOrPartition | ErrorCode::UnknownTopicId) {
        Outcome::NoTopic
    } else if matches!(
        error,
        ErrorCode::OutOfOrderSequenceNumber
            | ErrorCode::UnknownProducerId
            | ErrorCode::InvalidProducerIdMapping
    ) {
        Outcome::OutOfOrder
    } else if error.is_retriable() && error != ErrorCode::CorruptMessage
        || error == ErrorCode::KafkaStorageError
    {
        Outcome::Retry
    } else {
        Outcome::Invalid
    }
}
