//! Renders the lists of topics, partitions, replicas, groups and committed offsets.

use std::collections::BTreeSet;

use millrace_collections::CollectTree as _;
use millrace_replication::BrokerId;
use millrace_replication::controller::is_internal_topic;
use millrace_replication::image::{Partition, Topic};
use millrace_status::report::{CommitReport, ReplicaReport};
use millrace_wire::PartitionId;
use serde_json::{Value, json};

use super::query::{Column, Query, QueryError};
use super::snapshot::{Figures, Snapshot, plus};
use crate::admin::peers::replica;

/// Returns the columns that topics, partitions and the whole cluster have.
pub(super) fn figure_columns<T>() -> [Column<(T, Figures)>; 13] {
    [
        ("partitions", |(_, figures)| Some(figures.partitions)),
        ("under_replicated", |(_, figures)| Some(figures.under_replicated)),
        ("offline", |(_, figures)| Some(figures.offline)),
        ("unreported", |(_, figures)| Some(figures.unreported)),
        ("size_bytes", |(_, figures)| figures.size),
        ("tiered_bytes", |(_, figures)| figures.tiered),
        ("total_bytes", |(_, figures)| figures.total),
        ("disk_bytes", |(_, figures)| figures.disk),
        ("saved_bytes", |(_, figures)| figures.saved),
        ("records_per_second", |(_, figures)| figures.records),
        ("bytes_in_per_second", |(_, figures)| figures.bytes_in),
        ("bytes_out_per_second", |(_, figures)| figures.bytes_out),
        ("bytes_per_second", |(_, figures)| plus(figures.bytes_in, figures.bytes_out)),
    ]
}

fn selected_topics<'a>(
    snapshot: &'a Snapshot,
    query: &Query,
) -> impl Iterator<Item = (&'a Topic, Figures)> {
    let topics = snapshot.topics.iter().map(|(topic, figures)| (&**topic, *figures));
    topics.filter(|(topic, figures)| {
        (!query.unhealthy || figures.unhealthy() > 0)
            && query.matches(query.topic.as_deref(), &topic.name)
    })
}

fn selected_partitions<'a>(
    snapshot: &'a Snapshot,
    query: &Query,
) -> impl Iterator<Item = (&'a Topic, &'a Partition)> {
    let affected: Option<BTreeSet<_>> = query.problem.as_ref().map(|id| {
        let problems = snapshot.problems().iter();
        let selected = problems.filter(|problem| problem.id == *id || problem.check.name() == id);
        selected.flat_map(|problem| &problem.partitions).collect_tree()
    });

    let partitions = selected_topics(snapshot, query)
        .flat_map(|(topic, _)| topic.partitions().map(move |partition| (topic, partition)));
    partitions.filter(move |(topic, partition)| {
        query.partition.is_none_or(|index| index == partition.index)
            && query.node.is_none_or(|node| partition.replicas.contains(&node))
            && affected
                .as_ref()
                .is_none_or(|set| set.contains(&PartitionId::new(topic.id, partition.index)))
    })
}

pub(super) fn topics(snapshot: &Snapshot, query: &Query) -> Result<Value, QueryError> {
    let rows = selected_topics(snapshot, query);
    query.page_by_topic(
        rows,
        |(topic, _)| &topic.name,
        &figure_columns(),
        |(topic, _)| {
            // Only the page of one topic shows these.
            let storage = query.topic.as_ref().map_or_default(|_| snapshot.storage(topic));
            let megabytes = |bytes: u64| format!("{} MB", bytes.div_ceil(1_000_000));
            json!({
                "topic": &*topic.name,
                "compression": storage.describe_compression(megabytes),
                "retention": storage.retention.map(|retention| retention.to_string()),
                "internal": is_internal_topic(&topic.name),
                "replication_factor": topic.partitions().map(Partition::replication_factor).min(),
            })
        },
    )
}

