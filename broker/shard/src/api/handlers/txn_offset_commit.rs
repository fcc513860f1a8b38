//! TxnOffsetCommit, versions 0 to 6: commits a group's offsets within a transaction. From version
//! 5, it also adds the offsets partition to the transaction. Version 6 identifies topics by id.
//!
//! The request goes to the group coordinator. If the offsets partition has no open transaction for
//! the producer, it then goes to the transaction coordinator and back to the group coordinator.

use millrace_groups::{GroupRequest, GroupResponse, commit_response};
use millrace_io::slab::Key;
use millrace_net::ErrorCode;
use millrace_net::messages::offset_commit::{
    OffsetCommitRequest, OffsetCommitRequestPartition, OffsetCommitRequestTopic,
    OffsetCommitResponse,
};
use millrace_net::messages::txn_offset_commit::{
    TxnOffsetCommitRequest, TxnOffsetCommitRequestTopic, TxnOffsetCommitResponse,
    TxnOffsetCommitResponsePartition, TxnOffsetCommitResponseTopic,
};
use millrace_transactions::{Producer, Protocol, TxnRequest, TxnResponse};
use millrace_wire::TopicPartition;

use crate::api::Handler;
use crate::api::handlers::offset_commit::{codes_of, put_codes};
use crate::api::handlers::transactions::{not_in_transaction, protocol_of};
use crate::api::requests::Pending;
use crate::context::{OFFSETS_TOPIC, OwnerRequest, OwnerResponse, PartitionId, Verified};
use crate::coordinators::{coordinator_of, transaction_coordinator_of};
use crate::network::ReplyTo;

/// The first version that does not require a preceding AddOffsetsToTxn.
const ADDS_FROM: i16 = 5;
/// The first version that identifies topics by id instead of by name.
const TOPIC_IDS_FROM: i16 = 6;
/// The first version that returns TRANSACTION_ABORTABLE for a partition outside the transaction.
const ABORTABLE_FROM: i16 = 4;
/// The first version whose clients handle COORDINATOR_LOAD_IN_PROGRESS.
const LOADING_FROM: i16 = 2;
/// The most verification attempts before the client must retry. An attempt is repeated if the
/// partition's state changes while the coordinator is being queried.
const TRIES_MAX: u32 = 4;

/// A commit that is waiting for a coordinator.
#[derive(Debug)]
pub(crate) struct Waiting {
    to: ReplyTo,
    transactional_id: String,
    producer: Producer,
    /// The group's partition of the offsets topic.
    partition: PartitionId,
    request: GroupRequest,
    /// The producer's last write position, by which the partition detects a later change.
    guard: i64,
    tries: u32,
    /// The response, prefilled with errors for the partitions not sent to the coordinator.
    response: OffsetCommitResponse,
}

