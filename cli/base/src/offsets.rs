//! Looks up the start and end offsets of partitions, and offsets by timestamp.

use std::collections::{BTreeMap, BTreeSet};

use millrace_collections::CollectTree as _;
use millrace_net::messages::list_offsets::{
    ListOffsetsPartition, ListOffsetsPartitionResponse, ListOffsetsRequest, ListOffsetsTopic,
};
use millrace_net::messages::metadata::MetadataResponseTopic;

use crate::cluster::Cluster;
use crate::error::{CliError, check};
use crate::isolation::Isolation;

/// This timestamp requests the log start offset (Kafka's `EARLIEST_TIMESTAMP`).
pub const EARLIEST: i64 = -2;
/// This timestamp requests the offset after the last record (Kafka's `LATEST_TIMESTAMP`).
pub const LATEST: i64 = -1;
/// This timestamp requests the first offset on the leader's disk (`EARLIEST_LOCAL_TIMESTAMP`).
pub const EARLIEST_LOCAL: i64 = -4;

/// Returns, for each partition, the offset of the first record at or after `timestamp`, or -1 if
/// there is none. The timestamp may also be [`EARLIEST`] or [`LATEST`].
pub fn offsets(
    cluster: &mut Cluster,
    topic: &MetadataResponseTopic,
    partitions: &[i32],
    timestamp: i64,
) -> Result<BTreeMap<i32, i64>, CliError> {
    let (offsets, unavailable) = available_offsets(cluster, topic, partitions, timestamp)?;
    if let Some(error) = unavailable {
        return Err(error);
    }

    if let Some(index) = partitions.iter().find(|index| !offsets.contains_key(*index)) {
        return Err(CliError::refused(format!(
            "the broker returned no offset for partition {index}"
        )));
    }
    Ok(offsets)
}

/// Like [`offsets`], but skips unavailable partitions and also returns the first such error. One
/// failed disk then does not hide the other partitions.
pub fn available_offsets(
    cluster: &mut Cluster,
    topic: &MetadataResponseTopic,
    partitions: &[i32],
    timestamp: i64,
) -> Result<(BTreeMap<i32, i64>, Option<CliError>), CliError> {
    visible_offsets(cluster, topic, partitions, timestamp, Isolation::ReadUncommitted)
}

/// Like [`available_offsets`], at an isolation level. With `read_committed`, [`LATEST`] is the last
/// stable offset.
pub fn visible_offsets(
    cluster: &mut Cluster,
    topic: &MetadataResponseTopic,
    partitions: &[i32],
    timestamp: i64,
    isolation: Isolation,
) -> Result<(BTreeMap<i32, i64>, Option<CliError>), CliError> {
    list_offsets(cluster, topic, partitions, timestamp, isolation, |found| found.offset)
}

/// Returns the timestamp of the first record of each available partition that has one.
pub fn first_timestamps(
    cluster: &mut Cluster,
    topic: &MetadataResponseTopic,
    partitions: &[i32],
) -> Result<BTreeMap<i32, i64>, CliError> {
    let isolation = Isolation::ReadUncommitted;
    let (mut timestamps, _) =
        list_offsets(cluster, topic, partitions, 0, isolation, |found| found.timestamp)?;
    timestamps.retain(|_, timestamp| *timestamp >= 0);
    Ok(timestamps)
}

/// Searches the available partitions for `timestamp`, and returns one field of each result.
fn list_offsets(
    cluster: &mut Cluster,
    topic: &MetadataResponseTopic,
    partitions: &[i32],
    timestamp: i64,
    isolation: Isolation,
    field: fn(&ListOffsetsPartitionResponse) -> i64,
) -> Result<(BTreeMap<i32, i64>, Option<CliError>), CliError> {
    let name = topic.name.clone().unwrap_or_default();
    let mut by_leader: BTreeMap<i32, Vec<ListOffsetsPartition>> = BTreeMap::new();
    let mut unavailable = None;
    let partitions: BTreeSet<_> = partitions.iter().collect_tree();
    for partition in &topic.partitions {
        let partition_index = partition.partition_index;
        if !partitions.contains(&partition_index) {
            continue;
        }

        let subject = format_args!("{name} partition {partition_index}");
        let is_offline = !partition.offline_replicas.is_empty();
        let message = is_offline.then_some(
            "the partition is offline: its broker is down, or a log directory is missing",
        );
        if let Err(error) = check(subject, partition.error_code, message) {
            unavailable.get_or_insert(error);
            continue;
        }

        by_leader.entry(partition.leader_id).or_default().push(ListOffsetsPartition {
            partition_index,
            timestamp,
            ..ListOffsetsPartition::default()
        });
    }

    let mut offsets = BTreeMap::new();
    for (leader, partitions) in by_leader {
        let request = ListOffsetsRequest {
            replica_id: -1,
            isolation_level: isolation as i8,
            topics: vec![ListOffsetsTopic { name: name.clone(), partitions }],
            ..ListOffsetsRequest::default()
        };
        let response = cluster.node(leader)?.call(&request)?;

        for partition in response.topics.iter().flat_map(|topic| &topic.partitions) {
            let index = partition.partition_index;
            let subject = format_args!("offsets of {name} partition {index}");
            match check(subject, partition.error_code, None) {
                Ok(()) => {
                    offsets.insert(index, field(partition));
                }
                Err(error) => {
                    unavailable.get_or_insert(error);
                }
            }
        }
    }
    Ok((offsets, unavailable))
}
