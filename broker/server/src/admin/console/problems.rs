//! Applies the checks that the page shares with `doctor`, and finds the partitions of each problem.

use std::collections::{BTreeMap, BTreeSet};

use millrace_net::messages::api_versions::{CommitReport, NodeReport};
use millrace_replication::BrokerId;
use millrace_replication::image::{Overrides, Partition};
use millrace_shard::metrics::findings::check_of_fault;
use millrace_shard::settings::topic_config;
use millrace_status::racks::Racks;
use millrace_status::rules::{self, EXPIRY_DAYS, FREE_PERCENT, PartitionState};
use millrace_status::survival::Evidence;
use millrace_status::{AnyCheck, Check};
use millrace_uring::sys;
use millrace_wire::PartitionId;

use super::snapshot::Snapshot;
use crate::admin::peers::{Missing, replica};

/// Topic ids with partition indexes.
type Affected = Vec<PartitionId>;

/// A message names at most this many groups.
const GROUPS_MAX: usize = 5;
const NAME_CHARS_MAX: usize = 100;
/// These faults affect every replica of their node.
const NODE_WIDE: [Check; 4] =
    [Check::DiskStalled, Check::ShardStalled, Check::BrokerUnreachable, Check::ClusterReplaced];

#[derive(Debug)]
pub(super) struct Problem {
    /// Identifies the problem in links. It begins with the check's name.
    pub id: String,
    pub check: AnyCheck,
    pub node: Option<BrokerId>,
    pub message: String,
    pub partitions: Affected,
}

/// Returns the problems, and the evidence for the verdict on failover. Errors precede warnings, and
/// causes their effects.
pub(super) fn find(snapshot: &Snapshot) -> (Vec<Problem>, Evidence) {
    let mut finder = Finder { snapshot, problems: Vec::new(), evidence: Evidence::default() };
    finder.check_quorum();
    finder.check_failover();
    finder.check_partitions();
    finder.check_groups();
    finder.check_overtaken_groups();

    for (&id, outcome) in &snapshot.reports {
        match outcome {
            Ok(report) => {
                finder.check_node(id, report);
                finder.check_disks(id, report);
                finder.add_findings(id, report);
            }
            Err(Missing::Unreachable(reason)) => {
                let is_down = snapshot.is_fenced(id) || snapshot.view.image.broker(id).is_none();
                let check = if is_down { Check::BrokerDown } else { Check::BrokerUnreachable };
                let message =
                    format!("Node {id} is unreachable, so its figures are missing: {reason}.");
                finder.add(check, Some(id), message, finder.replicas_of(id));
            }
            Err(Missing::Unreported(reason)) => {
                let message = format!("The figures and groups of node {id} are missing: {reason}.");
                finder.add(Check::Incomplete, Some(id), message, finder.replicas_of(id));
                finder.evidence.mark_incomplete();
            }
        }
    }

    finder.problems.sort_by_key(|problem| (problem.check.severity(), problem.check));
    (finder.problems, finder.evidence)
}

struct Finder<'a> {
    snapshot: &'a Snapshot,
    problems: Vec<Problem>,
    evidence: Evidence,
}

