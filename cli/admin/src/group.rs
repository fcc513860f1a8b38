//! `millrace group` lists, describes, resets and deletes groups of all types.

mod delete_offsets;
mod describe;
pub(crate) mod overtaken;
mod reset;
mod share;

use std::collections::BTreeMap;

use clap::{Args, Subcommand};
pub(crate) use describe::describe;
use millrace_cli_base::cluster::Cluster;
use millrace_cli_base::connection::Common;
use millrace_cli_base::coordinator::coordinator;
use millrace_cli_base::error::{CliError, Failures, check};
use millrace_cli_base::examples;
use millrace_client::group::Offsets;
use millrace_collections::CollectTree as _;
use millrace_net::ErrorCode;
use millrace_net::messages::delete_groups::DeleteGroupsRequest;
use millrace_net::messages::list_groups::{ListGroupsRequest, ListedGroup};
use millrace_net::messages::offset_fetch::{OffsetFetchRequest, OffsetFetchRequestGroup};
use millrace_wire::Uuid;
use serde_json::{Value, json};

#[derive(Debug, Subcommand)]
pub enum Group {
    /// List all groups: classic, consumer, share and streams.
    #[command(after_help = examples!["group list"])]
    List(List),
    /// Show the members, assignments, committed offsets and lag of groups.
    #[command(after_help = examples!["group describe billing"])]
    Describe(describe::Describe),
    /// Reset the committed offsets of groups that have no members.
    Reset(reset::Reset),
    /// Delete groups that have no members, with their committed offsets.
    #[command(after_help = examples!["group delete billing"])]
    Delete(Delete),
    /// Delete a group's offsets of topics that it no longer reads.
    DeleteOffsets(delete_offsets::DeleteOffsets),
}

#[derive(Debug, Args)]
pub struct List {
    #[command(flatten)]
    common: Common,
}

#[derive(Debug, Args)]
pub struct Delete {
    /// The group ids.
    #[arg(required = true)]
    names: Vec<String>,
    #[command(flatten)]
    common: Common,
}

impl Group {
    pub(super) fn run(self) -> Result<(), CliError> {
        match self {
            Self::List(list) => list.run(),
            Self::Describe(describe) => describe.run(),
            Self::Reset(reset) => reset.run(),
            Self::Delete(options) => delete(&options),
            Self::DeleteOffsets(delete) => delete.run(),
        }
    }
}

impl List {
    fn run(self) -> Result<(), CliError> {
        let mut cluster = self.common.connect()?;
        let mut rows: BTreeMap<String, Vec<Value>> = BTreeMap::new();
        // Each broker lists only the groups that it coordinates.
        for node in cluster.running()? {
            for group in list(cluster.node(node)?)? {
                let row = vec![
                    json!(group.group_id),
                    json!(group.group_state),
                    json!(group.group_type),
                    json!(group.protocol_type),
                    json!(node),
                ];
                rows.insert(group.group_id, row);
            }
        }

        let names = ["group", "state", "type", "protocol", "coordinator"];
        self.common.output().rows(&names, rows.into_values().collect(), "no groups")
    }
}

/// Returns the group's entry in ListGroups, or `None` if the group does not exist.
fn listed(cluster: &mut Cluster, node: i32, name: &str) -> Result<Option<ListedGroup>, CliError> {
    Ok(list(cluster.node(node)?)?.into_iter().find(|group| group.group_id == name))
}

fn is_share_group(cluster: &mut Cluster, node: i32, name: &str) -> Result<bool, CliError> {
    let group = listed(cluster, node, name)?;
    Ok(group.is_some_and(|group| group.group_type.eq_ignore_ascii_case(share::TYPE)))
}

/// Returns the groups that a broker coordinates.
pub(crate) fn list(broker: &mut millrace_client::Client) -> Result<Vec<ListedGroup>, CliError> {
    let response = broker.call(&ListGroupsRequest::default())?;
    check(format_args!("groups of {}", broker.address()), response.error_code, None)?;
    Ok(response.groups)
}

/// Returns a group's committed offsets by topic and partition.
fn committed(cluster: &mut Cluster, node: i32, group: &str) -> Result<Offsets, CliError> {
    let request = OffsetFetchRequest {
        group_id: group.to_owned(),
        topics: None,
        groups: vec![OffsetFetchRequestGroup {
            group_id: group.to_owned(),
            topics: None,
            ..OffsetFetchRequestGroup::default()
        }],
        ..OffsetFetchRequest::default()
    };

    let topics = cluster.metadata(None)?.topics.into_iter();
    let names: BTreeMap<Uuid, String> = topics
        .filter(|topic| !topic.topic_id.is_zero())
        .filter_map(|topic| Some((topic.topic_id, topic.name?)))
        .collect_tree();

    let response = cluster.node(node)?.call(&request)?;
    let subject = format!("offsets of group {group}");
    check(&subject, response.error_code, None)?;

    let mut committed = Offsets::new();
    // Before version 8, the offsets are in `topics`. Later versions have them in `groups`.
    for topic in response.topics {
        let offsets = topic
            .partitions
            .iter()
            .map(|partition| (partition.partition_index, partition.committed_offset));
        committed.entry(topic.name).or_default().extend(offsets);
    }
    for group in response.groups {
        check(&subject, group.error_code, None)?;
        for topic in group.topics {
            let offsets = topic
                .partitions
                .iter()
                .map(|partition| (partition.partition_index, partition.committed_offset));
            // From version 10 on, the response identifies topics by id.
            let name = names.get(&topic.topic_id).cloned().unwrap_or(topic.name);
            committed.entry(name).or_default().extend(offsets);
        }
    }
    Ok(committed)
}

/// Returns the committed offsets of a group, or the start offsets of a share group.
pub(crate) fn stored_offsets(cluster: &mut Cluster, name: &str) -> Result<Offsets, CliError> {
    let node = coordinator(cluster, name)?;
    if is_share_group(cluster, node, name)? {
        Ok(share::progress(cluster, node, name)?.starts)
    } else {
        committed(cluster, node, name)
    }
}

/// Deletes groups. A failure is reported and does not stop the other deletions.
fn delete(options: &Delete) -> Result<(), CliError> {
    let mut cluster = options.common.connect()?;
    let mut deleted = Vec::new();
    let mut failures = Failures::default();
    for name in &options.names {
        match delete_one(&mut cluster, name) {
            Ok(()) => deleted.push(name),
            Err(error) => failures.record(error)?,
        }
    }

    if !deleted.is_empty() {
        let names: Vec<&str> = deleted.iter().map(|name| name.as_str()).collect();
        let text = format!("deleted {}", names.join(", "));
        options.common.output().json_or_text(&json!({ "deleted": deleted }), &text)?;
    }
    failures.into_result()
}

fn delete_one(cluster: &mut Cluster, name: &str) -> Result<(), CliError> {
    let node = coordinator(cluster, name)?;
    // This warns of the offsets that the deletion loses.
    crate::irreversible::list_offsets(cluster, name, None);

    let request = DeleteGroupsRequest { groups_names: vec![name.to_owned()] };
    let response = cluster.node(node)?.call(&request)?;

    response.results.iter().try_for_each(|result| {
        let message = match ErrorCode::from_code(result.error_code) {
            Some(ErrorCode::GroupIdNotFound) => Some(format!("The group id {name} was not found.")),
            Some(ErrorCode::NonEmptyGroup) => Some("The group is not empty.".to_owned()),
            Some(_) | None => None,
        };
        let subject = format_args!("group {name} cannot be deleted");
        check(subject, result.error_code, message.as_deref())
    })
}
