//! UnregisterBroker, version 0. Source: KIP-631.

use millrace_net::ErrorCode;
use millrace_net::messages::unregister_broker::{
    UnregisterBrokerRequest, UnregisterBrokerResponse,
};
use millrace_replication::BrokerId;
use millrace_wire::WireError;

use crate::shard::api::Handler;
use crate::shard::api::handlers::admin::{ForBroker, outcome_of};
use crate::shard::context::{BrokerRequest, BrokerResponse};
use crate::shard::network::{ReplyTo, Request};

impl Handler<'_> {
    /// Sends the request to the controller. Rejects it locally if it names this running broker, or
    /// if this is a single node, where no other broker is registered.
    pub(crate) fn handle_unregister_broker(&mut self, request: &Request) -> Result<(), WireError> {
        let body: UnregisterBrokerRequest = request.decode()?;
        if self.cx.has_peers && body.broker_id != self.cx.setup.node_id {
            let query = BrokerRequest::Unregister(BrokerId(body.broker_id));
            self.request_for_broker(&request.to, query, ForBroker::UnregisterBroker);
            return Ok(());
        }
        let (error, message) = match self.cx.image.broker(BrokerId(body.broker_id)) {
            Some(_) => (ErrorCode::InvalidRequest, "the broker is still running".to_owned()),
            None => (
                ErrorCode::BrokerIdNotRegistered,
                format!("Broker ID {} is not currently registered", body.broker_id),
            ),
        };
        let response = UnregisterBrokerResponse {
            error_code: error.code(),
            error_message: Some(message),
            ..UnregisterBrokerResponse::default()
        };
        self.network.reply(self.cx, &request.to, &response);
        Ok(())
    }

    pub(super) fn finish_unregister_broker(&mut self, to: &ReplyTo, reply: Option<BrokerResponse>) {
        let (error_code, error_message) = outcome_of(reply);
        let response = UnregisterBrokerResponse {
            error_code,
            error_message,
            ..UnregisterBrokerResponse::default()
        };
        self.network.reply(self.cx, to, &response);
    }
}
