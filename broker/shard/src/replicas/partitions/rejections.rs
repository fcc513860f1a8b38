//! Gives the batches in flight behind a rejected batch the same retriable error.
//!
//! If the cause of a retriable error ends between two requests of a producer, the second batch is
//! out of order. Kafka responds with OUT_OF_ORDER_SEQUENCE_NUMBER. librdkafka then sends all
//! unacknowledged records in a new epoch, which duplicates those that the log already has
//! (librdkafka issue 4953). After a retriable error, it keeps its epoch and its sequence numbers.

use std::collections::BTreeMap;

use millrace_engine::{BatchHeader, ProducerId};
use millrace_net::ErrorCode;

use crate::context::PartitionId;

/// The most rejections that a shard remembers. Each matters only for one round trip, so all are
/// forgotten at this limit.
const REJECTIONS_MAX: usize = 16_384;

/// A batch that was rejected with a retriable error.
#[derive(Clone, Copy, Debug)]
struct Rejection {
    epoch: i16,
    /// The base sequence of the batch that follows it.
    next_sequence: i32,
    error: ErrorCode,
}

/// The latest rejection of each idempotent producer in each partition of a shard.
#[derive(Debug, Default)]
pub(crate) struct Rejections(BTreeMap<(PartitionId, ProducerId), Rejection>);

impl Rejections {
    /// Remembers that a batch was rejected, if its producer is idempotent and will retry it.
    #[cold]
    pub(super) fn record(&mut self, id: PartitionId, header: &BatchHeader, error: ErrorCode) {
        if !header.producer_id.is_some() || !error.is_retriable() {
            return;
        }
        if self.0.len() == REJECTIONS_MAX {
            self.0.clear();
        }

        // Sequence numbers wrap to 0.
        let next_sequence = header.last_sequence().checked_add(1).unwrap_or(0);
        let rejection = Rejection { epoch: header.producer_epoch, next_sequence, error };
        self.0.insert((id, header.producer_id), rejection);
    }

    /// Returns the error of the batch directly before this one, if that is the producer's latest
    /// rejection. A retry never follows the latest rejection, so a real gap is still reported.
    pub(super) fn error_before(&self, id: PartitionId, header: &BatchHeader) -> Option<ErrorCode> {
        let rejection = self.0.get(&(id, header.producer_id))?;
        let follows = rejection.epoch == header.producer_epoch
            && rejection.next_sequence == header.base_sequence;
        follows.then_some(rejection.error)
    }
}
