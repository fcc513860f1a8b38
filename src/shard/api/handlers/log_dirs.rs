//! DescribeLogDirs and AlterReplicaLogDirs. Source: KIP-113.

use std::collections::BTreeSet;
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

use crate::shard::api::Handler;
use crate::shard::api::handlers::gather::Gather;
use crate::shard::context::{OwnerRequest, OwnerResponse};
use crate::shard::network::ReplyTo;

impl Handler<'_> {
    /// Reports partition sizes and disk space for each log directory.
    pub(crate) fn describe_log_dirs(&mut self, to: &ReplyTo, body: DescribeLogDirsRequest) {
        let mut requested = BTreeSet::new();
        for topic in body.topics.iter().flatten() {
            let name: Arc<str> = topic.topic.as_str().into();
            requested.extend(topic.partitions.iter().map(|index| (Arc::clone(&name), *index)));
        }
        for topic in self.cx.image.topics().filter(|_| body.topics.is_none()) {
            requested.extend(topic.partitions().map(|it| (Arc::clone(&topic.name), it.index)));
        }
        let mut gather = Gather::default();
        requested.retain(|(topic, index)| {
            let id = self.cx.partition_id(topic, *index).ok();
            let id = id.filter(|id| self.network.is_wanted(self.cx, to.client, *id));
            id.map(|id| gather.add(id, OwnerRequest::Size)).is_some()
        });
        self.gather(to, gather, |handler, to, sizes| {
            let dirs = 0..handler.cx.setup.log_dirs.len();
            let mut results: Vec<_> = dirs.map(|dir| handler.describe_log_dir(dir)).collect();
            for ((name, partition_index), size) in requested.into_iter().zip(sizes) {
                // A partition that was deleted in the meantime is omitted.
                let OwnerResponse::Size(Ok(size)) = size else { continue };
                let mut online = results.iter_mut().filter(|it| it.error_code == 0);
                let Some(dir) = online.find(|it| it.log_dir == size.log_dir) else { continue };
                let partition = DescribeLogDirsPartition {
                    partition_index,
                    partition_size: signed(size.bytes),
                    ..Default::default()
                };
                if let Some(topic) = dir.topics.last_mut().filter(|it| it.name == *name) {
                    topic.partitions.push(partition);
                } else {
                    let name = name.to_string();
                    dir.topics.push(DescribeLogDirsTopic { name, partitions: vec![partition] });
                }
            }
            handler.reply(to, &DescribeLogDirsResponse { results, ..Default::default() });
        });
    }

    fn describe_log_dir(&self, dir: usize) -> DescribeLogDirsResult {
        let is_online = self.cx.used_log_dirs().any(|it| it == dir);
        let space = self.cx.disk_space.get(dir).copied().flatten().filter(|_| is_online);
        DescribeLogDirsResult {
            error_code: if is_online { 0 } else { ErrorCode::KafkaStorageError.code() },
            log_dir: self.cx.setup.log_dirs[dir].name.clone(),
            total_bytes: space.map_or(-1, |space| signed(space.bytes_total)),
            usable_bytes: space.map_or(-1, |space| signed(space.bytes_usable)),
            ..Default::default()
        }
    }

    /// A partition stays in the log directory where it was created. A request for its current
    /// directory succeeds, as in Kafka; a move to another directory is rejected.
    pub(crate) fn alter_replica_log_dirs(
        &mut self,
        to: &ReplyTo,
        body: AlterReplicaLogDirsRequest,
    ) {
        let (mut gather, mut dirs) = (Gather::default(), Vec::new());
        let mut response = moves_response(body, |dir, topic, index| {
            let known = self.cx.setup.log_dirs.iter().find(|known| known.name == dir);
            let id = known.ok_or(ErrorCode::LogDirNotFound).and(self.cx.partition_id(topic, index));
            dirs.extend(id.map(|_| dir.to_owned()));
            gather.try_add(id, OwnerRequest::Size)
        });
        self.gather(to, gather, move |handler, to, sizes| {
            let all = response.results.iter_mut().flat_map(|it| &mut it.partitions);
            for ((partition, size), dir) in all.filter(|it| it.error_code == 0).zip(sizes).zip(dirs)
            {
                let OwnerResponse::Size(size) = size else { continue };
                partition.error_code = match size {
                    Ok(size) if size.log_dir == dir => 0,
                    // A client gets the same error from a broker that does not support this API.
                    Ok(_) => ErrorCode::UnsupportedVersion.code(),
                    Err(error) => error.code(),
                };
            }
            handler.reply(to, &response);
        });
    }
}

fn signed(bytes: u64) -> i64 {
    i64::try_from(bytes).unwrap_or(i64::MAX)
}

/// Builds the response with the error code that `code_of` gives each directory, topic and index.
pub(super) fn moves_response(
    body: AlterReplicaLogDirsRequest,
    mut code_of: impl FnMut(&str, &str, i32) -> i16,
) -> AlterReplicaLogDirsResponse {
    let mut results = Vec::new();
    for dir in body.dirs {
        results.extend(dir.topics.into_iter().map(|topic| {
            let each = topic.partitions.into_iter().map(|partition_index| {
                let error_code = code_of(&dir.path, &topic.name, partition_index);
                AlterReplicaLogDirPartitionResult { partition_index, error_code }
            });
            AlterReplicaLogDirTopicResult { partitions: each.collect(), topic_name: topic.name }
        }));
    }
    AlterReplicaLogDirsResponse { results, ..Default::default() }
}
