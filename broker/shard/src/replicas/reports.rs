//! Reports replicas that need a decision to the controller: candidates for a partition without a
//! leader, followers of a stale leader, and replicas that cannot write or lack records.
//!
//! Every shard examines its replicas periodically and sends the result to shard 0.

use std::collections::BTreeSet;

use millrace_collections::CollectTree as _;
use millrace_engine::Log;
use millrace_io::deadlines::Deadlines;
use millrace_io::{Mono, ShardId};
use millrace_logging::target;
use millrace_replication::BrokerId;
use millrace_replication::controller::is_internal_topic;
use millrace_replication::report::{Condition, EPOCHS_MAX, LogSummary, ReplicaReport};
use tracing::{info, warn};

use crate::context::{Context, PartitionId};
use crate::replicas::leading::Role;
use crate::replicas::partitions::{Partition, Partitions};
use crate::replicas::{ReplicaNotice, Timer};

/// Followers are checked this many times per `replica.lag.time.max.ms`, and at least every
/// `CHECK_MS_MAX`, so that the replication metrics stay current.
const CHECKS_PER_LAG: u64 = 2;
const CHECK_MS_MAX: u64 = 1_000;
/// The delay of a check that an event requests, ms. One check then covers many partitions.
const SOON_MS: u64 = 20;
/// A disk with less usable space is treated as full, bytes.
const USABLE_BYTES_MIN: u64 = 1 << 20;
/// A leader at its disk's headroom stays this long, ms. Its followers meanwhile learn the high
/// watermark, and those whose disks are full too leave first.
const HANDOVER_MS: u64 = 1_000;
/// How long the controller has to remove a replica at its disk's headroom from the ISR, ms.
const ESCALATION_MS: u64 = 5_000;

#[derive(Clone, Copy, Debug, Default)]
enum Escalation {
    #[default]
    None,
    At(Mono),
    Done,
}

/// The state of reporting on one shard.
#[derive(Debug, Default)]
pub(crate) struct Reports {
    /// When the replicas are examined next.
    check_at: Option<Mono>,
    /// The log directories that are full or read-only, by index.
    unwritable_dirs: BTreeSet<usize>,
    /// Those among them that have failed a write for lack of space.
    refusing_dirs: BTreeSet<usize>,
    dirs_changed_at: Mono,
    escalation: Escalation,
    /// The last message to shard 0 was not empty.
    has_reported: bool,
    /// The last check found all replicas in sync. Any change other than an append resets this.
    is_healthy: bool,
    /// The led partitions whose followers lacked records at some time since the last check.
    lagging: Vec<PartitionId>,
}

impl Reports {
    /// Schedules the next periodic check.
    pub(super) fn check_later(&mut self, cx: &Context, deadlines: &mut Deadlines<Timer>) {
        let wait_ms = (cx.setup.replicas.lag_ms_max / CHECKS_PER_LAG).clamp(1, CHECK_MS_MAX);
        self.check_within(cx, deadlines, wait_ms);
    }

    /// Moves the next check forward, because there is something to report to the controller.
    pub(super) fn check_soon(&mut self, cx: &Context, deadlines: &mut Deadlines<Timer>) {
        self.request_full_check();
        if cx.is_serving() {
            self.check_within(cx, deadlines, SOON_MS);
        }
    }

    fn check_within(&mut self, cx: &Context, deadlines: &mut Deadlines<Timer>, wait_ms: u64) {
        let deadline = cx.now.mono.plus_ms(wait_ms);
        if cx.has_peers && self.check_at.is_none_or(|current| deadline < current) {
            deadlines.reset(&mut self.check_at, Some(deadline), Timer::Replicas);
        }
    }

    pub(super) const fn on_check_due(&mut self) {
        self.check_at = None;
    }

    /// Makes the next check examine every replica.
    pub(super) const fn request_full_check(&mut self) {
        self.is_healthy = false;
    }

    /// Counts all replicas as healthy, until a full check is requested again.
    pub(super) const fn begin_full_check(&mut self) {
        self.is_healthy = true;
    }

