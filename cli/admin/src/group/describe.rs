//! `millrace group describe` shows the members, assignments and lag of groups.

use std::collections::BTreeMap;

use clap::Args;
use millrace_cli_base::cluster::Cluster;
use millrace_cli_base::connection::Common;
use millrace_cli_base::error::{CliError, check};
use millrace_cli_base::offsets::{EARLIEST, LATEST, available_offsets};
use millrace_cli_base::output::{self, objects, table};
use millrace_collections::CollectTree as _;
use millrace_net::ErrorCode;
use millrace_net::messages::consumer_group_describe::ConsumerGroupDescribeRequest;
use millrace_net::messages::describe_groups::DescribeGroupsRequest;
use millrace_net::messages::share_group_describe::ShareGroupDescribeRequest;
use millrace_net::messages::streams_group_describe::{StreamsGroupDescribeRequest, TaskIds};
use millrace_net::subscription::assigned_partitions;
use millrace_status::rules::deleted_unread;
use millrace_wire::TopicPartition;
use serde_json::{Value, json};

use super::{Offsets, committed, coordinator, listed, share};

#[derive(Debug, Args)]
pub struct Describe {
    /// The group ids.
    #[arg(required = true)]
    names: Vec<String>,
    /// Show only the members and their partitions.
    #[arg(long)]
    members: bool,
    #[command(flatten)]
    common: Common,
}

/// A table has the last column only if a record was deleted unread.
const OFFSET_COLUMNS: [&str; 9] = [
    "topic",
    "partition",
    "committed",
    "high_watermark",
    "lag",
    "member",
    "host",
    "client",
    "deleted_unread",
];
/// A member's partitions have only the leading columns, which do not name the member.
const MEMBER_OFFSET_COLUMNS: usize = 5;
const MEMBER_COLUMNS: [&str; 7] =
    ["member", "client", "host", "instance", "partitions", "active", "standby"];

/// A group of any type.
struct Group {
    state: String,
    /// The name of the group's protocol or assignor.
    protocol: String,
    members: Vec<Member>,
}

struct Member {
    id: String,
    client: String,
    host: String,
    instance: Option<String>,
    /// The assigned partitions by topic.
    assigned: Vec<(String, Vec<i32>)>,
    /// Only the members of streams groups have tasks.
    tasks: Option<Tasks>,
}

/// A member's tasks, as Kafka Streams names them.
struct Tasks {
    active: Vec<String>,
    standby: Vec<String>,
}

/// A partition that has a committed offset or is assigned to a member.
#[derive(Default)]
struct Position {
    committed: Option<i64>,
    high_watermark: Option<i64>,
    lag: Option<i64>,
    /// The records after the committed offset that have been deleted. The lag does not count them.
    deleted_unread: Option<i64>,
    /// The indexes of the members to which the partition is assigned, in ascending order.
    readers: Vec<usize>,
}

type Positions = BTreeMap<TopicPartition, Position>;

impl Describe {
    /// Describes the groups. A missing group is reported and does not stop the others.
    pub(super) fn run(self) -> Result<(), CliError> {
        self.common.describe_each(&self.names, |cluster, name| self.describe_one(cluster, name))
    }

    /// Prints a group, or returns it as JSON with `--json`.
    fn describe_one(&self, cluster: &mut Cluster, name: &str) -> Result<Option<Value>, CliError> {
        let (node, group, positions) = load(cluster, name)?;
        let deleted = positions.values().filter_map(|position| position.deleted_unread);
        let deleted = deleted.fold(0, i64::saturating_add);
        if deleted > 0 {
            output::warn(&format!(
                "{deleted} records were deleted before group {name} had read them; the lag does not count them"
            ));
        }

        if self.common.output().is_json() {
            return Ok(Some(group_json(name, node, &group, &positions)));
        }

        let state = &group.state;
        let count = group.members.len();
        output::line(&format!("group {name}  {state}  coordinator {node}  {count} members"))?;
        if count > 0 {
            // Only the rows of a streams group have the two columns for tasks.
            let rows = member_rows(&group.members);
            output::line(&table(&MEMBER_COLUMNS[..rows[0].len()], &rows))?;
        }
        if !positions.is_empty() && !self.members {
            let columns = OFFSET_COLUMNS.len() - usize::from(deleted == 0);
            let rows = positions.iter().map(|(partition, position)| {
                offset_row(partition, position, &group.members)[..columns].to_vec()
            });
            output::line(&table(&OFFSET_COLUMNS[..columns], &rows.collect::<Vec<_>>()))?;
        }
        Ok(None)
    }
}

