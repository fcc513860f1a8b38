//! Plans the moves of `partition move` and `topic alter --replication-factor`. A plan is checked as a whole,
//! because the controller would accept its valid parts.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use clap::{ArgGroup, Args};
use millrace_cli_base::cluster::Cluster;
use millrace_cli_base::connection::Common;
use millrace_cli_base::error::CliError;
use millrace_cli_base::selector::{
    Partitions, SELECTOR, Selector, flatten, group_by_topic, select,
};
use millrace_cli_base::{config, files, output};
use millrace_collections::CollectTree as _;
use millrace_wire::TopicPartition;
use serde_json::Value;

use crate::placement::disk;
use crate::placement::moves::{self, Execution, Wait};
use crate::placement::plan::{Assignment, Move};

type Targets = BTreeMap<TopicPartition, Vec<i32>>;

#[derive(Debug, Args)]
#[command(group = ArgGroup::new("target").required(true))]
pub struct Reassign {
    /// The topics or partitions.
    #[arg(value_name = SELECTOR, required_unless_present = "from_file")]
    partitions: Vec<Selector>,
    /// Comma-separated ids of all brokers that are to hold a replica, with the preferred leader first.
    #[arg(long, value_name = "IDS", value_delimiter = ',', group = "target")]
    to: Vec<i32>,
    /// Read the plan from a JSON file: that of kafka-reassign-partitions.sh, or the output of --json.
    #[arg(long, value_name = "FILE", group = "target", conflicts_with = "partitions")]
    from_file: Option<PathBuf>,
    /// Move the replicas on --broker to this log directory of the same broker.
    #[arg(long, value_name = "PATH", group = "target", requires = "broker", conflicts_with_all = ["throttle", "no_wait"])]
    log_dir: Option<String>,
    /// The broker for --log-dir.
    #[arg(long, value_name = "ID", conflicts_with_all = ["to", "from_file"])]
    broker: Option<i32>,
    #[command(flatten)]
    execution: Execution,
    /// Return as soon as the moves have started.
    #[arg(long)]
    no_wait: bool,
    #[command(flatten)]
    common: Common,
}

impl Reassign {
    pub(super) fn run(mut self) -> Result<(), CliError> {
        let mut targets = self.from_file.as_deref().map(read_plan).transpose()?.unwrap_or_default();
        let named = group_by_topic(targets.keys().cloned());
        self.partitions.extend(named.map(|(topic, indexes)| Selector {
            topic,
            partitions: indexes.into_iter().collect_tree(),
        }));
        for ids in targets.values().chain([&self.to]) {
            if ids.iter().collect_tree::<BTreeSet<_>>().len() < ids.len() {
                return Err(CliError::usage(format!("the replicas {ids:?} name a broker twice")));
            }
        }

        let mut cluster = self.common.connect()?;
        assert!(!self.partitions.is_empty(), "no selector would move all partitions");
        let current = select(&mut cluster, &self.partitions)?;
        // With `--log-dir`, the replicas move between the directories of one broker.
        if let Some((broker, path)) = self.broker.zip(self.log_dir) {
            let output = self.common.output();
            let execute = self.execution.execute;
            return disk::move_into(
                output,
                cluster.node(broker)?,
                current.into_keys(),
                &path,
                execute,
            );
        }

        check_not_moving(&mut cluster, &current)?;
        let mut moves = Vec::new();
        for (key, state) in current {
            let to = targets.remove(&key).unwrap_or_else(|| self.to.clone());
            let TopicPartition { topic, index: partition } = key;
            let planned =
                Move { from: Assignment { topic, partition, replicas: state.replica_nodes }, to };
            if planned.to != planned.from.replicas {
                check_running(&cluster, &planned)?;
                moves.push(planned);
            }
        }

        if moves.iter().any(|planned| planned.to.len() < planned.from.replicas.len()) {
            output::warn("this plan lowers the number of replicas");
        }
        check_min_isr(&mut cluster, &moves)?;

        let wait = if self.no_wait { Wait::None } else { Wait::Own };
        self.execution.run(&self.common, &mut cluster, &moves, wait)
    }
}

