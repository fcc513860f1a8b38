//! Changes of ISRs go to the controller: one request at a time, with all that have gathered meanwhile.
//!
//! Shard 0 asks for all shards. What is lost on the way is asked again; the partition epoch keeps a proposal
//! from being taken twice. Source: KIP-497.

use std::collections::BTreeMap;

use bytes::Bytes;
use millrace_io::ShardId;
use millrace_net::ErrorCode;
use millrace_net::header::read_response;
use millrace_net::messages::alter_partition::{
    AlterPartitionRequest, BrokerState, PartitionData, ResponsePartitionData, TopicData,
};
use millrace_replication::BrokerId;
use millrace_replication::image::Partition;
use millrace_replication::isr::Proposal;

use super::channels::{Channel, Sent};
use super::leading::Role;
use crate::shard::message_batch::{Message, PartitionId};
use crate::shard::{Shard, Turn};

/// How long the controller may take, ms.
const TIMEOUT_MS: u64 = 30_000;

/// Proposals that wait for the controller (shard 0 only).
#[derive(Debug, Default)]
pub(super) struct Proposals {
    waiting: BTreeMap<PartitionId, (ShardId, Proposal)>,
    requested: BTreeMap<PartitionId, (ShardId, Proposal)>,
}

/// What the controller said of a proposal.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Decided {
    /// The partition's epoch that the proposal was made in.
    requested_epoch: i32,
    error: Option<ErrorCode>,
    leader_epoch: i32,
    partition_epoch: i32,
    isr: Vec<BrokerId>,
    recovery_state: i8,
}

impl Shard {
    /// Shard 0: a shard proposes another ISR.
    pub(in crate::shard) fn on_propose(
        &mut self,
        turn: &mut Turn,
        from: ShardId,
        partition: PartitionId,
        proposal: Proposal,
    ) {
        if let Some(member) = &mut self.member {
            member.proposals.waiting.insert(partition, (from, proposal));
            self.propose_all(turn);
        } else {
            self.propose_here(from, partition, proposal);
        }
    }

    /// Asks for all that wait, unless an answer is due.
    pub(super) fn propose_all(&mut self, turn: &mut Turn) {
        let Some(member) = &mut self.member else { return };
        let is_ready = self.peers.is_ready(Channel::Isr) && member.epoch >= 0;
        let proposals = &mut member.proposals;
        if !is_ready || !proposals.requested.is_empty() || proposals.waiting.is_empty() {
            return;
        }
        proposals.requested = std::mem::take(&mut proposals.waiting);
        let mut topics: Vec<TopicData> = Vec::new();
        for (id, (_, proposal)) in &proposals.requested {
            let partition = PartitionData {
                partition_index: id.index,
                leader_epoch: proposal.leader_epoch,
                new_isr: proposal.isr.iter().map(|(broker, _)| broker.0).collect(),
                new_isr_with_epochs: proposal
                    .isr
                    .iter()
                    .map(|(broker, epoch)| BrokerState {
                        broker_id: broker.0,
                        broker_epoch: *epoch,
                    })
                    .collect(),
                leader_recovery_state: 0,
                partition_epoch: proposal.partition_epoch,
            };
            match topics.last_mut().filter(|topic| topic.topic_id == id.topic) {
                Some(topic) => topic.partitions.push(partition),
                None => topics.push(TopicData { topic_id: id.topic, partitions: vec![partition] }),
            }
        }
        let request = AlterPartitionRequest {
            broker_id: self.setup.node_id,
            broker_epoch: member.epoch,
            topics,
        };
        if !self.call(turn, Channel::Isr, &request, (0, TIMEOUT_MS)) {
            self.propose_again();
        }
    }

    /// What was asked was not answered.
    pub(super) fn propose_again(&mut self) {
        let Some(member) = &mut self.member else { return };
        for (id, requested) in std::mem::take(&mut member.proposals.requested) {
            member.proposals.waiting.entry(id).or_insert(requested);
        }
    }

    /// The controller has decided.
    pub(super) fn on_proposals_response(&mut self, turn: &mut Turn, sent: Sent, frame: &Bytes) {
        let response = read_response::<AlterPartitionRequest>(frame, sent.version);
        let Some((_, response)) = response.ok().filter(|(_, response)| response.error_code == 0)
        else {
            self.forget_controller();
            return self.lose_channel(turn, Channel::Isr);
        };
        let Some(member) = &mut self.member else { return };
        let mut requested = std::mem::take(&mut member.proposals.requested);
        for topic in response.topics {
            for partition in topic.partitions {
                let id = PartitionId { topic: topic.topic_id, index: partition.partition_index };
                if let Some((shard, proposal)) = requested.remove(&id) {
                    let decided = Decided::new(&proposal, partition);
                    self.send(shard, Message::Decided { partition: id, decided });
                }
            }
        }
        self.propose_all(turn);
    }

    /// The controller has decided about a partition of this shard.
    pub(in crate::shard) fn on_decided(
        &mut self,
        turn: &mut Turn,
        id: PartitionId,
        decided: Decided,
    ) {
        let now_ms = turn.now.mono.0 / 1_000_000 + 1;
        let known = self.image.topic_by_id(id.topic).and_then(|topic| topic.partition(id.index));
        let Some(mut known) = known.cloned() else { return };
        let Some(partition) = self.partitions.get_mut(id) else { return };
        let Some(Role::Leading(leading)) = partition.replica.as_mut().map(|it| &mut it.role) else {
            return;
        };
        let requested = decided.requested_epoch;
        match decided.error {
            None if decided.leader_epoch == leading.leader_epoch() => {
                known.isr = decided.isr;
                known.partition_epoch = decided.partition_epoch;
                known.leader_recovery_state = decided.recovery_state;
                leading.on_partition(&known, now_ms);
            }
            // Nothing was wrong with the rest of it, or the controller is behind: the next fetch counts.
            Some(
                ErrorCode::IneligibleReplica
                | ErrorCode::OperationNotAttempted
                | ErrorCode::NotController,
            ) => leading.on_refused(requested, false),
            None | Some(_) => leading.on_refused(requested, true),
        }
        self.advance_replica(turn, id);
    }
}

impl Decided {
    /// This node's controller has taken a proposal: the partition as it is now.
    pub(super) fn taken(proposal: &Proposal, known: Partition) -> Self {
        Self {
            requested_epoch: proposal.partition_epoch,
            error: None,
            leader_epoch: known.leader_epoch,
            partition_epoch: known.partition_epoch,
            isr: known.isr,
            recovery_state: known.leader_recovery_state,
        }
    }

    /// It has not.
    pub(super) fn refused(proposal: &Proposal, error: ErrorCode) -> Self {
        Self {
            requested_epoch: proposal.partition_epoch,
            error: Some(error),
            leader_epoch: proposal.leader_epoch,
            partition_epoch: proposal.partition_epoch,
            isr: Vec::new(),
            recovery_state: 0,
        }
    }

    fn new(proposal: &Proposal, data: ResponsePartitionData) -> Self {
        let error = ErrorCode::from_code(data.error_code).unwrap_or(ErrorCode::UnknownServerError);
        Self {
            requested_epoch: proposal.partition_epoch,
            error: (error != ErrorCode::None).then_some(error),
            leader_epoch: data.leader_epoch,
            partition_epoch: data.partition_epoch,
            isr: data.isr.into_iter().map(BrokerId).collect(),
            recovery_state: data.leader_recovery_state,
        }
    }
}
