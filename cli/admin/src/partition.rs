//! `millrace partition` lists and moves single partitions, and elects their leaders.

mod elect;
pub(crate) mod reassign;
mod replicate;

use clap::{Args, Subcommand};
use millrace_cli_base::cluster::Cluster;
use millrace_cli_base::connection::Common;
use millrace_cli_base::error::CliError;
use millrace_cli_base::offsets::{LATEST, offsets};
use millrace_cli_base::selector::{Partitions, SELECTOR, Selector, indexes, select};
use millrace_cli_base::start::Start;
use millrace_cli_base::{byte_rate, examples};
use millrace_collections::CollectTree as _;
use millrace_net::messages::describe_configs::{DescribeConfigsRequest, DescribeConfigsResource};
use millrace_net::messages::metadata::MetadataResponsePartition;
use millrace_replication::ResourceType;
use millrace_wire::TopicPartition;
use serde_json::{Value, json};

use crate::placement::moves::{self, move_json};
use crate::placement::plan::Move;
use crate::placement::throttle::{self, Throttle};
use crate::placement::usage::Sizes;

#[derive(Debug, Subcommand)]
pub enum Partition {
    /// List partitions with their leaders, replicas and sizes.
    #[command(after_help = examples!["partition list orders", "partition list --under-replicated", "partition list --broker 3"])]
    List(List),
    /// Find the offset at a time, or at the beginning or end of partitions.
    #[command(after_help = examples!["partition offsets orders --at 2026-01-31T12:00:00Z"])]
    Offsets {
        /// The topics or partitions.
        #[arg(required = true, value_name = SELECTOR)]
        partitions: Vec<Selector>,
        /// The position, written as for `consume --from`.
        #[arg(long, value_name = "WHERE", default_value = "end", allow_hyphen_values = true)]
        at: Start,
        #[command(flatten)]
        common: Common,
    },
    /// Move partitions to other brokers, or to another log directory.
    #[command(after_help = examples![
        "partition move orders:0 --to 2,3,4    only print the plan",
        "partition move orders:0 --to 2,3,4 --throttle 50MB --execute",
        "partition move --from-file reassignment.json --no-wait --execute",
        "partition move orders:0 --broker 2 --log-dir /disk2/millrace --execute",
    ])]
    Move(reassign::Reassign),
    /// List the moves between brokers that are in progress.
    #[command(after_help = examples!["partition moves", "partition moves orders --wait"])]
    Moves {
        /// The topics or partitions [default: all].
        #[arg(value_name = SELECTOR)]
        partitions: Vec<Selector>,
        /// Wait until they have ended.
        #[arg(long)]
        wait: bool,
        #[command(flatten)]
        common: Common,
    },
    /// Cancel moves between brokers. The partitions keep their original replicas.
    #[command(after_help = examples!["partition cancel orders:0", "partition cancel --all"])]
    Cancel {
        /// The topics or partitions.
        #[arg(value_name = SELECTOR, required_unless_present = "all")]
        partitions: Vec<Selector>,
        /// Cancel all moves.
        #[arg(long, conflicts_with = "partitions")]
        all: bool,
        #[command(flatten)]
        common: Common,
    },
    /// Limit the rate of the moves in progress, or remove all replication throttles.
    #[command(after_help = examples!["partition throttle 20MB", "partition throttle --off"])]
    Throttle {
        /// The bytes per second on each broker.
        #[arg(value_parser = byte_rate, required_unless_present = "off")]
        rate: Option<i64>,
        /// Remove the throttles of all topics and running brokers.
        #[arg(long, conflicts_with = "rate")]
        off: bool,
        #[command(flatten)]
        common: Common,
    },
    /// Elect partition leaders: the preferred replica, a chosen one, or an out-of-sync one.
    #[command(after_help = examples![
        "partition elect --all                           return to the preferred leaders",
        "partition elect orders:0 --leader 3",
        "partition elect orders:0 --unclean --execute    may lose acknowledged records",
    ])]
    Elect(elect::Elect),
}

#[derive(Debug, Args)]
pub struct List {
    /// The topics or partitions [default: all].
    #[arg(value_name = SELECTOR)]
    partitions: Vec<Selector>,
    /// List only partitions that have a replica on this broker.
    #[arg(long, value_name = "ID")]
    broker: Option<i32>,
    /// List only partitions that have a replica out of sync.
    #[arg(long)]
    under_replicated: bool,
    /// List only partitions without a leader.
    #[arg(long)]
    offline: bool,
    #[command(flatten)]
    common: Common,
}

impl Partition {
    pub(super) fn run(self) -> Result<(), CliError> {
        match self {
            Self::List(list) => list.run(),
            Self::Offsets { partitions, at, common } => show_offsets(&common, &partitions, at),
            Self::Move(reassign) => reassign.run(),
            Self::Moves { partitions, wait, common } => show_moves(&common, &partitions, wait),
            Self::Cancel { partitions, common, .. } => cancel(&common, &partitions),
            Self::Throttle { rate, common, .. } => set_throttle(&common, rate),
            Self::Elect(elect) => elect.run(),
        }
    }
}

impl List {
    fn run(self) -> Result<(), CliError> {
        let mut cluster = self.common.connect()?;
        let mut partitions = select(&mut cluster, &self.partitions)?;
        partitions.retain(|_, partition| {
            self.broker.is_none_or(|id| partition.replica_nodes.contains(&id))
                && (!self.under_replicated
                    || partition.isr_nodes.len() < partition.replica_nodes.len())
                && (!self.offline || partition.leader_id < 0)
        });

        let sizes = Sizes::of(&mut cluster, partitions.keys());
        let rows = partitions.iter().map(|(key, state)| {
            let mut row = partition_json(key, state);
            row["size_bytes"] = json!(sizes.largest(key));
            row
        });
        self.common.output().list(rows.collect(), "no partitions")
    }
}

