//! SyncGroup, versions 0 to 5.

use millrace_coordinator::{GroupRequest, GroupResponse};
use millrace_net::ErrorCode;
use millrace_net::messages::sync_group::{SyncGroupRequest, SyncGroupResponse};
use millrace_wire::WireError;

use crate::shard::api::Handler;
use crate::shard::api::handlers::groups::Then;
use crate::shard::network::Request;

/// The first version that requires the protocol type and protocol name.
const PROTOCOL_FROM: i16 = 5;

impl Handler<'_> {
    /// Sends the request to the coordinator, which responds once it has the leader's assignments.
    pub(crate) fn handle_sync_group(&mut self, request: &Request) -> Result<(), WireError> {
        let body: SyncGroupRequest = request.decode()?;
        let is_nameless = body.protocol_type.is_none() || body.protocol_name.is_none();
        if request.to.version >= PROTOCOL_FROM && is_nameless {
            let response = SyncGroupResponse {
                error_code: ErrorCode::InconsistentGroupProtocol.code(),
                ..SyncGroupResponse::default()
            };
            self.network.reply(self.cx, &request.to, &response);
            return Ok(());
        }
        self.request_from_groups(&request.to, vec![GroupRequest::Sync(body)], Then::Sync)
    }
}

pub(crate) fn response(responses: Vec<GroupResponse>) -> SyncGroupResponse {
    let synced = responses.into_iter().find_map(|reply| {
        if let GroupResponse::Synced(response) = reply { Some(response) } else { None }
    });
    synced.unwrap_or_default()
}