/// Returns a group's coordinator, members and offsets.
fn load(cluster: &mut Cluster, name: &str) -> Result<(i32, Group, Positions), CliError> {
    let node = coordinator(cluster, name)?;
    let kind = listed(cluster, node, name)?.map(|group| group.group_type.to_ascii_lowercase());
    let group = match kind.as_deref() {
        Some("consumer") if cluster.node(node)?.supports::<ConsumerGroupDescribeRequest>() => {
            consumer_group(cluster, node, name)?
        }
        Some(share::TYPE) => share_group(cluster, node, name)?,
        Some("streams") => streams_group(cluster, node, name)?,
        _ => classic_group(cluster, node, name)?,
    };

    let (committed, lags) = if kind.as_deref() == Some(share::TYPE) {
        let progress = share::progress(cluster, node, name)?;
        (progress.starts, progress.lags)
    } else {
        (committed(cluster, node, name)?, BTreeMap::new())
    };
    // Older versions of DescribeGroups report an unknown group as dead instead of failing.
    if group.state == "Dead" && committed.is_empty() {
        return Err(missing(name));
    }

    let mut positions = positions(cluster, &group.members, &committed)?;
    // Records after a share group's start offset may be finished, which only the broker knows.
    for (partition, lag) in lags {
        let position = positions.entry(partition).or_default();
        position.lag = lag.map(|lag| lag.min(position.lag.unwrap_or(lag)));
    }
    Ok((node, group, positions))
}

/// Returns what `--json` prints about a group.
pub(crate) fn describe(cluster: &mut Cluster, name: &str) -> Result<Value, CliError> {
    load(cluster, name).map(|(node, group, positions)| group_json(name, node, &group, &positions))
}

fn member_rows(members: &[Member]) -> Vec<Vec<Value>> {
    let assigned = |(topic, partitions): &(String, Vec<i32>)| {
        let partitions: Vec<String> = partitions.iter().map(i32::to_string).collect();
        format!("{topic}({})", partitions.join(","))
    };
    let row = |member: &Member| {
        let assigned: Vec<String> = member.assigned.iter().map(assigned).collect();
        let mut cells = vec![
            json!(member.id),
            json!(member.client),
            json!(member.host),
            json!(member.instance),
            json!(assigned),
        ];
        if let Some(tasks) = &member.tasks {
            cells.extend([json!(tasks.active), json!(tasks.standby)]);
        }
        cells
    };
    members.iter().map(row).collect()
}

/// Returns the cells for [`OFFSET_COLUMNS`].
fn offset_row(partition: &TopicPartition, position: &Position, members: &[Member]) -> Vec<Value> {
    let TopicPartition { topic, index } = partition;
    // A shared partition names no member here. The table of members shows all its readers.
    let reader = if let [only] = position.readers[..] { members.get(only) } else { None };
    vec![
        json!(topic),
        json!(index),
        json!(position.committed),
        json!(position.high_watermark),
        json!(position.lag),
        json!(reader.map(|member| &member.id)),
        json!(reader.map(|member| &member.host)),
        json!(reader.map(|member| &member.client)),
        json!(position.deleted_unread),
    ]
}

/// Converts a group to JSON. `offsets` lists the committed offsets. Each member lists all its
/// partitions, including those without a committed offset.
fn group_json(name: &str, node: i32, group: &Group, positions: &Positions) -> Value {
    let rows = |keep: &dyn Fn(&Position) -> bool, columns: usize| {
        let kept = positions.iter().filter(|(_, position)| keep(position));
        let row = |(partition, position)| {
            offset_row(partition, position, &group.members).into_iter().take(columns).collect()
        };
        objects(&OFFSET_COLUMNS[..columns], kept.map(row).collect())
    };

    let member_json = |(index, member): (usize, &Member)| {
        let is_assigned = |position: &Position| position.readers.binary_search(&index).is_ok();
        let mut value = json!({
            "member": member.id,
            "client": member.client,
            "host": member.host,
            "instance": member.instance,
            "partitions": rows(&is_assigned, MEMBER_OFFSET_COLUMNS),
        });
        if let Some(tasks) = &member.tasks {
            value["active"] = json!(tasks.active);
            value["standby"] = json!(tasks.standby);
        }
        value
    };

    json!({
        "group": name,
        "state": group.state,
        "protocol": group.protocol,
        "coordinator": node,
        "members": group.members.iter().enumerate().map(member_json).collect::<Vec<_>>(),
        "offsets": rows(&|position| position.committed.is_some(), OFFSET_COLUMNS.len()),
    })
}

