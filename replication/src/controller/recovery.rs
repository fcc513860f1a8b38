//! Decisions based on what brokers report about their replicas ([`crate::report`]).
//!
//! - When every replica that was known to be complete has restarted uncleanly, the best log is elected. The controller
//!   waits for all replicas to report. After a timeout it chooses among those that did, if the last leader is back.
//!   A replica on a replaced disk is never elected. One with known damage gives way to an intact one that is as long.
//! - Without eligible leader replicas, the same applies when the last ISR member has restarted uncleanly. The metadata
//!   cannot record that, so a controller that takes over before the broker is unfenced elects it at once.
//! - A follower that has committed records which the leader lacks replaces that leader.
//! - A replica that cannot write leaves the ISR, unless no other member can lead.
//! - A replica that lacks records leaves the ISR and is not eligible, if a member without known damage can lead.
//! - A reassignment that would keep only damaged replicas in sync waits, and completes when one is repaired.
//!
//! Source: the unclean recovery that KIP-966 proposes.

use std::collections::{BTreeMap, BTreeSet};

use millrace_collections::{CollectTree as _, SharedSort as _};
use millrace_wire::PartitionId;

use super::cluster_state::ClusterState;
use super::leaderships::ELECTIONS_PER_BALANCE_MAX;
use super::partition_plan::{BrokerTransition, PartitionPlan};
use super::tier::with_suspected_loss;
use crate::image::{Partition, Topic};
use crate::record::{PartitionChangeRecord, Record};
use crate::report::{Condition, LogSummary, ReplicaReport};
use crate::types::BrokerId;

/// How often partitions without a leader are examined while no report arrives, ms.
const CHECK_MS: u64 = 400;

/// The latest reports of all brokers. A new controller starts without any; brokers repeat them.
#[derive(Clone, Debug, Default)]
pub(super) struct Reports {
    /// Each report with the broker epoch of its sender.
    by_partition: BTreeMap<PartitionId, BTreeMap<BrokerId, (i64, ReplicaReport)>>,
    /// The replicas that report corrupt or missing records, in any leader epoch. A candidate does so
    /// in an additional, earlier report.
    damaged: BTreeSet<(PartitionId, BrokerId)>,
    /// The partitions whose reassignment may have waited because of damage.
    delayed: BTreeSet<PartitionId>,
    /// Since when an election has waited for missing reports, ms.
    waiting_since: BTreeMap<PartitionId, u64>,
    /// Partitions without a leader whose last ISR member has restarted uncleanly.
    suspect: BTreeSet<PartitionId>,
    next_check_ms: u64,
}

impl ClusterState {
    /// Replaces the reports of a broker. Those of a process that is not the registered one are ignored.
    pub fn set_reports(&mut self, broker: BrokerId, epoch: i64, reports: Vec<ReplicaReport>) {
        if self.image().broker(broker).is_none_or(|registration| registration.epoch != epoch) {
            return;
        }

        let replaced = self.reports.damaged.extract_if(.., |(_, id)| *id == broker);
        self.reports.delayed.extend(replaced.map(|(key, _)| key));
        self.reports.by_partition.retain(|_, replicas| {
            replicas.remove(&broker);
            !replicas.is_empty()
        });

        for report in reports {
            let key = PartitionId::new(report.topic, report.partition);
            if self
                .partition(key)
                .is_some_and(|(_, partition)| partition.replicas.contains(&broker))
            {
                if matches!(report.condition, Condition::Damaged | Condition::Incomplete) {
                    self.reports.damaged.insert((key, broker));
                    self.reports.delayed.insert(key);
                }
                self.reports.by_partition.entry(key).or_default().insert(broker, (epoch, report));
                // This makes the next `plan_recovery` evaluate the report at once.
                self.reports.next_check_ms = 0;
            }
        }
    }

