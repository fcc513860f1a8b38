//! Prints a reassignment plan, submits it and reports its progress.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use clap::Args;
use indicatif::HumanBytes;
use millrace_cli_base::byte_rate;
use millrace_cli_base::cluster::{Cluster, is_same_node};
use millrace_cli_base::connection::Common;
use millrace_cli_base::error::{CliError, Failures, check};
use millrace_cli_base::outage::{every, retry_for, retry_while};
use millrace_cli_base::output::{self, Output};
use millrace_cli_base::progress::Progress;
use millrace_cli_base::selector::{flatten, group_by};
use millrace_collections::CollectTree as _;
use millrace_net::messages::alter_partition_reassignments::{
    AlterPartitionReassignmentsRequest, ReassignablePartition, ReassignableTopic,
};
use millrace_net::messages::list_partition_reassignments::ListPartitionReassignmentsRequest;
use millrace_wire::TopicPartition;
use serde_json::{Value, json};

use super::elections;
use super::plan::{Assignment, Host, Move};
use super::throttle::Throttle;
use super::usage::Sizes;

/// The progress of a reassignment is polled at this interval.
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// The sizes of the new replicas are read at this interval.
const SIZE_INTERVAL: Duration = Duration::from_secs(1);
/// The controller must respond within this time.
const TIMEOUT_MS: i32 = 30_000;
/// How long the command waits for a cluster that is unreachable or has no controller.
const OUTAGE_TIME_MAX: Duration = Duration::from_mins(1);
/// How far a broker's metadata may lag behind the controller.
const METADATA_LAG_MAX: Duration = Duration::from_secs(5);
/// One request reassigns at most this many partitions.
const MOVES_MAX: usize = 1_000;

/// The options of all commands that move replicas.
#[derive(Clone, Copy, Debug, Args)]
pub(crate) struct Execution {
    /// Carry out the plan instead of only printing it.
    #[arg(long)]
    pub execute: bool,
    /// Limit the copying to this many bytes per second on each broker, such as 50MB.
    #[arg(long, value_name = "RATE", value_parser = byte_rate)]
    pub throttle: Option<i64>,
}

/// The reassignments for which a command waits.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Wait {
    None,
    Own,
    /// The plan builds on the reassignments of earlier commands.
    All,
}

impl Execution {
    /// Prints the moves, and carries them out with `--execute`.
    pub(crate) fn run(
        self,
        common: &Common,
        cluster: &mut Cluster,
        moves: &[Move],
        wait: Wait,
    ) -> Result<(), CliError> {
        show(common.output(), moves)?;
        self.apply(common, cluster, moves, wait)
    }

    /// Like [`Self::run`], for moves that have been printed.
    pub(crate) fn apply(
        self,
        common: &Common,
        cluster: &mut Cluster,
        moves: &[Move],
        wait: Wait,
    ) -> Result<(), CliError> {
        let output = common.output();
        if !self.execute {
            return if moves.is_empty() { Ok(()) } else { output.not_executed() };
        }

        let throttle = self.throttle.map(|rate| Throttle::set(cluster, moves, rate)).transpose()?;
        let own: BTreeSet<_> = moves.iter().map(Move::key).collect_tree();
        let is_awaited = |key: &TopicPartition| wait == Wait::All || own.contains(key);
        // On success, this has the number of reassignments that were awaited.
        let mut result = submit(cluster, moves, |planned| Some(planned.to.clone())).map(|()| 0);
        if result.is_ok() && wait != Wait::None {
            result = await_end(cluster, moves.len(), is_awaited);
        }

        // Even after an error, the throttle is removed if none of these moves is still running.
        if let Some(throttle) = throttle {
            if list(cluster).is_ok_and(|moving| !moving.keys().any(|key| own.contains(key))) {
                throttle.restore(cluster)?;
            } else {
                output::warn(
                    "the throttle stays until you run `millrace partition throttle --off`",
                );
            }
        }

        let count = result?;
        if wait == Wait::None {
            return output.note("`millrace partition moves` shows the progress");
        }

        verify(cluster, moves)?;
        // Elect the preferred leaders now instead of waiting for the controller's periodic check.
        let partitions = if wait == Wait::Own { Some(own) } else { None };
        let is_unclean = false;
        elections::request(cluster, partitions, is_unclean)?;
        if count > 0 {
            output.note(&format!("{count} of {count} partitions moved"))?;
        }
        Ok(())
    }
}

pub(crate) fn show(output: Output, moves: &[Move]) -> Result<(), CliError> {
    output.list(moves.iter().map(move_json).collect(), "nothing to move")
}

/// Sets the target replicas of partitions. A target of `None` cancels the reassignment.
pub(crate) fn submit(
    cluster: &mut Cluster,
    moves: &[Move],
    target: impl Fn(&Move) -> Option<Vec<i32>>,
) -> Result<(), CliError> {
    let mut failures = Failures::default();
    for chunk in moves.chunks(MOVES_MAX) {
        let partitions = chunk.iter().map(|planned| {
            (
                planned.from.topic.clone(),
                ReassignablePartition {
                    partition_index: planned.from.partition,
                    replicas: target(planned),
                },
            )
        });
        let response = cluster.bootstrap.call(&AlterPartitionReassignmentsRequest {
            timeout_ms: TIMEOUT_MS,
            allow_replication_factor_change: true,
            topics: group_by(partitions)
                .map(|(name, partitions)| ReassignableTopic { name, partitions })
                .collect(),
        })?;
        check("partition reassignment", response.error_code, response.error_message.as_deref())?;

        for topic in response.responses {
            for partition in topic.partitions {
                let subject = format!("{}-{}", topic.name, partition.partition_index);
                check(subject, partition.error_code, partition.error_message.as_deref())
                    .or_else(|error| failures.record(error))?;
            }
        }
    }
    failures.into_result()
}

