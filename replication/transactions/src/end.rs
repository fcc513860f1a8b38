//! What EndTxn comes to, by the state that it meets.

use millrace_net::ErrorCode;

use crate::request::{Decision, Producer, Protocol};
use crate::state::{EPOCH_LAST, Status, Txn};

/// What is to be done.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Ending {
    /// Put the decision in the log.
    Decide,
    /// It was done before: tell the producer how it goes on.
    Done,
    /// Refuse.
    Refuse(ErrorCode),
}

/// Judges a request whose id is known and has no change under way.
///
/// Under v2 an end raises the epoch, so a request that comes again is told from a new one: it names the
/// epoch before. Apache Kafka 4.4 answers a commit after a time-out with INVALID_TXN_STATE, which ends
/// Streams threads; this fences. Source: KIP-890, KAFKA-20785.
pub(crate) fn judge(
    txn: &Txn,
    producer: Producer,
    decision: Decision,
    protocol: Protocol,
) -> Ending {
    const WRONG_STATE: Ending = Ending::Refuse(ErrorCode::InvalidTxnState);
    const FENCED: Ending = Ending::Refuse(ErrorCode::ProducerFenced);
    const BUSY: Ending = Ending::Refuse(ErrorCode::ConcurrentTransactions);
    let Producer { id, epoch } = txn.producer();
    let is_new_id = producer.id == txn.value.previous_producer_id
        && producer.epoch == EPOCH_LAST
        && epoch == 0
        && protocol == Protocol::V2;
    if producer.id >= 0 && producer.id == txn.value.next_producer_id {
        // It was told its new id when the last end was decided.
        return BUSY;
    }
    if producer.id != id && !is_new_id {
        return Ending::Refuse(ErrorCode::InvalidProducerIdMapping);
    }
    let is_now = producer.id == id && producer.epoch == epoch;
    if protocol == Protocol::V1 {
        return match txn.status {
            _ if !is_now => FENCED,
            Status::Ongoing => Ending::Decide,
            Status::Empty => WRONG_STATE,
            status if status.decision() == Some(decision) => BUSY,
            Status::CompleteCommit if decision == Decision::Commit => Ending::Done,
            Status::CompleteAbort if decision == Decision::Abort => Ending::Done,
            Status::PrepareCommit
            | Status::PrepareAbort
            | Status::CompleteCommit
            | Status::CompleteAbort => WRONG_STATE,
        };
    }
    // An end that did not raise the epoch was another producer's, by the old protocol.
    let is_again =
        txn.last_epoch != epoch && (is_new_id || producer.epoch.checked_add(1) == Some(epoch));
    // Before transaction version 2 an abort leaves an epoch with which nobody can go on.
    let is_used_up = epoch > EPOCH_LAST && txn.value.next_producer_id < 0;
    if is_used_up || !is_now && !is_again {
        return FENCED;
    }
    match (txn.status, decision) {
        (Status::Ongoing, _) if is_now => Ending::Decide,
        (Status::Ongoing, _) => FENCED,
        // The producer received this epoch with the result of its last EndTxn, whose markers are in flight.
        (Status::PrepareCommit | Status::PrepareAbort, _) if is_now => BUSY,
        (Status::PrepareCommit, Decision::Commit) | (Status::PrepareAbort, Decision::Abort) => BUSY,
        (Status::PrepareCommit, Decision::Abort) => WRONG_STATE,
        (Status::PrepareAbort | Status::CompleteAbort, Decision::Commit) if is_again => FENCED,
        // Nothing was written since the last end: to abort that is right, and raises the epoch.
        (_, Decision::Abort) if is_now => Ending::Decide,
        (_, Decision::Commit) if is_now => WRONG_STATE,
        (Status::CompleteCommit, Decision::Commit) | (Status::CompleteAbort, Decision::Abort) => {
            Ending::Done
        }
        (Status::CompleteCommit, Decision::Abort) => WRONG_STATE,
        (Status::Empty | Status::PrepareAbort | Status::CompleteAbort, _) => FENCED,
    }
}