    /// Whether a replica's latest reports show corrupt or missing records.
    pub(super) fn is_damaged(&self, topic: &Topic, partition: &Partition, id: BrokerId) -> bool {
        self.reports.damaged.contains(&(PartitionId::new(topic.id, partition.index), id))
    }

    /// Defers the election of `broker`, which may have lost records, wherever it is the last ISR member.
    pub(super) fn suspect_logs_of(&mut self, broker: BrokerId) {
        let is_last =
            |partition: &Partition| partition.isr == [broker] && partition.replicas.len() > 1;
        let keys: Vec<_> = self.partitions_of(broker, is_last).collect();
        self.reports.suspect.extend(keys);
    }

    /// Whether the partition's last ISR member may lead only after the logs have been compared.
    pub(super) fn is_suspect(&self, topic: &Topic, partition: &Partition) -> bool {
        partition.leader == BrokerId::NONE
            && !partition.isr.is_empty()
            && self.reports.suspect.contains(&PartitionId::new(topic.id, partition.index))
    }

    /// Whether a broker's current process reports that its replica does not depend on the tier.
    pub(super) fn has_downloaded(&self, key: PartitionId, id: BrokerId) -> bool {
        let report = self.reports.by_partition.get(&key).and_then(|replicas| replicas.get(&id));
        report.is_some_and(|(epoch, report)| {
            report.condition == Condition::Downloaded
                && self.image().broker(id).is_some_and(|broker| broker.epoch == *epoch)
        })
    }

    /// Whether the last leader of a partition without one has offered its log for the election.
    fn has_last_log(&self, key: PartitionId) -> bool {
        self.partition(key).is_some_and(|(topic, partition)| {
            let candidates = self.reported(topic, partition, Condition::Candidate);
            candidates.iter().any(|(id, _)| last_leader(partition) == Some(*id))
        })
    }

    /// The replicas that are in `condition` in the partition's current leader epoch.
    fn reported(
        &self,
        topic: &Topic,
        partition: &Partition,
        condition: Condition,
    ) -> Vec<(BrokerId, &LogSummary)> {
        let all = self
            .reports
            .by_partition
            .get(&PartitionId::new(topic.id, partition.index))
            .into_iter()
            .flatten();
        let current = all.filter(|(id, (epoch, report))| {
            report.condition == condition
                && report.leader_epoch == partition.leader_epoch
                && self.image().broker(**id).is_some_and(|broker| broker.epoch == *epoch)
                && self.can_lead(partition, **id)
        });
        current.map(|(id, (_, report))| (*id, &report.log)).collect()
    }

    /// The replica with the best log among those in `condition`. The last leader is kept unless it is superseded.
    pub(super) fn best_reported(
        &self,
        topic: &Topic,
        partition: &Partition,
        condition: Condition,
    ) -> Option<BrokerId> {
        let mut logs = self.reported(topic, partition, condition);
        // The last leader sorts first, and the others follow by last epoch and end offset.
        logs.sort_shared_by_key(|(id, log)| (last_leader(partition) != Some(*id), log.position()));
        let last = logs.first().copied().filter(|(id, _)| last_leader(partition) == Some(*id));

        let best = logs.into_iter().reduce(|best @ (_, best_log), next @ (_, next_log)| {
            // Two logs may continue the last leader's in different ways. If it has lost records,
            // they were more likely those of the later epoch.
            let is_later = last.is_none_or(|(_, last_log)| next_log.supersedes(last_log))
                && next_log.last_epoch() > best_log.last_epoch()
                && !best_log.supersedes(next_log);
            if is_later || next_log.supersedes(best_log) { next } else { best }
        });
        best.map(|(id, _)| id)
    }
}

