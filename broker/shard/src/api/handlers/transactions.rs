//! InitProducerId, AddOffsetsToTxn and EndTxn, and what all transaction requests share.

use millrace_net::messages::add_offsets_to_txn::{AddOffsetsToTxnRequest, AddOffsetsToTxnResponse};
use millrace_net::messages::end_txn::{EndTxnRequest, EndTxnResponse};
use millrace_net::messages::init_producer_id::{InitProducerIdRequest, InitProducerIdResponse};
use millrace_net::{ApiKey, ErrorCode};
use millrace_transactions::{Decision, Producer, Protocol, TxnRequest, TxnResponse};
use millrace_wire::TopicPartition;

use crate::api::Handler;
use crate::api::handlers::gather::Gather;
use crate::api::requests::Then;
use crate::context::{AdminRequest, AdminResponse, OFFSETS_TOPIC, OwnerRequest, OwnerResponse};
use crate::coordinators::{coordinator_of, remote_leader_of, transaction_coordinator_of};
use crate::network::ReplyTo;

/// The first version of EndTxn that bumps the producer epoch at the end of every transaction.
const BUMPS_EPOCH_FROM: i16 = 5;
/// The first version of AddPartitionsToTxn that only brokers send, with several transactions.
pub(super) const BATCH_FROM: i16 = 4;

