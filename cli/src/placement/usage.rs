//! Reads the disk usage of log directories and replicas.

use std::collections::BTreeMap;

use millrace_client::Client;
use millrace_net::messages::describe_log_dirs::{
    DescribableLogDirTopic, DescribeLogDirsRequest, DescribeLogDirsResult,
};
use millrace_wire::TopicPartition;
use serde_json::{Value, json};

use super::plan::Move;
use crate::Common;
use crate::cluster::Cluster;
use crate::error::{CliError, check};
use crate::selector::group_by_topic;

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

/// The size of each replica, by partition and broker.
pub(crate) struct Sizes(BTreeMap<TopicPartition, BTreeMap<i32, u64>>);

impl Sizes {
    /// Queries the brokers of the latest metadata. Sizes are only informative, so failures are ignored.
    pub(crate) fn of<'a>(
        cluster: &mut Cluster,
        partitions: impl Iterator<Item = &'a TopicPartition>,
    ) -> Self {
        let topics = group_by_topic(partitions.cloned())
            .map(|(topic, partitions)| DescribableLogDirTopic { topic, partitions });
        let topics: Vec<_> = topics.collect();
        let mut sizes = Self(BTreeMap::new());
        if topics.is_empty() {
            return sizes;
        }

        for id in cluster.brokers().clone().into_keys() {
            let dirs = cluster.node(id).and_then(|broker| log_dirs(broker, Some(topics.clone())));
            for (key, bytes) in dirs.iter().flatten().flat_map(current_replicas) {
                sizes.0.entry(key).or_default().insert(id, bytes);
            }
        }
        sizes
    }

    /// Returns the size of a partition's largest replica.
    pub(crate) fn largest(&self, partition: &TopicPartition) -> Option<u64> {
        self.0.get(partition)?.values().copied().max()
    }

    /// Returns the bytes that a move has copied, and those that it must copy in all, if known.
    pub(crate) fn copied(&self, planned: &Move) -> Option<(u64, u64)> {
        let key = planned.key();
        let copied = planned.added().filter_map(|id| self.0.get(&key)?.get(&id)).sum();
        Some((copied, self.largest(&key)? * planned.added().count() as u64))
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
