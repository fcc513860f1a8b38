//! The invariants of a shard's windows and queues.

use super::{Merges, Queued, Stage};

impl Merges {
    /// Visits all partitions, so it must run rarely.
    pub(in crate::replicas) fn check_invariants(&self) {
        let mut uncompressed_bytes = 0;
        let mut queued_batches = 0;

        for (id, merger) in &self.mergers {
            for window in merger.waiting.iter().chain(&merger.passing) {
                let members = &window.members;
                assert_eq!(members.first().map(|member| member.offset_delta), Some(0));
                assert!(members.is_sorted_by(|a, b| a.offset_delta < b.offset_delta));
                assert!(members.iter().all(|member| window.senders.contains(&member.sender())));
                uncompressed_bytes += window.batch.body_bytes();
            }

            if let Some(waiting) = &merger.waiting {
                assert!(waiting.timer.is_some(), "{id:?} has a window that never ends");
                let is_ordered = merger
                    .passing
                    .iter()
                    .all(|passing| passing.senders.is_disjoint(&waiting.senders));
                assert!(is_ordered, "a connection is in both windows of {id:?}");
            }

            for (position, queued) in merger.queue.iter().enumerate() {
                let Queued::Merged(key) = queued else {
                    assert!(position > 0, "an append to {id:?} waits for nothing");
                    continue;
                };
                let closed = self.closed.get(*key).expect("a queued batch has no response");
                assert_eq!(closed.partition, *id);
                queued_batches += 1;

                match &closed.stage {
                    Stage::Compressing { batch, .. } => uncompressed_bytes += batch.body_bytes(),
                    Stage::Compressed(_) => assert!(position > 0, "the queue of {id:?} is stuck"),
                    Stage::Appending => unreachable!("an appended batch has left the queue"),
                }
            }
        }

        let unappended =
            self.closed.iter().filter(|(_, closed)| !matches!(closed.stage, Stage::Appending));
        assert_eq!(unappended.count(), queued_batches);
        assert_eq!(self.uncompressed_bytes, uncompressed_bytes);
    }
}