pub(super) fn partitions(snapshot: &Snapshot, query: &Query) -> Result<Value, QueryError> {
    let rows = selected_partitions(snapshot, query).map(|(topic, partition)| {
        ((topic, partition), snapshot.partition(topic, partition, |_, _| ()))
    });
    let rows = rows.filter(|(_, figures)| !query.unhealthy || figures.unhealthy() > 0);

    query.page_by_topic(
        rows,
        |((topic, _), _)| &topic.name,
        &figure_columns(),
        |((topic, partition), _)| {
            let in_sync = partition.isr.iter().filter(|id| !snapshot.is_lost(**id));
            let leader_report =
                replica(&snapshot.reports, partition.leader, topic.id, partition.index);
            json!({
                "topic": &*topic.name,
                "partition": partition.index,
                "leader": (partition.leader != BrokerId::NONE).then_some(partition.leader.0),
                "leader_epoch": partition.leader_epoch,
                "replicas": partition.replicas.iter().map(|id| id.0).collect::<Value>(),
                "isr": in_sync.map(|id| id.0).collect::<Value>(),
                "reassigning": partition.is_reassigning(),
                "high_watermark": leader_report.map(|report| report.high_watermark),
            })
        },
    )
}

pub(super) fn replicas(snapshot: &Snapshot, query: &Query) -> Result<Value, QueryError> {
    let rows = selected_partitions(snapshot, query).flat_map(|(topic, partition)| {
        let nodes = partition.replicas.iter().filter(|node| query.selects_node(**node));
        nodes.map(move |&node| {
            ((topic, partition, node), replica(&snapshot.reports, node, topic.id, partition.index))
        })
    });

    let columns: [Column<(_, Option<&ReplicaReport>)>; 4] = [
        ("size_bytes", |&(_, report)| Some(report?.size)),
        ("log_start_offset", |&(_, report)| Some(report?.log_start)),
        ("high_watermark", |&(_, report)| Some(report?.high_watermark)),
        ("log_end_offset", |&(_, report)| Some(report?.log_end)),
    ];

    query.page(rows, &columns, |((topic, partition, node), _)| {
        json!({
            "topic": &*topic.name,
            "partition": partition.index,
            "node": node.0,
            "leader": partition.leader == *node,
            "in_sync": partition.isr.contains(node) && !snapshot.is_lost(*node),
        })
    })
}

fn is_selected(query: &Query, commit: &CommitReport) -> bool {
    query.topic.as_ref().is_none_or(|topic| *topic == commit.topic)
        && query.partition.is_none_or(|index| index == commit.index)
}

/// The totals of a group's selected offsets.
#[derive(Default)]
struct GroupTotals {
    partitions: i64,
    unreported: i64,
    lag: Option<i64>,
}

pub(super) fn groups(snapshot: &Snapshot, query: &Query) -> Result<Value, QueryError> {
    let groups =
        snapshot.groups().filter(|(_, group)| query.matches(query.group.as_deref(), &group.name));
    let rows = groups.filter_map(|(node, group)| {
        let mut sum = GroupTotals::default();
        for commit in group.commits.iter().filter(|commit| is_selected(query, commit)) {
            let lag = snapshot.lag(node, commit);
            sum.partitions += 1;
            sum.unreported += i64::from(lag.is_none());
            sum.lag = plus(sum.lag, lag);
        }
        // With a topic filter, groups that have no selected offset are omitted.
        (query.topic.is_none() || sum.partitions > 0).then_some(((node, group), sum))
    });

    let columns: [Column<(_, GroupTotals)>; 3] = [
        ("partitions", |(_, totals)| Some(totals.partitions)),
        ("unreported", |(_, totals)| Some(totals.unreported)),
        ("lag", |(_, totals)| totals.lag),
    ];

    query.page(rows, &columns, |((node, group), _)| {
        json!({
            "group": group.name,
            "state": group.state,
            "members": group.members,
            "coordinator": node.0,
        })
    })
}

pub(super) fn offsets(snapshot: &Snapshot, query: &Query) -> Result<Value, QueryError> {
    let groups =
        snapshot.groups().filter(|(_, group)| query.matches(query.group.as_deref(), &group.name));
    let rows = groups.flat_map(|(node, group)| {
        let commits = group.commits.iter().filter(|commit| is_selected(query, commit));
        commits.map(move |commit| (group, commit, snapshot.lag(node, commit)))
    });

    query.page(rows, &[("lag", |&(_, _, lag)| lag)], |(group, commit, _)| {
        json!({
            "group": group.name,
            "topic": commit.topic,
            "partition": commit.index,
            "committed_offset": commit.offset,
        })
    })
}
