//! The client's requests to both clusters. Each is retried until it succeeds.

use std::ops::Range;

use bytes::Bytes;
use millrace_coordinator::partition_of;
use millrace_engine::{BatchBuilder, BatchFlags, BatchIter, BatchSpec, ProducerId, ProducerStamp};
use millrace_mirror::protocol::{self, Action, Response, Status};
use millrace_net::messages::{
    alter_partition_reassignments as reassign, create_partitions, create_topics, delete_records,
    elect_leaders, fetch, find_coordinator, incremental_alter_configs as configs, init_producer_id,
    list_offsets, offset_commit, offset_fetch, produce, write_txn_markers as markers,
};
use millrace_net::{ErrorCode, Request};
use millrace_world::Rng;

use super::{Checked, EVENTS, KEYED, Model, Place, Run, Side};
use crate::cluster::node::id_of;
use crate::cluster::script::Script as _;
use crate::cluster::tier::EARLY_MS;

const GROUP: &str = "readers";

fn coordinator() -> Place {
    ("__consumer_offsets", partition_of(GROUP, 2))
}

/// Builds a batch of a producer with a base sequence. Its records have one of four keys.
pub(super) fn batch(
    rng: &mut Rng,
    (id, base_sequence): (i64, i32),
    transactional: bool,
    count: i32,
) -> Bytes {
    let producer = ProducerStamp { id: ProducerId(id), epoch: 0, base_sequence };
    let flags = BatchFlags { transactional, ..BatchFlags::default() };
    let mut builder = BatchBuilder::new(BatchSpec { flags, producer, ..BatchSpec::default() });
    for _ in 0..count {
        let value = rng.word().to_be_bytes().repeat(1 + rng.index(20));
        builder.append(EARLY_MS, Some(&[value[0] % 4]), Some(&value), &[]);
    }
    builder.build().expect("it is not compressed")
}

fn produce_request((topic, index): Place, batch: &Bytes) -> produce::ProduceRequest {
    let partition_data =
        vec![produce::PartitionProduceData { index, records: Some(batch.clone()) }];
    let topic =
        produce::TopicProduceData { name: topic.to_owned(), partition_data, ..Default::default() };
    let is_transactional = BatchIter::new(batch).any(|it| it.header.is_transactional());
    let transactional_id = is_transactional.then(|| "sim".to_owned());
    produce::ProduceRequest {
        transactional_id,
        acks: -1,
        timeout_ms: 2_000,
        topic_data: vec![topic],
    }
}

impl Run {
    /// Sends a request to a partition's leader, or else to the first node of its cluster.
    fn call<R: Request>(
        &mut self,
        (side, place): (Side, Place),
        request: &R,
        version: i16,
    ) -> Checked<Option<R::Response>> {
        let (image, first) = match side {
            Side::Source => (&self.source_image, self.source_nodes().start),
            Side::Destination => (self.cluster.image(), 0),
        };
        let leader =
            image.partition(place.0, place.1).and_then(|it| usize::try_from(it.leader.0 - 1).ok());
        self.call_node(leader.unwrap_or(first), request, version)
    }

    /// Repeats a request until `code_of` finds no error in the response.
    fn retry<R: Request>(
        &mut self,
        to: (Side, Place),
        (request, version): (&R, i16),
        code_of: impl Fn(&R::Response) -> i16,
    ) -> Checked<R::Response> {
        // An earlier attempt may have had the effect.
        let done = [ErrorCode::None, ErrorCode::TopicAlreadyExists, ErrorCode::InvalidPartitions];
        let mut last = 0;
        let result = self.until(&format!("{:?} succeeds at {to:?}", R::KEY), |run| {
            let response = run.call(to, request, version)?.inspect(|it| last = code_of(it));
            Ok(response.filter(|_| done.map(ErrorCode::code).contains(&last)))
        });
        result.map_err(|violation| format!("{violation}; the last error is {last}"))
    }

    fn model(&mut self, place: Place) -> &mut Model {
        self.models.entry(place).or_default()
    }

