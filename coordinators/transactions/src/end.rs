//! Decides how to handle EndTxn in each transaction state.

use millrace_net::ErrorCode;

use crate::request::{Decision, Producer, Protocol};
use crate::state::{EPOCH_LAST, Status, Txn};

/// The action to take for an EndTxn request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum EndAction {
    /// Append the commit or abort decision to the log.
    Decide,
    /// The transaction has already ended this way, so return the producer's current id and epoch.
    Done,
    /// Reject the request with this error.
    Refuse(ErrorCode),
}

/// Evaluates an EndTxn request for a known transactional id with no change in flight.
///
/// In transaction version 2, every EndTxn bumps the epoch, so a retry is recognized by its previous
/// epoch. A commit after a timeout is fenced here. Apache Kafka 4.4 returns INVALID_TXN_STATE
/// instead, which terminates Kafka Streams threads. Source: KIP-890, KAFKA-20785.
pub(crate) fn evaluate(
    txn: &Txn,
    producer: Producer,
    decision: Decision,
    protocol: Protocol,
) -> EndAction {
    const WRONG_STATE: EndAction = EndAction::Refuse(ErrorCode::InvalidTxnState);
    const FENCED: EndAction = EndAction::Refuse(ErrorCode::ProducerFenced);
    const BUSY: EndAction = EndAction::Refuse(ErrorCode::ConcurrentTransactions);

    let Producer { id, epoch } = txn.producer();
    // The first attempt used up the last epoch, so the producer was moved to a new id.
    let is_retry_with_old_id = producer.id == txn.value.previous_producer_id
        && producer.epoch == EPOCH_LAST
        && epoch == 0
        && protocol == Protocol::V2;
    if producer.id >= 0 && producer.id == txn.value.next_producer_id {
        // The producer received its new id from the last EndTxn, which has not completed yet.
        return BUSY;
    }
    if producer.id != id && !is_retry_with_old_id {
        return EndAction::Refuse(ErrorCode::InvalidProducerIdMapping);
    }

    let is_current = producer.id == id && producer.epoch == epoch;
    if protocol == Protocol::V1 {
        return match txn.status {
            _ if !is_current => FENCED,
            Status::Ongoing => EndAction::Decide,
            Status::Empty => WRONG_STATE,
            status if status.decision() == Some(decision) => BUSY,
            Status::CompleteCommit if decision == Decision::Commit => EndAction::Done,
            Status::CompleteAbort if decision == Decision::Abort => EndAction::Done,
            Status::PrepareCommit
            | Status::PrepareAbort
            | Status::CompleteCommit
            | Status::CompleteAbort => WRONG_STATE,
        };
    }

    // If the last EndTxn did not bump the epoch, it came from another producer with the old
    // protocol.
    let is_retry = txn.last_epoch != epoch
        && (is_retry_with_old_id || producer.epoch.checked_add(1) == Some(epoch));
    // Before transaction version 2, an abort can leave an epoch that no producer may use.
    let is_exhausted = epoch > EPOCH_LAST && txn.value.next_producer_id < 0;
    if is_exhausted || (!is_current && !is_retry) {
        return FENCED;
    }

    match (txn.status, decision) {
        (Status::Ongoing, _) if is_current => EndAction::Decide,
        (Status::Ongoing, _) => FENCED,
        // The producer received this epoch with the result of its last EndTxn, whose markers are in
        // flight.
        (Status::PrepareCommit | Status::PrepareAbort, _) if is_current => BUSY,
        (Status::PrepareCommit, Decision::Commit) | (Status::PrepareAbort, Decision::Abort) => BUSY,
        (Status::PrepareCommit, Decision::Abort) => WRONG_STATE,
        (Status::PrepareAbort | Status::CompleteAbort, Decision::Commit) if is_retry => FENCED,
        // The transaction is empty. Aborting it is valid and bumps the epoch.
        (_, Decision::Abort) if is_current => EndAction::Decide,
        (_, Decision::Commit) if is_current => WRONG_STATE,
        (Status::CompleteCommit, Decision::Commit) | (Status::CompleteAbort, Decision::Abort) => {
            EndAction::Done
        }
        (Status::CompleteCommit, Decision::Abort) => WRONG_STATE,
        (Status::Empty | Status::PrepareAbort | Status::CompleteAbort, _) => FENCED,
    }
}
