//! Prints a reassignment plan, submits it and reports its progress.

use std::collections::BTreeMap;
use std::time::Duration;

use millrace_net::ErrorCode;
use millrace_net::messages::alter_partition_reassignments::{
    AlterPartitionReassignmentsRequest, ReassignablePartition, ReassignableTopic,
};
use millrace_net::messages::elect_leaders::ElectLeadersRequest;
use millrace_net::messages::list_partition_reassignments::ListPartitionReassignmentsRequest;
use serde_json::json;

use super::plan::Move;
use crate::Common;
use crate::cluster::Cluster;
use crate::error::{CliError, check};
use crate::output;

/// The progress of a reassignment is polled at this interval.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// The controller must respond within this time.
const TIMEOUT_MS: i32 = 30_000;
/// One request reassigns at most this many partitions.
const MOVES_MAX: usize = 1_000;

/// Prints the moves, and carries them out if `execute` is set.
pub(super) fn show_or_do(
    common: &Common,
    cluster: &mut Cluster,
    moves: &[Move],
    execute: bool,
) -> Result<(), CliError> {
    let rows = moves.iter().map(|it| {
        vec![json!(it.from.topic), json!(it.from.partition), json!(it.from.replicas), json!(it.to)]
    });
    let names = ["topic", "partition", "replicas", "new replicas"];
    common.output().rows(&names, rows.collect(), "nothing to move")?;
    if !execute {
        if !moves.is_empty() && !common.output().is_json() {
            output::line("nothing was changed; add --execute to apply this plan")?;
        }
        return Ok(());
    }
    for part in moves.chunks(MOVES_MAX) {
        request(cluster, part)?;
    }
    await_end(common, cluster, moves.len())?;
    // Elect the preferred leaders now instead of waiting for the controller's periodic check.
    let request = ElectLeadersRequest {
        topic_partitions: None,
        timeout_ms: TIMEOUT_MS,
        ..ElectLeadersRequest::default()
    };
    let response = cluster.bootstrap.call(&request)?;
    check("preferred leader election", response.error_code, None)
}

fn request(cluster: &mut Cluster, moves: &[Move]) -> Result<(), CliError> {
    let mut topics: Vec<ReassignableTopic> = Vec::new();
    for it in moves {
        let partition = ReassignablePartition {
            partition_index: it.from.partition,
            replicas: Some(it.to.clone()),
        };
        match topics.last_mut().filter(|last| last.name == it.from.topic) {
            Some(last) => last.partitions.push(partition),
            None => topics.push(ReassignableTopic {
                name: it.from.topic.clone(),
                partitions: vec![partition],
            }),
        }
    }
    let request = AlterPartitionReassignmentsRequest {
        timeout_ms: TIMEOUT_MS,
        allow_replication_factor_change: true,
        topics,
    };
    let response = cluster.bootstrap.call(&request)?;
    check("partition reassignment", response.error_code, response.error_message.as_deref())?;
    for topic in response.responses {
        for partition in topic.partitions {
            let place = format!("{}-{}", topic.name, partition.partition_index);
            check(place, partition.error_code, partition.error_message.as_deref())?;
        }
    }
    Ok(())
}

/// Waits until all reassignments have finished, including those of earlier commands.
fn await_end(common: &Common, cluster: &mut Cluster, mut count: usize) -> Result<(), CliError> {
    let mut reported = usize::MAX;
    loop {
        let left = in_flight(cluster)?.len();
        count = count.max(left);
        if count > 0 && left != reported && !common.output().is_json() {
            output::line(&format!("{} of {count} partitions moved", count - left))?;
        }
        reported = left;
        if left == 0 {
            return Ok(());
        }
        std::thread::sleep(POLL_INTERVAL);
    }
}

/// Returns the replicas that are being removed from each partition under reassignment. Waits while
/// the cluster has no active controller.
pub(super) fn in_flight(
    cluster: &mut Cluster,
) -> Result<BTreeMap<(String, i32), Vec<i32>>, CliError> {
    let request = ListPartitionReassignmentsRequest { timeout_ms: TIMEOUT_MS, topics: None };
    let mut response = cluster.bootstrap.call(&request)?;
    while response.error_code == ErrorCode::NotController.code() {
        std::thread::sleep(POLL_INTERVAL);
        response = cluster.bootstrap.call(&request)?;
    }
    check("partition reassignment", response.error_code, response.error_message.as_deref())?;
    let each = response.topics.into_iter().flat_map(|topic| {
        let all = topic.partitions.into_iter();
        all.map(move |it| ((topic.name.clone(), it.partition_index), it.removing_replicas))
    });
    Ok(each.collect())
}
