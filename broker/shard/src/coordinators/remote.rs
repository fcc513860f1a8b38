//! Sends transaction requests to other brokers. A coordinator writes markers to partitions that
//! other brokers lead, and a partition leader verifies or adds its partition at a remote
//! coordinator. The offset lookups for a share group's lag use the same connections.
//!
//! A request that cannot be delivered fails with `NOT_LEADER_OR_FOLLOWER`, so that the caller
//! retries. Source: KIP-98, KIP-890.

use std::collections::BTreeMap;

use bytes::Bytes;
use millrace_io::ticket::Ticket;
use millrace_net::messages::add_partitions_to_txn::{
    AddPartitionsToTxnRequest, AddPartitionsToTxnTopic, AddPartitionsToTxnTransaction,
};
use millrace_net::messages::list_offsets::{
    ListOffsetsPartition, ListOffsetsRequest, ListOffsetsTopic,
};
use millrace_net::messages::write_txn_markers::{
    WritableTxnMarker, WritableTxnMarkerTopic, WriteTxnMarkersRequest,
};
use millrace_net::{ApiKey, ErrorCode};
use millrace_replication::BrokerId;
use millrace_transactions::{Decision, Protocol, TxnRequest, TxnResponse};

use crate::context::{
    Appended, Context, ListedOffset, OwnerRequest, OwnerResponse, PartitionId, TopicPartition,
};
use crate::coordinators::CoordinatorsMut;
use crate::network::{Channel, InFlightRequest, Network};
use crate::replicas::refuse;

/// The request timeout.
const TIMEOUT_MS: u64 = 10_000;

/// A pending request to another broker.
#[derive(Debug)]
pub(crate) struct Remote {
    ticket: Ticket,
    partition: PartitionId,
    request: OwnerRequest,
    is_sent: bool,
}

/// A shard's pending transaction requests to other brokers.
#[derive(Debug, Default)]
pub(crate) struct Remotes {
    by_broker: BTreeMap<BrokerId, BTreeMap<u64, Remote>>,
    /// The number of requests so far, from which each request takes its key.
    begun: u64,
}

/// Returns the leader of a partition, if that is another broker.
pub(crate) fn remote_leader_of(cx: &Context, partition: PartitionId) -> Option<BrokerId> {
    let leader = cx.image.topic_by_id(partition.topic)?.partition(partition.index)?.leader;
    let is_remote =
        cx.has_peers && leader != BrokerId(cx.setup.node_id) && leader != BrokerId::NONE;
    is_remote.then_some(leader)
}

