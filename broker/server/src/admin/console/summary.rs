//! Renders `/cluster`: the nodes, the controller, the totals, and the problems that need attention.

use millrace_collections::SharedSort as _;
use millrace_replication::BrokerId;
use millrace_replication::controller::is_internal_topic;
use millrace_shard::settings::topic_config;
use millrace_status::{Check, Scope, Severity};
use serde_json::{Value, json};

use super::lists::figure_columns;
use super::problems::Problem;
use super::query::{Query, QueryError};
use super::snapshot::{Figures, Snapshot};
use crate::admin::peers::{Missing, Outcome, route};

/// The checks whose problems are listed in `warnings`.
const WARNINGS: &[Check] = &[
    Check::VoterDown,
    Check::UnderReplicated,
    Check::DiskLow,
    Check::CertificateExpiring,
    Check::Incomplete,
];
/// The checks of any cluster for which the page needs the nodes' reports.
const FROM_REPORTS: &[Check] = &[
    Check::NotServing,
    Check::BrokerUnreachable,
    Check::CertificateExpired,
    Check::CertificateExpiring,
    Check::LogDirOffline,
    Check::DiskFull,
    Check::DiskLow,
    Check::GroupRebalancing,
];

pub(super) fn summary(snapshot: &Snapshot, _: &Query) -> Result<Value, QueryError> {
    let mut sum = Figures::default();
    for (_, figures) in &snapshot.topics {
        sum.add(figures);
    }

    let messages = |is_listed: fn(Check) -> bool| -> Value {
        let listed = snapshot.problems().iter().filter(|problem| is_listed(problem.check));
        listed.map(|problem| problem.message.as_str()).collect()
    };
    let nodes = snapshot.reports.iter().map(|(id, outcome)| node(snapshot, *id, outcome));
    let verdict = snapshot.evidence().verdict();

    let mut object = json!({
        "cluster_id": &*snapshot.view.id,
        "node": snapshot.setup.node_id,
        "controller": snapshot.view.controller.map(|id| id.0),
        "epoch": snapshot.view.epoch,
        "voters": snapshot.view.voters.len(),
        "voters_reachable": snapshot.view.voters_reachable,
        "critical": messages(is_critical),
        "warnings": messages(|check| WARNINGS.contains(&check)),
        "problems": problems(snapshot),
        "survives_node_loss": verdict.known(),
        "verdict": verdict.to_string(),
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

    // The sums of a node without replicas are known as soon as it reports.
    let zero = report.is_some().then_some(0);
    let empty = Figures { disk: zero, bytes_in: zero, bytes_out: zero, ..Figures::default() };
    let figures = snapshot.nodes.get(&id).copied().unwrap_or(empty);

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

fn problems(snapshot: &Snapshot) -> Value {
    let is_trimmable = |name: &str| {
        let log = topic_config::resolve(&snapshot.setup, &snapshot.view.image, name).log;
        log.cleanup_delete && !log.is_mirrored && !is_internal_topic(name)
    };
    let has_trimmable_topic = !snapshot.problems().is_empty()
        && snapshot.topics.iter().any(|(topic, _)| is_trimmable(&topic.name));

    let describe = |problem: &Problem| {
        json!({
            "id": problem.id,
            "check": problem.check.name(),
            "severity": problem.check.severity().name(),
            "message": problem.message,
            "remedy": problem.check.advice(has_trimmable_topic),
            "node": problem.node.map(|id| id.0),
            "partitions": problem.partitions.len(),
        })
    };
    snapshot.problems().iter().map(describe).collect()
}

/// Whether a problem is listed in `critical`. Monitoring scripts read that field and `warnings`, so
/// their division does not follow the severities, and they have no advice.
fn is_critical(check: Check) -> bool {
    check == Check::MirrorStalled
        || check.severity() == Severity::Error && !WARNINGS.contains(&check)
}

/// Renders `/cluster/checks`: every check with its result.
pub(super) fn checks(snapshot: &Snapshot, query: &Query) -> Result<Value, QueryError> {
    let is_complete = snapshot.reports.values().all(Result::is_ok);
    let has_failover_results = snapshot.failover.as_ref().is_some_and(|round| round.is_complete);

    let result = |check: Check| {
        let lacks_round = check.scope() == Scope::Failover && !has_failover_results;
        let needs_reports =
            matches!(check.scope(), Scope::Node | Scope::Failover) || FROM_REPORTS.contains(&check);
        let needs_voters =
            matches!(check, Check::VoterDown | Check::FewVoters) && snapshot.reports.len() > 1;
        let lacks_voters = needs_voters && snapshot.view.voters.is_empty();

        if snapshot.problems().iter().any(|problem| problem.check == check) {
            "failed"
        } else if check.scope() == Scope::Client || lacks_voters {
            "not checked"
        } else if needs_reports && !is_complete || lacks_round {
            "partly checked"
        } else {
            "passed"
        }
    };

    let mut rows: Vec<_> = Check::ALL.iter().map(|&check| (check, result(check))).collect();
    rows.sort_shared_by_key(|(_, result)| *result != "failed");
    query.page(rows.into_iter(), &[], |(check, result)| {
        json!({
            "check": check.name(),
            "severity": check.severity().name(),
            "problem": check.problem(),
            "result": result,
        })
    })
}
