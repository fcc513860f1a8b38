//! Publishes which of this shard's replicas are faulty or moving, for `doctor` and the admin page.

use std::sync::Arc;

use millrace_checks::Check;
use millrace_net::messages::api_versions::DirMoveReport;

use crate::metrics::findings::ReplicaFault;
use crate::shard::context::{Context, PartitionId};
use crate::shard::replicas::Replicas;
use crate::shard::replicas::partitions::Availability;
use crate::shard::replicas::space::Wait;

impl Replicas {
    /// Publishes the moves and the faults. If a reader holds the lock of a list right now, the next
    /// call publishes that list.
    pub(super) fn publish_status(&self, cx: &Context) {
        let moves = self.moves.requested().filter_map(|id| self.describe_move(cx, id));
        cx.counters.dir_moves.publish(Arc::new(moves.collect()));
        cx.counters.replica_faults.publish(Arc::new(self.faults(cx)));
    }

    fn describe_move(&self, cx: &Context, id: PartitionId) -> Option<DirMoveReport> {
        let log = self.moves.log_size(cx, &self.partitions, id).ok()?;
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

    /// Lists the faults. The gauges spare a healthy shard a visit of its logs.
    fn faults(&self, cx: &Context) -> Vec<ReplicaFault> {
        let mut faults = Vec::new();
        let mut add = |check, id: PartitionId| {
            faults.push(ReplicaFault { check, topic: id.topic, index: id.index });
        };
        self.scrubber.damaged().partitions().for_each(|id| add(Check::SegmentCorrupt, id));
        self.compactions.uncleanable().for_each(|id| add(Check::CompactionFailed, id));

        if cx.counters.disk_full.get() > 0 || cx.counters.logs_failed.get() > 0 {
            for partition in self.partitions.iter() {
                if partition.availability() == Availability::Failed {
                    add(Check::LogFailed, partition.id);
                } else if partition.is_full() {
                    add(Check::DiskFull, partition.id);
                }
            }
        }

        if cx.counters.replicas_shortened.get() + cx.counters.replicas_awaiting_room.get() > 0 {
            for partition in self.partitions.iter() {
                if partition.log.is_shortened() {
                    add(Check::ReplicaShortened, partition.id);
                } else if partition.awaited_room(cx) == Some(Wait::Move) {
                    add(Check::MoveAwaitsRoom, partition.id);
                }
            }
        }

        if cx.directory_ids.contains(&None) {
            let is_lost = |dir: usize| cx.directory_ids.get(dir) == Some(&None);
            let lost = self.partitions.iter().filter(|partition| is_lost(partition.log_dir));
            for id in lost.map(|partition| partition.id).chain(self.partitions.offline()) {
                add(Check::LogDirOffline, id);
            }
        }

        if cx.counters.tier_failing.get() > 0
            && let Some(tiering) = &self.tiering
        {
            for (id, is_unreadable) in tiering.failing() {
                add(Check::ObjectStoreFailing, id);
                if is_unreadable {
                    add(Check::TieredRecordsUnreadable, id);
                }
            }
        }
        faults
    }
}
