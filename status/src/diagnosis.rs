//! Evaluates a cluster: its nodes and their disks, its quorum, partitions, racks and groups.
//!
//! `doctor`, the admin page and `/failover` all call [`diagnose`], so they cannot disagree about what
//! they have both seen. Each of them only words the problems, and adds those that it alone can see.

#[cfg(test)]
mod tests;

use std::collections::BTreeMap;

use crate::cluster::{Certificate, Cluster, Contact, Node, Partition, Registration, Topic, Voter};
use crate::racks::{RackLoss, Racks};
use crate::report::{FindingReport, GroupLagReport, NodeReport};
use crate::rules::{self, PartitionState};
use crate::survival::Evidence;
use crate::{Check, Severity};

/// The result of [`diagnose`].
pub struct Diagnosis<'a> {
    /// The problems. Errors precede warnings, and causes their effects.
    pub problems: Vec<Problem<'a>>,
    /// What the loss of each rack would stop.
    pub racks: Racks,
    /// What decides whether the cluster would survive the loss of a node.
    pub evidence: Evidence,
}

/// A check that has failed.
pub struct Problem<'a> {
    /// The check.
    pub check: Check,
    /// What has failed it.
    pub subject: Subject<'a>,
}

/// A partition with its topic.
pub type Located<'a> = (&'a Topic<'a>, &'a Partition);

