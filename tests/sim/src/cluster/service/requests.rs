//! The scripted client's requests. Each is retried until it succeeds.

use bytes::Bytes;
use millrace_engine::{BatchBuilder, BatchSpec};
use millrace_net::messages::create_topics::{
    CreatableTopic, CreatableTopicConfig, CreateTopicsRequest,
};
use millrace_net::messages::fetch::{FetchPartition, FetchRequest, FetchTopic};
use millrace_net::messages::find_coordinator::FindCoordinatorRequest;
use millrace_net::messages::offset_commit::{
    OffsetCommitRequest, OffsetCommitRequestPartition, OffsetCommitRequestTopic,
};
use millrace_net::messages::produce::{PartitionProduceData, ProduceRequest, TopicProduceData};
use millrace_net::{ErrorCode, Request};

use super::{RETRY_MS, Run};
use crate::cluster::node::leader_index;
use crate::cluster::script::Script as _;
use crate::cluster::tier::{Checked, EARLY_MS};
use crate::cluster::{HEALING_NS, REPLICAS};

const PROBED: &str = "probed";
const PROBED_PARTITIONS: i32 = 2;
const GROUP: &str = "probes";

/// Where a request goes.
#[derive(Clone, Copy, Debug)]
pub(super) enum Target {
    Node(usize),
    Leader(&'static str, i32),
}

/// Builds a batch of one record.
pub(super) fn batch(key: u64, value: &[u8]) -> Bytes {
    let mut builder = BatchBuilder::new(BatchSpec::default());
    builder.append(EARLY_MS, Some(&key.to_be_bytes()), Some(value), &[]);
    builder.build().expect("it is not compressed")
}

pub(super) fn config((name, value): (&str, &str)) -> CreatableTopicConfig {
    CreatableTopicConfig { name: name.to_owned(), value: Some(value.to_owned()) }
}

/// Builds a request that writes a batch with `acks=all`.
pub(super) fn produce_request(topic: &str, index: i32, batch: Bytes) -> ProduceRequest {
    let partition_data = vec![PartitionProduceData { index, records: Some(batch) }];
    let topic_data =
        vec![TopicProduceData { name: topic.to_owned(), partition_data, ..Default::default() }];
    ProduceRequest { transactional_id: None, acks: -1, timeout_ms: 30_000, topic_data }
}

pub(super) fn fetch_request(topic: &str, partition: i32, fetch_offset: i64) -> FetchRequest {
    let partitions = vec![FetchPartition {
        partition,
        fetch_offset,
        partition_max_bytes: 1 << 10,
        ..Default::default()
    }];
    let topics = vec![FetchTopic { topic: topic.to_owned(), partitions, ..Default::default() }];
    FetchRequest { topics, ..Default::default() }
}

impl Run {
    /// Repeats a request until `code_of` finds no error in the response.
    pub(super) fn retry<R: Request>(
        &mut self,
        target: Target,
        request: &R,
        version: i16,
        code_of: impl Fn(&R::Response) -> i16,
    ) -> Checked<R::Response> {
        let describe = |error: Option<ErrorCode>, violation: String| {
            format!("{:?} at {target:?} gets {error:?}: {violation}", R::KEY)
        };
        let deadline = self.cluster.now + HEALING_NS;
        let mut error = None;

        while self.cluster.now < deadline {
            let node = match target {
                Target::Node(node) => node,
                Target::Leader(topic, index) => {
                    leader_index(self.cluster.image(), topic, index).unwrap_or(0)
                }
            };
            let response = self.call_node(node, request, version);
            if let Some(response) = response.map_err(|violation| describe(error, violation))? {
                error = ErrorCode::from_code(code_of(&response));
                self.trace(format_args!("{:?} at {target:?} gets {error:?}", R::KEY));
                // An earlier attempt may have created the topic.
                if matches!(error, Some(ErrorCode::None | ErrorCode::TopicAlreadyExists)) {
                    return Ok(response);
                }
            }
            self.retries += 1;
            self.pause(RETRY_MS).map_err(|violation| describe(error, violation))?;
        }
        Err(describe(error, "it never succeeds".to_owned()))
    }

    pub(super) fn create_topic(&mut self, node: usize, topic: CreatableTopic) -> Checked {
        let request = CreateTopicsRequest { topics: vec![topic], ..Default::default() };
        self.retry(Target::Node(node), &request, 5, |response| response.topics[0].error_code)
            .map(drop)
    }

    pub(super) fn create_replicated_topic(&mut self, name: &str, num_partitions: i32) -> Checked {
        let topic = CreatableTopic {
            name: name.to_owned(),
            num_partitions,
            replication_factor: i16::try_from(REPLICAS).expect("there are few"),
            configs: vec![config(("min.insync.replicas", "2"))],
            assignments: Vec::new(),
        };
        self.create_topic(0, topic)
    }

    /// Creates the probed topic and the offsets topic.
    pub(super) fn prepare_probes(&mut self) -> Checked {
        self.create_replicated_topic(PROBED, PROBED_PARTITIONS)?;
        let request = FindCoordinatorRequest { key: GROUP.to_owned(), ..Default::default() };
        self.retry(Target::Node(0), &request, 3, |response| response.error_code).map(drop)
    }

    /// Writes and reads a record in each probed partition, and commits an offset.
    pub(super) fn probe(&mut self) -> Checked {
        for index in 0..PROBED_PARTITIONS {
            let offset =
                self.write(Target::Leader(PROBED, index), PROBED, index, batch(0, b"probe"))?;
            self.read(PROBED, index, offset)?;
        }
        self.commit()
    }

    /// Writes a batch with `acks=all`, and returns its offset.
    pub(super) fn write(
        &mut self,
        target: Target,
        topic: &str,
        index: i32,
        batch: Bytes,
    ) -> Checked<i64> {
        let request = produce_request(topic, index, batch);
        let response = self.retry(target, &request, 9, |response| {
            response.responses[0].partition_responses[0].error_code
        })?;
        Ok(response.responses[0].partition_responses[0].base_offset)
    }

    pub(super) fn read(
        &mut self,
        topic: &'static str,
        partition: i32,
        fetch_offset: i64,
    ) -> Checked {
        let request = fetch_request(topic, partition, fetch_offset);
        self.retry(Target::Leader(topic, partition), &request, 12, |response| {
            let data = &response.responses[0].partitions[0];
            if data.error_code == 0 && data.records.as_ref().is_none_or(Bytes::is_empty) {
                ErrorCode::OffsetNotAvailable.code()
            } else {
                data.error_code
            }
        })
        .map(drop)
    }

    fn commit(&mut self) -> Checked {
        let topics = vec![OffsetCommitRequestTopic {
            name: PROBED.to_owned(),
            partitions: vec![OffsetCommitRequestPartition::default()],
            ..Default::default()
        }];
        let request =
            OffsetCommitRequest { group_id: GROUP.to_owned(), topics, ..Default::default() };

        let coordinator = Target::Leader("__consumer_offsets", 0);
        self.retry(coordinator, &request, 8, |response| response.topics[0].partitions[0].error_code)
            .map(drop)
    }
}
