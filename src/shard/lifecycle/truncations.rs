//! A replica that was cut takes no role until the shard's checkpoint is replaced, and synced.
//!
//! The old one tells of batches that are gone: their producers, and that they are on the device. Once others had
//! their offsets, a start after a crash would believe that of those. All logs that are cut at about the same time
//! wait for one write.

use crate::shard::context::Phase;
use crate::shard::context::partition::PartitionId;
use crate::shard::lifecycle::Supervisor;

/// Logs that were cut.
#[derive(Debug, Default)]
pub(super) struct Truncations {
    waiting: Vec<PartitionId>,
    /// Those of which the checkpoints under way tell.
    covered: Vec<PartitionId>,
    /// A checkpoint could not be written; it is tried again when the next one is due.
    has_failed: bool,
}

impl Supervisor<'_> {
    /// A log that was cut is open again.
    pub(crate) fn await_checkpoint(&mut self, id: PartitionId) {
        self.lifecycle.truncations.waiting.push(id);
    }

    /// Lets those go on whose checkpoints are written, or begins the next ones. True if it did either.
    pub(super) fn settle_truncations(&mut self) -> bool {
        let Truncations { waiting, covered, has_failed } = &self.lifecycle.truncations;
        if waiting.is_empty() && covered.is_empty()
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
        for id in std::mem::replace(&mut self.lifecycle.truncations.covered, next) {
            self.replicas.on_truncated(self.cx, self.network, id);
        }
        true
    }
}

impl Truncations {
    pub(super) fn on_write_failed(&mut self) {
        self.has_failed |= !self.covered.is_empty();
        self.waiting.append(&mut self.covered);
    }

    pub(super) const fn try_again(&mut self) {
        self.has_failed = false;
    }
}
