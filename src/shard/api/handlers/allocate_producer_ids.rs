//! AllocateProducerIds, version 0: gives a broker a block of producer ids. Source: KIP-730.

use millrace_net::ErrorCode;
use millrace_net::messages::allocate_producer_ids::{
    AllocateProducerIdsRequest, AllocateProducerIdsResponse,
};
use millrace_replication::BrokerId;
use millrace_wire::WireError;

use crate::shard::api::Handler;
use crate::shard::api::handlers::admin::ForBroker;
use crate::shard::context::{BrokerRequest, BrokerResponse};
use crate::shard::network::{ReplyTo, Request};

impl Handler<'_> {
    pub(crate) fn handle_allocate_producer_ids(
        &mut self,
        request: &Request,
    ) -> Result<(), WireError> {
        let body: AllocateProducerIdsRequest = request.decode()?;
        let (broker, epoch) = (BrokerId(body.broker_id), body.broker_epoch);
        let query = BrokerRequest::ProducerIds { broker, epoch };
        self.request_for_broker(&request.to, query, ForBroker::AllocateProducerIds);
        Ok(())
    }

    pub(super) fn finish_allocate_producer_ids(
        &mut self,
        to: &ReplyTo,
        reply: Option<BrokerResponse>,
    ) {
        let response = match reply {
            Some(BrokerResponse::ProducerIds(Ok(block))) => AllocateProducerIdsResponse {
                producer_id_start: block.first,
                producer_id_len: i32::try_from(block.len).unwrap_or(i32::MAX),
                ..AllocateProducerIdsResponse::default()
            },
            Some(BrokerResponse::ProducerIds(Err(refusal))) => AllocateProducerIdsResponse {
                error_code: refusal.code(),
                ..AllocateProducerIdsResponse::default()
            },
            _ => AllocateProducerIdsResponse {
                error_code: ErrorCode::NotController.code(),
                ..AllocateProducerIdsResponse::default()
            },
        };
        self.network.reply(self.cx, to, &response);
    }
}
