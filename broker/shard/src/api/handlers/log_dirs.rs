//! DescribeLogDirs and AlterReplicaLogDirs. Source: KIP-113.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;

use millrace_net::ErrorCode;
use millrace_net::messages::alter_replica_log_dirs::{
    AlterReplicaLogDirPartitionResult, AlterReplicaLogDirTopicResult, AlterReplicaLogDirsRequest,
    AlterReplicaLogDirsResponse,
};
use millrace_net::messages::describe_log_dirs::{
    DescribeLogDirsPartition, DescribeLogDirsRequest, DescribeLogDirsResponse,
    DescribeLogDirsResult, DescribeLogDirsTopic,
};

use crate::api::Handler;
use crate::api::handlers::gather::Gather;
use crate::context::{OwnerRequest, OwnerResponse, PartitionId, TopicPartition};
use crate::network::ReplyTo;
use crate::upkeep::UpkeepMessage;

/// No topic can have a longer name, so no directory is remembered for one.
const TOPIC_BYTES_MAX: usize = 249;

impl Handler<'_> {
    /// Reports partition sizes and disk space for each log directory.
    pub(crate) fn describe_log_dirs(&mut self, to: &ReplyTo, body: DescribeLogDirsRequest) {
        // The topics are in name order, each with the requested indexes or `None` for all.
        let topics: Vec<(Arc<str>, Option<Vec<i32>>)> = if let Some(topics) = body.topics {
            let mut merged: BTreeMap<Arc<str>, Vec<i32>> = BTreeMap::new();
            for topic in topics {
                merged.entry(topic.topic.into()).or_default().extend(topic.partitions);
            }
            merged.into_iter().map(|(name, indexes)| (name, Some(indexes))).collect()
        } else {
            self.cx.image.topics().map(|topic| (Arc::clone(&topic.name), None)).collect()
        };

        self.gather_topics(
            to,
            topics.into_iter(),
            |handler, to, gather, (name, indexes)| {
                let indexes = handler.request_sizes(to, gather, &name, indexes);
                std::iter::repeat(name).zip(indexes)
            },
            |handler, to, requested, sizes| {
                let dirs = 0..handler.cx.setup.log_dirs.len();
                let mut results: Vec<_> = dirs.map(|dir| handler.describe_log_dir(dir)).collect();
                for ((name, partition_index), size) in requested.into_iter().flatten().zip(sizes) {
                    // A partition that was deleted in the meantime is omitted.
                    let OwnerResponse::Size(Ok(size)) = size else { continue };
                    let current = DescribeLogDirsPartition {
                        partition_index,
                        partition_size: signed(size.bytes),
                        ..Default::default()
                    };
                    add_partition(&mut results[size.log_dir], &name, current);
                    if let Some(copy) = size.future {
                        let future = DescribeLogDirsPartition {
                            partition_index,
                            partition_size: signed(copy.bytes),
                            offset_lag: signed(copy.lag),
                            is_future_key: true,
                        };
                        add_partition(&mut results[copy.log_dir], &name, future);
                    }
                }
                handler.reply(to, &DescribeLogDirsResponse { results, ..Default::default() });
            },
        );
    }

    /// Requests the sizes of a topic's replicas on this node, and returns their indexes in order.
    fn request_sizes(
        &self,
        to: &ReplyTo,
        gather: &mut Gather,
        name: &str,
        indexes: Option<Vec<i32>>,
    ) -> Vec<i32> {
        let Some(topic) = self.cx.image.topic(name) else { return Vec::new() };
        let id = |index| PartitionId { topic: topic.id, index };
        let mut indexes = indexes
            .unwrap_or_else(|| topic.partitions().map(|partition| partition.index).collect());
        indexes.sort_unstable();
        indexes.dedup();
        indexes.retain(|&index| {
            topic.partition(index).is_some()
                && self.network.is_listed_for(self.cx, to.client, id(index))
        });

        for &index in &indexes {
            gather.add(id(index), OwnerRequest::Size);
        }
        indexes
    }

    fn describe_log_dir(&self, dir: usize) -> DescribeLogDirsResult {
        let is_online = self.cx.online_log_dirs().any(|used| used == dir);
        let space = if is_online { self.cx.disk_space.get(dir).copied().flatten() } else { None };
        DescribeLogDirsResult {
            error_code: if is_online { 0 } else { ErrorCode::KafkaStorageError.code() },
            log_dir: self.cx.setup.log_dirs[dir].name.clone(),
            total_bytes: space.map_or(-1, |space| signed(space.bytes_total)),
            usable_bytes: space.map_or(-1, |space| signed(space.bytes_usable)),
            is_cordoned: is_online && self.cx.cordoned_log_dirs().contains(&dir),
            ..Default::default()
        }
    }

    /// Starts, redirects or cancels moves, and responds without waiting for them. As in Kafka, a
    /// replica that does not exist gets an error, but will be created in the requested directory.
    pub(crate) fn alter_replica_log_dirs(
        &mut self,
        to: &ReplyTo,
        body: AlterReplicaLogDirsRequest,
    ) {
        let mut gather = Gather::default();
        let mut requested = Vec::new();
        let cordoned = self.cx.cordoned_log_dirs();
        let mut response = moves_response(body, |path, topic, index| {
            let mut dirs = self.cx.setup.log_dirs.iter();
            let Some(dir) = dirs.position(|dir| Path::new(&dir.name) == Path::new(path)) else {
                return ErrorCode::LogDirNotFound.code();
            };
            // An offline directory has no id.
            if self.cx.directory_ids[dir].is_none() {
                return ErrorCode::KafkaStorageError.code();
            }
            if cordoned.contains(&dir) {
                return ErrorCode::InvalidReplicaAssignment.code();
            }
            // No topic can have such a name, so no directory is remembered for it.
            if topic.len() > TOPIC_BYTES_MAX {
                return ErrorCode::UnknownTopicOrPartition.code();
            }

            match self.cx.partition_id(topic, index) {
                Ok(id) => gather.add(id, OwnerRequest::Move(dir)),
                Err(error) => gather.add_result(OwnerResponse::Size(Err(error))),
            }
            requested.push((TopicPartition::new(topic, index), dir));
            0
        });

        self.gather(to, gather, move |handler, to, results| {
            // Only the partitions without an error have results, in the same order.
            let partitions = response.results.iter_mut().flat_map(|topic| &mut topic.partitions);
            let mut absent = Vec::new();
            for ((partition, result), request) in
                partitions.filter(|partition| partition.error_code == 0).zip(results).zip(requested)
            {
                // The result of a move has the type of a size, of which only the error matters.
                let OwnerResponse::Size(Err(error)) = result else { continue };
                let is_elsewhere = error == ErrorCode::NotLeaderOrFollower;
                partition.error_code =
                    if is_elsewhere { ErrorCode::ReplicaNotAvailable } else { error }.code();
                if error != ErrorCode::KafkaStorageError {
                    absent.push(request);
                }
            }

            // Every shard remembers the directories in which the absent replicas are to be created.
            if !absent.is_empty() {
                let absent: Arc<[_]> = absent.into();
                handler.cx.send_all(|| UpkeepMessage::Preferences(Arc::clone(&absent)));
            }
            handler.reply(to, &response);
        });
    }
}

