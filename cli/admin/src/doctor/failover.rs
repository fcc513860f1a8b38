//! Collects the results of the failover checks, which the nodes run on request.

use std::collections::BTreeSet;

use millrace_cli_base::cluster::{Cluster, node_of};
use millrace_cli_base::config::{self, MIN_ISR, Resource};
use millrace_net::ErrorCode;
use millrace_net::messages::api_versions::{ApiVersionsRequest, NodeReport};
use millrace_net::messages::describe_configs::DescribeConfigsResourceResult;
use millrace_status::failover::{FailoverCheck, PARTITIONS_FIGURE, REQUEST_NAME};
use millrace_status::{AnyCheck, Check};

use super::report::Report;
use super::snapshot::{ClusterState, Outcome};
use crate::node_report;

const NODE_CHECKS: &[FailoverCheck] = &[
    FailoverCheck::NewConnectionFails,
    FailoverCheck::RestartWouldFail,
    FailoverCheck::CertificateNotLoaded,
    FailoverCheck::SettingsDiffer,
    FailoverCheck::InternalTopicNoSpare,
    FailoverCheck::DefaultNoSpareReplica,
    FailoverCheck::CertificateIssuerDiffers,
    FailoverCheck::CredentialOverridden,
];
/// An older node makes only the others.
const NEWER_CHECKS: &[FailoverCheck] = NODE_CHECKS.split_at(3).1;

/// Each of these settings fails its check if it is 1 in a cluster of three or more nodes.
const DEFAULTS: [(&str, FailoverCheck); 2] = [
    ("default.replication.factor", FailoverCheck::DefaultSingleReplica),
    (MIN_ISR, FailoverCheck::DefaultMinIsr),
];

/// Makes a node try new connections and read its files.
pub(super) fn request(cluster: &mut Cluster) -> Outcome<Option<NodeReport>> {
    node_report::request_as(&mut cluster.bootstrap, REQUEST_NAME, ApiVersionsRequest::default())
}

/// Requests a broker's defaults for new topics.
pub(super) fn request_defaults(
    cluster: &mut Cluster,
    id: i32,
) -> Outcome<Vec<DescribeConfigsResourceResult>> {
    let keys = DEFAULTS.map(|(key, _)| key.to_owned());
    config::describe(cluster, &Resource::broker(id), Some(keys.into()))
}

/// Reports what the nodes have found, and names those that could not try.
pub(super) fn nodes(report: &mut Report, cluster: &ClusterState) {
    report.evidence.add_brokers(cluster.has_several_nodes());

    let mut reported = BTreeSet::new();
    let mut partition_counts = Vec::new();
    for (id, broker) in cluster.brokers.iter().filter(|(_, broker)| cluster.reaches(broker)) {
        let query = format!("failover checks of broker {id}");
        let mut partitions = None;
        match require_if_allowed(report, &query, NODE_CHECKS, &broker.failover) {
            Some(None) => {
                report.skip(query, NODE_CHECKS, "Apache Kafka and an older Millrace lack them");
            }
            Some(Some(node)) => {
                partitions = node.balancer.iter().find(|figure| figure.name == PARTITIONS_FIGURE);
                if partitions.is_none() {
                    report.skip(query, NEWER_CHECKS, "an older Millrace lacks them");
                }

                // A node can have a broker id for each shard.
                if reported.insert(node.node_id) {
                    for finding in &node.findings {
                        let check = AnyCheck::of_finding(&finding.check);
                        let summary = &finding.summary;
                        report.add(check, format_args!("node {}: {summary}", node.node_id));
                    }
                }
            }
            None => {}
        }

        match partitions {
            Some(figure) => partition_counts.push(figure.value),
            None => report.evidence.mark_incomplete(),
        }
    }

    let visible = cluster.partitions.len() as i64;
    if let Some(all) = partition_counts.into_iter().min().filter(|all| *all > visible) {
        let checks = [Check::PartitionOffline, Check::UnderMinIsr, Check::SingleReplica];
        let subject = format_args!("{} partitions", all - visible);
        report.skip(subject, &checks, "they are new, or this user may not describe their topics");
        report.evidence.mark_incomplete();
    }

    let voters = cluster.quorum.iter().flat_map(|quorum| &quorum.current_voters);
    for id in voters.map(|voter| voter.replica_id).filter(|id| !cluster.brokers.contains_key(id)) {
        let query = format_args!("failover checks of node {id}");
        report.skip(query, NODE_CHECKS, "clients cannot reach this node");
        report.evidence.mark_incomplete();
    }
}

/// Reports the defaults that suit only a cluster of one or two nodes.
pub(super) fn defaults(report: &mut Report, cluster: &ClusterState) {
    let nodes: BTreeSet<_> = cluster.brokers.keys().copied().map(node_of).collect();
    if nodes.len() < 3 {
        return;
    }

    let checks = DEFAULTS.map(|(_, check)| check);
    let mut seen = BTreeSet::new();
    for (id, broker) in &cluster.brokers {
        if !cluster.reaches(broker) || !seen.insert(node_of(*id)) {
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
    dependent: &[FailoverCheck],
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
    use millrace_status::survival::Survival;

    use super::*;

    fn report_of(cluster: &ClusterState) -> Report {
        let mut report = Report::default();
        nodes(&mut report, cluster);
        defaults(&mut report, cluster);
        report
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
            broker.failover.as_mut().unwrap().as_mut().unwrap().balancer[0].value = 1;
        }
        assert_eq!(report_of(&cluster).evidence.verdict().known(), None);
    }

    #[test]
    fn a_single_broker_or_too_few_voters_do_not_survive() {
        assert_eq!(
            report_of(&ClusterState::with_brokers(1)).evidence.verdict().known(),
            Some(false)
        );

        let mut report = report_of(&ClusterState::with_brokers(3));
        report.add(Check::FewVoters, "voters [1]");
        assert_eq!(report.evidence.verdict(), Survival::No("few-voters".to_owned()));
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

            assert_eq!(report_of(&cluster).failed(true).len(), expected, "{brokers} {value}");
        }
    }
}
