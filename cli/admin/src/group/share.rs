//! Reads and sets the start offsets of share groups, which take the place of committed offsets.

use std::collections::BTreeMap;

use millrace_cli_base::cluster::Cluster;
use millrace_cli_base::error::{CliError, check};
use millrace_net::messages::alter_share_group_offsets::{
    AlterShareGroupOffsetsRequest, AlterShareGroupOffsetsRequestPartition,
    AlterShareGroupOffsetsRequestTopic,
};
use millrace_net::messages::describe_share_group_offsets::{
    DescribeShareGroupOffsetsRequest, DescribeShareGroupOffsetsRequestGroup,
};
use millrace_wire::TopicPartition;

use super::Offsets;

/// The group type in ListGroups.
pub(super) const TYPE: &str = "share";

/// A share group's partitions.
#[derive(Default)]
pub(super) struct Progress {
    /// The start offsets. A partition has none until a member has fetched from it.
    pub starts: Offsets,
    /// The number of unfinished records in each partition, if it is known.
    pub lags: BTreeMap<TopicPartition, Option<i64>>,
}

/// Requests a share group's start offsets and lags from its coordinator `node`.
pub(super) fn progress(
    cluster: &mut Cluster,
    node: i32,
    group: &str,
) -> Result<Progress, CliError> {
    let all_topics =
        DescribeShareGroupOffsetsRequestGroup { group_id: group.to_owned(), topics: None };
    let response =
        cluster.node(node)?.call(&DescribeShareGroupOffsetsRequest { groups: vec![all_topics] })?;

    let mut progress = Progress::default();
    for result in response.groups {
        let subject = format_args!("offsets of group {group}");
        check(subject, result.error_code, result.error_message.as_deref())?;
        for topic in &result.topics {
            for partition in &topic.partitions {
                let name = topic.topic_name.clone();
                let index = partition.partition_index;
                if partition.start_offset >= 0 {
                    progress
                        .starts
                        .entry(name.clone())
                        .or_default()
                        .insert(index, partition.start_offset);
                }
                progress.lags.insert(
                    TopicPartition::new(name, index),
                    (partition.lag >= 0).then_some(partition.lag),
                );
            }
        }
    }
    Ok(progress)
}

/// Sets start offsets. The group is created if it does not exist.
pub(super) fn alter(
    cluster: &mut Cluster,
    node: i32,
    group: &str,
    offsets: &Offsets,
) -> Result<(), CliError> {
    let partition = |(&partition_index, &start_offset)| AlterShareGroupOffsetsRequestPartition {
        partition_index,
        start_offset,
    };
    let topics = offsets.iter().map(|(name, partitions)| AlterShareGroupOffsetsRequestTopic {
        topic_name: name.clone(),
        partitions: partitions.iter().map(partition).collect(),
    });
    let request =
        AlterShareGroupOffsetsRequest { group_id: group.to_owned(), topics: topics.collect() };

    let response = cluster.node(node)?.call(&request)?;
    check(format_args!("group {group}"), response.error_code, response.error_message.as_deref())?;
    for topic in &response.responses {
        for partition in &topic.partitions {
            let subject = format!(
                "group {group}, {} partition {}",
                topic.topic_name, partition.partition_index
            );
            check(subject, partition.error_code, partition.error_message.as_deref())?;
        }
    }
    Ok(())
}
