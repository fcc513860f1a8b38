//! Sends batches and retries them until each record is stored once and in order, or is rejected.
//!
//! ```text
//!  lines ─▶ pending ───▶ waiting ─▶ in flight ─▶ acknowledged
//!                           ▲           │
//!                           └─ recover ◀┘ error response or lost connection
//! ```
//!
//! As in Kafka's idempotent producer, batches carry sequence numbers (KIP-98). When one batch fails,
//! the later ones are out of sequence, so the sender waits for all responses before it retries.
//!
//! A partition may have five batches in flight, because a broker remembers five sequence numbers.
//! After an idle period it may have only one until that is acknowledged, because a broker that has
//! forgotten the producer accepts any sequence number.

mod recovery;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::{Duration, Instant};

use millrace_cli_base::cluster::Cluster;
use millrace_cli_base::error::{CliError, check};
use millrace_cli_base::outage::{Outage, retry_for};
use millrace_cli_base::output::warn;
use millrace_cli_base::replicas::{replication, warn_of_single_replica};
use millrace_client::{Sent, partition_of};
use millrace_collections::CollectTree as _;
use millrace_engine::{Header, ProducerId, ProducerStamp};
use millrace_net::ErrorCode;
use millrace_net::messages::init_producer_id::InitProducerIdRequest;
use millrace_net::messages::metadata::MetadataResponseTopic;
use millrace_net::messages::produce::{
    PartitionProduceData, ProduceRequest, ProduceResponse, TopicProduceData,
};
use millrace_wire::Uuid;

use super::batch::{Batch, PendingBatch};
use super::{Acks, Produce};

/// The broker must acknowledge a batch within this time (Kafka's `request.timeout.ms`).
const TIMEOUT_MS: i32 = 30_000;
/// Obtaining a producer id is retried for this long.
const START_TIME_MAX: Duration = Duration::from_secs(30);
/// The producer waits this long for the broker to auto-create a missing topic.
const CREATION_TIME_MAX: Duration = Duration::from_secs(3);
/// Metadata is refreshed at this age, to find new partitions (Kafka's `metadata.max.age.ms`).
const METADATA_AGE_MAX: Duration = Duration::from_mins(5);
/// A broker remembers the sequence numbers of this many batches per producer and partition
/// (KIP-98).
const SEQUENCES_MAX: usize = 5;
/// This caps `--batch-bytes`.
const BATCH_BYTES_MAX: usize = 100 << 20;
/// A record needs at most this many bytes besides its key, value and headers.
const RECORD_OVERHEAD_BYTES: usize = 40;
/// A header needs at most this many bytes besides its key and value.
const HEADER_OVERHEAD_BYTES: usize = 10;

#[derive(Debug)]
struct Partition {
    index: i32,
    leader: i32,
    pending: Option<PendingBatch>,
    /// The batches to send, oldest first.
    waiting: VecDeque<Batch>,
    in_flight: usize,
    /// Whether a batch was acknowledged since the partition was last idle or had a failure.
    is_acknowledging: bool,
    /// The producer id and sequence number of the next new batch.
    next: ProducerStamp,
}

/// A batch in flight, or one whose send failed.
#[derive(Debug)]
struct InFlight {
    /// The index in `Sender::partitions`.
    slot: usize,
    node: i32,
    sent: Result<Sent, CliError>,
    batch: Batch,
}

/// A batch that was not acknowledged.
#[derive(Debug)]
struct FailedBatch {
    batch: Batch,
    error: CliError,
    /// The indexes of the records that the broker reported as invalid.
    invalid: Vec<usize>,
}

/// The record of one input line.
#[derive(Clone, Copy, Debug)]
pub(super) struct NewRecord<'a> {
    pub(super) line: u64,
    /// The result of [`Sender::slot_of`], or `None` to choose the partition by the key.
    pub(super) slot: Option<usize>,
    pub(super) timestamp: i64,
    pub(super) key: Option<&'a [u8]>,
    pub(super) value: Option<&'a [u8]>,
    pub(super) headers: &'a [Header<'a>],
}

