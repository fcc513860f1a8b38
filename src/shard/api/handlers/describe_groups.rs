//! DescribeGroups, versions 0 to 6.

use millrace_coordinator::{GroupRequest, GroupResponse};
use millrace_net::messages::describe_groups::{DescribeGroupsRequest, DescribeGroupsResponse};
use millrace_wire::WireError;

use crate::shard::api::Handler;
use crate::shard::api::handlers::groups::Then;
use crate::shard::network::Request;

/// The request state that is kept until the coordinators respond.
#[derive(Debug)]
pub(crate) struct Waiting {
    with_operations: bool,
}

impl Handler<'_> {
    pub(crate) fn handle_describe_groups(&mut self, request: &Request) -> Result<(), WireError> {
        let body: DescribeGroupsRequest = request.decode()?;
        let version = request.to.version;
        let requests = body.groups.into_iter();
        let requests =
            requests.map(|group_id| GroupRequest::Describe { group_id, version }).collect();
        let waiting = Waiting { with_operations: body.include_authorized_operations };
        self.request_from_groups(&request.to, requests, Then::Describe(waiting))
    }
}

/// Builds the response. `operations` returns a group's authorized operations as a bit field.
pub(crate) fn response(
    waiting: &Waiting,
    responses: Vec<GroupResponse>,
    operations: impl Fn(&str) -> i32,
) -> DescribeGroupsResponse {
    let groups = responses.into_iter().filter_map(|response| {
        let GroupResponse::Described(mut group) = response else { return None };
        if waiting.with_operations && group.error_code == 0 {
            group.authorized_operations = operations(&group.group_id);
        }
        Some(group)
    });
    DescribeGroupsResponse { groups: groups.collect(), ..DescribeGroupsResponse::default() }
}
