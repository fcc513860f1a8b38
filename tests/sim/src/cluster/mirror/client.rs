//! The client's requests to both clusters. Each is retried until it succeeds.

use std::ops::Range;

use bytes::Bytes;
use millrace_engine::{BatchBuilder, BatchFlags, BatchIter, BatchSpec, ProducerId, ProducerStamp};
use millrace_groups::partition_of;
use millrace_mirror::protocol::{self, Action, Response, Status};
use millrace_net::ErrorCode;
use millrace_net::messages::create_partitions::{CreatePartitionsRequest, CreatePartitionsTopic};
use millrace_net::messages::init_producer_id::InitProducerIdRequest;
use millrace_net::messages::produce::ProduceRequest;
use millrace_requests as requests;
use millrace_world::Rng;

use super::{Checked, EVENTS, IDEMPOTENT_PRODUCER, KEYED, Model, Run, Side, TopicPartition};
use crate::cluster::node::id_of;
use crate::cluster::script::{Script as _, unless};
use crate::cluster::tier::EARLY_MS;
use crate::consumer::LATEST;

const GROUP: &str = "readers";

/// Returns the group's partition of the offsets topic, which has two partitions in these runs.
fn coordinator() -> TopicPartition {
    TopicPartition { topic: "__consumer_offsets", index: partition_of(GROUP, 2) }
}

/// Builds a batch of a producer with a base sequence. Its records have one of four keys.
fn batch(rng: &mut Rng, id: i64, base_sequence: i32, transactional: bool, count: i32) -> Bytes {
    let producer = ProducerStamp { id: ProducerId(id), epoch: 0, base_sequence };
    let flags = BatchFlags { transactional, ..BatchFlags::default() };
    let mut builder = BatchBuilder::new(BatchSpec { flags, producer, ..BatchSpec::default() });

    for _ in 0..count {
        let value = rng.word().to_be_bytes().repeat(1 + rng.index(20));
        builder.append(EARLY_MS, Some(&[value[0] % 4]), Some(&value), &[]);
    }
    builder.build().expect("it is not compressed")
}

/// Builds the first batch of an idempotent producer, with one record.
pub(super) fn first_batch(rng: &mut Rng, producer: i64) -> Bytes {
    let base_sequence = 0;
    let is_transactional = false;
    batch(rng, producer, base_sequence, is_transactional, 1)
}

fn produce_request(partition: TopicPartition, batch: &Bytes) -> ProduceRequest {
    let is_transactional = BatchIter::new(batch).any(|view| view.header.is_transactional());
    ProduceRequest {
        transactional_id: is_transactional.then(|| "sim".to_owned()),
        ..requests::produce(partition.topic, partition.index, batch.clone(), 2_000)
    }
}

impl Run {
    fn model(&mut self, partition: TopicPartition) -> &mut Model {
        self.models.entry(partition).or_default()
    }

    /// Waits for both clusters, and creates the source's first topics.
    pub(super) fn begin(&mut self) -> Checked {
        self.wait("both clusters serve", |run| {
            let live = run.source_image.live_brokers().chain(run.cluster.image().live_brokers());
            live.count() == run.cluster.nodes.len()
        })?;

        self.settings.replication_factor = i16::try_from(self.cluster.terms.nodes).ok();
        // These lookups create the offsets topic and the transaction state topic.
        self.find_coordinator(Side::Source, requests::GROUP_KEY)?;
        self.find_coordinator(Side::Source, requests::TRANSACTION_KEY)?;
        self.create_topic(EVENTS)
    }

    fn find_coordinator(&mut self, side: Side, key_type: i8) -> Checked {
        self.execute(side.leader(EVENTS), &requests::find_coordinator(key_type, GROUP), 3).map(drop)
    }

    pub(super) fn create_topic(&mut self, partition: TopicPartition) -> Checked {
        let policy = if partition == KEYED { "compact" } else { "delete" };
        let settings = [
            ("cleanup.policy", policy),
            ("internal.segment.bytes", "700"),
            ("min.insync.replicas", "2"),
        ];
        let replicas = i16::try_from(self.source_nodes().len()).expect("there are few");
        let topic = requests::topic(partition.topic, 1, replicas, &settings);

        self.ensure_topic(Side::Source.leader(partition), topic)?;
        // The first write adds the partition to the model.
        self.produce(partition, IDEMPOTENT_PRODUCER)
    }