/// The counts for the final summary.
#[derive(Debug, Default)]
pub(super) struct Tally {
    /// The number of records acknowledged, or sent with `--acks 0`.
    pub(super) records: u64,
    pub(super) batches: u64,
    pub(super) bytes: u64,
    /// The number of lines that were permanently rejected.
    pub(super) refused: u64,
    /// The error of the first rejected line.
    pub(super) first_refusal: Option<String>,
}

#[derive(Debug)]
pub(super) struct Sender<'a> {
    options: &'a Produce,
    cluster: Cluster,
    topic_id: Uuid,
    refreshed_at: Instant,
    partitions: Vec<Partition>,
    /// The slot of the partition for the next lines without a key.
    keyless_slot: usize,
    flights: VecDeque<InFlight>,
    /// The batches that await recovery, by slot and in the order in which they were sent.
    failed: BTreeMap<usize, Vec<FailedBatch>>,
    outage: Outage,
    id: ProducerStamp,
    pub(super) tally: Tally,
}

impl<'a> Sender<'a> {
    /// Looks up the topic, which the broker may auto-create, and obtains a producer id.
    pub(super) fn new(options: &'a Produce, mut cluster: Cluster) -> Result<Self, CliError> {
        let topic = existing_or_new(&mut cluster, &options.topic)?;
        let mut sender = Self {
            options,
            cluster,
            topic_id: topic.topic_id,
            refreshed_at: Instant::now(),
            partitions: Vec::new(),
            keyless_slot: 0,
            flights: VecDeque::new(),
            failed: BTreeMap::new(),
            outage: Outage::default(),
            id: ProducerStamp::default(),
            tally: Tally::default(),
        };

        // Idempotence requires acks=all.
        if options.acks == Acks::All {
            sender.id = sender.first_id()?;
        }
        sender.update_partitions(&topic);

        if sender.partitions.is_empty() {
            let name = &options.topic;
            let count = topic.partitions.len();
            let wanted = options.partition.unwrap_or_default();
            return Err(CliError::usage(format!("topic {name} has no partition {wanted}"))
                .hint(format!("its partitions are 0 to {}", count.saturating_sub(1))));
        }
        Ok(sender)
    }

    /// Obtains a producer id. If the broker provides none, retries may create duplicates: that is a
    /// warning, or an error with `--idempotent`.
    fn first_id(&mut self) -> Result<ProducerStamp, CliError> {
        match retry_for(START_TIME_MAX, || new_id(&mut self.cluster)) {
            Err(error) if !self.options.idempotent && !error.is_retriable() => {
                warn(&format!(
                    "{}; idempotence is off, so a retry may store some lines twice",
                    error.message()
                ));
                Ok(ProducerStamp::default())
            }
            result => result,
        }
    }

    /// Updates the leaders and adds new partitions.
    fn update_partitions(&mut self, topic: &MetadataResponseTopic) {
        self.topic_id = topic.topic_id;
        self.refreshed_at = Instant::now();

        let mut reported: Vec<_> = topic.partitions.iter().collect();
        reported.sort_by_key(|metadata| metadata.partition_index);
        for metadata in reported {
            let index = metadata.partition_index;
            let leader = metadata.leader_id;
            if let Some(partition) =
                self.partitions.iter_mut().find(|partition| partition.index == index)
            {
                partition.leader = leader;
            } else if self.options.partition.is_none_or(|wanted| wanted == index) {
                self.partitions.push(Partition {
                    index,
                    leader,
                    pending: None,
                    waiting: VecDeque::new(),
                    in_flight: 0,
                    is_acknowledging: false,
                    next: self.id,
                });
            }
        }
    }

    /// Returns the slot of the partition with this index, if the topic has it.
    pub(super) fn slot_of(&self, index: i64) -> Option<usize> {
        self.partitions.binary_search_by_key(&index, |partition| partition.index.into()).ok()
    }

    /// Adds a record to its partition's batch.
    pub(super) fn append(&mut self, record: NewRecord<'_>) -> Result<(), CliError> {
        let NewRecord { line, slot, timestamp, key, value, headers } = record;
        let count = self.partitions.len();
        let slot = slot.unwrap_or_else(|| {
            key.map_or(self.keyless_slot % count, |key| partition_of(key, count))
        });

        let batch_bytes = self.options.batch_bytes.min(BATCH_BYTES_MAX);
        let header_bytes = |header: &Header<'_>| {
            header.key.len() + header.value.map_or(0, <[u8]>::len) + HEADER_OVERHEAD_BYTES
        };
        let headers_bytes: usize = headers.iter().map(header_bytes).sum();
        let payload_bytes = key.map_or(0, <[u8]>::len) + value.map_or(0, <[u8]>::len);
        let bytes = payload_bytes + headers_bytes + RECORD_OVERHEAD_BYTES;

