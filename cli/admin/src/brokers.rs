//! `millrace cluster` shows the brokers and moves replicas between them.
//!
//! Commands that move replicas print their plan and carry it out only with `--execute`. A
//! reassignment continues in the cluster if the command is interrupted.

mod balance;
mod recover;
pub(crate) mod status;
mod votes;

use clap::{Args, Subcommand};
use millrace_cli_base::connection::Common;
use millrace_cli_base::error::{CliError, check};
use millrace_cli_base::{examples, output};
use millrace_net::messages::unregister_broker::UnregisterBrokerRequest;
use serde_json::json;

use super::Serve;
use crate::placement::moves::Execution;
use crate::placement::{disk, drained, usage};

#[derive(Debug, Args)]
#[command(args_conflicts_with_subcommands = true)]
pub struct Brokers {
    /// Without a subcommand, the brokers are listed.
    #[command(subcommand)]
    action: Option<Action>,
    #[command(flatten)]
    common: Common,
}

#[derive(Debug, Subcommand)]
enum Action {
    /// List the brokers, with the effect that stopping each one would have.
    #[command(after_help = examples!["cluster status"])]
    Status {
        #[command(flatten)]
        common: Common,
    },
    /// List the voters and observers of the metadata quorum, with their lag.
    #[command(after_help = examples!["cluster quorum"])]
    Quorum {
        #[command(flatten)]
        common: Common,
    },
    /// List the log directories of the running brokers, with their sizes and free space.
    #[command(after_help = examples!["cluster log-dirs"])]
    LogDirs {
        #[command(flatten)]
        common: Common,
    },
    /// Run a broker that joins an existing cluster (same as `millrace --join`).
    #[command(after_help = examples!["cluster join node1:9092 --listen node2:9092"])]
    Join {
        /// Comma-separated addresses of one or more nodes of the cluster.
        #[arg(value_name = "HOST:PORT", conflicts_with = "join")]
        node: String,
        #[command(flatten)]
        serve: Box<Serve>,
    },
    /// Spread each topic, the stored bytes and the traffic evenly over the running brokers.
    #[command(after_help = examples![
        "cluster balance --replicas 3 --throttle 50MB --execute",
        "cluster balance --disks --execute",
    ])]
    Balance {
        /// Raise the replication factor of every topic to at least N, or fail without a change.
        #[arg(long, value_name = "N", default_value_t = 1)]
        replicas: usize,
        /// Move replicas between the log directories of each broker instead.
        #[arg(long, conflicts_with_all = ["replicas", "throttle"])]
        disks: bool,
        #[command(flatten)]
        execution: Execution,
        #[command(flatten)]
        common: Common,
    },
    /// Move all replicas off a broker and remove it from the voters of the metadata quorum.
    #[command(after_help = examples![
        "cluster drain 3 --execute",
        "cluster drain 3 --log-dir /disk2/millrace --execute",
    ])]
    Drain {
        /// The broker id.
        broker: i32,
        /// Empty only this log directory: cordon it and move its replicas to the broker's others.
        #[arg(long, value_name = "PATH", conflicts_with = "throttle")]
        log_dir: Option<String>,
        /// Drain a broker that is down even if no other broker can replace its replicas.
        #[arg(long, conflicts_with = "log_dir")]
        allow_fewer_replicas: bool,
        #[command(flatten)]
        execution: Execution,
        #[command(flatten)]
        common: Common,
    },
    /// Unregister a broker that has been drained and stopped.
    #[command(after_help = examples!["cluster leave 3"])]
    Leave {
        /// The broker id.
        broker: i32,
        #[command(flatten)]
        common: Common,
    },
    /// Make a stopped node the only voter after a majority of the voters is permanently lost.
    #[command(after_help = examples!["cluster recover --data-dir data"])]
    Recover(recover::Recover),
}

impl Brokers {
    /// Returns the broker's options if the command is `cluster join`.
    pub(super) fn joining(&self) -> Option<Serve> {
        let Some(Action::Join { node, serve }) = &self.action else { return None };
        Some(Serve { join: Some(node.clone()), ..(**serve).clone() })
    }

    pub(super) fn run(self) -> Result<(), CliError> {
        match self.action {
            None => status::show_brokers(&self.common),
            Some(Action::Status { common }) => status::show_status(&common),
            Some(Action::Quorum { common }) => status::show_quorum(&common),
            Some(Action::LogDirs { common }) => usage::show(&common),
            Some(Action::Join { .. }) => {
                unreachable!("`Arguments::read` turns this command into `serve`")
            }
            Some(Action::Balance { disks: true, execution, common, .. }) => {
                balance::balance_disks(&common, execution.execute)
            }
            Some(Action::Balance { disks: false, replicas, execution, common }) => {
                balance::balance(&common, replicas, execution)
            }
            Some(Action::Drain { broker, log_dir: Some(path), execution, common, .. }) => {
                disk::drain(&common, broker, &path, execution.execute)
            }
            Some(Action::Drain {
                broker,
                log_dir: None,
                allow_fewer_replicas,
                execution,
                common,
            }) => balance::drain(&common, broker, allow_fewer_replicas, execution),
            Some(Action::Recover(recover)) => recover.run(),
            Some(Action::Leave { broker, common }) => leave(&common, broker),
        }
    }
}

/// Unregisters a stopped broker that has no replicas, after removing it from the voters.
fn leave(common: &Common, broker_id: i32) -> Result<(), CliError> {
    let mut cluster = common.connect()?;
    let metadata = cluster.metadata(None)?;
    let partitions = metadata.topics.iter().flat_map(|topic| &topic.partitions);
    let replicas =
        partitions.filter(|partition| partition.replica_nodes.contains(&broker_id)).count();
    if replicas > 0 {
        return Err(CliError::refused(format!("broker {broker_id} has {replicas} replicas"))
            .hint(format!("move them first with `millrace cluster drain {broker_id} --execute`")));
    }

    let brokers = cluster.bootstrap.describe_cluster()?.brokers;
    if brokers.iter().any(|broker| broker.broker_id == broker_id && !broker.is_fenced) {
        return Err(CliError::refused(format!("broker {broker_id} is running"))
            .hint("stop it first, or it will register again"));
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

    let text = format!("broker {broker_id} was removed from the cluster");
    common.output().json_or_text(&json!({ "left": broker_id }), &text)?;
    if !common.output().is_json() {
        output::line("its data directory can now be deleted")?;
    }
    Ok(())
}
