//! Renders the lists of group members, settings and recent events.

use std::collections::BTreeMap;

use millrace_collections::{CollectTree as _, SharedSort as _};
use millrace_config::describe::describe_stored_topic;
use millrace_replication::BrokerId;
use millrace_shard::metrics::details::{DEFAULT_SOURCE, setting};
use millrace_shard::settings::topic_config;
use serde_json::{Value, json};

use super::query::{Query, QueryError};
use super::snapshot::{Snapshot, received};

/// Adds to a page the selected nodes whose details are missing from it.
pub(super) fn with_missing(mut page: Value, snapshot: &Snapshot, query: &Query) -> Value {
    let missing = snapshot
        .details()
        .iter()
        .filter(|(id, outcome)| outcome.is_err() && query.selects_node(**id));
    page["missing_nodes"] = missing.map(|(id, _)| id.0).collect();
    page
}

pub(super) fn members(snapshot: &Snapshot, query: &Query) -> Result<Value, QueryError> {
    // A fenced node may not know yet that its groups have moved.
    let reports = received(snapshot.details()).filter(|(id, _)| !snapshot.is_fenced(*id));
    let members: BTreeMap<_, _> = reports
        .flat_map(|(_, report)| &report.members)
        .filter(|member| query.matches(query.group.as_deref(), &member.group))
        .map(|member| ((&member.group, &member.member_id), member))
        .collect_tree();

    let page = query.page(members.into_values(), &[], |member| {
        let kind = if member.has_tasks { "subtopology" } else { "topic" };
        let assignment = member
            .assignment
            .iter()
            .map(|part| json!({ kind: part.name, "partitions": part.indexes }));
        json!({
            "group": member.group,
            "member": member.member_id,
            "instance": member.instance_id,
            "client": member.client_id,
            "host": member.client_host,
            "assignment": assignment.collect::<Value>(),
        })
    })?;
    Ok(with_missing(page, snapshot, query))
}

/// Lists the settings of a topic or of the nodes. Those that have been set come first.
pub(super) fn settings(snapshot: &Snapshot, query: &Query) -> Result<Value, QueryError> {
    if let Some(topic) = &query.topic {
        return topic_settings(snapshot, query, topic);
    }

    // Nodes that agree share a row.
    let mut rows: BTreeMap<_, Vec<i32>> = BTreeMap::new();
    for (id, report) in received(snapshot.details()).filter(|(id, _)| query.selects_node(*id)) {
        for setting in report.settings.iter().filter(|setting| query.matches(None, &setting.name)) {
            let is_default = setting.source == DEFAULT_SOURCE;
            rows.entry((is_default, &setting.name, &setting.value, &setting.source))
                .or_default()
                .push(id.0);
        }
    }

    let page = query.page(rows.into_iter(), &[], |((_, name, value, source), nodes)| {
        json!({ "name": name, "value": value, "source": source, "nodes": nodes })
    })?;
    Ok(with_missing(page, snapshot, query))
}

fn topic_settings(snapshot: &Snapshot, query: &Query, topic: &str) -> Result<Value, QueryError> {
    let image = &snapshot.view.image;
    let view = topic_config::view(&snapshot.setup, image);
    let described = image.topic(topic).map(|_| describe_stored_topic(&view, image, topic, None));

    let mut rows: Vec<_> = described.iter().flatten().map(setting).collect();
    rows.retain(|setting| query.matches(None, &setting.name));
    rows.sort_shared_by_key(|setting| setting.source == DEFAULT_SOURCE);
    query.page(
        rows.iter(),
        &[],
        |setting| json!({ "name": setting.name, "value": setting.value, "source": setting.source }),
    )
}

/// Lists the recent log lines of all nodes, newest first.
pub(super) fn events(snapshot: &Snapshot, query: &Query) -> Result<Value, QueryError> {
    let mut rows: Vec<(BrokerId, Value)> = Vec::new();
    for (id, report) in received(snapshot.details()).filter(|(id, _)| query.selects_node(*id)) {
        let events: Vec<Value> = serde_json::from_slice(&report.events).unwrap_or_default();
        let selected =
            events.into_iter().filter(|event| event.is_object() && is_selected(query, event));
        rows.extend(selected.map(|event| (id, event)));
    }
    rows.sort_shared_by(|(_, a), (_, b)| b["timestamp"].as_str().cmp(&a["timestamp"].as_str()));

    let page = query.page(rows.into_iter(), &[], |(id, event)| {
        let mut row = event.clone();
        row["node"] = id.0.into();
        row
    })?;
    Ok(with_missing(page, snapshot, query))
}

/// Whether a log line is about the query's topic and group, and has its search text anywhere.
fn is_selected(query: &Query, event: &Value) -> bool {
    let fields = &event["fields"];
    // A partition is logged as `TOPIC-INDEX`.
    let partition = event["partition"].as_str().and_then(|name| name.rsplit_once('-'));
    let topic = partition.map(|(topic, _)| topic).or(fields["topic"].as_str());

    let columns = ["level", "target", "message", "partition"].map(|name| &event[name]);
    let values = fields.as_object().into_iter().flatten().map(|(_, value)| value);
    let mut texts = values.chain(columns).filter_map(Value::as_str);

    query.topic.as_deref().is_none_or(|wanted| topic == Some(wanted))
        && query.group.as_deref().is_none_or(|wanted| fields["group"] == wanted)
        && texts.any(|text| query.matches(None, text))
}