        // A line that would overfill the batch starts a new one, so that its rejection does not
        // affect the lines before it.
        let is_full = |pending: &PendingBatch| pending.bytes() + bytes > batch_bytes;
        if self.partitions[slot].pending.as_ref().is_some_and(is_full) {
            self.seal(slot)?;
        }

        let codec = self.options.compression.codec();
        let pending = self.partitions[slot]
            .pending
            .get_or_insert_with(|| PendingBatch::new(codec, Instant::now()));
        pending.add(line, timestamp, key, value, headers);
        if pending.bytes() >= batch_bytes { self.seal(slot) } else { Ok(()) }
    }

    /// Queues a partition's pending batch for sending, if it has one.
    fn seal(&mut self, slot: usize) -> Result<(), CliError> {
        let partition = &mut self.partitions[slot];
        let Some(pending) = partition.pending.take() else { return Ok(()) };
        partition.waiting.push_back(pending.seal()?);

        // Lines without keys go to the next partition that has a leader.
        let count = self.partitions.len();
        let next = (1..=count).map(|step| (self.keyless_slot + step) % count);
        self.keyless_slot =
            next.into_iter().find(|slot| self.partitions[*slot].leader >= 0).unwrap_or(0);
        Ok(())
    }

    /// Returns the time at which the next batch has lingered long enough.
    pub(super) fn due(&self) -> Option<Instant> {
        let since =
            self.partitions.iter().filter_map(|partition| Some(partition.pending.as_ref()?.since));
        Some(since.min()? + Duration::from_millis(self.options.linger))
    }

    /// Sends the batches that have lingered long enough. Waits for responses while the in-flight
    /// limit holds any back.
    pub(super) fn send_due(&mut self) -> Result<(), CliError> {
        let now = Instant::now();
        let linger = Duration::from_millis(self.options.linger);
        self.send_pending(|pending| now.duration_since(pending.since) >= linger)
    }

    /// Seals the batches that are due, and blocks until all sealed ones are sent. Refreshes old
    /// metadata.
    fn send_pending(&mut self, is_due: impl Fn(&PendingBatch) -> bool) -> Result<(), CliError> {
        for slot in 0..self.partitions.len() {
            if self.partitions[slot].pending.as_ref().is_some_and(&is_due) {
                self.seal(slot)?;
            }
        }

        self.send_waiting();
        while self.partitions.iter().any(|partition| !partition.waiting.is_empty()) {
            self.advance()?;
        }

        if self.refreshed_at.elapsed() > METADATA_AGE_MAX && !self.is_awaiting() {
            self.refreshed_at = Instant::now();
            // If the refresh fails, the next batch reports the error.
            if let Ok(topic) = self.cluster.topic(&self.options.topic, Cluster::AUTO_CREATE) {
                self.update_partitions(&topic);
            }
        }
        Ok(())
    }

    /// Sends all remaining batches and waits until each is acknowledged or rejected.
    pub(super) fn finish(&mut self) -> Result<(), CliError> {
        self.send_pending(|_| true)?;
        while self.is_awaiting() {
            self.advance()?;
        }
        self.check_invariants();
        Ok(())
    }

    /// Asserts that each partition's count of batches in flight matches the queue.
    fn check_invariants(&self) {
        for (slot, partition) in self.partitions.iter().enumerate() {
            debug_assert_eq!(
                partition.in_flight,
                self.flights.iter().filter(|flight| flight.slot == slot).count()
            );
        }
    }

    /// Whether a response or a retry is outstanding.
    pub(super) fn is_awaiting(&self) -> bool {
        !(self.flights.is_empty() && self.failed.is_empty())
    }

    /// Waits for the oldest response, handles failures, and sends what the in-flight limit allows.
    pub(super) fn advance(&mut self) -> Result<(), CliError> {
        self.receive();
        if !self.failed.is_empty() {
            self.recover()?;
        }
        self.send_waiting();
        Ok(())
    }

    /// Sends sealed batches up to the in-flight limits. Nothing is sent while failures await
    /// recovery.
    fn send_waiting(&mut self) {
        for slot in 0..self.partitions.len() {
            while self.failed.is_empty() && self.may_send(slot) {
                self.send(slot);
            }
        }
    }

    /// Whether the partition has a waiting batch, and both it and its leader are below their
    /// in-flight limits.
    fn may_send(&self, slot: usize) -> bool {
        let partition = &self.partitions[slot];
        let is_idempotent = partition.next.id.is_some();
        let in_flight_max =
            if is_idempotent && partition.is_acknowledging { SEQUENCES_MAX } else { 1 };
        let at_leader =
            self.flights.iter().filter(|flight| flight.node == partition.leader).count();
        !partition.waiting.is_empty()
            && partition.in_flight < in_flight_max
            && at_leader < usize::from(self.options.in_flight)
    }

    /// Sends a partition's oldest waiting batch. A send error is handled when its response is due.
    fn send(&mut self, slot: usize) {
        let partition = &mut self.partitions[slot];
        let Some(mut batch) = partition.waiting.pop_front() else {
            debug_assert!(false, "may_send requires a waiting batch");
            return;
        };
        // A retry keeps its sequence number, so that the broker can detect a duplicate.
        if batch.stamp.is_none() {
            batch.stamp = Some(partition.next);
            partition.next = next_stamp(partition.next, &batch);
        }
        partition.in_flight += 1;

        let index = partition.index;
        let node = partition.leader;
        let request = ProduceRequest {
            transactional_id: None,
            acks: self.options.acks.code(),
            timeout_ms: TIMEOUT_MS,
            topic_data: vec![TopicProduceData {
                name: self.options.topic.clone(),
                topic_id: self.topic_id,
                partition_data: vec![PartitionProduceData {
                    index,
                    records: Some(batch.stamped()),
                }],
            }],
        };

        let sent = self.cluster.node(node).and_then(|client| Ok(client.send(&request)?));
        if self.options.acks == Acks::Nothing && sent.is_ok() {
            self.acknowledge(slot, &batch);
        } else {
            self.flights.push_back(InFlight { slot, node, sent, batch });
        }
    }

    /// Counts a batch as stored. A partition that becomes idle returns to one batch in flight.
    fn acknowledge(&mut self, slot: usize, batch: &Batch) {
        self.tally.add(batch);
        let partition = &mut self.partitions[slot];
        partition.in_flight -= 1;
        partition.is_acknowledging = partition.in_flight > 0 || !partition.waiting.is_empty();
        self.outage.end();
    }

    /// Receives the oldest response, if a batch is in flight.
    fn receive(&mut self) {
        let Some(InFlight { slot, node, sent, batch }) = self.flights.pop_front() else { return };
        let response = sent.and_then(|sent| {
            self.cluster.node(node).and_then(|client| Ok(client.receive::<ProduceRequest>(sent)?))
        });

        let index = self.partitions[slot].index;
        let subject = format!("{} partition {index}", self.options.topic);
        let result = response.map(|response| outcome(&subject, &response, batch.lines.len()));
        let (error, invalid) = match result {
            Ok(Ok(())) => return self.acknowledge(slot, &batch),
            Ok(Err(refusal)) => refusal,
            Err(error) => (error, Vec::new()),
        };

        self.partitions[slot].in_flight -= 1;
        self.partitions[slot].is_acknowledging = false;
        self.failed.entry(slot).or_default().push(FailedBatch { batch, error, invalid });
    }

    /// Returns the first line that is neither stored nor rejected.
    pub(super) fn first_unsettled(&self) -> Option<u64> {
        let first_lines = self.partitions.iter().flat_map(|partition| {
            let pending = partition.pending.as_ref().and_then(PendingBatch::first_line);
            let waiting = partition.waiting.front().and_then(|batch| batch.lines.first().copied());
            [pending, waiting]
        });
        first_lines.flatten().min()
    }
}

