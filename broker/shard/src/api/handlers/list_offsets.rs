//! ListOffsets and OffsetForLeaderEpoch. Source: KIP-101, KIP-320.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use millrace_authorizer::Operation;
use millrace_collections::CollectTree as _;
use millrace_net::ErrorCode;
use millrace_net::messages::list_offsets::{
    ListOffsetsPartition, ListOffsetsPartitionResponse, ListOffsetsRequest, ListOffsetsResponse,
    ListOffsetsTopic, ListOffsetsTopicResponse,
};
use millrace_net::messages::offset_for_leader_epoch::{
    EpochEndOffset, OffsetForLeaderEpochRequest, OffsetForLeaderEpochResponse,
    OffsetForLeaderTopic, OffsetForLeaderTopicResult,
};
use millrace_replication::BrokerId;

use super::fetch::{READ_COMMITTED, READ_UNCOMMITTED};
use crate::api::Handler;
use crate::api::handlers::gather::Gather;
use crate::context::{ListedOffset, OffsetSpec, OwnerRequest, OwnerResponse};
use crate::network::ReplyTo;

/// The first version of ListOffsets that supports OFFSET_NOT_AVAILABLE.
const NOT_AVAILABLE_FROM: i16 = 5;
/// The replica id of a tool that inspects the log of any replica, including a follower.
const DEBUGGING_REPLICA_ID: i32 = -2;

impl Handler<'_> {
    pub(crate) fn list_offsets(&mut self, to: &ReplyTo, body: ListOffsetsRequest) {
        if !(READ_UNCOMMITTED..=READ_COMMITTED).contains(&body.isolation_level) {
            return self.reply(to, &failed(body));
        }

        let is_debugging = body.replica_id == DEBUGGING_REPLICA_ID;
        let read_committed = body.isolation_level == READ_COMMITTED && !is_debugging;
        let repeated = repeated_partitions(&body.topics);
        let image = Arc::clone(&self.cx.image);
        let sender = BrokerId(body.replica_id);
        let is_follower = move |topic: &str, index: i32| {
            let partition = image.partition(topic, index);
            partition.is_some_and(|partition| {
                partition.leader != sender && partition.replicas.contains(&sender)
            })
        };

        let plan = move |handler: &mut Handler<'_>,
                         to: &ReplyTo,
                         gather: &mut Gather,
                         topic: ListOffsetsTopic| {
            let find = handler.partitions_for(to, Operation::Describe, &topic.name);
            // A duplicated partition gets a single error entry.
            let mut seen = BTreeSet::new();
            let distinct =
                topic.partitions.iter().filter(|partition| seen.insert(partition.partition_index));
            let partitions = distinct.map(|partition| {
                let ListOffsetsPartition { partition_index, timestamp, current_leader_epoch } =
                    *partition;
                let spec = match OffsetSpec::from_wire(timestamp, to.version) {
                    // A follower truncates its log to this offset, so it must not get the high watermark.
                    Some(OffsetSpec::Latest)
                        if is_debugging || is_follower(&topic.name, partition_index) =>
                    {
                        Some(OffsetSpec::LogEnd)
                    }
                    spec => spec,
                };
                let is_repeated = repeated
                    .get(&topic.name)
                    .is_some_and(|indexes| indexes.contains(&partition_index));

                let error_code = if is_repeated {
                    ErrorCode::InvalidRequest.code()
                } else if let Some(spec) = spec {
                    let query = OwnerRequest::Offset {
                        spec,
                        read_committed,
                        current_leader_epoch,
                        is_debugging,
                    };
                    gather.try_add(find(partition_index), query)
                } else {
                    ErrorCode::UnsupportedVersion.code()
                };
                ListOffsetsPartitionResponse { partition_index, error_code, ..Default::default() }
            });
            let partitions = partitions.collect();
            ListOffsetsTopicResponse { name: topic.name.clone(), partitions }
        };

        let topics = body.topics.into_iter().filter(|topic| !topic.partitions.is_empty());
        self.gather_topics(to, topics, plan, |handler, to, topics, results| {
            let mut response = ListOffsetsResponse { topics, ..Default::default() };
            // Only the partitions without an error were queried, and the results match them.
            let partitions = response.topics.iter_mut().flat_map(|topic| &mut topic.partitions);
            for (partition, result) in
                partitions.filter(|partition| partition.error_code == 0).zip(results)
            {
                let OwnerResponse::Offset(result) = result else { continue };
                match result {
                    Ok(ListedOffset { offset, timestamp, leader_epoch }) => {
                        partition.offset = offset;
                        partition.timestamp = timestamp;
                        partition.leader_epoch = leader_epoch;
                    }
                    Err(ErrorCode::OffsetNotAvailable) if to.version < NOT_AVAILABLE_FROM => {
                        partition.error_code = ErrorCode::LeaderNotAvailable.code();
                    }
                    Err(error) => partition.error_code = error.code(),
                }
            }
            handler.reply(to, &response);
        });
    }

    pub(crate) fn offset_for_leader_epoch(
        &mut self,
        to: &ReplyTo,
        body: OffsetForLeaderEpochRequest,
    ) {
        let is_broker = self.network.may_cluster_quietly(to.client, Operation::ClusterAction);

        let plan = move |handler: &mut Handler<'_>,
                         to: &ReplyTo,
                         gather: &mut Gather,
                         topic: OffsetForLeaderTopic| {
            let is_granted = is_broker
                || handler.network.may_topic(to.client, Operation::Describe, &topic.topic);
            let granted =
                if is_granted { Ok(()) } else { Err(ErrorCode::TopicAuthorizationFailed) };
            let partitions = topic.partitions.iter().map(|requested| {
                let id = granted.and(handler.cx.partition_id(&topic.topic, requested.partition));
                let current_leader_epoch = requested.current_leader_epoch;
                let leader_epoch = requested.leader_epoch;
                let query = OwnerRequest::EpochEnd { current_leader_epoch, leader_epoch };
                let error_code = gather.try_add(id, query);
                EpochEndOffset { error_code, partition: requested.partition, ..Default::default() }
            });
            let partitions = partitions.collect();
            OffsetForLeaderTopicResult { topic: topic.topic, partitions }
        };

        self.gather_topics(to, body.topics.into_iter(), plan, |handler, to, topics, results| {
            let mut response = OffsetForLeaderEpochResponse { topics, ..Default::default() };
            // Only the partitions without an error were queried, and the results match them.
            let partitions = response.topics.iter_mut().flat_map(|topic| &mut topic.partitions);
            for (partition, result) in
                partitions.filter(|partition| partition.error_code == 0).zip(results)
            {
                let OwnerResponse::EpochEnd(result) = result else { continue };
                match result {
                    Ok(end) => {
                        partition.leader_epoch = end.map_or(-1, |end| end.epoch.0);
                        partition.end_offset = end.map_or(-1, |end| end.end_offset.0);
                    }
                    Err(error) => partition.error_code = error.code(),
                }
            }
            handler.reply(to, &response);
        });
    }
}

