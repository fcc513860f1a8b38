//! Collects the problems that only a node itself can see, from its report or from its metrics.

use std::collections::{BTreeMap, BTreeSet};

use millrace_cli_base::cluster::Cluster;
use millrace_net::messages::api_versions::{ApiVersionsRequest, FindingReport, NodeReport};
use millrace_status::{AnyCheck, Check, Scope, rules};
use millrace_text::format_timestamp;

use super::report::Report;
use super::snapshot::{ClusterState, Outcome, Snapshot};
use crate::node_report;

/// A subject names at most this many partitions.
const PARTITIONS_MAX: usize = 20;
const NO_REPORT: &str = "Apache Kafka sends no report, and an older Millrace only through --admin";
const NOT_REACHED: &str = "clients cannot reach this node, so only --admin can show its faults";

/// Each of these metrics of the admin port shows a problem if it is above zero.
const METRICS: &[(&str, Check)] = &[
    ("millrace_log_dirs_stalled", Check::DiskStalled),
    ("millrace_shards_stalled", Check::ShardStalled),
    ("millrace_broker_unreachable", Check::BrokerUnreachable),
    ("millrace_disk_full", Check::DiskFull),
    ("millrace_logs_failed_total", Check::LogFailed),
    ("millrace_segments_corrupt", Check::SegmentCorrupt),
    ("millrace_compaction_uncleanable_partitions", Check::CompactionFailed),
    ("millrace_tier_replaced", Check::ClusterReplaced),
    ("millrace_tier_unreadable_partitions", Check::TieredRecordsUnreadable),
    ("millrace_tier_failing", Check::ObjectStoreFailing),
    ("millrace_mirror_partitions_failed", Check::MirrorFailed),
    ("millrace_mirror_partitions_stalled", Check::MirrorStalled),
    ("millrace_mirror_sync_errors", Check::MirrorIncomplete),
    ("millrace_produce_rejections_by_client_total", Check::RecordsRejected),
    ("millrace_topic_refusals_by_client_total", Check::TopicRefused),
];

/// Requests a node's findings.
pub(super) fn request(cluster: &mut Cluster) -> Outcome<Option<NodeReport>> {
    let wanted = ApiVersionsRequest { wants_health: true, ..ApiVersionsRequest::default() };
    node_report::request(&mut cluster.bootstrap, wanted)
}

/// Reports the findings of each node, and names the nodes that sent none.
pub(super) fn nodes(report: &mut Report, cluster: &ClusterState, now_ms: i64) {
    let mut checks: Vec<_> =
        AnyCheck::shared().filter(|check| check.scope() == Scope::Node).collect();

    let registered = cluster.registered.iter().flatten().map(|broker| broker.broker_id);
    let voters = cluster.quorum.iter().flat_map(|quorum| &quorum.current_voters);
    let mut unreached: BTreeSet<_> =
        registered.chain(voters.map(|voter| voter.replica_id)).collect();
    unreached.extend(cluster.brokers.keys());

    let mut reported = BTreeMap::new();
    for (id, broker) in cluster.brokers.iter().filter(|(_, broker)| cluster.reaches(broker)) {
        unreached.remove(id);
        match report.require(format!("report of broker {id}"), &checks, &broker.health) {
            Some(None) => report.skip(format_args!("broker {id}"), &checks, NO_REPORT),
            // A node can have a broker id for each shard.
            Some(Some(health)) if !reported.contains_key(&health.node_id) => {
                reported.insert(health.node_id, health.findings.as_slice());

                // `nodes::brokers` reports the certificates that this connection has shown, so only
                // the expiry of another one is reported here.
                let expiry_ms = health.certificate_expiry_ms;
                let mut shown = broker.identity.iter().flat_map(|identity| &identity.certificates);
                if let Some(check) = rules::certificate(expiry_ms, now_ms)
                    && shown.all(|certificate| certificate.not_after.0 != expiry_ms)
                {
                    let end = format_timestamp(expiry_ms);
                    report.add(check, format_args!("broker {id}: another listener, until {end}"));
                }
            }
            Some(Some(_)) | None => {}
        }
    }
    add_findings(report, &reported);

    // The checks of disks and certificates also need a connection to the node.
    checks.extend(
        [
            Check::LogDirOffline,
            Check::DiskFull,
            Check::DiskLow,
            Check::CertificateExpired,
            Check::CertificateExpiring,
        ]
        .map(AnyCheck::from),
    );
    for id in unreached {
        report.skip(format_args!("node {id}"), &checks, NOT_REACHED);
    }
}