/// Returns the records that the reports call for, and discards the reports that it has acted on.
/// Without a new report, it evaluates the partitions only every `CHECK_MS`.
///
/// - `timeout_ms`: how long an election waits for replicas that have not reported.
pub fn plan_recovery(state: &mut ClusterState, now_ms: u64, timeout_ms: u64) -> Vec<Record> {
    if now_ms < state.reports.next_check_ms {
        return Vec::new();
    }

    // A partition that has a leader again is no longer suspect.
    if !state.reports.suspect.is_empty() {
        let is_suspect = |key: &PartitionId| state.reports.suspect.contains(key);
        state.reports.suspect = state.replicas.leaderless().filter(is_suspect).collect_tree();
    }

    // An election's timeout runs only while the partition's last leader is back.
    let since = |key| (key, state.reports.waiting_since.get(&key).copied().unwrap_or(now_ms));
    let is_waiting = |key: &PartitionId| {
        state
            .partition(*key)
            .is_some_and(|(_, partition)| returned_leader(state, partition).is_some())
    };
    state.reports.waiting_since =
        state.replicas.leaderless().filter(is_waiting).map(since).collect_tree();

    let Reports { by_partition, waiting_since, .. } = &state.reports;
    let unreported = waiting_since.keys().filter(|key| !by_partition.contains_key(key));
    let changes = by_partition.keys().chain(unreported).filter_map(|key| {
        let is_overdue =
            waiting_since.get(key).is_some_and(|since| now_ms.saturating_sub(*since) >= timeout_ms);
        let (topic, partition) = state.partition(*key)?;
        plan_partition(state, topic, partition, is_overdue)
    });
    let changes: Vec<PartitionChangeRecord> = changes.take(ELECTIONS_PER_BALANCE_MAX).collect();

    let has_more = changes.len() == ELECTIONS_PER_BALANCE_MAX;
    state.reports.next_check_ms = if has_more { now_ms } else { now_ms + CHECK_MS };

    let mut records = Vec::new();
    for change in changes {
        let key = PartitionId::new(change.topic_id, change.partition_id);
        // A log that is no worse than the last leader's has everything that this leader uploaded.
        if state.has_last_log(key) {
            records.push(Record::PartitionChange(change));
        } else {
            records.extend(with_suspected_loss(state.image(), change));
        }

        state.reports.by_partition.remove(&key);
        state.reports.waiting_since.remove(&key);
    }
    records
}

/// Returns the records that complete the reassignments which need no longer wait because of damage.
/// A repair in place changes no ISR, so nothing else would complete them.
///
/// The same records are returned until they are applied, so the caller may wait for leases.
pub fn plan_delayed_reassignments(state: &mut ClusterState) -> Vec<Record> {
    let mut delayed = std::mem::take(&mut state.reports.delayed);
    delayed.retain(|key| {
        state.partition(*key).is_some_and(|(_, partition)| !partition.removing_replicas.is_empty())
    });

    let completions = delayed.iter().filter_map(|key| {
        let (topic, partition) = state.partition(*key)?;
        // The election of a leader completes the reassignment too.
        if partition.leader == BrokerId::NONE {
            return None;
        }
        let change =
            PartitionPlan::new(state, topic, partition, BrokerTransition::None).record()?;
        change.removing_replicas.is_some().then_some(Record::PartitionChange(change))
    });
    let records = completions.take(ELECTIONS_PER_BALANCE_MAX).collect();

    state.reports.delayed = delayed;
    records
}

/// Whether no replica is known to have every committed record.
fn is_orphaned(state: &ClusterState, partition: &Partition) -> bool {
    match partition.isr[..] {
        [] => partition.eligible_leader_replicas.is_empty(),
        // This controller or an earlier one has deferred its election.
        [last] => state.can_lead(partition, last) && partition.leader == BrokerId::NONE,
        _ => false,
    }
}

/// The last leader of a partition that has none. Without eligible leader replicas it has stayed in the ISR.
fn last_leader(partition: &Partition) -> Option<BrokerId> {
    match (&partition.last_known_elr[..], &partition.isr[..]) {
        ([last], _) | (_, [last]) if partition.leader == BrokerId::NONE => Some(*last),
        _ => None,
    }
}

