//! Shared handling of group requests. Each request is split into one request per group, those go to
//! the coordinators, and the API's own module assembles the results.

use millrace_groups::{GroupRequest, GroupResponse, Requester};
use millrace_net::ErrorCode;

use crate::api::Handler;
use crate::api::handlers::gather::Gather;
use crate::api::requests::Then;
use crate::context::{OFFSETS_TOPIC, OwnerRequest, OwnerResponse};
use crate::coordinators::coordinator_of;
use crate::network::ReplyTo;

impl Handler<'_> {
    /// Sends each request to its group's coordinator, and passes the results to `then` in order.
    pub(super) fn request_from_groups(
        &mut self,
        to: &ReplyTo,
        requests: impl IntoIterator<Item = GroupRequest>,
        then: impl Then<Vec<GroupResponse>>,
    ) {
        let mut gather = Gather::default();
        for request in requests {
            let refused = |error| OwnerResponse::Group(Box::new(request.refuse(error)));
            if !self.network.may_access_group(to.client, &request) {
                gather.add_result(refused(ErrorCode::GroupAuthorizationFailed));
            } else if let Some(id) =
                request.group_id().and_then(|group| coordinator_of(self.cx, group))
            {
                gather.add(id, OwnerRequest::Group(Box::new(request)));
            } else {
                gather.add_result(refused(ErrorCode::CoordinatorNotAvailable));
            }
        }

        self.gather(to, gather, |handler, to, results| {
            let of_group = |result| {
                if let OwnerResponse::Group(response) = result { Some(*response) } else { None }
            };
            then(handler, to, results.filter_map(of_group).collect());
        });
    }

    /// Sends a request to its group's coordinator, and responds with what `finish` makes of the
    /// result. Creates the offsets topic first if it is missing and the request may create a group.
    pub(super) fn request_from_group<R: millrace_net::Message + Default>(
        &mut self,
        to: &ReplyTo,
        request: GroupRequest,
        finish: impl FnOnce(GroupResponse) -> Option<R> + Send + 'static,
    ) {
        let creates = self.cx.image.topic(OFFSETS_TOPIC).is_none()
            && request.can_create_group()
            && self.network.may_access_group(to.client, &request);
        let send = |handler: &mut Handler<'_>, to: &ReplyTo, ()| {
            handler.request_from_groups(to, [request], |handler, to, mut results| {
                handler.reply(to, &results.pop().and_then(finish).unwrap_or_default());
            });
        };

        if creates { self.with_topic(to, OFFSETS_TOPIC, send) } else { send(self, to, ()) }
    }

    /// Like [`Self::request_from_group`], but responds with the error in `admitted` if it has one.
    pub(super) fn request_if_admitted<R: millrace_net::Message + Default>(
        &mut self,
        to: &ReplyTo,
        admitted: Result<(), ErrorCode>,
        request: GroupRequest,
        finish: impl FnOnce(GroupResponse) -> Option<R> + Send + 'static,
    ) {
        match admitted {
            Ok(()) => self.request_from_group(to, request, finish),
            Err(error) => self.reply(to, &finish(request.refuse(error)).unwrap_or_default()),
        }
    }

    /// Returns the client id, host and API version that the coordinator records for a member.
    pub(super) fn requester(&self, to: &ReplyTo) -> Requester {
        let client = self.network.client(to.client);
        Requester {
            client_id: client.and_then(|client| client.client_id()).unwrap_or_default().to_owned(),
            // This is how Java formats an address without a host name.
            client_host: client.map_or_default(|client| format!("/{}", client.peer.ip())),
            version: to.version,
        }
    }
}
