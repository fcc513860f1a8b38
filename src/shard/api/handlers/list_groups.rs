//! ListGroups, versions 0 to 5: merges the groups of all coordinators.

use millrace_coordinator::{GroupRequest, GroupResponse};
use millrace_net::messages::list_groups::{ListGroupsRequest, ListGroupsResponse};
use millrace_wire::WireError;

use crate::shard::api::Handler;
use crate::shard::api::handlers::groups::Then;
use crate::shard::coordinators::coordinators;
use crate::shard::network::Request;

impl Handler<'_> {
    pub(crate) fn handle_list_groups(&mut self, request: &Request) -> Result<(), WireError> {
        let body: ListGroupsRequest = request.decode()?;
        let mut coordinators = coordinators(self.cx);
        coordinators
            .retain(|coordinator| self.network.is_wanted(self.cx, request.to.client, *coordinator));
        let requests = coordinators.into_iter().map(|coordinator| {
            let states = body.states_filter.clone();
            let types = body.types_filter.clone();
            (Some(coordinator), GroupRequest::List { states, types })
        });
        let requests = requests.collect();
        self.request_from_coordinators(&request.to, requests, Then::List)
    }
}

pub(crate) fn response(responses: Vec<GroupResponse>) -> ListGroupsResponse {
    let mut response = ListGroupsResponse::default();
    for reply in responses {
        let GroupResponse::Listed(listed) = reply else { continue };
        match listed {
            Ok(groups) => response.groups.extend(groups),
            // Fail the whole request, because a partial list would look complete.
            Err(error) => response.error_code = error.code(),
        }
    }
    if response.error_code != 0 {
        response.groups.clear();
    }
    response
}
