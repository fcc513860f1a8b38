//! AddPartitionsToTxn, versions 0 to 5. Clients use versions up to 3, with one transaction. Brokers
//! use version 4 and later, which batch transactions and support verify-only checks.

use millrace_authorizer::{Operation, ResourceKind};
use millrace_io::slab::Key;
use millrace_net::ErrorCode;
use millrace_net::messages::add_partitions_to_txn::{
    AddPartitionsToTxnPartitionResult, AddPartitionsToTxnRequest, AddPartitionsToTxnResponse,
    AddPartitionsToTxnResult, AddPartitionsToTxnTopicResult, AddPartitionsToTxnTransaction,
};
use millrace_replication::controller::is_internal_topic;
use millrace_transactions::{Producer, Protocol, TxnRequest, TxnResponse};

use crate::api::Handler;
use crate::api::handlers::amplification::is_repetitive;
use crate::api::handlers::transactions::{BATCH_FROM, code_of};
use crate::context::TopicPartition;
use crate::network::ReplyTo;

impl Handler<'_> {
    /// Sends each transaction to its coordinator. If one partition does not exist, none is added.
    pub(crate) fn add_partitions_to_txn(&mut self, to: &ReplyTo, body: AddPartitionsToTxnRequest) {
        let ReplyTo { client, version, .. } = *to;
        if version >= BATCH_FROM && !self.network.may_cluster(client, Operation::ClusterAction) {
            let error_code = ErrorCode::ClusterAuthorizationFailed.code();
            return self
                .reply(to, &AddPartitionsToTxnResponse { error_code, ..Default::default() });
        }

        let transactions = if version >= BATCH_FROM {
            body.transactions
        } else {
            vec![AddPartitionsToTxnTransaction {
                transactional_id: body.v3_and_below_transactional_id,
                producer_id: body.v3_and_below_producer_id,
                producer_epoch: body.v3_and_below_producer_epoch,
                verify_only: false,
                topics: body.v3_and_below_topics,
            }]
        };
        if transactions.iter().any(has_too_many_repeats) {
            return self.refuse_excessive(to);
        }

        let mut results: Vec<_> = transactions
            .iter()
            .map(|transaction| self.check_partitions(client, transaction, version))
            .collect();
        let valid = transactions.into_iter().zip(&results).filter(|(_, result)| is_valid(result));
        let requests: Vec<_> = valid.map(|(transaction, _)| request_of(transaction)).collect();
        self.request_from_transactions(to, requests, move |handler, to, responses| {
            // Only the valid transactions were sent, so the responses match those in order.
            for (result, response) in
                results.iter_mut().filter(|result| is_valid(result)).zip(responses)
            {
                put_codes(result, &response, to);
            }

            let mut response = AddPartitionsToTxnResponse::default();
            if version >= BATCH_FROM {
                response.results_by_transaction = results;
            } else {
                response.results_by_topic_v3_and_below = results.remove(0).topic_results;
            }
            handler.reply(to, &response);
        });
    }

    /// Validates the partitions. If any is invalid, the others fail with OPERATION_NOT_ATTEMPTED.
    fn check_partitions(
        &self,
        client: Key,
        transaction: &AddPartitionsToTxnTransaction,
        version: i16,
    ) -> AddPartitionsToTxnResult {
        // Topic ACLs are skipped for inter-broker requests. A client that is not authorized for the
        // transactional id must not learn anything about the topics.
        let id = ResourceKind::TransactionalId.named(transaction.transactional_id.as_str());
        let checks_topic_acls =
            version < BATCH_FROM && self.network.may_quietly(client, Operation::Write, id);
        let hides_topics = version < BATCH_FROM && !checks_topic_acls;

        let topics = transaction.topics.iter().map(|topic| {
            let is_granted =
                !checks_topic_acls || self.network.may_topic(client, Operation::Write, &topic.name);
            let info = self.cx.image.topic(&topic.name);
            let is_internal = is_internal_topic(&topic.name);
            let code = |index: i32| match info {
                // The transaction is refused later, when the ACLs of its id are checked.
                _ if hides_topics => ErrorCode::None,
                _ if !is_granted => ErrorCode::TopicAuthorizationFailed,
                Some(_) if is_internal && version < BATCH_FROM => {
                    ErrorCode::TopicAuthorizationFailed
                }
                Some(info) if info.partition(index).is_some() => ErrorCode::None,
                Some(_) | None => ErrorCode::UnknownTopicOrPartition,
            };

            let partitions =
                topic.partitions.iter().map(|index| AddPartitionsToTxnPartitionResult {
                    partition_index: *index,
                    partition_error_code: code(*index).code(),
                });
            AddPartitionsToTxnTopicResult {
                name: topic.name.clone(),
                results_by_partition: partitions.collect(),
            }
        });

        let transactional_id = transaction.transactional_id.clone();
        let mut result =
            AddPartitionsToTxnResult { transactional_id, topic_results: topics.collect() };

        if !is_valid(&result) {
            let partitions =
                result.topic_results.iter_mut().flat_map(|topic| &mut topic.results_by_partition);
            for partition in partitions.filter(|partition| partition.partition_error_code == 0) {
                partition.partition_error_code = ErrorCode::OperationNotAttempted.code();
            }
        }
        result
    }
}

fn has_too_many_repeats(transaction: &AddPartitionsToTxnTransaction) -> bool {
    let topics = transaction.topics.iter();
    is_repetitive(
        topics.flat_map(|topic| topic.partitions.iter().map(|index| (index, &topic.name))),
    )
}

fn request_of(transaction: AddPartitionsToTxnTransaction) -> TxnRequest {
    let producer = Producer { id: transaction.producer_id, epoch: transaction.producer_epoch };
    let partitions = transaction.topics.into_iter().flat_map(|topic| {
        let name = topic.name;
        topic.partitions.into_iter().map(move |index| TopicPartition::new(name.clone(), index))
    });
    let partitions = partitions.collect();
    let transactional_id = transaction.transactional_id;

    if transaction.verify_only {
        TxnRequest::Verify { transactional_id, producer, partitions }
    } else {
        TxnRequest::Add { transactional_id, producer, partitions, protocol: Protocol::V1 }
    }
}

fn is_valid(result: &AddPartitionsToTxnResult) -> bool {
    let mut partitions = result.topic_results.iter().flat_map(|topic| &topic.results_by_partition);
    partitions.all(|partition| partition.partition_error_code == 0)
}

/// Sets the partitions' error codes from the coordinator's response. `Missing` is the result of a
/// verification, and lists the partitions that are not in the transaction.
fn put_codes(result: &mut AddPartitionsToTxnResult, response: &TxnResponse, to: &ReplyTo) {
    for topic in &mut result.topic_results {
        for partition in &mut topic.results_by_partition {
            if let TxnResponse::Added(Err(error)) | TxnResponse::Missing(Err(error)) = response {
                partition.partition_error_code = code_of(*error, to);
            } else if let TxnResponse::Missing(Ok(missing)) = response
                && missing
                    .contains(&TopicPartition::new(topic.name.clone(), partition.partition_index))
            {
                partition.partition_error_code = ErrorCode::TransactionAbortable.code();
            }
        }
    }
}
