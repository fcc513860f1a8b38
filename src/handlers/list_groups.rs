//! ListGroups, versions 0 to 5: the groups of all coordinators.

use millrace_coordinator::{GroupRequest, GroupResponse};
use millrace_net::messages::list_groups::{ListGroupsRequest, ListGroupsResponse};
use millrace_wire::WireError;

use crate::handlers::groups::Then;
use crate::shard::{Request, Shard, Turn};

impl Shard {
    /// Asks every coordinator.
    pub(crate) fn handle_list_groups(
        &mut self,
        turn: &mut Turn,
        request: &Request,
    ) -> Result<(), WireError> {
        let body: ListGroupsRequest = request.decode()?;
        let mut coordinators = self.coordinators();
        coordinators.retain(|coordinator| self.is_wanted(request.to.client, *coordinator));
        let requests = coordinators.into_iter().map(|coordinator| {
            let states = body.states_filter.clone();
            let types = body.types_filter.clone();
            (Some(coordinator), GroupRequest::List { states, types })
        });
        let requests = requests.collect();
        self.request_from_coordinators(turn, &request.to, requests, Then::List)
    }
}

pub(crate) fn response(responses: Vec<GroupResponse>) -> ListGroupsResponse {
    let mut response = ListGroupsResponse::default();
    for reply in responses {
        let GroupResponse::Listed(listed) = reply else { continue };
        match listed {
            Ok(groups) => response.groups.extend(groups),
            // What the others know would look like all there is.
            Err(error) => response.error_code = error.code(),
        }
    }
    if response.error_code != 0 {
        response.groups.clear();
    }
    response
}