    pub(super) fn add_partition(&mut self) -> Checked {
        let topic =
            CreatePartitionsTopic { name: EVENTS.topic.to_owned(), count: 2, assignments: None };
        let request = CreatePartitionsRequest { topics: vec![topic], ..Default::default() };

        self.retry(Side::Source.leader(EVENTS), &request, 2, |response| {
            unless(ErrorCode::InvalidPartitions, response.results[0].error_code)
        })?;
        self.produce(TopicPartition { index: 1, ..EVENTS }, IDEMPOTENT_PRODUCER)
    }

    pub(super) fn set_segment_bytes(&mut self, side: Side, bytes: u32) -> Checked {
        let request =
            requests::alter_topic(EVENTS.topic, &[("internal.segment.bytes", &bytes.to_string())]);
        self.execute(side.leader(EVENTS), &request, 1).map(drop)
    }

    /// Moves the source's leader back and forth, so that its epoch may pass the destination's.
    pub(super) fn elect_often(&mut self) -> Checked {
        let mut replicas: Vec<i32> = self.source_nodes().map(|node| id_of(node).0).collect();
        for _ in 0..self.rng().below(25) {
            replicas.reverse();
            let request = requests::reassign(EVENTS.topic, Some(replicas.clone()));
            self.call_node(self.source_nodes().start, &request, 0)?;
            self.call_node(self.source_nodes().start, &requests::elect_preferred(), 2)?;
        }
        self.produce(EVENTS, IDEMPOTENT_PRODUCER)
    }

    pub(super) fn producer_id(&mut self) -> Checked<i64> {
        let request = InitProducerIdRequest { transactional_id: None, ..Default::default() };
        Ok(self.execute(Side::Destination.leader(EVENTS), &request, 2)?.producer_id)
    }

    /// Writes a batch or a marker of a random producer. Only producer 0 has no transactions.
    pub(super) fn write(&mut self, partition: TopicPartition) -> Checked {
        let producer = if partition == KEYED { 0 } else { self.rng().below(3).cast_signed() };
        if self.model(partition).open.contains(&producer) && self.rng().chance_per_mille(600) {
            return self.end_transaction(partition, producer);
        }
        self.produce(partition, producer)
    }

    pub(super) fn produce(&mut self, partition: TopicPartition, producer: i64) -> Checked {
        let count = if partition == KEYED || producer == IDEMPOTENT_PRODUCER {
            1
        } else {
            [1, 2, 3][self.rng().index(3)]
        };
        self.produce_batch(partition, producer, count)
    }

    /// Writes `count` records to the source and the model. Producers above 0 are transactional.
    pub(super) fn produce_batch(
        &mut self,
        partition: TopicPartition,
        producer: i64,
        count: i32,
    ) -> Checked {
        let next = self.model(partition).sequences.entry(producer).or_default();
        let sequence = std::mem::replace(next, *next + count);
        let is_transactional = producer > 0;
        if is_transactional {
            self.model(partition).open.insert(producer);
        }

        let batch = batch(self.rng(), producer, sequence, is_transactional, count);
        let offset = self.append(Side::Source, partition, &batch)?;
        self.update_model(partition, offset + 1)
    }

    /// Writes a batch without updating the model, and returns its base offset.
    pub(super) fn append(
        &mut self,
        side: Side,
        partition: TopicPartition,
        batch: &Bytes,
    ) -> Checked<i64> {
        let response =
            self.execute(side.leader(partition), &produce_request(partition, batch), 9)?;
        Ok(response.responses[0].partition_responses[0].base_offset)
    }

    pub(super) fn expect_read_only(&mut self) -> Checked {
        let unused_producer = 7;
        let request = produce_request(EVENTS, &first_batch(self.rng(), unused_producer));
        match self.call(Side::Destination.leader(EVENTS), &request, 9)? {
            Some(response) if response.responses[0].partition_responses[0].error_code == 0 => {
                Err("a mirrored topic accepts a producer's batch".to_owned())
            }
            _ => Ok(()),
        }
    }

    pub(super) fn end_transactions(&mut self) -> Checked {
        let open = self
            .models
            .iter()
            .flat_map(|(partition, model)| model.open.iter().map(|id| (*partition, *id)));
        open.collect::<Vec<_>>()
            .into_iter()
            .try_for_each(|(partition, id)| self.end_transaction(partition, id))
    }

    /// Writes the marker as a coordinator would.
    fn end_transaction(&mut self, partition: TopicPartition, producer_id: i64) -> Checked {
        let is_commit = self.rng().chance_per_mille(600);
        let request =
            requests::write_marker(partition.topic, partition.index, producer_id, is_commit);
        self.execute(Side::Source.leader(partition), &request, 1)?;

        self.model(partition).open.remove(&producer_id);
        let end = self.list_offset(Side::Source, partition, LATEST)?;
        self.update_model(partition, end)
    }

