//! Names the nodes that have not reported their faults, and finds faults in the metrics of admin ports.

use std::collections::BTreeSet;

use millrace_status::{Check, Scope};

use super::report::Report;
use super::snapshot::{ClusterState, Snapshot};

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

/// Names the nodes that have sent no report.
pub(super) fn require_reports(report: &mut Report, cluster: &ClusterState) {
    let mut checks = Check::all_in(Scope::Node);

    let mut unreached = BTreeSet::new();
    unreached.extend(cluster.registered.iter().flatten().map(|broker| broker.broker_id));
    unreached.extend(cluster.voter_ids());
    unreached.extend(cluster.brokers.keys().copied());

    for (id, broker) in cluster.reached() {
        unreached.remove(&id);
        if let Some(None) =
            report.require(&format!("report of broker {id}"), &checks, &broker.health)
        {
            report.skip(&format!("broker {id}"), &checks, NO_REPORT);
        }
    }

    // The checks of disks and certificates also need a connection to the node.
    checks.extend([
        Check::LogDirOffline,
        Check::DiskFull,
        Check::DiskLow,
        Check::CertificateExpired,
        Check::CertificateExpiring,
    ]);
    for id in unreached {
        report.skip(&format!("node {id}"), &checks, NOT_REACHED);
    }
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
    fn a_skipped_check_is_no_problem() {
        let mut report = Report::default();
        report.skip("broker 1", &[Check::HotShard], NO_REPORT);
        report.skip("broker 2", &[Check::HotShard], NO_REPORT);
        assert!(report.failed(true).is_empty());
        assert_eq!(report.json()["unchecked"][0]["subjects"][1], "broker 2");
    }
}