    /// Makes the next check examine a partition whose followers lack records.
    pub(super) fn add_lagging(&mut self, id: PartitionId) {
        self.lagging.push(id);
    }

    pub(super) fn lagging(&self) -> &[PartitionId] {
        &self.lagging
    }

    pub(super) fn take_lagging(&mut self) -> Vec<PartitionId> {
        std::mem::take(&mut self.lagging)
    }

    /// Whether the periodic check must examine every replica.
    pub(super) fn needs_full_check(&self, cx: &Context) -> bool {
        !self.is_healthy
            || self.has_reported
            || self.has_unwritable()
            || measured_unwritable(cx).next().is_some()
    }

    /// Whether the replica belongs outside the ISR, because appends to it would fail.
    pub(super) fn is_unwritable(&self, cx: &Context, partition: &Partition) -> bool {
        let dir = partition.log_dir;
        if partition.has_failed() || partition.is_full() && !partition.is_at_headroom() {
            return true;
        }
        if !self.unwritable_dirs.contains(&dir) {
            return false;
        }
        if measured_unwritable(cx).any(|other| other == dir) {
            return true;
        }

        if partition.is_at_headroom() {
            self.makes_way(cx, partition)
        } else {
            // A log that the disk has refused speaks for the others. Internal topics continue in
            // the headroom, so that groups can still commit offsets.
            self.refusing_dirs.contains(&dir) && !is_internal_topic(&partition.topic)
        }
    }

    /// Whether a replica at its disk's headroom leaves the partition to the others. Equal disks
    /// fill together, and an ISR below its minimum would only stop reads and transactions too.
    fn makes_way(&self, cx: &Context, partition: &Partition) -> bool {
        let (Some(replica), Some(metadata)) =
            (&partition.replica, cx.partition_metadata(partition.id))
        else {
            return false;
        };
        let is_in_isr = metadata.isr.contains(&BrokerId(cx.setup.node_id));
        if metadata.isr.len() - usize::from(is_in_isr) < replica.min_isr {
            return false;
        }

        if replica.is_leading() {
            // A successor reports no end offset until all that it has inherited is committed.
            let log = &partition.log;
            log.high_watermark() == log.log_end_offset()
                && self.dirs_changed_at.plus_ms(HANDOVER_MS) <= cx.now.mono
        } else {
            !is_in_isr || !cx.disk_budgets[partition.log_dir].usage().admits_followers()
        }
    }

    /// Has the broker fenced once if the controller ignores its reports, as Apache Kafka does.
    fn escalate(&mut self, cx: &mut Context, is_making_way: bool) {
        let now = cx.now.mono;
        self.escalation = match self.escalation {
            _ if !is_making_way => Escalation::None,
            Escalation::None => Escalation::At(now.plus_ms(ESCALATION_MS)),
            Escalation::At(deadline) if deadline <= now => {
                cx.send(ShardId(0), ReplicaNotice::FencingNeeded);
                Escalation::Done
            }
            Escalation::At(_) | Escalation::Done => self.escalation,
        };
    }

    /// Whether any log directory is full or read-only.
    pub(super) fn has_unwritable(&self) -> bool {
        !self.unwritable_dirs.is_empty()
    }

    /// Examines this shard's replicas and sends the reports to shard 0.
    pub(super) fn send(&mut self, cx: &mut Context, partitions: &Partitions, has_new_disks: bool) {
        self.find_unwritable_dirs(cx, partitions);
        let mut reports = Vec::new();
        for partition in partitions.iter() {
            let Some(report) = self.report_of(cx, partition, has_new_disks) else {
                reports.extend(download_report(partition));
                continue;
            };
            // This comes first, because the controller acts on a replica's last report.
            if report.condition == Condition::Candidate
                && partition.log.quarantined_segments().next().is_some()
            {
                let log = LogSummary::default();
                reports.push(ReplicaReport { condition: Condition::Damaged, log, ..report });
            }
            reports.push(report);
        }

        let is_making_way = !cx.setup.manages_own_quorum()
            && reports.iter().any(|report| {
                let id = PartitionId { topic: report.topic, index: report.partition };
                report.condition == Condition::Unwritable
                    && partitions.get(id).is_some_and(Partition::is_at_headroom)
            });
        self.escalate(cx, is_making_way);

        // An empty message withdraws the previous reports.
        let had_reported = std::mem::replace(&mut self.has_reported, !reports.is_empty());
        if had_reported || !reports.is_empty() {
            cx.send(ShardId(0), ReplicaNotice::Reports(reports));
        }
    }

