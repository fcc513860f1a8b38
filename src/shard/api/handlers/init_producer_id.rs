//! InitProducerId, versions 0 to 5. An idempotent producer gets an id from this shard's block; a
//! transactional producer gets one from its coordinator.

use millrace_net::ErrorCode;
use millrace_net::messages::init_producer_id::{InitProducerIdRequest, InitProducerIdResponse};
use millrace_transactions::{Producer, TxnRequest, TxnResponse};
use millrace_wire::WireError;

use crate::shard::api::Handler;
use crate::shard::api::handlers::admin::Then;
use crate::shard::api::handlers::gather::{Gathered, Place};
use crate::shard::api::handlers::transactions::code_of;
use crate::shard::context::{AdminRequest, AdminResponse, OwnerResponse};
use crate::shard::network::{ReplyTo, Request};

/// The first version that supports PRODUCER_FENCED.
const FENCED_FROM: i16 = 4;

/// The response to a transactional producer and its API version.
#[derive(Debug)]
pub(crate) struct Begun {
    version: i16,
    pub response: InitProducerIdResponse,
}

impl Place for Begun {
    fn place(&mut self, _: (usize, usize), response: OwnerResponse) {
        let OwnerResponse::Transaction(response) = response else { return };
        match *response {
            TxnResponse::Producer(Ok(Producer { id, epoch })) => {
                (self.response.producer_id, self.response.producer_epoch) = (id, epoch);
            }
            TxnResponse::Producer(Err(error)) => {
                self.response.error_code = code_of(error, self.version, FENCED_FROM);
            }
            TxnResponse::Added(_)
            | TxnResponse::Missing(_)
            | TxnResponse::Described(_)
            | TxnResponse::Listed(_) => {}
        }
    }
}

fn refusal(error: ErrorCode) -> InitProducerIdResponse {
    InitProducerIdResponse {
        error_code: error.code(),
        producer_id: -1,
        producer_epoch: -1,
        ..InitProducerIdResponse::default()
    }
}

impl Handler<'_> {
    /// Assigns a producer id. Requests a new block from the controller first if needed.
    pub(crate) fn handle_init_producer_id(&mut self, request: &Request) -> Result<(), WireError> {
        let body: InitProducerIdRequest = request.decode()?;
        // The producer id and epoch must be both present or both absent.
        if (body.producer_id < 0) != (body.producer_epoch < 0) {
            self.refuse_producer_id(&request.to, ErrorCode::InvalidRequest);
            return Ok(());
        }
        match body.transactional_id {
            Some(id) if id.is_empty() => {
                self.refuse_producer_id(&request.to, ErrorCode::InvalidRequest);
            }
            Some(transactional_id) => {
                let producer = Producer { id: body.producer_id, epoch: body.producer_epoch };
                let query = TxnRequest::Init {
                    transactional_id,
                    timeout_ms: body.transaction_timeout_ms,
                    producer: (producer.id >= 0).then_some(producer),
                };
                let response = refusal(ErrorCode::None);
                let begun = Begun { version: request.to.version, response };
                let requests = vec![(query, (0, 0))];
                self.gather_transactions(&request.to, Gathered::BegunProducer(begun), requests);
            }
            None if !self.network.may_write_somewhere(request.to.client) => {
                let error = ErrorCode::ClusterAuthorizationFailed;
                self.refuse_producer_id(&request.to, error);
            }
            None if self.api.producer_ids.is_empty() => {
                self.request_and_wait(&request.to, AdminRequest::ProducerIds, Then::InitProducerId);
            }
            None => self.give_producer_id(&request.to),
        }
        Ok(())
    }

    /// Completes the request once the controller has allocated a block or failed to.
    pub(super) fn finish_init_producer_id(&mut self, to: &ReplyTo, response: AdminResponse) {
        let AdminResponse::ProducerIds(Ok(block)) = response else {
            self.refuse_producer_id(to, ErrorCode::CoordinatorLoadInProgress);
            return;
        };
        if self.api.producer_ids.is_empty() {
            self.api.producer_ids = block.first..block.first + block.len;
        }
        // A second block that was requested concurrently is discarded; there are 2^63 ids.
        self.give_producer_id(to);
    }

    fn give_producer_id(&mut self, to: &ReplyTo) {
        let Some(producer_id) = self.api.producer_ids.next() else {
            return self.refuse_producer_id(to, ErrorCode::CoordinatorLoadInProgress);
        };
        let response = InitProducerIdResponse { producer_id, ..InitProducerIdResponse::default() };
        self.network.reply(self.cx, to, &response);
    }

    fn refuse_producer_id(&mut self, to: &ReplyTo, error: ErrorCode) {
        let response = refusal(error);
        self.network.reply(self.cx, to, &response);
    }
}
