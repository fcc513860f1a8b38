//! `millrace partition elect` changes the leaders of partitions.

use clap::Args;
use millrace_cli_base::cluster::Cluster;
use millrace_cli_base::connection::Common;
use millrace_cli_base::error::{CliError, Failures, check};
use millrace_cli_base::selector::{Partitions, SELECTOR, Selector, select};
use millrace_collections::{CollectTree as _, SharedSort as _};
use millrace_net::ErrorCode;
use millrace_wire::TopicPartition;
use serde_json::json;

use super::partitions_json;
use super::reassign::check_not_moving;
use crate::irreversible;
use crate::placement::plan::{Assignment, Move};
use crate::placement::{elections, moves};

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
        let mut cluster = self.common.connect()?;
        let output = self.common.output();
        let mut partitions = select(&mut cluster, &self.partitions)?;
        if let Some(leader) = self.leader {
            prefer(&mut cluster, &partitions, leader)?;
        }

        if self.unclean {
            irreversible::list_candidates(&cluster, &partitions);
        }
        if self.unclean && !self.execute {
            partitions.retain(|_, partition| partition.leader_id < 0);
            output.list(partitions_json(&partitions), "all partitions have a leader")?;
            if partitions.is_empty() {
                return Ok(());
            }
            return output.not_executed();
        }

        let mut rows = Vec::new();
        let mut failures = Failures::default();
        let selected = partitions.into_keys().collect_tree();
        for topic in elections::request(&mut cluster, Some(selected), self.unclean)? {
            for result in &topic.partition_result {
                if result.error_code == ErrorCode::ElectionNotNeeded.code() {
                    continue;
                }
                rows.push(json!({
                    "topic": topic.topic,
                    "partition": result.partition_id,
                    "elected": result.error_code == 0,
                }));
                let subject = format!("{}-{}", topic.topic, result.partition_id);
                check(subject, result.error_code, result.error_message.as_deref())
                    .or_else(|error| failures.record(error))?;
            }
        }
        output.list(rows, "no election is needed")?;
        failures.into_result()
    }
}

/// Moves `leader` to the front of each partition's replicas.
fn prefer(cluster: &mut Cluster, partitions: &Partitions, leader: i32) -> Result<(), CliError> {
    check_not_moving(cluster, partitions)?;

    let mut moves = Vec::new();
    for (TopicPartition { topic, index }, state) in partitions {
        if !state.isr_nodes.contains(&leader) {
            return Err(CliError::refused(format!(
                "broker {leader} is not an in-sync replica of {topic}-{index}"
            ))
            .hint(format!("the in-sync replicas are {:?}", state.isr_nodes)));
        }

        let mut to = state.replica_nodes.clone();
        to.sort_shared_by_key(|id| *id != leader);
        let from = Assignment {
            topic: topic.clone(),
            partition: *index,
            replicas: state.replica_nodes.clone(),
        };
        moves.push(Move { from, to });
    }
    moves::submit(cluster, &moves, |planned| Some(planned.to.clone()))
}
