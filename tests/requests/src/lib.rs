//! Builds the requests of the simulator's clients and of the tests with real processes. A caller changes further
//! fields with `..`.
//!
//! A change to a request changes what every seed of the simulator plays.

#![forbid(unsafe_code)]

use bytes::Bytes;
use millrace_engine::{BatchBuilder, BatchSpec};
use millrace_net::messages::alter_partition_reassignments::{
    AlterPartitionReassignmentsRequest, ReassignablePartition, ReassignableTopic,
};
use millrace_net::messages::create_topics::{
    CreatableTopic, CreatableTopicConfig, CreateTopicsRequest,
};
use millrace_net::messages::delete_records::{
    DeleteRecordsPartition, DeleteRecordsRequest, DeleteRecordsTopic,
};
use millrace_net::messages::delete_topics::DeleteTopicsRequest;
use millrace_net::messages::elect_leaders::ElectLeadersRequest;
use millrace_net::messages::fetch::{FetchPartition, FetchRequest, FetchTopic};
use millrace_net::messages::find_coordinator::FindCoordinatorRequest;
use millrace_net::messages::incremental_alter_configs::{
    AlterConfigsResource, AlterableConfig, IncrementalAlterConfigsRequest,
};
use millrace_net::messages::init_producer_id::InitProducerIdRequest;
use millrace_net::messages::list_offsets::{
    ListOffsetsPartition, ListOffsetsRequest, ListOffsetsTopic,
};
use millrace_net::messages::offset_commit::{
    OffsetCommitRequest, OffsetCommitRequestPartition, OffsetCommitRequestTopic,
};
use millrace_net::messages::offset_fetch::{OffsetFetchRequest, OffsetFetchRequestTopic};
use millrace_net::messages::produce::{PartitionProduceData, ProduceRequest, TopicProduceData};
use millrace_net::messages::write_txn_markers::{
    WritableTxnMarker, WritableTxnMarkerTopic, WriteTxnMarkersRequest,
};
use millrace_replication::ResourceType;

/// The key type of FindCoordinator for a group.
pub const GROUP_KEY: i8 = 0;
/// The key type of FindCoordinator for a transactional id.
pub const TRANSACTION_KEY: i8 = 1;

/// Builds an uncompressed batch of one record without a producer id.
pub fn single_record(timestamp: i64, key: Option<&[u8]>, value: Option<&[u8]>) -> Bytes {
    let mut builder = BatchBuilder::new(BatchSpec::default());
    builder.append(timestamp, key, value, &[]);
    builder.build().expect("it is not compressed")
}

/// Writes a batch with `acks=all`.
pub fn produce(topic: &str, index: i32, batch: Bytes, timeout_ms: i32) -> ProduceRequest {
    let partition_data = vec![PartitionProduceData { index, records: Some(batch) }];
    let topic = TopicProduceData { name: topic.to_owned(), partition_data, ..Default::default() };
    ProduceRequest { transactional_id: None, acks: -1, timeout_ms, topic_data: vec![topic] }
}

/// Reads one partition without waiting and without a session.
pub fn fetch(
    topic: &str,
    partition: i32,
    fetch_offset: i64,
    partition_max_bytes: i32,
) -> FetchRequest {
    let partitions =
        vec![FetchPartition { partition, fetch_offset, partition_max_bytes, ..Default::default() }];
    let topics = vec![FetchTopic { topic: topic.to_owned(), partitions, ..Default::default() }];
    FetchRequest { topics, ..Default::default() }
}

/// Requests the offset for a timestamp, or for one of the special values, as a consumer.
pub fn list_offsets(topic: &str, partition_index: i32, timestamp: i64) -> ListOffsetsRequest {
    let partitions =
        vec![ListOffsetsPartition { partition_index, timestamp, ..Default::default() }];
    let topics = vec![ListOffsetsTopic { name: topic.to_owned(), partitions }];
    ListOffsetsRequest { replica_id: -1, topics, ..Default::default() }
}

/// Deletes the records below `offset`.
pub fn delete_records(
    topic: &str,
    partition_index: i32,
    offset: i64,
    timeout_ms: i32,
) -> DeleteRecordsRequest {
    let partitions = vec![DeleteRecordsPartition { partition_index, offset }];
    let topics = vec![DeleteRecordsTopic { name: topic.to_owned(), partitions }];
    DeleteRecordsRequest { topics, timeout_ms }
}

/// Describes a topic whose replicas the controller places.
pub fn topic(
    name: &str,
    num_partitions: i32,
    replication_factor: i16,
    settings: &[(&str, &str)],
) -> CreatableTopic {
    CreatableTopic {
        name: name.to_owned(),
        num_partitions,
        replication_factor,
        assignments: Vec::new(),
        configs: topic_configs(settings),
    }
}

