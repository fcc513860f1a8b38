//! Shared handling of group requests. Each request is split into one request per group, those go to
//! the coordinators, and the API's own module assembles the results.

use millrace_authorizer::{CLUSTER_NAME, Operation, ResourceKind};
use millrace_coordinator::{GroupRequest, GroupResponse, Requester};
use millrace_io::slab::Key;
use millrace_io::ticket::ITEMS_MAX;
use millrace_net::ErrorCode;
use millrace_wire::WireError;

use crate::shard::api::Handler;
use crate::shard::api::handlers::{
    admin, consumer_group_describe, consumer_group_heartbeat, delete_groups, describe_groups,
    heartbeat, join_group, leave_group, list_groups, offset_commit, offset_delete, offset_fetch,
    sync_group,
};
use crate::shard::api::requests::Pending;
use crate::shard::context::{OFFSETS_TOPIC, OwnerRequest, OwnerResponse, PartitionId};
use crate::shard::coordinators::coordinator_of;
use crate::shard::network::{ReplyTo, Request};

/// A request that is waiting for group coordinators.
#[derive(Debug)]
pub(crate) struct Waiting {
    to: ReplyTo,
    /// One slot for each per-group request.
    responses: Vec<Option<GroupResponse>>,
    left: usize,
    then: Then,
}

/// Selects the API whose response is built from the coordinators' results.
#[derive(Debug)]
pub(crate) enum Then {
    Join,
    Sync,
    Heartbeat,
    Leave,
    Describe(describe_groups::Waiting),
    List,
    Delete(delete_groups::Waiting),
    Commit(offset_commit::Waiting),
    Fetch(offset_fetch::Waiting),
    DeleteOffsets(offset_delete::Waiting),
    ConsumerHeartbeat,
    ConsumerDescribe(consumer_group_describe::Waiting),
}

/// A request that is waiting for the offsets topic to be created.
#[derive(Debug)]
pub(crate) struct Deferred {
    requests: Vec<GroupRequest>,
    then: Then,
}

