//! ListTransactions, versions 0 to 2. Source: KIP-664, KIP-994, KIP-1152.

use millrace_authorizer::{Operation, ResourceKind};
use millrace_groups::{Pattern, is_valid_pattern};
use millrace_net::ErrorCode;
use millrace_net::messages::list_transactions::{
    ListTransactionsRequest, ListTransactionsResponse, TransactionState,
};
use millrace_transactions::{TRANSACTION_TOPIC, TxnRequest, TxnResponse};

use crate::api::Handler;
use crate::api::handlers::amplification::{FILTER_BYTES_MAX, filter_bytes};
use crate::api::handlers::gather::Gather;
use crate::api::handlers::group_admin::listing_error;
use crate::api::handlers::transactions::txn_response;
use crate::context::OwnerRequest;
use crate::coordinators::offsets_topic;
use crate::network::{ReplyTo, led_here};

/// The transaction state names. No transaction is ever reported in the last two.
const STATES: [&str; 8] = [
    "CompleteAbort",
    "CompleteCommit",
    "Empty",
    "Ongoing",
    "PrepareAbort",
    "PrepareCommit",
    "Dead",
    "PrepareEpochFence",
];

impl Handler<'_> {
    /// Queries all coordinators and reports unknown state filters.
    pub(crate) fn list_transactions(&mut self, to: &ReplyTo, body: ListTransactionsRequest) {
        let id_bytes = size_of_val(body.producer_id_filters.as_slice());
        if filter_bytes(&body.state_filters) + id_bytes > FILTER_BYTES_MAX {
            return self.refuse_excessive(to);
        }

        let mut response = ListTransactionsResponse::default();
        let pattern = body.transactional_id_pattern.as_deref().unwrap_or_default();
        if !is_valid_pattern(pattern) {
            response.error_code = ErrorCode::InvalidRegularExpression.code();
            return self.reply(to, &response);
        }

        let pattern = if pattern.is_empty() { None } else { Pattern::new(pattern) };
        let (states, unknown): (Vec<_>, Vec<_>) =
            body.state_filters.into_iter().partition(|state| STATES.contains(&state.as_str()));

        let mut gather = Gather::default();
        // A filter that contains only unknown states matches nothing.
        if unknown.is_empty() || !states.is_empty() {
            let coordinators = offsets_topic::partitions_of(&self.cx.image, TRANSACTION_TOPIC);
            for partition in led_here(self.cx, coordinators) {
                let states = states.clone();
                let producer_ids = body.producer_id_filters.clone();
                let list = TxnRequest::List { states, producer_ids, open_ms: body.duration_filter };
                gather.add(partition, OwnerRequest::Transaction(Box::new(list)));
            }
        }

        response.unknown_state_filters = unknown;
        self.gather(to, gather, move |handler, to, results| {
            let mut listed = Vec::new();
            for result in results.filter_map(txn_response) {
                if let TxnResponse::Listed(Ok(more)) = result {
                    listed.extend(more);
                } else if let TxnResponse::Listed(Err(error)) = result {
                    response.error_code = listing_error(error).code();
                }
            }

            // The whole request fails, because a loading coordinator may have transactions.
            if response.error_code != 0 {
                listed.clear();
            }

            listed.retain(|transaction| {
                let id = transaction.transactional_id.as_str();
                pattern.as_ref().is_none_or(|pattern| pattern.matches(id))
                    && handler.network.may_quietly(
                        to.client,
                        Operation::Describe,
                        ResourceKind::TransactionalId.named(id),
                    )
            });
            response.transaction_states.extend(listed.into_iter().map(|transaction| {
                TransactionState {
                    transactional_id: transaction.transactional_id,
                    producer_id: transaction.producer.id,
                    transaction_state: transaction.status.name().to_owned(),
                }
            }));
            handler.reply(to, &response);
        });
    }
}