/// Returns the partitions that a request lists more than once, by topic.
fn repeated_partitions(topics: &[ListOffsetsTopic]) -> BTreeMap<String, BTreeSet<i32>> {
    let mut sorted: Vec<_> = topics.iter().collect();
    sorted.sort_unstable_by_key(|topic| &topic.name);

    let mut repeated = BTreeMap::new();
    for entries in sorted.chunk_by(|one, next| one.name == next.name) {
        let partitions = entries.iter().flat_map(|topic| &topic.partitions);
        let mut indexes: Vec<_> = partitions.map(|partition| partition.partition_index).collect();
        indexes.sort_unstable();

        let runs = indexes.chunk_by(i32::eq).filter(|run| run.len() > 1);
        let indexes: BTreeSet<_> = runs.map(|run| run[0]).collect_tree();
        if !indexes.is_empty() {
            repeated.insert(entries[0].name.clone(), indexes);
        }
    }
    repeated
}

/// Fails every partition, which is Kafka's response to an invalid isolation level.
fn failed(body: ListOffsetsRequest) -> ListOffsetsResponse {
    let error_code = ErrorCode::UnknownServerError.code();
    let topics = body.topics.into_iter().map(|topic| {
        let partitions = topic.partitions.into_iter().map(|partition| {
            let partition_index = partition.partition_index;
            ListOffsetsPartitionResponse { partition_index, error_code, ..Default::default() }
        });
        ListOffsetsTopicResponse { name: topic.name, partitions: partitions.collect() }
    });
    ListOffsetsResponse { topics: topics.collect(), ..Default::default() }
}