/// Returns the last leader if it can lead again and no replica is known to be complete.
fn returned_leader(state: &ClusterState, partition: &Partition) -> Option<BrokerId> {
    let last = last_leader(partition)?;
    (is_orphaned(state, partition) && state.can_lead(partition, last)).then_some(last)
}

/// Returns the most urgent change that a partition's reports call for: a new leader, or the removal
/// of an incomplete or unwritable replica from the ISR. `is_overdue` means that an election has
/// waited long enough for missing reports.
fn plan_partition(
    state: &ClusterState,
    topic: &Topic,
    partition: &Partition,
    is_overdue: bool,
) -> Option<PartitionChangeRecord> {
    let plan = |transition| PartitionPlan::new(state, topic, partition, transition);

    let successor = if is_orphaned(state, partition) {
        elect_by_logs(state, topic, partition, is_overdue)
    } else {
        state.best_reported(topic, partition, Condition::AheadOfLeader)
    };
    if successor.is_some() {
        let mut plan = plan(BrokerTransition::None);
        plan.successor = successor;
        return plan.record();
    }

    if let Some(incomplete) = replaceable_replica(state, topic, partition) {
        return plan(BrokerTransition::LostData(incomplete)).record();
    }

    let unwritable = state.reported(topic, partition, Condition::Unwritable);
    let (leaving, _) = unwritable.into_iter().find(|(id, _)| partition.isr.contains(id))?;
    let has_others =
        partition.isr.iter().any(|id| *id != leaving && state.can_lead(partition, *id));
    if has_others { plan(BrokerTransition::Stopped(leaving)).record() } else { None }
}

/// Returns an ISR or ELR member that reports missing records, if an intact ISR member exists.
fn replaceable_replica(
    state: &ClusterState,
    topic: &Topic,
    partition: &Partition,
) -> Option<BrokerId> {
    let reports = |id: BrokerId, condition| {
        state.reported(topic, partition, condition).iter().any(|(broker, _)| *broker == id)
    };
    let is_intact = |id: &BrokerId| {
        let faults = [Condition::Incomplete, Condition::Damaged, Condition::Unwritable];
        state.can_lead(partition, *id)
            && !faults.into_iter().any(|condition| reports(*id, condition))
    };

    // Followers leave first, so that none of them succeeds the leader.
    let members = partition.isr.iter().chain(&partition.eligible_leader_replicas).copied();
    let incomplete = members.filter(|id| reports(*id, Condition::Incomplete));
    let leaving = incomplete.min_by_key(|id| *id == partition.leader)?;
    partition.isr.iter().any(is_intact).then_some(leaving)
}

/// Returns the replica with the best log, once all have reported or the wait for them is overdue.
fn elect_by_logs(
    state: &ClusterState,
    topic: &Topic,
    partition: &Partition,
    is_overdue: bool,
) -> Option<BrokerId> {
    let candidates = state.reported(topic, partition, Condition::Candidate);
    let wiped = state.reported(topic, partition, Condition::Wiped);
    if candidates.len() + wiped.len() < partition.replicas.len() {
        if !is_overdue {
            return None;
        }
        let last = returned_leader(state, partition)?;
        if candidates.iter().chain(&wiped).all(|(id, _)| *id != last) {
            // Apache Kafka and earlier versions do not report, so there is nothing to compare.
            return Some(last);
        }
    }

    let best = state.best_reported(topic, partition, Condition::Candidate)?;
    let is_damaged = |id| state.is_damaged(topic, partition, id);
    if !is_damaged(best) {
        return Some(best);
    }

    // A shorter log is no substitute, because the damaged one may have committed the rest.
    let (_, best_log) = candidates.iter().find(|(id, _)| *id == best)?;
    let intact = candidates
        .iter()
        .find(|(id, log)| !is_damaged(*id) && log.position() == best_log.position());
    Some(intact.map_or(best, |(id, _)| *id))
}