/// Adds each node's first finding of a check before any node's second. A node lists its worst
/// first, and the text report is shortened, so one node's long list would hide those of the others.
fn add_findings(report: &mut Report, by_node: &BTreeMap<i32, &[FindingReport]>) {
    let mut ranked = Vec::new();
    for (node, findings) in by_node {
        let mut counts: BTreeMap<&str, usize> = BTreeMap::new();
        for finding in *findings {
            let rank = counts.entry(&finding.check).or_default();
            ranked.push((*rank, *node, finding));
            *rank += 1;
        }
    }

    ranked.sort_by_key(|(rank, ..)| *rank);
    for (_, node, finding) in ranked {
        add_finding(report, node, finding);
    }
}

fn add_finding(report: &mut Report, node: i32, finding: &FindingReport) {
    let named = finding.partitions.iter().take(PARTITIONS_MAX);
    let mut names: Vec<_> =
        named.map(|partition| format!("{}:{}", partition.topic, partition.index)).collect();
    if finding.partitions.len() > PARTITIONS_MAX {
        names.push(format!("and {} more", finding.partitions.len() - PARTITIONS_MAX));
    }

    let check = AnyCheck::of_finding(&finding.check);
    let separator = if names.is_empty() { "" } else { "; partitions " };
    report.add(
        check,
        format_args!("node {node} has {}{separator}{}", finding.summary, names.join(", ")),
    );
}

/// Reports the faults in the metrics of the admin ports.
pub(super) fn metrics(report: &mut Report, snapshot: &Snapshot) {
    let checks: Vec<_> = METRICS.iter().map(|(_, check)| *check).collect();
    for (address, text) in &snapshot.metrics {
        let text = report.require("admin port", &checks, text);
        for line in text.into_iter().flat_map(|text| text.lines()) {
            // A sample is `name value` or `name{labels} value`.
            let name = line.split(['{', ' ']).next();
            let Some((_, check)) = METRICS.iter().find(|(metric, _)| Some(*metric) == name) else {
                continue;
            };
            let value = line.rsplit(' ').next().and_then(|value| value.parse::<f64>().ok());
            if value.is_some_and(|value| value > 0.0) {
                report.add(*check, format_args!("{address} reports {line}"));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_metric_above_zero_is_a_problem() {
        let text = "# HELP millrace_disk_full 1\nmillrace_disk_full 0\nmillrace_segments_corrupt{shard=\"1\"} 2\n";
        let snapshot = Snapshot {
            seeds: vec![],
            cluster: None,
            metrics: vec![(String::new(), Ok(text.to_owned()))],
        };

        let mut report = Report::default();
        metrics(&mut report, &snapshot);
        assert_eq!(report.failed(true), ["segment-corrupt"]);
    }

    #[test]
    fn the_worst_finding_of_each_node_comes_first() {
        let finding = |summary: &str| FindingReport {
            check: "records-rejected".to_owned(),
            summary: summary.to_owned(),
            partitions: Vec::new(),
        };
        let first = ["a", "b"].map(finding);
        let second = ["c"].map(finding);

        let mut report = Report::default();
        add_findings(&mut report, &[(1, &first[..]), (2, &second[..])].into());
        assert_eq!(
            report.json()["findings"][0]["subjects"],
            serde_json::json!(["node 1 has a", "node 2 has c", "node 1 has b"])
        );
    }

    #[test]
    fn an_unknown_finding_is_shown_and_a_skipped_check_is_no_problem() {
        let mut report = Report::default();
        report.skip("broker 1", &[Check::HotShard], NO_REPORT);
        report.skip("broker 2", &[Check::HotShard], NO_REPORT);
        assert!(report.failed(true).is_empty());
        assert_eq!(report.json()["unchecked"][0]["subjects"][1], "broker 2");

        let finding = FindingReport {
            check: "new".to_owned(),
            summary: "a new fault".to_owned(),
            partitions: Vec::new(),
        };
        add_finding(&mut report, 3, &finding);
        assert_eq!(report.json()["findings"][0]["subjects"][0], "node 3 has a new fault");
    }
}
