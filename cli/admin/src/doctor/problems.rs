//! Words the diagnosis as the subjects of `doctor`'s findings.

use std::collections::BTreeMap;

use indicatif::HumanBytes;
use millrace_cli_base::selector::group_by;
use millrace_status::Check;
use millrace_status::cluster::{Certificate, Cluster, Contact, Node};
use millrace_status::diagnosis::{Located, Loss, Subject, diagnose};
use millrace_status::racks::Racks;
use millrace_status::report::FindingReport;
use millrace_text::{format_timestamp, host_and_port};

use super::report::Report;
use super::snapshot::ClusterState;
use super::view;
use crate::placement::usage::current_replicas;

/// A subject names at most this many partitions.
const PARTITIONS_MAX: usize = 20;

/// Returns a report that has the diagnosis of a cluster.
pub(super) fn diagnosed(state: &ClusterState, now_ms: i64) -> Report {
    let groups = view::groups(state);
    let cluster = view::of(state, &groups, now_ms);
    let diagnosis = diagnose(&cluster);

    let mut report = Report::default();
    for problem in &diagnosis.problems {
        let check = problem.check;
        let subjects = match &problem.subject {
            Subject::Quorum => of_quorum(check, state, &cluster),
            Subject::Node(node) => vec![of_node(check, state, node)],
            Subject::Certificate(node, certificate) => vec![of_certificate(node, *certificate)],
            Subject::Disk(node, position) => vec![of_disk(state, node, *position)],
            Subject::Finding(node, finding) => vec![of_finding(*node, finding)],
            Subject::FailoverFinding(node, finding) => {
                vec![format!("node {node}: {}", finding.summary)]
            }
            Subject::Partitions(_) if check == Check::RackLoss => of_racks(&diagnosis.racks),
            Subject::Partitions(partitions) => of_partitions(check, &cluster, partitions),
            Subject::Groups(groups) => groups.iter().map(|group| group.name.clone()).collect(),
            Subject::Losses(losses) => of_losses(losses),
        };
        for subject in subjects {
            report.add(check, subject);
        }
    }

    report.racks = diagnosis.racks;
    report.evidence = diagnosis.evidence;
    report
}

fn of_quorum(check: Check, state: &ClusterState, cluster: &Cluster<'_>) -> Vec<String> {
    let voters = cluster.voters.as_deref().unwrap_or_default();
    if check == Check::NoController {
        Vec::from_iter(state.missing_controller().map(|error| error.message().to_owned()))
    } else if check == Check::VoterDown {
        let down = voters.iter().filter(|voter| voter.is_down());
        down.map(|voter| format!("node {}, one of {} voters", voter.id, voters.len())).collect()
    } else {
        vec![format!("voters {:?}", Vec::from_iter(voters.iter().map(|voter| voter.id)))]
    }
}

fn of_node(check: Check, state: &ClusterState, node: &Node<'_>) -> String {
    let id = node.id;
    let registered = state.registered.iter().flatten().find(|broker| broker.broker_id == id);
    match (node.contact, registered) {
        _ if check == Check::MissingRack => format!("broker {id}"),
        (Contact::Unreachable(reason) | Contact::WrongAddress(Some(reason)), _) => {
            format!("broker {id}: {reason}")
        }
        (Contact::WrongAddress(None), _) => {
            format!("broker {id}: {} belongs to another cluster", state.brokers[&id].address)
        }
        (_, Some(broker)) => format!("broker {id} at {}", host_and_port(&broker.host, broker.port)),
        (_, None) => format!("broker {id}"),
    }
}

fn of_certificate(node: &Node<'_>, certificate: Certificate<'_>) -> String {
    let end = format_timestamp(certificate.expiry_ms);
    match certificate.subject {
        Some(subject) => format!("broker {}: {subject} is valid until {end}", node.id),
        None => format!("broker {}: another listener, until {end}", node.id),
    }
}

fn of_disk(state: &ClusterState, node: &Node<'_>, position: usize) -> String {
    let disk = &node.disks[position];
    let subject = format!("{} of broker {}", disk.path, node.id);
    if disk.is_offline {
        return subject;
    }

    let dir = state.brokers[&node.id].log_dirs.iter().flatten().nth(position);
    let replicas = dir.map_or_default(current_replicas).into_iter();
    let topics = group_by(replicas.map(|(replica, bytes)| (replica.topic, bytes)));
    let largest = topics.map(|(topic, sizes)| (sizes.iter().sum(), topic)).max();
    let largest = largest.map_or_default(|(bytes, topic)| {
        format!("; its largest topic is {topic} with {}", HumanBytes(bytes))
    });

    let free = HumanBytes(disk.free_bytes as u64);
    let total = HumanBytes(disk.total_bytes as u64);
    format!("{subject} has {free} of {total} free{largest}")
}

