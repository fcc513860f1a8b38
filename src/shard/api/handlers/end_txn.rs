//! EndTxn, versions 0 to 5. From version 5, the response carries the producer's next epoch.

use millrace_net::ErrorCode;
use millrace_net::messages::end_txn::{EndTxnRequest, EndTxnResponse};
use millrace_transactions::{Decision, Producer, TxnRequest, TxnResponse};
use millrace_wire::WireError;

use crate::shard::api::Handler;
use crate::shard::api::handlers::gather::{Gathered, Place};
use crate::shard::api::handlers::transactions::{code_of, protocol_of};
use crate::shard::context::OwnerResponse;
use crate::shard::network::Request;

/// The first version that bumps the producer epoch at the end of every transaction.
const RAISES_FROM: i16 = 5;
/// The first version that supports PRODUCER_FENCED.
const FENCED_FROM: i16 = 2;

/// The response and its API version.
#[derive(Debug)]
pub(crate) struct Ended {
    version: i16,
    pub response: EndTxnResponse,
}

impl Handler<'_> {
    pub(crate) fn handle_end_txn(&mut self, request: &Request) -> Result<(), WireError> {
        let body: EndTxnRequest = request.decode()?;
        let version = request.to.version;
        let ended = Ended { version, response: EndTxnResponse::default() };
        let query = TxnRequest::End {
            transactional_id: body.transactional_id,
            producer: Producer { id: body.producer_id, epoch: body.producer_epoch },
            decision: if body.committed { Decision::Commit } else { Decision::Abort },
            protocol: protocol_of(version, RAISES_FROM),
        };
        self.gather_transactions(&request.to, Gathered::EndedTxn(ended), vec![(query, (0, 0))]);
        Ok(())
    }
}

impl Place for Ended {
    fn place(&mut self, _: (usize, usize), response: OwnerResponse) {
        let OwnerResponse::Transaction(response) = response else { return };
        self.response = match *response {
            TxnResponse::Producer(Ok(Producer { id, epoch })) => EndTxnResponse {
                producer_id: id,
                producer_epoch: epoch,
                ..EndTxnResponse::default()
            },
            TxnResponse::Producer(Err(error)) => EndTxnResponse {
                error_code: code_of(error, self.version, FENCED_FROM),
                ..EndTxnResponse::default()
            },
            TxnResponse::Added(_)
            | TxnResponse::Missing(_)
            | TxnResponse::Described(_)
            | TxnResponse::Listed(_) => EndTxnResponse {
                error_code: ErrorCode::UnknownServerError.code(),
                ..EndTxnResponse::default()
            },
        };
    }
}