impl Handler<'_> {
    /// Sends the offsets of the partitions that exist to the group coordinator.
    pub(crate) fn txn_offset_commit(&mut self, to: &ReplyTo, body: TxnOffsetCommitRequest) {
        let producer = Producer { id: body.producer_id, epoch: body.producer_epoch };
        let mut commit = OffsetCommitRequest {
            group_id: body.group_id,
            generation_id_or_member_epoch: body.generation_id_or_member_epoch,
            member_id: body.member_id,
            group_instance_id: body.group_instance_id,
            retention_time_ms: -1,
            topics: body.topics.into_iter().map(plain_topic).collect(),
        };

        if let Some(error) =
            self.network.denied_in_transaction(to.client, &body.transactional_id, &commit.group_id)
        {
            return self.reply(to, &txn_response(commit_response(&commit, error)));
        }

        let mut response = self.check_commit(to, &mut commit, to.version >= TOPIC_IDS_FROM);
        // If no partition is left to commit, the response is sent with the errors that it has.
        let coordinator = match commit.group_id.as_str() {
            _ if commit.topics.is_empty() => Err(ErrorCode::None),
            "" => Err(ErrorCode::InvalidGroupId),
            group => coordinator_of(self.cx, group).ok_or(ErrorCode::CoordinatorNotAvailable),
        };
        let partition = match coordinator {
            Ok(partition) => partition,
            Err(error) => {
                put_codes(&mut response, std::iter::repeat(error.code()));
                return self.reply(to, &txn_response(response));
            }
        };

        let waiting = Waiting {
            to: *to,
            transactional_id: body.transactional_id,
            producer,
            partition,
            request: GroupRequest::CommitInTransaction {
                producer: (producer.id, producer.epoch),
                request: commit,
            },
            guard: -1,
            tries: 0,
            response,
        };
        let key = self.park(to, Pending::TxnCommit(Box::new(waiting)));
        self.commit_in_transaction(key, None);
    }

    /// Sends a parked commit to the group coordinator. `verified` is `None` until the transaction
    /// coordinator has confirmed the partition.
    fn commit_in_transaction(&mut self, key: Key, verified: Option<Verified>) {
        let Some(Pending::TxnCommit(waiting)) = self.api.requests.get(key) else {
            debug_assert!(false, "the caller holds the key of a parked commit");
            return;
        };

        let partition = waiting.partition;
        let request = OwnerRequest::GroupInTransaction {
            request: Box::new(waiting.request.clone()),
            producer: waiting.producer,
            verified,
        };

        let ticket = self.cx.ticket(key, 0);
        self.request(partition, ticket, request);
    }

    /// Handles a response from the group coordinator or the transaction coordinator.
    pub(crate) fn on_txn_commit_response(&mut self, key: Key, response: OwnerResponse) {
        let Some(Pending::TxnCommit(waiting)) = self.api.requests.get_mut(key) else {
            debug_assert!(false, "the caller holds the key of a parked commit");
            return;
        };
        let version = waiting.to.version;
        let missing = not_in_transaction(version, ABORTABLE_FROM);

        let error = match response {
            OwnerResponse::Group(response) => {
                let GroupResponse::Committed(committed) = *response else { return };
                return self.finish_txn_commit(key, codes_of(committed));
            }
            OwnerResponse::Unverified(guard) => {
                waiting.guard = guard;
                waiting.tries += 1;
                if waiting.tries <= TRIES_MAX {
                    return self.verify_commit(key);
                }
                ErrorCode::ConcurrentTransactions
            }
            OwnerResponse::Transaction(response) => match *response {
                TxnResponse::Missing(Ok(partitions)) if !partitions.is_empty() => missing,
                TxnResponse::Added(Ok(())) | TxnResponse::Missing(Ok(_)) => {
                    let protocol = protocol_of(version, ADDS_FROM);
                    let verified = Verified { guard: waiting.guard, protocol };
                    return self.commit_in_transaction(key, Some(verified));
                }
                TxnResponse::Added(Err(error)) | TxnResponse::Missing(Err(error)) => {
                    for_client(error)
                }
                TxnResponse::Producer(_) | TxnResponse::Described(_) | TxnResponse::Listed(_) => {
                    return;
                }
            },
            // The partition has rejected the producer before the group coordinator saw the commit.
            OwnerResponse::Appended(result) => {
                result.map_or_else(|failure| failure.error, |_| ErrorCode::UnknownServerError)
            }
            OwnerResponse::Read(_)
            | OwnerResponse::Offset(_)
            | OwnerResponse::EpochEnd(_)
            | OwnerResponse::DeletedRecords(_)
            | OwnerResponse::Producers(_)
            | OwnerResponse::Size(_)
            | OwnerResponse::Share(_)
            | OwnerResponse::ShareState(_) => return,
        };
        self.finish_txn_commit(key, std::iter::repeat(error.code()));
    }

    /// Has the transaction coordinator verify or add the group's offsets partition.
    fn verify_commit(&mut self, key: Key) {
        let Some(Pending::TxnCommit(waiting)) = self.api.requests.get(key) else {
            debug_assert!(false, "the caller holds the key of a parked commit");
            return;
        };

        let protocol = protocol_of(waiting.to.version, ADDS_FROM);
        let transactional_id = waiting.transactional_id.clone();
        let producer = waiting.producer;
        let partitions = vec![TopicPartition::new(OFFSETS_TOPIC, waiting.partition.index)];
        let coordinator = transaction_coordinator_of(self.cx, &transactional_id);

        let is_checked = self.cx.settings.verifies_transactions;
        let request = match protocol {
            Protocol::V2 => TxnRequest::Add { transactional_id, producer, partitions, protocol },
            Protocol::V1 => TxnRequest::Verify { transactional_id, producer, partitions },
        };

        let ticket = self.cx.ticket(key, 0);
        match coordinator {
            _ if protocol == Protocol::V1 && !is_checked => {
                // Verification is disabled, so the commit proceeds as if no partition were missing.
                let missing = TxnResponse::Missing(Ok(Vec::new()));
                self.cx.respond(ticket, OwnerResponse::Transaction(Box::new(missing)));
            }
            Some(coordinator) => {
                self.request(coordinator, ticket, OwnerRequest::Transaction(Box::new(request)));
            }
            None => {
                let refused = request.refuse(ErrorCode::InvalidProducerIdMapping);
                self.cx.respond(ticket, OwnerResponse::Transaction(Box::new(refused)));
            }
        }
    }

    /// Responds. `codes` has the results of the partitions that have no error yet, in order.
    fn finish_txn_commit(&mut self, key: Key, codes: impl Iterator<Item = i16>) {
        let Some(Pending::TxnCommit(waiting)) = self.api.requests.remove(key) else {
            debug_assert!(false, "the caller holds the key of a parked commit");
            return;
        };
        let Waiting { to, mut response, .. } = *waiting;

        let loading = ErrorCode::CoordinatorLoadInProgress.code();
        let codes = codes.map(|code| {
            if code == loading && to.version < LOADING_FROM {
                ErrorCode::CoordinatorNotAvailable.code()
            } else {
                code
            }
        });

        put_codes(&mut response, codes);
        self.reply(&to, &txn_response(response));
    }
}

