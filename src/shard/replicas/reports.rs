//! Reports replicas that need a decision to the controller: candidates for a partition without a
//! leader, followers of a stale leader, and replicas that cannot write or lack records.
//!
//! Every shard examines its replicas periodically and sends the result to shard 0.

use std::collections::BTreeSet;

use millrace_engine::Log;
use millrace_io::{Mono, ShardId};
use millrace_replication::BrokerId;
use millrace_replication::report::{Condition, EPOCHS_MAX, LogSummary, ReplicaReport};
use tracing::{info, warn};

use crate::logging::target;
use crate::shard::context::{Context, PartitionId};
use crate::shard::replicas::leading::Role;
use crate::shard::replicas::partitions::Partition;
use crate::shard::replicas::{ReplicaNotice, Replicas};

/// A disk with less usable space is treated as full, bytes.
const USABLE_BYTES_MIN: u64 = 1 << 20;

/// The state of reporting on one shard.
#[derive(Debug, Default)]
pub(crate) struct Reports {
    /// When the replicas are examined next.
    pub(super) check_at: Option<Mono>,
    /// The log directories that are full or read-only, by index.
    unwritable_dirs: BTreeSet<usize>,
    /// The last message to shard 0 was not empty.
    has_reported: bool,
    /// The last check found all replicas in sync. Any change other than an append resets this.
    pub(super) is_healthy: bool,
    /// The led partitions whose followers lacked records at some time since the last check.
    pub(super) lagging: Vec<PartitionId>,
}

impl Reports {
    /// Whether the periodic check must examine every replica.
    pub(super) fn needs_full_check(&self, cx: &Context) -> bool {
        !self.is_healthy
            || self.has_reported
            || self.has_unwritable()
            || measured_unwritable(cx).next().is_some()
    }

    /// Whether appends to the replica would fail.
    pub(super) fn is_unwritable(&self, partition: &Partition) -> bool {
        partition.has_failed
            || partition.is_full
            || self.unwritable_dirs.contains(&partition.log_dir)
    }

    /// Whether any log directory is full or read-only.
    pub(super) fn has_unwritable(&self) -> bool {
        !self.unwritable_dirs.is_empty()
    }
}

impl Replicas {
    /// Examines this shard's replicas and sends the reports to shard 0.
    pub(super) fn report_replicas(&mut self, cx: &mut Context) {
        self.find_unwritable_dirs(cx);
        let reports: Vec<_> =
            self.partitions.iter().filter_map(|it| self.report_of(cx, it)).collect();
        let had_reported = std::mem::replace(&mut self.reports.has_reported, !reports.is_empty());
        if had_reported || !reports.is_empty() {
            cx.send(ShardId(0), ReplicaNotice::Reports(reports));
        }
    }

    fn find_unwritable_dirs(&mut self, cx: &mut Context) {
        let failed = self.partitions.iter().filter(|it| it.is_full).map(|it| it.log_dir);
        let dirs: BTreeSet<usize> = measured_unwritable(cx).chain(failed).collect();
        let before = std::mem::replace(&mut self.reports.unwritable_dirs, dirs.clone());
        for dir in dirs.symmetric_difference(&before).filter(|_| cx.id == ShardId(0)) {
            let path = cx.setup.log_dirs[*dir].path.display();
            if dirs.contains(dir) {
                warn!(
                    target: target::REPLICATION,
                    "{path} is full or read-only: its replicas leave the ISR where another \
                     replica can lead, and stay out until it is writable"
                );
            } else {
                info!(
                    target: target::REPLICATION,
                    "{path} is writable again: its replicas catch up and rejoin the ISR"
                );
            }
        }
    }

    fn report_of(&self, cx: &Context, partition: &Partition) -> Option<ReplicaReport> {
        let (id, log, replica) = (partition.id, &partition.log, partition.replica.as_ref()?);
        let known = cx.image.topic_by_id(id.topic)?.partition(id.index)?;
        let is_readable = partition.is_ready && !partition.has_failed && log.is_running();
        let is_stable = is_readable && log.committed_offset() == log.log_end_offset();
        let is_ahead = matches!(replica.role, Role::Following { is_ahead: true, .. });
        let condition = if is_stable && known.leader == BrokerId::NONE {
            let is_wiped = self.partitions.has_new_disks && log.log_end_offset().0 == 0;
            if is_wiped { Condition::Wiped } else { Condition::Candidate }
        } else if is_stable && is_ahead {
            Condition::AheadOfLeader
        } else if self.reports.is_unwritable(partition)
            && known.isr.len() > 1
            && known.isr.contains(&BrokerId(cx.setup.node_id))
        {
            Condition::Unwritable
        } else {
            self.rebuilds.condition(id)?
        };
        Some(ReplicaReport {
            topic: id.topic,
            partition: id.index,
            leader_epoch: known.leader_epoch,
            condition,
            log: if matches!(
                condition,
                Condition::Unwritable | Condition::Incomplete | Condition::Damaged
            ) {
                LogSummary::default()
            } else {
                summary(log)
            },
        })
    }
}

/// Returns the log directories whose file system was found full or read-only.
fn measured_unwritable(cx: &Context) -> impl Iterator<Item = usize> {
    cx.disk_space.iter().enumerate().filter_map(|(dir, space)| {
        let space = space.as_ref()?;
        // Some network file systems report no sizes at all.
        let is_full = space.bytes_total > 0 && space.bytes_usable < USABLE_BYTES_MIN;
        (is_full || space.is_read_only).then_some(dir)
    })
}

fn summary(log: &Log) -> LogSummary {
    let end = log.log_end_offset();
    let entries = log.epochs().entries();
    let entries = &entries[..entries.partition_point(|it| it.start_offset < end)];
    let recent = &entries[entries.len().saturating_sub(EPOCHS_MAX)..];
    LogSummary {
        end: end.0,
        high_watermark: log.high_watermark().0,
        epochs: recent.iter().map(|it| (it.epoch.0, it.start_offset.0)).collect(),
    }
}