fn of_finding(node: i32, finding: &FindingReport) -> String {
    let named = finding.partitions.iter().take(PARTITIONS_MAX);
    let mut names: Vec<_> =
        named.map(|partition| format!("{}:{}", partition.topic, partition.index)).collect();
    if finding.partitions.len() > PARTITIONS_MAX {
        names.push(format!("and {} more", finding.partitions.len() - PARTITIONS_MAX));
    }

    let separator = if names.is_empty() { "" } else { "; partitions " };
    format!("node {node} has {}{separator}{}", finding.summary, names.join(", "))
}

fn of_racks(racks: &Racks) -> Vec<String> {
    racks.losses.iter().filter(|loss| loss.stops_anything()).map(ToString::to_string).collect()
}

fn of_partitions(check: Check, cluster: &Cluster<'_>, partitions: &[Located<'_>]) -> Vec<String> {
    let mut subjects = Vec::new();
    for (topic, partition) in partitions {
        let name = topic.name;
        let index = partition.index;
        if matches!(check, Check::SingleReplica | Check::NoSpareReplica | Check::ThrottleLeft) {
            subjects.push(name.to_owned());
        } else if check == Check::MoveBlocked {
            let down = partition.adding.iter().filter(|id| !cluster.is_live(**id));
            subjects.extend(down.map(|id| format!("{name}:{index} waits for broker {id}")));
        } else {
            subjects.push(format!(
                "{name}:{index} has leader {}, replicas {:?}, in sync {:?}",
                partition.leader,
                partition.replicas,
                cluster.in_sync(partition)
            ));
        }
    }

    // A topic is named once for all its partitions.
    subjects.dedup();
    subjects
}

fn of_losses(losses: &[Loss<'_>]) -> Vec<String> {
    let mut sums: BTreeMap<_, i64> = BTreeMap::new();
    for Loss { group, partition: (topic, _), records } in losses {
        let sum = sums.entry((*group, topic.name)).or_default();
        *sum = sum.saturating_add(*records);
    }

    let describe = |((group, topic), count)| {
        format!("group {group} has lost {count} records of topic {topic}")
    };
    sums.into_iter().map(describe).collect()
}

#[cfg(test)]
mod tests {
    use millrace_cli_base::error::CliError;
    use millrace_wire::TopicPartition;

    use super::*;
    use crate::doctor::check_cluster;

    /// Returns a cluster with one partition, which broker 2 leads although broker 1 is preferred.
    fn cluster_with_isr(isr: &[i32]) -> ClusterState {
        let mut cluster = ClusterState::with_brokers(3);
        let key = TopicPartition { topic: "t".into(), index: 0 };
        let partition = cluster.partitions.entry(key).or_default();
        partition.leader_id = 2;
        partition.replica_nodes = vec![1, 2, 3];
        partition.isr_nodes = isr.to_vec();
        cluster
    }

    #[test]
    fn a_timeout_shows_a_missing_controller_only_on_a_fast_link() {
        for (has_fast_link, survives) in [(true, Some(false)), (false, None)] {
            let mut timeout = CliError::unreachable("no response");
            timeout.is_inconclusive = !has_fast_link;

            let mut cluster = cluster_with_isr(&[1, 2, 3]);
            cluster.has_fast_link = has_fast_link;
            cluster.quorum = Err(timeout.clone());
            cluster.moves = Err(timeout.clone());
            for broker in cluster.brokers.values_mut() {
                broker.identity = Err(timeout.clone());
            }

            let report = check_cluster(&cluster, 0);
            assert_eq!(report.evidence.verdict().known(), survives);
            assert_eq!(report.failed(false).is_empty(), !has_fast_link);
        }
    }

    #[test]
    fn a_partition_at_its_minimum_does_not_survive_another_loss() {
        let report = diagnosed(&cluster_with_isr(&[2]), 0);
        assert_eq!(report.json()["survives_node_loss"], false);
    }

    #[test]
    fn the_finding_of_a_newer_node_is_shown() {
        let mut cluster = ClusterState::with_brokers(3);
        let health = cluster.brokers.get_mut(&3).unwrap().health.as_mut().unwrap();
        health.as_mut().unwrap().findings.push(FindingReport {
            check: "new".to_owned(),
            summary: "a new fault".to_owned(),
            partitions: Vec::new(),
        });

        let report = diagnosed(&cluster, 0).json();
        assert_eq!(report["findings"][0]["subjects"][0], "node 3 has a new fault");
    }
}
