//! JoinGroup, versions 0 to 9.

use millrace_coordinator::{GroupRequest, GroupResponse};
use millrace_net::messages::join_group::{JoinGroupRequest, JoinGroupResponse};
use millrace_wire::WireError;

use crate::shard::api::Handler;
use crate::shard::api::handlers::groups::Then;
use crate::shard::network::Request;

impl Handler<'_> {
    /// Sends the request to the coordinator, which responds once the other members have joined.
    pub(crate) fn handle_join_group(&mut self, request: &Request) -> Result<(), WireError> {
        let body: JoinGroupRequest = request.decode()?;
        let query = GroupRequest::Join(Box::new(body), self.requester(request));
        self.request_from_groups(&request.to, vec![query], Then::Join)
    }
}

pub(crate) fn response(responses: Vec<GroupResponse>) -> JoinGroupResponse {
    let joined = responses.into_iter().find_map(|reply| {
        if let GroupResponse::Joined(response) = reply { Some(response) } else { None }
    });
    joined.unwrap_or_default()
}
