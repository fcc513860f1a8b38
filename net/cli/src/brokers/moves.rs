//! Shows a plan, or has the cluster follow it and tells how far it is.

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

/// How often it is looked how far the cluster is.
const LOOK_PAUSE: Duration = Duration::from_millis(500);
/// How long the controller may take for an answer, ms.
const TIMEOUT_MS: i32 = 30_000;
/// Partitions in one request.
const MOVES_MAX: usize = 1_000;

/// Shows moves, and does them if that was asked for.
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
            output::line("nothing was changed: --execute does it")?;
        }
        return Ok(());
    }
    for part in moves.chunks(MOVES_MAX) {
        request(cluster, part)?;
    }
    await_end(common, cluster, moves.len())?;
    // The first replicas lead from now on, not only after the controller's next look.
    let request = ElectLeadersRequest {
        topic_partitions: None,
        timeout_ms: TIMEOUT_MS,
        ..ElectLeadersRequest::default()
    };
    let response = cluster.bootstrap.call(&request)?;
    check("leaders", response.error_code, None)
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
    check("replicas", response.error_code, response.error_message.as_deref())?;
    for topic in response.responses {
        for partition in topic.partitions {
            let place = format!("{}-{}", topic.name, partition.partition_index);
            check(place, partition.error_code, partition.error_message.as_deref())?;
        }
    }
    Ok(())
}

/// Waits until all replicas are where they belong, those of an earlier command, too.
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
        std::thread::sleep(LOOK_PAUSE);
    }
}

/// By topic and partition: the replicas that are to go, of each that moves. Waits while no node controls the cluster.
pub(super) fn in_flight(
    cluster: &mut Cluster,
) -> Result<BTreeMap<(String, i32), Vec<i32>>, CliError> {
    let request = ListPartitionReassignmentsRequest { timeout_ms: TIMEOUT_MS, topics: None };
    let mut response = cluster.bootstrap.call(&request)?;
    while response.error_code == ErrorCode::NotController.code() {
        std::thread::sleep(LOOK_PAUSE);
        response = cluster.bootstrap.call(&request)?;
    }
    check("replicas", response.error_code, response.error_message.as_deref())?;
    let each = response.topics.into_iter().flat_map(|topic| {
        let all = topic.partitions.into_iter();
        all.map(move |it| ((topic.name.clone(), it.partition_index), it.removing_replicas))
    });
    Ok(each.collect())
}
