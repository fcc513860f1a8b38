//! OffsetFetch, versions 1 to 10. Version 8 adds batching of groups, and version 10 topic ids.

use millrace_authorizer::Operation;
use millrace_groups::{GroupRequest, GroupResponse};
use millrace_net::ErrorCode;
use millrace_net::messages::offset_fetch::{
    OffsetFetchRequest, OffsetFetchRequestGroup, OffsetFetchRequestTopics, OffsetFetchResponse,
    OffsetFetchResponsePartition, OffsetFetchResponsePartitions, OffsetFetchResponseTopic,
    OffsetFetchResponseTopics,
};

use crate::api::Handler;
use crate::api::handlers::amplification::is_repetitive;
use crate::network::ReplyTo;

/// The first version with a group-level error code.
const GROUP_ERROR_FROM: i16 = 2;
/// The first version that batches several groups in one request.
const BATCH_FROM: i16 = 8;
/// The first version that identifies topics by id instead of by name.
const TOPIC_IDS_FROM: i16 = 10;

impl Handler<'_> {
    /// An unauthorized topic fails if it was named, whether or not it exists, and is omitted from a
    /// fetch of all topics.
    pub(crate) fn offset_fetch(&mut self, to: &ReplyTo, body: OffsetFetchRequest) {
        let query =
            if body.require_stable { GroupRequest::FetchStable } else { GroupRequest::Fetch };
        let mut groups = if to.version < BATCH_FROM { vec![single(body)] } else { body.groups };
        if has_too_many_repeats(&groups) {
            return self.refuse_excessive(to);
        }

        let refused: Vec<_> = groups.iter_mut().map(|group| self.check_topics(to, group)).collect();
        // Version 1 reports an error of the group on each of the requested partitions.
        let requested = if to.version < GROUP_ERROR_FROM { groups[0].topics.clone() } else { None };
        self.request_from_groups(to, groups.into_iter().map(query), |handler, to, results| {
            let mut response = OffsetFetchResponse::default();
            for (result, refused) in results.into_iter().zip(refused) {
                let GroupResponse::Fetched(mut group) = result else { continue };
                group.topics.retain(|topic| handler.network.can_see_topic(to.client, &topic.name));
                if to.version >= TOPIC_IDS_FROM {
                    // A deleted topic has no id and is omitted.
                    group.topics.retain_mut(|topic| {
                        let Some(existing) = handler.cx.image.topic(&topic.name) else {
                            return false;
                        };
                        topic.topic_id = existing.id;
                        true
                    });
                }

                if group.error_code == 0 {
                    group.topics.extend(refused);
                }
                response.groups.push(group);
            }

            if to.version < BATCH_FROM {
                let mut group = response.groups.pop().unwrap_or_default();
                if group.error_code != 0
                    && let Some(topics) = requested
                {
                    let failed = |topic| without_offsets(topic, group.error_code);
                    group.topics = topics.into_iter().map(failed).collect();
                }
                response.error_code = group.error_code;
                response.topics = group.topics.into_iter().map(old_topic).collect();
            }
            handler.reply(to, &response);
        });
    }

    /// Resolves a group's topic ids to names. Removes the topics that the client may not describe
    /// and those with unknown ids, and returns their entries for the response.
    fn check_topics(
        &self,
        to: &ReplyTo,
        group: &mut OffsetFetchRequestGroup,
    ) -> Vec<OffsetFetchResponseTopics> {
        let Some(topics) = &mut group.topics else { return Vec::new() };
        let mut denied = Vec::new();
        let mut unknown = Vec::new();
        for mut topic in std::mem::take(topics) {
            if to.version >= TOPIC_IDS_FROM {
                let Some(existing) = self.cx.image.topic_by_id(topic.topic_id) else {
                    unknown.push(without_offsets(topic, ErrorCode::UnknownTopicId.code()));
                    continue;
                };
                topic.name = existing.name.to_string();
            }
            if self.network.may_topic(to.client, Operation::Describe, &topic.name) {
                topics.push(topic);
            } else {
                denied.push(without_offsets(topic, ErrorCode::TopicAuthorizationFailed.code()));
            }
        }

        [denied, unknown].concat()
    }
}

fn has_too_many_repeats(groups: &[OffsetFetchRequestGroup]) -> bool {
    let whole_groups = groups.iter().filter(|group| group.topics.is_none());
    let partitions = groups.iter().flat_map(|group| {
        group.topics.iter().flatten().flat_map(|topic| {
            let indexes = topic.partition_indexes.iter();
            indexes.map(|index| (index, topic.topic_id, &topic.name, &group.group_id))
        })
    });
    is_repetitive(whole_groups.map(|group| &group.group_id)) || is_repetitive(partitions)
}

/// Converts a request from before version 8 to one group of a batch.
fn single(body: OffsetFetchRequest) -> OffsetFetchRequestGroup {
    let topics = body.topics.map(|topics| {
        let topics = topics.into_iter().map(|topic| OffsetFetchRequestTopics {
            name: topic.name,
            partition_indexes: topic.partition_indexes,
            ..Default::default()
        });
        topics.collect()
    });
    OffsetFetchRequestGroup { group_id: body.group_id, topics, ..Default::default() }
}

fn without_offsets(topic: OffsetFetchRequestTopics, error_code: i16) -> OffsetFetchResponseTopics {
    let partition = |partition_index| OffsetFetchResponsePartitions {
        partition_index,
        committed_offset: -1,
        committed_leader_epoch: -1,
        metadata: Some(String::new()),
        error_code,
    };
    OffsetFetchResponseTopics {
        name: topic.name,
        topic_id: topic.topic_id,
        partitions: topic.partition_indexes.into_iter().map(partition).collect(),
    }
}

/// Converts a topic entry to the format used before version 8.
fn old_topic(topic: OffsetFetchResponseTopics) -> OffsetFetchResponseTopic {
    let partitions = topic.partitions.into_iter().map(|partition| OffsetFetchResponsePartition {
        partition_index: partition.partition_index,
        committed_offset: partition.committed_offset,
        committed_leader_epoch: partition.committed_leader_epoch,
        metadata: partition.metadata,
        error_code: partition.error_code,
    });
    OffsetFetchResponseTopic { name: topic.name, partitions: partitions.collect() }
}
