//! Recognizes retries of the batches that a previous leader appended.
//!
//! A log tracks the last five batches of each producer. The Java producer applies that limit to
//! each connection, so it sends further batches to a new leader while five are in flight to the old
//! one. When it retries those, the log no longer tracks them. The producer would get
//! OUT_OF_ORDER_SEQUENCE_NUMBER until `delivery.timeout.ms`, and report stored records as failed.

use std::cmp::Reverse;

use millrace_engine::producer_state::find_duplicate;
use millrace_engine::{BatchHeader, BatchMetadata, LeaderEpoch, Log, ProducerEntry, ProducerId};

/// The most producers whose batches are kept. Those that wrote last are preferred.
const PRODUCERS_MAX: usize = 1024;

/// The batches that a log tracked when this broker became its leader.
#[derive(Debug)]
pub(super) struct InheritedBatches {
    /// The leader epoch before the election.
    previous_epoch: LeaderEpoch,
    producers: Box<[(ProducerId, ProducerEntry)]>,
}

impl InheritedBatches {
    /// Copies the tracked batches of a log that has just begun its new leader epoch.
    pub(super) fn of(log: &Log) -> Self {
        let mut producers: Vec<_> = log.producers().iter().collect();
        producers.sort_unstable_by_key(|(_, entry)| Reverse(entry.last_seen()));
        producers.truncate(PRODUCERS_MAX);

        Self {
            previous_epoch: LeaderEpoch(log.spec().leader_epoch.0 - 1),
            producers: producers.into_iter().map(|(id, entry)| (id, *entry)).collect(),
        }
    }

    /// Returns the batch of which `header` is a retry, if `log` has committed it.
    pub(super) fn original_of(&self, header: &BatchHeader, log: &Log) -> Option<BatchMetadata> {
        let (_, entry) = self.producers.iter().find(|(id, _)| *id == header.producer_id)?;
        let original = find_duplicate(entry, header)?;

        // A full disk rolls back batches that were still queued, and with them the epoch's end.
        let inherited_end = log.epoch_end(self.previous_epoch)?.end_offset;
        (original.last_offset < inherited_end.min(log.committed_offset())).then_some(*original)
    }
}
