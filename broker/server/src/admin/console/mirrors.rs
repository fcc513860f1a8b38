//! Renders the lists of mirrors and of their partitions.

use std::collections::{BTreeMap, BTreeSet};

use millrace_collections::{CollectTree as _, SharedSort as _};
use millrace_mirror::{Mirror, MirroredTopic};
use millrace_replication::BrokerId;
use millrace_status::report::{MirrorReport, MirroredPartitionReport};
use serde_json::{Value, json};

use super::details::with_missing;
use super::query::{Column, Query, QueryError};
use super::snapshot::{Snapshot, plus, received};

/// A mirrored partition, with the report of its leader.
struct Row<'a> {
    mirror: &'a str,
    topic: &'a str,
    index: i32,
    report: Option<&'a MirroredPartitionReport>,
}

impl Row<'_> {
    /// Returns the lag, if it is known. A report has -1 for an unknown lag.
    fn lag(&self) -> Option<i64> {
        self.report.map(|report| report.lag).filter(|lag| *lag >= 0)
    }

    fn rate(&self) -> Option<i64> {
        Some(self.report?.rate)
    }

    fn error(&self) -> Option<&str> {
        self.report?.error.as_deref()
    }
}

fn selected(snapshot: &Snapshot, query: &Query) -> Vec<Mirror> {
    let all = Mirror::all(&snapshot.view.image);
    all.filter(|mirror| query.mirror.as_ref().is_none_or(|name| *name == mirror.name)).collect()
}

/// Returns what each shard of each node has reported about a mirror.
fn reports<'a>(snapshot: &'a Snapshot, mirror: &str) -> Vec<(BrokerId, &'a MirrorReport)> {
    let all = received(snapshot.details())
        .flat_map(|(id, report)| report.mirrors.iter().map(move |part| (id, part)));
    all.filter(|(_, part)| part.name == mirror).collect()
}

/// Returns a row for each partition of a mirror. Only the report of its current leader counts.
fn rows<'a>(snapshot: &'a Snapshot, mirror: &'a str) -> Vec<Row<'a>> {
    let mut reported = BTreeMap::new();
    for (id, part) in reports(snapshot, mirror) {
        reported.extend(
            part.partitions.iter().map(|report| ((id, report.topic_id, report.index), report)),
        );
    }

    let mut rows = Vec::new();
    for MirroredTopic { topic, .. } in MirroredTopic::all(&snapshot.view.image, mirror) {
        rows.extend(topic.partitions().map(|partition| Row {
            mirror,
            topic: &topic.name,
            index: partition.index,
            report: reported.get(&(partition.leader, topic.id, partition.index)).copied(),
        }));
    }
    rows
}

pub(super) fn mirrors(snapshot: &Snapshot, query: &Query) -> Result<Value, QueryError> {
    let page = query.page(selected(snapshot, query).into_iter(), &[], |mirror| {
        let rows = rows(snapshot, &mirror.name);
        let parts = reports(snapshot, &mirror.name);
        let errors: BTreeSet<_> =
            parts.iter().filter_map(|(_, part)| part.error.as_ref()).collect_tree();

        json!({
            "mirror": mirror.name,
            "state": mirror.state,
            "from": mirror.settings.from,
            "topics": mirror.settings.topics,
            "partitions": rows.len(),
            "failing": rows.iter().filter_map(Row::error).count(),
            "unreported": rows.iter().filter(|row| row.lag().is_none()).count(),
            "lag": rows.iter().map(Row::lag).fold(None, plus),
            "bytes_per_second": rows.iter().map(Row::rate).fold(None, plus),
            "errors": errors,
        })
    })?;
    Ok(with_missing(page, snapshot, query))
}

/// Lists the mirrored partitions. Those with an error come first.
pub(super) fn partitions(snapshot: &Snapshot, query: &Query) -> Result<Value, QueryError> {
    let mirrors = selected(snapshot, query);
    let mut rows: Vec<_> = mirrors.iter().flat_map(|mirror| rows(snapshot, &mirror.name)).collect();
    rows.retain(|row| query.matches(query.topic.as_deref(), row.topic));
    rows.sort_shared_by_key(|row| row.error().is_none());

    let columns: [Column<Row<'_>>; 2] = [("lag", Row::lag), ("bytes_per_second", Row::rate)];
    let page = query.page(rows.into_iter(), &columns, |row| {
        json!({
            "mirror": row.mirror,
            "topic": row.topic,
            "partition": row.index,
            "state": row.report.map(|report| &report.state),
            "error": row.error(),
        })
    })?;
    Ok(with_missing(page, snapshot, query))
}