fn classic_group(cluster: &mut Cluster, node: i32, name: &str) -> Result<Group, CliError> {
    let request =
        DescribeGroupsRequest { groups: vec![name.to_owned()], ..DescribeGroupsRequest::default() };
    let response = cluster.node(node)?.call(&request)?;
    let group = response.groups.into_iter().next().ok_or_else(|| no_result(node, name))?;
    check_group(name, group.error_code, group.error_message.as_deref())?;

    let members = group.members.into_iter().map(|member| Member {
        id: member.member_id,
        client: member.client_id,
        host: member.client_host,
        instance: member.group_instance_id,
        tasks: None,
        // The assignment has another format if the protocol type is not `consumer`.
        assigned: assigned_partitions(&member.member_assignment).unwrap_or_default(),
    });
    Ok(Group {
        members: members.collect(),
        state: group.group_state,
        protocol: group.protocol_data,
    })
}

/// Describes a group that uses the consumer protocol of KIP-848.
fn consumer_group(cluster: &mut Cluster, node: i32, name: &str) -> Result<Group, CliError> {
    let request = ConsumerGroupDescribeRequest {
        group_ids: vec![name.to_owned()],
        ..ConsumerGroupDescribeRequest::default()
    };
    let response = cluster.node(node)?.call(&request)?;
    let group = response.groups.into_iter().next().ok_or_else(|| no_result(node, name))?;
    check_group(name, group.error_code, group.error_message.as_deref())?;

    let members = group.members.into_iter().map(|member| {
        let topics = member.assignment.topic_partitions.into_iter();
        Member {
            id: member.member_id,
            client: member.client_id,
            host: member.client_host,
            instance: member.instance_id,
            tasks: None,
            assigned: topics.map(|topic| (topic.topic_name, topic.partitions)).collect(),
        }
    });
    Ok(Group {
        members: members.collect(),
        state: group.group_state,
        protocol: group.assignor_name,
    })
}

fn share_group(cluster: &mut Cluster, node: i32, name: &str) -> Result<Group, CliError> {
    let request =
        ShareGroupDescribeRequest { group_ids: vec![name.to_owned()], ..Default::default() };
    let group =
        cluster.node(node)?.call(&request)?.groups.pop().ok_or_else(|| no_result(node, name))?;
    check_group(name, group.error_code, group.error_message.as_deref())?;

    let members = group.members.into_iter().map(|member| {
        let topics = member.assignment.topic_partitions.into_iter();
        let assigned = topics.map(|topic| (topic.topic_name, topic.partitions)).collect();
        Member {
            id: member.member_id,
            client: member.client_id,
            host: member.client_host,
            instance: None,
            assigned,
            tasks: None,
        }
    });
    Ok(Group {
        members: members.collect(),
        state: group.group_state,
        protocol: group.assignor_name,
    })
}

/// Describes a streams group. A member's partitions are the inputs of its active tasks.
fn streams_group(cluster: &mut Cluster, node: i32, name: &str) -> Result<Group, CliError> {
    let request =
        StreamsGroupDescribeRequest { group_ids: vec![name.to_owned()], ..Default::default() };
    let group =
        cluster.node(node)?.call(&request)?.groups.pop().ok_or_else(|| no_result(node, name))?;
    check_group(name, group.error_code, group.error_message.as_deref())?;

    let topics = cluster.metadata(None)?.topics.into_iter();
    let counts: BTreeMap<_, _> =
        topics.filter_map(|topic| Some((topic.name?, topic.partitions.len()))).collect_tree();
    let mut inputs: BTreeMap<String, Vec<String>> = BTreeMap::new();
    for subtopology in
        group.topology.and_then(|topology| topology.subtopologies).unwrap_or_default()
    {
        let mut topics = subtopology.source_topics;
        topics.extend(subtopology.repartition_source_topics.into_iter().map(|topic| topic.name));
        inputs.insert(subtopology.subtopology_id, topics);
    }

    let members = group.members.into_iter().map(|member| {
        let mut assigned = Vec::new();
        for tasks in &member.assignment.active_tasks {
            for topic in inputs.get(&tasks.subtopology_id).into_iter().flatten() {
                // An input topic may have fewer partitions than its subtopology has tasks.
                let exists =
                    |index: &i32| counts.get(topic).is_some_and(|count| (*index as usize) < *count);
                assigned.push((
                    topic.clone(),
                    tasks.partitions.iter().copied().filter(exists).collect(),
                ));
            }
        }

        let tasks = Some(Tasks {
            active: task_names(&member.assignment.active_tasks),
            standby: task_names(&member.assignment.standby_tasks),
        });
        Member {
            id: member.member_id,
            client: member.client_id,
            host: member.client_host,
            instance: member.instance_id,
            assigned,
            tasks,
        }
    });
    let protocol = group.assignor_name.unwrap_or_default();
    Ok(Group { members: members.collect(), state: group.group_state, protocol })
}

