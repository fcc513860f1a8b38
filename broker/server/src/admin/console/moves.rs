//! Renders the moves between nodes and between disks, and the state of the balancer.

use millrace_replication::BrokerId;
use millrace_replication::image::{Partition, Topic};
use millrace_status::report::DirMoveReport;
use serde_json::{Value, json};

use super::query::{Column, Query, QueryError};
use super::snapshot::{Snapshot, received};
use super::view::established;
use crate::admin::peers::replica;

struct Move<'a> {
    topic: &'a str,
    index: i32,
    kind: Kind<'a>,
    size: Option<i64>,
    copied: Option<i64>,
}

enum Kind<'a> {
    BetweenNodes(&'a Partition),
    BetweenDisks(BrokerId, &'a DirMoveReport),
}

/// Lists the partitions that are moving between nodes, or between the disks of one node.
pub(super) fn moves(snapshot: &Snapshot, query: &Query) -> Result<Value, QueryError> {
    let reassigned = snapshot.partitions().filter(|(_, partition)| partition.is_reassigning());
    let mut rows: Vec<_> =
        reassigned.map(|(topic, partition)| between_nodes(snapshot, topic, partition)).collect();
    for (id, report) in received(&snapshot.reports) {
        rows.extend(report.dir_moves.iter().filter_map(|report| {
            Some(Move {
                topic: &snapshot.view.image.topic_by_id(report.topic_id)?.name,
                index: report.index,
                kind: Kind::BetweenDisks(id, report),
                size: Some(report.size),
                copied: Some(report.copied),
            })
        }));
    }
    rows.retain(|row| query.matches(query.topic.as_deref(), row.topic));

    let columns: [Column<Move<'_>>; 2] =
        [("size_bytes", |row| row.size), ("copied_bytes", |row| row.copied)];
    query.page_by_topic(rows.into_iter(), |row| row.topic, &columns, |row| describe(snapshot, row))
}

/// The progress is that of the slowest new replica, in the original bytes that it fetches.
fn between_nodes<'a>(snapshot: &Snapshot, topic: &'a Topic, partition: &'a Partition) -> Move<'a> {
    let size = |node: &BrokerId| {
        let stored = replica(&snapshot.reports, *node, topic.id, partition.index)?.size;
        Some(stored.saturating_add(snapshot.saved_bytes(*node, topic, partition.index)?))
    };
    Move {
        topic: &topic.name,
        index: partition.index,
        kind: Kind::BetweenNodes(partition),
        size: size(&partition.leader),
        copied: partition.adding_replicas.iter().map(size).min().flatten(),
    }
}

fn describe(snapshot: &Snapshot, row: &Move<'_>) -> Value {
    let mut object = match row.kind {
        Kind::BetweenNodes(partition) => {
            let kept =
                partition.replicas.iter().filter(|id| !partition.removing_replicas.contains(id));
            let is_down =
                |id: &BrokerId| snapshot.view.image.broker(*id).is_none_or(|broker| broker.fenced);
            json!({
                "from": established(partition).map(|id| id.0).collect::<Value>(),
                "to": kept.map(|id| id.0).collect::<Value>(),
                "blocked": partition.adding_replicas.iter().any(is_down),
            })
        }
        Kind::BetweenDisks(id, report) => json!({
            "from": [id.0],
            "to": [id.0],
            "from_dir": report.source,
            "to_dir": report.destination,
            "blocked": false,
        }),
    };

    object["topic"] = row.topic.into();
    object["partition"] = row.index.into();
    object
}

/// Renders the mode and the figures of the balancer, which runs on the active controller.
pub(super) fn balancer(snapshot: &Snapshot, _: &Query) -> Result<Value, QueryError> {
    let controller =
        received(snapshot.details()).find(|(id, _)| snapshot.view.controller == Some(*id));
    let Some((_, report)) = controller else { return Ok(json!({ "mode": null })) };

    let mode = report.settings.iter().find(|setting| setting.name == "millrace.balancer.mode");
    let mut object = json!({ "mode": mode.map(|setting| &setting.value) });
    for figure in &report.balancer {
        object[&figure.name] = figure.value.into();
    }
    Ok(object)
}
