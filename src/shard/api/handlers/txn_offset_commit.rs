//! TxnOffsetCommit, versions 0 to 6: commits a group's offsets within a transaction. From version
//! 5, it also adds the offsets partition to the transaction. Version 6 identifies topics by id.
//!
//! The request goes to the group coordinator. If the offsets partition has no open transaction for
//! the producer, it then goes to the transaction coordinator and back to the group coordinator.

use millrace_authorizer::Operation;
use millrace_coordinator::{GroupRequest, GroupResponse};
use millrace_io::slab::Key;
use millrace_net::ErrorCode;
use millrace_net::messages::offset_commit::{
    OffsetCommitRequest, OffsetCommitRequestPartition, OffsetCommitRequestTopic,
};
use millrace_net::messages::txn_offset_commit::{
    TxnOffsetCommitRequest, TxnOffsetCommitRequestTopic, TxnOffsetCommitResponse,
    TxnOffsetCommitResponsePartition, TxnOffsetCommitResponseTopic,
};
use millrace_transactions::{Producer, Protocol, TxnRequest, TxnResponse};
use millrace_wire::WireError;

use crate::config::topic_config;
use crate::shard::api::Handler;
use crate::shard::api::handlers::transactions::{not_in_transaction, protocol_of};
use crate::shard::api::requests::Pending;
use crate::shard::context::{OFFSETS_TOPIC, OwnerRequest, OwnerResponse, PartitionId, Verified};
use crate::shard::coordinators::{coordinator_of, transaction_coordinator_of};
use crate::shard::network::{ReplyTo, Request};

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
    guard: i64,
    tries: u32,
    /// The response, prefilled with errors for the partitions not sent to the coordinator.
    response: TxnOffsetCommitResponse,
}

