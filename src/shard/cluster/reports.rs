//! Reports replicas that need a decision to the controller: candidates for a partition without a leader, followers of a
//! stale leader, and ISR members that cannot write.
//!
//! Every shard examines its replicas periodically and sends the result to shard 0. Shard 0 repeats the reports in every
//! heartbeat, or passes them to the controller in its own process.

use std::collections::{BTreeMap, BTreeSet};

use millrace_engine::Log;
use millrace_io::{Mono, ShardId};
use millrace_net::messages::broker_heartbeat::{EpochStart, ReplicaState};
use millrace_replication::BrokerId;
use millrace_replication::report::{Condition, EPOCHS_MAX, LogSummary, ReplicaReport};

use super::Own;
use super::leading::Role;
use crate::controller::BrokerRequest;
use crate::shard::message_batch::Message;
use crate::shard::partitions::Partition;
use crate::shard::{Shard, Turn};

/// A disk with less usable space is treated as full, bytes.
const USABLE_BYTES_MIN: u64 = 1 << 20;
/// The most reports in one heartbeat. The others follow when these are settled.
const REPORTS_MAX: usize = 10_000;

/// The state of reporting on one shard.
#[derive(Debug, Default)]
pub(in crate::shard) struct Reports {
    /// When the replicas are examined next.
    pub(super) check_at: Option<Mono>,
    /// The log directories that are full or read-only, by index.
    unwritable_dirs: BTreeSet<usize>,
    /// The last message to shard 0 was not empty.
    has_reported: bool,
    /// On shard 0: the latest reports of every shard.
    by_shard: BTreeMap<ShardId, Vec<ReplicaReport>>,
    /// On shard 0: they have changed since the last heartbeat.
    is_unsent: bool,
}

impl Reports {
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

    fn all(&self) -> impl Iterator<Item = &ReplicaReport> {
        self.by_shard.values().flatten().take(REPORTS_MAX)
    }

    /// Whether the next heartbeat has news and must not wait for its interval.
    pub(super) const fn is_unsent(&self) -> bool {
        self.is_unsent
    }

    /// The reports for the heartbeat that is being sent.
    pub(super) fn for_heartbeat(&mut self) -> Vec<ReplicaState> {
        self.is_unsent = false;
        let epoch = |&(epoch, start_offset): &(i32, i64)| EpochStart { epoch, start_offset };
        let state = |report: &ReplicaReport| ReplicaState {
            topic_id: report.topic,
            partition_index: report.partition,
            leader_epoch: report.leader_epoch,
            condition: report.condition as i8,
            log_end_offset: report.log.end,
            high_watermark: report.log.high_watermark,
            epochs: report.log.epochs.iter().map(epoch).collect(),
        };
        self.all().map(state).collect()
    }
}

impl Shard {
    /// Examines this shard's replicas and sends the reports to shard 0.
    pub(super) fn report_replicas(&mut self) {
        self.find_unwritable_dirs();
        let reports: Vec<_> = self.partitions.iter().filter_map(|it| self.report_of(it)).collect();
        let had_reported = std::mem::replace(&mut self.reports.has_reported, !reports.is_empty());
        if had_reported || !reports.is_empty() {
            self.send(ShardId(0), Message::Reports(reports));
        }
    }

    fn find_unwritable_dirs(&mut self) {
        let measured = self.disk_space.iter().enumerate().filter_map(|(dir, space)| {
            let space = space.as_ref()?;
            // Some network file systems report no sizes at all.
            let is_full = space.bytes_total > 0 && space.bytes_usable < USABLE_BYTES_MIN;
            (is_full || space.is_read_only).then_some(dir)
        });
        let failed = self.partitions.iter().filter(|it| it.is_full).map(|it| it.log_dir);
        let dirs: BTreeSet<usize> = measured.chain(failed).collect();
        let before = std::mem::replace(&mut self.reports.unwritable_dirs, dirs.clone());
        for dir in dirs.symmetric_difference(&before).filter(|_| self.id == ShardId(0)) {
            let what = if dirs.contains(dir) {
                "is full or read-only: its replicas leave the ISR where another replica can lead, and stay out \
                 until it is writable"
            } else {
                "is writable again: its replicas catch up and rejoin the ISR"
            };
            self.lifecycle
                .notes
                .push(format!("{} {what}", self.setup.log_dirs[*dir].path.display()));
        }
    }

    fn report_of(&self, partition: &Partition) -> Option<ReplicaReport> {
        let (id, log, replica) = (partition.id, &partition.log, partition.replica.as_ref()?);
        let known = self.image.topic_by_id(id.topic)?.partition(id.index)?;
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
            && known.isr.contains(&BrokerId(self.setup.node_id))
        {
            Condition::Unwritable
        } else {
            return None;
        };
        Some(ReplicaReport {
            topic: id.topic,
            partition: id.index,
            leader_epoch: known.leader_epoch,
            condition,
            log: if condition == Condition::Unwritable {
                LogSummary::default()
            } else {
                summary(log)
            },
        })
    }

    /// Shard 0: a shard has examined its replicas.
    pub(in crate::shard) fn on_reports(
        &mut self,
        turn: &Turn,
        from: ShardId,
        reports: Vec<ReplicaReport>,
    ) {
        let is_new = self.reports.by_shard.get(&from) != Some(&reports);
        self.reports.by_shard.insert(from, reports);
        if self.is_stopping() {
            return;
        }
        if self.member.is_none() {
            let (broker, epoch) = (BrokerId(self.setup.node_id), self.broker_epoch());
            let reports = self.reports.all().cloned().collect();
            self.request_from_local_controller(
                BrokerRequest::Report { broker, epoch, reports },
                Own::Nothing,
            );
        } else if is_new {
            self.reports.is_unsent = true;
            self.next_heartbeat(turn, 0);
        }
    }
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
