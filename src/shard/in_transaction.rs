//! What transactions are to the partitions they write to: who may begin one there, and what ends it.
//!
//! A batch that comes late, behind its transaction's marker, would begin a transaction that nobody ends, and
//! readers of committed records would wait for ever. So the first batch of a producer's transaction goes in
//! once the coordinator has said that the partition is in it, and only if the producer wrote nothing there
//! meanwhile, a marker among it:
//!
//! ```text
//!  connection's shard         owner of the partition       coordinator
//!        │─── append ────────────────▶│ no transaction open
//!        │◀── unverified, guard ──────│
//!        │─── is the partition in it? ─────────────────────────▶│
//!        │◀── yes ──────────────────────────────────────────────│
//!        │─── append, guard ─────────▶│ the guard still holds
//! ```
//!
//! Source: KIP-890.

use millrace_coordinator::GroupRequest;
use millrace_engine::{
    AppendError, EndTxn, ProducerError, ProducerId, ProducerRules, ProducerStamp, TxnOutcome,
    ValidatedBatch, end_txn_batch,
};
use millrace_io::Now;
use millrace_io::slab::Key;
use millrace_io::ticket::Ticket;
use millrace_net::ErrorCode;
use millrace_transactions::{Decision, Producer, Protocol};

use super::partitions::Partition;
use super::transactions::TxnPending;
use super::{Pending, Shard, Turn};
use crate::error_map::append_error;
use crate::shard::cluster::Acks;
use crate::shard::message_batch::{
    AppendFailure, EndTransaction, OwnerRequest, OwnerResponse, PartitionId, Verified,
};

impl Partition {
    /// What stands in the way of a write of a producer's transaction, if anything does.
    ///
    /// - `base_sequence`: of its batch; none for a group's offsets.
    pub(super) fn refuses_transaction(
        &self,
        producer: Producer,
        base_sequence: Option<i32>,
        verified: Option<Verified>,
    ) -> Option<OwnerResponse> {
        let id = ProducerId(producer.id);
        let producers = self.log.producers();
        let entry = producers.entry(id);
        if let Some(current) = entry.map(|entry| entry.epoch).filter(|it| *it > producer.epoch) {
            let error =
                ProducerError::InvalidEpoch { producer_id: id, epoch: producer.epoch, current };
            let (error, message) = append_error(&AppendError::Producer(error));
            let failure =
                AppendFailure { error, message, records: Vec::new(), log_start_offset: -1 };
            return Some(OwnerResponse::Appended(Err(failure)));
        }
        if producers.is_in_transaction(id, producer.epoch) {
            return None;
        }
        let guard = entry.map_or(-1, |entry| entry.last_seen().0);
        let Some(verified) = verified.filter(|verified| verified.guard == guard) else {
            return Some(OwnerResponse::Unverified(guard));
        };
        let is_first_lost = verified.protocol == Protocol::V2
            && entry.is_none()
            && base_sequence.is_some_and(|sequence| sequence != 0);
        is_first_lost.then(|| {
            OwnerResponse::Appended(Err(AppendFailure {
                error: ErrorCode::OutOfOrderSequenceNumber,
                message: Some("the batches before it are missing".to_owned()),
                records: Vec::new(),
                log_start_offset: self.log.log_start_offset().0,
            }))
        })
    }
}

impl Shard {
    /// A group's offsets in a transaction: as a batch of the producer's would be.
    pub(super) fn group_request_in_transaction(
        &mut self,
        turn: &mut Turn,
        id: PartitionId,
        ticket: Ticket,
        (request, producer, verified): (GroupRequest, Producer, Option<Verified>),
    ) {
        let partition = self.partitions.get(id);
        match partition.and_then(|it| it.refuses_transaction(producer, None, verified)) {
            Some(response) => self.respond(ticket, response),
            None => self.run_group_request(turn, id, ticket, request),
        }
    }

    /// Ends a transaction in a partition of this shard. Groups whose offsets lie there know it before the
    /// answer leaves: whoever hears it finds the offsets.
    pub(super) fn end_transaction_here(
        &mut self,
        turn: &mut Turn,
        partition: PartitionId,
        requester: Ticket,
        end: EndTransaction,
    ) {
        let batch = marker(turn.now, end);
        if !self.hosts_groups(partition) {
            self.request_locally(
                turn,
                partition,
                requester,
                OwnerRequest::Append { batch, acks: Acks::All },
            );
            return;
        }
        let marker = TxnPending::Marker { partition, end, requester };
        let key = self.requests.insert(Pending::Transaction(Box::new(marker)));
        let ticket = self.ticket(key, 0);
        self.request_locally(
            turn,
            partition,
            ticket,
            OwnerRequest::Append { batch, acks: Acks::All },
        );
    }

    /// The marker of [`Self::end_transaction_here`] is in the log, or is not.
    pub(super) fn on_marker_response(
        &mut self,
        turn: &mut Turn,
        key: Key,
        response: OwnerResponse,
    ) {
        let Some(Pending::Transaction(pending)) = self.requests.remove(key) else { return };
        let TxnPending::Marker { partition, end, requester } = *pending else { return };
        if let OwnerResponse::Appended(Ok(appended)) = &response
            && let Some(hosted) = self.groups.hosted.get_mut(&partition)
            // Whoever is loading reads the marker in the log.
            && hosted.coordinator.is_loaded()
        {
            hosted.next_offset = hosted.next_offset.max(appended.base_offset + 1);
            let is_committed = end.decision == Decision::Commit;
            hosted.coordinator.on_transaction_ended(turn.now, end.producer.id, is_committed);
            self.drain_groups(turn, partition);
        }
        self.respond(requester, response);
    }
}

fn marker(now: Now, end: EndTransaction) -> ValidatedBatch {
    let EndTransaction { producer, decision, protocol, coordinator_epoch } = end;
    let stamp =
        ProducerStamp { id: ProducerId(producer.id), epoch: producer.epoch, base_sequence: -1 };
    let outcome = match decision {
        Decision::Commit => TxnOutcome::Committed,
        Decision::Abort => TxnOutcome::Aborted,
    };
    let rules = match protocol {
        Protocol::V1 => ProducerRules::Numbered,
        Protocol::V2 => ProducerRules::Raised,
    };
    let marker = EndTxn { outcome, coordinator_epoch, timestamp: now.wall.0 };
    ValidatedBatch::own(end_txn_batch(stamp, marker), rules)
}