impl Handler<'_> {
    /// Sends each request to its group's coordinator and parks the client's request. Creates the
    /// offsets topic first if it is missing and a request could create a group.
    pub(super) fn request_from_groups(
        &mut self,
        to: &ReplyTo,
        requests: Vec<GroupRequest>,
        then: Then,
    ) -> Result<(), WireError> {
        let may_make = |request: &GroupRequest| {
            request.makes_groups() && self.network.may_access_group(to.client, request)
        };
        if self.cx.image.topic(OFFSETS_TOPIC).is_none() && requests.iter().any(may_make) {
            let request = self.new_offsets_topic();
            self.create_implicitly(
                to,
                (request, None),
                admin::Then::Groups(Deferred { requests, then }),
            );
            return Ok(());
        }
        self.request_from_groups_now(to, requests, then)
    }

    /// Resumes a deferred request. If the offsets topic is still missing, there is no coordinator.
    pub(super) fn send_deferred_group_requests(&mut self, to: &ReplyTo, deferred: Deferred) {
        let Deferred { requests, then } = deferred;
        let requested = self.request_from_groups_now(to, requests, then);
        assert!(requested.is_ok(), "a deferred request has too many groups");
    }

    fn request_from_groups_now(
        &mut self,
        to: &ReplyTo,
        requests: Vec<GroupRequest>,
        then: Then,
    ) -> Result<(), WireError> {
        let coordinators = requests
            .iter()
            .map(|request| request.group_id().and_then(|group| coordinator_of(self.cx, group)))
            .collect::<Vec<_>>();
        self.request_from_coordinators(to, coordinators.into_iter().zip(requests).collect(), then)
    }

    /// Sends requests to the given coordinators and parks the client's request. A request has no
    /// coordinator, and fails, if the offsets topic does not exist.
    pub(super) fn request_from_coordinators(
        &mut self,
        to: &ReplyTo,
        requests: Vec<(Option<PartitionId>, GroupRequest)>,
        then: Then,
    ) -> Result<(), WireError> {
        if requests.len() >= ITEMS_MAX as usize {
            return Err(WireError::Invalid("the request has too many groups"));
        }
        let responses = (0..requests.len()).map(|_| None).collect();
        let waiting = Waiting { to: *to, responses, left: requests.len(), then };
        if requests.is_empty() {
            self.finish_groups(waiting);
            return Ok(());
        }
        let key = self.park(to, Pending::Groups(Box::new(waiting)));
        for ((coordinator, request), item) in requests.into_iter().zip(0..) {
            let ticket = self.cx.ticket(key, item);
            let error = match coordinator {
                _ if !self.network.may_access_group(to.client, &request) => {
                    ErrorCode::GroupAuthorizationFailed
                }
                Some(partition) => {
                    self.request(partition, ticket, OwnerRequest::Group(Box::new(request)));
                    continue;
                }
                None => ErrorCode::CoordinatorNotAvailable,
            };
            self.cx.respond(ticket, OwnerResponse::Group(Box::new(request.refuse(error))));
        }
        Ok(())
    }

    /// Stores one coordinator's result and responds if it was the last.
    pub(crate) fn on_groups_response(&mut self, key: Key, item: u32, response: OwnerResponse) {
        let OwnerResponse::Group(response) = response else { return };
        let Some(Pending::Groups(waiting)) = self.api.requests.get_mut(key) else { return };
        if let Some(place) = waiting.responses.get_mut(item as usize)
            && place.replace(*response).is_none()
        {
            waiting.left -= 1;
        }
        if waiting.left == 0
            && let Some(Pending::Groups(waiting)) = self.api.requests.remove(key)
        {
            self.finish_groups(*waiting);
        }
    }

    fn finish_groups(&mut self, waiting: Waiting) {
        let Waiting { to, responses, left: _, then } = waiting;
        let to = &to;
        let responses: Vec<GroupResponse> = responses.into_iter().flatten().collect();
        match then {
            Then::Join => self.network.reply(self.cx, to, &join_group::response(responses)),
            Then::Sync => self.network.reply(self.cx, to, &sync_group::response(responses)),
            Then::Heartbeat => self.network.reply(self.cx, to, &heartbeat::response(responses)),
            Then::Leave => {
                let response = leave_group::response(responses, to.version);
                self.network.reply(self.cx, to, &response);
            }
            Then::Describe(waiting) => {
                let operations =
                    |group: &str| self.network.operations(to.client, (ResourceKind::Group, group));
                let response = describe_groups::response(&waiting, responses, operations);
                self.network.reply(self.cx, to, &response);
            }
            Then::List => {
                let mut response = list_groups::response(responses);
                let all = (ResourceKind::Cluster, CLUSTER_NAME);
                if !self.network.sees(to.client, Operation::Describe, all) {
                    let sees = |group: &str| {
                        self.network.sees(
                            to.client,
                            Operation::Describe,
                            (ResourceKind::Group, group),
                        )
                    };
                    response.groups.retain(|group| sees(&group.group_id));
                }
                self.network.reply(self.cx, to, &response);
            }
            Then::Delete(waiting) => {
                let response = delete_groups::response(waiting, responses);
                self.network.reply(self.cx, to, &response);
            }
            Then::Commit(waiting) => {
                let response = offset_commit::response(waiting, responses);
                self.network.reply(self.cx, to, &response);
            }
            Then::Fetch(waiting) => {
                let sees = |topic: &str| {
                    self.network.sees(to.client, Operation::Describe, (ResourceKind::Topic, topic))
                };
                let response =
                    offset_fetch::response((&self.cx.image, &sees), waiting, responses, to.version);
                self.network.reply(self.cx, to, &response);
            }
            Then::DeleteOffsets(waiting) => {
                let response = offset_delete::response(waiting, responses);
                self.network.reply(self.cx, to, &response);
            }
            Then::ConsumerHeartbeat => {
                let response = consumer_group_heartbeat::response(responses);
                self.network.reply(self.cx, to, &response);
            }
            Then::ConsumerDescribe(waiting) => {
                let operations =
                    |group: &str| self.network.operations(to.client, (ResourceKind::Group, group));
                let sees = |topic: &str| {
                    self.network.sees(to.client, Operation::Describe, (ResourceKind::Topic, topic))
                };
                let response =
                    consumer_group_describe::response(waiting, responses, (&operations, &sees));
                self.network.reply(self.cx, to, &response);
            }
        }
    }

    /// Returns the client id, host and API version that the coordinator records for a member.
    pub(super) fn requester(&self, request: &Request) -> Requester {
        let peer = self.network.client(request.to.client).map(|client| client.peer.ip());
        Requester {
            client_id: request.client_id().unwrap_or_default().to_owned(),
            // This is how Java formats an address without a host name.
            client_host: peer.map(|peer| format!("/{peer}")).unwrap_or_default(),
            version: request.to.version,
        }
    }
}
