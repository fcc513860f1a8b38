//! ListGroups, DescribeGroups and DeleteGroups.

use std::collections::BTreeSet;

use millrace_authorizer::{Operation, ResourceKind};
use millrace_collections::CollectTree as _;
use millrace_groups::{GroupRequest, GroupResponse};
use millrace_net::ErrorCode;
use millrace_net::messages::delete_groups::{
    DeletableGroupResult, DeleteGroupsRequest, DeleteGroupsResponse,
};
use millrace_net::messages::describe_groups::{DescribeGroupsRequest, DescribeGroupsResponse};
use millrace_net::messages::list_groups::{ListGroupsRequest, ListGroupsResponse};

use crate::api::Handler;
use crate::api::handlers::amplification::{FILTER_BYTES_MAX, filter_bytes, is_repetitive};
use crate::api::handlers::gather::Gather;
use crate::context::{OwnerRequest, OwnerResponse};
use crate::coordinators::coordinators;
use crate::network::ReplyTo;

/// Returns the error of a listing for which a partition that this broker leads has returned `error`.
///
/// The partition's coordinator may be about to start or to move. A listing has no coordinator to look
/// up, so clients give up on `NOT_COORDINATOR`, whereas they retry during a load.
pub(super) fn listing_error(error: ErrorCode) -> ErrorCode {
    if error == ErrorCode::NotCoordinator { ErrorCode::CoordinatorLoadInProgress } else { error }
}

impl Handler<'_> {
    pub(crate) fn list_groups(&mut self, to: &ReplyTo, body: ListGroupsRequest) {
        if filter_bytes(&body.states_filter) + filter_bytes(&body.types_filter) > FILTER_BYTES_MAX {
            return self.refuse_excessive(to);
        }

        let mut gather = Gather::default();
        for id in coordinators(self.cx) {
            if self.network.is_listed_for(self.cx, to.client, id) {
                let states = body.states_filter.clone();
                let types = body.types_filter.clone();
                gather.add(id, OwnerRequest::Group(Box::new(GroupRequest::List { states, types })));
            }
        }

        self.gather(to, gather, |handler, to, results| {
            let mut response = ListGroupsResponse::default();
            for result in results {
                let OwnerResponse::Group(result) = result else { continue };
                let GroupResponse::Listed(listed) = *result else { continue };
                match listed {
                    Ok(groups) => response.groups.extend(groups),
                    Err(error) => response.error_code = listing_error(error).code(),
                }
            }

            if response.error_code != 0 {
                // The whole request fails, because a partial list would look complete.
                response.groups.clear();
            } else if !handler.network.may_cluster_quietly(to.client, Operation::Describe) {
                response.groups.retain(|listed| {
                    let group = ResourceKind::Group.named(listed.group_id.as_str());
                    handler.network.may_quietly(to.client, Operation::Describe, group)
                });
            }
            handler.reply(to, &response);
        });
    }

    pub(crate) fn describe_groups(&mut self, to: &ReplyTo, body: DescribeGroupsRequest) {
        if is_repetitive(body.groups.iter()) {
            return self.refuse_excessive(to);
        }

        let describe = |group_id| GroupRequest::Describe { group_id, version: to.version };
        let requests = body.groups.into_iter().map(describe);
        self.request_from_groups(to, requests, move |handler, to, results| {
            let mut response = DescribeGroupsResponse::default();
            for result in results {
                let GroupResponse::Described(mut group) = result else { continue };
                if body.include_authorized_operations && group.error_code == 0 {
                    group.authorized_operations = handler
                        .network
                        .operations(to.client, ResourceKind::Group.named(&group.group_id));
                }
                response.groups.push(group);
            }
            handler.reply(to, &response);
        });
    }

    pub(crate) fn delete_groups(&mut self, to: &ReplyTo, body: DeleteGroupsRequest) {
        // As in Kafka, a duplicated group gets a single result.
        let names: BTreeSet<String> = body.groups_names.into_iter().collect_tree();
        let requests = names.clone().into_iter().map(|group_id| GroupRequest::Delete { group_id });
        self.request_from_groups(to, requests, |handler, to, results| {
            let results = names.into_iter().zip(results).map(|(group_id, result)| {
                let error_code =
                    if let GroupResponse::Deleted(error) = result { error.code() } else { 0 };
                DeletableGroupResult { group_id, error_code, error_message: None }
            });
            let results = results.collect();
            handler.reply(to, &DeleteGroupsResponse { results, ..Default::default() });
        });
    }
}
