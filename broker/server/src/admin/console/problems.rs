//! Words the diagnosis for the page, and finds the partitions of each problem.

use millrace_replication::BrokerId;
use millrace_status::Check;
use millrace_status::cluster::{Contact, Node};
use millrace_status::diagnosis::{Located, Loss, Subject, diagnose, rank};
use millrace_status::racks::Racks;
use millrace_status::report::{FindingReport, GroupLagReport};
use millrace_status::rules::{EXPIRY_DAYS, FREE_PERCENT};
use millrace_status::survival::Evidence;
use millrace_wire::PartitionId;

use super::snapshot::Snapshot;
use super::view;
use crate::admin::peers::Missing;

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
    pub check: Check,
    pub node: Option<BrokerId>,
    pub message: String,
    pub partitions: Affected,
}

/// Returns the problems, and the evidence for the verdict on failover. Errors precede warnings, and
/// causes their effects.
pub(super) fn find(snapshot: &Snapshot) -> (Vec<Problem>, Evidence) {
    let cluster = view::of(snapshot);
    let diagnosis = diagnose(&cluster);

    let mut list = ProblemList { snapshot, problems: Vec::new() };
    for problem in &diagnosis.problems {
        list.add_diagnosed(problem.check, &problem.subject, &diagnosis.racks);
    }
    list.add_missing_figures();
    (list.problems, diagnosis.evidence)
}

struct ProblemList<'a> {
    snapshot: &'a Snapshot,
    problems: Vec<Problem>,
}

