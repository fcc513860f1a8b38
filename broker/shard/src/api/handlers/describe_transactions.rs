//! DescribeTransactions, version 0. Source: KIP-664.

use millrace_net::ErrorCode;
use millrace_net::messages::describe_transactions::{
    DescribeTransactionsRequest, DescribeTransactionsResponse, TopicData, TransactionState,
};
use millrace_transactions::{TxnDescription, TxnRequest, TxnResponse};

use crate::api::Handler;
use crate::api::handlers::amplification::is_repetitive;
use crate::network::ReplyTo;

impl Handler<'_> {
    pub(crate) fn describe_transactions(
        &mut self,
        to: &ReplyTo,
        body: DescribeTransactionsRequest,
    ) {
        if is_repetitive(body.transactional_ids.iter()) {
            return self.refuse_excessive(to);
        }

        // An empty id goes to no coordinator, so it has no result and gets INVALID_REQUEST.
        let named = body.transactional_ids.clone().into_iter().filter(|id| !id.is_empty());
        let requests = named.map(|transactional_id| TxnRequest::Describe { transactional_id });
        self.request_from_transactions(to, requests, |handler, to, results| {
            let mut results = results.into_iter();
            let mut response = DescribeTransactionsResponse::default();
            for transactional_id in body.transactional_ids {
                let result = if transactional_id.is_empty() { None } else { results.next() };
                let mut state = TransactionState { transactional_id, ..Default::default() };
                match result {
                    Some(TxnResponse::Described(Ok(described))) => state = state_of(*described),
                    Some(TxnResponse::Described(Err(error))) => state.error_code = error.code(),
                    _ => state.error_code = ErrorCode::InvalidRequest.code(),
                }
                state.topics.retain(|entry| handler.network.can_see_topic(to.client, &entry.topic));
                response.transaction_states.push(state);
            }
            handler.reply(to, &response);
        });
    }
}

fn state_of(described: TxnDescription) -> TransactionState {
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
