//! Recognizes retries of the batches that a previous leader appended.
//!
//! A log tracks the last five batches of each producer. The Java producer applies that limit to
//! each connection, so it sends further batches to a new leader while five are in flight to the old
//! one. When it retries those, the log no longer tracks them. The producer would get
//! OUT_OF_ORDER_SEQUENCE_NUMBER until `delivery.timeout.ms`, and report stored records as failed.
//!
//! The leader may change again before the retry, so every replica keeps the batches that were
//! tracked at the ends of its last few leader epochs.

use std::cmp::Reverse;

use millrace_engine::producer_state::find_duplicate;
use millrace_engine::{BatchHeader, BatchMetadata, LeaderEpoch, Log, ProducerEntry, ProducerId};
use millrace_io::Mono;

use crate::replicas::Partition;

/// The most producers whose batches are kept for one epoch. Those that wrote last are preferred.
const PRODUCERS_MAX: usize = 1024;
/// The most epochs whose batches are kept.
const EPOCHS_MAX: usize = 8;
/// How long they are kept at least, ms. A producer retries after `request.timeout.ms`.
const KEPT_MS: u64 = 300_000;

/// The batches that a log tracked when a leader epoch ended.
#[derive(Debug)]
struct EndedEpoch {
    epoch: LeaderEpoch,
    ended_at: Mono,
    producers: Box<[(ProducerId, ProducerEntry)]>,
}

impl EndedEpoch {
    fn original_of(&self, header: &BatchHeader, log: &Log) -> Option<BatchMetadata> {
        let (_, entry) = self.producers.iter().find(|(id, _)| *id == header.producer_id)?;
        let original = find_duplicate(entry, header)?;

        // A truncation or a full disk may have removed the end of the epoch, or all of it.
        let end = log.epoch_end(self.epoch).filter(|end| end.epoch == self.epoch)?.end_offset;
        (original.last_offset < end.min(log.committed_offset())).then_some(*original)
    }
}

/// The latest ended epochs that have records, oldest first.
#[derive(Debug, Default)]
pub(super) struct InheritedBatches(Vec<EndedEpoch>);

impl InheritedBatches {
    /// Copies the tracked batches of a log whose next record has a new leader epoch.
    #[cold]
    pub(super) fn record(&mut self, now: Mono, log: &Log) {
        let Some(epoch) = log.epoch_of(log.log_end_offset().plus(-1)) else { return };
        self.0.retain(|ended| ended.epoch < epoch);

        // A producer that has not written since the previous copy is already in that copy.
        let previous = self.0.last().and_then(|ended| log.epoch_end(ended.epoch));
        let mut producers: Vec<_> = log.producers().iter().collect();
        producers
            .retain(|(_, entry)| previous.is_none_or(|end| entry.last_seen() >= end.end_offset));
        producers.sort_unstable_by_key(|(_, entry)| Reverse(entry.last_seen()));
        producers.truncate(PRODUCERS_MAX);
        if producers.is_empty() {
            return;
        }

        if self.0.len() == EPOCHS_MAX {
            self.0.remove(0);
        }
        let producers = producers.into_iter().map(|(id, entry)| (id, *entry)).collect();
        self.0.push(EndedEpoch { epoch, ended_at: now, producers });
    }

    /// Returns the batch of which `header` is a retry, if `log` has committed it.
    pub(super) fn original_of(&self, header: &BatchHeader, log: &Log) -> Option<BatchMetadata> {
        self.0.iter().find_map(|ended| ended.original_of(header, log))
    }
}

impl Partition {
    /// Keeps the tracked batches if the one that this follower appends next begins a leader epoch.
    #[inline]
    pub(super) fn inherit_before(&mut self, now: Mono, next: &BatchHeader) {
        if self.log.epochs().latest().is_some_and(|latest| latest.epoch != next.leader_epoch)
            && let Some(replica) = &mut self.replica
        {
            replica.inherited.get_or_insert_default().record(now, &self.log);
        }
    }

    /// Frees the batches that no producer retries any more.
    pub(super) fn expire_inherited(&mut self, now: Mono) {
        if let Some(inherited) =
            self.replica.as_mut().and_then(|replica| replica.inherited.as_mut())
        {
            inherited.0.retain(|ended| now < ended.ended_at.plus_ms(KEPT_MS));
        }
    }
}
