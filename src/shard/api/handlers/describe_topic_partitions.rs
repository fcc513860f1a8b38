//! DescribeTopicPartitions, version 0: describes topics with pagination. Source: KIP-966.

use std::collections::BTreeSet;

use millrace_authorizer::{Operation, ResourceKind};
use millrace_io::slab::Key;
use millrace_net::ErrorCode;
use millrace_net::messages::describe_topic_partitions::{
    Cursor, DescribeTopicPartitionsRequest, DescribeTopicPartitionsResponse,
    DescribeTopicPartitionsResponsePartition, DescribeTopicPartitionsResponseTopic,
};
use millrace_replication::BrokerId;
use millrace_replication::controller::{is_internal_topic, topic_name_check};
use millrace_replication::image::{Partition, Topic};
use millrace_wire::WireError;

use crate::config::topic_config;
use crate::shard::api::Handler;
use crate::shard::network::{Request, Telling};

impl Handler<'_> {
    /// Responds from the image with topics in name order, starting at the cursor.
    pub(crate) fn handle_describe_topic_partitions(
        &mut self,
        request: &Request,
    ) -> Result<(), WireError> {
        let body: DescribeTopicPartitionsRequest = request.decode()?;
        let response = if is_cursor_right(&body) {
            self.page(request.to.client, &body)
        } else {
            let refused = |name: String| DescribeTopicPartitionsResponseTopic {
                error_code: ErrorCode::InvalidRequest.code(),
                name: Some(name),
                ..DescribeTopicPartitionsResponseTopic::default()
            };
            DescribeTopicPartitionsResponse {
                topics: body.topics.into_iter().map(|topic| refused(topic.name)).collect(),
                ..DescribeTopicPartitionsResponse::default()
            }
        };
        self.network.reply(self.cx, &request.to, &response);
        Ok(())
    }

    fn page(
        &self,
        client: Key,
        body: &DescribeTopicPartitionsRequest,
    ) -> DescribeTopicPartitionsResponse {
        let telling = self.network.telling(self.cx, client);
        let view = topic_config::view(&self.cx.setup, &self.cx.image);
        let limit = view.int("max.request.partition.size.limit");
        let limit = body.response_partition_limit.min(limit).max(1);
        let mut left = usize::try_from(limit).unwrap_or(1);
        let (from, first) = body
            .cursor
            .as_ref()
            .map_or(("", 0), |cursor| (cursor.topic_name.as_str(), cursor.partition_index));
        let names: BTreeSet<&str> = if body.topics.is_empty() {
            let names = self.cx.image.topics_from(from).map(|topic| &*topic.name);
            let sees = |name: &str| {
                self.network.sees(client, Operation::Describe, (ResourceKind::Topic, name))
            };
            names.filter(|name| sees(name)).collect()
        } else {
            let names = body.topics.iter().map(|topic| topic.name.as_str());
            names.filter(|name| *name >= from).collect()
        };
        let mut response = DescribeTopicPartitionsResponse::default();
        for name in names {
            if left == 0 {
                response.next_cursor = Some(cursor(name, 0));
                break;
            }
            if !body.topics.is_empty() && !self.network.may_topic(client, Operation::Describe, name)
            {
                response.topics.push(DescribeTopicPartitionsResponseTopic {
                    error_code: ErrorCode::TopicAuthorizationFailed.code(),
                    name: Some(name.to_owned()),
                    ..DescribeTopicPartitionsResponseTopic::default()
                });
                continue;
            }
            let operations = self.network.operations(client, (ResourceKind::Topic, name));
            let Some(topic) = self.cx.image.topic(name) else {
                // The cursor may name a topic that was deleted after the last page.
                if !body.topics.is_empty() {
                    response.topics.push(unknown(name, operations));
                }
                continue;
            };
            let first = if name == from { first } else { 0 };
            let mut rest = topic.partitions().filter(|partition| partition.index >= first);
            let taken = rest.by_ref().take(left);
            let partitions: Vec<_> =
                taken.map(|it| describe_partition(&telling, topic, it)).collect();
            left -= partitions.len();
            response.topics.push(describe(topic, operations, partitions));
            if let Some(next) = rest.next() {
                response.next_cursor = Some(cursor(name, next.index));
                break;
            }
        }
        response
    }
}

/// Checks that the cursor names a requested topic and a non-negative partition index.
fn is_cursor_right(body: &DescribeTopicPartitionsRequest) -> bool {
    let Some(cursor) = &body.cursor else { return true };
    let is_requested =
        body.topics.is_empty() || body.topics.iter().any(|topic| topic.name == cursor.topic_name);
    is_requested && cursor.partition_index >= 0
}

fn cursor(topic: &str, partition_index: i32) -> Cursor {
    Cursor { topic_name: topic.to_owned(), partition_index }
}

fn unknown(name: &str, operations: i32) -> DescribeTopicPartitionsResponseTopic {
    let error = if topic_name_check(name).is_ok() {
        ErrorCode::UnknownTopicOrPartition
    } else {
        ErrorCode::InvalidTopicException
    };
    DescribeTopicPartitionsResponseTopic {
        error_code: error.code(),
        name: Some(name.to_owned()),
        is_internal: is_internal_topic(name),
        topic_authorized_operations: operations,
        ..DescribeTopicPartitionsResponseTopic::default()
    }
}

fn describe(
    topic: &Topic,
    operations: i32,
    partitions: Vec<DescribeTopicPartitionsResponsePartition>,
) -> DescribeTopicPartitionsResponseTopic {
    DescribeTopicPartitionsResponseTopic {
        error_code: 0,
        name: Some(topic.name.to_string()),
        topic_id: topic.id,
        is_internal: is_internal_topic(&topic.name),
        partitions,
        topic_authorized_operations: operations,
    }
}

fn describe_partition(
    telling: &Telling<'_>,
    topic: &Topic,
    partition: &Partition,
) -> DescribeTopicPartitionsResponsePartition {
    let holders = telling.holders(topic, partition);
    let error = if holders.leader == BrokerId::NONE.0 {
        ErrorCode::LeaderNotAvailable
    } else {
        ErrorCode::None
    };
    DescribeTopicPartitionsResponsePartition {
        error_code: error.code(),
        partition_index: partition.index,
        leader_id: holders.leader,
        leader_epoch: partition.leader_epoch,
        replica_nodes: holders.ids(&partition.replicas),
        isr_nodes: holders.ids(&partition.isr),
        eligible_leader_replicas: Some(holders.ids(&partition.eligible_leader_replicas)),
        last_known_elr: Some(holders.ids(&partition.last_known_elr)),
        offline_replicas: holders.offline,
    }
}
