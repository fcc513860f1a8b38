//! AssignReplicasToDirs, version 0: reports the log directory of each replica. Source: KIP-858.

use millrace_net::ErrorCode;
use millrace_net::messages::assign_replicas_to_dirs::{
    AssignReplicasToDirsRequest, AssignReplicasToDirsResponse, ResponseDirectoryData,
    ResponsePartitionData, ResponseTopicData,
};
use millrace_replication::BrokerId;
use millrace_replication::controller::FoundReplica;
use millrace_wire::WireError;

use crate::shard::api::Handler;
use crate::shard::api::handlers::admin::ForBroker;
use crate::shard::context::{BrokerRequest, BrokerResponse};
use crate::shard::network::{ReplyTo, Request};

impl Handler<'_> {
    pub(crate) fn handle_assign_replicas_to_dirs(
        &mut self,
        request: &Request,
    ) -> Result<(), WireError> {
        let body: AssignReplicasToDirsRequest = request.decode()?;
        let mut replicas = Vec::new();
        for directory in &body.directories {
            for topic in &directory.topics {
                let indexes = topic.partitions.iter().map(|partition| partition.partition_index);
                replicas.extend(indexes.map(|partition| FoundReplica {
                    directory: directory.id,
                    topic: topic.topic_id,
                    partition,
                }));
            }
        }
        let (broker, epoch) = (BrokerId(body.broker_id), body.broker_epoch);
        let query = BrokerRequest::AssignReplicas { broker, epoch, replicas };
        let then = ForBroker::AssignReplicas(Box::new(body));
        self.request_for_broker(&request.to, query, then);
        Ok(())
    }

    pub(super) fn finish_assign_replicas_to_dirs(
        &mut self,
        to: &ReplyTo,
        requested: AssignReplicasToDirsRequest,
        reply: Option<BrokerResponse>,
    ) {
        let mut response = AssignReplicasToDirsResponse::default();
        let responses = match reply {
            Some(BrokerResponse::AssignedReplicas(Ok(responses))) => responses,
            Some(BrokerResponse::AssignedReplicas(Err(refusal))) => {
                response.error_code = refusal.code();
                Vec::new()
            }
            _ => {
                response.error_code = ErrorCode::NotController.code();
                Vec::new()
            }
        };
        let mut responses = responses.into_iter();
        if response.error_code == 0 {
            let mut partition = |partition_index| ResponsePartitionData {
                partition_index,
                error_code: responses.next().and_then(Result::err).map_or(0, |it| it.code()),
            };
            let directories = requested.directories.into_iter().map(|directory| {
                let topics = directory.topics.into_iter().map(|topic| ResponseTopicData {
                    topic_id: topic.topic_id,
                    partitions: topic
                        .partitions
                        .iter()
                        .map(|it| partition(it.partition_index))
                        .collect(),
                });
                ResponseDirectoryData { topics: topics.collect(), id: directory.id }
            });
            response.directories = directories.collect();
        }
        self.network.reply(self.cx, to, &response);
    }
}
