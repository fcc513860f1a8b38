//! AlterReplicaLogDirs, versions 1 and 2. Source: KIP-113.
//!
//! A partition stays in the log directory where it was created. A request for its current directory
//! succeeds, as in Kafka; a move to another directory is rejected.

use millrace_net::ErrorCode;
use millrace_net::messages::alter_replica_log_dirs::{
    AlterReplicaLogDirPartitionResult, AlterReplicaLogDirTopicResult, AlterReplicaLogDirsRequest,
    AlterReplicaLogDirsResponse,
};
use millrace_wire::WireError;

use crate::shard::api::Handler;
use crate::shard::api::handlers::gather::{Gathered, Item, Place};
use crate::shard::context::{OwnerRequest, OwnerResponse, PartitionId};
use crate::shard::network::Request;

/// The requested moves and the results collected so far.
#[derive(Debug)]
pub(crate) struct Moves {
    pub(crate) response: AlterReplicaLogDirsResponse,
    /// The requested log directory for each topic in the response.
    dirs: Vec<String>,
}

impl Handler<'_> {
    /// Queries each partition's owning shard for its current log directory.
    pub(crate) fn handle_alter_replica_log_dirs(
        &mut self,
        request: &Request,
    ) -> Result<(), WireError> {
        let body: AlterReplicaLogDirsRequest = request.decode()?;
        let response = AlterReplicaLogDirsResponse::default();
        let mut moves = Moves { response, dirs: Vec::new() };
        let mut items = Vec::new();
        for dir in body.dirs {
            let is_known = self.cx.setup.log_dirs.iter().any(|known| known.name == dir.path);
            for requested in dir.topics {
                let topic = self.cx.image.topic(&requested.name);
                let mut partitions = Vec::with_capacity(requested.partitions.len());
                for index in requested.partitions {
                    let partition = topic.filter(|topic| topic.partition(index).is_some());
                    let error = match partition {
                        _ if !is_known => ErrorCode::LogDirNotFound,
                        None => ErrorCode::UnknownTopicOrPartition,
                        Some(topic) => {
                            items.push(Item {
                                partition: PartitionId { topic: topic.id, index },
                                request: OwnerRequest::Size,
                                place: (moves.dirs.len(), partitions.len()),
                            });
                            ErrorCode::None
                        }
                    };
                    partitions.push(AlterReplicaLogDirPartitionResult {
                        partition_index: index,
                        error_code: error.code(),
                    });
                }
                let topic_name = requested.name;
                let result = AlterReplicaLogDirTopicResult { topic_name, partitions };
                moves.response.results.push(result);
                moves.dirs.push(dir.path.clone());
            }
        }
        self.gather(&request.to, Gathered::Moves(moves), items);
        Ok(())
    }
}

impl Place for Moves {
    fn place(&mut self, (topic, partition): (usize, usize), response: OwnerResponse) {
        let OwnerResponse::Size(result) = response else { return };
        let error = match result {
            Ok(size) if size.log_dir == self.dirs[topic] => ErrorCode::None,
            // A client gets the same error from a broker that does not support this API.
            Ok(_) => ErrorCode::UnsupportedVersion,
            Err(error) => error,
        };
        self.response.results[topic].partitions[partition].error_code = error.code();
    }
}