impl ProblemList<'_> {
    /// Adds a problem. Those of one node and check are numbered, which makes their ids unique.
    fn add(&mut self, check: Check, node: Option<i32>, message: String, partitions: Affected) {
        let node = node.map(BrokerId);
        let similar =
            self.problems.iter().filter(|other| other.check == check && other.node == node);
        let id = match node {
            Some(node) => format!("{}.{node}.{}", check.name(), similar.count()),
            None => check.name().to_owned(),
        };

        let position = self.problems.partition_point(|other| rank(other.check) <= rank(check));
        self.problems.insert(position, Problem { id, check, node, message, partitions });
    }

    fn add_diagnosed(&mut self, check: Check, subject: &Subject<'_>, racks: &Racks) {
        match subject {
            Subject::Quorum => self.add(check, None, self.quorum_message(check), Affected::new()),
            Subject::Node(node) => {
                self.add(
                    check,
                    Some(node.id),
                    node_message(check, node),
                    self.replicas_of(node.id),
                );
            }
            Subject::Certificate(Node { id, .. }, _) => {
                let message = if check == Check::CertificateExpired {
                    format!("A certificate of node {id} has expired.")
                } else {
                    format!("A certificate of node {id} expires within {EXPIRY_DAYS} days.")
                };
                self.add(check, Some(*id), message, Affected::new());
            }
            Subject::Disk(node, position) => self.add_disk(check, node, *position),
            Subject::Finding(id, finding) => self.add_finding(check, *id, finding),
            Subject::FailoverFinding(id, finding) => {
                let message = format!("{} Node {id}: {}.", check.problem(), finding.summary);
                self.add(check, Some(*id), message, Affected::new());
            }
            Subject::Partitions(partitions) => self.add_partitions(check, partitions, racks),
            Subject::Groups(groups) => self.add_groups(check, groups),
            Subject::Losses(losses) => self.add_losses(check, losses),
        }
    }

    /// Adds what the page cannot show. The diagnosis knows whether the verdict depends on it.
    fn add_missing_figures(&mut self) {
        for (&BrokerId(id), outcome) in &self.snapshot.reports {
            match outcome {
                Ok(report) if report.has_more_groups => {
                    let message = format!(
                        "Node {id} omits groups or their partitions, because of millrace.group.metrics.max."
                    );
                    self.add(Check::Incomplete, Some(id), message, Affected::new());
                }
                Err(Missing::Unreported(reason)) => {
                    let message =
                        format!("The figures and groups of node {id} are missing: {reason}.");
                    self.add(Check::Incomplete, Some(id), message, self.replicas_of(id));
                }
                Ok(_) | Err(Missing::Unreachable(_)) => {}
            }
        }
    }

    fn quorum_message(&self, check: Check) -> String {
        const OUTDATED: &str =
            "Failed leaders cannot be replaced, and the metadata shown here may be outdated.";
        let view = &self.snapshot.view;
        let voters = view.voters.len();

        match view.voters_reachable {
            _ if check == Check::FewVoters => check.problem().to_owned(),
            Some(reached) if check == Check::VoterDown => {
                let has_spare = reached > voters / 2 + 1;
                let risk = if has_spare { "" } else { " The quorum cannot lose another one." };
                format!("Only {reached} of {voters} voters are reachable.{risk}")
            }
            Some(reached) if reached <= voters / 2 => format!(
                "The quorum is lost, or this node is cut off: it reaches {reached} of {voters} voters. {OUTDATED}"
            ),
            _ => format!("This node reaches no active controller. {OUTDATED}"),
        }
    }

    fn add_disk(&mut self, check: Check, node: &Node<'_>, position: usize) {
        let id = node.id;
        let path = node.disks[position].path;
        let message = if check == Check::DiskFull {
            format!("Node {id} has almost no free space in {path}.")
        } else {
            format!("Node {id} has less than {FREE_PERCENT}% free space in {path}.")
        };

        let stored = node.report.iter().flat_map(|report| &report.topics).flat_map(|topic| {
            let replicas =
                topic.replicas.iter().filter(|replica| replica.log_dir_index == position as i64);
            replicas.map(|replica| PartitionId::new(topic.topic_id, replica.index))
        });
        self.add(check, Some(id), message, stored.collect());
    }

    fn add_finding(&mut self, check: Check, id: i32, finding: &FindingReport) {
        let partitions = if NODE_WIDE.contains(&check) {
            self.replicas_of(id)
        } else {
            let named = finding.partitions.iter();
            named.filter_map(|partition| self.id_of(&partition.topic, partition.index)).collect()
        };
        self.add(check, Some(id), format!("Node {id} has {}.", finding.summary), partitions);
    }

    fn add_partitions(&mut self, check: Check, partitions: &[Located<'_>], racks: &Racks) {
        let count = partitions.len();
        let total: i64 = self.snapshot.topics.iter().map(|(_, figures)| figures.partitions).sum();
        let message = if check == Check::PartitionOffline {
            format!("No leader is available for {count} of {total} partitions.")
        } else if check == Check::UnderReplicated {
            format!("Replicas are out of sync in {count} of {total} partitions.")
        } else if check == Check::RackLoss {
            let losses = racks.losses.iter().filter(|loss| loss.stops_anything());
            let losses: Vec<_> = losses.map(ToString::to_string).collect();
            format!("The cluster depends on a rack: {}.", losses.join("; "))
        } else {
            check.problem().to_owned()
        };

        let ids = partitions
            .iter()
            .filter_map(|(topic, partition)| self.id_of(topic.name, partition.index));
        self.add(check, None, message, ids.collect());
    }

    fn add_groups(&mut self, check: Check, groups: &[&GroupLagReport]) {
        let named = groups.iter().take(GROUPS_MAX);
        let names: Vec<_> = named.map(|group| format!("{:.NAME_CHARS_MAX$}", group.name)).collect();
        let message = format!("Groups are rebalancing ({}): {}", groups.len(), names.join(", "));

        let commits = groups.iter().flat_map(|group| &group.commits);
        let ids = commits.filter_map(|commit| self.id_of(&commit.topic, commit.index));
        self.add(check, None, message, distinct(ids.collect()));
    }

    fn add_losses(&mut self, check: Check, losses: &[Loss<'_>]) {
        let by_group: Vec<_> = losses.chunk_by(|a, b| a.group == b.group).collect();
        let describe = |losses: &&[Loss<'_>]| {
            let records = losses.iter().map(|loss| loss.records).fold(0, i64::saturating_add);
            format!("{:.NAME_CHARS_MAX$} ({records} records)", losses[0].group)
        };
        let names = by_group.iter().take(GROUPS_MAX).map(describe).collect::<Vec<_>>().join(", ");
        let count = by_group.len();
        let message = format!("Groups have lost records that they had not read ({count}): {names}");

        let partitions = losses.iter().map(|loss| loss.partition);
        let ids =
            partitions.filter_map(|(topic, partition)| self.id_of(topic.name, partition.index));
        self.add(check, None, message, distinct(ids.collect()));
    }

    fn replicas_of(&self, node: i32) -> Affected {
        let partitions = self.snapshot.partitions();
        let held = partitions.filter(|(_, partition)| partition.replicas.contains(&BrokerId(node)));
        held.map(|(topic, partition)| PartitionId::new(topic.id, partition.index)).collect()
    }

    fn id_of(&self, topic: &str, index: i32) -> Option<PartitionId> {
        Some(PartitionId::new(self.snapshot.view.image.topic(topic)?.id, index))
    }
}

fn node_message(check: Check, node: &Node<'_>) -> String {
    let id = node.id;
    if check == Check::MissingRack {
        format!("Node {id} has no rack, although others do.")
    } else if let Contact::Unreachable(reason) = node.contact {
        format!("Node {id} is unreachable, so its figures are missing: {reason}.")
    } else if node.report.is_some() {
        format!("Node {id} is running but does not serve clients.")
    } else {
        format!("Node {id} does not serve clients.")
    }
}

fn distinct(mut partitions: Affected) -> Affected {
    partitions.sort_unstable();
    partitions.dedup();
    partitions
}