/// Converts an error of the transaction coordinator, which the client did not address.
fn for_client(error: ErrorCode) -> ErrorCode {
    if matches!(error, ErrorCode::NotCoordinator | ErrorCode::CoordinatorNotAvailable) {
        // This error makes the client retry on the same group coordinator.
        return ErrorCode::CoordinatorLoadInProgress;
    }
    if error == ErrorCode::ProducerFenced { ErrorCode::InvalidProducerEpoch } else { error }
}

fn plain_topic(topic: TxnOffsetCommitRequestTopic) -> OffsetCommitRequestTopic {
    let TxnOffsetCommitRequestTopic { name, topic_id, partitions } = topic;
    let partitions = partitions.into_iter().map(|partition| OffsetCommitRequestPartition {
        partition_index: partition.partition_index,
        committed_offset: partition.committed_offset,
        committed_leader_epoch: partition.committed_leader_epoch,
        committed_metadata: partition.committed_metadata,
    });
    OffsetCommitRequestTopic { name, topic_id, partitions: partitions.collect() }
}

fn txn_response(response: OffsetCommitResponse) -> TxnOffsetCommitResponse {
    let topics =
        response.topics.into_iter().filter(|topic| !topic.partitions.is_empty()).map(|topic| {
            let partitions =
                topic.partitions.iter().map(|partition| TxnOffsetCommitResponsePartition {
                    partition_index: partition.partition_index,
                    error_code: partition.error_code,
                });
            let partitions = partitions.collect();
            TxnOffsetCommitResponseTopic { name: topic.name, topic_id: topic.topic_id, partitions }
        });
    TxnOffsetCommitResponse { topics: topics.collect(), ..Default::default() }
}
