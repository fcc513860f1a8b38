//! Batches ISR changes into AlterPartition requests, with one request in flight at a time.
//!
//! Shard 0 sends the changes of all shards. A lost request is resent, and the partition epoch keeps
//! a change from being applied twice. Source: KIP-497.

use bytes::Bytes;
use millrace_io::ShardId;
use millrace_net::messages::alter_partition::{
    AlterPartitionRequest, BrokerState, PartitionData, TopicData,
};
use millrace_replication::BrokerId;
use millrace_replication::isr::Proposal;

use crate::context::{IsrDecision, PartitionId};
use crate::metadata::local_controller::Proposed;
use crate::metadata::{MetadataEvent, MetadataMut};
use crate::network::{Channel, InFlightRequest};

/// The request timeout.
const TIMEOUT_MS: u64 = 30_000;

/// The ISR changes that wait for the controller (shard 0 only).
#[derive(Debug, Default)]
pub(super) struct Proposals {
    waiting: Proposed,
    requested: Proposed,
}

impl MetadataMut<'_> {
    /// Queues a shard's ISR change for the controller.
    pub(crate) fn on_propose(&mut self, from: ShardId, partition: PartitionId, proposal: Proposal) {
        if let Some(member) = &mut self.state.member {
            member.proposals.waiting.insert(partition, (from, proposal));
            self.propose_all();
        } else {
            self.propose_locally(from, partition, proposal);
        }
    }

    /// Sends all queued changes, unless a request is in flight.
    pub(super) fn propose_all(&mut self) {
        let Some(member) = &mut self.state.member else { return };
        let is_ready = self.network.peers().is_ready(Channel::Isr) && member.epoch >= 0;
        let proposals = &mut member.proposals;
        if !is_ready || !proposals.requested.is_empty() || proposals.waiting.is_empty() {
            return;
        }

        proposals.requested = std::mem::take(&mut proposals.waiting);
        let mut topics: Vec<TopicData> = Vec::new();
        for (id, (_, proposal)) in &proposals.requested {
            let state =
                |&(BrokerId(broker_id), broker_epoch)| BrokerState { broker_id, broker_epoch };
            let partition = PartitionData {
                partition_index: id.index,
                leader_epoch: proposal.leader_epoch,
                new_isr: proposal.isr.iter().map(|(broker, _)| broker.0).collect(),
                new_isr_with_epochs: proposal.isr.iter().map(state).collect(),
                leader_recovery_state: 0,
                partition_epoch: proposal.partition_epoch,
            };
            match topics.last_mut().filter(|topic| topic.topic_id == id.topic) {
                Some(topic) => topic.partitions.push(partition),
                None => topics.push(TopicData { topic_id: id.topic, partitions: vec![partition] }),
            }
        }

        let request = AlterPartitionRequest {
            broker_id: self.cx.setup.node_id,
            broker_epoch: member.epoch,
            topics,
        };
        if !self.network.call(self.cx, Channel::Isr, &request, 0, TIMEOUT_MS) {
            self.propose_again();
        }
    }

    /// Requeues the changes of a request that got no response.
    pub(super) fn propose_again(&mut self) {
        let Some(member) = &mut self.state.member else { return };
        for (id, requested) in std::mem::take(&mut member.proposals.requested) {
            member.proposals.waiting.entry(id).or_insert(requested);
        }
    }

    /// Passes the controller's decisions to the shards that proposed the changes.
    pub(super) fn on_proposals_response(&mut self, sent: InFlightRequest, frame: &Bytes) {
        let response = sent.response::<AlterPartitionRequest>(frame);
        let Some(response) = response.filter(|response| response.error_code == 0) else {
            self.forget_controller();
            return self.network.reset_channel(self.cx, Channel::Isr);
        };

        let Some(member) = &mut self.state.member else { return };
        let mut requested = std::mem::take(&mut member.proposals.requested);
        for topic in response.topics {
            for partition in topic.partitions {
                let id = PartitionId { topic: topic.topic_id, index: partition.partition_index };
                if let Some((shard, proposal)) = requested.remove(&id) {
                    let decision = IsrDecision::new(&proposal, partition);
                    self.cx.send(shard, MetadataEvent::IsrDecision(id, decision));
                }
            }
        }

        self.propose_all();
    }
}
