//! The requests whose cost is counted. Every response is checked, so an error cannot pass as cheap.

use anyhow::{Context as _, Result, ensure};
use millrace_client::{Connection, Security};
use millrace_engine::{BatchBuilder, BatchSpec, ProducerId, ProducerStamp};
use millrace_net::header::{read_response, request_frame};
use millrace_net::messages::fetch::{FetchPartition, FetchRequest, FetchResponse, FetchTopic};
use millrace_net::messages::find_coordinator::FindCoordinatorRequest;
use millrace_net::messages::offset_commit::{
    OffsetCommitRequest, OffsetCommitRequestPartition, OffsetCommitRequestTopic,
};
use millrace_net::messages::produce::{PartitionProduceData, ProduceRequest, TopicProduceData};

use super::callgrind::{Profiled, await_idle};
use crate::run::broker::CLIENT_ID;

/// The version of Produce and Fetch. It is the last one that has topic names.
const VERSION: i16 = 12;
const GROUP: &str = "budgets";

/// A producer and a consumer of one partition.
pub(super) struct Traffic {
    topic: String,
    producer: Connection,
    consumer: Connection,
    /// The number of records that have been sent.
    records: i32,
    session_id: i32,
    /// The next epoch of the consumer's fetch session.
    session_epoch: i32,
}

impl Traffic {
    pub(super) fn open(address: &str, security: &Security, topic: &str) -> Result<Self> {
        let open = || Connection::open(address, security, CLIENT_ID);
        let topic = topic.to_owned();
        Ok(Self {
            topic,
            producer: open()?,
            consumer: open()?,
            records: 0,
            session_id: 0,
            session_epoch: 0,
        })
    }

    /// Sends `requests` requests in one write, each with `records` records of 200 bytes. They are
    /// idempotent and have `acks=all`, as those of a Java producer with default settings.
    pub(super) fn produce(&mut self, requests: u32, records: i32) -> Result<()> {
        let mut frames = Vec::new();
        let mut offsets = Vec::new();
        let now_ms = jiff::Timestamp::now().as_second() * 1000;

        for _ in 0..requests {
            let producer =
                ProducerStamp { id: ProducerId(1), epoch: 0, base_sequence: self.records };
            let mut batch = BatchBuilder::new(BatchSpec { producer, ..BatchSpec::default() });
            for _ in 0..records {
                batch.append(now_ms, None, Some(&[b'x'; 200]), &[]);
            }

            let partition = PartitionProduceData { index: 0, records: Some(batch.build()?) };
            let topic_data = vec![TopicProduceData {
                name: self.topic.clone(),
                partition_data: vec![partition],
                ..Default::default()
            }];
            let request =
                ProduceRequest { acks: -1, timeout_ms: 30_000, topic_data, ..Default::default() };
            frames.extend(request_frame(&request, VERSION, 0, Some(CLIENT_ID)));
            offsets.push(i64::from(self.records));
            self.records += records;
        }

        self.producer.send_frames(&frames)?;
        for offset in offsets {
            let (_, response) =
                read_response::<ProduceRequest>(&self.producer.read_frame()?, VERSION)?;
            let mut results =
                response.responses.iter().flat_map(|topic| &topic.partition_responses);
            ensure!(
                results.any(|partition| partition.base_offset == offset),
                "Produce failed: {response:?}"
            );
        }
        Ok(())
    }

    /// Fetches the last record, which is already there.
    pub(super) fn fetch(&mut self) -> Result<()> {
        if self.records == 0 {
            self.produce(1, 1)?;
        }
        let response = self.consumer.call(&self.fetch_request(self.records - 1), VERSION)?;
        self.on_fetched(&response)
    }

    /// Starts a long poll, and then produces the record that completes it.
    pub(super) fn tail(&mut self, brokers: &[Profiled]) -> Result<()> {
        let sent = self.consumer.send(&self.fetch_request(self.records), VERSION)?;
        await_idle(brokers)?;
        self.produce(1, 1)?;
        let response = self.consumer.receive::<FetchRequest>(sent)?;
        self.on_fetched(&response)
    }

    fn fetch_request(&self, offset: i32) -> FetchRequest {
        let partitions = vec![FetchPartition {
            fetch_offset: offset.into(),
            partition_max_bytes: 1 << 20,
            ..Default::default()
        }];
        FetchRequest {
            max_wait_ms: 30_000,
            min_bytes: 1,
            session_id: self.session_id,
            session_epoch: self.session_epoch,
            topics: vec![FetchTopic {
                topic: self.topic.clone(),
                partitions,
                ..Default::default()
            }],
            ..Default::default()
        }
    }

    /// Checks that a response starts with the last produced record, and advances the session.
    fn on_fetched(&mut self, response: &FetchResponse) -> Result<()> {
        let mut partitions = response.responses.iter().flat_map(|topic| &topic.partitions);
        // A batch begins with its base offset, which has eight bytes.
        let first_bytes =
            partitions.find_map(|partition| partition.records.as_ref()?.first_chunk());
        let base_offset =
            first_bytes.with_context(|| format!("Fetch returned no record: {response:?}"))?;
        ensure!(
            i64::from_be_bytes(*base_offset) == i64::from(self.records - 1),
            "Fetch returned the wrong record"
        );

        self.session_id = response.session_id;
        self.session_epoch += 1;
        Ok(())
    }

    /// Makes the broker create the offsets topic.
    pub(super) fn find_coordinator(&mut self) -> Result<()> {
        let request = FindCoordinatorRequest { key: GROUP.to_owned(), ..Default::default() };
        self.consumer.call(&request, 3)?;
        Ok(())
    }

    /// Commits the offset of the partition.
    pub(super) fn commit(&mut self) -> Result<()> {
        let topics = vec![OffsetCommitRequestTopic {
            name: self.topic.clone(),
            partitions: vec![OffsetCommitRequestPartition::default()],
            ..Default::default()
        }];
        let request =
            OffsetCommitRequest { group_id: GROUP.to_owned(), topics, ..Default::default() };

        let response = self.consumer.call(&request, 9)?;
        let mut results = response.topics.iter().flat_map(|topic| &topic.partitions);
        ensure!(
            results.any(|partition| partition.error_code == 0),
            "OffsetCommit failed: {response:?}"
        );
        Ok(())
    }
}
