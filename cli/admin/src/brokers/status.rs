//! Prints the state of the nodes: their partitions, their part in the quorum, and the effect of stopping each.

use std::collections::BTreeMap;
use std::time::Duration;

use millrace_cli_base::cluster::Cluster;
use millrace_cli_base::config::min_isrs;
use millrace_cli_base::connection::Common;
use millrace_cli_base::error::{CliError, check};
use millrace_cli_base::output;
use millrace_net::ErrorCode;
use millrace_net::messages::describe_cluster::DescribeClusterBroker;
use millrace_net::messages::describe_quorum::{ReplicaState, ResponsePartitionData};
use millrace_net::messages::metadata::MetadataResponse;
use serde_json::{Value, json};

const COLUMNS: [&str; 7] =
    ["broker", "address", "rack", "state", "leads", "replicas", "not in sync"];
/// A broker holds a request for the controller until one is elected, so the wait is limited to
/// this.
const ELECTION_TIME_MAX: Duration = Duration::from_secs(6);

/// The partition counts of one broker.
#[derive(Clone, Copy, Debug, Default)]
struct PartitionCounts {
    leads: u64,
    replicas: u64,
    lagging: u64,
    /// Partitions for which this broker is the only in-sync replica.
    sole_in_sync: u64,
    /// Partitions that would fall below `min.insync.replicas` without this broker.
    needed_for_min_isr: u64,
}

/// Prints the partition counts of each broker.
pub(super) fn show_brokers(common: &Common) -> Result<(), CliError> {
    let mut cluster = common.connect()?;
    let counts_by_broker = counts_by_broker(&cluster.metadata(None)?, &BTreeMap::new());
    let row =
        |broker: &DescribeClusterBroker| cells(broker, counts_by_broker.get(&broker.broker_id));
    let rows = cluster.bootstrap.describe_cluster()?.brokers.iter().map(row).collect();
    common.output().rows(&COLUMNS, rows, "no brokers")
}

/// Prints each broker's partition counts, the effect of stopping it, and its role in the quorum.
pub(super) fn show_status(common: &Common) -> Result<(), CliError> {
    let mut cluster = common.connect()?;
    let metadata = cluster.metadata(None)?;
    let counts_by_broker = counts_by_broker(&metadata, &min_isrs(&mut cluster, &metadata)?);
    let brokers = cluster.bootstrap.describe_cluster()?.brokers;

    cluster.bootstrap.set_timeout(ELECTION_TIME_MAX)?;
    let quorum = cluster.bootstrap.describe_quorum().map_err(CliError::from);
    // The metadata omits the topics that a user may not describe, so zero would be a false promise.
    let is_denied = quorum
        .as_ref()
        .is_err_and(|error| error.code == Some(ErrorCode::ClusterAuthorizationFailed));
    let effect = |partitions: u64| if is_denied { Value::Null } else { json!(partitions) };
    let quorum = quorum.ok().flatten();

    let row = |broker: &DescribeClusterBroker| {
        let counts = counts_by_broker.get(&broker.broker_id);
        let mut row = cells(broker, counts);
        row.push(effect(counts.map_or(0, |counts| counts.sole_in_sync)));
        row.push(effect(counts.map_or(0, |counts| counts.needed_for_min_isr)));
        row.push(json!(quorum.as_ref().and_then(|quorum| quorum_role(
            quorum,
            &brokers,
            broker.broker_id
        ))));
        row
    };
    let names = [&COLUMNS[..], &["halt without it", "no acks=all without it", "quorum"]].concat();
    common.output().rows(&names, brokers.iter().map(row).collect(), "no brokers")?;

    if is_denied {
        output::warn(
            "the counts cover only the topics that this user may describe, and the effect of \
             stopping a node needs Describe on the cluster",
        );
    }
    if !common.output().is_json() {
        warn_of_single_copies(&metadata, quorum.as_ref(), brokers.len());
    }
    // The connection was dropped if the request for the quorum timed out.
    if cluster.bootstrap.is_lost() {
        return Err(CliError::refused(
            "the cluster has no active controller; the table shows the last known state",
        )
        .hint("a majority of the voters must be running and able to reach each other"));
    }
    Ok(())
}

/// Names the data that the loss of one disk would destroy.
fn warn_of_single_copies(
    metadata: &MetadataResponse,
    quorum: Option<&ResponsePartitionData>,
    brokers: usize,
) {
    const NAMES_MAX: usize = 10;
    // A single broker cannot have further copies, so a warning would not help.
    if brokers < 2 {
        return;
    }

    let single = metadata.topics.iter().filter(|topic| {
        topic.partitions.iter().any(|partition| partition.replica_nodes.len() == 1)
    });
    let names: Vec<_> = single.filter_map(|topic| topic.name.as_deref()).collect();
    if !names.is_empty() {
        let more = if names.len() > NAMES_MAX { ", ..." } else { "" };
        output::warn(&format!(
            "{} topics have partitions with a single replica: {}{more}; millrace cluster balance --replicas {} \
             --execute adds replicas",
            names.len(),
            names[..names.len().min(NAMES_MAX)].join(", "),
            brokers.min(3)
        ));
    }

    if let Some([only]) = quorum.map(|quorum| &quorum.current_voters[..]) {
        output::warn(&format!(
            "node {} is the only voter, so the cluster has no controller while it is down",
            only.replica_id
        ));
    }
}

