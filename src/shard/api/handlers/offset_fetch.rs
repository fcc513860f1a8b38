//! OffsetFetch, versions 1 to 10. Version 8 adds batching of groups, and version 10 topic ids.

use millrace_authorizer::Operation;
use millrace_coordinator::{GroupRequest, GroupResponse};
use millrace_net::ErrorCode;
use millrace_net::messages::offset_fetch::{
    OffsetFetchRequest, OffsetFetchRequestGroup, OffsetFetchRequestTopics, OffsetFetchResponse,
    OffsetFetchResponseGroup, OffsetFetchResponsePartition, OffsetFetchResponsePartitions,
    OffsetFetchResponseTopic, OffsetFetchResponseTopics,
};
use millrace_replication::Image;
use millrace_wire::WireError;

use crate::shard::api::Handler;
use crate::shard::api::handlers::groups::Then;
use crate::shard::network::Request;

/// The first version with a group-level error code.
const GROUP_ERROR_FROM: i16 = 2;
/// The first version that batches several groups in one request.
const BATCH_FROM: i16 = 8;
/// The first version that identifies topics by id instead of by name.
const TOPIC_IDS_FROM: i16 = 10;

/// The request state that is kept until the coordinators respond.
#[derive(Debug)]
pub(crate) struct Waiting {
    /// For each group, the requested topics whose ids are unknown.
    unknown: Vec<Vec<OffsetFetchRequestTopics>>,
    /// For each group, the requested topics that the client may not describe.
    denied: Vec<Vec<OffsetFetchRequestTopics>>,
    /// The requested group, kept for version 1, which reports a group error on each partition.
    requested: Vec<OffsetFetchRequestGroup>,
}

impl Handler<'_> {
    pub(crate) fn handle_offset_fetch(&mut self, request: &Request) -> Result<(), WireError> {
        let body: OffsetFetchRequest = request.decode()?;
        let version = request.to.version;
        let requires_stable = body.require_stable;
        let mut groups = if version < BATCH_FROM { vec![single(body)] } else { body.groups };
        let mut unknown = Vec::with_capacity(groups.len());
        for group in &mut groups {
            unknown.push(if version >= TOPIC_IDS_FROM {
                self.name_topics(group)
            } else {
                Vec::new()
            });
        }
        let mut denied = Vec::with_capacity(groups.len());
        for group in &mut groups {
            let (seen, others) = std::mem::take(&mut group.topics)
                .map(|topics| {
                    topics.into_iter().partition::<Vec<_>, _>(|topic| {
                        self.network.may_topic(request.to.client, Operation::Describe, &topic.name)
                    })
                })
                .unzip();
            group.topics = seen;
            denied.push(others.unwrap_or_default());
        }
        let requested = if version < GROUP_ERROR_FROM { groups.clone() } else { Vec::new() };
        let query = if requires_stable { GroupRequest::FetchStable } else { GroupRequest::Fetch };
        let requests = groups.into_iter().map(query).collect();
        self.request_from_groups(
            &request.to,
            requests,
            Then::Fetch(Waiting { unknown, denied, requested }),
        )
    }

    /// Resolves a group's topic ids to names. Removes and returns the topics with unknown ids.
    fn name_topics(&self, group: &mut OffsetFetchRequestGroup) -> Vec<OffsetFetchRequestTopics> {
        let Some(topics) = &mut group.topics else { return Vec::new() };
        let mut unknown = Vec::new();
        for mut topic in std::mem::take(topics) {
            match self.cx.image.topic_by_id(topic.topic_id) {
                Some(known) => {
                    topic.name = known.name.to_string();
                    topics.push(topic);
                }
                None => unknown.push(topic),
            }
        }
        unknown
    }
}

fn single(body: OffsetFetchRequest) -> OffsetFetchRequestGroup {
    let topics = body.topics.map(|topics| {
        let topics = topics.into_iter().map(|topic| OffsetFetchRequestTopics {
            name: topic.name,
            partition_indexes: topic.partition_indexes,
            ..OffsetFetchRequestTopics::default()
        });
        topics.collect()
    });
    OffsetFetchRequestGroup {
        group_id: body.group_id,
        topics,
        ..OffsetFetchRequestGroup::default()
    }
}

/// Builds the response. `sees` returns whether the client may describe a topic. An unauthorized
/// topic fails if it was named, whether or not it exists, and is omitted from a fetch of all
/// topics.
pub(crate) fn response(
    (image, sees): (&Image, &dyn Fn(&str) -> bool),
    waiting: Waiting,
    responses: Vec<GroupResponse>,
    version: i16,
) -> OffsetFetchResponse {
    let fetched = responses.into_iter().filter_map(|response| {
        if let GroupResponse::Fetched(group) = response { Some(group) } else { None }
    });
    let mut groups: Vec<OffsetFetchResponseGroup> = fetched.collect();
    for (group, denied) in groups.iter_mut().zip(waiting.denied) {
        group.topics.retain(|topic| sees(&topic.name));
        if group.error_code == 0 {
            let error = ErrorCode::TopicAuthorizationFailed.code();
            group.topics.extend(denied.into_iter().map(|topic| without_offsets(topic, error)));
        }
    }
    if version >= TOPIC_IDS_FROM {
        for (group, unknown) in groups.iter_mut().zip(waiting.unknown) {
            name_by_id(image, group, unknown);
        }
    }
    if version >= BATCH_FROM {
        return OffsetFetchResponse { groups, ..OffsetFetchResponse::default() };
    }
    let mut group = groups.pop().unwrap_or_default();
    if version < GROUP_ERROR_FROM && group.error_code != 0 {
        group.topics = refused(&waiting.requested, group.error_code);
    }
    OffsetFetchResponse {
        topics: group.topics.into_iter().map(old_topic).collect(),
        error_code: group.error_code,
        ..OffsetFetchResponse::default()
    }
}

/// Fills in topic ids, omits deleted topics and reports unknown ids as UNKNOWN_TOPIC_ID.
fn name_by_id(
    image: &Image,
    group: &mut OffsetFetchResponseGroup,
    unknown: Vec<OffsetFetchRequestTopics>,
) {
    group.topics.retain_mut(|topic| match image.topic(&topic.name) {
        Some(known) => {
            topic.topic_id = known.id;
            true
        }
        None => false,
    });
    if group.error_code == 0 {
        let error = ErrorCode::UnknownTopicId.code();
        group.topics.extend(unknown.into_iter().map(|topic| without_offsets(topic, error)));
    }
}

fn refused(requested: &[OffsetFetchRequestGroup], error: i16) -> Vec<OffsetFetchResponseTopics> {
    let topics = requested.iter().flat_map(|group| group.topics.iter().flatten());
    topics.map(|topic| without_offsets(topic.clone(), error)).collect()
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
    let partitions = topic.partitions.into_iter().map(|it| OffsetFetchResponsePartition {
        partition_index: it.partition_index,
        committed_offset: it.committed_offset,
        committed_leader_epoch: it.committed_leader_epoch,
        metadata: it.metadata,
        error_code: it.error_code,
    });
    OffsetFetchResponseTopic { name: topic.name, partitions: partitions.collect() }
}