impl Tally {
    fn add(&mut self, batch: &Batch) {
        self.records += batch.records();
        self.batches += 1;
        self.bytes += batch.bytes() as u64;
    }
}

/// Returns the stamp of the batch that follows `batch`. Sequence numbers wrap at 2^31 (KIP-98).
fn next_stamp(stamp: ProducerStamp, batch: &Batch) -> ProducerStamp {
    debug_assert!(batch.lines.len() <= BATCH_BYTES_MAX, "a record has at least one byte");
    let records = i32::try_from(batch.lines.len()).unwrap_or(i32::MAX);
    ProducerStamp { base_sequence: stamp.base_sequence.wrapping_add(records) & i32::MAX, ..stamp }
}

/// Returns the topic's metadata, and lets the broker auto-create the topic.
fn existing_or_new(cluster: &mut Cluster, name: &str) -> Result<MetadataResponseTopic, CliError> {
    let is_new = match cluster.topic(name, Cluster::NO_CREATE) {
        Ok(topic) => return Ok(topic),
        Err(error) => error.code == Some(ErrorCode::UnknownTopicOrPartition),
    };

    let topic = retry_for(CREATION_TIME_MAX, || cluster.topic(name, Cluster::AUTO_CREATE))
        .map_err(|error| {
            let is_missing = error.code == Some(ErrorCode::UnknownTopicOrPartition);
            if is_missing {
                error.hint("the broker's log says why the topic was not created automatically")
            } else {
                error
            }
        })?;

    if is_new && replication(&topic) == 1 {
        warn_of_single_replica(cluster, name);
    }
    Ok(topic)
}

