//! The background jobs for which their disk's budget has no room, for the log and for `doctor`.

use std::collections::BTreeMap;
use std::sync::Arc;

use millrace_engine::Shortfall;
use millrace_io::Mono;
use millrace_logging::target;
use tracing::{info, warn};

use crate::context::{Context, PartitionId};
use crate::metrics::disks::WaitingJob;
use crate::replicas::{Partition, Partitions};

/// A wait has ended if its job has not tried again for this long after it was due, in milliseconds.
const OVERDUE_MS: u64 = 2_000;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Work {
    Compaction,
    Compression,
    /// A damaged or truncated segment is written as a `.log` file.
    Repair,
    Rebuild,
    /// A partition is copied into the log directory with this index.
    Move(usize),
    Mirror,
}

impl Work {
    const fn name(self) -> &'static str {
        match self {
            Self::Compaction => "compaction",
            Self::Compression => "compression",
            Self::Repair => "repair",
            Self::Rebuild => "rebuild",
            Self::Move(_) => "move",
            Self::Mirror => "mirror",
        }
    }
}

/// The waiting jobs of one shard, each with the time at which its wait lapses.
#[derive(Debug, Default)]
pub(super) struct Waits(BTreeMap<(PartitionId, Work), (WaitingJob, Mono)>);

impl Waits {
    pub(super) fn contains(&self, id: PartitionId, work: Work) -> bool {
        self.0.contains_key(&(id, work))
    }

    /// Records that a job lacks space, and tries again within `retry_ms`. The first time is logged.
    pub(super) fn record(
        &mut self,
        cx: &Context,
        partition: &Partition,
        work: Work,
        shortfall: Shortfall,
        retry_ms: u64,
    ) {
        let log_dir = if let Work::Move(dir) = work { dir } else { partition.log_dir };
        let job = WaitingJob { id: partition.id, work: work.name(), log_dir, shortfall };
        let until = cx.now.mono.plus_ms(retry_ms.saturating_add(OVERDUE_MS));

        if self.0.insert((partition.id, work), (job, until)).is_none() {
            warn!(
                target: target::STORAGE,
                event = "work_awaits_room",
                partition = partition.name(),
                "the {} waits for disk space in {}: {shortfall}",
                job.work,
                cx.setup.log_dirs[log_dir].name
            );
        }
        cx.counters.jobs_awaiting_room.set(self.0.len() as u64);
    }

    /// Lets the wait of a job lapse, because it has got its space.
    pub(super) fn end(&mut self, id: PartitionId, work: Work) {
        if let Some((_, until)) = self.0.get_mut(&(id, work)) {
            *until = Mono(0);
        }
    }

    /// Logs the waits that have ended, and publishes the others.
    pub(super) fn publish(&mut self, cx: &Context, partitions: &Partitions) {
        self.0.retain(|(id, work), (job, until)| {
            let Some(partition) = partitions.get(*id) else { return false };
            let is_needless =
                *work == Work::Compaction && !partition.log.spec().config.cleanup_compact;
            let has_ended = is_needless || *until <= cx.now.mono;
            if has_ended {
                let name = partition.name();
                info!(target: target::STORAGE, partition = name, "the {} no longer waits for disk space", job.work);
            }
            !has_ended
        });

        cx.counters.jobs_awaiting_room.set(self.0.len() as u64);
        cx.counters.waiting_jobs.publish(Arc::new(self.0.values().map(|(job, _)| *job).collect()));
    }
}