    /// Waits for both clusters, and creates the source's first topics.
    pub(super) fn begin(&mut self) -> Checked {
        self.wait("both clusters serve", |run| {
            let live = run.source_image.live_brokers().chain(run.cluster.image().live_brokers());
            live.count() == run.cluster.nodes.len()
        })?;
        self.settings.replication_factor = i16::try_from(self.cluster.terms.nodes).ok();
        self.find_coordinator(Side::Source, 0)?;
        self.find_coordinator(Side::Source, 1)?;
        self.create_topic(EVENTS)
    }

    fn find_coordinator(&mut self, side: Side, key_type: i8) -> Checked {
        let request = find_coordinator::FindCoordinatorRequest {
            key: GROUP.to_owned(),
            key_type,
            ..Default::default()
        };
        self.retry((side, EVENTS), (&request, 3), |it| it.error_code).map(drop)
    }

    pub(super) fn create_topic(&mut self, place: Place) -> Checked {
        let policy = if place == KEYED { "compact" } else { "delete" };
        let settings = [
            ("cleanup.policy", policy),
            ("internal.segment.bytes", "700"),
            ("min.insync.replicas", "2"),
        ];
        let configs = settings.map(|(name, value)| create_topics::CreatableTopicConfig {
            name: name.to_owned(),
            value: Some(value.to_owned()),
        });
        let topic = create_topics::CreatableTopic {
            name: place.0.to_owned(),
            num_partitions: 1,
            replication_factor: i16::try_from(self.source_nodes().len()).expect("there are few"),
            assignments: Vec::new(),
            configs: configs.to_vec(),
        };
        let request =
            create_topics::CreateTopicsRequest { topics: vec![topic], ..Default::default() };
        self.retry((Side::Source, place), (&request, 5), |it| it.topics[0].error_code)?;
        self.produce(place, 0)
    }

    pub(super) fn add_partition(&mut self) -> Checked {
        let topic = create_partitions::CreatePartitionsTopic {
            name: EVENTS.0.to_owned(),
            count: 2,
            assignments: None,
        };
        let request = create_partitions::CreatePartitionsRequest {
            topics: vec![topic],
            ..Default::default()
        };
        self.retry((Side::Source, EVENTS), (&request, 2), |it| it.results[0].error_code)?;
        self.produce((EVENTS.0, 1), 0)
    }

    pub(super) fn set_segment_bytes(&mut self, side: Side, bytes: u32) -> Checked {
        let size = configs::AlterableConfig {
            name: "internal.segment.bytes".to_owned(),
            config_operation: 0,
            value: Some(bytes.to_string()),
        };
        let resources = vec![configs::AlterConfigsResource {
            resource_type: 2,
            resource_name: EVENTS.0.to_owned(),
            configs: vec![size],
        }];
        let request = configs::IncrementalAlterConfigsRequest { resources, validate_only: false };
        self.retry((side, EVENTS), (&request, 1), |it| it.responses[0].error_code).map(drop)
    }

    /// Moves the source's leader back and forth, so that its epoch may pass the destination's.
    pub(super) fn elect_often(&mut self) -> Checked {
        let mut replicas: Vec<i32> = self.source_nodes().map(|it| id_of(it).0).collect();
        for _ in 0..self.rng().below(25) {
            replicas.reverse();
            let partitions = vec![reassign::ReassignablePartition {
                partition_index: 0,
                replicas: Some(replicas.clone()),
            }];
            let topics =
                vec![reassign::ReassignableTopic { name: EVENTS.0.to_owned(), partitions }];
            let request =
                reassign::AlterPartitionReassignmentsRequest { topics, ..Default::default() };
            self.call_node(self.source_nodes().start, &request, 0)?;
            let request =
                elect_leaders::ElectLeadersRequest { topic_partitions: None, ..Default::default() };
            self.call_node(self.source_nodes().start, &request, 2)?;
        }
        self.produce(EVENTS, 0)
    }

    pub(super) fn producer_id(&mut self) -> Checked<i64> {
        let request = init_producer_id::InitProducerIdRequest {
            transactional_id: None,
            ..Default::default()
        };
        Ok(self.retry((Side::Destination, EVENTS), (&request, 2), |it| it.error_code)?.producer_id)
    }