impl CoordinatorsMut<'_> {
    /// Sends an inter-broker request to the partition's leader if that is another broker. Otherwise
    /// it returns the request to be served locally.
    pub(super) fn forward_to_leader(
        &mut self,
        partition: PartitionId,
        ticket: Ticket,
        request: OwnerRequest,
    ) -> Option<OwnerRequest> {
        let is_routable = if let OwnerRequest::Transaction(request) = &request {
            matches!(**request, TxnRequest::Add { .. } | TxnRequest::Verify { .. })
        } else {
            matches!(request, OwnerRequest::EndTransaction(_) | OwnerRequest::Offset { .. })
        };

        if !is_routable {
            return Some(request);
        }
        let Some(leader) = remote_leader_of(self.cx, partition) else { return Some(request) };

        self.state.remotes.begun += 1;
        let remote = Remote { ticket, partition, request, is_sent: false };
        let requests = self.state.remotes.by_broker.entry(leader).or_default();
        requests.insert(self.state.remotes.begun, remote);

        self.network.open_channel(self.cx, Channel::Transactions(leader));
        self.request_from_broker(leader);
        None
    }

    /// Sends all unsent requests for a broker.
    pub(super) fn request_from_broker(&mut self, broker: BrokerId) {
        if !self.network.peers().is_ready(Channel::Transactions(broker)) {
            return;
        }

        let Some(requests) = self.state.remotes.by_broker.get_mut(&broker) else { return };
        requests.retain(|number, remote| {
            if remote.is_sent {
                return true;
            }
            remote.is_sent = true;

            let Some(topic) = self.cx.image.topic_by_id(remote.partition.topic).cloned() else {
                // The topic was deleted while the channel was connecting.
                self.cx.respond(
                    remote.ticket,
                    refuse(&remote.request, ErrorCode::UnknownTopicOrPartition),
                );
                return false;
            };
            send_remote(self.cx, self.network, broker, *number, &topic.name, remote);
            true
        });
    }

    /// Decodes the response to a forwarded request, and passes it to the requester. A malformed
    /// response becomes a retriable error.
    pub(super) fn on_broker_response(
        &mut self,
        broker: BrokerId,
        sent: InFlightRequest,
        frame: &Bytes,
    ) {
        let requests = self.state.remotes.by_broker.get_mut(&broker);
        let Some(remote) = requests.and_then(|requests| requests.remove(&sent.number)) else {
            return;
        };

        let response = if sent.key == ApiKey::WriteTxnMarkers {
            marker_response(&remote, sent, frame)
        } else if sent.key == ApiKey::ListOffsets {
            offset_response(sent, frame)
        } else {
            membership_response(&remote, sent, frame)
        };
        let response =
            response.unwrap_or_else(|| refuse(&remote.request, ErrorCode::NotLeaderOrFollower));
        self.cx.respond(remote.ticket, response);
    }

    /// Fails the pending requests to an unreachable broker. Their outcome is unknown.
    pub(super) fn on_broker_lost(&mut self, broker: BrokerId) {
        for (_, remote) in self.state.remotes.by_broker.remove(&broker).unwrap_or_default() {
            self.cx.respond(remote.ticket, refuse(&remote.request, ErrorCode::NotLeaderOrFollower));
        }
        self.network.close_channel(self.cx, Channel::Transactions(broker));
    }
}

/// Decodes a WriteTxnMarkers response, which has no offsets. Returns `None` if it is malformed.
fn marker_response(remote: &Remote, sent: InFlightRequest, frame: &Bytes) -> Option<OwnerResponse> {
    let response = sent.response::<WriteTxnMarkersRequest>(frame)?;
    let code = response.markers.first()?.topics.first()?.partitions.first()?.error_code;
    let error = ErrorCode::from_code(code)?;
    if error != ErrorCode::None {
        return Some(refuse(&remote.request, error));
    }

    let unknown = Appended { base_offset: -1, log_append_time_ms: -1, log_start_offset: -1 };
    Some(OwnerResponse::Appended(Ok(unknown)))
}

/// Decodes a ListOffsets response. Returns `None` if it is malformed.
fn offset_response(sent: InFlightRequest, frame: &Bytes) -> Option<OwnerResponse> {
    let partition = sent.response::<ListOffsetsRequest>(frame)?.topics.pop()?.partitions.pop()?;
    let found = ListedOffset {
        offset: partition.offset,
        timestamp: partition.timestamp,
        leader_epoch: partition.leader_epoch,
    };
    let error = ErrorCode::from_code(partition.error_code)?;
    Some(OwnerResponse::Offset(if error.is_none() { Ok(found) } else { Err(error) }))
}