/// Converts the names and values of a new topic's settings.
pub fn topic_configs<S: AsRef<str>>(settings: &[(S, S)]) -> Vec<CreatableTopicConfig> {
    let config = |(name, value): &(S, S)| CreatableTopicConfig {
        name: name.as_ref().to_owned(),
        value: Some(value.as_ref().to_owned()),
    };
    settings.iter().map(config).collect()
}

/// Creates one topic.
pub fn create_topic(topic: CreatableTopic) -> CreateTopicsRequest {
    CreateTopicsRequest { topics: vec![topic], ..Default::default() }
}

/// Deletes one topic.
pub fn delete_topic(name: &str, timeout_ms: i32) -> DeleteTopicsRequest {
    DeleteTopicsRequest { topic_names: vec![name.to_owned()], timeout_ms, ..Default::default() }
}

/// Changes the settings of one resource.
pub fn alter_configs(
    resource_type: ResourceType,
    name: &str,
    settings: &[(&str, &str)],
) -> IncrementalAlterConfigsRequest {
    let configs = settings.iter().map(|&(name, value)| AlterableConfig {
        name: name.to_owned(),
        config_operation: 0,
        value: Some(value.to_owned()),
    });
    let resources = vec![AlterConfigsResource {
        resource_type: resource_type.id(),
        resource_name: name.to_owned(),
        configs: configs.collect(),
    }];
    IncrementalAlterConfigsRequest { resources, validate_only: false }
}

/// Changes the settings of a topic.
pub fn alter_topic(name: &str, settings: &[(&str, &str)]) -> IncrementalAlterConfigsRequest {
    alter_configs(ResourceType::Topic, name, settings)
}

/// Moves partition 0 to these brokers. `None` cancels its reassignment.
pub fn reassign(topic: &str, replicas: Option<Vec<i32>>) -> AlterPartitionReassignmentsRequest {
    let partitions = vec![ReassignablePartition { partition_index: 0, replicas }];
    let topics = vec![ReassignableTopic { name: topic.to_owned(), partitions }];
    AlterPartitionReassignmentsRequest { topics, ..Default::default() }
}

/// Elects the preferred leader of every partition.
pub fn elect_preferred() -> ElectLeadersRequest {
    ElectLeadersRequest { topic_partitions: None, ..Default::default() }
}

/// Elects any live replica of every partition that has no leader.
pub fn elect_uncleanly() -> ElectLeadersRequest {
    const UNCLEAN: i8 = 1;
    ElectLeadersRequest { election_type: UNCLEAN, topic_partitions: None, timeout_ms: 1_000 }
}

/// Finds a coordinator, up to version 3. The first such request creates the coordinators' topic.
pub fn find_coordinator(key_type: i8, key: &str) -> FindCoordinatorRequest {
    FindCoordinatorRequest { key: key.to_owned(), key_type, ..Default::default() }
}

/// Commits an offset without being a member of the group.
pub fn commit_offset(
    group: &str,
    topic: &str,
    partition_index: i32,
    committed_offset: i64,
) -> OffsetCommitRequest {
    let partition =
        OffsetCommitRequestPartition { partition_index, committed_offset, ..Default::default() };
    let topic = OffsetCommitRequestTopic {
        name: topic.to_owned(),
        partitions: vec![partition],
        ..Default::default()
    };
    OffsetCommitRequest { group_id: group.to_owned(), topics: vec![topic], ..Default::default() }
}

/// Requests a group's offset, up to version 7.
pub fn fetch_offset(group: &str, topic: &str, index: i32) -> OffsetFetchRequest {
    let topic = OffsetFetchRequestTopic { name: topic.to_owned(), partition_indexes: vec![index] };
    OffsetFetchRequest {
        group_id: group.to_owned(),
        topics: Some(vec![topic]),
        ..Default::default()
    }
}

/// Requests the id of an idempotent producer.
pub fn init_producer_id() -> InitProducerIdRequest {
    InitProducerIdRequest {
        transactional_id: None,
        transaction_timeout_ms: 60_000,
        ..Default::default()
    }
}

/// Ends a transaction in one partition, as its coordinator would.
pub fn write_marker(
    topic: &str,
    index: i32,
    producer_id: i64,
    is_commit: bool,
) -> WriteTxnMarkersRequest {
    let topic = WritableTxnMarkerTopic { name: topic.to_owned(), partition_indexes: vec![index] };
    let marker = WritableTxnMarker {
        producer_id,
        transaction_result: is_commit,
        topics: vec![topic],
        ..Default::default()
    };
    WriteTxnMarkersRequest { markers: vec![marker] }
}
