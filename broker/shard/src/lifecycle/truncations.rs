//! Keeps a truncated replica from taking a role until the shard's checkpoint is durably replaced.
//!
//! The old checkpoint describes the truncated batches: their producer state, and that they are on
//! disk. If new batches reused those offsets, recovery after a crash would apply that information
//! to them. Logs that are truncated at about the same time share one checkpoint write.

use crate::context::{PartitionId, Phase};
use crate::lifecycle::Supervisor;

/// The truncated logs that wait for a checkpoint.
#[derive(Debug, Default)]
pub(super) struct Truncations {
    waiting: Vec<PartitionId>,
    /// The logs that the checkpoint writes in flight cover.
    covered: Vec<PartitionId>,
    /// Whether a checkpoint write failed. It is retried at the next checkpoint interval.
    has_failed: bool,
}

impl Supervisor<'_> {
    /// Queues a truncated log that has reopened for the next checkpoint.
    pub(crate) fn await_checkpoint(&mut self, id: PartitionId) {
        self.lifecycle.truncations.waiting.push(id);
    }

    /// Resumes checkpointed logs and starts the next writes. Returns true if it did either.
    pub(super) fn settle_truncations(&mut self) -> bool {
        let Truncations { waiting, covered, has_failed } = &self.lifecycle.truncations;
        if (waiting.is_empty() && covered.is_empty())
            || *has_failed
            || self.is_writing_checkpoints()
            || self.cx.is_stopping()
            || self.cx.phase < Phase::Ready
        {
            return false;
        }

        let next = std::mem::take(&mut self.lifecycle.truncations.waiting);
        if !next.is_empty() {
            self.begin_synced_checkpoints();
        }
        // No write was in flight, so the checkpoints of the logs covered so far are durable.
        for id in std::mem::replace(&mut self.lifecycle.truncations.covered, next) {
            self.replicas.on_truncated(self.cx, self.network, id);
        }
        true
    }
}

impl Truncations {
    /// Puts the logs that the failed write may have covered back into the queue.
    pub(super) fn on_write_failed(&mut self) {
        self.has_failed |= !self.covered.is_empty();
        self.waiting.append(&mut self.covered);
    }

    pub(super) const fn try_again(&mut self) {
        self.has_failed = false;
    }
}
