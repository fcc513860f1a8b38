//! Describes the requests that change groups and their offsets.

use millrace_net::messages::alter_share_group_offsets::{
    AlterShareGroupOffsetsRequest, AlterShareGroupOffsetsResponse,
};
use millrace_net::messages::delete_groups::{DeleteGroupsRequest, DeleteGroupsResponse};
use millrace_net::messages::delete_share_group_offsets::{
    DeleteShareGroupOffsetsRequest, DeleteShareGroupOffsetsResponse,
};
use millrace_net::messages::leave_group::{LeaveGroupRequest, LeaveGroupResponse};
use millrace_net::messages::offset_commit::{OffsetCommitRequest, OffsetCommitResponse};
use millrace_net::messages::offset_delete::{OffsetDeleteRequest, OffsetDeleteResponse};

use super::changes::{Changes, Outcome, Outcomes, Subject, shortened, topic_name};

pub(super) fn delete(
    changes: &mut Changes,
    request: DeleteGroupsRequest,
    response: Option<DeleteGroupsResponse>,
) {
    let response = response.unwrap_or_default();
    let outcomes =
        Outcomes::new(response.results.iter().map(|result| (&result.group_id, result.error_code)));

    for group in &request.groups_names {
        changes.add(
            outcomes.of(&group),
            Subject::Group(group),
            format_args!("deleted group {group:?}"),
        );
    }
}

/// A member that leaves by itself is not audited. An operator names only an instance id, or gives
/// the reason that Kafka's admin client sends.
pub(super) fn remove_members(
    changes: &mut Changes,
    request: LeaveGroupRequest,
    response: Option<LeaveGroupResponse>,
) {
    let response = response.unwrap_or_default();
    let codes = response.members.iter().map(|result| result.error_code);
    let outcomes = Outcomes::new(codes.enumerate()).with_error(response.error_code);

    let group = shortened(&request.group_id);
    for (index, member) in request.members.iter().enumerate() {
        if member.member_id.is_empty()
            || member.reason.as_ref().is_some_and(|reason| reason.ends_with("by an admin"))
        {
            let id = shortened(member.group_instance_id.as_ref().unwrap_or(&member.member_id));
            let text = format_args!("removed member {id:?} from group {group:?}");
            changes.add(outcomes.of(&index), Subject::Group(&group), text);
        }
    }
}

pub(super) fn reset_offsets(
    changes: &mut Changes,
    request: OffsetCommitRequest,
    response: Option<OffsetCommitResponse>,
) {
    // The command line also commits as a member, while it consumes.
    if request.generation_id_or_member_epoch >= 0 {
        return;
    }

    let response = response.unwrap_or_default();
    let outcomes = Outcomes::new(response.topics.iter().flat_map(|topic| {
        let key = |index| (topic_name(&topic.name), topic.topic_id, index);
        topic.partitions.iter().map(move |result| (key(result.partition_index), result.error_code))
    }));

    let group = shortened(&request.group_id);
    for topic in &request.topics {
        let known = changes.image.topic_by_id(topic.topic_id);
        let name = known.map_or_else(|| shortened(&topic.name), |known| known.name.to_string());
        for partition in &topic.partitions {
            let index = partition.partition_index;
            let outcome = outcomes.of(&(topic_name(&topic.name), topic.topic_id, index));
            add_reset(changes, outcome, &group, &name, index, partition.committed_offset);
        }
    }
}

pub(super) fn reset_share_offsets(
    changes: &mut Changes,
    request: AlterShareGroupOffsetsRequest,
    response: Option<AlterShareGroupOffsetsResponse>,
) {
    let response = response.unwrap_or_default();
    let outcomes = Outcomes::new(response.responses.iter().flat_map(|topic| {
        let name = topic_name(&topic.topic_name);
        let results = topic.partitions.iter();
        results.map(move |result| ((name, result.partition_index), result.error_code))
    }));
    let outcomes = outcomes.with_error(response.error_code);

    let group = shortened(&request.group_id);
    for topic in &request.topics {
        let name = topic_name(&topic.topic_name);
        for partition in &topic.partitions {
            let index = partition.partition_index;
            let outcome = outcomes.of(&(name, index));
            add_reset(changes, outcome, &group, name, index, partition.start_offset);
        }
    }
}

fn add_reset(
    changes: &mut Changes,
    outcome: Outcome,
    group: &str,
    topic: &str,
    index: i32,
    offset: i64,
) {
    let text = format_args!("reset group {group:?} to offset {offset} of {topic}-{index}");
    changes.add(outcome, Subject::Group(group), text);
}

pub(super) fn delete_offsets(
    changes: &mut Changes,
    request: OffsetDeleteRequest,
    response: Option<OffsetDeleteResponse>,
) {
    let response = response.unwrap_or_default();
    let outcomes = Outcomes::new(response.topics.iter().flat_map(|topic| {
        let name = topic_name(&topic.name);
        let results = topic.partitions.iter();
        results.map(move |result| ((name, result.partition_index), result.error_code))
    }));
    let outcomes = outcomes.with_error(response.error_code);

    let group = shortened(&request.group_id);
    for topic in &request.topics {
        let name = topic_name(&topic.name);
        for index in topic.partitions.iter().map(|partition| partition.partition_index) {
            let text = format_args!("deleted the offset of group {group:?} for {name}-{index}");
            changes.add(outcomes.of(&(name, index)), Subject::Group(&group), text);
        }
    }
}

pub(super) fn delete_share_offsets(
    changes: &mut Changes,
    request: DeleteShareGroupOffsetsRequest,
    response: Option<DeleteShareGroupOffsetsResponse>,
) {
    let response = response.unwrap_or_default();
    let codes = response.responses.iter().map(|result| (&result.topic_name, result.error_code));
    let outcomes = Outcomes::new(codes).with_error(response.error_code);

    let group = shortened(&request.group_id);
    for name in request.topics.iter().map(|topic| &topic.topic_name) {
        let text = format_args!("deleted the offsets of group {group:?} for topic {name}");
        changes.add(outcomes.of(&name), Subject::Group(&group), text);
    }
}
