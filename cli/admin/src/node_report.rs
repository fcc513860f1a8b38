//! Requests the reports of Millrace nodes.

use std::collections::BTreeMap;

use millrace_cli_base::cluster::{CLIENT_ID, Cluster};
use millrace_cli_base::error::{CliError, check};
use millrace_cli_base::output;
use millrace_client::Client;
use millrace_net::messages::api_versions::ApiVersionsRequest;
use millrace_net::messages::node_status::NodeStatusRequest;
use millrace_status::previous::{self, PreviousRequest};
use millrace_status::protocol::{ReportKind, StatusResponse};
use millrace_status::report::NodeReport;

/// Returns a report, or `None` if the broker does not know its kind.
pub(crate) fn request(
    broker: &mut Client,
    kind: ReportKind,
) -> Result<Option<NodeReport>, CliError> {
    send(broker, &kind.request())
}

/// Like [`request`], for a request that has arguments.
pub(crate) fn send(
    broker: &mut Client,
    request: &NodeStatusRequest,
) -> Result<Option<NodeReport>, CliError> {
    let response = if broker.versions().has::<NodeStatusRequest>() {
        StatusResponse::from(broker.call(request)?)
    } else {
        let Some(previous) = PreviousRequest::new(request, greeting()) else { return Ok(None) };
        broker.call(&previous)?
    };

    check(broker.address(), response.error_code, None)?;
    Ok(response.report)
}

/// Whether a broker that has sent no report is Apache Kafka, and not an earlier version of Millrace.
/// Kafka has nothing to report, whereas that version may have compressed segments and own logins.
pub(crate) fn is_kafka(broker: &mut Client) -> bool {
    let response = broker.call(&previous::misrouted_request(greeting()));
    response.is_ok_and(|response| response.error_code == 0)
}

fn greeting() -> ApiVersionsRequest {
    ApiVersionsRequest {
        client_software_name: CLIENT_ID.to_owned(),
        client_software_version: env!("CARGO_PKG_VERSION").to_owned(),
        ..ApiVersionsRequest::default()
    }
}

/// Like [`request`], but a broker that does not know the report is an error.
pub(crate) fn require(
    cluster: &mut Cluster,
    id: i32,
    kind: ReportKind,
) -> Result<NodeReport, CliError> {
    request(cluster.node(id)?, kind)?.ok_or_else(|| {
        CliError::refused(format!(
            "broker {id} sends no such report, because it is Apache Kafka or an older Millrace"
        ))
    })
}

/// Returns the report of each running node, by one of its broker ids. It warns of a node that
/// is down or sends none, and fails if no node does.
pub(crate) fn of_all_nodes(
    cluster: &mut Cluster,
    kind: ReportKind,
) -> Result<BTreeMap<i32, NodeReport>, CliError> {
    let mut reports: BTreeMap<i32, NodeReport> = BTreeMap::new();
    let mut errors = Vec::new();
    let running = cluster.running()?;
    for &id in &running {
        match require(cluster, id, kind) {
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
