//! AssignReplicasToDirs, version 0: reports the log directory of each replica. Source: KIP-858.

use millrace_net::messages::assign_replicas_to_dirs::{
    AssignReplicasToDirsRequest, AssignReplicasToDirsResponse, ResponseDirectoryData,
    ResponsePartitionData, ResponseTopicData,
};
use millrace_replication::BrokerId;
use millrace_replication::controller::ReplicaDirectory;

use crate::api::Handler;
use crate::context::BrokerRequest;
use crate::network::ReplyTo;

impl Handler<'_> {
    pub(crate) fn assign_replicas_to_dirs(
        &mut self,
        to: &ReplyTo,
        body: AssignReplicasToDirsRequest,
    ) {
        let mut replicas = Vec::new();
        for directory in &body.directories {
            for topic in &directory.topics {
                let indexes = topic.partitions.iter().map(|partition| partition.partition_index);
                replicas.extend(indexes.map(|partition| ReplicaDirectory {
                    directory: directory.id,
                    topic: topic.topic_id,
                    partition,
                }));
            }
        }

        let broker = BrokerId(body.broker_id);
        let epoch = body.broker_epoch;
        let query = BrokerRequest::AssignReplicas { broker, epoch, replicas };
        self.request_for_broker(to, query, |handler, to, result| {
            let (error_code, _) = result.outcome();
            let mut response = AssignReplicasToDirsResponse { error_code, ..Default::default() };
            if error_code != 0 {
                return handler.reply(to, &response);
            }

            let mut outcome = result.outcomes();
            for directory in body.directories {
                let topics = directory.topics.iter().map(|topic| {
                    let partitions =
                        topic.partitions.iter().map(|partition| ResponsePartitionData {
                            partition_index: partition.partition_index,
                            error_code: outcome().0,
                        });
                    ResponseTopicData { topic_id: topic.topic_id, partitions: partitions.collect() }
                });
                let topics = topics.collect();
                response.directories.push(ResponseDirectoryData { id: directory.id, topics });
            }
            handler.reply(to, &response);
        });
    }
}
