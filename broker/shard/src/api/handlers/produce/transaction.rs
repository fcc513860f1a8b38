//! Transactional batches. A transaction's first batch for a partition is appended only after the
//! transaction coordinator confirms that the partition is part of the transaction.

use std::collections::BTreeMap;

use millrace_engine::ValidatedBatch;
use millrace_io::slab::Key;
use millrace_net::ErrorCode;
use millrace_transactions::{Producer, Protocol, TxnRequest, TxnResponse};

use crate::api::Handler;
use crate::api::handlers::produce::failure;
use crate::api::handlers::transactions::{not_in_transaction, protocol_of};
use crate::api::requests::Pending;
use crate::context::{OwnerRequest, OwnerResponse, PartitionId, TopicPartition, Verified};
use crate::coordinators::transaction_coordinator_of;

/// The first version in which the broker, not the client, adds partitions to the transaction.
const ADDS_FROM: i16 = 12;
/// The first version that returns TRANSACTION_ABORTABLE for a partition outside the transaction.
const ABORTABLE_FROM: i16 = 11;
/// The most verification attempts before the client must retry. An attempt is repeated if the
/// partition's state changes while the coordinator is being queried.
const TRIES_MAX: u32 = 4;

/// Holds a request's transactional batches until they are appended.
#[derive(Debug)]
pub(super) struct InTransaction {
    transactional_id: String,
    /// The batches, keyed by item number.
    batches: BTreeMap<u32, Unverified>,
}

#[derive(Debug)]
struct Unverified {
    partition: PartitionId,
    batch: ValidatedBatch,
    /// The producer's last write position, by which the partition detects a later change.
    guard: i64,
    tries: u32,
}

impl InTransaction {
    pub(super) fn new(transactional_id: &str) -> Self {
        Self { transactional_id: transactional_id.to_owned(), batches: BTreeMap::new() }
    }

    pub(super) fn add(&mut self, item: u32, partition: PartitionId, batch: ValidatedBatch) {
        self.batches.insert(item, Unverified { partition, batch, guard: -1, tries: 0 });
    }
}

impl Handler<'_> {
    /// Queries the coordinator when a partition has no open transaction for the batch's producer.
    /// `guard` is the producer's last write position, which the repeated append must find again.
    pub(super) fn verify_batch(&mut self, key: Key, item: u32, guard: i64) {
        let Some(Pending::Produce(waiting)) = self.api.requests.get_mut(key) else { return };
        let protocol = protocol_of(waiting.to.version, ADDS_FROM);
        let Some(transaction) = &mut waiting.transaction else {
            debug_assert!(false, "only a transactional append needs verification");
            return;
        };
        let transactional_id = transaction.transactional_id.clone();
        let Some(unverified) = transaction.batches.get_mut(&item) else { return };

        unverified.guard = guard;
        unverified.tries += 1;
        let tries = unverified.tries;
        let header = unverified.batch.header;
        let producer = Producer { id: header.producer_id.0, epoch: header.producer_epoch };
        let partition = unverified.partition;

        let Some(coordinator) = transaction_coordinator_of(self.cx, &transactional_id) else {
            let error = ErrorCode::TransactionalIdNotFound;
            return self.refuse_batch(key, item, error);
        };
        // Producers retry after NOT_ENOUGH_REPLICAS.
        if tries > TRIES_MAX {
            return self.refuse_batch(key, item, ErrorCode::NotEnoughReplicas);
        }
        let Some(topic) = self.cx.image.topic_by_id(partition.topic) else {
            return self.refuse_batch(key, item, ErrorCode::UnknownTopicOrPartition);
        };

        let partitions = vec![TopicPartition::new(topic.name.to_string(), partition.index)];
        let request = match protocol {
            Protocol::V2 => TxnRequest::Add { transactional_id, producer, partitions, protocol },
            Protocol::V1 if !self.cx.settings.verifies_transactions => {
                // Verification is disabled, so the batch proceeds as if no partition were missing.
                let missing = TxnResponse::Missing(Ok(Vec::new()));
                return self.on_batch_verified(key, item, missing);
            }
            Protocol::V1 => TxnRequest::Verify { transactional_id, producer, partitions },
        };

        let ticket = self.cx.ticket(key, item);
        self.request(coordinator, ticket, OwnerRequest::Transaction(Box::new(request)));
    }

    /// Appends or rejects the batch according to the coordinator's response.
    pub(super) fn on_batch_verified(&mut self, key: Key, item: u32, response: TxnResponse) {
        let Some(Pending::Produce(waiting)) = self.api.requests.get_mut(key) else { return };
        let version = waiting.to.version;
        let missing = not_in_transaction(version, ABORTABLE_FROM);
        let result = match response {
            TxnResponse::Added(result) => result,
            TxnResponse::Missing(Ok(partitions)) if partitions.is_empty() => Ok(()),
            TxnResponse::Missing(Ok(_)) => Err(missing),
            TxnResponse::Missing(Err(error)) => Err(error),
            TxnResponse::Producer(_) | TxnResponse::Described(_) | TxnResponse::Listed(_) => return,
        };
        if let Err(error) = result {
            return self.refuse_batch(key, item, for_producer(error, version));
        }

        let Some(transaction) = &waiting.transaction else {
            debug_assert!(false, "only a transactional append is verified");
            return;
        };
        let Some(unverified) = transaction.batches.get(&item) else { return };
        let verified =
            Verified { guard: unverified.guard, protocol: protocol_of(version, ADDS_FROM) };
        let partition = unverified.partition;
        let batch = unverified.batch.clone();
        let ticket = self.cx.ticket(key, item);
        let request = OwnerRequest::AppendInTransaction { batch, verified: Some(verified) };
        self.request(partition, ticket, request);
    }

    fn refuse_batch(&mut self, key: Key, item: u32, error: ErrorCode) {
        let response = OwnerResponse::Appended(Err(failure(error)));
        self.on_produce_response(key, item, response);
    }
}

/// Maps a coordinator error to one that producers expect from a partition leader. Source: KIP-890.
const fn for_producer(error: ErrorCode, version: i16) -> ErrorCode {
    #[expect(clippy::wildcard_enum_match_arm, reason = "most error codes are passed through")]
    match error {
        // Producers retry this error without looking for another leader.
        ErrorCode::CoordinatorLoadInProgress
        | ErrorCode::CoordinatorNotAvailable
        | ErrorCode::NotCoordinator => ErrorCode::NotEnoughReplicas,
        ErrorCode::ConcurrentTransactions if version < ADDS_FROM => ErrorCode::NotEnoughReplicas,
        ErrorCode::ProducerFenced => ErrorCode::InvalidProducerEpoch,
        other => other,
    }
}
