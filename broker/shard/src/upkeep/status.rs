//! Publishes which of this shard's replicas are faulty, moving or waiting, for `doctor` and the admin page.

use std::sync::Arc;

use millrace_status::Check;
use millrace_status::report::DirMoveReport;

use crate::context::{Context, PartitionId};
use crate::metrics::findings::ReplicaFault;
use crate::upkeep::UpkeepMut;

impl UpkeepMut<'_> {
    /// Publishes the moves and the faults. If a reader holds the lock of a list right now, the next
    /// call publishes that list.
    pub(crate) fn publish_status(&mut self, cx: &Context) {
        let moves = self.state.moves.requested().filter_map(|id| self.describe_move(cx, id));
        cx.counters.dir_moves.publish(Arc::new(moves.collect()));
        cx.counters.replica_faults.publish(Arc::new(self.faults(cx)));
        self.state.waits.publish(cx, self.replicas.partitions());
        cx.counters.compression_stages.publish(Arc::new(self.compression_stages(cx)));
    }

    fn describe_move(&self, cx: &Context, id: PartitionId) -> Option<DirMoveReport> {
        let log = self.state.moves.log_size(cx, self.replicas.partitions(), id).ok()?;
        let future = log.future?;
        Some(DirMoveReport {
            topic_id: id.topic,
            index: id.index,
            source: cx.setup.log_dirs[log.log_dir].name.clone(),
            destination: cx.setup.log_dirs[future.log_dir].name.clone(),
            size: log.bytes as i64,
            copied: future.bytes as i64,
        })
    }

    fn faults(&self, cx: &Context) -> Vec<ReplicaFault> {
        let mut faults = self.replicas.faults(cx);
        let mut add = |check, id: PartitionId| {
            faults.push(ReplicaFault { check, topic: id.topic, index: id.index });
        };
        self.state.scrubber.damaged().partitions().for_each(|id| add(Check::SegmentCorrupt, id));
        self.state.compactions.uncleanable().for_each(|id| add(Check::CompactionFailed, id));
        faults
    }
}
