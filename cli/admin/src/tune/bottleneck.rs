//! `millrace tune bottleneck` samples the running nodes, and names what limits the cluster.

#![expect(clippy::cast_precision_loss, reason = "the figures are estimates")]

mod decision;
mod load;

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use clap::Args;
use decision::{Bottleneck, decide};
use load::{NodeLoad, rate};
use millrace_cli_base::cluster::Cluster;
use millrace_cli_base::config::{self, Resource};
use millrace_cli_base::connection::Common;
use millrace_cli_base::error::CliError;
use millrace_cli_base::progress::Progress;
use millrace_cli_base::{examples, output};
use millrace_collections::CollectTree as _;
use millrace_status::protocol::ReportKind;
use millrace_status::report::UsageReport;
use millrace_text::units::Unit;
use serde_json::{Value, json};

use crate::node_report;
use crate::topic::analyze;

/// The pause between two samples. It is no divisor of a second, so that the samples do not keep
/// coinciding with the bursts of a periodic producer.
const SAMPLE_PAUSE: Duration = Duration::from_millis(370);
/// `topic analyze` runs for at most this many topics.
const ANALYZED_MAX: usize = 3;

#[derive(Debug, Args)]
#[command(after_help = examples!["tune bottleneck", "tune bottleneck -b node1:9092 --duration 1m --json"])]
pub struct Options {
    /// Watch the cluster for this long. Nodes update the rates of their topics every 5 s.
    #[arg(long, value_name = "SECONDS", default_value_t = 10)]
    #[arg(value_parser = Unit::SECONDS.within::<u64>(2..=600))]
    duration: u64,
    #[command(flatten)]
    common: Common,
}

impl Options {
    pub(super) fn run(self) -> Result<(), CliError> {
        let mut cluster = self.common.connect()?;
        let Observation { mut nodes, is_complete } =
            watch(&mut cluster, Duration::from_secs(self.duration))?;
        for node in &mut nodes {
            node.has_default_contract = node
                .topics
                .first()
                .is_some_and(|topic| has_default_contract(&mut cluster, &topic.name));
        }

        let mut found = decide(&nodes);
        add_analyses(&mut cluster, &mut found);

        if self.common.output().is_json() {
            return output::json(&json!({
                "bottleneck": found.first().map_or("none", |first| first.kind.name()),
                "complete": is_complete,
                "findings": found.iter().map(finding_json).collect::<Value>(),
                "nodes": nodes.iter().map(node_json).collect::<Value>(),
            }));
        }
        print(&nodes, &found, is_complete)
    }
}

/// The load of the nodes that responded throughout.
struct Observation {
    nodes: Vec<NodeLoad>,
    /// Whether no node stopped responding meanwhile.
    is_complete: bool,
}

/// Samples every node until `duration` has passed. A node that stops responding is left out.
fn watch(cluster: &mut Cluster, duration: Duration) -> Result<Observation, CliError> {
    // The first report only starts the sampling of the connections.
    let nodes = node_report::of_all_nodes(cluster, ReportKind::Usage)?;
    let mut samples: BTreeMap<i32, Vec<UsageReport>> =
        nodes.keys().map(|id| (*id, Vec::new())).collect_tree();

    let mut progress = Progress::default();
    let started = Instant::now();
    for round in 1.. {
        samples.retain(|&id, samples| match node_report::require(cluster, id, ReportKind::Usage) {
            Ok(report) => {
                samples.push(report.usage);
                true
            }
            Err(error) => {
                output::warn(&format!("broker {id} is left out: {}", error.message()));
                false
            }
        });
        if samples.is_empty() {
            return Err(CliError::unreachable("all brokers have stopped responding"));
        }

        let left = duration.saturating_sub(started.elapsed());
        if left.is_zero() && round > 1 {
            break;
        }
        progress.show(&format!("watching the cluster for {:.0} s", left.as_secs_f64()));
        std::thread::sleep(SAMPLE_PAUSE);
    }

    let loads = samples.iter().filter_map(|(id, samples)| NodeLoad::of(nodes[id].node_id, samples));
    Ok(Observation { nodes: loads.collect(), is_complete: samples.len() == nodes.len() })
}