/// Decodes the AddPartitionsToTxn response to an add or a verification, or returns `None` if it
/// is malformed. A verification yields the partitions that are not in the transaction.
fn membership_response(
    remote: &Remote,
    sent: InFlightRequest,
    frame: &Bytes,
) -> Option<OwnerResponse> {
    let response = sent.response::<AddPartitionsToTxnRequest>(frame)?;
    let OwnerRequest::Transaction(request) = &remote.request else { return None };

    let topics =
        response.results_by_transaction.iter().flat_map(|transaction| &transaction.topic_results);
    let partitions =
        topics.flat_map(|topic| std::iter::repeat(&topic.name).zip(&topic.results_by_partition));
    let failed: Vec<_> =
        partitions.filter(|(_, partition)| partition.partition_error_code != 0).collect();
    let request_error =
        ErrorCode::from_code(response.error_code).filter(|error| *error != ErrorCode::None);
    let partition_error = failed
        .first()
        .and_then(|(.., partition)| ErrorCode::from_code(partition.partition_error_code));

    let response = match (&**request, request_error.or(partition_error)) {
        (TxnRequest::Add { .. }, None) => TxnResponse::Added(Ok(())),
        (TxnRequest::Add { .. }, Some(error)) => TxnResponse::Added(Err(error)),
        // A partition that is not in the transaction is a valid result, not a failure.
        (_, None) => TxnResponse::Missing(Ok(Vec::new())),
        (_, Some(ErrorCode::InvalidTxnState | ErrorCode::TransactionAbortable)) => {
            let missing = failed.into_iter().map(|(name, partition)| {
                TopicPartition::new(name.clone(), partition.partition_index)
            });
            TxnResponse::Missing(Ok(missing.collect()))
        }
        (_, Some(error)) => TxnResponse::Missing(Err(error)),
    };
    Some(OwnerResponse::Transaction(Box::new(response)))
}

/// Converts a request to its inter-broker API and sends it. `number` identifies the request when
/// its response arrives.
fn send_remote(
    cx: &mut Context,
    network: &mut Network,
    broker: BrokerId,
    number: u64,
    topic: &str,
    remote: &Remote,
) {
    let channel = Channel::Transactions(broker);

    if let OwnerRequest::EndTransaction(end) = &remote.request {
        let topics = vec![WritableTxnMarkerTopic {
            name: topic.to_owned(),
            partition_indexes: vec![remote.partition.index],
        }];
        let marker = WritableTxnMarker {
            producer_id: end.producer.id,
            producer_epoch: end.producer.epoch,
            transaction_result: end.decision == Decision::Commit,
            topics,
            coordinator_epoch: end.coordinator_epoch,
            transaction_version: if end.protocol == Protocol::V2 { 2 } else { 1 },
        };
        network.call(
            cx,
            channel,
            &WriteTxnMarkersRequest { markers: vec![marker] },
            number,
            TIMEOUT_MS,
        );
    } else if let OwnerRequest::Offset { spec, read_committed, current_leader_epoch, .. } =
        remote.request
    {
        let partition_index = remote.partition.index;
        let partitions = vec![ListOffsetsPartition {
            partition_index,
            current_leader_epoch,
            timestamp: spec.to_wire(),
        }];
        let request = ListOffsetsRequest {
            replica_id: -1,
            isolation_level: read_committed.into(),
            topics: vec![ListOffsetsTopic { name: topic.to_owned(), partitions }],
            ..Default::default()
        };
        network.call(cx, channel, &request, number, TIMEOUT_MS);
    } else if let OwnerRequest::Transaction(query) = &remote.request
        && let TxnRequest::Add { transactional_id, producer, partitions, .. }
        | TxnRequest::Verify { transactional_id, producer, partitions } = &**query
    {
        let topics = partitions.iter().map(|TopicPartition { topic: name, index }| {
            AddPartitionsToTxnTopic { name: name.clone(), partitions: vec![*index] }
        });
        let transaction = AddPartitionsToTxnTransaction {
            transactional_id: transactional_id.clone(),
            producer_id: producer.id,
            producer_epoch: producer.epoch,
            verify_only: matches!(**query, TxnRequest::Verify { .. }),
            topics: topics.collect(),
        };
        let request = AddPartitionsToTxnRequest {
            transactions: vec![transaction],
            ..AddPartitionsToTxnRequest::default()
        };
        network.call(cx, channel, &request, number, TIMEOUT_MS);
    }
}
