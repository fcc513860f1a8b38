//! UnregisterController, version 0.

use millrace_net::messages::unregister_controller::{
    UnregisterControllerRequest, UnregisterControllerResponse,
};
use millrace_replication::BrokerId;
use millrace_replication::controller::unregister_controller;
use millrace_wire::WireError;

use crate::shard::api::Handler;
use crate::shard::api::handlers::admin::{ForBroker, outcome_of};
use crate::shard::context::{BrokerRequest, BrokerResponse};
use crate::shard::network::{ReplyTo, Request};

impl Handler<'_> {
    /// Sends the request to the controller. A single node validates it first, so that a rejected
    /// request does not switch the node to cluster mode.
    pub(crate) fn handle_unregister_controller(
        &mut self,
        request: &Request,
    ) -> Result<(), WireError> {
        let id = BrokerId(request.decode::<UnregisterControllerRequest>()?.controller_id);
        if !self.cx.has_peers
            && let Err(refusal) = unregister_controller(&self.cx.image, self.cx.setup.node_id, id)
        {
            let response = BrokerResponse::Done(Err(refusal));
            self.finish_unregister_controller(&request.to, Some(response));
        } else {
            let query = BrokerRequest::UnregisterController(id);
            self.request_for_broker(&request.to, query, ForBroker::UnregisterController);
        }
        Ok(())
    }

    pub(super) fn finish_unregister_controller(
        &mut self,
        to: &ReplyTo,
        reply: Option<BrokerResponse>,
    ) {
        let (error_code, error_message) = outcome_of(reply);
        let response =
            UnregisterControllerResponse { error_code, error_message, ..Default::default() };
        self.network.reply(self.cx, to, &response);
    }
}
