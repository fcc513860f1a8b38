//! ConsumerGroupDescribe, versions 0 and 1 (KIP-848).

use millrace_coordinator::{GroupRequest, GroupResponse, refuse_consumer_describe};
use millrace_net::ErrorCode;
use millrace_net::messages::consumer_group_describe::{
    ConsumerGroupDescribeRequest, ConsumerGroupDescribeResponse, DescribedGroup,
};
use millrace_wire::WireError;

use crate::shard::api::Handler;
use crate::shard::api::handlers::groups::Then;
use crate::shard::network::Request;

/// The request state that is kept until the coordinators respond.
#[derive(Debug)]
pub(crate) struct Waiting {
    with_operations: bool,
    /// The groups that were rejected without consulting a coordinator.
    refused: Vec<DescribedGroup>,
}

impl Handler<'_> {
    pub(crate) fn handle_consumer_group_describe(
        &mut self,
        request: &Request,
    ) -> Result<(), WireError> {
        let body: ConsumerGroupDescribeRequest = request.decode()?;
        let is_served = self.serves_consumer_groups();
        let mut refused = Vec::new();
        let mut requests = Vec::new();
        for group_id in body.group_ids {
            let error = if !is_served {
                ErrorCode::UnsupportedVersion
            } else if group_id.is_empty() {
                ErrorCode::InvalidGroupId
            } else {
                requests.push(GroupRequest::ConsumerDescribe { group_id });
                continue;
            };
            refused.push(refuse_consumer_describe(&group_id, error, None));
        }
        let waiting = Waiting { with_operations: body.include_authorized_operations, refused };
        self.request_from_groups(&request.to, requests, Then::ConsumerDescribe(waiting))
    }
}

/// Callbacks that return a group's authorized operations and whether a topic may be described.
type Authorization<'a> = (&'a dyn Fn(&str) -> i32, &'a dyn Fn(&str) -> bool);

pub(crate) fn response(
    waiting: Waiting,
    responses: Vec<GroupResponse>,
    (operations, sees): Authorization<'_>,
) -> ConsumerGroupDescribeResponse {
    let mut groups = waiting.refused;
    groups.extend(responses.into_iter().filter_map(|response| {
        let GroupResponse::ConsumerDescribed(mut group) = response else { return None };
        let assigned = group.members.iter().flat_map(|it| [&it.assignment, &it.target_assignment]);
        if !assigned.flat_map(|it| &it.topic_partitions).all(|it| sees(&it.topic_name)) {
            let why =
                "The group has described topic(s) that the client is not authorized to describe.";
            let error = ErrorCode::TopicAuthorizationFailed;
            return Some(refuse_consumer_describe(&group.group_id, error, Some(why.to_owned())));
        }
        if waiting.with_operations && group.error_code == 0 {
            group.authorized_operations = operations(&group.group_id);
        }
        Some(group)
    }));
    ConsumerGroupDescribeResponse { groups, ..ConsumerGroupDescribeResponse::default() }
}
