//! AlterPartition, versions 2 and 3: a leader proposes ISR changes. Source: KIP-497, KIP-903.

use millrace_net::ErrorCode;
use millrace_net::messages::alter_partition::{
    AlterPartitionRequest, AlterPartitionResponse, ResponsePartitionData, ResponseTopicData,
};
use millrace_replication::BrokerId;
use millrace_replication::controller::IsrChange;
use millrace_wire::{Uuid, WireError};

use crate::shard::api::Handler;
use crate::shard::api::handlers::admin::ForBroker;
use crate::shard::context::{BrokerRequest, BrokerResponse};
use crate::shard::network::{ReplyTo, Request};

/// The first version that includes the broker epoch of each ISR member.
const EPOCHS_FROM: i16 = 3;

impl Handler<'_> {
    pub(crate) fn handle_alter_partition(&mut self, request: &Request) -> Result<(), WireError> {
        let body: AlterPartitionRequest = request.decode()?;
        let mut changes = Vec::new();
        for topic in body.topics {
            changes.extend(topic.partitions.into_iter().map(|partition| IsrChange {
                topic: topic.topic_id,
                partition: partition.partition_index,
                leader_epoch: partition.leader_epoch,
                partition_epoch: partition.partition_epoch,
                isr: if request.to.version >= EPOCHS_FROM {
                    let known = partition.new_isr_with_epochs.into_iter();
                    known.map(|it| (BrokerId(it.broker_id), it.broker_epoch)).collect()
                } else {
                    partition.new_isr.into_iter().map(|id| (BrokerId(id), -1)).collect()
                },
                leader_recovery_state: partition.leader_recovery_state,
            }));
        }
        let requested = changes.iter().map(|change| (change.topic, change.partition)).collect();
        let (broker, epoch) = (BrokerId(body.broker_id), body.broker_epoch);
        let query = BrokerRequest::AlterPartitions { broker, epoch, changes };
        self.request_for_broker(&request.to, query, ForBroker::AlterPartition(requested));
        Ok(())
    }

    pub(super) fn finish_alter_partition(
        &mut self,
        to: &ReplyTo,
        requested: Vec<(Uuid, i32)>,
        reply: Option<BrokerResponse>,
    ) {
        let responses = match reply {
            Some(BrokerResponse::AlteredPartitions(Ok(responses))) => Ok(responses),
            Some(BrokerResponse::AlteredPartitions(Err(refusal))) => Err(refusal.code()),
            _ => Err(ErrorCode::NotController.code()),
        };
        let mut response = AlterPartitionResponse::default();
        match responses {
            Ok(responses) => {
                for ((topic_id, partition_index), reply) in requested.into_iter().zip(responses) {
                    let partition = match reply {
                        Ok(partition) => ResponsePartitionData {
                            partition_index,
                            leader_id: partition.leader.0,
                            leader_epoch: partition.leader_epoch,
                            isr: partition.isr.iter().map(|id| id.0).collect(),
                            leader_recovery_state: partition.leader_recovery_state,
                            partition_epoch: partition.partition_epoch,
                            ..ResponsePartitionData::default()
                        },
                        Err(refusal) => ResponsePartitionData {
                            partition_index,
                            error_code: refusal.code(),
                            ..ResponsePartitionData::default()
                        },
                    };
                    match response.topics.last_mut().filter(|topic| topic.topic_id == topic_id) {
                        Some(topic) => topic.partitions.push(partition),
                        None => response
                            .topics
                            .push(ResponseTopicData { topic_id, partitions: vec![partition] }),
                    }
                }
            }
            Err(error_code) => response.error_code = error_code,
        }
        self.network.reply(self.cx, to, &response);
    }
}
