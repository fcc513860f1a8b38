//! OffsetCommit, versions 2 to 10. Version 10 identifies topics by id.

use millrace_authorizer::{Operation, ResourceKind};
use millrace_coordinator::{GroupRequest, GroupResponse, commit_response};
use millrace_net::ErrorCode;
use millrace_net::messages::offset_commit::{OffsetCommitRequest, OffsetCommitResponse};
use millrace_wire::WireError;

use crate::shard::api::Handler;
use crate::shard::api::handlers::groups::Then;
use crate::shard::network::Request;

/// The first version that identifies topics by id instead of by name.
const TOPIC_IDS_FROM: i16 = 10;

/// The request state that is kept until the coordinator responds.
#[derive(Debug)]
pub(crate) struct Waiting {
    /// The response, prefilled with errors for the partitions not sent to the coordinator.
    response: OffsetCommitResponse,
}

impl Handler<'_> {
    /// Sends the offsets of the partitions that exist to the group coordinator.
    pub(crate) fn handle_offset_commit(&mut self, request: &Request) -> Result<(), WireError> {
        let mut body: OffsetCommitRequest = request.decode()?;
        let by_id = request.to.version >= TOPIC_IDS_FROM;
        let client = request.to.client;
        if !self.network.may(client, Operation::Read, (ResourceKind::Group, &body.group_id)) {
            let response = commit_response(&body, ErrorCode::GroupAuthorizationFailed);
            self.network.reply(self.cx, &request.to, &response);
            return Ok(());
        }
        let mut response = commit_response(&body, ErrorCode::None);
        for (topic, reply) in body.topics.iter_mut().zip(&mut response.topics) {
            let known = if by_id {
                self.cx.image.topic_by_id(topic.topic_id)
            } else {
                self.cx.image.topic(&topic.name)
            };
            let name = known.map_or(topic.name.as_str(), |known| &known.name);
            let is_granted =
                known.is_none() && by_id || self.network.may_topic(client, Operation::Read, name);
            let known = known.filter(|_| is_granted);
            let error = match known {
                Some(known) => {
                    topic.name = known.name.to_string();
                    topic.topic_id = known.id;
                    ErrorCode::UnknownTopicOrPartition
                }
                None if !is_granted => ErrorCode::TopicAuthorizationFailed,
                None if by_id => ErrorCode::UnknownTopicId,
                None => ErrorCode::UnknownTopicOrPartition,
            };
            let exists = |index: i32| known.is_some_and(|known| known.partition(index).is_some());
            for partition in &mut reply.partitions {
                if !exists(partition.partition_index) {
                    partition.error_code = error.code();
                }
            }
            topic.partitions.retain(|partition| exists(partition.partition_index));
        }
        // As in Kafka, a topic without partitions is omitted from the response.
        response.topics.retain(|topic| !topic.partitions.is_empty());
        body.topics.retain(|topic| !topic.partitions.is_empty());
        if body.topics.is_empty() {
            self.network.reply(self.cx, &request.to, &response);
            return Ok(());
        }
        let query = GroupRequest::Commit(body, self.requester(request));
        self.request_from_groups(&request.to, vec![query], Then::Commit(Waiting { response }))
    }
}

pub(crate) fn response(waiting: Waiting, responses: Vec<GroupResponse>) -> OffsetCommitResponse {
    let mut response = waiting.response;
    let committed = responses.into_iter().find_map(|reply| {
        if let GroupResponse::Committed(committed) = reply { Some(committed) } else { None }
    });
    let mut codes = committed
        .into_iter()
        .flat_map(|committed| committed.topics)
        .flat_map(|topic| topic.partitions)
        .map(|partition| partition.error_code);
    // The coordinator's results correspond, in order, to the partitions without an error.
    let partitions = response.topics.iter_mut().flat_map(|topic| &mut topic.partitions);
    for partition in partitions.filter(|partition| partition.error_code == 0) {
        partition.error_code = codes.next().unwrap_or_default();
    }
    response
}