    /// Writes a batch or a marker of a random producer. Only producer 0 has no transactions.
    pub(super) fn write(&mut self, place: Place) -> Checked {
        let producer = if place == KEYED { 0 } else { self.rng().below(3).cast_signed() };
        if self.model(place).open.contains(&producer) && self.rng().chance(600) {
            return self.end_transaction(place, producer);
        }
        self.produce(place, producer)
    }

    pub(super) fn produce(&mut self, place: Place, producer: i64) -> Checked {
        let count =
            if place == KEYED || producer == 0 { 1 } else { [1, 2, 3][self.rng().index(3)] };
        self.produce_batch(place, producer, count)
    }

    pub(super) fn produce_batch(&mut self, place: Place, producer: i64, count: i32) -> Checked {
        let next = self.model(place).sequences.entry(producer).or_default();
        let sequence = std::mem::replace(next, *next + count);
        self.model(place).open.extend((producer > 0).then_some(producer));
        let batch = batch(self.rng(), (producer, sequence), producer > 0, count);
        let offset = self.append(Side::Source, place, &batch)?;
        self.learn(place, offset + 1)
    }

    pub(super) fn append(&mut self, side: Side, place: Place, batch: &Bytes) -> Checked<i64> {
        let request = produce_request(place, batch);
        let response = self.retry((side, place), (&request, 9), |it| {
            it.responses[0].partition_responses[0].error_code
        })?;
        Ok(response.responses[0].partition_responses[0].base_offset)
    }

    pub(super) fn expect_read_only(&mut self) -> Checked {
        let request = produce_request(EVENTS, &batch(self.rng(), (7, 0), false, 1));
        match self.call((Side::Destination, EVENTS), &request, 9)? {
            Some(it) if it.responses[0].partition_responses[0].error_code == 0 => {
                Err("a mirrored topic accepts a producer's batch".to_owned())
            }
            _ => Ok(()),
        }
    }

    pub(super) fn end_transactions(&mut self) -> Checked {
        let open =
            self.models.iter().flat_map(|(place, it)| it.open.iter().map(|id| (*place, *id)));
        open.collect::<Vec<_>>()
            .into_iter()
            .try_for_each(|(place, id)| self.end_transaction(place, id))
    }

    /// Writes the marker as a coordinator would.
    fn end_transaction(&mut self, place: Place, producer_id: i64) -> Checked {
        let topics = vec![markers::WritableTxnMarkerTopic {
            name: place.0.to_owned(),
            partition_indexes: vec![place.1],
        }];
        let transaction_result = self.rng().chance(600);
        let marker = markers::WritableTxnMarker {
            producer_id,
            transaction_result,
            topics,
            ..Default::default()
        };
        let request = markers::WriteTxnMarkersRequest { markers: vec![marker] };
        self.retry((Side::Source, place), (&request, 1), |it| {
            it.markers[0].topics[0].partitions[0].error_code
        })?;
        self.model(place).open.remove(&producer_id);
        let end = self.list_offset(Side::Source, place, -1)?;
        self.learn(place, end)
    }

    /// Reads the source's new batches into the model.
    fn learn(&mut self, place: Place, end: i64) -> Checked {
        let known = self.model(place).end;
        let (log, _) = self.read(Side::Source, place, known..end)?;
        let model = self.model(place);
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
        place: Place,
        mut offsets: Range<i64>,
    ) -> Checked<(Vec<u8>, i64)> {
        let (mut log, mut stable) = (Vec::new(), 0);
        while !offsets.is_empty() {
            let partitions = vec![fetch::FetchPartition {
                partition: place.1,
                fetch_offset: offsets.start,
                partition_max_bytes: 1 << 20,
                ..Default::default()
            }];
            let topics = vec![fetch::FetchTopic {
                topic: place.0.to_owned(),
                partitions,
                ..Default::default()
            }];
            let request = fetch::FetchRequest { topics, ..Default::default() };
            let response = self.retry((side, place), (&request, 11), |it| {
                let data = &it.responses[0].partitions[0];
                let is_empty = data.records.as_ref().is_none_or(Bytes::is_empty);
                if is_empty && data.error_code == 0 { -1 } else { data.error_code }
            })?;
            let data = &response.responses[0].partitions[0];
            for batch in BatchIter::new(data.records.as_deref().unwrap_or_default()) {
                log.extend_from_slice(batch.bytes);
                (offsets.start, stable) = (batch.header.next_offset().0, data.last_stable_offset);
            }
        }
        Ok((log, stable))
    }