/// Gives each partition of a topic `factor` replicas.
pub(crate) fn replicate(
    common: &Common,
    topic: &str,
    factor: usize,
    execution: Execution,
    wait: Wait,
) -> Result<(), CliError> {
    let mut cluster = common.connect()?;
    let current = flatten(vec![cluster.topic(topic, Cluster::NO_CREATE)?]);
    check_not_moving(&mut cluster, &current)?;

    let moves = super::replicate::plan(&mut cluster, &current, factor)?;

    // Without a leader, nothing can be copied, and the replica with the newest records could be removed.
    if let Some(TopicPartition { index, .. }) =
        moves.iter().map(Move::key).find(|key| current[key].leader_id < 0)
    {
        return Err(CliError::refused(format!("{topic}-{index} has no leader"))
            .hint("see `millrace doctor`"));
    }
    check_min_isr(&mut cluster, &moves)?;
    execution.run(common, &mut cluster, &moves, wait)
}

pub(super) fn check_not_moving(
    cluster: &mut Cluster,
    partitions: &Partitions,
) -> Result<(), CliError> {
    let moving = moves::in_flight(cluster)?;
    if let Some(TopicPartition { topic, index }) =
        moving.keys().find(|key| partitions.contains_key(key))
    {
        return Err(CliError::refused(format!("{topic}-{index} is already being moved")).hint(
            "wait with `millrace partition moves --wait`, or use `millrace partition cancel`",
        ));
    }
    Ok(())
}

/// Fails if a move could not end until a broker is started.
fn check_running(cluster: &Cluster, planned: &Move) -> Result<(), CliError> {
    planned.added().try_for_each(|id| cluster.check_running(id))?;

    // Even if no replica is added, one of the remaining ones must be able to lead.
    let is_down = |id: &i32| !cluster.brokers().contains_key(id);
    match planned.to.first() {
        Some(&preferred) if planned.to.iter().all(is_down) => cluster.check_running(preferred),
        Some(_) | None => Ok(()),
    }
}

/// Fails if a partition would be left with fewer replicas than `acks=all` is meant to wait for.
fn check_min_isr(cluster: &mut Cluster, moves: &[Move]) -> Result<(), CliError> {
    let shrinking =
        || moves.iter().filter(|planned| planned.to.len() < planned.from.replicas.len());
    let topics: BTreeSet<_> = shrinking().map(|planned| planned.from.topic.clone()).collect_tree();
    let metadata = cluster.metadata(Some(&Vec::from_iter(topics)))?;
    let minimums = config::configured_min_isrs(cluster, &metadata)?;

    for planned in shrinking() {
        let topic = &planned.from.topic;
        let count = planned.to.len();
        if let Some(minimum) = minimums.get(topic).filter(|minimum| **minimum > count) {
            return Err(CliError::refused(format!(
                "topic {topic} would have fewer replicas than its min.insync.replicas={minimum}"
            ))
            .hint(format!(
                "first run `millrace topic alter {topic} --set min.insync.replicas={count}`"
            )));
        }
    }
    Ok(())
}

/// Reads the target replicas from a plan of Kafka's reassignment tool or from `--json` output.
fn read_plan(path: &Path) -> Result<Targets, CliError> {
    let invalid = |reason: String| CliError::usage(format!("{}: {reason}", path.display()));
    let plan: Value = serde_json::from_str(&files::read_text(path)?)
        .map_err(|error| invalid(format!("invalid JSON: {error}")))?;
    let entries = plan.get("partitions").unwrap_or(&plan).as_array();
    let entries =
        entries.ok_or_else(|| invalid("the array \"partitions\" is missing".to_owned()))?;
    if entries.is_empty() {
        return Err(invalid("the plan has no partitions".to_owned()));
    }

    let id = |value: &Value| i32::try_from(value.as_u64()?).ok();
    let parse = |entry: &Value| {
        let replicas = entry
            .get("new replicas")
            .unwrap_or(&entry["replicas"])
            .as_array()
            .filter(|ids| !ids.is_empty())?;
        let replicas = replicas.iter().map(id).collect::<Option<Vec<_>>>()?;
        Some((TopicPartition::new(entry["topic"].as_str()?, id(&entry["partition"])?), replicas))
    };

    let mut targets = Targets::new();
    for (entry, number) in entries.iter().zip(1..) {
        let invalid = |reason| invalid(format!("entry {number} {reason}"));
        let (key, replicas) = parse(entry).ok_or_else(|| {
            invalid(r#"is not like {"topic": "t", "partition": 0, "replicas": [1, 2]}"#)
        })?;
        if entry["log_dirs"].as_array().is_some_and(|dirs| dirs.iter().any(|dir| dir != "any")) {
            return Err(invalid("names a log directory; use --log-dir for that move"));
        }
        if targets.insert(key, replicas).is_some() {
            return Err(invalid("repeats a partition"));
        }
    }
    Ok(targets)
}
