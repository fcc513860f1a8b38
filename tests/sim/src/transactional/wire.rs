//! Builds the requests of the transactional clients and classifies their errors.

use std::path::PathBuf;

use millrace_engine::{BatchBuilder, BatchFlags, BatchSpec, ProducerStamp};
use millrace_groups::partition_of;
use millrace_net::ErrorCode;
use millrace_net::messages::create_topics::CreateTopicsRequest;
use millrace_net::messages::describe_producers::{DescribeProducersRequest, TopicRequest};
use millrace_net::messages::fetch::FetchRequest;
use millrace_net::messages::init_producer_id::InitProducerIdRequest;
use millrace_net::messages::list_offsets::ListOffsetsRequest;
use millrace_net::messages::offset_commit::OffsetCommitRequest;
use millrace_net::messages::offset_fetch::OffsetFetchRequest;
use millrace_net::messages::produce::ProduceRequest;
use millrace_net::messages::txn_offset_commit::{
    TxnOffsetCommitRequest, TxnOffsetCommitRequestPartition, TxnOffsetCommitRequestTopic,
};
use millrace_net::messages::update_features::{FeatureUpdateKey, UpdateFeaturesRequest};
use millrace_requests as requests;
use millrace_transactions::records::transaction_log_key::TransactionLogKey;
use millrace_transactions::records::transaction_log_value::TransactionLogValue;
use millrace_wire::Writer;

use super::{Configured, Profile};
use crate::setup::LOG_DIR;

/// The topic's name.
pub(crate) const TOPIC: &str = "ledger";
/// The topic's partition count.
pub(super) const PARTITIONS: i32 = 3;
/// The transactional id that all processes have.
pub(super) const ID: &str = "bookkeeper";
/// The group whose offset is committed in transactions.
pub(super) const GROUP: &str = "books";
/// The internal topics. The workload creates them, so that they are as durable as its own.
const STATES: &str = "__transaction_state";
const OFFSETS: &str = "__consumer_offsets";
/// The group commits the numbers of transactions, which may exceed the end of any log. An unclean
/// election would move them back for every topic but an internal one.
const COMMITTED_TOPIC: &str = OFFSETS;
const STATE_PARTITIONS: i32 = 2;
/// The producer id of [`initial_segment`]; no run gives out as many.
pub(super) const OLD_PRODUCER: i64 = 900_000_000;
/// The key and the value of a filler record.
pub(super) const FILLER: &str = "-";
const TIMESTAMP_MS: i64 = 1_767_139_200_000;
const FETCH_BYTES: i32 = 1 << 20;

/// Returns the partition that stores the transactional id.
pub(super) fn coordinator() -> (&'static str, i32) {
    (STATES, partition_of(ID, STATE_PARTITIONS))
}

/// Returns the partition that stores the group, if the offsets topic has this many.
pub(super) fn group_coordinator(partitions: Option<i32>) -> (&'static str, i32) {
    (OFFSETS, partition_of(GROUP, partitions.unwrap_or(1)))
}

pub(super) fn coordinator_directory() -> PathBuf {
    let (topic, index) = coordinator();
    directory(topic, index)
}

/// Returns a partition's path in the first log directory.
pub(super) fn directory(topic: &str, index: i32) -> PathBuf {
    format!("{LOG_DIR}/{topic}-{index}").into()
}

/// Builds the request that creates all topics of the workload.
pub(super) fn create_topics_request(profile: &Profile) -> CreateTopicsRequest {
    let min_isr = if profile.replicas > 1 { "2" } else { "1" };
    let common = [("millrace.durability", "group-commit"), ("min.insync.replicas", min_isr)];
    let common = if profile.configured == Configured::None { &[] } else { &common[..] };
    let topic = |name: &str, partitions: i32, own: &[(&str, &str)]| {
        requests::topic(name, partitions, profile.replicas, &[common, own].concat())
    };

    let compact = ("cleanup.policy", "compact");
    let busy = [compact, ("segment.ms", "150"), ("min.cleanable.dirty.ratio", "0")];
    let ledger = if profile.is_compacted { &busy[..] } else { &[] };
    let mut states = topic(STATES, STATE_PARTITIONS, &[compact]);
    if profile.configured == Configured::AllButStates {
        states.configs.retain(|config| config.name != "millrace.durability");
    }
    let mut topics = vec![states, topic(TOPIC, PARTITIONS, ledger)];
    topics.extend(profile.offsets.map(|partitions| topic(OFFSETS, partitions, &[compact])));
    CreateTopicsRequest { topics, timeout_ms: 10_000, validate_only: false }
}

/// Returns the path and the content of a coordinator segment in which the id has this epoch.
pub(super) fn initial_segment(producer_epoch: i16) -> (PathBuf, Vec<u8>) {
    let mut key = Writer::new();
    let mut value = Writer::new();
    key.i16(TransactionLogKey::TYPE);
    TransactionLogKey { transactional_id: ID.to_owned() }.encode(&mut key, 0);

    let state = TransactionLogValue {
        producer_id: OLD_PRODUCER,
        producer_epoch,
        transaction_last_update_timestamp_ms: TIMESTAMP_MS,
        ..TransactionLogValue::default()
    };
    let version = 1;
    value.i16(version);
    state.encode(&mut value, version);

    let mut builder = BatchBuilder::new(BatchSpec::default());
    builder.append(TIMESTAMP_MS, Some(&key.into_vec()), Some(&value.into_vec()), &[]);
    let path = coordinator_directory().join(format!("{:020}.log", 0));
    (path, builder.build().expect("no codec").to_vec())
}

