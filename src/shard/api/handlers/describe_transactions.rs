//! DescribeTransactions, version 0. Source: KIP-664.

use millrace_net::ErrorCode;
use millrace_net::messages::describe_transactions::{
    DescribeTransactionsRequest, DescribeTransactionsResponse, TopicData, TransactionState,
};
use millrace_transactions::{Described, TxnRequest, TxnResponse};
use millrace_wire::WireError;

use crate::shard::api::Handler;
use crate::shard::api::handlers::gather::{Gathered, Place};
use crate::shard::context::OwnerResponse;
use crate::shard::network::Request;

impl Handler<'_> {
    pub(crate) fn handle_describe_transactions(
        &mut self,
        request: &Request,
    ) -> Result<(), WireError> {
        let body: DescribeTransactionsRequest = request.decode()?;
        let mut response = DescribeTransactionsResponse::default();
        let mut requests = Vec::new();
        for transactional_id in body.transactional_ids {
            let is_named = !transactional_id.is_empty();
            let error = if is_named { ErrorCode::None } else { ErrorCode::InvalidRequest };
            response.transaction_states.push(TransactionState {
                error_code: error.code(),
                transactional_id: transactional_id.clone(),
                ..TransactionState::default()
            });
            if is_named {
                let place = (response.transaction_states.len() - 1, 0);
                requests.push((TxnRequest::Describe { transactional_id }, place));
            }
        }
        self.gather_transactions(&request.to, Gathered::Transactions(response), requests);
        Ok(())
    }
}

impl Place for DescribeTransactionsResponse {
    fn place(&mut self, (state, _): (usize, usize), response: OwnerResponse) {
        let OwnerResponse::Transaction(response) = response else { return };
        let Some(place) = self.transaction_states.get_mut(state) else { return };
        match *response {
            TxnResponse::Described(Ok(described)) => *place = state_of(*described),
            TxnResponse::Described(Err(error)) => place.error_code = error.code(),
            TxnResponse::Producer(_)
            | TxnResponse::Added(_)
            | TxnResponse::Missing(_)
            | TxnResponse::Listed(_) => {}
        }
    }
}

fn state_of(described: Described) -> TransactionState {
    let topics = described.topics.into_iter();
    TransactionState {
        error_code: ErrorCode::None.code(),
        transactional_id: described.transactional_id,
        transaction_state: described.status.name().to_owned(),
        transaction_timeout_ms: described.timeout_ms,
        transaction_start_time_ms: described.start_ms,
        producer_id: described.producer.id,
        producer_epoch: described.producer.epoch,
        topics: topics.map(|(topic, partitions)| TopicData { topic, partitions }).collect(),
    }
}
