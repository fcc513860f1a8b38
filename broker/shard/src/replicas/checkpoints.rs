//! Lists the shard's partitions for the checkpoint of a log directory.

use millrace_engine::checkpoint::CheckpointTracker;

use crate::context::{Context, PartitionId};
use crate::replicas::Replicas;

impl Replicas {
    /// Runs a round of `tracker`, and returns what must be written to its file.
    pub(crate) fn checkpoint(
        &mut self,
        cx: &Context,
        log_dir: usize,
        tracker: &mut CheckpointTracker,
    ) -> Vec<u8> {
        let listed = self.partitions.iter_slots().filter(|(_, partition)| {
            partition.log_dir == log_dir || self.former_dirs.get(&partition.id) == Some(&log_dir)
        });

        for slot in listed.map(|(slot, _)| slot).collect::<Vec<_>>() {
            let Some(partition) = self.partitions.at_mut(slot) else { continue };
            let name = partition.name();
            let topic = partition.id.topic.0;
            match &partition.opening {
                Some(opening) => {
                    if let Some(state) = opening.checkpoint_to_keep() {
                        tracker.add_state(name, topic, state);
                    }
                }
                // Part of this log's state still describes the records being truncated.
                None if partition.is_half_truncated() => {
                    if let Some(state) = partition.log.checkpoint_during_truncation() {
                        tracker.add_state(name, topic, state);
                    }
                }
                None if partition.log_dir == log_dir => {
                    tracker.add_log(name, topic, &mut partition.log);
                }
                None => tracker.add_state(name, topic, partition.log.checkpoint()),
            }
        }
        tracker.finish(cx.setup.log_dirs[log_dir].cache_id, cx.broker_epoch())
    }

    /// Records that a partition has left a log directory. The next checkpoint there still has the
    /// partition, because a crash between two checkpoint writes would otherwise leave it in none.
    pub(crate) fn record_former_dir(&mut self, id: PartitionId, dir: usize) {
        self.former_dirs.entry(id).or_insert(dir);
    }

    /// Records that a partition has just been moved out of the log directory `from`.
    pub(crate) fn on_relocated(&mut self, id: PartitionId, from: usize) {
        self.record_former_dir(id, from);
        self.partitions.mark_changed();
        self.partitions.mark_offsets_changed();
        if let Some(partition) = self.partitions.get(id) {
            self.wals.track_log(partition);
        }
    }

    /// Records that the checkpoints of all log directories were encoded.
    pub(crate) fn forget_former_dirs(&mut self) {
        if !self.former_dirs.is_empty() {
            self.former_dirs.clear();
            self.partitions.mark_changed();
        }
    }

    /// Makes the next interval write the checkpoints, even if no log changes.
    pub(crate) const fn mark_checkpoint_outdated(&mut self) {
        self.partitions.mark_changed();
    }
}
