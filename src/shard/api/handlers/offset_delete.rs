//! OffsetDelete, version 0.

use millrace_authorizer::{Operation, ResourceKind};
use millrace_coordinator::{GroupRequest, GroupResponse};
use millrace_net::ErrorCode;
use millrace_net::messages::offset_delete::{
    OffsetDeleteRequest, OffsetDeleteResponse, OffsetDeleteResponsePartition,
    OffsetDeleteResponseTopic,
};
use millrace_wire::WireError;

use crate::shard::api::Handler;
use crate::shard::api::handlers::groups::Then;
use crate::shard::network::{Request, unless_denied};

/// The request state that is kept until the coordinator responds.
#[derive(Debug)]
pub(crate) struct Waiting {
    /// The response, prefilled with errors for the partitions not sent to the coordinator.
    response: OffsetDeleteResponse,
}

impl Handler<'_> {
    /// Deletes the committed offsets of the partitions that exist, through the group coordinator.
    pub(crate) fn handle_offset_delete(&mut self, request: &Request) -> Result<(), WireError> {
        let mut body: OffsetDeleteRequest = request.decode()?;
        let mut response = OffsetDeleteResponse::default();
        let client = request.to.client;
        let group = (ResourceKind::Group, body.group_id.as_str());
        // A client that is not authorized for the group must not learn anything about the topics.
        let may_delete = self.network.sees(client, Operation::Delete, group);
        for topic in &mut body.topics {
            let image = &self.cx.image;
            let is_granted =
                !may_delete || self.network.may_topic(client, Operation::Read, &topic.name);
            let exists = |index: i32| is_granted && image.partition(&topic.name, index).is_some();
            let partitions = topic.partitions.iter().map(|partition| {
                let partition_index = partition.partition_index;
                let error = if exists(partition_index) {
                    ErrorCode::None
                } else {
                    unless_denied(is_granted, ErrorCode::UnknownTopicOrPartition)
                };
                OffsetDeleteResponsePartition { partition_index, error_code: error.code() }
            });
            let name = topic.name.clone();
            let partitions = partitions.collect();
            response.topics.push(OffsetDeleteResponseTopic { name, partitions });
            let name = topic.name.clone();
            topic.partitions.retain(|partition| {
                is_granted && image.partition(&name, partition.partition_index).is_some()
            });
        }
        let query = GroupRequest::DeleteOffsets(body);
        self.request_from_groups(
            &request.to,
            vec![query],
            Then::DeleteOffsets(Waiting { response }),
        )
    }
}

pub(crate) fn response(waiting: Waiting, responses: Vec<GroupResponse>) -> OffsetDeleteResponse {
    let mut response = waiting.response;
    let deleted = responses.into_iter().find_map(|reply| {
        if let GroupResponse::DeletedOffsets(deleted) = reply { Some(deleted) } else { None }
    });
    let deleted = deleted.unwrap_or_default();
    if deleted.error_code != 0 {
        // A group-level error replaces the per-partition results.
        return deleted;
    }
    let mut codes = deleted
        .topics
        .into_iter()
        .flat_map(|topic| topic.partitions)
        .map(|partition| partition.error_code);
    // The coordinator's results correspond, in order, to the partitions without an error.
    let partitions = response.topics.iter_mut().flat_map(|topic| &mut topic.partitions);
    for partition in partitions.filter(|partition| partition.error_code == 0) {
        partition.error_code = codes.next().unwrap_or_default();
    }
    response
}