    /// Updates the set of full or read-only log directories. Shard 0 logs each change.
    fn find_unwritable_dirs(&mut self, cx: &Context, partitions: &Partitions) {
        let full: Vec<_> = partitions.iter().filter(|partition| partition.is_full()).collect();
        let refused = full.iter().filter(|partition| !partition.is_at_headroom());
        self.refusing_dirs = refused.map(|partition| partition.log_dir).collect_tree();

        let full = full.iter().map(|partition| partition.log_dir);
        let dirs: BTreeSet<usize> = measured_unwritable(cx).chain(full).collect_tree();
        let previous = std::mem::replace(&mut self.unwritable_dirs, dirs.clone());
        if dirs != previous {
            self.dirs_changed_at = cx.now.mono;
        }
        if cx.id != ShardId(0) {
            return;
        }

        for dir in dirs.symmetric_difference(&previous) {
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

    /// Returns the report for a replica, if it needs a decision of the controller.
    fn report_of(
        &self,
        cx: &Context,
        partition: &Partition,
        has_new_disks: bool,
    ) -> Option<ReplicaReport> {
        let id = partition.id;
        let log = &partition.log;
        let replica = partition.replica.as_ref()?;
        let metadata = cx.partition_metadata(id)?;

        let is_comparable = partition.is_comparable();
        let is_ahead = matches!(replica.role, Role::Following { ahead_since: Some(_), .. });
        let condition = if is_comparable && metadata.leader == BrokerId::NONE {
            let is_wiped = has_new_disks && log.log_end_offset().0 == 0;
            if is_wiped { Condition::Wiped } else { Condition::Candidate }
        } else if is_comparable && is_ahead {
            Condition::AheadOfLeader
        } else if self.is_unwritable(cx, partition)
            && metadata.isr.len() > 1
            && metadata.isr.contains(&BrokerId(cx.setup.node_id))
        {
            Condition::Unwritable
        } else {
            partition.findings.integrity.condition()?
        };

        Some(ReplicaReport {
            topic: id.topic,
            partition: id.index,
            leader_epoch: metadata.leader_epoch,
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

/// Returns the report for a replica that no longer needs its read-only tier.
fn download_report(partition: &Partition) -> Option<ReplicaReport> {
    let log = &partition.log;
    let config = &log.spec().config;
    let is_downloaded = config.tier.is_some()
        && config.is_copy_disabled
        && partition.has_final_end()
        && log.local_start_offset() <= log.log_start_offset()
        && log.quarantined_segments().next().is_none();

    is_downloaded.then(|| ReplicaReport {
        topic: partition.id.topic,
        partition: partition.id.index,
        leader_epoch: log.spec().leader_epoch.0,
        condition: Condition::Downloaded,
        log: LogSummary::default(),
    })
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

/// Returns a log's offsets and its latest epochs with records, which the controller compares.
fn summary(log: &Log) -> LogSummary {
    let end = log.log_end_offset();
    let entries = log.epochs().entries();
    let entries = &entries[..entries.partition_point(|entry| entry.start_offset < end)];
    let recent = &entries[entries.len().saturating_sub(EPOCHS_MAX)..];
    LogSummary {
        end: end.0,
        high_watermark: log.high_watermark().0,
        epochs: recent.iter().map(|entry| (entry.epoch.0, entry.start_offset.0)).collect(),
    }
}
