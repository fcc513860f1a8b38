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
use millrace_transactions::{Place as Partition, Producer, Protocol, TxnRequest, TxnResponse};
use millrace_wire::WireError;

use crate::shard::api::Handler;
use crate::shard::api::handlers::gather::{Gathered, Place};
use crate::shard::api::handlers::transactions::code_of;
use crate::shard::context::OwnerResponse;
use crate::shard::network::Request;

/// The first version that batches several transactions in one request.
const BATCH_FROM: i16 = 4;
/// The first version that supports PRODUCER_FENCED.
const FENCED_FROM: i16 = 2;

/// The per-transaction results and the API version of the response.
#[derive(Debug)]
pub(crate) struct AddedPartitions {
    version: i16,
    results: Vec<AddPartitionsToTxnResult>,
}

impl AddedPartitions {
    pub(crate) fn response(&self) -> AddPartitionsToTxnResponse {
        if self.version >= BATCH_FROM {
            let results_by_transaction = self.results.clone();
            AddPartitionsToTxnResponse {
                results_by_transaction,
                ..AddPartitionsToTxnResponse::default()
            }
        } else {
            let results = self.results.iter().flat_map(|result| result.topic_results.clone());
            AddPartitionsToTxnResponse {
                results_by_topic_v3_and_below: results.collect(),
                ..AddPartitionsToTxnResponse::default()
            }
        }
    }
}

impl Handler<'_> {
    /// Sends each transaction to its coordinator. If one partition does not exist, none is added.
    pub(crate) fn handle_add_partitions_to_txn(
        &mut self,
        request: &Request,
    ) -> Result<(), WireError> {
        let body: AddPartitionsToTxnRequest = request.decode()?;
        let version = request.to.version;
        let client = request.to.client;
        if version >= BATCH_FROM && !self.network.may_cluster(client, Operation::ClusterAction) {
            let response = AddPartitionsToTxnResponse {
                error_code: ErrorCode::ClusterAuthorizationFailed.code(),
                ..AddPartitionsToTxnResponse::default()
            };
            self.network.reply(self.cx, &request.to, &response);
            return Ok(());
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
        let (mut results, mut requests) = (Vec::with_capacity(transactions.len()), Vec::new());
        for transaction in transactions {
            let result = self.check_partitions(client, &transaction, version);
            let none = ErrorCode::None.code();
            if partitions_of(&result.topic_results).all(|it| it.partition_error_code == none) {
                requests.push((request_of(transaction), (results.len(), 0)));
            }
            results.push(result);
        }
        let added = AddedPartitions { version, results };
        self.gather_transactions(&request.to, Gathered::AddedPartitions(added), requests);
        Ok(())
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
        let id = (ResourceKind::TransactionalId, transaction.transactional_id.as_str());
        let is_judged = version < BATCH_FROM && self.network.sees(client, Operation::Write, id);
        let is_unjudged = version < BATCH_FROM && !is_judged;
        let topics = transaction.topics.iter().map(|topic| {
            let is_granted =
                !is_judged || self.network.may_topic(client, Operation::Write, &topic.name);
            let info = self.cx.image.topic(&topic.name);
            let is_internal = is_internal_topic(&topic.name);
            let code = |index: i32| match info {
                _ if is_unjudged => ErrorCode::None,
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
        let mut topic_results: Vec<_> = topics.collect();
        let none = ErrorCode::None.code();
        if partitions_of(&topic_results).any(|it| it.partition_error_code != none) {
            let partitions = topic_results.iter_mut().flat_map(|it| &mut it.results_by_partition);
            for partition in partitions.filter(|it| it.partition_error_code == none) {
                partition.partition_error_code = ErrorCode::OperationNotAttempted.code();
            }
        }
        let transactional_id = transaction.transactional_id.clone();
        AddPartitionsToTxnResult { transactional_id, topic_results }
    }
}

fn request_of(transaction: AddPartitionsToTxnTransaction) -> TxnRequest {
    let producer = Producer { id: transaction.producer_id, epoch: transaction.producer_epoch };
    let partitions = transaction.topics.into_iter().flat_map(|topic| {
        let name = topic.name;
        topic.partitions.into_iter().map(move |index| (name.clone(), index))
    });
    let partitions = partitions.collect();
    let transactional_id = transaction.transactional_id;
    if transaction.verify_only {
        TxnRequest::Verify { transactional_id, producer, partitions }
    } else {
        TxnRequest::Add { transactional_id, producer, partitions, protocol: Protocol::V1 }
    }
}

fn partitions_of(
    topics: &[AddPartitionsToTxnTopicResult],
) -> impl Iterator<Item = &AddPartitionsToTxnPartitionResult> {
    topics.iter().flat_map(|topic| &topic.results_by_partition)
}

impl Place for AddedPartitions {
    fn place(&mut self, (transaction, _): (usize, usize), response: OwnerResponse) {
        let OwnerResponse::Transaction(response) = response else { return };
        let Some(result) = self.results.get_mut(transaction) else { return };
        let missing = ErrorCode::TransactionAbortable;
        let code: Box<dyn Fn(Partition) -> ErrorCode> =
            match *response {
                TxnResponse::Added(Err(error)) | TxnResponse::Missing(Err(error)) => {
                    Box::new(move |_| error)
                }
                TxnResponse::Missing(Ok(partitions)) => Box::new(move |partition| {
                    if partitions.contains(&partition) { missing } else { ErrorCode::None }
                }),
                TxnResponse::Added(Ok(()))
                | TxnResponse::Producer(_)
                | TxnResponse::Described(_)
                | TxnResponse::Listed(_) => return,
            };
        for topic in &mut result.topic_results {
            for partition in &mut topic.results_by_partition {
                let error = code((topic.name.clone(), partition.partition_index));
                partition.partition_error_code = code_of(error, self.version, FENCED_FROM);
            }
        }
    }
}
