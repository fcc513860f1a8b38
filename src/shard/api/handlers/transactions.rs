//! What requests about transactions share: they ask the coordinators of transactional ids, and the answers
//! are put together in the file of the API.

use millrace_net::ErrorCode;
use millrace_transactions::{Protocol, TRANSACTION_TOPIC, TxnRequest};

use crate::shard::api::Handler;
use crate::shard::api::handlers::gather::{Gathered, Item, Place};
use crate::shard::context::partition::{OwnerRequest, OwnerResponse, PartitionId};
use crate::shard::coordinators::offsets_topic;
use crate::shard::coordinators::transactions::transaction_coordinator_of;
use crate::shard::network::reply::ReplyTo;
use crate::shard::network::shard_addresses::led_here;

impl Handler<'_> {
    /// Asks the coordinators of the asks' ids; replies when all have answered. An ask without a coordinator is
    /// refused: its client looks for one, and the topic that has them is created.
    ///
    /// - `requests`: each with the two indexes into the response where its answer goes.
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

    /// All partitions that coordinate transactions.
    pub(super) fn transaction_coordinators(&self) -> Vec<PartitionId> {
        led_here(self.cx, offsets_topic::locations(&self.cx.image, TRANSACTION_TOPIC))
    }
}

/// By which rules a client ends its transactions, as the version of its request tells.
pub(super) const fn protocol_of(version: i16, raises_from: i16) -> Protocol {
    if version >= raises_from { Protocol::V2 } else { Protocol::V1 }
}

/// What is wrong with a partition that is not in the transaction, in the words of a version. Source: KIP-890.
pub(super) const fn not_in_transaction(version: i16, abortable_from: i16) -> ErrorCode {
    if version >= abortable_from {
        ErrorCode::TransactionAbortable
    } else {
        ErrorCode::InvalidTxnState
    }
}

/// The code of an error in the words of a version: older clients know one code for all who are fenced.
/// Source: KIP-588.
pub(super) const fn code_of(error: ErrorCode, version: i16, fenced_from: i16) -> i16 {
    if matches!(error, ErrorCode::ProducerFenced) && version < fenced_from {
        ErrorCode::InvalidProducerEpoch.code()
    } else {
        error.code()
    }
}
