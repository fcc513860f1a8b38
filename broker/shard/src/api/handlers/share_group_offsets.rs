//! DescribeShareGroupOffsets, AlterShareGroupOffsets and DeleteShareGroupOffsets.
//!
//! A description takes three steps. The group coordinator lists the partitions, the share coordinators
//! summarize their state, and the partition leaders supply the end offsets for the lag (KIP-1226).

use std::sync::Arc;

use millrace_authorizer::{Operation, ResourceKind};
use millrace_groups::{GroupResponse, ShareRequest};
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

use crate::api::Handler;
use crate::api::handlers::admin::failure;
use crate::api::handlers::amplification::is_repetitive;
use crate::api::handlers::gather::Gather;
use crate::context::{OffsetSpec, OwnerRequest, OwnerResponse, PartitionId};
use crate::network::ReplyTo;

const DENIED: ErrorCode = ErrorCode::TopicAuthorizationFailed;
const DENIED_MESSAGE: &str = "Topic authorization failed.";
const LATEST: OwnerRequest = OwnerRequest::Offset {
    spec: OffsetSpec::Latest,
    read_committed: false,
    current_leader_epoch: -1,
    is_debugging: false,
};

impl Handler<'_> {
    pub(crate) fn alter_share_group_offsets(
        &mut self,
        to: &ReplyTo,
        mut body: AlterShareGroupOffsetsRequest,
    ) {
        let admitted = self.admit_share_admin(to, Operation::Read, &body.group_id);
        let denied = body.topics.extract_if(.., |topic| !self.may_read(to, &topic.topic_name)).map(
            |topic| {
                let partitions = topic.partitions.iter().map(|partition| {
                    AlterShareGroupOffsetsResponsePartition {
                        partition_index: partition.partition_index,
                        error_code: DENIED.code(),
                        error_message: Some(DENIED_MESSAGE.to_owned()),
                    }
                });
                AlterShareGroupOffsetsResponseTopic {
                    partitions: partitions.collect(),
                    topic_name: topic.topic_name,
                    topic_id: Uuid::ZERO,
                }
            },
        );
        let denied: Vec<_> = denied.collect();

        self.request_if_admitted(to, admitted, ShareRequest::AlterOffsets(body).into(), |result| {
            let GroupResponse::ShareOffsetsAltered(mut response) = result else { return None };
            if response.error_code == 0 {
                response.responses.extend(denied);
            }
            Some(response)
        });
    }

    pub(crate) fn delete_share_group_offsets(
        &mut self,
        to: &ReplyTo,
        mut body: DeleteShareGroupOffsetsRequest,
    ) {
        let admitted = self.admit_share_admin(to, Operation::Delete, &body.group_id);
        let denied = body.topics.extract_if(.., |topic| !self.may_read(to, &topic.topic_name));
        let denied = denied.map(|topic| DeleteShareGroupOffsetsResponseTopic {
            topic_name: topic.topic_name,
            topic_id: Uuid::ZERO,
            error_code: DENIED.code(),
            error_message: Some(DENIED_MESSAGE.to_owned()),
        });
        let denied: Vec<_> = denied.collect();

        self.request_if_admitted(
            to,
            admitted,
            ShareRequest::DeleteOffsets(body).into(),
            |result| {
                let GroupResponse::ShareOffsetsDeleted(mut response) = result else { return None };
                if response.error_code == 0 {
                    response.responses.extend(denied);
                }
                Some(response)
            },
        );
    }

    pub(crate) fn describe_share_group_offsets(
        &mut self,
        to: &ReplyTo,
        body: DescribeShareGroupOffsetsRequest,
    ) {
        if is_repetitive(body.groups.iter().map(|group| &group.group_id)) {
            return self.refuse_excessive(to);
        }

        let mut groups = Vec::new();
        // These are the positions of the groups whose partitions the coordinator must list.
        let mut unlisted = Vec::new();
        let mut requests = Vec::new();
        for Requested { group_id, topics } in body.groups {
            let mut group = Group { group_id, ..Default::default() };
            match (self.admit_share_admin(to, Operation::Describe, &group.group_id), topics) {
                (Err(error), _) => {
                    (group.error_code, group.error_message) = failure(error, error.name());
                }
                (Ok(()), Some(topics)) => group.topics.extend(
                    topics
                        .into_iter()
                        .map(|topic| self.blank_topic(to, topic.topic_name, topic.partitions)),
                ),
                (Ok(()), None) => {
                    unlisted.push(groups.len());
                    requests.push(ShareRequest::Partitions(group.group_id.clone()).into());
                }
            }
            groups.push(group);
        }

        self.request_from_groups(to, requests, |handler, to, results| {
            for (position, result) in unlisted.into_iter().zip(results) {
                let GroupResponse::SharePartitions(result) = result else { continue };
                groups[position].error_code = result.as_ref().err().map_or(0, |error| error.code());
                for (id, indexes) in result.unwrap_or_default() {
                    if let Some(topic) = handler.cx.image.topic_by_id(id)
                        && handler.network.can_see_topic(to.client, &topic.name)
                    {
                        groups[position].topics.push(handler.blank_topic(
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
    fn blank_topic(
        &self,
        to: &ReplyTo,
        topic_name: String,
        indexes: impl IntoIterator<Item = i32>,
    ) -> Topic {
        let mut blank = Partition { start_offset: -1, ..Default::default() };
        let mut topic_id = self.cx.image.topic(&topic_name).map_or(Uuid::ZERO, |topic| topic.id);
        if !self.network.may_topic(to.client, Operation::Describe, &topic_name) {
            (blank.error_code, blank.error_message) = failure(DENIED, DENIED_MESSAGE);
            topic_id = Uuid::ZERO;
        }

        let partitions =
            indexes.into_iter().map(|index| Partition { partition_index: index, ..blank.clone() });
        Topic { topic_name, topic_id, partitions: partitions.collect() }
    }

    /// Fills in the start offsets, then the lag, and responds.
    fn read_share_summaries(&mut self, to: &ReplyTo, mut groups: Vec<Group>) {
        let mut gather = Gather::default();
        for (key, _) in partitions_to_look_up(&mut groups) {
            gather.add_share_state(StateRequest { key, operation: StateOperation::ReadSummary });
        }

        self.gather(to, gather, |handler, to, results| {
            let mut gather = Gather::default();
            gather.follows_leaders = true;
            let mut finished = Vec::new();
            for ((key, partition), result) in partitions_to_look_up(&mut groups).zip(results) {
                // As in Kafka, a failed summary shows as a partition without a start offset.
                let state = if let OwnerResponse::ShareState(summary) = result {
                    summary.ok()
                } else {
                    None
                };
                if let Some(state) = &state {
                    partition.start_offset = state.start_offset;
                    partition.leader_epoch = state.leader_epoch;
                }

                // The lag is measured from the start offset plus the finished offsets above it.
                let offset = state.and_then(|state| state.lag_offset());
                if offset.is_some() {
                    gather.add(PartitionId { topic: key.topic, index: key.partition }, LATEST);
                }
                finished.push(offset);
            }

            handler.gather(to, gather, |handler, to, ends| {
                let partitions = partitions_to_look_up(&mut groups).zip(finished);
                let partitions = partitions
                    .filter_map(|((_, partition), finished)| Some((partition, finished?)));
                for ((partition, finished), end) in partitions.zip(ends) {
                    let OwnerResponse::Offset(end) = end else { continue };
                    match end {
                        Ok(end) => partition.lag = end.offset.saturating_sub(finished).max(0),
                        Err(error) => {
                            (partition.error_code, partition.error_message) =
                                failure(error, error.name());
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
        } else if !self.network.may(to.client, operation, ResourceKind::Group.named(group)) {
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
fn partitions_to_look_up(groups: &mut [Group]) -> impl Iterator<Item = (ShareKey, &mut Partition)> {
    groups.iter_mut().flat_map(|group| {
        let group_id: Arc<str> = Arc::from(group.group_id.as_str());
        group.topics.iter_mut().filter(|topic| !topic.topic_id.is_zero()).flat_map(move |topic| {
            let key =
                ShareKey { group: Arc::clone(&group_id), topic: topic.topic_id, partition: 0 };
            topic.partitions.iter_mut().map(move |partition| {
                (ShareKey { partition: partition.partition_index, ..key.clone() }, partition)
            })
        })
    })
}