fn new_id(cluster: &mut Cluster) -> Result<ProducerStamp, CliError> {
    // This reconnects if the connection was lost.
    cluster.metadata(Some(&[]))?;
    let request = InitProducerIdRequest {
        transactional_id: None,
        transaction_timeout_ms: TIMEOUT_MS,
        producer_id: -1,
        producer_epoch: -1,
    };
    let response = cluster.bootstrap.call(&request)?;
    check("cannot obtain a producer id", response.error_code, None)?;
    Ok(ProducerStamp {
        id: ProducerId(response.producer_id),
        epoch: response.producer_epoch,
        base_sequence: 0,
    })
}

/// Interprets the response for a single batch. An error comes with the indexes of the invalid
/// records, if the broker lists them.
fn outcome(
    subject: &str,
    response: &ProduceResponse,
    record_count: usize,
) -> Result<(), (CliError, Vec<usize>)> {
    let mut partitions = response.responses.iter().flat_map(|topic| &topic.partition_responses);
    let Some(result) = partitions.next() else {
        return Err((
            CliError::refused(format!("{subject}: the broker returned no result")),
            Vec::new(),
        ));
    };
    if result.error_code == ErrorCode::DuplicateSequenceNumber.code() {
        // The broker already has the batch, which counts as success.
        return Ok(());
    }

    // A faulty broker may list a record twice, or one that is not in the batch.
    let invalid: BTreeSet<_> = result
        .record_errors
        .iter()
        .filter_map(|record| usize::try_from(record.batch_index).ok())
        .filter(|index| *index < record_count)
        .collect_tree();
    let message =
        result.record_errors.first().and_then(|record| record.batch_index_error_message.as_deref());
    check(subject, result.error_code, message.or(result.error_message.as_deref()))
        .map_err(|error| (error, invalid.into_iter().collect()))
}

#[cfg(test)]
mod tests {
    use millrace_net::messages::produce::{
        BatchIndexAndErrorMessage, PartitionProduceResponse, TopicProduceResponse,
    };

    use super::*;

    #[test]
    fn repeated_and_out_of_range_record_errors_are_ignored() {
        let record_error =
            |batch_index| BatchIndexAndErrorMessage { batch_index, ..Default::default() };
        let partition = PartitionProduceResponse {
            error_code: ErrorCode::InvalidRecord.code(),
            record_errors: [-1, 1, 1, 2].map(record_error).to_vec(),
            ..Default::default()
        };
        let topic =
            TopicProduceResponse { partition_responses: vec![partition], ..Default::default() };
        let response = ProduceResponse { responses: vec![topic], ..Default::default() };

        let (_, invalid) = outcome("t partition 0", &response, 2).unwrap_err();

        assert_eq!(invalid, [1]);
    }
}
