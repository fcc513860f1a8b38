//! OffsetCommit and OffsetDelete.

use millrace_authorizer::{Operation, ResourceKind};
use millrace_groups::{GroupRequest, GroupResponse, Requester, commit_response};
use millrace_net::ErrorCode;
use millrace_net::messages::offset_commit::{OffsetCommitRequest, OffsetCommitResponse};
use millrace_net::messages::offset_delete::{
    OffsetDeleteRequest, OffsetDeleteResponse, OffsetDeleteResponsePartition,
    OffsetDeleteResponseTopic,
};

use crate::api::Handler;
use crate::network::ReplyTo;

/// The first version of OffsetCommit that identifies topics by id instead of by name.
const TOPIC_IDS_FROM: i16 = 10;

impl Handler<'_> {
    /// Sends the offsets of the partitions that exist to the group coordinator.
    pub(crate) fn offset_commit(&mut self, to: &ReplyTo, mut body: OffsetCommitRequest) {
        let by_id = to.version >= TOPIC_IDS_FROM;
        if !self.network.may(to.client, Operation::Read, ResourceKind::Group.named(&body.group_id))
        {
            return self.reply(to, &commit_response(&body, ErrorCode::GroupAuthorizationFailed));
        }

        let mut response = self.check_commit(to, &mut body, by_id);
        // As in Kafka, a topic without partitions is omitted from the response.
        response.topics.retain(|topic| !topic.partitions.is_empty());
        if body.topics.is_empty() {
            return self.reply(to, &response);
        }

        // A commit records no member, so the coordinator needs no client id or address.
        let requester = Requester { version: to.version, ..Requester::default() };
        let query = GroupRequest::Commit(body, requester);
        self.request_from_group(to, query, move |result| {
            let GroupResponse::Committed(committed) = result else { return None };
            put_codes(&mut response, codes_of(committed));
            Some(response)
        });
    }

    /// Removes the partitions that do not exist or that the client may not read from a commit, and
    /// returns a response that has their errors.
    /// The remaining topics get both their name and their id.
    pub(super) fn check_commit(
        &self,
        to: &ReplyTo,
        body: &mut OffsetCommitRequest,
        by_id: bool,
    ) -> OffsetCommitResponse {
        let mut response = commit_response(body, ErrorCode::None);
        let image = &self.cx.image;
        for (topic, reply) in body.topics.iter_mut().zip(&mut response.topics) {
            let existing =
                if by_id { image.topic_by_id(topic.topic_id) } else { image.topic(&topic.name) };
            if let Some(existing) = existing {
                (*existing.name).clone_into(&mut topic.name);
                topic.topic_id = existing.id;
            }

            // `error` applies only to the partitions that `existing` lacks.
            let (existing, error) = if existing.is_none() && by_id {
                (None, ErrorCode::UnknownTopicId)
            } else if self.network.may_topic(to.client, Operation::Read, &topic.name) {
                (existing, ErrorCode::UnknownTopicOrPartition)
            } else {
                (None, ErrorCode::TopicAuthorizationFailed)
            };

            let exists =
                |index: i32| existing.is_some_and(|existing| existing.partition(index).is_some());
            for partition in
                reply.partitions.iter_mut().filter(|partition| !exists(partition.partition_index))
            {
                partition.error_code = error.code();
            }
            topic.partitions.retain(|partition| exists(partition.partition_index));
        }

        body.topics.retain(|topic| !topic.partitions.is_empty());
        response
    }

    /// Deletes the committed offsets of the partitions that exist, through the group coordinator.
    pub(crate) fn offset_delete(&mut self, to: &ReplyTo, mut body: OffsetDeleteRequest) {
        let group = ResourceKind::Group.named(body.group_id.as_str());
        // A client that is not authorized for the group must not learn anything about the topics.
        let may_delete = self.network.may_quietly(to.client, Operation::Delete, group);

        let mut response = OffsetDeleteResponse::default();
        let checked_topics = if may_delete { &mut body.topics[..] } else { &mut [] };
        for topic in checked_topics {
            let find = self.partitions_for(to, Operation::Read, &topic.name);
            let partitions =
                topic.partitions.iter().map(|partition| OffsetDeleteResponsePartition {
                    partition_index: partition.partition_index,
                    error_code: find(partition.partition_index).err().map_or(0, ErrorCode::code),
                });
            let name = topic.name.clone();
            let partitions = partitions.collect();
            response.topics.push(OffsetDeleteResponseTopic { name, partitions });
            topic.partitions.retain(|partition| find(partition.partition_index).is_ok());
        }

        // This call checks the group's ACLs again, and refuses an unauthorized client.
        self.request_from_group(to, GroupRequest::DeleteOffsets(body), move |result| {
            let GroupResponse::DeletedOffsets(deleted) = result else { return None };
            // Only the partitions without an error were sent, and the results match them.
            let results = deleted.topics.iter().flat_map(|topic| &topic.partitions);
            let partitions = response.topics.iter_mut().flat_map(|topic| &mut topic.partitions);
            for (partition, result) in
                partitions.filter(|partition| partition.error_code == 0).zip(results)
            {
                partition.error_code = result.error_code;
            }
            // A group-level error replaces the per-partition results.
            Some(if deleted.error_code == 0 { response } else { deleted })
        });
    }
}

pub(super) fn codes_of(response: OffsetCommitResponse) -> impl Iterator<Item = i16> {
    response
        .topics
        .into_iter()
        .flat_map(|topic| topic.partitions)
        .map(|partition| partition.error_code)
}

/// Assigns the coordinator's error codes, in order, to the partitions that have no error yet.
pub(super) fn put_codes(response: &mut OffsetCommitResponse, codes: impl Iterator<Item = i16>) {
    let partitions = response.topics.iter_mut().flat_map(|topic| &mut topic.partitions);
    for (partition, code) in partitions.filter(|partition| partition.error_code == 0).zip(codes) {
        partition.error_code = code;
    }
}
