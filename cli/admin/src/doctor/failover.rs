//! Names the nodes that have not made the failover checks, and checks the defaults for new topics.

use std::collections::BTreeSet;

use millrace_cli_base::cluster::{Cluster, node_of};
use millrace_cli_base::config::{self, MIN_ISR, Resource};
use millrace_collections::CollectTree as _;
use millrace_net::ErrorCode;
use millrace_net::messages::describe_configs::DescribeConfigsResourceResult;
use millrace_status::{Check, Scope};

use super::report::Report;
use super::snapshot::{ClusterState, Outcome};

/// Each of these settings fails its check if it is 1 in a cluster of three or more nodes.
const DEFAULTS: [(&str, Check); 2] =
    [("default.replication.factor", Check::DefaultSingleReplica), (MIN_ISR, Check::DefaultMinIsr)];

/// Requests a broker's defaults for new topics.
pub(super) fn request_defaults(
    cluster: &mut Cluster,
    id: i32,
) -> Outcome<Vec<DescribeConfigsResourceResult>> {
    let keys = DEFAULTS.map(|(key, _)| key.to_owned());
    config::describe(cluster, &Resource::broker(id), Some(keys.into()))
}

/// Names the nodes that could not make all checks, and the partitions that this user does not see.
pub(super) fn require_reports(report: &mut Report, cluster: &ClusterState) {
    let node_checks = Check::all_in(Scope::Failover);

    let mut partition_counts = Vec::new();
    for (id, broker) in cluster.reached() {
        let query = format!("failover checks of broker {id}");
        let Some(node) = require_if_allowed(report, &query, &node_checks, &broker.failover) else {
            continue;
        };
        let Some(failover) = node.as_ref().and_then(|node| node.failover.as_ref()) else {
            report.skip(&query, &node_checks, "Apache Kafka and an older Millrace lack them");
            continue;
        };

        partition_counts.push(failover.partition_count);
        if failover.lacks_peer_settings {
            let checks = [Check::SettingsDiffer, Check::CertificateIssuerDiffers];
            report.skip(&query, &checks, "another broker is Apache Kafka or an older Millrace");
        }
    }

    let visible = cluster.partitions.len() as i64;
    if let Some(all) = partition_counts.into_iter().min().filter(|all| *all > visible) {
        let checks = [Check::PartitionOffline, Check::UnderMinIsr, Check::SingleReplica];
        let subject = format!("{} partitions", all - visible);
        report.skip(&subject, &checks, "they are new, or this user may not describe their topics");
        report.evidence.mark_incomplete();
    }

    for id in cluster.voter_ids().filter(|id| !cluster.brokers.contains_key(id)) {
        let query = format!("failover checks of node {id}");
        report.skip(&query, &node_checks, "clients cannot reach this node");
    }
}

/// Reports the defaults that suit only a cluster of one or two nodes.
pub(super) fn defaults(report: &mut Report, cluster: &ClusterState) {
    let nodes: BTreeSet<_> = cluster.brokers.keys().copied().map(node_of).collect_tree();
    if nodes.len() < 3 {
        return;
    }

    let checks = DEFAULTS.map(|(_, check)| check);
    let mut seen = BTreeSet::new();
    for (id, broker) in cluster.reached() {
        if !seen.insert(node_of(id)) {
            continue;
        }

        let query = format!("settings of broker {id}");
        let entries = require_if_allowed(report, &query, &checks, &broker.defaults);
        for entry in entries.into_iter().flatten() {
            if let Some((_, check)) = DEFAULTS.iter().find(|(key, _)| *key == entry.name)
                && entry.value.as_deref() == Some("1")
            {
                report.add(*check, format_args!("broker {id}"));
            }
        }
    }
}

/// Like [`Report::require`], but a user who has only the permissions for the other checks gets no
/// warning.
fn require_if_allowed<'a, T>(
    report: &mut Report,
    query: &str,
    dependent: &[Check],
    outcome: &'a Outcome<T>,
) -> Option<&'a T> {
    if let Err(error) = outcome
        && error.code == Some(ErrorCode::ClusterAuthorizationFailed)
    {
        report.skip(query, dependent, "this user lacks DescribeConfigs on the cluster");
        return None;
    }
    report.require(query, dependent, outcome)
}

#[cfg(test)]
mod tests {
    use millrace_cli_base::error::CliError;
    use millrace_status::report::NodeReport;
    use millrace_status::survival::Survival;

    use super::*;

    fn report_of(cluster: &ClusterState) -> Report {
        crate::doctor::check_cluster(cluster, 0)
    }

    #[test]
    fn a_node_that_cannot_be_checked_leaves_survival_unknown_without_a_warning() {
        let mut cluster = ClusterState::with_brokers(3);
        assert_eq!(report_of(&cluster).evidence.verdict(), Survival::Yes);

        let denied = CliError::broker("", ErrorCode::ClusterAuthorizationFailed.code(), None);
        let of_older_node = Some(NodeReport { node_id: 2, ..NodeReport::default() });
        for outcome in [Ok(None), Ok(of_older_node), Err(denied)] {
            cluster.brokers.get_mut(&2).unwrap().failover = outcome;
            let report = report_of(&cluster);
            assert!(report.failed(true).is_empty());
            assert_eq!(report.evidence.verdict().known(), None);
        }
    }

    #[test]
    fn hidden_partitions_leave_survival_unknown() {
        let mut cluster = ClusterState::with_brokers(3);
        for broker in cluster.brokers.values_mut() {
            let report = broker.failover.as_mut().unwrap().as_mut().unwrap();
            report.failover.as_mut().unwrap().partition_count = 1;
        }
        assert_eq!(report_of(&cluster).evidence.verdict().known(), None);
    }

    #[test]
    fn a_single_broker_or_too_few_voters_do_not_survive() {
        assert_eq!(
            report_of(&ClusterState::with_brokers(1)).evidence.verdict().known(),
            Some(false)
        );

        let mut cluster = ClusterState::with_brokers(3);
        cluster.quorum.as_mut().unwrap().current_voters.truncate(1);
        assert_eq!(report_of(&cluster).evidence.verdict(), Survival::No("few-voters".to_owned()));
    }

    #[test]
    fn defaults_of_one_are_reported_from_three_nodes() {
        for (brokers, value, expected) in [(2, "1", 0), (3, "1", 2), (3, "2", 0)] {
            let entries = DEFAULTS.map(|(key, _)| DescribeConfigsResourceResult {
                name: key.to_owned(),
                value: Some(value.to_owned()),
                ..Default::default()
            });
            let mut cluster = ClusterState::with_brokers(brokers);
            cluster.brokers.get_mut(&2).unwrap().defaults = Ok(entries.into());

            let mut report = Report::default();
            defaults(&mut report, &cluster);
            assert_eq!(report.failed(true).len(), expected, "{brokers} {value}");
        }
    }
}
