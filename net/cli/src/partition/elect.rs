//! `millrace partition elect` changes the leaders of partitions.

use std::collections::BTreeSet;

use clap::Args;
use millrace_net::ErrorCode;
use millrace_net::messages::elect_leaders::{
    ElectLeadersRequest, ReplicaElectionResult, TopicPartitions,
};
use serde_json::json;

use super::partition_json;
use super::reassign::check_not_moving;
use crate::brokers::moves;
use crate::brokers::plan::{Move, Placed};
use crate::cluster::Cluster;
use crate::error::{CliError, Failures, check};
use crate::selector::{Partitions, SELECTOR, Selector, TopicPartition, group_by, select};
use crate::{Common, output};

/// One request names at most this many partitions, because a controller limits the records of one change.
const ELECTIONS_MAX: usize = 1_000;

#[derive(Debug, Args)]
pub struct Elect {
    /// The topics or partitions.
    #[arg(value_name = SELECTOR, required_unless_present = "all")]
    partitions: Vec<Selector>,
    /// Include all partitions.
    #[arg(long, conflicts_with = "partitions")]
    all: bool,
    /// First make this in-sync replica the preferred leader.
    #[arg(long, value_name = "ID")]
    leader: Option<i32>,
    /// Give partitions without a leader any running replica. The records that it lacks are lost.
    #[arg(long, conflicts_with = "leader")]
    unclean: bool,
    /// Carry out an unclean election instead of only listing the partitions. Other elections need no flag.
    #[arg(long)]
    execute: bool,
    #[command(flatten)]
    common: Common,
}

impl Elect {
    pub(super) fn run(self) -> Result<(), CliError> {
        let (mut cluster, output) = (self.common.connect()?, self.common.output());
        let mut partitions = select(&mut cluster, &self.partitions)?;
        if let Some(leader) = self.leader {
            prefer(&mut cluster, &partitions, leader)?;
        }
        if self.unclean && !self.execute {
            partitions.retain(|_, it| it.leader_id < 0);
            output.list(
                partitions.iter().map(partition_json).collect(),
                "all partitions have a leader",
            )?;
            if partitions.is_empty() {
                return Ok(());
            }
            output::warn("an unclean election loses the records that the new leader lacks");
            return output.not_executed();
        }
        for ((topic, index), _) in
            partitions.iter().filter(|(_, it)| self.unclean && it.leader_id < 0)
        {
            output::warn(&format!(
                "{topic}-{index} loses the records that its new leader lacks; their number is unknown"
            ));
        }

        let (mut rows, mut failures) = (Vec::new(), Failures::default());
        for topic in request(&mut cluster, Some(partitions.into_keys().collect()), self.unclean)? {
            for it in topic
                .partition_result
                .iter()
                .filter(|it| it.error_code != ErrorCode::ElectionNotNeeded.code())
            {
                rows.push(json!({ "topic": topic.topic, "partition": it.partition_id, "elected": it.error_code == 0 }));
                let place = format!("{}-{}", topic.topic, it.partition_id);
                check(place, it.error_code, it.error_message.as_deref())
                    .or_else(|error| failures.keep(error))?;
            }
        }
        output.list(rows, "no election is needed")?;
        failures.end()
    }
}

/// Moves `leader` to the front of each partition's replicas.
fn prefer(cluster: &mut Cluster, partitions: &Partitions, leader: i32) -> Result<(), CliError> {
    check_not_moving(cluster, partitions)?;
    let mut moves = Vec::new();
    for ((topic, index), it) in partitions {
        if !it.isr_nodes.contains(&leader) {
            return Err(CliError::refused(format!(
                "broker {leader} is not an in-sync replica of {topic}-{index}"
            ))
            .hint(format!("the in-sync replicas are {:?}", it.isr_nodes)));
        }
        let mut to = it.replica_nodes.clone();
        to.sort_by_key(|id| *id != leader);
        let from =
            Placed { topic: topic.clone(), partition: *index, replicas: it.replica_nodes.clone() };
        moves.push(Move { from, to });
    }
    moves::submit(cluster, &moves, |it| Some(it.to.clone()))
}

/// Requests a preferred or an unclean election for some or all partitions.
pub(crate) fn request(
    cluster: &mut Cluster,
    partitions: Option<BTreeSet<TopicPartition>>,
    is_unclean: bool,
) -> Result<Vec<ReplicaElectionResult>, CliError> {
    let named = |some: &[TopicPartition]| {
        Some(
            group_by(some.to_vec())
                .map(|(topic, partitions)| TopicPartitions { topic, partitions })
                .collect(),
        )
    };
    let parts = partitions
        .map_or(vec![None], |all| Vec::from_iter(all).chunks(ELECTIONS_MAX).map(named).collect());
    let mut results = Vec::new();
    for topic_partitions in parts {
        let request = ElectLeadersRequest {
            election_type: is_unclean.into(),
            topic_partitions,
            timeout_ms: 30_000,
        };
        let response = cluster.bootstrap.call(&request)?;
        check("leader election", response.error_code, None)?;
        results.extend(response.replica_election_results);
    }
    Ok(results)
}
