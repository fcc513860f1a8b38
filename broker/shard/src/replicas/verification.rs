//! Verifies that a partition belongs to a transaction before the transaction's first write to it.
//!
//! A batch that arrives after its transaction's marker would open a transaction that never ends,
//! which blocks `read_committed` consumers forever. The first batch is therefore appended only
//! after the coordinator has confirmed that the partition is in the transaction, and only if no
//! batch or marker of that producer was written in the meantime:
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

use millrace_engine::{AppendError, ProducerError, ProducerId};
use millrace_net::ErrorCode;
use millrace_transactions::{Producer, Protocol};

use crate::context::error_map::append_error;
use crate::context::{AppendFailure, OwnerResponse, Verified};
use crate::replicas::partitions::Partition;

/// The guard of a producer that has no state in the partition. It differs from every offset.
const NEVER_WRITTEN: i64 = -1;

impl Partition {
    /// Returns the response that rejects a transactional write or demands its verification, if any.
    /// `base_sequence` is that of the batch, or `None` for a group's offset commit.
    pub(crate) fn transaction_refusal(
        &self,
        producer: Producer,
        base_sequence: Option<i32>,
        verified: Option<Verified>,
    ) -> Option<OwnerResponse> {
        let id = ProducerId(producer.id);
        let producers = self.log.producers();
        let entry = producers.entry(id);
        if let Some(current) =
            entry.map(|entry| entry.epoch).filter(|epoch| *epoch > producer.epoch)
        {
            let error =
                ProducerError::InvalidEpoch { producer_id: id, epoch: producer.epoch, current };
            let (error, message) = append_error(&AppendError::Producer(error));
            let failure = AppendFailure { message, ..AppendFailure::from(error) };
            return Some(OwnerResponse::Appended(Err(failure)));
        }

        if producers.is_in_transaction(id, producer.epoch) {
            return None;
        }
        // A verification is valid only if no batch or marker of the producer was written since.
        let guard = entry.map_or(NEVER_WRITTEN, |entry| entry.last_seen().0);
        let Some(verified) = verified.filter(|verified| verified.guard == guard) else {
            return Some(OwnerResponse::Unverified(guard));
        };

        // In protocol V2, a producer without state in this partition must start at sequence 0.
        let is_first_lost = verified.protocol == Protocol::V2
            && entry.is_none()
            && base_sequence.is_some_and(|sequence| sequence != 0);
        if !is_first_lost {
            return None;
        }
        Some(OwnerResponse::Appended(Err(AppendFailure {
            error: ErrorCode::OutOfOrderSequenceNumber,
            message: Some("earlier batches are missing".to_owned()),
            records: Vec::new(),
            log_start_offset: self.log.log_start_offset().0,
        })))
    }
}
