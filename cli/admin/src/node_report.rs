//! Requests the reports of Millrace nodes in private fields of ApiVersions, which other brokers ignore.

use std::collections::BTreeMap;

use millrace_cli_base::cluster::{CLIENT_ID, Cluster};
use millrace_cli_base::error::{CliError, check};
use millrace_cli_base::output;
use millrace_client::Client;
use millrace_net::messages::api_versions::{ApiVersionsRequest, NodeReport};

/// Returns the report that `wanted` selects, or `None` if the broker does not know it.
pub(crate) fn request(
    broker: &mut Client,
    wanted: ApiVersionsRequest,
) -> Result<Option<NodeReport>, CliError> {
    request_as(broker, CLIENT_ID, wanted)
}

/// Like [`request`], for a report that is selected by the name of the client's software.
pub(crate) fn request_as(
    broker: &mut Client,
    software: &str,
    wanted: ApiVersionsRequest,
) -> Result<Option<NodeReport>, CliError> {
    let response = broker.call(&ApiVersionsRequest {
        client_software_name: software.to_owned(),
        client_software_version: env!("CARGO_PKG_VERSION").to_owned(),
        ..wanted
    })?;

    check(broker.address(), response.error_code, None)?;
    // A broker that ignores the field leaves the report empty.
    Ok((!response.report.release.is_empty()).then_some(response.report))
}

/// Like [`request`], but a broker that does not know the report is an error.
pub(crate) fn require(
    cluster: &mut Cluster,
    id: i32,
    wanted: &ApiVersionsRequest,
) -> Result<NodeReport, CliError> {
    request(cluster.node(id)?, wanted.clone())?.ok_or_else(|| {
        CliError::refused(format!(
            "broker {id} sends no such report, because it is Apache Kafka or an older Millrace"
        ))
    })
}

/// Returns the report of each running node, by one of its broker ids. It warns of a node that
/// is down or sends none, and fails if no node does.
pub(crate) fn of_all_nodes(
    cluster: &mut Cluster,
    wanted: &ApiVersionsRequest,
) -> Result<BTreeMap<i32, NodeReport>, CliError> {
    let mut reports: BTreeMap<i32, NodeReport> = BTreeMap::new();
    let mut errors = Vec::new();
    let running = cluster.running()?;
    for &id in &running {
        match require(cluster, id, wanted) {
            // A node can have a broker id for each shard.
            Ok(report) if reports.values().any(|other| other.node_id == report.node_id) => {}
            Ok(report) => drop(reports.insert(id, report)),
            Err(error) => errors.push((id, error)),
        }
    }

    if reports.is_empty() {
        let first = errors.into_iter().next().map(|(_, error)| error);
        return Err(first.unwrap_or_else(|| CliError::unreachable("no broker is running")));
    }
    for (id, error) in errors {
        output::warn(&format!("broker {id} is left out: {}", error.message()));
    }

    // A user who may not list the registered brokers still gets the reports.
    let registered = cluster.bootstrap.describe_cluster().map(|described| described.brokers);
    for broker in registered.unwrap_or_default() {
        if !running.contains(&broker.broker_id) {
            output::warn(&format!("broker {} is left out: it is not running", broker.broker_id));
        }
    }
    Ok(reports)
}

/// Returns the node's id with the name and the value of each named figure of its report.
pub(crate) fn named_figures(report: &NodeReport) -> impl Iterator<Item = (i32, &str, i64)> {
    report.balancer.iter().map(|figure| (report.node_id, figure.name.as_str(), figure.value))
}