impl Handler<'_> {
    /// Sends each request to its transaction coordinator, and passes the results to `then` in
    /// order. A request without a coordinator on this broker fails with NOT_COORDINATOR, so the
    /// client sends FindCoordinator, which also creates the topic. If it were forwarded, two brokers
    /// with different metadata would send it back and forth.
    pub(super) fn request_from_transactions(
        &mut self,
        to: &ReplyTo,
        requests: impl IntoIterator<Item = TxnRequest>,
        then: impl Then<Vec<TxnResponse>>,
    ) {
        // Such a request was authorized with ClusterAction, which covers every transactional id.
        let is_from_broker = to.api == ApiKey::AddPartitionsToTxn && to.version >= BATCH_FROM;

        let mut gather = Gather::default();
        for request in requests {
            let id = request.transactional_id().unwrap_or_default();
            let refused = |error| OwnerResponse::Transaction(Box::new(request.refuse(error)));
            if !is_from_broker && !self.network.may_access_transaction(to.client, &request) {
                gather.add_result(refused(ErrorCode::TransactionalIdAuthorizationFailed));
            } else if let Some(partition) = transaction_coordinator_of(self.cx, id)
                && remote_leader_of(self.cx, partition).is_none()
            {
                gather.add(partition, OwnerRequest::Transaction(Box::new(request)));
            } else {
                gather.add_result(refused(ErrorCode::NotCoordinator));
            }
        }

        self.gather(to, gather, |handler, to, results| {
            then(handler, to, results.filter_map(txn_response).collect());
        });
    }

    /// An idempotent producer gets an id from this shard's block, and a transactional producer gets
    /// one from its coordinator.
    pub(crate) fn init_producer_id(&mut self, to: &ReplyTo, body: InitProducerIdRequest) {
        let producer = Producer { id: body.producer_id, epoch: body.producer_epoch };
        // The producer id and epoch must be both present or both absent.
        let is_partial = (producer.id < 0) != (producer.epoch < 0);

        if is_partial || body.transactional_id.as_deref() == Some("") {
            self.reply_producer(to, Err(ErrorCode::InvalidRequest));
        } else if let Some(transactional_id) = body.transactional_id {
            let timeout_ms = body.transaction_timeout_ms;
            let producer = (producer.id >= 0).then_some(producer);
            self.request_producer(to, TxnRequest::Init { transactional_id, timeout_ms, producer });
        } else if !self.network.may_write_any_topic(to.client) {
            self.reply_producer(to, Err(ErrorCode::ClusterAuthorizationFailed));
        } else if self.api.producer_ids.is_empty() {
            self.change_metadata(to, AdminRequest::ProducerIds, |handler, to, result| {
                // A second block that was requested concurrently is discarded; there are 2^63 ids.
                if let AdminResponse::ProducerIds(block) = result
                    && handler.api.producer_ids.is_empty()
                {
                    handler.api.producer_ids = block.first..block.first + block.len;
                }
                handler.assign_producer_id(to);
            });
        } else {
            self.assign_producer_id(to);
        }
    }

    /// Responds with the next id of this shard's block, or with a retriable error if it has none.
    fn assign_producer_id(&mut self, to: &ReplyTo) {
        let producer = self.api.producer_ids.next().map(|id| Producer { id, epoch: 0 });
        self.reply_producer(to, producer.ok_or(ErrorCode::CoordinatorLoadInProgress));
    }

    pub(crate) fn end_txn(&mut self, to: &ReplyTo, body: EndTxnRequest) {
        let request = TxnRequest::End {
            transactional_id: body.transactional_id,
            producer: Producer { id: body.producer_id, epoch: body.producer_epoch },
            decision: if body.committed { Decision::Commit } else { Decision::Abort },
            protocol: protocol_of(to.version, BUMPS_EPOCH_FROM),
        };
        self.request_producer(to, request);
    }

    fn request_producer(&mut self, to: &ReplyTo, request: TxnRequest) {
        self.request_from_transactions(to, [request], |handler, to, results| match results[..] {
            [TxnResponse::Producer(result)] => handler.reply_producer(to, result),
            _ => handler.reply_producer(to, Err(ErrorCode::UnknownServerError)),
        });
    }

    /// Responds to InitProducerId or EndTxn with the id and the epoch that the producer uses next.
    fn reply_producer(&mut self, to: &ReplyTo, result: Result<Producer, ErrorCode>) {
        let error_code = result.err().map_or(0, |error| code_of(error, to));
        let (producer_id, producer_epoch) =
            result.map_or((-1, -1), |producer| (producer.id, producer.epoch));
        let throttle_time_ms = 0;

        if to.api == ApiKey::EndTxn {
            let response =
                EndTxnResponse { throttle_time_ms, error_code, producer_id, producer_epoch };
            return self.reply(to, &response);
        }

        // A known transactional id keeps its producer id, and gets a later epoch.
        if producer_epoch == 0 {
            self.cx.counters.producer_ids_assigned.add(1);
            if let Some(client) = self.network.client(to.client) {
                let client_id = client.client_id().unwrap_or_default();
                self.cx.new_producer_ids.add(client_id, client.peer.ip());
            }
        }

        let response = InitProducerIdResponse { error_code, ..Default::default() };
        self.reply(to, &InitProducerIdResponse { producer_id, producer_epoch, ..response });
    }

    /// Adds the group's partition of the offsets topic to a transaction.
    pub(crate) fn add_offsets_to_txn(&mut self, to: &ReplyTo, body: AddOffsetsToTxnRequest) {
        fn reply(handler: &mut Handler<'_>, to: &ReplyTo, error: ErrorCode) {
            let error_code = code_of(error, to);
            handler.reply(to, &AddOffsetsToTxnResponse { error_code, ..Default::default() });
        }

        if let Some(error) =
            self.network.denied_in_transaction(to.client, &body.transactional_id, &body.group_id)
        {
            return reply(self, to, error);
        }

        self.with_topic(to, OFFSETS_TOPIC, move |handler, to, ()| {
            let Some(partition) = coordinator_of(handler.cx, &body.group_id) else {
                return reply(handler, to, ErrorCode::CoordinatorNotAvailable);
            };

            let add = TxnRequest::Add {
                transactional_id: body.transactional_id,
                producer: Producer { id: body.producer_id, epoch: body.producer_epoch },
                partitions: vec![TopicPartition::new(OFFSETS_TOPIC, partition.index)],
                protocol: Protocol::V1,
            };
            handler.request_from_transactions(
                to,
                [add],
                |handler, to, results| match results[..] {
                    [TxnResponse::Added(Err(error))] => reply(handler, to, error),
                    [TxnResponse::Added(Ok(()))] => reply(handler, to, ErrorCode::None),
                    _ => reply(handler, to, ErrorCode::UnknownServerError),
                },
            );
        });
    }
}

pub(super) fn txn_response(response: OwnerResponse) -> Option<TxnResponse> {
    if let OwnerResponse::Transaction(result) = response { Some(*result) } else { None }
}

/// Returns the transaction protocol version that a request's API version implies.
pub(super) const fn protocol_of(version: i16, v2_from: i16) -> Protocol {
    if version >= v2_from { Protocol::V2 } else { Protocol::V1 }
}

/// Returns the error that `version` uses for a partition outside the transaction. Source: KIP-890.
pub(super) const fn not_in_transaction(version: i16, abortable_from: i16) -> ErrorCode {
    if version >= abortable_from {
        ErrorCode::TransactionAbortable
    } else {
        ErrorCode::InvalidTxnState
    }
}

/// Returns the error code for a request's version. Older clients get INVALID_PRODUCER_EPOCH instead
/// of PRODUCER_FENCED. Source: KIP-588.
pub(super) fn code_of(error: ErrorCode, to: &ReplyTo) -> i16 {
    let fenced_from = if to.api == ApiKey::InitProducerId { 4 } else { 2 };
    let is_too_new = error == ErrorCode::ProducerFenced && to.version < fenced_from;
    if is_too_new { ErrorCode::InvalidProducerEpoch } else { error }.code()
}
