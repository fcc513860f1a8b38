//! Appends the marker that ends a transaction in a partition.

use millrace_engine::{
    EndTxn, ProducerId, ProducerRules, ProducerStamp, TxnOutcome, ValidatedBatch, end_txn_batch,
};
use millrace_io::Now;
use millrace_io::ticket::Ticket;
use millrace_transactions::{Decision, Protocol};

use crate::context::{Acks, EndTransaction, OwnerRequest, OwnerResponse, PartitionId, Recipient};
use crate::coordinators::{CoordinatorsMut, Pending};

pub(crate) fn marker(now: Now, end: EndTransaction) -> ValidatedBatch {
    let EndTransaction { producer, decision, protocol, coordinator_epoch } = end;
    let stamp =
        ProducerStamp { id: ProducerId(producer.id), epoch: producer.epoch, base_sequence: -1 };
    let outcome = match decision {
        Decision::Commit => TxnOutcome::Committed,
        Decision::Abort => TxnOutcome::Aborted,
    };
    let rules = match protocol {
        Protocol::V1 => ProducerRules::Sequenced,
        Protocol::V2 => ProducerRules::EpochBump,
    };

    let marker = EndTxn { outcome, coordinator_epoch, timestamp: now.wall.0 };
    ValidatedBatch::trusted(end_txn_batch(stamp, marker), rules)
}

impl CoordinatorsMut<'_> {
    /// Ends a transaction in a partition of this shard. If the partition has a group coordinator,
    /// it applies the marker before the response is sent, so that the committed offsets are
    /// visible.
    pub(super) fn end_transaction_here(
        &mut self,
        partition: PartitionId,
        requester: Ticket,
        end: EndTransaction,
    ) {
        let ticket = if self.state.groups.hosted.contains_key(&partition) {
            let key = self.state.requests.insert(Pending::Marker { partition, end, requester });
            self.cx.ticket(key, Recipient::Coordinators.item())
        } else {
            requester
        };

        let request =
            OwnerRequest::Append { batch: marker(self.cx.now, end), acks: Acks::All, client: None };
        self.replicas.request_locally(self.cx, partition, ticket, request);
    }

    /// Ends the transaction in the partition's group coordinator, if the append has succeeded.
    pub(super) fn on_marker_appended(
        &mut self,
        partition: PartitionId,
        end: EndTransaction,
        response: &OwnerResponse,
    ) {
        if let OwnerResponse::Appended(Ok(appended)) = response
            && let Some(hosted) = self.state.groups.hosted.get_mut(&partition)
            // A coordinator that is still loading reads the marker from the log.
            && hosted.coordinator.is_loaded()
        {
            hosted.next_offset = hosted.next_offset.max(appended.base_offset + 1);
            let is_committed = end.decision == Decision::Commit;
            hosted.coordinator.on_transaction_ended(self.cx.now, end.producer.id, is_committed);
            self.drain_groups(partition);
        }
    }
}
