//! What a broker has to do with the others where the controller is this very node: the same as anywhere, by
//! letters in place of a connection.
//!
//! A partition that lies on this node alone has no replica state, as long as it does; it gets one when the
//! metadata gives it other replicas, while it goes on serving.

use std::collections::BTreeMap;

use millrace_engine::LeaderEpoch;
use millrace_io::slab::Key;
use millrace_io::{Mono, ShardId};
use millrace_net::ErrorCode;
use millrace_replication::BrokerId;
use millrace_replication::controller::{FoundReplica, IsrChange};
use millrace_replication::image::Partition;
use millrace_replication::isr::Proposal;
use millrace_wire::Uuid;

use super::leading::Replica;
use super::proposals::Decided;
use crate::controller::{AdminRequest, AdminResponse, BrokerRequest, BrokerResponse};
use crate::shard::message_batch::{Message, PartitionId};
use crate::shard::{Due, Pending, Shard, Turn};

/// How long a stop waits for others to take over, ms. Kafka's own figure.
const LEAVE_MS_MAX: u64 = 300_000;

/// Proposals of other ISRs, with the shards that made them.
type Proposed = BTreeMap<PartitionId, (ShardId, Proposal)>;

/// What this node waits for from its own controller (shard 0 only).
#[derive(Debug, Default)]
pub(in crate::shard) struct Location {
    proposed: Proposed,
    is_proposing: bool,
    /// When the controller is told the time next.
    watch_at: Option<Mono>,
    is_leaving: bool,
    /// When a stop no longer waits for the others.
    leave_by: Option<Mono>,
}

/// What the controller was asked by this node's broker.
#[derive(Debug)]
pub(crate) enum Own {
    /// To decide on other ISRs.
    Proposals(Proposed),
    /// To note something.
    Nothing,
}

impl Location {
    /// Whether this node waits for others to take over.
    pub(super) const fn is_leaving(&self) -> bool {
        self.is_leaving
    }
}

impl Shard {
    /// The registrations of brokers are new.
    pub(in crate::shard) fn note_peers(&mut self, turn: &Turn) {
        let me = BrokerId(self.setup.node_id);
        if !self.has_peers && self.image.brokers().any(|broker| broker.id != me) {
            self.has_peers = true;
            if self.is_serving() {
                self.look_at_replicas_later(turn);
                // The rates of replication count from now on.
                self.apply_quotas(turn.now.mono);
            }
        }
    }

    /// Whether a partition lies on other brokers, too, or may do so at any time.
    pub(in crate::shard) fn is_shared(&self, id: PartitionId) -> bool {
        if !self.has_peers || self.setup.membership.is_some() {
            return self.has_peers;
        }
        let topic = self.image.topic_by_id(id.topic);
        let known = topic.and_then(|topic| topic.partition(id.index));
        known.is_some_and(|known| known.replicas != [BrokerId(self.setup.node_id)])
    }

    /// A partition of this node has changed. True if it has replicas elsewhere: from now on it is led with
    /// regard to them.
    pub(in crate::shard) fn share_partition(
        &mut self,
        turn: &mut Turn,
        id: PartitionId,
        known: &Partition,
    ) -> bool {
        let is_shared = self.is_shared(id);
        let now_ms = turn.now.mono.0 / 1_000_000 + 1;
        let me = BrokerId(self.setup.node_id);
        let Some(partition) = self.partitions.get_mut(id) else { return false };
        if partition.replica.is_some() || !is_shared {
            return partition.replica.is_some();
        }
        let epoch = LeaderEpoch(known.leader_epoch);
        if epoch > partition.log.spec().leader_epoch {
            partition.log.begin_epoch(epoch, turn.ops);
        }
        let end = partition.log.log_end_offset().0;
        // It has led all the while, and its coordinator is at work.
        partition.replica = Some(Box::new(Replica::leading(me, known, end, now_ms)));
        true
    }

    /// Shard 0: a shard proposes another ISR.
    pub(super) fn propose_here(
        &mut self,
        from: ShardId,
        partition: PartitionId,
        proposal: Proposal,
    ) {
        self.home.proposed.insert(partition, (from, proposal));
        self.propose_gathered();
    }

