//! DescribeShareGroupOffsets, AlterShareGroupOffsets and DeleteShareGroupOffsets.
//!
//! A description takes three steps. The group coordinator lists the partitions, the share coordinators
//! summarize their state, and the partition leaders supply the end offsets for the lag (KIP-1226).

use std::sync::Arc;

use millrace_authorizer::{Operation, ResourceKind};
use millrace_coordinator::{GroupResponse, ShareRequest};
use millrace_net::ErrorCode;
use millrace_net::messages::alter_share_group_offsets::{
    AlterShareGroupOffsetsRequest, AlterShareGroupOffsetsResponsePartition,
    AlterShareGroupOffsetsResponseTopic,
};
use millrace_net::messages::delete_share_group_offsets::{
    DeleteShareGroupOffsetsRequest, DeleteShareGroupOffsetsResponseTopic,
};
use millrace_net::messages::describe_share_group_offsets::{
    DescribeShareGroupOffsetsRequest, DescribeShareGroupOffsetsRequestGroup as Requested,
    DescribeShareGroupOffsetsResponse, DescribeShareGroupOffsetsResponseGroup as Group,
    DescribeShareGroupOffsetsResponsePartition as Partition,
    DescribeShareGroupOffsetsResponseTopic as Topic,
};
use millrace_share::{ShareKey, StateOperation, StateRequest};
use millrace_wire::Uuid;

use crate::shard::api::Handler;
use crate::shard::api::handlers::admin::failure;
use crate::shard::api::handlers::amplification::is_repetitive;
use crate::shard::api::handlers::gather::Gather;
use crate::shard::context::{OwnerRequest, OwnerResponse, PartitionId};
use crate::shard::network::ReplyTo;

const DENIED: ErrorCode = ErrorCode::TopicAuthorizationFailed;
const DENIED_MESSAGE: &str = "Topic authorization failed.";
const LATEST: OwnerRequest =
    OwnerRequest::Offset { timestamp: -1, read_committed: false, current_leader_epoch: -1 };

