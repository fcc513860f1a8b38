//! AlterShareGroupOffsets, DeleteShareGroupOffsets and DeleteGroups. Each needs an empty share
//! group, and responds when the share coordinators have made the change.

use std::collections::BTreeSet;
use std::sync::Arc;

use millrace_collections::CollectTree as _;
use millrace_io::ticket::Ticket;
use millrace_net::ErrorCode;
use millrace_net::messages::alter_share_group_offsets::{
    AlterShareGroupOffsetsRequest, AlterShareGroupOffsetsResponse,
    AlterShareGroupOffsetsResponsePartition, AlterShareGroupOffsetsResponseTopic,
};
use millrace_net::messages::delete_share_group_offsets::{
    DeleteShareGroupOffsetsRequest, DeleteShareGroupOffsetsResponse,
    DeleteShareGroupOffsetsResponseTopic,
};
use millrace_replication::Image;
use millrace_wire::{PartitionId, Uuid};

use super::state::{StateChange, StateTask, partitions_of};
use super::{Metadata, Record, ShareGroup};
use crate::membership::{Refusal, refusal};
use crate::queue::{FollowUp, Outcome};
use crate::stored::with_group_id;
use crate::{GroupCoordinator, GroupRequest, GroupResponse};

const UNKNOWN: i16 = ErrorCode::UnknownTopicOrPartition.code();
const NO_TOPIC: &str = "This server does not host this topic-partition.";
const NO_STATE: &str = "There is no offset information to delete.";

impl ShareGroup {
    /// Plans new start offsets for the requested partitions. Unknown ones get an error at once.
    pub(super) fn alter_offsets(
        &self,
        image: &Image,
        ticket: Ticket,
        request: &AlterShareGroupOffsetsRequest,
    ) -> Result<Outcome, Refusal> {
        // A new epoch fences partition leaders that still hold the old state.
        let state_epoch = self.stored.next_epoch();
        let mut task = StateTask::default();
        let mut response = AlterShareGroupOffsetsResponse::default();

        for requested in &request.topics {
            let topic = image.topic(&requested.topic_name);
            let topic_id = topic.map_or(Uuid::ZERO, |topic| topic.id);
            let partitions = requested.partitions.iter().map(|partition| {
                let exists =
                    topic.is_some_and(|topic| topic.partition(partition.partition_index).is_some());
                if exists {
                    let change = StateChange::Initialize {
                        state_epoch,
                        start_offset: partition.start_offset,
                    };
                    task.changes
                        .insert(PartitionId::new(topic_id, partition.partition_index), change);
                }
                AlterShareGroupOffsetsResponsePartition {
                    partition_index: partition.partition_index,
                    error_code: if exists { 0 } else { UNKNOWN },
                    error_message: if exists { None } else { Some(NO_TOPIC.to_owned()) },
                }
            });

            response.responses.push(AlterShareGroupOffsetsResponseTopic {
                topic_name: requested.topic_name.clone(),
                topic_id,
                partitions: partitions.collect(),
            });
        }

        task.reply = Some((ticket, GroupResponse::ShareOffsetsAltered(response)));
        let metadata = Record::Metadata(Some(Metadata { epoch: state_epoch, metadata_hash: 0 }));
        self.plan_task(image, &request.group_id, vec![metadata], task)
    }

    /// Plans the deletion of the requested topics' state. Those without state get an error at once.
    pub(super) fn delete_offsets(
        &self,
        image: &Image,
        ticket: Ticket,
        request: &DeleteShareGroupOffsetsRequest,
    ) -> Result<Outcome, Refusal> {
        let with_state = self.partitions(image).topics();
        let mut response = DeleteShareGroupOffsetsResponse::default();
        for requested in &request.topics {
            let id = image.topic(&requested.topic_name).ok_or(NO_TOPIC);
            let id = id.and_then(|topic| with_state.get(&topic.id).copied().ok_or(NO_STATE));
            response.responses.push(DeleteShareGroupOffsetsResponseTopic {
                topic_name: requested.topic_name.clone(),
                topic_id: id.unwrap_or(Uuid::ZERO),
                error_code: if id.is_ok() { 0 } else { UNKNOWN },
                error_message: id.err().map(str::to_owned),
            });
        }

        // A rejected topic has the zero id, which has no partitions and adds nothing to the task.
        let mut task =
            deletion(image, response.responses.iter().map(|topic| topic.topic_id).collect_tree());
        task.reply = Some((ticket, GroupResponse::ShareOffsetsDeleted(response)));
        self.plan_task(image, &request.group_id, Vec::new(), task)
    }

    /// Plans the records that store an administrator's intent, and the task that follows them.
    fn plan_task(
        &self,
        image: &Image,
        name: &str,
        mut records: Vec<Record>,
        task: StateTask,
    ) -> Result<Outcome, Refusal> {
        if !self.stored.members.is_empty() {
            return Err(refusal(ErrorCode::NonEmptyGroup, "The group is not empty."));
        }

        let mut partitions = self.partitions(image);
        partitions.begin(&task);
        records.extend(self.topics_record(&partitions, image));

        let follow_up =
            Some(FollowUp::BeginStateTask(Box::new(StateTask { blocks: true, ..task })));
        Ok(Outcome { records: with_group_id(name, records), follow_up, ..Outcome::default() })
    }
}

impl GroupCoordinator {
    /// Deletes a share group's state, and then the group.
    pub(crate) fn delete_share(&mut self, name: &Arc<str>, ticket: Ticket) {
        let request = || GroupRequest::Delete { group_id: name.to_string() };
        if self.waits_for_state_task(name, ticket, request) {
            return;
        }

        let image = &self.cx.image;
        let planned = self.share_group(name).and_then(|share| {
            let mut task = deletion(image, share.partitions(image).topics());
            task.reply = Some((ticket, GroupResponse::Deleted(ErrorCode::None)));
            share.plan_task(image, name, Vec::new(), task)
        });

        let refused =
            |refusal: Refusal| Outcome::reply(ticket, GroupResponse::Deleted(refusal.error));
        self.submit(name, planned.unwrap_or_else(refused));
    }
}

/// Returns the task that deletes the state of all partitions of `topics`.
fn deletion(image: &Image, topics: BTreeSet<Uuid>) -> StateTask {
    let partitions = topics.into_iter().flat_map(|topic| partitions_of(image, topic));
    StateTask {
        changes: partitions.map(|partition| (partition, StateChange::Delete)).collect_tree(),
        ..Default::default()
    }
}

/// Adds the errors of a finished task to its response.
pub(super) fn with_results(mut response: GroupResponse, task: &StateTask) -> GroupResponse {
    let message = |error: &ErrorCode| format!("The share coordinator returned {}.", error.name());
    let failed = task.failed_topics();

    if let GroupResponse::ShareOffsetsAltered(response) = &mut response {
        for topic in &mut response.responses {
            for partition in &mut topic.partitions {
                let result =
                    task.results.get(&PartitionId::new(topic.topic_id, partition.partition_index));
                if let Some(error) = result.filter(|error| !error.is_none()) {
                    partition.error_code = error.code();
                    partition.error_message = Some(message(error));
                }
            }
        }
    } else if let GroupResponse::ShareOffsetsDeleted(response) = &mut response {
        for topic in &mut response.responses {
            if let Some(error) = failed.get(&topic.topic_id) {
                topic.error_code = error.code();
                topic.error_message = Some(message(error));
            }
        }
    } else if let Some(error) = failed.into_values().next() {
        // The only other request with a task is DeleteGroups, which has a single error code.
        return GroupResponse::Deleted(error);
    }
    response
}