fn task_names(tasks: &[TaskIds]) -> Vec<String> {
    let mut names = Vec::new();
    for TaskIds { subtopology_id, partitions, .. } in tasks {
        names.extend(partitions.iter().map(|index| format!("{subtopology_id}_{index}")));
    }
    names
}

fn check_group(name: &str, code: i16, message: Option<&str>) -> Result<(), CliError> {
    if code == ErrorCode::GroupIdNotFound.code() {
        return Err(missing(name));
    }
    check(format_args!("group {name}"), code, message)
}

/// The wording is that of Kafka's tool, which scripts may match.
fn missing(name: &str) -> CliError {
    CliError::refused(format!("Consumer group '{name}' does not exist."))
        .hint("see `millrace group list`")
}

fn no_result(node: i32, name: &str) -> CliError {
    CliError::refused(format!("broker {node} returned no result for group {name}"))
}

/// Returns all partitions that are assigned in the group or have a committed offset.
fn positions(
    cluster: &mut Cluster,
    members: &[Member],
    committed: &Offsets,
) -> Result<Positions, CliError> {
    let mut positions = Positions::new();
    for (topic, partitions) in committed {
        for (index, offset) in partitions {
            let position = Position { committed: Some(*offset), ..Position::default() };
            positions.insert(TopicPartition::new(topic.clone(), *index), position);
        }
    }
    for (member_index, member) in members.iter().enumerate() {
        for (topic, partitions) in &member.assigned {
            for index in partitions {
                positions
                    .entry(TopicPartition::new(topic.clone(), *index))
                    .or_default()
                    .readers
                    .push(member_index);
            }
        }
    }

    let mut by_topic: BTreeMap<String, Vec<i32>> = BTreeMap::new();
    for TopicPartition { topic, index } in positions.keys() {
        by_topic.entry(topic.clone()).or_default().push(*index);
    }

    for (name, wanted) in by_topic {
        // A deleted topic has no end offsets, but its committed offsets are still shown.
        let Ok(topic) = cluster.topic(&name, Cluster::NO_CREATE) else { continue };
        let (starts, _) = available_offsets(cluster, &topic, &wanted, EARLIEST)?;
        let (ends, _) = available_offsets(cluster, &topic, &wanted, LATEST)?;
        for index in wanted {
            let position = positions.entry(TopicPartition::new(name.clone(), index)).or_default();
            let start = starts.get(&index).copied();
            let end = ends.get(&index).copied();
            position.high_watermark = end;
            position.lag = lag(position.committed, start, end);
            position.deleted_unread =
                position.committed.zip(start).map(|(offset, start)| deleted_unread(offset, start));
        }
    }
    Ok(positions)
}

/// Returns the number of unread records, not counting those that have been deleted.
fn lag(committed: Option<i64>, start: Option<i64>, end: Option<i64>) -> Option<i64> {
    Some((end? - committed?.max(start.unwrap_or(0))).max(0))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lag_counts_no_deleted_records() {
        assert_eq!(lag(Some(10), Some(0), Some(1_000)), Some(990));
        assert_eq!(lag(Some(10), Some(400), Some(1_000)), Some(600));
        assert_eq!(lag(Some(10), Some(1_000), Some(1_000)), Some(0));
        assert_eq!(lag(Some(1_001), Some(0), Some(1_000)), Some(0));
        assert_eq!(lag(None, Some(0), Some(1_000)), None);
    }
}