impl Handler<'_> {
    /// Sends the offsets of the partitions that exist to the group coordinator.
    pub(crate) fn handle_txn_offset_commit(&mut self, request: &Request) -> Result<(), WireError> {
        let body: TxnOffsetCommitRequest = request.decode()?;
        let producer = Producer { id: body.producer_id, epoch: body.producer_epoch };
        let by_id = request.to.version >= TOPIC_IDS_FROM;
        let client = request.to.client;
        let denied =
            self.network.denied_in_transaction(client, &body.transactional_id, &body.group_id);
        let mut response = TxnOffsetCommitResponse::default();
        let mut topics = Vec::with_capacity(body.topics.len());
        for topic in body.topics {
            let (requested, reply) = self.known_partitions(client, topic, (by_id, denied));
            topics.extend(Some(requested).filter(|topic| !topic.partitions.is_empty()));
            response.topics.extend(Some(reply).filter(|topic| !topic.partitions.is_empty()));
        }
        let error = if body.group_id.is_empty() {
            ErrorCode::InvalidGroupId
        } else {
            ErrorCode::CoordinatorNotAvailable
        };
        let coordinator =
            coordinator_of(self.cx, &body.group_id).filter(|_| !body.group_id.is_empty());
        let (Some(partition), false) = (coordinator, topics.is_empty()) else {
            let error = if topics.is_empty() { ErrorCode::None } else { error };
            put_codes(&mut response, std::iter::repeat(error.code()));
            self.network.reply(self.cx, &request.to, &response);
            return Ok(());
        };
        let commit = OffsetCommitRequest {
            group_id: body.group_id,
            generation_id_or_member_epoch: body.generation_id_or_member_epoch,
            member_id: body.member_id,
            group_instance_id: body.group_instance_id,
            retention_time_ms: -1,
            topics,
        };
        let waiting = Waiting {
            to: request.to,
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
        let key = self.park(&request.to, Pending::TxnCommit(Box::new(waiting)));
        self.commit_in_transaction(key, None);
        Ok(())
    }

    /// Splits a topic into the part for the coordinator and a response entry with local errors.
    /// `denied` is the authorization error that applies to the whole request, if any.
    fn known_partitions(
        &self,
        client: Key,
        topic: TxnOffsetCommitRequestTopic,
        (by_id, denied): (bool, Option<ErrorCode>),
    ) -> (OffsetCommitRequestTopic, TxnOffsetCommitResponseTopic) {
        let known = if by_id {
            self.cx.image.topic_by_id(topic.topic_id)
        } else {
            self.cx.image.topic(&topic.name)
        };
        let name = known.map_or(topic.name.as_str(), |known| &known.name);
        let is_nameless = known.is_none() && by_id;
        let is_granted = denied.is_none()
            && (is_nameless || self.network.may_topic(client, Operation::Read, name));
        let known = known.filter(|_| is_granted);
        let unknown = if !is_granted {
            denied.unwrap_or(ErrorCode::TopicAuthorizationFailed)
        } else if known.is_none() && by_id {
            ErrorCode::UnknownTopicId
        } else {
            ErrorCode::UnknownTopicOrPartition
        };
        let exists = |index: i32| known.is_some_and(|known| known.partition(index).is_some());
        let responses = topic.partitions.iter().map(|partition| {
            let is_there = exists(partition.partition_index);
            let error = if is_there { ErrorCode::None } else { unknown };
            TxnOffsetCommitResponsePartition {
                partition_index: partition.partition_index,
                error_code: error.code(),
            }
        });
        let response = TxnOffsetCommitResponseTopic {
            name: topic.name.clone(),
            topic_id: topic.topic_id,
            partitions: responses.collect(),
        };
        let there = topic.partitions.into_iter().filter(|it| exists(it.partition_index));
        let partitions = there.map(|it| OffsetCommitRequestPartition {
            partition_index: it.partition_index,
            committed_offset: it.committed_offset,
            committed_leader_epoch: it.committed_leader_epoch,
            committed_metadata: it.committed_metadata,
        });
        let requested = OffsetCommitRequestTopic {
            name: known.map_or(topic.name, |known| known.name.to_string()),
            topic_id: known.map_or(topic.topic_id, |known| known.id),
            partitions: partitions.collect(),
        };
        (requested, response)
    }

    fn commit_in_transaction(&mut self, key: Key, verified: Option<Verified>) {
        let Some(Pending::TxnCommit(waiting)) = self.api.requests.get(key) else { return };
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
        let Some(Pending::TxnCommit(waiting)) = self.api.requests.get_mut(key) else { return };
        let version = waiting.to.version;
        let missing = not_in_transaction(version, ABORTABLE_FROM);
        let error = match response {
            OwnerResponse::Group(response) => {
                let GroupResponse::Committed(committed) = *response else { return };
                let partitions = committed.topics.into_iter().flat_map(|topic| topic.partitions);
                let codes: Vec<i16> = partitions.map(|it| it.error_code).collect();
                return self.finish_txn_commit(key, codes.into_iter());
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
                // This error makes the client retry on the same group coordinator.
                TxnResponse::Added(Err(
                    ErrorCode::NotCoordinator | ErrorCode::CoordinatorNotAvailable,
                ))
                | TxnResponse::Missing(Err(
                    ErrorCode::NotCoordinator | ErrorCode::CoordinatorNotAvailable,
                )) => ErrorCode::CoordinatorLoadInProgress,
                TxnResponse::Added(Err(ErrorCode::ProducerFenced))
                | TxnResponse::Missing(Err(ErrorCode::ProducerFenced)) => {
                    ErrorCode::InvalidProducerEpoch
                }
                TxnResponse::Added(Err(error)) | TxnResponse::Missing(Err(error)) => error,
                TxnResponse::Producer(_) | TxnResponse::Described(_) | TxnResponse::Listed(_) => {
                    return;
                }
            },
            OwnerResponse::Appended(result) => {
                result.map_or_else(|failure| failure.error, |_| ErrorCode::UnknownServerError)
            }
            OwnerResponse::Read(_)
            | OwnerResponse::Offset(_)
            | OwnerResponse::EpochEnd(_)
            | OwnerResponse::DeletedRecords(_)
            | OwnerResponse::Producers(_)
            | OwnerResponse::Size(_) => return,
        };
        self.finish_txn_commit(key, std::iter::repeat(error.code()));
    }

    /// Has the transaction coordinator verify or add the group's offsets partition.
    fn verify_commit(&mut self, key: Key) {
        let Some(Pending::TxnCommit(waiting)) = self.api.requests.get(key) else { return };
        let protocol = protocol_of(waiting.to.version, ADDS_FROM);
        let transactional_id = waiting.transactional_id.clone();
        let producer = waiting.producer;
        let partitions = vec![(OFFSETS_TOPIC.to_owned(), waiting.partition.index)];
        let coordinator = transaction_coordinator_of(self.cx, &transactional_id);
        let view = topic_config::view(&self.cx.setup, &self.cx.image);
        let is_checked = view.flag("transaction.partition.verification.enable");
        let request = match protocol {
            Protocol::V2 => TxnRequest::Add { transactional_id, producer, partitions, protocol },
            Protocol::V1 => TxnRequest::Verify { transactional_id, producer, partitions },
        };
        let ticket = self.cx.ticket(key, 0);
        match coordinator {
            _ if protocol == Protocol::V1 && !is_checked => {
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

    fn finish_txn_commit(&mut self, key: Key, codes: impl Iterator<Item = i16>) {
        let Some(Pending::TxnCommit(waiting)) = self.api.requests.remove(key) else { return };
        let Waiting { to, mut response, .. } = *waiting;
        let loading = ErrorCode::CoordinatorLoadInProgress.code();
        let codes = codes.map(|code| match code {
            code if code == loading && to.version < LOADING_FROM => {
                ErrorCode::CoordinatorNotAvailable.code()
            }
            code => code,
        });
        put_codes(&mut response, codes);
        self.network.reply(self.cx, &to, &response);
    }
}

/// Assigns the coordinator's error codes, in order, to the partitions that have no error yet.
fn put_codes(response: &mut TxnOffsetCommitResponse, mut codes: impl Iterator<Item = i16>) {
    let partitions = response.topics.iter_mut().flat_map(|topic| &mut topic.partitions);
    for partition in partitions.filter(|partition| partition.error_code == 0) {
        partition.error_code = codes.next().unwrap_or_default();
    }
}