/// Lists a partition in an online log directory. Partitions must be added in topic order.
fn add_partition(dir: &mut DescribeLogDirsResult, name: &str, partition: DescribeLogDirsPartition) {
    if let Some(topic) = dir.topics.last_mut().filter(|topic| topic.name == name) {
        topic.partitions.push(partition);
    } else if dir.error_code == 0 {
        dir.topics
            .push(DescribeLogDirsTopic { name: name.to_owned(), partitions: vec![partition] });
    }
}

fn signed(bytes: u64) -> i64 {
    i64::try_from(bytes).unwrap_or(i64::MAX)
}

/// Builds the response with the error code that `code_of` gives each directory, topic and index.
/// Each topic and partition appears once. As in Kafka, the last directory for a partition counts.
pub(super) fn moves_response(
    body: AlterReplicaLogDirsRequest,
    mut code_of: impl FnMut(&str, &str, i32) -> i16,
) -> AlterReplicaLogDirsResponse {
    let dirs = body.dirs;
    let mut targets: BTreeMap<&str, BTreeMap<i32, &str>> = BTreeMap::new();
    for dir in &dirs {
        for topic in dir.topics.iter().filter(|topic| !topic.partitions.is_empty()) {
            let paths = topic.partitions.iter().map(|index| (*index, dir.path.as_str()));
            targets.entry(&topic.name).or_default().extend(paths);
        }
    }

    let results = targets.into_iter().map(|(topic, paths)| {
        let partitions = paths.into_iter().map(|(partition_index, path)| {
            let error_code = code_of(path, topic, partition_index);
            AlterReplicaLogDirPartitionResult { partition_index, error_code }
        });
        AlterReplicaLogDirTopicResult {
            topic_name: topic.to_owned(),
            partitions: partitions.collect(),
        }
    });
    AlterReplicaLogDirsResponse { results: results.collect(), ..Default::default() }
}