    fn propose_gathered(&mut self) {
        if self.home.is_proposing || self.home.proposed.is_empty() {
            return;
        }
        self.home.is_proposing = true;
        let proposed = std::mem::take(&mut self.home.proposed);
        let change = |(id, (_, proposal)): (&PartitionId, &(ShardId, Proposal))| IsrChange {
            topic: id.topic,
            partition: id.index,
            leader_epoch: proposal.leader_epoch,
            partition_epoch: proposal.partition_epoch,
            isr: proposal.isr.clone(),
            leader_recovery_state: 0,
        };
        let request = BrokerRequest::AlterPartitions {
            broker: BrokerId(self.setup.node_id),
            epoch: self.broker_epoch(),
            changes: proposed.iter().map(change).collect(),
        };
        self.request_from_local_controller(request, Own::Proposals(proposed));
    }

    /// Shard 0: has others lead what is led here, before the process stops. False if that was asked for before:
    /// then it stops at once.
    pub(super) fn request_local_shutdown(&mut self, turn: &mut Turn) -> bool {
        if self.home.is_leaving || self.is_leaving {
            return false;
        }
        self.home.is_leaving = true;
        let controller = self.controller.as_mut();
        if controller.is_some_and(|controller| controller.begin_leaving(turn.now, turn.ops)) {
            self.home.leave_by = Some(turn.now.mono.plus_ms(LEAVE_MS_MAX));
            self.watch_sessions(turn);
            self.execute_actions(turn);
        } else {
            self.leave(turn);
        }
        true
    }

    /// Shard 0: the controller is to be told the time.
    pub(in crate::shard) fn watch_sessions(&mut self, turn: &Turn) {
        let at = turn.now.mono.plus_ms(1);
        self.deadlines.reset(&mut self.home.watch_at, Some(at), Due::Sessions);
    }

    /// Shard 0: sessions of brokers may be over.
    pub(in crate::shard) fn on_sessions_due(&mut self, turn: &mut Turn) {
        self.home.watch_at = None;
        if self.is_stopping() {
            return;
        }
        if self.home.leave_by.is_some_and(|leave_by| leave_by <= turn.now.mono) {
            self.note("the others took too long to take over; stopping all the same".to_owned());
            return self.leave(turn);
        }
        let Some(controller) = &mut self.controller else { return };
        let wait_ms = controller.on_time(turn.now, turn.ops);
        self.execute_actions(turn);
        if self.home.watch_at.is_none() {
            let at = turn.now.mono.plus_ms(wait_ms);
            self.deadlines.reset(&mut self.home.watch_at, Some(at), Due::Sessions);
        }
    }

    /// The connection is gone by which a broker told that it is alive.
    pub(in crate::shard) fn report_lost(&mut self, broker: BrokerId, connection: Key) {
        if !self.is_stopping() {
            let request = BrokerRequest::Lost(broker, (self.id, connection));
            self.request_from_local_controller(request, Own::Nothing);
        }
    }

    pub(super) fn request_from_local_controller(&mut self, request: BrokerRequest, own: Own) {
        let key = self.requests.insert(Pending::Own(Box::new(own)));
        self.request_from_controller(key, AdminRequest::Brokers(request), None);
    }

    /// Shard 0: a partition was made in a log dir that the metadata does not name yet.
    pub(super) fn assign_here(&mut self, partition: PartitionId, directory: Uuid) {
        let request = BrokerRequest::AssignReplicas {
            broker: BrokerId(self.setup.node_id),
            epoch: self.broker_epoch(),
            replicas: vec![FoundReplica {
                directory,
                topic: partition.topic,
                partition: partition.index,
            }],
        };
        self.request_from_local_controller(request, Own::Nothing);
    }

    /// Shard 0: this node's controller has answered its broker.
    pub(in crate::shard) fn on_own_response(&mut self, own: Own, response: AdminResponse) {
        let Own::Proposals(proposed) = own else { return };
        self.home.is_proposing = false;
        // Otherwise the broker registers anew, or the log takes nothing: the next occasion counts.
        let responses =
            if let AdminResponse::Brokers(BrokerResponse::AlteredPartitions(Ok(responses))) =
                response
            {
                responses
            } else {
                Vec::new()
            };
        let mut responses = responses.into_iter();
        for (partition, (shard, proposal)) in proposed {
            let decided = match responses.next() {
                Some(Ok(known)) => Decided::taken(&proposal, known),
                Some(Err(refusal)) => {
                    let error = ErrorCode::from_code(refusal.code());
                    Decided::refused(&proposal, error.unwrap_or(ErrorCode::UnknownServerError))
                }
                None => Decided::refused(&proposal, ErrorCode::NotController),
            };
            self.send(shard, Message::Decided { partition, decided });
        }
        self.propose_gathered();
    }
}
