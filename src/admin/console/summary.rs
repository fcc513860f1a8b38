//! Renders `/cluster`: the nodes, the controller, the totals, and the problems that need attention.

use millrace_net::messages::api_versions::NodeReport;
use millrace_replication::BrokerId;
use millrace_uring::sys;
use serde_json::{Value, json};

use super::lists::figure_columns;
use super::query::{Query, QueryError};
use super::snapshot::{Figures, Snapshot};
use crate::admin::peers::{Missing, Outcome, route};

const DAY_MS: i64 = 86_400_000;
/// These two thresholds equal those in `deploy/monitoring/alerts.yml`.
const EXPIRY_DAYS: i64 = 14;
const FREE_PERCENT: i64 = 10;

#[derive(Default)]
struct Problems {
    critical: Vec<String>,
    warnings: Vec<String>,
}

pub(super) fn summary(snapshot: &Snapshot, _: &Query) -> Result<Value, QueryError> {
    let mut sum = Figures::default();
    for (_, figures) in &snapshot.topics {
        sum.add(figures);
    }
    let Problems { critical, warnings } = problems(snapshot, &sum);
    let nodes = snapshot.reports.iter().map(|(id, outcome)| node(snapshot, *id, outcome));

    let mut object = json!({
        "cluster_id": &*snapshot.view.id,
        "node": snapshot.setup.node_id,
        "controller": snapshot.view.controller.map(|id| id.0),
        "epoch": snapshot.view.epoch,
        "voters": snapshot.view.voters.len(),
        "voters_reachable": snapshot.view.voters_reachable,
        "critical": critical,
        "warnings": warnings,
        "nodes": nodes.collect::<Value>(),
        "topics": snapshot.topics.len(),
    });

    // A column reads a pair of a row and its figures. The cluster's totals have no row.
    for (name, value) in figure_columns() {
        object[name] = value(&((), sum)).into();
    }
    Ok(object)
}

fn node(snapshot: &Snapshot, id: BrokerId, outcome: &Outcome) -> Value {
    let broker = snapshot.view.image.broker(id);
    let report = outcome.as_ref().ok();
    let state = match outcome {
        Err(Missing::Unreachable(_)) => "unreachable",
        Ok(report) if !report.is_serving => "not serving",
        _ if snapshot.is_fenced(id) => "fenced",
        _ if broker.is_some_and(|broker| broker.in_controlled_shutdown) => "stopping",
        Err(Missing::Unreported(_)) => "no report",
        Ok(_) => "up",
    };

    let if_known = |bytes: i64| (bytes >= 0).then_some(bytes);
    let dirs = report.iter().flat_map(|report| &report.log_dirs);
    let dirs = dirs.map(
        |dir| json!({ "path": dir.path, "bytes": if_known(dir.size), "bytes_free": if_known(dir.free) }),
    );
    let figures = snapshot.nodes.get(&id).copied().unwrap_or_default();

    json!({
        "node": id.0,
        "state": state,
        "address": route(&snapshot.setup, &snapshot.view, id).map(|(_, address)| address),
        "rack": broker.and_then(|broker| broker.rack.as_ref()),
        "broker": broker.is_some(),
        "voter": snapshot.view.voters.iter().any(|voter| voter.id == id),
        "controller": snapshot.view.controller == Some(id),
        "version": report.map(|report| &report.release),
        "replicas": figures.replicas,
        "leaders": figures.leaders,
        "disk_bytes": figures.disk,
        "bytes_in_per_second": figures.bytes_in,
        "bytes_out_per_second": figures.bytes_out,
        "log_dirs": dirs.collect::<Value>(),
    })
}

fn problems(snapshot: &Snapshot, sum: &Figures) -> Problems {
    const OUTDATED: &str =
        "Failed leaders cannot be replaced, and the metadata shown here may be outdated.";
    let mut problems = Problems::default();

    let voters = snapshot.view.voters.len();
    match snapshot.view.voters_reachable {
        Some(reached) if reached <= voters / 2 => problems.critical.push(format!(
            "The quorum is lost, or this node is cut off: it reaches {reached} of {voters} voters. {OUTDATED}"
        )),
        _ if snapshot.view.controller.is_none() => {
            problems.critical.push(format!("This node reaches no active controller. {OUTDATED}"));
        }
        Some(reached) if reached < voters && reached == voters / 2 + 1 => problems.warnings.push(format!(
            "Only {reached} of {voters} voters are reachable. The quorum cannot lose another one."
        )),
        _ => {}
    }

    let Figures { partitions, offline, under_replicated, .. } = *sum;
    if offline > 0 {
        problems
            .critical
            .push(format!("No leader is available for {offline} of {partitions} partitions."));
    }
    if under_replicated > 0 {
        problems.warnings.push(format!(
            "Replicas are out of sync in {under_replicated} of {partitions} partitions."
        ));
    }

    for (id, outcome) in &snapshot.reports {
        match outcome {
            Ok(report) => problems.check_node(*id, report, snapshot.is_fenced(*id)),
            Err(Missing::Unreachable(reason)) => {
                problems.critical.push(format!(
                    "Node {id} is unreachable, so its figures are missing: {reason}."
                ));
            }
            Err(Missing::Unreported(reason)) => {
                problems
                    .warnings
                    .push(format!("The figures and groups of node {id} are missing: {reason}."));
            }
        }
    }

    problems
}

impl Problems {
    fn check_node(&mut self, id: BrokerId, report: &NodeReport, is_fenced: bool) {
        if !report.is_serving || is_fenced {
            self.critical.push(format!("Node {id} is running but does not serve clients."));
        }
        self.critical.extend(report.faults.iter().map(|fault| format!("Node {id} has {fault}.")));

        for dir in &report.log_dirs {
            // The sizes of an offline directory are negative.
            if dir.free >= 0 && dir.free < dir.size / 100 * FREE_PERCENT {
                self.warnings.push(format!(
                    "Node {id} has less than {FREE_PERCENT}% free space in {}.",
                    dir.path
                ));
            }
        }

        let has_certificate = report.certificate_expiry_ms >= 0;
        let remaining_ms = report.certificate_expiry_ms.saturating_sub(sys::now().wall.0);
        if has_certificate && remaining_ms < 0 {
            self.critical.push(format!("A certificate of node {id} has expired."));
        } else if has_certificate && remaining_ms < EXPIRY_DAYS * DAY_MS {
            self.warnings
                .push(format!("A certificate of node {id} expires within {EXPIRY_DAYS} days."));
        }

        if report.has_more_groups {
            self.warnings.push(format!(
                "Node {id} omits groups or their partitions, because of millrace.group.metrics.max."
            ));
        }
    }
}
