//! ConsumerGroupHeartbeat, versions 0 and 1 (KIP-848).

use millrace_authorizer::{Operation, ResourceKind};
use millrace_coordinator::{GroupRequest, GroupResponse};
use millrace_net::ErrorCode;
use millrace_net::messages::consumer_group_heartbeat::{
    ConsumerGroupHeartbeatRequest, ConsumerGroupHeartbeatResponse,
};
use millrace_replication::controller::GROUP_VERSION;
use millrace_wire::WireError;

use crate::config::topic_config;
use crate::shard::api::Handler;
use crate::shard::api::handlers::groups::Then;
use crate::shard::network::Request;

impl Handler<'_> {
    pub(crate) fn handle_consumer_group_heartbeat(
        &mut self,
        request: &Request,
    ) -> Result<(), WireError> {
        let body: ConsumerGroupHeartbeatRequest = request.decode()?;
        if !self.serves_consumer_groups() {
            let error = ErrorCode::UnsupportedVersion;
            let response = ConsumerGroupHeartbeatResponse {
                error_code: error.code(),
                error_message: Some(error.name().to_owned()),
                ..ConsumerGroupHeartbeatResponse::default()
            };
            self.network.reply(self.cx, &request.to, &response);
            return Ok(());
        }
        let client = request.to.client;
        let sees = |topic: &String| self.network.may_topic(client, Operation::Describe, topic);
        // A client that is not authorized for the group must not learn anything about the topics.
        let may_join = self.network.sees(
            client,
            Operation::Read,
            (ResourceKind::Group, body.group_id.as_str()),
        );
        if may_join && !body.subscribed_topic_names.iter().flatten().all(sees) {
            let error = ErrorCode::TopicAuthorizationFailed;
            let response = ConsumerGroupHeartbeatResponse {
                error_code: error.code(),
                error_message: Some(error.name().to_owned()),
                ..ConsumerGroupHeartbeatResponse::default()
            };
            self.network.reply(self.cx, &request.to, &response);
            return Ok(());
        }
        let query = GroupRequest::ConsumerHeartbeat(Box::new(body), self.requester(request));
        self.request_from_groups(&request.to, vec![query], Then::ConsumerHeartbeat)
    }

    /// True if the cluster's features and this broker's configuration allow consumer groups.
    pub(super) fn serves_consumer_groups(&self) -> bool {
        let view = topic_config::view(&self.cx.setup, &self.cx.image);
        let protocols = view.list("group.coordinator.rebalance.protocols");
        self.cx.image.feature_level(GROUP_VERSION) > 0
            && protocols.iter().any(|it| it.eq_ignore_ascii_case("consumer"))
    }
}

pub(crate) fn response(responses: Vec<GroupResponse>) -> ConsumerGroupHeartbeatResponse {
    let beaten = responses.into_iter().find_map(|reply| {
        if let GroupResponse::ConsumerHeartbeat(response) = reply { Some(response) } else { None }
    });
    beaten.unwrap_or_default()
}
