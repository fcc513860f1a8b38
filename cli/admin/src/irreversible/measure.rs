//! Measures what a change of settings or an unclean election would remove.

use millrace_cli_base::cluster::Cluster;
use millrace_cli_base::error::CliError;
use millrace_cli_base::offsets::{EARLIEST, EARLIEST_LOCAL, LATEST, offsets};
use millrace_cli_base::output::grouped;
use millrace_cli_base::selector::{flatten, indexes};
use millrace_net::messages::list_offsets::{
    ListOffsetsPartition, ListOffsetsRequest, ListOffsetsTopic,
};
use millrace_wire::TopicPartition;

use crate::placement::usage::Sizes;

/// With this replica id, any replica serves ListOffsets.
const DEBUGGING_REPLICA_ID: i32 = -2;
/// A timestamp that is further ahead of this machine's clock than this lies in the future.
const CLOCK_SKEW_MAX_MS: i64 = 60_000;

/// Describes how much of a topic exceeds the new value of a setting, if that can be determined.
pub(super) fn excess(
    cluster: &mut Cluster,
    topic: &str,
    setting: &str,
    value: &str,
) -> Option<String> {
    let limit: u64 = value.trim().parse().ok()?;
    let (count, unit) = match setting {
        "retention.ms" => {
            // Such a record ages from its append, which no request can search for.
            if has_future_timestamp(cluster, topic).ok()? {
                return None;
            }

            let cutoff_ms = millrace_cli_base::now_ms().saturating_sub_unsigned(limit).max(0);
            (offsets_before(cluster, topic, cutoff_ms).ok()?, "records")
        }
        "retention.bytes" => (excess_bytes(cluster, topic, limit)?, "bytes"),
        _ => return None,
    };
    Some(if count == 0 { "nothing".to_owned() } else { format!("up to {} {unit}", grouped(count)) })
}

fn has_future_timestamp(cluster: &mut Cluster, name: &str) -> Result<bool, CliError> {
    let topic = cluster.topic(name, Cluster::NO_CREATE)?;
    let future_ms = millrace_cli_base::now_ms().saturating_add(CLOCK_SKEW_MAX_MS);
    let found = offsets(cluster, &topic, &indexes(&topic), future_ms)?;
    Ok(found.values().any(|offset| *offset >= 0))
}

/// Counts the offsets of a topic that precede a timestamp of ListOffsets.
pub(super) fn offsets_before(
    cluster: &mut Cluster,
    name: &str,
    timestamp: i64,
) -> Result<u64, CliError> {
    let topic = cluster.topic(name, Cluster::NO_CREATE)?;
    let partitions = indexes(&topic);
    let found = offsets(cluster, &topic, &partitions, timestamp)?;
    // The starts are read later, so that concurrent retention adds nothing to the count.
    let starts = offsets(cluster, &topic, &partitions, EARLIEST)?;
    let ends = offsets(cluster, &topic, &partitions, LATEST)?;

    let counts = partitions.iter().map(|index| {
        let end = if found[index] < 0 { ends[index] } else { found[index] };
        u64::try_from(end.saturating_sub(starts[index])).unwrap_or(0)
    });
    Ok(counts.fold(0, u64::saturating_add))
}

fn excess_bytes(cluster: &mut Cluster, name: &str, limit: u64) -> Option<u64> {
    // The sizes of the replicas do not include what only the tier has.
    if offsets_before(cluster, name, EARLIEST_LOCAL).ok()? > 0 {
        return None;
    }

    let partitions = flatten(vec![cluster.topic(name, Cluster::NO_CREATE).ok()?]);
    let sizes = Sizes::of(cluster, partitions.keys());
    partitions.keys().try_fold(0_u64, |sum, key| {
        Some(sum.saturating_add(sizes.original(key)?.saturating_sub(limit)))
    })
}

/// Returns the log end offset of a broker's replica, if it is available.
pub(super) fn replica_end(cluster: &mut Cluster, broker: i32, key: &TopicPartition) -> Option<i64> {
    let partitions = vec![ListOffsetsPartition {
        partition_index: key.index,
        timestamp: LATEST,
        ..ListOffsetsPartition::default()
    }];
    let request = ListOffsetsRequest {
        replica_id: DEBUGGING_REPLICA_ID,
        topics: vec![ListOffsetsTopic { name: key.topic.clone(), partitions }],
        ..ListOffsetsRequest::default()
    };

    let response = cluster.node(broker).ok()?.call(&request).ok()?;
    let listed = response.topics.first()?.partitions.first()?;
    (listed.error_code == 0).then_some(listed.offset)
}
