//! The diagnosis of a healthy cluster of three nodes, and of that cluster with one change.

use super::*;
use crate::cluster::Disk;
use crate::report::{CommitReport, FailoverReport};
use crate::survival::Survival;

fn reports() -> [NodeReport; 3] {
    let failover = Some(FailoverReport::default());
    [1, 2, 3].map(|node_id| NodeReport {
        node_id,
        failover: failover.clone(),
        ..NodeReport::default()
    })
}

/// Returns the healthy cluster, whose one partition is led by node 1 and starts at offset 10.
fn cluster(reports: &[NodeReport; 3]) -> Cluster<'_> {
    let nodes = reports.iter().map(|report| Node {
        id: report.node_id,
        process: report.node_id,
        registration: Registration::Live,
        report: Some(report),
        failover: Some(report),
        ..Node::default()
    });
    let partition = Partition {
        index: 0,
        leader: 1,
        replicas: vec![1, 2, 3],
        adding: Vec::new(),
        is_moving: false,
        isr: vec![1, 2, 3],
        min_isr: Some(2),
        log_start: Some(10),
    };

    Cluster {
        now_ms: 0,
        nodes: nodes.collect(),
        lacks_controller: false,
        voters: Some([1, 2, 3].map(|id| Voter { id, is_running: Some(true) }).into()),
        topics: vec![Topic { name: "t", is_throttled: false, partitions: vec![partition] }],
        has_moves: Some(false),
        groups: Vec::new(),
    }
}

fn failed(cluster: &Cluster<'_>) -> Vec<Check> {
    diagnose(cluster).problems.iter().map(|problem| problem.check).collect()
}

fn survives(cluster: &Cluster<'_>) -> Option<bool> {
    diagnose(cluster).evidence.verdict().known()
}

#[test]
fn a_healthy_cluster_has_no_problem_and_survives() {
    let reports = reports();
    assert_eq!(failed(&cluster(&reports)), []);
    assert_eq!(survives(&cluster(&reports)), Some(true));
}

#[test]
fn what_the_view_lacks_is_no_problem_and_leaves_the_verdict_unknown() {
    let omissions: [fn(&mut Cluster<'_>); 4] = [
        |cluster| cluster.nodes[1].report = None,
        |cluster| cluster.nodes[1].failover = None,
        |cluster| cluster.voters = None,
        |cluster| cluster.topics[0].partitions[0].min_isr = None,
    ];

    let reports = reports();
    for (number, omit) in omissions.into_iter().enumerate() {
        let mut cluster = cluster(&reports);
        omit(&mut cluster);
        assert_eq!(failed(&cluster), [], "{number}");
        assert_eq!(survives(&cluster), None, "{number}");
    }
}

#[test]
fn uncompared_settings_give_a_yes_only_if_their_check_is_ignored() {
    let mut reports = reports();
    reports[0].failover = Some(FailoverReport { partition_count: 1, lacks_peer_settings: true });

    let cluster = cluster(&reports);
    let mut evidence = diagnose(&cluster).evidence;
    assert_eq!(evidence.verdict().known(), None);

    evidence.ignore(Check::SettingsDiffer);
    assert_eq!(evidence.verdict(), Survival::Yes);
}

#[test]
fn a_fenced_broker_is_down_and_the_rest_has_no_spare() {
    let reports = reports();
    let mut cluster = cluster(&reports);
    cluster.nodes[2] = Node { id: 3, registration: Registration::Fenced, ..Node::default() };
    cluster.voters.as_mut().unwrap()[2].is_running = Some(false);
    cluster.topics[0].partitions[0].isr = vec![1, 2];

    assert_eq!(failed(&cluster), [Check::BrokerDown, Check::VoterDown, Check::UnderReplicated]);
    assert_eq!(survives(&cluster), Some(false));
}

#[test]
fn an_unreachable_leader_counts_as_lost_only_without_a_controller() {
    let reports = reports();
    let mut cluster = cluster(&reports);
    cluster.nodes[0].contact = Contact::Unreachable("refused");
    assert_eq!(failed(&cluster), [Check::BrokerUnreachable]);

    cluster.lacks_controller = true;
    assert_eq!(
        failed(&cluster),
        [Check::NoController, Check::BrokerUnreachable, Check::PartitionOffline]
    );
}

#[test]
fn a_single_process_or_too_few_voters_do_not_survive() {
    let reports = reports();
    let mut cluster = cluster(&reports);
    cluster.voters.as_mut().unwrap().truncate(1);
    assert_eq!(diagnose(&cluster).evidence.verdict(), Survival::No("few-voters".to_owned()));

    for node in &mut cluster.nodes {
        node.process = 1;
    }
    assert_eq!(failed(&cluster), []);
    assert_eq!(survives(&cluster), Some(false));
}

#[test]
fn a_throttle_is_left_only_if_no_move_is_known_to_run() {
    let reports = reports();
    let mut cluster = cluster(&reports);
    cluster.topics[0].is_throttled = true;
    assert_eq!(failed(&cluster), [Check::ThrottleLeft]);

    for has_moves in [Some(true), None] {
        cluster.has_moves = has_moves;
        assert_eq!(failed(&cluster), []);
    }
}

#[test]
fn a_rack_with_most_voters_is_a_problem_without_any_partition() {
    let reports = reports();
    let mut cluster = cluster(&reports);
    cluster.topics.clear();
    for (node, rack) in cluster.nodes.iter_mut().zip(["a", "a", "b"]) {
        node.rack = Some(rack);
    }
    assert_eq!(failed(&cluster), [Check::RackLoss]);
}

#[test]
fn errors_precede_warnings_and_a_certificate_is_reported_once() {
    let mut reports = reports();
    reports[0].certificate_expiry_ms = 1_000;

    let mut cluster = cluster(&reports);
    cluster.nodes[0].certificates.push(Certificate { expiry_ms: 1_000, subject: Some("CN=a") });
    let disk = Disk { path: "/data", is_offline: false, free_bytes: 0, total_bytes: 1 << 40 };
    cluster.nodes[1].disks.push(disk);
    assert_eq!(failed(&cluster), [Check::DiskFull, Check::CertificateExpiring]);
}

#[test]
fn the_worst_finding_of_each_node_comes_first() {
    let finding = |summary: &str| FindingReport::new(Check::RecordsRejected, summary.to_owned());
    let mut reports = reports();
    reports[0].findings = vec![finding("a"), finding("b")];
    reports[1].findings = vec![finding("c")];

    let cluster = cluster(&reports);
    let mut summaries = Vec::new();
    for problem in diagnose(&cluster).problems {
        if let Subject::Finding(_, finding) = problem.subject {
            summaries.push(finding.summary.as_str());
        }
    }
    assert_eq!(summaries, ["a", "c", "b"]);
}

#[test]
fn a_group_has_lost_the_records_below_the_log_start() {
    let commit = CommitReport { topic: "t".to_owned(), offset: 3, ..CommitReport::default() };
    let group = GroupLagReport { commits: vec![commit], ..GroupLagReport::default() };
    let reports = reports();
    let mut cluster = cluster(&reports);
    cluster.groups.push(&group);

    let diagnosis = diagnose(&cluster);
    let Subject::Losses(losses) = &diagnosis.problems[0].subject else { panic!("expected losses") };
    assert_eq!(losses[0].records, 7);
}
