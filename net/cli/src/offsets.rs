//! Where partitions begin and end, and which offset a time stands for.

use std::collections::BTreeMap;

use millrace_net::messages::list_offsets::{
    ListOffsetsPartition, ListOffsetsRequest, ListOffsetsTopic,
};
use millrace_net::messages::metadata::MetadataResponseTopic;

use super::cluster::Cluster;
use super::error::{CliError, check};
use super::isolation::Isolation;

/// Asks for the first offset. Kafka: EARLIEST_TIMESTAMP.
pub(crate) const EARLIEST: i64 = -2;
/// Asks for the offset behind the last record. Kafka: LATEST_TIMESTAMP.
pub(crate) const LATEST: i64 = -1;

/// The offset of the first record that is at least as late as `timestamp` in each partition, or
/// [`EARLIEST`] or [`LATEST`]; -1 where there is none.
pub(crate) fn offsets(
    cluster: &mut Cluster,
    topic: &MetadataResponseTopic,
    partitions: &[i32],
    timestamp: i64,
) -> Result<BTreeMap<i32, i64>, CliError> {
    let (found, unknown) = known_offsets(cluster, topic, partitions, timestamp)?;
    unknown.map_or(Ok(found), Err)
}

/// As [`offsets`], of those partitions that are served; and why another one is not. A disk that is
/// missing takes only its own partitions away.
pub(crate) fn known_offsets(
    cluster: &mut Cluster,
    topic: &MetadataResponseTopic,
    partitions: &[i32],
    timestamp: i64,
) -> Result<(BTreeMap<i32, i64>, Option<CliError>), CliError> {
    visible_offsets(cluster, topic, partitions, timestamp, Isolation::ReadUncommitted)
}

/// As [`known_offsets`], at an isolation level. With `read_committed`, [`LATEST`] is the last stable
/// offset.
pub(crate) fn visible_offsets(
    cluster: &mut Cluster,
    topic: &MetadataResponseTopic,
    partitions: &[i32],
    timestamp: i64,
    isolation: Isolation,
) -> Result<(BTreeMap<i32, i64>, Option<CliError>), CliError> {
    let name = topic.name.clone().unwrap_or_default();
    let mut by_leader: BTreeMap<i32, Vec<ListOffsetsPartition>> = BTreeMap::new();
    let mut unknown = None;
    for partition in &topic.partitions {
        let partition_index = partition.partition_index;
        if !partitions.contains(&partition_index) {
            continue;
        }
        let place = format_args!("{name} partition {partition_index}");
        let is_offline = !partition.offline_replicas.is_empty();
        let words =
            is_offline.then_some("offline: its broker is down, or a log directory is missing");
        if let Err(error) = check(place, partition.error_code, words) {
            unknown.get_or_insert(error);
            continue;
        }
        by_leader.entry(partition.leader_id).or_default().push(ListOffsetsPartition {
            partition_index,
            timestamp,
            ..ListOffsetsPartition::default()
        });
    }
    let mut found = BTreeMap::new();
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
            let place = format_args!("offsets of {name} partition {index}");
            match check(place, partition.error_code, None) {
                Ok(()) => {
                    found.insert(index, partition.offset);
                }
                Err(error) => {
                    unknown.get_or_insert(error);
                }
            }
        }
    }
    Ok((found, unknown))
}
