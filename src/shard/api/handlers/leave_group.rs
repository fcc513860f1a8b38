//! LeaveGroup, versions 0 to 5.

use millrace_coordinator::{GroupRequest, GroupResponse};
use millrace_net::messages::leave_group::{LeaveGroupRequest, LeaveGroupResponse, MemberIdentity};
use millrace_wire::WireError;

use crate::shard::api::Handler;
use crate::shard::api::handlers::groups::Then;
use crate::shard::network::Request;

/// The first version that lists several members, each with its own result.
const BATCH_FROM: i16 = 3;

impl Handler<'_> {
    pub(crate) fn handle_leave_group(&mut self, request: &Request) -> Result<(), WireError> {
        let mut body: LeaveGroupRequest = request.decode()?;
        if request.to.version < BATCH_FROM {
            let member_id = std::mem::take(&mut body.member_id);
            body.members = vec![MemberIdentity { member_id, ..MemberIdentity::default() }];
        }
        self.request_from_groups(&request.to, vec![GroupRequest::Leave(body)], Then::Leave)
    }
}

pub(crate) fn response(responses: Vec<GroupResponse>, version: i16) -> LeaveGroupResponse {
    let left = responses.into_iter().find_map(|reply| {
        if let GroupResponse::Left(response) = reply { Some(response) } else { None }
    });
    let mut response = left.unwrap_or_default();
    if version < BATCH_FROM
        && response.error_code == 0
        && let Some(member) = response.members.first()
    {
        response.error_code = member.error_code;
    }
    response
}