    pub(super) fn list_offset(&mut self, side: Side, place: Place, timestamp: i64) -> Checked<i64> {
        let partitions = vec![list_offsets::ListOffsetsPartition {
            partition_index: place.1,
            timestamp,
            ..Default::default()
        }];
        let topics = vec![list_offsets::ListOffsetsTopic { name: place.0.to_owned(), partitions }];
        let request =
            list_offsets::ListOffsetsRequest { replica_id: -1, topics, ..Default::default() };
        let response =
            self.retry((side, place), (&request, 5), |it| it.topics[0].partitions[0].error_code)?;
        Ok(response.topics[0].partitions[0].offset)
    }

    /// Deletes records of the source, but none of an open transaction.
    pub(super) fn delete_records(&mut self, place: Place, offset: i64) -> Checked {
        self.end_transactions()?;
        self.model(place).start = self.model(place).start.max(offset);
        let partitions =
            vec![delete_records::DeleteRecordsPartition { partition_index: place.1, offset }];
        let topics =
            vec![delete_records::DeleteRecordsTopic { name: place.0.to_owned(), partitions }];
        let request = delete_records::DeleteRecordsRequest { topics, timeout_ms: 2_000 };
        self.retry((Side::Source, place), (&request, 1), |it| it.topics[0].partitions[0].error_code)
            .map(drop)
    }

    pub(super) fn commit(&mut self, side: Side, place: Place, committed_offset: i64) -> Checked {
        let partitions = vec![offset_commit::OffsetCommitRequestPartition {
            partition_index: place.1,
            committed_offset,
            ..Default::default()
        }];
        let topics = vec![offset_commit::OffsetCommitRequestTopic {
            name: place.0.to_owned(),
            partitions,
            ..Default::default()
        }];
        let request = offset_commit::OffsetCommitRequest {
            group_id: GROUP.to_owned(),
            topics,
            ..Default::default()
        };
        self.retry((side, coordinator()), (&request, 8), |it| {
            it.topics[0].partitions[0].error_code
        })?;
        if side == Side::Source {
            let ends = self.models.iter().map(|(place, model)| (*place, model.end)).collect();
            self.model(place).commits.push((committed_offset, ends));
        }
        let Model { committed, committed_here, .. } = self.model(place);
        *(if side == Side::Source { committed } else { committed_here }) = Some(committed_offset);
        Ok(())
    }

    /// Returns the group's offset at the destination.
    pub(super) fn committed(&mut self, place: Place) -> Checked<Option<i64>> {
        self.find_coordinator(Side::Destination, 0)?;
        let topics = vec![offset_fetch::OffsetFetchRequestTopic {
            name: place.0.to_owned(),
            partition_indexes: vec![place.1],
        }];
        let request = offset_fetch::OffsetFetchRequest {
            group_id: GROUP.to_owned(),
            topics: Some(topics),
            ..Default::default()
        };
        let response =
            self.retry((Side::Destination, coordinator()), (&request, 7), |it| it.error_code)?;
        match &response.topics[0].partitions[0] {
            it if it.committed_leader_epoch != -1 => Err(format!("a client sees {it:?}")),
            it => Ok((it.committed_offset >= 0).then_some(it.committed_offset)),
        }
    }

    pub(super) fn try_request(&mut self, action: Action) -> Checked<Option<Response>> {
        let request = protocol::Request { name: "sim".to_owned(), action }.encode();
        Ok(self.call((Side::Destination, EVENTS), &request, 2)?.as_ref().map(Response::decode))
    }

    pub(super) fn request(&mut self, action: Action) -> Checked<Vec<Status>> {
        self.until(&format!("{action:?} succeeds"), |run| {
            Ok(match run.try_request(action.clone())? {
                Some(Response::Described(all)) => Some(all),
                Some(Response::Failed(_, why)) if !why.contains("already exists") => None,
                response => response.map(|_| Vec::new()),
            })
        })
    }
}
