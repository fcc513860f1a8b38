//! DeleteGroups, versions 0 to 3.

use std::collections::BTreeSet;

use millrace_coordinator::{GroupRequest, GroupResponse};
use millrace_net::messages::delete_groups::{
    DeletableGroupResult, DeleteGroupsRequest, DeleteGroupsResponse,
};
use millrace_wire::WireError;

use crate::shard::api::Handler;
use crate::shard::api::handlers::groups::Then;
use crate::shard::network::Request;

/// The request state that is kept until the coordinators respond.
#[derive(Debug)]
pub(crate) struct Waiting {
    groups: Vec<String>,
}

impl Handler<'_> {
    pub(crate) fn handle_delete_groups(&mut self, request: &Request) -> Result<(), WireError> {
        let body: DeleteGroupsRequest = request.decode()?;
        // As in Kafka, a duplicated group gets a single result.
        let names: BTreeSet<String> = body.groups_names.into_iter().collect();
        let groups: Vec<String> = names.into_iter().collect();
        let requests = groups.iter().map(|group| GroupRequest::Delete { group_id: group.clone() });
        let requests = requests.collect();
        self.request_from_groups(&request.to, requests, Then::Delete(Waiting { groups }))
    }
}

pub(crate) fn response(waiting: Waiting, responses: Vec<GroupResponse>) -> DeleteGroupsResponse {
    let results = waiting.groups.into_iter().zip(responses).map(|(group_id, response)| {
        let error_code =
            if let GroupResponse::Deleted(error) = response { error.code() } else { 0 };
        DeletableGroupResult { group_id, error_code, error_message: None }
    });
    DeleteGroupsResponse { throttle_time_ms: 0, results: results.collect() }
}
