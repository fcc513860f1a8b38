//! Reads the disks and the traffic of all brokers for a plan.

use std::collections::BTreeMap;
use std::sync::mpsc;
use std::time::{Duration, Instant};

use millrace_cli_base::cluster::Cluster;
use millrace_cli_base::error::CliError;
use millrace_client::Client;
use millrace_net::messages::describe_log_dirs::DescribeLogDirsResult;
use millrace_status::protocol::ReportKind;
use millrace_status::report::TopicReport;
use millrace_wire::TopicPartition;

use super::usage::log_dirs;
use crate::node_report;

/// A broker that hangs must not keep the operator from draining it.
const TIMEOUT: Duration = Duration::from_secs(5);

/// What the brokers have reported. A plan estimates what is missing.
#[derive(Debug, Default)]
pub(crate) struct Measurements {
    /// The online log directories of each broker that has responded.
    pub(crate) dirs: BTreeMap<i32, Vec<DescribeLogDirsResult>>,
    /// The bytes per second that clients write and read at each partition's leader.
    pub(crate) traffic: BTreeMap<TopicPartition, u64>,
    /// The replicas on failed disks of running brokers, in partitions that have a leader.
    pub(crate) failed: Vec<(TopicPartition, i32)>,
}

struct Response {
    broker: i32,
    dirs: Vec<DescribeLogDirsResult>,
    topics: Vec<TopicReport>,
}

impl Measurements {
    /// Queries the running brokers concurrently.
    pub(crate) fn take(cluster: &mut Cluster) -> Result<Self, CliError> {
        let metadata = cluster.metadata(None)?;
        let mut measurements = Self::default();
        let mut leaders = BTreeMap::new();
        for topic in &metadata.topics {
            let name = topic.name.as_deref().unwrap_or_default();
            for partition in &topic.partitions {
                leaders
                    .insert((partition.leader_id, topic.topic_id, partition.partition_index), name);

                let failed = partition.offline_replicas.iter().filter(|id| {
                    partition.leader_id >= 0
                        && !partition.isr_nodes.contains(id)
                        && metadata.brokers.iter().any(|broker| broker.node_id == **id)
                });
                let key = || TopicPartition::new(name, partition.partition_index);
                measurements.failed.extend(failed.map(|id| (key(), *id)));
            }
        }

        let (sender, responses) = mpsc::channel();
        for (&broker, address) in cluster.brokers() {
            let sender = sender.clone();
            let connect = cluster.connector(address.clone());
            std::thread::spawn(move || sender.send(query(broker, connect().ok()?)?).ok());
        }
        drop(sender);

        let deadline = Instant::now() + TIMEOUT;
        while let Ok(Response { broker, dirs, topics }) =
            responses.recv_timeout(deadline.saturating_duration_since(Instant::now()))
        {
            measurements.dirs.insert(broker, dirs);
            for TopicReport { topic_id, replicas, .. } in topics {
                // The traffic of a partition is taken only from its leader.
                let led = replicas.iter().filter_map(|replica| {
                    let name = *leaders.get(&(broker, topic_id, replica.index))?;
                    let rate = replica.bytes_in_rate.saturating_add(replica.bytes_out_rate);
                    Some((TopicPartition::new(name, replica.index), u64::try_from(rate).ok()?))
                });
                measurements.traffic.extend(led);
            }
        }
        Ok(measurements)
    }
}

/// Returns a broker's online log directories and its traffic report, or `None` if it cannot
/// describe the directories.
fn query(broker: i32, mut client: Client) -> Option<Response> {
    let mut dirs = log_dirs(&mut client, None).ok()?;
    dirs.retain(|dir| dir.error_code == 0);

    // There is no report if the broker runs Apache Kafka, or does not give it to this client.
    let report = node_report::request(&mut client, ReportKind::Figures).ok().flatten();
    let topics = report.map_or_default(|report| report.topics);
    Some(Response { broker, dirs, topics })
}