/// Waits until the chosen reassignments have ended. Returns their number, which is at least `count`.
pub(crate) fn await_end(
    cluster: &mut Cluster,
    mut count: usize,
    is_awaited: impl Fn(&TopicPartition) -> bool,
) -> Result<usize, CliError> {
    let mut progress = Progress::default();
    let mut measured_at = Instant::now();
    loop {
        let mut pending = in_flight(cluster)?;
        pending.retain(|key, _| is_awaited(key));
        count = count.max(pending.len());
        let text = format!("{} of {count} partitions moved", count - pending.len());
        if pending.is_empty() {
            return Ok(count);
        }

        if measured_at.elapsed() >= SIZE_INTERVAL {
            let sizes = Sizes::of(cluster, pending.keys());
            let bytes: Option<u64> = pending
                .values()
                .map(|reassignment| {
                    sizes.copied(reassignment).map(|(copied, total)| total - copied)
                })
                .sum();
            let bytes =
                bytes.map_or("an unknown amount".to_owned(), |bytes| HumanBytes(bytes).to_string());
            let mut targets = pending.values().flat_map(|reassignment| &reassignment.to);
            let down = targets.find(|id| !cluster.brokers().contains_key(id));
            let down = down.map_or_default(|id| format!("; broker {id} is down"));
            progress.show(&format!("{text}, {bytes} left to copy{down}"));
            measured_at = Instant::now();
        }
        std::thread::sleep(POLL_INTERVAL);
    }
}

/// Fails unless the ended moves have taken effect. Partitions that were deleted are ignored.
fn verify(cluster: &mut Cluster, moves: &[Move]) -> Result<(), CliError> {
    let topics: BTreeSet<_> = moves.iter().map(|planned| planned.from.topic.clone()).collect_tree();
    let topics = Vec::from_iter(topics);
    let find_unapplied = || {
        let partitions = flatten(cluster.metadata(Some(&topics))?.topics);
        Ok(moves.iter().find(|planned| {
            let state = partitions.get(&planned.key());
            state.is_some_and(|state| !is_applied(planned, &state.replica_nodes))
        }))
    };

    let pauses = every(POLL_INTERVAL, METADATA_LAG_MAX);
    let unapplied = retry_while(pauses, find_unapplied, |result| matches!(result, Ok(Some(_))))?;
    let Some(TopicPartition { topic, index }) = unapplied.map(Move::key) else { return Ok(()) };
    Err(CliError::refused(format!(
        "the move of {topic}-{index} was cancelled or replaced by another"
    )))
}

/// Whether `replicas` has all targets of the move, and none of the brokers that the move removes.
fn is_applied(planned: &Move, replicas: &[i32]) -> bool {
    let contains = |ids: &[i32], id: i32| ids.iter().any(|other| is_same_node(*other, id));
    let mut involved = planned.from.replicas.iter().chain(&planned.to).copied();
    involved.all(|id| contains(replicas, id) == contains(&planned.to, id))
}

/// Like [`list`], but waits for a controller and reconnects.
pub(crate) fn in_flight(cluster: &mut Cluster) -> Result<BTreeMap<TopicPartition, Move>, CliError> {
    retry_for(OUTAGE_TIME_MAX, || cluster.running().and_then(|_| list(cluster)))
}

/// Returns the reassignments in progress.
pub(crate) fn list(cluster: &mut Cluster) -> Result<BTreeMap<TopicPartition, Move>, CliError> {
    let response = cluster
        .bootstrap
        .call(&ListPartitionReassignmentsRequest { timeout_ms: TIMEOUT_MS, topics: None })?;
    check("partition reassignment", response.error_code, response.error_message.as_deref())?;

    let mut moves = BTreeMap::new();
    for topic in &response.topics {
        for partition in &topic.partitions {
            let replicas_without = |ids: &[i32]| {
                partition.replicas.iter().copied().filter(|id| !ids.contains(id)).collect()
            };
            let from = Assignment {
                topic: topic.name.clone(),
                partition: partition.partition_index,
                replicas: replicas_without(&partition.adding_replicas),
            };
            let reassignment = Move { from, to: replicas_without(&partition.removing_replicas) };
            moves.insert(reassignment.key(), reassignment);
        }
    }
    Ok(moves)
}

/// Returns the registered brokers, and the assignment of every partition once the
/// reassignments in progress have finished.
pub(crate) fn replicas_of(cluster: &mut Cluster) -> Result<(Vec<Host>, Vec<Assignment>), CliError> {
    let moving = in_flight(cluster)?;
    let metadata = cluster.metadata(None)?;
    let hosts = cluster.bootstrap.describe_cluster()?.brokers.into_iter();
    let hosts = hosts.map(|broker| Host {
        id: broker.broker_id,
        rack: broker.rack,
        is_up: !broker.is_fenced,
    });

    let mut assignments = Vec::new();
    for topic in metadata.topics {
        let name = topic.name.unwrap_or_default();
        for partition in topic.partitions {
            let index = partition.partition_index;
            let replicas = match moving.get(&TopicPartition::new(name.clone(), index)) {
                Some(reassignment) => reassignment.to.clone(),
                None => partition.replica_nodes,
            };
            assignments.push(Assignment { topic: name.clone(), partition: index, replicas });
        }
    }
    Ok((hosts.collect(), assignments))
}

/// The fields are those of the plan that `cluster balance` prints.
pub(crate) fn move_json(Move { from, to }: &Move) -> Value {
    json!({
        "topic": from.topic,
        "partition": from.partition,
        "replicas": from.replicas,
        "new replicas": to,
    })
}
