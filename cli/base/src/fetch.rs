//! Reads a few batches of one partition, for the commands that only sample it.

use std::time::Duration;

use bytes::Bytes;
use millrace_net::messages::fetch::{FetchPartition, FetchRequest, FetchTopic};
use millrace_net::messages::metadata::MetadataResponseTopic;

use crate::cluster::Cluster;
use crate::error::{CliError, check};

const FETCH_BYTES: i32 = 512 << 10;

/// Returns the batches from the one that has `fetch_offset`. The last may be incomplete.
pub fn fetch(
    cluster: &mut Cluster,
    topic: &MetadataResponseTopic,
    index: i32,
    fetch_offset: i64,
) -> Result<Bytes, CliError> {
    let metadata = topic.partitions.iter().find(|partition| partition.partition_index == index);
    let leader = metadata.map_or(-1, |partition| partition.leader_id);
    let request = FetchRequest {
        replica_id: -1,
        max_wait_ms: 5_000,
        min_bytes: 1,
        max_bytes: FETCH_BYTES,
        session_epoch: -1,
        topics: vec![FetchTopic {
            topic: topic.name.clone().unwrap_or_default(),
            topic_id: topic.topic_id,
            partitions: vec![FetchPartition {
                partition: index,
                fetch_offset,
                partition_max_bytes: FETCH_BYTES,
                ..FetchPartition::default()
            }],
        }],
        ..FetchRequest::default()
    };

    loop {
        let response = cluster.node(leader)?.call(&request)?;
        check(format_args!("fetch from broker {leader}"), response.error_code, None)?;
        let mut partitions = response.responses.into_iter().flat_map(|topic| topic.partitions);
        let partition = partitions.next().unwrap_or_default();
        check(format_args!("offset {fetch_offset}"), partition.error_code, None)?;

        // A throttled response is empty even if records remain.
        let records = partition.records.unwrap_or_default();
        if !records.is_empty() || response.throttle_time_ms <= 0 {
            return Ok(records);
        }
        std::thread::sleep(Duration::from_millis(response.throttle_time_ms as u64));
    }
}
