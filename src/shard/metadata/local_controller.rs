//! The broker's client for a controller in the same process. It sends the same requests as a remote
//! broker, as shard messages instead of over a connection.

use std::collections::BTreeMap;

use millrace_io::slab::Key;
use millrace_io::{Mono, ShardId};
use millrace_net::ErrorCode;
use millrace_replication::BrokerId;
use millrace_replication::controller::{FoundReplica, IsrChange};
use millrace_replication::isr::Proposal;
use millrace_wire::Uuid;
use tracing::warn;

use crate::logging::target;
use crate::shard::context::{
    AdminRequest, AdminResponse, BrokerRequest, Context, Decided, PartitionId, Recipient,
};
use crate::shard::metadata::{Metadata, MetadataEvent, Timer};
use crate::shard::network::Network;

/// How long a controlled shutdown waits for other brokers to take over. Kafka uses the same value.
const LEAVE_MS_MAX: u64 = 300_000;

/// Proposed ISR changes, with the shard that proposed each one.
type Proposed = BTreeMap<PartitionId, (ShardId, Proposal)>;

/// The state of this broker's requests to the local controller (shard 0 only).
#[derive(Debug, Default)]
pub(crate) struct LocalClient {
    proposed: Proposed,
    is_proposing: bool,
    /// When the controller's session timer fires next.
    watch_at: Option<Mono>,
    is_leaving: bool,
    /// The deadline of the controlled shutdown.
    leave_by: Option<Mono>,
}

/// A pending request from this broker to the local controller.
#[derive(Debug)]
pub(crate) enum Own {
    /// An AlterPartition request with these ISR changes.
    Proposals(Proposed),
    /// A request whose response is ignored.
    Nothing,
}

impl LocalClient {
    /// Whether a controlled shutdown has begun.
    pub(super) const fn is_leaving(&self) -> bool {
        self.is_leaving
    }
}

impl Metadata {
    /// Queues a shard's ISR change for the local controller.
    pub(super) fn propose_here(
        &mut self,
        cx: &mut Context,
        from: ShardId,
        partition: PartitionId,
        proposal: Proposal,
    ) {
        self.local.proposed.insert(partition, (from, proposal));
        self.propose_gathered(cx);
    }

    fn propose_gathered(&mut self, cx: &mut Context) {
        if self.local.is_proposing || self.local.proposed.is_empty() {
            return;
        }
        self.local.is_proposing = true;
        let proposed = std::mem::take(&mut self.local.proposed);
        let change = |(id, (_, proposal)): (&PartitionId, &(ShardId, Proposal))| IsrChange {
            topic: id.topic,
            partition: id.index,
            leader_epoch: proposal.leader_epoch,
            partition_epoch: proposal.partition_epoch,
            isr: proposal.isr.clone(),
            leader_recovery_state: 0,
        };
        let request = BrokerRequest::AlterPartitions {
            broker: BrokerId(cx.setup.node_id),
            epoch: cx.broker_epoch(),
            changes: proposed.iter().map(change).collect(),
        };
        self.request_from_local_controller(cx, request, Own::Proposals(proposed));
    }

    /// Starts a controlled shutdown. Returns false if one was already requested, in which case the
    /// process stops immediately.
    pub(super) fn request_local_shutdown(
        &mut self,
        cx: &mut Context,
        network: &mut Network,
    ) -> bool {
        if self.local.is_leaving || self.is_leaving {
            return false;
        }
        self.local.is_leaving = true;
        let controller = self.controller.as_mut();
        if controller.is_some_and(|controller| controller.begin_leaving(cx.now, &mut cx.ops)) {
            self.local.leave_by = Some(cx.now.mono.plus_ms(LEAVE_MS_MAX));
            self.watch_sessions(cx);
            self.execute_actions(cx, network);
        } else {
            self.leave(cx, network);
        }
        true
    }

    /// Schedules the controller's session check to run right away.
    pub(super) fn watch_sessions(&mut self, cx: &Context) {
        let at = cx.now.mono.plus_ms(1);
        self.deadlines.reset(&mut self.local.watch_at, Some(at), Timer::Sessions);
    }

    /// Runs the controller's session check and the timeout of a controlled shutdown.
    pub(super) fn on_sessions_due(&mut self, cx: &mut Context, network: &mut Network) {
        self.local.watch_at = None;
        if cx.is_stopping() {
            return;
        }
        if self.local.leave_by.is_some_and(|leave_by| leave_by <= cx.now.mono) {
            warn!(
                target: target::CLUSTER,
                "controlled shutdown timed out while moving leadership; stopping anyway"
            );
            return self.leave(cx, network);
        }
        let Some(controller) = &mut self.controller else { return };
        let wait_ms = controller.on_time(cx.now, &mut cx.ops);
        self.execute_actions(cx, network);
        if self.local.watch_at.is_none() {
            let at = cx.now.mono.plus_ms(wait_ms);
            self.deadlines.reset(&mut self.local.watch_at, Some(at), Timer::Sessions);
        }
    }

    /// Notifies the controller that the connection with a broker's heartbeats has closed.
    pub(crate) fn report_lost(&mut self, cx: &mut Context, broker: BrokerId, connection: Key) {
        if !cx.is_stopping() {
            let request = BrokerRequest::Lost(broker, (cx.id, connection));
            self.request_from_local_controller(cx, request, Own::Nothing);
        }
    }

    pub(super) fn request_from_local_controller(
        &mut self,
        cx: &mut Context,
        request: BrokerRequest,
        own: Own,
    ) {
        let key = self.requests.insert(own);
        let ticket = cx.ticket(key, Recipient::Metadata.item());
        cx.request_from_controller(ticket, AdminRequest::Brokers(request), None);
    }

    /// Reports the log directory of a new partition to the local controller.
    pub(super) fn assign_here(
        &mut self,
        cx: &mut Context,
        partition: PartitionId,
        directory: Uuid,
    ) {
        let request = BrokerRequest::AssignReplicas {
            broker: BrokerId(cx.setup.node_id),
            epoch: cx.broker_epoch(),
            replicas: vec![FoundReplica {
                directory,
                topic: partition.topic,
                partition: partition.index,
            }],
        };
        self.request_from_local_controller(cx, request, Own::Nothing);
    }

    /// Handles the local controller's response to this broker.
    pub(crate) fn on_own_response(&mut self, cx: &mut Context, key: Key, response: AdminResponse) {
        let Some(Own::Proposals(proposed)) = self.requests.remove(key) else { return };
        self.local.is_proposing = false;
        // On failure the broker is re-registering or the log rejects writes. Leaders retry later.
        let responses =
            if let AdminResponse::AlteredPartitions(it) = response { it } else { Vec::new() };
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
            cx.send(shard, MetadataEvent::Decided(partition, decided));
        }
        self.propose_gathered(cx);
    }
}
