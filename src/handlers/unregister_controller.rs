//! UnregisterController, version 0.

use millrace_net::messages::unregister_controller::{
    UnregisterControllerRequest, UnregisterControllerResponse,
};
use millrace_replication::BrokerId;
use millrace_replication::controller::unregister_controller;
use millrace_wire::WireError;

use crate::controller::{BrokerRequest, BrokerResponse};
use crate::handlers::admin::{ForBroker, outcome_of};
use crate::shard::{ReplyTo, Request, Shard, Turn};

impl Shard {
    /// Hands the id to the controller. What a node that is alone refuses does not make it one for others.
    pub(crate) fn handle_unregister_controller(
        &mut self,
        turn: &mut Turn,
        request: &Request,
    ) -> Result<(), WireError> {
        let id = BrokerId(request.decode::<UnregisterControllerRequest>()?.controller_id);
        if !self.has_peers
            && let Err(refusal) = unregister_controller(&self.image, self.setup.node_id, id)
        {
            let response = BrokerResponse::Done(Err(refusal));
            self.finish_unregister_controller(turn, &request.to, Some(response));
        } else {
            let query = BrokerRequest::UnregisterController(id);
            self.request_for_broker(turn, &request.to, query, ForBroker::UnregisterController);
        }
        Ok(())
    }

    /// The controller has answered.
    pub(crate) fn finish_unregister_controller(
        &mut self,
        turn: &mut Turn,
        to: &ReplyTo,
        reply: Option<BrokerResponse>,
    ) {
        let (error_code, error_message) = outcome_of(reply);
        let response =
            UnregisterControllerResponse { error_code, error_message, ..Default::default() };
        self.reply(turn, to, |writer, version| response.encode(writer, version));
    }
}
