//! Heartbeat, versions 0 to 4.

use millrace_coordinator::{GroupRequest, GroupResponse};
use millrace_net::messages::heartbeat::{HeartbeatRequest, HeartbeatResponse};
use millrace_wire::WireError;

use crate::shard::api::Handler;
use crate::shard::api::handlers::groups::Then;
use crate::shard::network::Request;

impl Handler<'_> {
    pub(crate) fn handle_heartbeat(&mut self, request: &Request) -> Result<(), WireError> {
        let body: HeartbeatRequest = request.decode()?;
        self.request_from_groups(&request.to, vec![GroupRequest::Heartbeat(body)], Then::Heartbeat)
    }
}

pub(crate) fn response(responses: Vec<GroupResponse>) -> HeartbeatResponse {
    let reply = responses.into_iter().find_map(|reply| {
        if let GroupResponse::Heartbeat(response) = reply { Some(response) } else { None }
    });
    reply.unwrap_or_default()
}
