//! AlterPartition, versions 2 and 3: a leader proposes ISR changes. Source: KIP-497, KIP-903.

use millrace_net::messages::alter_partition::{
    AlterPartitionRequest, AlterPartitionResponse, ResponsePartitionData, ResponseTopicData,
};
use millrace_replication::BrokerId;
use millrace_replication::controller::{IsrChange, Refusal};
use millrace_replication::image::Partition;

use crate::api::Handler;
use crate::context::{AdminResponse, BrokerRequest};
use crate::network::ReplyTo;

/// The broker epoch of an ISR member in a version that has none.
const NO_BROKER_EPOCH: i64 = -1;

/// The first version that includes the broker epoch of each ISR member.
const EPOCHS_FROM: i16 = 3;

impl Handler<'_> {
    pub(crate) fn alter_partition(&mut self, to: &ReplyTo, body: AlterPartitionRequest) {
        let mut changes = Vec::new();
        for topic in body.topics {
            changes.extend(topic.partitions.into_iter().map(|partition| IsrChange {
                topic: topic.topic_id,
                partition: partition.partition_index,
                leader_epoch: partition.leader_epoch,
                partition_epoch: partition.partition_epoch,
                isr: if to.version >= EPOCHS_FROM {
                    let members = partition.new_isr_with_epochs.into_iter();
                    members
                        .map(|member| (BrokerId(member.broker_id), member.broker_epoch))
                        .collect()
                } else {
                    partition
                        .new_isr
                        .into_iter()
                        .map(|id| (BrokerId(id), NO_BROKER_EPOCH))
                        .collect()
                },
                leader_recovery_state: partition.leader_recovery_state,
            }));
        }

        let requested: Vec<_> =
            changes.iter().map(|change| (change.topic, change.partition)).collect();
        let broker = BrokerId(body.broker_id);
        let epoch = body.broker_epoch;
        let query = BrokerRequest::AlterPartitions { broker, epoch, changes };

        self.request_for_broker(to, query, |handler, to, result| {
            let (error_code, _) = result.outcome();
            let results = if let AdminResponse::AlteredPartitions(results) = result {
                results
            } else {
                Vec::new()
            };

            let mut topics: Vec<ResponseTopicData> = Vec::new();
            for ((topic_id, partition_index), result) in requested.into_iter().zip(results) {
                let data = ResponsePartitionData { partition_index, ..isr_outcome(result) };
                match topics.last_mut().filter(|topic| topic.topic_id == topic_id) {
                    Some(topic) => topic.partitions.push(data),
                    None => topics.push(ResponseTopicData { topic_id, partitions: vec![data] }),
                }
            }

            handler.reply(to, &AlterPartitionResponse { error_code, topics, ..Default::default() });
        });
    }
}

fn isr_outcome(result: Result<Partition, Refusal>) -> ResponsePartitionData {
    match result {
        Ok(partition) => ResponsePartitionData {
            leader_id: partition.leader.0,
            leader_epoch: partition.leader_epoch,
            isr: partition.isr.iter().map(|id| id.0).collect(),
            leader_recovery_state: partition.leader_recovery_state,
            partition_epoch: partition.partition_epoch,
            ..Default::default()
        },
        Err(refusal) => ResponsePartitionData { error_code: refusal.code(), ..Default::default() },
    }
}
