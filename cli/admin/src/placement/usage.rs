//! Reads the disk usage of log directories and replicas.

use std::collections::BTreeMap;

use millrace_cli_base::cluster::Cluster;
use millrace_cli_base::connection::Common;
use millrace_cli_base::error::{CliError, check};
use millrace_cli_base::selector::group_by_topic;
use millrace_client::Client;
use millrace_net::messages::describe_log_dirs::{
    DescribableLogDirTopic, DescribeLogDirsRequest, DescribeLogDirsResult,
};
use millrace_net::messages::node_status::NodeStatusRequest;
use millrace_status::protocol::ReportKind;
use millrace_status::report::NodeReport;
use millrace_status::storage::{DiskLimit, TopicStorage};
use millrace_wire::TopicPartition;
use serde_json::{Value, json};

use super::plan::Move;
use crate::node_report;

/// Returns a broker's log directories, with the replicas of `topics` or all replicas.
pub(crate) fn log_dirs(
    broker: &mut Client,
    topics: Option<Vec<DescribableLogDirTopic>>,
) -> Result<Vec<DescribeLogDirsResult>, CliError> {
    let response = broker.call(&DescribeLogDirsRequest { topics })?;
    check(broker.address(), response.error_code, None)?;
    Ok(response.results)
}

pub(crate) fn dir_json(broker: i32, dir: &DescribeLogDirsResult) -> Value {
    let sizes = current_replicas(dir);
    let is_online = dir.error_code == 0;
    let state = if dir.is_cordoned { "cordoned" } else { "online" };
    json!({
        "broker": broker,
        "log_dir": dir.log_dir,
        "state": if is_online { state } else { "offline" },
        "replicas": is_online.then_some(sizes.len()),
        "size_bytes": is_online.then(|| sizes.values().sum::<u64>()),
        "free_bytes": u64::try_from(dir.usable_bytes).ok(),
        "capacity_bytes": u64::try_from(dir.total_bytes).ok(),
    })
}

/// Prints the log directories. A broker that fails does not hide the others.
pub(crate) fn show(common: &Common) -> Result<(), CliError> {
    let mut cluster = common.connect()?;
    let mut rows = Vec::new();
    let mut result = Ok(());
    for id in cluster.running()? {
        let dirs = cluster.node(id).and_then(|broker| log_dirs(broker, None));
        rows.extend(dirs.iter().flatten().map(|dir| dir_json(id, dir)));
        result = result.and(dirs.map(drop));
    }
    common.output().list(rows, "no log directories").and(result)
}

/// The size of one replica.
#[derive(Clone, Copy)]
struct Size {
    stored: u64,
    /// What its compressed segments save, if its node has reported that. It is a few seconds old.
    saved: Option<u64>,
}

impl Size {
    /// Returns the bytes that followers fetch and that `retention.bytes` counts.
    fn original(self) -> Option<u64> {
        Some(self.stored.saturating_add(self.saved?))
    }
}

pub(crate) fn disk_limit_json(limit: &DiskLimit) -> Value {
    json!({ "node": limit.node, "log_dir": limit.dir, "used_percent": limit.used_permille / 10 })
}

#[derive(Default)]
pub(crate) struct Sizes {
    /// The size of each replica, by partition and broker.
    replicas: BTreeMap<TopicPartition, BTreeMap<i32, Size>>,
    /// The reports of those brokers.
    reports: Vec<NodeReport>,
}

impl Sizes {
    /// Queries the brokers of the latest metadata. Sizes are only informative, so failures are ignored.
    pub(crate) fn of<'a>(
        cluster: &mut Cluster,
        partitions: impl Iterator<Item = &'a TopicPartition>,
    ) -> Self {
        let topics = group_by_topic(partitions.cloned())
            .map(|(topic, partitions)| DescribableLogDirTopic { topic, partitions });
        let topics: Vec<_> = topics.collect();
        let mut sizes = Self::default();
        if topics.is_empty() {
            return sizes;
        }

        let names = topics.iter().map(|topic| topic.topic.clone()).collect();
        let request = NodeStatusRequest { topics: names, ..ReportKind::Storage.request() };
        for id in cluster.brokers().clone().into_keys() {
            let Ok(broker) = cluster.node(id) else { continue };
            let dirs = log_dirs(broker, Some(topics.clone()));
            let replicas: Vec<_> = dirs.iter().flatten().flat_map(current_replicas).collect();
            if replicas.is_empty() {
                continue;
            }

            let response = node_report::send(broker, &request);
            let saves_nothing = matches!(response, Ok(None)) && node_report::is_kafka(broker);
            let report = response.ok().flatten();
            for (key, stored) in replicas {
                let saved = match &report {
                    Some(report) => report.saved_bytes(&key.topic, key.index),
                    None => saves_nothing.then_some(0),
                };
                sizes.replicas.entry(key).or_default().insert(id, Size { stored, saved });
            }

            // A node can have a broker id for each shard.
            let is_new =
                |new: &NodeReport| sizes.reports.iter().all(|old| old.node_id != new.node_id);
            let report = report.filter(is_new);
            sizes.reports.extend(report);
        }
        sizes
    }

    pub(crate) fn storage(&self, topic: &str) -> TopicStorage {
        TopicStorage::of(topic, &Vec::from_iter(&self.reports))
    }

    /// Returns the size of a partition's largest replica on its disk.
    pub(crate) fn largest(&self, partition: &TopicPartition) -> Option<u64> {
        self.replicas.get(partition)?.values().map(|size| size.stored).max()
    }

    /// Returns what the compressed segments of that replica save.
    pub(crate) fn saved(&self, partition: &TopicPartition) -> Option<u64> {
        self.replicas.get(partition)?.values().max_by_key(|size| size.stored)?.saved
    }

    /// Returns a partition's size before the compression of its segments.
    pub(crate) fn original(&self, partition: &TopicPartition) -> Option<u64> {
        self.replicas
            .get(partition)?
            .values()
            .try_fold(0, |max, size| Some(size.original()?.max(max)))
    }

    /// Returns the bytes that a move has copied, and those that it must copy in all, if known.
    pub(crate) fn copied(&self, planned: &Move) -> Option<(u64, u64)> {
        let key = planned.key();
        let copied =
            planned.added().filter_map(|id| self.replicas.get(&key)?.get(&id)?.original()).sum();
        Some((copied, self.original(&key)? * planned.added().count() as u64))
    }
}

/// Returns the sizes of the replicas that a directory serves.
pub(crate) fn current_replicas(dir: &DescribeLogDirsResult) -> BTreeMap<TopicPartition, u64> {
    let is_future = false;
    replica_sizes(dir, is_future)
}

/// Returns the sizes of the replicas that are being copied into a directory.
pub(crate) fn future_replicas(dir: &DescribeLogDirsResult) -> BTreeMap<TopicPartition, u64> {
    let is_future = true;
    replica_sizes(dir, is_future)
}

fn replica_sizes(dir: &DescribeLogDirsResult, is_future: bool) -> BTreeMap<TopicPartition, u64> {
    let mut sizes = BTreeMap::new();
    for topic in &dir.topics {
        for partition in &topic.partitions {
            if partition.is_future_key == is_future {
                let replica = TopicPartition::new(topic.name.clone(), partition.partition_index);
                sizes.insert(replica, partition.partition_size.max(0) as u64);
            }
        }
    }
    sizes
}