/// The part of a cluster that has a problem.
pub enum Subject<'a> {
    /// The quorum has no leader, lacks running voters, or has too few.
    Quorum,
    /// A node is out of service or has no rack.
    Node(&'a Node<'a>),
    /// A certificate of a node.
    Certificate(&'a Node<'a>, Certificate<'a>),
    /// A log directory of a node, by its position in [`Node::disks`].
    Disk(&'a Node<'a>, usize),
    /// The node with this id has found the problem in itself.
    Finding(i32, &'a FindingReport),
    /// The node with this id has found the problem in its failover checks.
    FailoverFinding(i32, &'a FindingReport),
    /// All partitions that fail the check. The loss of a rack may also stop only the controller.
    Partitions(Vec<Located<'a>>),
    /// All groups that are rebalancing.
    Groups(Vec<&'a GroupLagReport>),
    /// All records that were deleted before a group had read them, in the order of the groups.
    Losses(Vec<Loss<'a>>),
}

/// The records of one partition that a group has lost.
pub struct Loss<'a> {
    /// The name of the group.
    pub group: &'a str,
    /// The partition.
    pub partition: Located<'a>,
    /// The number of records.
    pub records: i64,
}

/// Applies every check that the view allows. What the view lacks leaves the verdict unknown.
pub fn diagnose<'a>(cluster: &'a Cluster<'a>) -> Diagnosis<'a> {
    let racks = Racks::new(cluster.live_brokers().map(|node| (node.id, node.rack)));
    let mut diagnosis = Diagnosis { problems: Vec::new(), racks, evidence: Evidence::default() };
    diagnosis.evidence.add_brokers(cluster.has_several_nodes());

    for node in &cluster.nodes {
        diagnosis.check_contact(node);
        diagnosis.check_certificates(node, cluster.now_ms);
        diagnosis.check_disks(node);
    }
    diagnosis.add_findings(cluster);
    diagnosis.add_failover_findings(cluster);
    diagnosis.check_quorum(cluster);
    diagnosis.check_partitions(cluster);
    diagnosis.check_groups(cluster);
    diagnosis
}

/// Returns the key that orders problems. Errors precede warnings, and causes their effects.
pub fn rank(check: Check) -> (Severity, Check) {
    (check.severity(), check)
}

/// Returns one report of each process, which may have responded under several ids.
fn distinct<'a>(
    cluster: &'a Cluster<'a>,
    report_of: fn(&Node<'a>) -> Option<&'a NodeReport>,
) -> Vec<&'a NodeReport> {
    let mut reports: Vec<&NodeReport> = Vec::new();
    for report in cluster.nodes.iter().filter_map(report_of) {
        if reports.iter().all(|other| other.node_id != report.node_id) {
            reports.push(report);
        }
    }
    reports
}

impl<'a> Diagnosis<'a> {
    fn add(&mut self, check: Check, subject: Subject<'a>) {
        self.evidence.add_failure(check);

        let position = self.problems.partition_point(|other| rank(other.check) <= rank(check));
        self.problems.insert(position, Problem { check, subject });
    }

    fn check_contact(&mut self, node: &'a Node<'a>) {
        let check = match (node.contact, node.registration) {
            (Contact::NotServing, _) => Some(Check::NotServing),
            (Contact::WrongAddress(_), _) => Some(Check::AdvertisedAddress),
            (Contact::Unreachable(_), Registration::Live) => Some(Check::BrokerUnreachable),
            (Contact::Unreachable(_), _) | (_, Registration::Fenced) => Some(Check::BrokerDown),
            (Contact::Unsuspected, Registration::Live | Registration::None) => None,
        };

        // A node that is known to be down has no further problem that could change the verdict.
        let is_down = check == Some(Check::BrokerDown);
        if node.report.is_none() && !is_down {
            self.evidence.mark_incomplete();
        }
        if let Some(check) = check {
            self.add(check, Subject::Node(node));
        }
        if self.racks.missing.contains(&node.id) {
            self.add(Check::MissingRack, Subject::Node(node));
        }
    }

    fn check_certificates(&mut self, node: &'a Node<'a>, now_ms: i64) {
        // The report has the first expiry of all listeners, which the observer may have seen itself.
        let reported = node
            .report
            .filter(|report| report.node_id == node.id)
            .map(|report| Certificate { expiry_ms: report.certificate_expiry_ms, subject: None })
            .filter(|other| node.certificates.iter().all(|seen| seen.expiry_ms != other.expiry_ms));

        for certificate in node.certificates.iter().copied().chain(reported) {
            if let Some(check) = rules::certificate(certificate.expiry_ms, now_ms) {
                self.add(check, Subject::Certificate(node, certificate));
            }
        }
    }

    fn check_disks(&mut self, node: &'a Node<'a>) {
        for (position, disk) in node.disks.iter().enumerate() {
            if disk.is_offline {
                self.add(Check::LogDirOffline, Subject::Disk(node, position));
            } else if let Some(check) = rules::disk(disk.free_bytes, disk.total_bytes) {
                self.add(check, Subject::Disk(node, position));
            }
        }
    }

    /// Adds each node's first finding of a check before any node's second. A node lists its worst
    /// first, and a list may be shortened, so one node's many findings would hide those of the others.
    fn add_findings(&mut self, cluster: &'a Cluster<'a>) {
        let mut rounds: Vec<Vec<_>> = Vec::new();
        for report in distinct(cluster, |node| node.report) {
            let mut counts = [0; Check::ALL.len()];
            for finding in &report.findings {
                let check = finding.failed_check();
                let count = &mut counts[check as usize];
                if *count == rounds.len() {
                    rounds.push(Vec::new());
                }
                rounds[*count].push((check, Subject::Finding(report.node_id, finding)));
                *count += 1;
            }
        }

        for (check, subject) in rounds.into_iter().flatten() {
            self.add(check, subject);
        }
    }

    fn add_failover_findings(&mut self, cluster: &'a Cluster<'a>) {
        for node in cluster.live_brokers() {
            match node.failover.and_then(|report| report.failover.as_ref()) {
                None => self.evidence.mark_incomplete(),
                Some(failover) if failover.lacks_peer_settings => {
                    self.evidence.add_unchecked(Check::SettingsDiffer);
                }
                Some(_) => {}
            }
        }

        for report in distinct(cluster, |node| node.failover) {
            for finding in &report.findings {
                self.add(finding.failed_check(), Subject::FailoverFinding(report.node_id, finding));
            }
        }
    }

    fn check_quorum(&mut self, cluster: &'a Cluster<'a>) {
        if cluster.lacks_controller {
            self.add(Check::NoController, Subject::Quorum);
        }
        let Some(voters) = &cluster.voters else { return self.evidence.mark_incomplete() };

        // Only brokers make the failover checks, because `doctor` cannot reach a dedicated controller.
        if !voters.iter().all(|voter| cluster.is_live(voter.id)) {
            self.evidence.mark_incomplete();
        }

        let down = voters.iter().filter(|voter| voter.is_down()).count();
        self.evidence.add_voters(voters.len() - down, voters.len());

        let is_fenced =
            |id| cluster.node(id).is_some_and(|node| node.registration == Registration::Fenced);
        let may_run = |voter: &&Voter| voter.is_running.unwrap_or_else(|| !is_fenced(voter.id));
        let running: Vec<_> = voters.iter().filter(may_run).map(|voter| voter.id).collect();
        self.racks.add_voters(&running, voters.len());

        if down > 0 && !cluster.lacks_controller {
            self.add(Check::VoterDown, Subject::Quorum);
        }
        if rules::has_few_voters(voters.len(), cluster.has_several_nodes()) {
            self.add(Check::FewVoters, Subject::Quorum);
        }
    }

    /// Adds one problem for each check that any partition fails. The quorum must have been checked.
    fn check_partitions(&mut self, cluster: &'a Cluster<'a>) {
        let rack = |id: &i32| cluster.node(*id).filter(|node| node.is_live())?.rack;
        let has_racks = !self.racks.losses.is_empty();
        let has_several_nodes = cluster.has_several_nodes();

        let mut failed: Vec<Vec<Located<'a>>> = vec![Vec::new(); Check::ALL.len()];
        for topic in &cluster.topics {
            // A throttle is expected while there are moves.
            let is_throttle_left = topic.is_throttled && cluster.has_moves == Some(false);

            for partition in &topic.partitions {
                let Partition { leader, replicas, .. } = partition;
                let isr = cluster.in_sync(partition);
                let state = PartitionState {
                    has_leader: cluster.is_live(*leader) && !cluster.is_lost(*leader),
                    is_leader_preferred: partition.is_moving || replicas.first() == Some(leader),
                    replicas: replicas.len(),
                    in_sync: isr.len(),
                    min_isr: partition.min_isr.unwrap_or(1),
                };
                self.evidence.add_partition(state);
                if partition.min_isr.is_none() {
                    self.evidence.mark_incomplete();
                }

                let is_single_rack = has_racks && rules::is_single_rack(replicas.iter().map(rack));
                let needs_rack = self.racks.add_partition(state, &isr);
                let is_blocked = partition.adding.iter().any(|id| !cluster.is_live(*id));
                let checks = [
                    state.availability(),
                    state.redundancy(has_several_nodes),
                    is_single_rack.then_some(Check::SingleRack),
                    needs_rack.then_some(Check::RackLoss),
                    is_blocked.then_some(Check::MoveBlocked),
                    is_throttle_left.then_some(Check::ThrottleLeft),
                ];
                for check in checks.into_iter().flatten() {
                    failed[check as usize].push((topic, partition));
                }
            }
        }

        let depends_on_rack = self.racks.losses.iter().any(RackLoss::stops_anything);
        for (&check, partitions) in Check::ALL.iter().zip(failed) {
            if !partitions.is_empty() || check == Check::RackLoss && depends_on_rack {
                self.add(check, Subject::Partitions(partitions));
            }
        }
    }

    fn check_groups(&mut self, cluster: &'a Cluster<'a>) {
        let groups = cluster.groups.iter().copied();
        let rebalancing: Vec<_> =
            groups.filter(|group| rules::is_rebalancing(&group.state)).collect();
        if !rebalancing.is_empty() {
            self.add(Check::GroupRebalancing, Subject::Groups(rebalancing));
        }

        let mut topics = BTreeMap::new();
        topics.extend(cluster.topics.iter().map(|topic| (topic.name, topic)));

        let mut losses = Vec::new();
        for group in &cluster.groups {
            losses.extend(group.commits.iter().filter_map(|commit| {
                let topic = *topics.get(commit.topic.as_str())?;
                let found =
                    topic.partitions.binary_search_by_key(&commit.index, |other| other.index);
                let partition = &topic.partitions[found.ok()?];

                let records = rules::deleted_unread(commit.offset, partition.log_start?);
                let loss = Loss { group: &group.name, partition: (topic, partition), records };
                (records > 0).then_some(loss)
            }));
        }
        if !losses.is_empty() {
            self.add(Check::GroupOvertaken, Subject::Losses(losses));
        }
    }
}
