//! Determines whether the cluster would survive the loss of any one node.

use std::collections::BTreeSet;
use std::fmt;

use millrace_checks::failover::{FailoverCheck, REQUEST_NAME};
use millrace_checks::{AnyCheck, Check};
use millrace_net::ErrorCode;
use millrace_net::messages::api_versions::{ApiVersionsRequest, NodeReport};
use millrace_net::messages::describe_configs::DescribeConfigsResourceResult;

use super::report::Report;
use super::snapshot::{ClusterState, Outcome};
use crate::cluster::{Cluster, node_of};
use crate::config::{self, MIN_ISR, Resource};
use crate::node_report;

const NODE_CHECKS: &[FailoverCheck] = &[
    FailoverCheck::NewConnectionFails,
    FailoverCheck::RestartWouldFail,
    FailoverCheck::CertificateNotLoaded,
];

/// Each of these settings fails its check if it is 1 in a cluster of three or more nodes.
const DEFAULTS: [(&str, FailoverCheck); 2] = [
    ("default.replication.factor", FailoverCheck::DefaultSingleReplica),
    (MIN_ISR, FailoverCheck::DefaultMinIsr),
];

/// With any of these, the loss of some node would stop the controller or a partition.
const FATAL: &[&str] = &[
    Check::AdvertisedAddress.name(),
    Check::NoController.name(),
    Check::FewVoters.name(),
    Check::PartitionOffline.name(),
    Check::UnderMinIsr.name(),
    Check::SingleReplica.name(),
    Check::NoSpareReplica.name(),
    FailoverCheck::NewConnectionFails.name(),
];

/// Whether every partition would still take `acks=all` after the loss of any one node.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Survival {
    Yes,
    No(String),
    Unknown(&'static str),
}

impl Survival {
    /// Draws the conclusion from a finished report.
    pub(super) fn of(report: &Report) -> Self {
        let [errors, findings] = [false, true].map(|is_strict| report.failed(is_strict));
        let fatal = findings.iter().copied().filter(|name| FATAL.contains(name));
        let causes: Vec<_> = fatal.chain(report.lacks_spare.iter().copied()).collect();

        if !causes.is_empty() {
            Self::No(causes.join(", "))
        } else if !errors.is_empty() {
            Self::Unknown("the cluster has errors")
        } else if findings.contains(&Check::Incomplete.name())
            || report.has_skipped(FailoverCheck::NewConnectionFails)
        {
            Self::Unknown("not everything was checked")
        } else {
            Self::Yes
        }
    }

    pub(super) const fn known(&self) -> Option<bool> {
        match self {
            Self::Yes => Some(true),
            Self::No(_) => Some(false),
            Self::Unknown(_) => None,
        }
    }
}

impl fmt::Display for Survival {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("survives the loss of any one node: ")?;
        match self {
            Self::Yes => f.write_str("yes"),
            Self::No(causes) => write!(f, "no ({causes})"),
            Self::Unknown(reason) => write!(f, "unknown ({reason})"),
        }
    }
}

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
    if !cluster.has_several_nodes() {
        report.lacks_spare.insert("only one broker runs");
    }

    let mut reported = BTreeSet::new();
    for (id, broker) in cluster.brokers.iter().filter(|(_, broker)| cluster.reaches(broker)) {
        let query = format!("failover checks of broker {id}");
        match require_if_allowed(report, &query, NODE_CHECKS, &broker.failover) {
            Some(None) => {
                report.skip(query, NODE_CHECKS, "Apache Kafka and an older Millrace lack them");
            }
            // A node can have a broker id for each shard.
            Some(Some(node)) if reported.insert(node.node_id) => {
                for finding in &node.findings {
                    // The finding of a newer node is still shown.
                    let check = FailoverCheck::named(&finding.check)
                        .map_or(Check::Incomplete.into(), AnyCheck::from);
                    report.add(check, format_args!("node {}: {}", node.node_id, finding.summary));
                }
            }
            Some(Some(_)) | None => {}
        }
    }

    let voters = cluster.quorum.iter().flat_map(|quorum| &quorum.current_voters);
    for id in voters.map(|voter| voter.replica_id).filter(|id| !cluster.brokers.contains_key(id)) {
        let query = format_args!("failover checks of node {id}");
        report.skip(query, NODE_CHECKS, "clients cannot reach this node");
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
    use super::*;
    use crate::error::CliError;

    fn report_of(cluster: &ClusterState) -> Report {
        let mut report = Report::default();
        nodes(&mut report, cluster);
        defaults(&mut report, cluster);
        report
    }

    #[test]
    fn a_node_that_cannot_be_checked_leaves_survival_unknown_without_a_warning() {
        let mut cluster = ClusterState::with_brokers(3);
        assert_eq!(Survival::of(&report_of(&cluster)), Survival::Yes);

        let denied = CliError::broker("", ErrorCode::ClusterAuthorizationFailed.code(), None);
        for outcome in [Ok(None), Err(denied)] {
            cluster.brokers.get_mut(&2).unwrap().failover = outcome;
            let report = report_of(&cluster);
            assert!(report.failed(true).is_empty());
            assert_eq!(Survival::of(&report).known(), None);
        }
    }

    #[test]
    fn a_single_broker_or_too_few_voters_do_not_survive() {
        assert_eq!(Survival::of(&report_of(&ClusterState::with_brokers(1))).known(), Some(false));

        let mut report = report_of(&ClusterState::with_brokers(3));
        report.add(Check::FewVoters, "voters [1]");
        assert_eq!(Survival::of(&report), Survival::No("few-voters".to_owned()));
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
