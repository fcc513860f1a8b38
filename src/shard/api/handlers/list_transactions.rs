//! ListTransactions, versions 0 to 2. Source: KIP-664, KIP-994, KIP-1152.

use millrace_coordinator::{Pattern, is_pattern};
use millrace_net::ErrorCode;
use millrace_net::messages::list_transactions::{
    ListTransactionsRequest, ListTransactionsResponse, TransactionState,
};
use millrace_transactions::{TxnRequest, TxnResponse};
use millrace_wire::WireError;

use crate::shard::api::Handler;
use crate::shard::api::handlers::gather::{Gathered, Item, Place};
use crate::shard::context::{OwnerRequest, OwnerResponse};
use crate::shard::network::Request;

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

/// The response under construction and the transactional id filter.
#[derive(Debug)]
pub(crate) struct Listed {
    pub response: ListTransactionsResponse,
    pattern: Option<Pattern>,
}

impl Handler<'_> {
    /// Queries all coordinators and reports unknown state filters.
    pub(crate) fn handle_list_transactions(&mut self, request: &Request) -> Result<(), WireError> {
        let body: ListTransactionsRequest = request.decode()?;
        let mut listed = Listed { response: ListTransactionsResponse::default(), pattern: None };
        let mut items = Vec::new();
        let pattern = body.transactional_id_pattern.as_deref().unwrap_or_default();
        if is_pattern(pattern) {
            listed.pattern = (!pattern.is_empty()).then(|| Pattern::new(pattern)).flatten();
            let is_known = |state: &String| STATES.contains(&state.as_str());
            let (states, unknown): (Vec<_>, Vec<_>) =
                body.state_filters.iter().cloned().partition(is_known);
            // A filter that contains only unknown states matches nothing.
            let wants_any = body.state_filters.is_empty() || !states.is_empty();
            listed.response.unknown_state_filters = unknown;
            let coordinators = self.transaction_coordinators().into_iter();
            let all = coordinators.filter(|_| wants_any).map(|partition| {
                let query = TxnRequest::List {
                    states: states.clone(),
                    producer_ids: body.producer_id_filters.clone(),
                    open_ms: body.duration_filter,
                };
                Item {
                    partition,
                    request: OwnerRequest::Transaction(Box::new(query)),
                    place: (0, 0),
                }
            });
            items.extend(all);
        } else {
            listed.response.error_code = ErrorCode::InvalidRegularExpression.code();
        }
        self.gather(&request.to, Gathered::ListedTransactions(listed), items);
        Ok(())
    }
}

impl Place for Listed {
    fn place(&mut self, _: (usize, usize), response: OwnerResponse) {
        let OwnerResponse::Transaction(response) = response else { return };
        match *response {
            TxnResponse::Listed(Ok(listed)) if self.response.error_code == 0 => {
                let is_wanted = |id: &str| self.pattern.as_ref().is_none_or(|it| it.matches(id));
                let wanted = listed.into_iter().filter(|it| is_wanted(&it.transactional_id));
                let states = wanted.map(|it| TransactionState {
                    transactional_id: it.transactional_id,
                    producer_id: it.producer.id,
                    transaction_state: it.status.name().to_owned(),
                });
                self.response.transaction_states.extend(states);
            }
            // Fail the whole request, because a loading coordinator may have matching transactions.
            TxnResponse::Listed(Err(error)) => {
                self.response.error_code = error.code();
                self.response.transaction_states.clear();
            }
            TxnResponse::Listed(Ok(_))
            | TxnResponse::Producer(_)
            | TxnResponse::Added(_)
            | TxnResponse::Missing(_)
            | TxnResponse::Described(_) => {}
        }
    }
}