impl Handler<'_> {
    pub(crate) fn alter_share_group_offsets(
        &mut self,
        to: &ReplyTo,
        mut body: AlterShareGroupOffsetsRequest,
    ) {
        let admitted = self.admit_share_admin(to, Operation::Read, &body.group_id);
        let denied =
            body.topics.extract_if(.., |it| !self.may_read(to, &it.topic_name)).map(|topic| {
                let partitions =
                    topic.partitions.iter().map(|it| AlterShareGroupOffsetsResponsePartition {
                        partition_index: it.partition_index,
                        error_code: DENIED.code(),
                        error_message: Some(DENIED_MESSAGE.to_owned()),
                    });
                AlterShareGroupOffsetsResponseTopic {
                    partitions: partitions.collect(),
                    topic_name: topic.topic_name,
                    topic_id: Uuid::ZERO,
                }
            });
        let denied: Vec<_> = denied.collect();
        self.request_if(to, admitted, ShareRequest::AlterOffsets(body).into(), |result| {
            let GroupResponse::ShareOffsetsAltered(mut response) = result else { return None };
            response.responses.extend(denied.into_iter().filter(|_| response.error_code == 0));
            Some(response)
        });
    }

    pub(crate) fn delete_share_group_offsets(
        &mut self,
        to: &ReplyTo,
        mut body: DeleteShareGroupOffsetsRequest,
    ) {
        let admitted = self.admit_share_admin(to, Operation::Delete, &body.group_id);
        let denied = body.topics.extract_if(.., |it| !self.may_read(to, &it.topic_name));
        let denied = denied.map(|it| DeleteShareGroupOffsetsResponseTopic {
            topic_name: it.topic_name,
            topic_id: Uuid::ZERO,
            error_code: DENIED.code(),
            error_message: Some(DENIED_MESSAGE.to_owned()),
        });
        let denied: Vec<_> = denied.collect();
        self.request_if(to, admitted, ShareRequest::DeleteOffsets(body).into(), |result| {
            let GroupResponse::ShareOffsetsDeleted(mut response) = result else { return None };
            response.responses.extend(denied.into_iter().filter(|_| response.error_code == 0));
            Some(response)
        });
    }

    pub(crate) fn describe_share_group_offsets(
        &mut self,
        to: &ReplyTo,
        body: DescribeShareGroupOffsetsRequest,
    ) {
        if is_repetitive(body.groups.iter().map(|group| &group.group_id)) {
            return self.refuse_excessive(to);
        }

        let (mut groups, mut unlisted, mut requests) = (Vec::new(), Vec::new(), Vec::new());
        for Requested { group_id, topics } in body.groups {
            let mut group = Group { group_id, ..Default::default() };
            match (self.admit_share_admin(to, Operation::Describe, &group.group_id), topics) {
                (Err(error), _) => {
                    (group.error_code, group.error_message) = failure(error, error.name());
                }
                (Ok(()), Some(topics)) => group.topics.extend(
                    topics.into_iter().map(|it| self.undescribed(to, it.topic_name, it.partitions)),
                ),
                (Ok(()), None) => {
                    unlisted.push(groups.len());
                    requests.push(ShareRequest::Partitions(group.group_id.clone()).into());
                }
            }
            groups.push(group);
        }
        self.request_from_groups(to, requests, |handler, to, results| {
            for (at, result) in unlisted.into_iter().zip(results) {
                let GroupResponse::SharePartitions(result) = result else { continue };
                groups[at].error_code = result.as_ref().err().map_or(0, |it| it.code());
                for (id, indexes) in result.unwrap_or_default() {
                    if let Some(topic) = handler.cx.image.topic_by_id(id)
                        && handler.network.sees_topic(to.client, &topic.name)
                    {
                        groups[at].topics.push(handler.undescribed(
                            to,
                            topic.name.to_string(),
                            indexes,
                        ));
                    }
                }
            }
            handler.read_share_summaries(to, groups);
        });
    }

    /// Returns a topic's entry without offsets. It has a topic id only if they are to be looked up.
    fn undescribed(
        &self,
        to: &ReplyTo,
        topic_name: String,
        indexes: impl IntoIterator<Item = i32>,
    ) -> Topic {
        let mut blank = Partition { start_offset: -1, ..Default::default() };
        let mut topic_id = self.cx.image.topic(&topic_name).map_or(Uuid::ZERO, |it| it.id);
        if !self.network.may_topic(to.client, Operation::Describe, &topic_name) {
            (blank.error_code, blank.error_message) = failure(DENIED, DENIED_MESSAGE);
            topic_id = Uuid::ZERO;
        }
        let partitions =
            indexes.into_iter().map(|it| Partition { partition_index: it, ..blank.clone() });
        Topic { topic_name, topic_id, partitions: partitions.collect() }
    }

    fn read_share_summaries(&mut self, to: &ReplyTo, mut groups: Vec<Group>) {
        let mut gather = Gather::default();
        for (key, _) in looked_up(&mut groups) {
            gather.add_share_state(StateRequest { key, operation: StateOperation::ReadSummary });
        }
        self.gather(to, gather, |handler, to, results| {
            let mut gather = Gather::default();
            gather.follows_leaders = true;
            let mut finished = Vec::new();
            for ((key, partition), result) in looked_up(&mut groups).zip(results) {
                // As in Kafka, a failed summary shows as a partition without a start offset.
                let state = if let OwnerResponse::ShareState(it) = result { it.ok() } else { None };
                if let Some(state) = &state {
                    (partition.start_offset, partition.leader_epoch) =
                        (state.start_offset, state.leader_epoch);
                }
                let offset = state.and_then(|it| it.lag_offset());
                if offset.is_some() {
                    gather.add(PartitionId { topic: key.topic, index: key.partition }, LATEST);
                }
                finished.push(offset);
            }
            handler.gather(to, gather, |handler, to, ends| {
                let partitions = looked_up(&mut groups).zip(finished);
                let partitions = partitions.filter_map(|((_, it), finished)| Some((it, finished?)));
                for ((it, finished), end) in partitions.zip(ends) {
                    let OwnerResponse::Offset(end) = end else { continue };
                    match end {
                        Ok(end) => it.lag = end.offset.saturating_sub(finished).max(0),
                        Err(error) => {
                            (it.error_code, it.error_message) = failure(error, error.name());
                        }
                    }
                }
                handler
                    .reply(to, &DescribeShareGroupOffsetsResponse { groups, throttle_time_ms: 0 });
            });
        });
    }

    fn admit_share_admin(
        &self,
        to: &ReplyTo,
        operation: Operation,
        group: &str,
    ) -> Result<(), ErrorCode> {
        if !self.serves_share_groups() {
            Err(ErrorCode::UnsupportedVersion)
        } else if !self.network.may(to.client, operation, (ResourceKind::Group, group)) {
            Err(ErrorCode::GroupAuthorizationFailed)
        } else {
            Ok(())
        }
    }

    fn may_read(&self, to: &ReplyTo, topic: &str) -> bool {
        self.network.may_topic(to.client, Operation::Read, topic)
    }
}

/// Returns the partitions whose offsets are looked up.
fn looked_up(groups: &mut [Group]) -> impl Iterator<Item = (ShareKey, &mut Partition)> {
    groups.iter_mut().flat_map(|it| {
        let group: Arc<str> = Arc::from(it.group_id.as_str());
        it.topics.iter_mut().filter(|it| !it.topic_id.is_zero()).flat_map(move |it| {
            let key = ShareKey { group: Arc::clone(&group), topic: it.topic_id, partition: 0 };
            it.partitions
                .iter_mut()
                .map(move |it| (ShareKey { partition: it.partition_index, ..key.clone() }, it))
        })
    })
}