impl Finder<'_> {
    /// Adds a problem. Those of one node and check are numbered, which makes their ids unique.
    fn add(
        &mut self,
        check: impl Into<AnyCheck>,
        node: Option<BrokerId>,
        message: String,
        partitions: Affected,
    ) {
        let check = check.into();
        // The page may also lack figures on which the verdict does not depend.
        if check != Check::Incomplete.into() {
            self.evidence.add_failure(check);
        }

        let similar =
            self.problems.iter().filter(|other| other.check == check && other.node == node);
        let id = match node {
            Some(node) => format!("{}.{node}.{}", check.name(), similar.count()),
            None => check.name().to_owned(),
        };
        self.problems.push(Problem { id, check, node, message, partitions });
    }

    fn replicas_of(&self, node: BrokerId) -> Affected {
        let held =
            self.snapshot.partitions().filter(|(_, partition)| partition.replicas.contains(&node));
        held.map(|(topic, partition)| PartitionId::new(topic.id, partition.index)).collect()
    }

    fn has_several_nodes(&self) -> bool {
        self.snapshot.view.image.brokers().filter(|broker| !broker.fenced).count() > 1
    }

    /// Adds what the brokers have found in their failover checks.
    fn check_failover(&mut self) {
        self.evidence.add_brokers(self.has_several_nodes());
        let round = self.snapshot.failover.as_deref();
        if !round.is_some_and(|round| round.is_complete) {
            self.evidence.mark_incomplete();
        }

        for (&id, findings) in round.iter().flat_map(|round| &round.findings) {
            for finding in findings {
                let check = AnyCheck::of_finding(&finding.check);
                if check == Check::Incomplete.into() {
                    self.evidence.mark_incomplete();
                }
                let message = format!("{} Node {id}: {}.", check.problem(), finding.summary);
                self.add(check, Some(id), message, Affected::new());
            }
        }
    }

    fn check_quorum(&mut self) {
        const OUTDATED: &str =
            "Failed leaders cannot be replaced, and the metadata shown here may be outdated.";
        let view = &self.snapshot.view;
        let voters = view.voters.len();
        self.evidence.add_voters(view.voters_reachable.unwrap_or(voters), voters);

        // The list is empty under a controller without a quorum, and on a broker of a static quorum.
        if voters == 0 && !self.snapshot.setup.manages_own_quorum() {
            self.evidence.mark_incomplete();
        } else if rules::has_few_voters(voters, self.has_several_nodes()) {
            self.evidence.add_failure(Check::FewVoters.into());
        }

        let (check, message) = match view.voters_reachable {
            Some(reached) if reached <= voters / 2 => (
                Check::NoController,
                format!(
                    "The quorum is lost, or this node is cut off: it reaches {reached} of {voters} voters. {OUTDATED}"
                ),
            ),
            _ if view.controller.is_none() => {
                (Check::NoController, format!("This node reaches no active controller. {OUTDATED}"))
            }
            Some(reached) if reached < voters => {
                let has_spare = reached > voters / 2 + 1;
                let risk = if has_spare { "" } else { " The quorum cannot lose another one." };
                (
                    Check::VoterDown,
                    format!("Only {reached} of {voters} voters are reachable.{risk}"),
                )
            }
            Some(_) if rules::has_few_voters(voters, self.has_several_nodes()) => {
                (Check::FewVoters, Check::FewVoters.problem().to_owned())
            }
            _ => return,
        };
        self.add(check, None, message, Affected::new());
    }

    /// Adds one problem for each check that any partition fails, with the affected partitions.
    fn check_partitions(&mut self) {
        let snapshot = self.snapshot;
        let image = &snapshot.view.image;
        let settings = topic_config::view(&snapshot.setup, image);
        let default_min_isr = settings.min_isr(None);

        let rack =
            |id: &BrokerId| image.broker(*id).filter(|broker| !broker.fenced)?.rack.as_deref();
        let racks: BTreeSet<_> = snapshot.reports.keys().filter_map(rack).collect();
        let has_several_nodes = self.has_several_nodes();
        let has_moves = snapshot.partitions().any(|(_, partition)| partition.is_reassigning());

        let running = image.brokers().filter(|broker| !broker.fenced);
        let mut by_rack = Racks::new(running.map(|broker| (broker.id.0, broker.rack.as_deref())));
        let mut failed: BTreeMap<Check, Affected> = BTreeMap::new();
        for (topic, _) in &snapshot.topics {
            let overrides = image.topic_config(&topic.name);
            let min_isr =
                if overrides.is_some() { settings.min_isr(overrides) } else { default_min_isr };
            let is_throttle_left = !has_moves && overrides.is_some_and(is_throttled);

            for partition in topic.partitions() {
                let state = self.state(partition, min_isr.of(partition));
                self.evidence.add_partition(state);
                let is_single_rack =
                    racks.len() > 1 && rules::is_single_rack(established(partition).map(rack));
                let needs_rack = by_rack.add_partition(state, &partition.isr.iter().map(|id| id.0));
                let checks = [
                    state.availability(),
                    state.redundancy(has_several_nodes),
                    is_single_rack.then_some(Check::SingleRack),
                    needs_rack.then_some(Check::RackLoss),
                    is_blocked(snapshot, partition).then_some(Check::MoveBlocked),
                    is_throttle_left.then_some(Check::ThrottleLeft),
                ];
                for check in checks.into_iter().flatten() {
                    failed
                        .entry(check)
                        .or_default()
                        .push(PartitionId::new(topic.id, partition.index));
                }
            }
        }

        self.check_racks(by_rack, failed.remove(&Check::RackLoss).unwrap_or_default());

        let total: i64 = snapshot.topics.iter().map(|(_, figures)| figures.partitions).sum();
        for (check, partitions) in failed {
            let count = partitions.len();
            let message = if check == Check::PartitionOffline {
                format!("No leader is available for {count} of {total} partitions.")
            } else if check == Check::UnderReplicated {
                format!("Replicas are out of sync in {count} of {total} partitions.")
            } else {
                check.problem().to_owned()
            };
            self.add(check, None, message, partitions);
        }
    }

    /// Adds the problems of the racks. The loss of one would stop each of `partitions`.
    fn check_racks(&mut self, mut racks: Racks, partitions: Affected) {
        let view = &self.snapshot.view;
        let is_running = |id: &BrokerId| view.image.broker(*id).is_none_or(|broker| !broker.fenced);
        let running = view.voters.iter().map(|voter| voter.id).filter(is_running);
        racks.add_voters(&running.map(|id| id.0).collect::<Vec<_>>(), view.voters.len());

        for id in racks.missing.into_iter().map(BrokerId) {
            let message = format!("Node {id} has no rack, although others do.");
            self.add(Check::MissingRack, Some(id), message, self.replicas_of(id));
        }

        let losses = racks.losses.iter().filter(|loss| loss.stops_anything());
        let losses: Vec<_> = losses.map(ToString::to_string).collect();
        if !losses.is_empty() {
            let message = format!("The cluster depends on a rack: {}.", losses.join("; "));
            self.add(Check::RackLoss, None, message, partitions);
        }
    }

    fn state(&self, partition: &Partition, min_isr: usize) -> PartitionState {
        let leader = partition.leader;
        PartitionState {
            has_leader: leader != BrokerId::NONE && !self.snapshot.is_lost(leader),
            is_leader_preferred: !needs_election(partition),
            replicas: established(partition).count(),
            in_sync: partition.isr.iter().filter(|id| !self.snapshot.is_lost(**id)).count(),
            min_isr,
        }
    }

    fn check_groups(&mut self) {
        let groups = self.snapshot.groups().map(|(_, group)| group);
        let groups: Vec<_> = groups.filter(|group| rules::is_rebalancing(&group.state)).collect();
        if groups.is_empty() {
            return;
        }

        let commits = groups.iter().flat_map(|group| &group.commits);
        let partitions: BTreeSet<_> =
            commits.filter_map(|commit| self.id_of(&commit.topic, commit.index)).collect();
        let names: Vec<_> = groups
            .iter()
            .take(GROUPS_MAX)
            .map(|group| format!("{:.NAME_CHARS_MAX$}", group.name))
            .collect();
        let message = format!("Groups are rebalancing ({}): {}", groups.len(), names.join(", "));
        self.add(Check::GroupRebalancing, None, message, partitions.into_iter().collect());
    }

    fn check_overtaken_groups(&mut self) {
        let snapshot = self.snapshot;
        let deleted_unread = |commit: &CommitReport| {
            let topic = snapshot.view.image.topic(&commit.topic)?;
            let leader = topic.partition(commit.index)?.leader;
            let log_start = replica(&snapshot.reports, leader, topic.id, commit.index)?.log_start;
            let count = rules::deleted_unread(commit.offset, log_start);
            (count > 0).then_some((PartitionId::new(topic.id, commit.index), count))
        };

        let mut partitions = BTreeSet::new();
        let mut names = Vec::new();
        for (_, group) in snapshot.groups() {
            let mut records = 0_i64;
            for (partition, count) in group.commits.iter().filter_map(deleted_unread) {
                partitions.insert(partition);
                records = records.saturating_add(count);
            }
            if records > 0 {
                names.push(format!("{:.NAME_CHARS_MAX$} ({records} records)", group.name));
            }
        }
        if names.is_empty() {
            return;
        }

        let count = names.len();
        names.truncate(GROUPS_MAX);
        let names = names.join(", ");
        let message = format!("Groups have lost records that they had not read ({count}): {names}");
        self.add(Check::GroupOvertaken, None, message, partitions.into_iter().collect());
    }

    fn id_of(&self, topic: &str, index: i32) -> Option<PartitionId> {
        Some(PartitionId::new(self.snapshot.view.image.topic(topic)?.id, index))
    }

    fn check_node(&mut self, id: BrokerId, report: &NodeReport) {
        if !report.is_serving || self.snapshot.is_fenced(id) {
            let check = if report.is_serving { Check::BrokerDown } else { Check::NotServing };
            let message = format!("Node {id} is running but does not serve clients.");
            self.add(check, Some(id), message, self.replicas_of(id));
        }

        if let Some(check) = rules::certificate(report.certificate_expiry_ms, sys::now().wall.0) {
            let message = if check == Check::CertificateExpired {
                format!("A certificate of node {id} has expired.")
            } else {
                format!("A certificate of node {id} expires within {EXPIRY_DAYS} days.")
            };
            self.add(check, Some(id), message, Affected::new());
        }

        if report.has_more_groups {
            let message = format!(
                "Node {id} omits groups or their partitions, because of millrace.group.metrics.max."
            );
            self.add(Check::Incomplete, Some(id), message, Affected::new());
        }
    }

    fn check_disks(&mut self, id: BrokerId, report: &NodeReport) {
        for (index, dir) in (0..).zip(&report.log_dirs) {
            let Some(check) = rules::disk(dir.free, dir.size) else { continue };
            let message = if check == Check::DiskFull {
                format!("Node {id} has almost no free space in {}.", dir.path)
            } else {
                format!("Node {id} has less than {FREE_PERCENT}% free space in {}.", dir.path)
            };

            let stored = report.topics.iter().flat_map(|topic| {
                let replicas =
                    topic.replicas.iter().filter(move |replica| replica.log_dir_index == index);
                replicas.map(|replica| PartitionId::new(topic.topic_id, replica.index))
            });
            self.add(check, Some(id), message, stored.collect());
        }
    }

    /// Adds the problems that a node has found itself.
    fn add_findings(&mut self, id: BrokerId, report: &NodeReport) {
        for finding in &report.findings {
            let check = AnyCheck::of_finding(&finding.check);
            let partitions = if NODE_WIDE.map(AnyCheck::from).contains(&check) {
                self.replicas_of(id)
            } else {
                let named = finding.partitions.iter();
                named
                    .filter_map(|partition| self.id_of(&partition.topic, partition.index))
                    .collect()
            };
            self.add(check, Some(id), format!("Node {id} has {}.", finding.summary), partitions);
        }

        // An older node sends no id, and its faults only as text.
        if report.node_id < 0 {
            for fault in &report.faults {
                let check = check_of_fault(fault).unwrap_or(Check::Incomplete);
                self.add(check, Some(id), format!("Node {id} has {fault}."), Affected::new());
            }
        }
    }
}

/// Whether an election could return the partition to its preferred leader.
fn needs_election(partition: &Partition) -> bool {
    !partition.is_reassigning()
        && partition.replicas.first().is_some_and(|first| *first != partition.leader)
}

/// Returns the replicas without those that a move adds.
pub(super) fn established(partition: &Partition) -> impl Iterator<Item = &BrokerId> {
    partition.replicas.iter().filter(|id| !partition.adding_replicas.contains(id))
}

/// Whether a move waits for a broker that is down.
pub(super) fn is_blocked(snapshot: &Snapshot, partition: &Partition) -> bool {
    let is_down =
        |id: &BrokerId| snapshot.view.image.broker(*id).is_none_or(|broker| broker.fenced);
    partition.adding_replicas.iter().any(is_down)
}

fn is_throttled(overrides: &Overrides) -> bool {
    overrides.iter().any(|(name, list)| name.ends_with(".throttled.replicas") && !list.is_empty())
}