pub(crate) fn partitions_json(partitions: &Partitions) -> Vec<Value> {
    partitions.iter().map(|(key, state)| partition_json(key, state)).collect()
}

fn partition_json(key: &TopicPartition, state: &MetadataResponsePartition) -> Value {
    let TopicPartition { topic, index } = key;
    json!({
        "topic": topic,
        "partition": index,
        "leader": state.leader_id,
        "leader_epoch": state.leader_epoch,
        "replicas": state.replica_nodes,
        "isr": state.isr_nodes,
    })
}

fn show_offsets(common: &Common, selectors: &[Selector], at: Start) -> Result<(), CliError> {
    let mut cluster = common.connect()?;
    let mut rows = Vec::new();
    for selector in selectors {
        let topic = selector.resolve(&mut cluster)?;
        let ends = offsets(&mut cluster, &topic, &indexes(&topic), LATEST)?;
        for (index, offset) in at.resolve(&mut cluster, &topic, &ends)? {
            rows.push(json!({ "topic": topic.name, "partition": index, "offset": offset }));
        }
    }
    common.output().list(rows, "no partitions")
}

fn selected_moves(
    cluster: &mut Cluster,
    selectors: &[Selector],
) -> Result<std::collections::BTreeMap<TopicPartition, Move>, CliError> {
    let selected = select(cluster, selectors)?;
    let mut moving = moves::in_flight(cluster)?;
    moving.retain(|key, _| selected.contains_key(key));
    Ok(moving)
}

fn show_moves(common: &Common, selectors: &[Selector], wait: bool) -> Result<(), CliError> {
    let mut cluster = common.connect()?;
    let moving = selected_moves(&mut cluster, selectors)?;
    let sizes = Sizes::of(&mut cluster, moving.keys());
    let rows = moving.values().map(|reassignment| {
        let mut row = move_json(reassignment);
        let (copied, total) = sizes.copied(reassignment).unzip();
        row["copied_bytes"] = json!(copied);
        row["total_bytes"] = json!(total);
        row
    });
    common.output().list(rows.collect(), "no moves are in progress")?;

    if wait {
        moves::await_end(&mut cluster, moving.len(), |key| moving.contains_key(key))?;
    }
    Ok(())
}

/// Whether a running broker reports `millrace.balancer.mode=on`, from its file or from the cluster.
fn is_balancer_on(cluster: &mut Cluster) -> bool {
    const MODE: &str = "millrace.balancer.mode";
    let Some(id) = cluster.brokers().keys().next().copied() else { return false };
    let resource = DescribeConfigsResource {
        resource_type: ResourceType::Broker.id(),
        resource_name: id.to_string(),
        configuration_keys: Some(vec![MODE.to_owned()]),
    };
    let request = DescribeConfigsRequest { resources: vec![resource], ..Default::default() };

    let Ok(client) = cluster.node(id) else { return false };
    let Ok(response) = client.call(&request) else { return false };
    let mut configs = response.results.iter().flat_map(|result| &result.configs);
    configs.any(|config| config.name == MODE && config.value.as_deref() == Some("on"))
}

fn cancel(common: &Common, selectors: &[Selector]) -> Result<(), CliError> {
    let mut cluster = common.connect()?;
    let moving: Vec<_> = selected_moves(&mut cluster, selectors)?.into_values().collect();
    // A target of `None` cancels a reassignment.
    moves::submit(&mut cluster, &moving, |_| None)?;
    if !moving.is_empty() && is_balancer_on(&mut cluster) {
        millrace_cli_base::output::warn(
            "the balancer may start these moves again; to stop it, run `millrace config set \
             --broker all millrace.balancer.mode=report`",
        );
    }

    let names: Vec<_> = moving
        .iter()
        .map(|moved| format!("{}-{}", moved.from.topic, moved.from.partition))
        .collect();
    let text = if names.is_empty() {
        "nothing to cancel".to_owned()
    } else {
        format!("cancelled {}", names.join(", "))
    };
    common.output().json_or_text(&moving.iter().map(move_json).collect(), &text)
}

/// Throttles the moves in progress to `rate`, or removes all throttles if it is `None`.
fn set_throttle(common: &Common, rate: Option<i64>) -> Result<(), CliError> {
    let mut cluster = common.connect()?;
    if is_balancer_on(&mut cluster) {
        millrace_cli_base::output::warn(
            "the balancer's moves have their own limit; to change it, run `millrace config set \
             --broker all millrace.balancer.bytes.per.second=RATE`",
        );
    }

    let Some(rate) = rate else {
        let value = json!({ "rate": null, "topics": throttle::clear(&mut cluster)? });
        return common.output().json_or_text(&value, "the replication throttles were removed");
    };

    let moving: Vec<_> = moves::in_flight(&mut cluster)?.into_values().collect();
    if moving.is_empty() {
        return Err(CliError::refused("no moves are in progress")
            .hint("give --throttle to the command that starts them"));
    }

    // The previous settings are not restored, because the throttle must outlive this command.
    Throttle::set(&mut cluster, &moving, rate)?;
    let topics: std::collections::BTreeSet<_> =
        moving.iter().map(|moved| &moved.from.topic).collect_tree();
    let text = format!(
        "the moves are limited to {rate} bytes per second; remove the limit with --off afterwards"
    );
    common.output().json_or_text(&json!({ "rate": rate, "topics": topics }), &text)
}