/// Returns whether a topic has the contract `auto`, and no flush setting makes it fsync anyway. It is
/// false for a topic that this user may not describe.
fn has_default_contract(cluster: &mut Cluster, topic: &str) -> bool {
    let keys = ["millrace.durability", "flush.messages", "flush.ms"].map(str::to_owned);
    let Ok(entries) = config::describe(cluster, &Resource::topic(topic), Some(keys.into())) else {
        return false;
    };

    let has = |name: &str, value: &str| {
        entries.iter().any(|entry| entry.name == name && entry.value.as_deref() == Some(value))
    };
    has("millrace.durability", "auto") && !has("flush.messages", "1") && !has("flush.ms", "0")
}

/// Puts the recommendation of `topic analyze` first, where fewer bytes would help.
fn add_analyses(cluster: &mut Cluster, found: &mut [Bottleneck]) {
    let mut analyses = BTreeMap::new();
    for bottleneck in found.iter_mut().filter(|bottleneck| bottleneck.kind.gains_from_fewer_bytes())
    {
        let Some(topic) = &bottleneck.topic else { continue };
        if !analyses.contains_key(topic) && analyses.len() < ANALYZED_MAX {
            let analysis = analyze::recommendation(cluster, topic).unwrap_or_else(|error| {
                output::warn(&format!("topic {topic} was not analyzed: {}", error.message()));
                None
            });
            analyses.insert(topic.clone(), analysis);
        }

        if let Some(Some(recommendation)) = analyses.get(topic) {
            bottleneck.changes.insert(0, recommendation.clone());
        }
    }
}

fn print(nodes: &[NodeLoad], found: &[Bottleneck], is_complete: bool) -> Result<(), CliError> {
    let mut lines = Vec::new();
    if found.is_empty() {
        lines.push("bottleneck: none".to_owned());
        if !is_complete {
            lines.push(
                "  This is inconclusive, because a node stopped responding. Run `millrace doctor`."
                    .to_owned(),
            );
        } else if nodes.iter().all(|node| node.topics.is_empty()) {
            lines.push(
                "  No producer was writing. Run this command while the load is on.".to_owned(),
            );
        } else {
            lines.push(
                "  The nodes keep up with their clients. For more throughput, look at the clients."
                    .to_owned(),
            );
        }
    }
    for (position, Bottleneck { kind, evidence, changes, .. }) in found.iter().enumerate() {
        let title = if position == 0 { "bottleneck" } else { "also" };
        lines.extend([format!("{title}: {}", kind.name()), format!("  {evidence}")]);
        lines.extend(changes.iter().map(|change| format!("  What to do: {change}")));
    }
    lines.push(String::new());
    lines.iter().try_for_each(output::line)?;

    let percent = |share: f64| json!(format!("{:.0}%", share * 100.0));
    let rows = nodes.iter().map(|node| {
        vec![
            json!(node.id),
            json!(rate(node.stored_bytes_rate())),
            percent(node.busiest_shard().running),
            percent(node.busiest_shard().waiting),
            node.busiest_disk().map_or(Value::Null, |disk| percent(disk.busy)),
            json!(format!("{:.1} ms", node.append_ms)),
        ]
    });
    let names =
        ["node", "produced", "busiest_shard", "its_wait_for_a_cpu", "disk_busy", "mean_append"];
    output::line(&output::table(&names, &rows.collect::<Vec<_>>()))
}

fn finding_json(bottleneck: &Bottleneck) -> Value {
    let Bottleneck { kind, node, topic, evidence, changes } = bottleneck;
    json!({ "kind": kind.name(), "node": node, "topic": topic, "evidence": evidence, "changes": changes })
}

fn node_json(node: &NodeLoad) -> Value {
    let shards = node
        .shards
        .iter()
        .map(|shard| json!({ "running": shard.running, "waiting": shard.waiting }));
    json!({
        "node": node.id,
        "produced_bytes_per_second": node.stored_bytes_rate(),
        "shards": shards.collect::<Value>(),
        "disk_busy": node.busiest_disk().map(|disk| disk.busy),
        "append_ms": node.append_ms,
        "sync_ms": node.sync_ms,
    })
}