/// Builds an InitProducerId request, with the previous id and epoch if there are any.
pub(super) fn init_request(before: Option<(i64, i16)>, timeout_ms: i32) -> InitProducerIdRequest {
    let (producer_id, producer_epoch) = before.unwrap_or((-1, -1));
    InitProducerIdRequest {
        transactional_id: Some(ID.to_owned()),
        transaction_timeout_ms: timeout_ms,
        producer_id,
        producer_epoch,
    }
}

/// Builds the request that lowers `transaction.version` to 1, or raises it to 2.
pub(super) fn version_request(level: i16) -> UpdateFeaturesRequest {
    const UPGRADE: i8 = 1;
    const SAFE_DOWNGRADE: i8 = 2;

    let update = FeatureUpdateKey {
        feature: "transaction.version".to_owned(),
        max_version_level: level,
        upgrade_type: if level == 2 { UPGRADE } else { SAFE_DOWNGRADE },
        ..FeatureUpdateKey::default()
    };
    UpdateFeaturesRequest { feature_updates: vec![update], ..UpdateFeaturesRequest::default() }
}

/// Builds the request that describes a partition's producers.
pub(super) fn describe_producers_request(partition: i32) -> DescribeProducersRequest {
    let topic = TopicRequest { name: TOPIC.to_owned(), partition_indexes: vec![partition] };
    DescribeProducersRequest { topics: vec![topic] }
}

/// Builds a Produce request with one record. Without a `stamp`, it is outside any transaction.
pub(super) fn produce_request(
    partition: i32,
    number: Option<u64>,
    stamp: Option<ProducerStamp>,
) -> ProduceRequest {
    let mut builder = BatchBuilder::new(BatchSpec {
        flags: BatchFlags { transactional: stamp.is_some(), ..BatchFlags::default() },
        producer: stamp.unwrap_or_default(),
        ..BatchSpec::default()
    });
    let text = number.map_or_else(|| FILLER.to_owned(), |number| number.to_string());
    builder.append(TIMESTAMP_MS, Some(text.as_bytes()), Some(text.as_bytes()), &[]);
    let batch = builder.build().expect("no codec");
    ProduceRequest {
        transactional_id: Some(ID.to_owned()),
        ..requests::produce(TOPIC, partition, batch, 30_000)
    }
}

/// Builds a transactional commit of the group's offset.
pub(super) fn commit_request(
    producer_id: i64,
    producer_epoch: i16,
    offset: i64,
) -> TxnOffsetCommitRequest {
    let part = TxnOffsetCommitRequestPartition {
        committed_offset: offset,
        committed_leader_epoch: -1,
        ..TxnOffsetCommitRequestPartition::default()
    };
    let topic = TxnOffsetCommitRequestTopic {
        name: COMMITTED_TOPIC.to_owned(),
        partitions: vec![part],
        ..TxnOffsetCommitRequestTopic::default()
    };
    TxnOffsetCommitRequest {
        transactional_id: ID.to_owned(),
        group_id: GROUP.to_owned(),
        producer_id,
        producer_epoch,
        generation_id_or_member_epoch: -1,
        topics: vec![topic],
        ..TxnOffsetCommitRequest::default()
    }
}

/// Builds a commit of the group's offset outside any transaction.
pub(super) fn plain_commit_request(offset: i64) -> OffsetCommitRequest {
    requests::commit_offset(GROUP, COMMITTED_TOPIC, 0, offset)
}

/// Builds the request for the group's stable offset.
pub(super) fn offset_fetch_request() -> OffsetFetchRequest {
    OffsetFetchRequest { require_stable: true, ..requests::fetch_offset(GROUP, COMMITTED_TOPIC, 0) }
}

/// Builds the request for a partition's log start offset.
pub(super) fn log_start_request(partition: i32) -> ListOffsetsRequest {
    requests::list_offsets(TOPIC, partition, crate::consumer::EARLIEST)
}

/// Builds a `read_committed` fetch.
pub(super) fn fetch_request(partition: i32, fetch_offset: i64) -> FetchRequest {
    FetchRequest {
        max_bytes: FETCH_BYTES,
        isolation_level: 1,
        ..requests::fetch(TOPIC, partition, fetch_offset, FETCH_BYTES)
    }
}

/// Whether the error comes from an injected fault, a busy coordinator or a topic that is still new.
pub(super) fn is_transient(error: ErrorCode) -> bool {
    let is_corrupt = error == ErrorCode::CorruptMessage;
    !is_corrupt && error.is_retriable()
        || matches!(
            error,
            ErrorCode::KafkaStorageError
                | ErrorCode::UnknownServerError
                | ErrorCode::UnknownTopicOrPartition
        )
}
