//! DescribeTopicPartitions, version 0: describes topics with pagination. Source: KIP-966.

use std::collections::BTreeSet;

use millrace_authorizer::{Operation, ResourceKind};
use millrace_collections::CollectTree as _;
use millrace_io::slab::Key;
use millrace_net::ErrorCode;
use millrace_net::messages::describe_topic_partitions::{
    Cursor, DescribeTopicPartitionsRequest, DescribeTopicPartitionsResponse,
    DescribeTopicPartitionsResponsePartition, DescribeTopicPartitionsResponseTopic,
};
use millrace_replication::BrokerId;
use millrace_replication::controller::{check_topic_name, is_internal_topic};
use millrace_replication::image::{Partition, Topic};

use crate::api::Handler;
use crate::network::{ListenerView, ReplyTo};

impl Handler<'_> {
    /// Responds from the image with topics in name order, starting at the cursor.
    pub(crate) fn describe_topic_partitions(
        &mut self,
        to: &ReplyTo,
        body: DescribeTopicPartitionsRequest,
    ) {
        if is_cursor_valid(&body) {
            return self.reply(to, &self.page(to.client, &body));
        }

        let topics = body.topics.iter().map(|topic| entry(&topic.name, ErrorCode::InvalidRequest));
        let topics = topics.collect();
        self.reply(to, &DescribeTopicPartitionsResponse { topics, ..Default::default() });
    }

    /// Describes topics from the cursor until the partition limit is reached.
    fn page(
        &self,
        client: Key,
        body: &DescribeTopicPartitionsRequest,
    ) -> DescribeTopicPartitionsResponse {
        let listener_view = self.network.listener_view(self.cx, client);
        let limit = self.cx.settings.describe_partitions_max;
        let limit = body.response_partition_limit.min(limit).max(1);
        let mut remaining = usize::try_from(limit).unwrap_or(1);
        let (first_topic, cursor_index) = body
            .cursor
            .as_ref()
            .map_or(("", 0), |cursor| (cursor.topic_name.as_str(), cursor.partition_index));

        let names: BTreeSet<&str> = if body.topics.is_empty() {
            let names = self.cx.image.topics_from(first_topic).map(|topic| &*topic.name);
            names.filter(|name| self.network.can_see_topic(client, name)).collect_tree()
        } else {
            let names = body.topics.iter().map(|topic| topic.name.as_str());
            names.filter(|name| *name >= first_topic).collect_tree()
        };

        let mut response = DescribeTopicPartitionsResponse::default();
        for name in names {
            if remaining == 0 {
                response.next_cursor = Some(cursor(name, 0));
                break;
            }
            if !body.topics.is_empty() && !self.network.may_topic(client, Operation::Describe, name)
            {
                response.topics.push(entry(name, ErrorCode::TopicAuthorizationFailed));
                continue;
            }

            let topic = self.cx.image.topic(name);
            let error = match topic {
                Some(_) => ErrorCode::None,
                None if check_topic_name(name).is_ok() => ErrorCode::UnknownTopicOrPartition,
                None => ErrorCode::InvalidTopicException,
            };
            let mut entry = entry(name, error);
            entry.is_internal = is_internal_topic(name);
            entry.topic_authorized_operations =
                self.network.operations(client, ResourceKind::Topic.named(name));
            let Some(topic) = topic else {
                response.topics.push(entry);
                continue;
            };

            let first_index = if name == first_topic { cursor_index } else { 0 };
            let mut rest = topic.partitions().filter(|partition| partition.index >= first_index);
            let taken = rest.by_ref().take(remaining);
            entry.partitions.extend(
                taken.map(|partition| describe_partition(&listener_view, topic, partition)),
            );
            entry.topic_id = topic.id;
            remaining -= entry.partitions.len();
            response.topics.push(entry);

            if let Some(next) = rest.next() {
                response.next_cursor = Some(cursor(name, next.index));
                break;
            }
        }
        response
    }
}

/// Checks that the cursor names a requested topic and a non-negative partition index.
fn is_cursor_valid(body: &DescribeTopicPartitionsRequest) -> bool {
    let Some(cursor) = &body.cursor else { return true };
    let is_requested =
        body.topics.is_empty() || body.topics.iter().any(|topic| topic.name == cursor.topic_name);
    is_requested && cursor.partition_index >= 0
}

fn cursor(topic: &str, partition_index: i32) -> Cursor {
    Cursor { topic_name: topic.to_owned(), partition_index }
}

fn entry(name: &str, error: ErrorCode) -> DescribeTopicPartitionsResponseTopic {
    let error_code = error.code();
    let name = Some(name.to_owned());
    DescribeTopicPartitionsResponseTopic { error_code, name, ..Default::default() }
}

fn describe_partition(
    listener_view: &ListenerView<'_>,
    topic: &Topic,
    partition: &Partition,
) -> DescribeTopicPartitionsResponsePartition {
    let advertised = listener_view.advertised(topic, partition);
    let has_leader = advertised.leader != BrokerId::NONE.0;
    DescribeTopicPartitionsResponsePartition {
        error_code: if has_leader { 0 } else { ErrorCode::LeaderNotAvailable.code() },
        partition_index: partition.index,
        leader_id: advertised.leader,
        leader_epoch: partition.leader_epoch,
        replica_nodes: advertised.ids(&partition.replicas),
        isr_nodes: advertised.ids(&partition.isr),
        eligible_leader_replicas: Some(advertised.ids(&partition.eligible_leader_replicas)),
        last_known_elr: Some(advertised.ids(&partition.last_known_elr)),
        offline_replicas: advertised.offline,
    }
}