    /// Reads the source's new batches into the model.
    fn update_model(&mut self, partition: TopicPartition, end: i64) -> Checked {
        let start = self.model(partition).end;
        let (log, _) = self.read(Side::Source, partition, start..end)?;

        let model = self.model(partition);
        for batch in BatchIter::new(&log) {
            model.batches.insert(batch.header.base_offset.0, Bytes::copy_from_slice(batch.bytes));
            model.end = batch.header.next_offset().0;
        }
        Ok(())
    }

    /// Returns the batches that cover `offsets`, and the last stable offset.
    pub(super) fn read(
        &mut self,
        side: Side,
        partition: TopicPartition,
        mut offsets: Range<i64>,
    ) -> Checked<(Vec<u8>, i64)> {
        let mut log = Vec::new();
        let mut stable = 0;
        while !offsets.is_empty() {
            let request = requests::fetch(partition.topic, partition.index, offsets.start, 1 << 20);
            let response = self.retry(side.leader(partition), &request, 11, |response| {
                let data = &response.responses[0].partitions[0];
                let is_empty = data.records.as_ref().is_none_or(Bytes::is_empty);
                // An empty response counts as an error, so that the fetch is retried.
                if is_empty && data.error_code == 0 { -1 } else { data.error_code }
            })?;

            let data = &response.responses[0].partitions[0];
            for batch in BatchIter::new(data.records.as_deref().unwrap_or_default()) {
                log.extend_from_slice(batch.bytes);
                offsets.start = batch.header.next_offset().0;
                stable = data.last_stable_offset;
            }
        }
        Ok((log, stable))
    }

    pub(super) fn list_offset(
        &mut self,
        side: Side,
        partition: TopicPartition,
        timestamp: i64,
    ) -> Checked<i64> {
        let request = requests::list_offsets(partition.topic, partition.index, timestamp);
        Ok(self.execute(side.leader(partition), &request, 5)?.topics[0].partitions[0].offset)
    }

    /// Deletes records of the source, but none of an open transaction.
    pub(super) fn delete_records(&mut self, partition: TopicPartition, offset: i64) -> Checked {
        self.end_transactions()?;
        self.model(partition).start = self.model(partition).start.max(offset);

        let request = requests::delete_records(partition.topic, partition.index, offset, 2_000);
        self.execute(Side::Source.leader(partition), &request, 1).map(drop)
    }

    /// Commits the group's offset and records it in the model. For a commit at the source, the
    /// model also keeps the current end of each partition.
    pub(super) fn commit(
        &mut self,
        side: Side,
        partition: TopicPartition,
        committed_offset: i64,
    ) -> Checked {
        let request =
            requests::commit_offset(GROUP, partition.topic, partition.index, committed_offset);
        self.execute(side.leader(coordinator()), &request, 8)?;

        if side == Side::Source {
            let ends =
                self.models.iter().map(|(partition, model)| (*partition, model.end)).collect();
            self.model(partition).commits.push((committed_offset, ends));
            self.model(partition).committed = Some(committed_offset);
        } else {
            self.model(partition).committed_at_destination = Some(committed_offset);
        }
        Ok(())
    }

    /// Returns the group's offset at the destination.
    pub(super) fn committed(&mut self, partition: TopicPartition) -> Checked<Option<i64>> {
        self.find_coordinator(Side::Destination, requests::GROUP_KEY)?;

        let request = requests::fetch_offset(GROUP, partition.topic, partition.index);
        let response = self.execute(Side::Destination.leader(coordinator()), &request, 7)?;

        let fetched = &response.topics[0].partitions[0];
        // The group commits without a leader epoch, so the destination must not return one.
        if fetched.committed_leader_epoch != -1 {
            return Err(format!("a client sees {fetched:?}"));
        }
        Ok((fetched.committed_offset >= 0).then_some(fetched.committed_offset))
    }

    pub(super) fn try_request(&mut self, action: Action) -> Checked<Option<Response>> {
        let request = protocol::Request { name: "sim".to_owned(), action }.encode();
        Ok(self.call(Side::Destination.leader(EVENTS), &request, 2)?.as_ref().map(Response::decode))
    }

    /// Repeats a mirror command until it succeeds. "Already exists" means that an earlier attempt
    /// did. Only `Describe` returns statuses.
    pub(super) fn request(&mut self, action: Action) -> Checked<Vec<Status>> {
        self.until(&format!("{action:?} succeeds"), |run| {
            Ok(match run.try_request(action.clone())? {
                Some(Response::Described(statuses)) => Some(statuses),
                Some(Response::Failed(_, message)) if !message.contains("already exists") => None,
                response => response.map(|_| Vec::new()),
            })
        })
    }
}