fn cells(broker: &DescribeClusterBroker, counts: Option<&PartitionCounts>) -> Vec<Value> {
    let counts = counts.copied().unwrap_or_default();
    vec![
        json!(broker.broker_id),
        json!(format!("{}:{}", broker.host, broker.port)),
        json!(broker.rack),
        json!(if broker.is_fenced { "fenced" } else { "serving" }),
        json!(counts.leads),
        json!(counts.replicas),
        json!(counts.lagging),
    ]
}

/// Counts the partitions of each broker. A topic that is missing from `min_isrs` has a minimum of
/// 1.
fn counts_by_broker(
    metadata: &MetadataResponse,
    min_isrs: &BTreeMap<String, usize>,
) -> BTreeMap<i32, PartitionCounts> {
    let mut counts_by_broker: BTreeMap<i32, PartitionCounts> = BTreeMap::new();
    for topic in &metadata.topics {
        let min_isr = topic.name.as_ref().and_then(|name| min_isrs.get(name)).copied().unwrap_or(1);
        for partition in &topic.partitions {
            let isr = &partition.isr_nodes;
            let has_none_to_spare = isr.len() <= min_isr.min(partition.replica_nodes.len());
            counts_by_broker.entry(partition.leader_id).or_default().leads += 1;
            for replica in &partition.replica_nodes {
                let counts = counts_by_broker.entry(*replica).or_default();
                counts.replicas += 1;
                counts.lagging += u64::from(!isr.contains(replica));
                counts.sole_in_sync += u64::from(*isr == [*replica]);
                counts.needed_for_min_isr += u64::from(has_none_to_spare && isr.contains(replica));
            }
        }
    }
    counts_by_broker
}

/// Returns the state of the metadata quorum, as its leader reports it.
pub(crate) fn quorum(cluster: &mut Cluster) -> Result<ResponsePartitionData, CliError> {
    let quorum = cluster.bootstrap.describe_quorum()?;
    let quorum = quorum
        .ok_or_else(|| CliError::unreachable("no controller described the metadata quorum"))?;
    check("metadata quorum", quorum.error_code, quorum.error_message.as_deref())?;
    Ok(quorum)
}

/// Returns the time since a node last fetched from the quorum's leader, by the leader's clock, if it ever has.
pub(crate) fn silence_ms(quorum: &ResponsePartitionData, node: &ReplicaState) -> Option<i64> {
    let now = quorum.current_voters.iter().map(|voter| voter.last_fetch_timestamp).max()?;
    // A negative `now` means that the leader reports no fetch times, so no node counts as silent.
    let is_known = node.last_fetch_timestamp >= 0 || now < 0;
    if node.replica_id == quorum.leader_id {
        Some(0)
    } else if is_known {
        Some((now - node.last_fetch_timestamp).max(0))
    } else {
        None
    }
}

pub(crate) fn quorum_json(quorum: &ResponsePartitionData) -> Vec<Value> {
    let voters = quorum
        .current_voters
        .iter()
        .map(|node| (node, if node.replica_id == quorum.leader_id { "leader" } else { "voter" }));
    let observers = quorum.observers.iter().map(|node| (node, "observer"));

    let rows = voters.chain(observers).map(|(node, role)| {
        let end = node.log_end_offset;
        let lag = if end >= 0 { Some((quorum.high_watermark - end).max(0)) } else { None };
        json!({
            "node": node.replica_id,
            "role": role,
            "log_end_offset": node.log_end_offset,
            "lag": lag,
            "ms_since_fetch": silence_ms(quorum, node),
            "directory_id": node.replica_directory_id.to_string(),
        })
    });
    rows.collect()
}

pub(super) fn show_quorum(common: &Common) -> Result<(), CliError> {
    let mut cluster = common.connect()?;
    cluster.bootstrap.set_timeout(ELECTION_TIME_MAX)?;
    let quorum = quorum(&mut cluster)
        .map_err(|error| error.hint("`millrace doctor` checks for an active controller"))?;
    common.output().list(quorum_json(&quorum), "no voters")
}

/// Describes a broker's role in the quorum, if it is a voter. Voters that are not brokers count as
/// up.
fn quorum_role(
    quorum: &ResponsePartitionData,
    brokers: &[DescribeClusterBroker],
    id: i32,
) -> Option<String> {
    let voters = &quorum.current_voters;
    if !voters.iter().any(|voter| voter.replica_id == id) {
        return None;
    }

    let is_down =
        |other| brokers.iter().any(|broker| broker.broker_id == other && broker.is_fenced);
    let staying =
        voters.iter().filter(|voter| voter.replica_id != id && !is_down(voter.replica_id));
    let role = if quorum.leader_id == id { "controls" } else { "votes" };
    let warning = if staying.count() * 2 > voters.len() { "" } else { ", no majority without it" };
    Some(format!("{role}{warning}"))
}
