//! Reads the offsets that show which groups have lost unread records.

use std::collections::BTreeMap;

use millrace_cli_base::cluster::Cluster;
use millrace_cli_base::error::CliError;
use millrace_cli_base::offsets::EARLIEST;
use millrace_cli_base::selector::group_by_topic;
use millrace_collections::CollectTree as _;
use millrace_net::messages::list_offsets::{
    ListOffsetsPartition, ListOffsetsRequest, ListOffsetsTopic,
};
use millrace_net::messages::metadata::MetadataResponse;
use millrace_net::messages::offset_fetch::{OffsetFetchRequest, OffsetFetchRequestGroup};
use millrace_wire::TopicPartition;

use super::{committed, list};

/// The first version of OffsetFetch that takes several groups.
const SEVERAL_GROUPS_FROM: i16 = 8;
/// A request names at most this many groups or partitions.
const GROUPS_MAX: usize = 100;
const PARTITIONS_MAX: usize = 2_000;

/// An offset that a group has committed.
pub(crate) struct Commit {
    pub group: String,
    pub partition: TopicPartition,
    pub offset: i64,
}

/// The log start offset of each partition.
pub(crate) type LogStarts = BTreeMap<TopicPartition, i64>;

/// Returns the offsets of the groups that broker `id`, the bootstrap connection, coordinates. It
/// omits a group that is moving to another coordinator or that the user may not describe.
pub(crate) fn commits(
    cluster: &mut Cluster,
    id: i32,
    metadata: &MetadataResponse,
) -> Result<Vec<Commit>, CliError> {
    let groups = list(&mut cluster.bootstrap)?;
    let mut commits = Vec::new();
    let mut add = |group: &str, topic: &str, index, offset| {
        let partition = TopicPartition::new(topic.to_owned(), index);
        commits.push(Commit { group: group.to_owned(), partition, offset });
    };

    if cluster.bootstrap.versions().of::<OffsetFetchRequest>(i16::MAX)? < SEVERAL_GROUPS_FROM {
        for group in &groups {
            for (topic, offsets) in committed(cluster, id, &group.group_id)? {
                for (index, offset) in offsets {
                    add(&group.group_id, &topic, index, offset);
                }
            }
        }
        return Ok(commits);
    }

    // From version 10 on, the response identifies topics by id.
    let known = metadata.topics.iter().filter(|topic| !topic.topic_id.is_zero());
    let names: BTreeMap<_, _> =
        known.filter_map(|topic| Some((topic.topic_id, topic.name.as_ref()?))).collect_tree();
    for chunk in groups.chunks(GROUPS_MAX) {
        let groups = chunk.iter().map(|group| OffsetFetchRequestGroup {
            group_id: group.group_id.clone(),
            topics: None,
            ..OffsetFetchRequestGroup::default()
        });
        let request = OffsetFetchRequest { groups: groups.collect(), ..Default::default() };

        for group in cluster.bootstrap.call(&request)?.groups {
            for topic in &group.topics {
                let name = names.get(&topic.topic_id).copied().unwrap_or(&topic.name);
                for partition in &topic.partitions {
                    add(
                        &group.group_id,
                        name,
                        partition.partition_index,
                        partition.committed_offset,
                    );
                }
            }
        }
    }
    Ok(commits)
}

/// Returns the log start offsets of the available partitions that broker `id`, the bootstrap
/// connection, leads.
pub(crate) fn log_starts(
    cluster: &mut Cluster,
    id: i32,
    metadata: &MetadataResponse,
) -> Result<LogStarts, CliError> {
    let led = metadata.topics.iter().filter(|topic| !topic.is_internal).flat_map(|topic| {
        let partitions = topic.partitions.iter().filter(|partition| partition.leader_id == id);
        partitions.filter_map(|partition| {
            Some(TopicPartition::new(topic.name.clone()?, partition.partition_index))
        })
    });
    let led: Vec<_> = led.collect();

    let mut starts = LogStarts::new();
    for chunk in led.chunks(PARTITIONS_MAX) {
        let topics = group_by_topic(chunk.iter().cloned()).map(|(name, indexes)| {
            let partitions = indexes.into_iter().map(|partition_index| ListOffsetsPartition {
                partition_index,
                timestamp: EARLIEST,
                ..ListOffsetsPartition::default()
            });
            ListOffsetsTopic { name, partitions: partitions.collect() }
        });
        let request =
            ListOffsetsRequest { replica_id: -1, topics: topics.collect(), ..Default::default() };

        for topic in cluster.bootstrap.call(&request)?.topics {
            for partition in topic.partitions.iter().filter(|partition| partition.error_code == 0) {
                let key = TopicPartition::new(topic.name.clone(), partition.partition_index);
                starts.insert(key, partition.offset);
            }
        }
    }
    Ok(starts)
}
