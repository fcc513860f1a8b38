//! Lists the replicas that cannot do their work, for `doctor` and the admin page.

use millrace_status::Check;

use crate::context::{Context, PartitionId};
use crate::metrics::findings::ReplicaFault;
use crate::replicas::Replicas;
use crate::replicas::copies::Wait;
use crate::replicas::partitions::Availability;

impl Replicas {
    /// Lists the faults. The gauges spare a healthy shard a visit of its logs.
    pub(crate) fn faults(&self, cx: &Context) -> Vec<ReplicaFault> {
        let mut faults = Vec::new();
        let mut add = |check, id: PartitionId| {
            faults.push(ReplicaFault { check, topic: id.topic, index: id.index });
        };

        if cx.counters.disk_full.get() > 0 || cx.counters.logs_failed.get() > 0 {
            for partition in self.partitions.iter() {
                if partition.availability() == Availability::Failed {
                    add(Check::LogFailed, partition.id);
                } else if partition.is_full() {
                    add(Check::DiskFull, partition.id);
                }
            }
        }

        if cx.counters.replicas_awaiting_room.get() > 0 {
            for partition in self.partitions.iter() {
                if partition.awaited_room(cx) == Some(Wait::Move) {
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
