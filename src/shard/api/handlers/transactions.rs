//! Shared handling of transaction requests. They go to the coordinators of their transactional ids,
//! and the API's own module assembles the results.

use millrace_net::ErrorCode;
use millrace_transactions::{Protocol, TRANSACTION_TOPIC, TxnRequest};

use crate::shard::api::Handler;
use crate::shard::api::handlers::gather::{Gathered, Item, Place};
use crate::shard::context::{OwnerRequest, OwnerResponse, PartitionId};
use crate::shard::coordinators::{offsets_topic, transaction_coordinator_of};
use crate::shard::network::{ReplyTo, led_here};

impl Handler<'_> {
    /// Sends each request to its transaction coordinator and responds when all have replied. Each
    /// request is paired with the position of its result. A request without a coordinator fails
    /// with NOT_COORDINATOR, so the client sends FindCoordinator, which creates the topic.
    pub(super) fn gather_transactions(
        &mut self,
        to: &ReplyTo,
        mut response: Gathered,
        requests: Vec<(TxnRequest, (usize, usize))>,
    ) {
        let mut items = Vec::with_capacity(requests.len());
        for (request, place) in requests {
            let id = request.transactional_id().unwrap_or_default();
            let error = match transaction_coordinator_of(self.cx, id) {
                _ if !self.network.may_access_transaction(to.client, &request) => {
                    ErrorCode::TransactionalIdAuthorizationFailed
                }
                Some(partition) => {
                    items.push(Item {
                        partition,
                        request: OwnerRequest::Transaction(Box::new(request)),
                        place,
                    });
                    continue;
                }
                None => ErrorCode::NotCoordinator,
            };
            response.place(place, OwnerResponse::Transaction(Box::new(request.refuse(error))));
        }
        self.gather(to, response, items);
    }

    /// Returns the partitions of the transaction state topic that this broker leads.
    pub(super) fn transaction_coordinators(&self) -> Vec<PartitionId> {
        led_here(self.cx, offsets_topic::locations(&self.cx.image, TRANSACTION_TOPIC))
    }
}

/// Returns the transaction protocol version that a request's API version implies.
pub(super) const fn protocol_of(version: i16, raises_from: i16) -> Protocol {
    if version >= raises_from { Protocol::V2 } else { Protocol::V1 }
}

/// Returns the error that `version` uses for a partition outside the transaction. Source: KIP-890.
pub(super) const fn not_in_transaction(version: i16, abortable_from: i16) -> ErrorCode {
    if version >= abortable_from {
        ErrorCode::TransactionAbortable
    } else {
        ErrorCode::InvalidTxnState
    }
}

/// Returns the error code for `version`. Older clients get INVALID_PRODUCER_EPOCH instead of
/// PRODUCER_FENCED. Source: KIP-588.
pub(super) const fn code_of(error: ErrorCode, version: i16, fenced_from: i16) -> i16 {
    if matches!(error, ErrorCode::ProducerFenced) && version < fenced_from {
        ErrorCode::InvalidProducerEpoch.code()
    } else {
        error.code()
    }
}
