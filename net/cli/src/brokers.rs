//! `millrace cluster`: its brokers, whether they serve, what they lead, and which replicas lie where.
//!
//! What moves replicas shows its plan first and does it with `--execute`; the cluster goes on by itself when
//! the command is interrupted.

mod drained;
mod moves;
mod plan;
mod recover;
mod status;
mod votes;

use clap::{Args, Subcommand};
use millrace_net::messages::unregister_broker::UnregisterBrokerRequest;
use serde_json::json;

use super::cluster::Cluster;
use super::error::{CliError, check};
use super::{Common, Serve, output};
use plan::{Host, Placed};

/// See the file's head.
#[derive(Debug, Args)]
#[command(args_conflicts_with_subcommands = true)]
pub struct Brokers {
    /// What to do; without one, the brokers are shown.
    #[command(subcommand)]
    action: Option<Action>,
    #[command(flatten)]
    common: Common,
}

#[derive(Debug, Subcommand)]
enum Action {
    /// Shows the brokers, and what would come to a halt without each.
    Status {
        #[command(flatten)]
        common: Common,
    },
    /// Runs a broker that joins the cluster of another one, as `millrace --join` does.
    Join {
        /// Any node of the cluster, or several between commas.
        #[arg(value_name = "HOST:PORT", conflicts_with = "join")]
        node: String,
        #[command(flatten)]
        serve: Box<Serve>,
    },
    /// Spreads replicas and leaders evenly over the brokers that serve.
    Balance {
        /// Gives each topic at least so many replicas.
        #[arg(long, value_name = "N", default_value_t = 1)]
        replicas: usize,
        /// Does it; otherwise it is only shown.
        #[arg(long)]
        execute: bool,
        #[command(flatten)]
        common: Common,
    },
    /// Moves all replicas away from a broker and removes its vote in the metadata quorum.
    Drain {
        /// Its id.
        broker: i32,
        /// Does it; otherwise it is only shown.
        #[arg(long)]
        execute: bool,
        #[command(flatten)]
        common: Common,
    },
    /// Has the cluster forget a broker that has no replicas and was stopped.
    Leave {
        /// Its id.
        broker: i32,
        #[command(flatten)]
        common: Common,
    },
    /// Makes a stopped node the only voter after the majority of the voters is lost for good.
    Recover(recover::Recover),
}

impl Brokers {
    /// How a broker is to run, if that is what is asked.
    pub(super) fn joining(&self) -> Option<Serve> {
        let Some(Action::Join { node, serve }) = &self.action else { return None };
        Some(Serve { join: Some(node.clone()), ..(**serve).clone() })
    }

    /// Shows or moves them.
    pub(super) fn run(self) -> Result<(), CliError> {
        match self.action {
            None => status::show_brokers(&self.common),
            Some(Action::Status { common }) => status::show_status(&common),
            Some(Action::Join { .. }) => unreachable!("it was read as `serve`"),
            Some(Action::Balance { replicas, execute, common }) => {
                balance(&common, replicas, execute)
            }
            Some(Action::Drain { broker, execute, common }) => drain(&common, broker, execute),
            Some(Action::Recover(recover)) => recover.run(),
            Some(Action::Leave { broker, common }) => leave(&common, broker),
        }
    }
}

/// The brokers that may have replicas, and where all replicas are once the moves under way have ended.
///
/// - `without`: is to have none.
fn replicas_of(
    cluster: &mut Cluster,
    without: Option<i32>,
) -> Result<(Vec<Host>, Vec<Placed>), CliError> {
    let moving = moves::in_flight(cluster)?;
    let metadata = cluster.metadata(None)?;
    let hosts = cluster
        .bootstrap
        .describe_cluster()?
        .brokers
        .into_iter()
        .filter(|it| Some(it.broker_id) != without);
    let hosts = hosts.map(|it| Host { id: it.broker_id, rack: it.rack, is_up: !it.is_fenced });
    let mut placed = Vec::new();
    for topic in metadata.topics {
        let name = topic.name.unwrap_or_default();
        for it in topic.partitions {
            let (partition, mut replicas) = (it.partition_index, it.replica_nodes);
            if let Some(leaving) = moving.get(&(name.clone(), partition)) {
                replicas.retain(|id| !leaving.contains(id));
            }
            placed.push(Placed { topic: name.clone(), partition, replicas });
        }
    }
    Ok((hosts.collect(), placed))
}

fn drain(common: &Common, broker: i32, execute: bool) -> Result<(), CliError> {
    let mut cluster = common.connect()?;
    let change = votes::plan_removal(&mut cluster, broker)?;
    let (hosts, placed) = replicas_of(&mut cluster, Some(broker))?;
    if !hosts.iter().any(|it| it.is_up) {
        return Err(CliError::refused(format!("no other broker serves than {broker}")));
    }
    let moves = plan::drain(&hosts, &placed, broker);
    if execute {
        drained::update(&mut cluster, |ids| ids.extend([broker]));
    }
    moves::show_or_do(common, &mut cluster, &moves, execute)?;
    change.map_or(Ok(()), |it| it.show_or_do(common, &mut cluster, execute))
}

fn balance(common: &Common, replicas: usize, execute: bool) -> Result<(), CliError> {
    let mut cluster = common.connect()?;
    let (hosts, placed) = replicas_of(&mut cluster, None)?;
    let moves = plan::balance(&hosts, &placed, replicas);
    moves::show_or_do(common, &mut cluster, &moves, execute)?;
    if !execute {
        return Ok(());
    }
    let is_up = |id: &i32| hosts.iter().any(|it| it.id == *id && it.is_up);
    let before = drained::update(&mut cluster, |ids| ids.retain(|id| !is_up(id)));
    before.into_iter().filter(is_up).try_for_each(|id| votes::restore(&mut cluster, id))
}

fn leave(common: &Common, broker_id: i32) -> Result<(), CliError> {
    let mut cluster = common.connect()?;
    let metadata = cluster.metadata(None)?;
    let partitions = metadata.topics.iter().flat_map(|topic| &topic.partitions);
    let replicas = partitions.filter(|it| it.replica_nodes.contains(&broker_id)).count();
    if replicas > 0 {
        return Err(CliError::refused(format!("broker {broker_id} has {replicas} replicas"))
            .hint(format!("millrace cluster drain {broker_id} --execute moves them away")));
    }
    let known = cluster.bootstrap.describe_cluster()?.brokers;
    if known.iter().any(|it| it.broker_id == broker_id && !it.is_fenced) {
        return Err(CliError::refused(format!("broker {broker_id} is running"))
            .hint("stop it first: it would register again"));
    }
    if let Some(change) = votes::plan_removal(&mut cluster, broker_id)? {
        change.apply(&mut cluster)?;
    }
    let response = cluster.bootstrap.call(&UnregisterBrokerRequest { broker_id })?;
    check(
        format_args!("broker {broker_id}"),
        response.error_code,
        response.error_message.as_deref(),
    )?;
    drained::update(&mut cluster, |ids| ids.retain(|id| *id != broker_id));
    let text = format!("broker {broker_id} is no part of the cluster any more");
    common.output().either(&json!({ "left": broker_id }), &text)?;
    if !common.output().is_json() {
        output::line("its data folder may go, too")?;
    }
    Ok(())
}
