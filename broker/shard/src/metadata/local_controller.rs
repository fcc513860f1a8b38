//! The broker's client for a controller in the same process. It sends the same requests as a remote
//! broker, as shard messages instead of over a connection.

use std::collections::BTreeMap;

use millrace_io::slab::Key;
use millrace_io::{Mono, ShardId};
use millrace_logging::target;
use millrace_net::ErrorCode;
use millrace_replication::controller::{
    AlterConfig, AlterOp, AlterResource, IsrChange, Mode, ReplicaDirectory,
};
use millrace_replication::isr::Proposal;
use millrace_replication::{BrokerId, ConfigResource};
use millrace_wire::Uuid;
use tracing::warn;

use crate::context::{
    AdminRequest, AdminResponse, BrokerRequest, IsrDecision, PartitionId, Recipient,
};
use crate::metadata::registration::LEAVE_MS_MAX;
use crate::metadata::{MetadataEvent, MetadataMut, Timer};

/// Proposed ISR changes, with the shard that proposed each one.
pub(super) type Proposed = BTreeMap<PartitionId, (ShardId, Proposal)>;

/// The state of this broker's requests to the local controller (shard 0 only).
#[derive(Debug, Default)]
pub(crate) struct LocalClient {
    proposed: Proposed,
    is_proposing: bool,
    /// When the controller's session timer fires next.
    watch_at: Option<Mono>,
    /// Whether a controlled shutdown has begun.
    pub is_leaving: bool,
    /// The deadline of the controlled shutdown.
    leave_by: Option<Mono>,
}

impl MetadataMut<'_> {
    /// Queues a shard's ISR change for the local controller.
    pub(super) fn propose_locally(
        &mut self,
        from: ShardId,
        partition: PartitionId,
        proposal: Proposal,
    ) {
        self.state.local.proposed.insert(partition, (from, proposal));
        self.send_local_proposals();
    }

    /// Sends all queued ISR changes in one request, unless one is in flight.
    fn send_local_proposals(&mut self) {
        if self.state.local.is_proposing || self.state.local.proposed.is_empty() {
            return;
        }

        self.state.local.is_proposing = true;
        let proposed = std::mem::take(&mut self.state.local.proposed);
        let change = |(id, (_, proposal)): (&PartitionId, &(ShardId, Proposal))| IsrChange {
            topic: id.topic,
            partition: id.index,
            leader_epoch: proposal.leader_epoch,
            partition_epoch: proposal.partition_epoch,
            isr: proposal.isr.clone(),
            leader_recovery_state: 0,
        };

        let request = BrokerRequest::AlterPartitions {
            broker: BrokerId(self.cx.setup.node_id),
            epoch: self.cx.broker_epoch(),
            changes: proposed.iter().map(change).collect(),
        };
        self.request_from_local_controller(request, Some(proposed));
    }

    /// Starts a controlled shutdown. Returns false if one was already requested, in which case the
    /// process stops immediately.
    pub(super) fn request_local_shutdown(&mut self) -> bool {
        if self.state.local.is_leaving || self.state.is_leaving {
            return false;
        }

        self.state.local.is_leaving = true;
        let controller = self.state.controller.as_mut();
        if controller
            .is_some_and(|controller| controller.begin_leaving(self.cx.now, &mut self.cx.ops))
        {
            self.state.local.leave_by = Some(self.cx.now.mono.plus_ms(LEAVE_MS_MAX));
            self.watch_sessions();
            self.execute_actions();
        } else {
            self.leave();
        }
        true
    }

    /// Schedules the controller's session check to run right away.
    pub(super) fn watch_sessions(&mut self) {
        let deadline = self.cx.now.mono.plus_ms(1);
        self.state.deadlines.reset(&mut self.state.local.watch_at, Some(deadline), Timer::Sessions);
    }

    /// Runs the controller's session check and the timeout of a controlled shutdown.
    pub(super) fn on_sessions_due(&mut self) {
        self.state.local.watch_at = None;
        if self.cx.is_stopping() {
            return;
        }

        if self.state.local.leave_by.is_some_and(|leave_by| leave_by <= self.cx.now.mono) {
            warn!(
                target: target::CLUSTER,
                "controlled shutdown timed out while moving leadership; stopping anyway"
            );
            return self.leave();
        }

        if self.state.member.is_none() {
            self.renew_own_lease();
        }
        let Some(controller) = &mut self.state.controller else { return };
        let wait_ms = controller.on_time(self.cx.now, &mut self.cx.ops);
        self.execute_actions();
        self.place_voters();
        // One of the actions may have scheduled an earlier check.
        if self.state.local.watch_at.is_none() {
            let deadline = self.cx.now.mono.plus_ms(wait_ms);
            self.state.deadlines.reset(
                &mut self.state.local.watch_at,
                Some(deadline),
                Timer::Sessions,
            );
        }
    }

    /// Reports the lease of this broker, which sends no heartbeats.
    fn renew_own_lease(&mut self) {
        let state = self.request_lease(self.cx.image.offset());
        if let Some(controller) = &mut self.state.controller {
            let is_granted = controller.on_own_lease(self.cx.now, &state);
            self.on_lease_decided(is_granted);
        }
    }

    /// Notifies the controller that the connection with a broker's heartbeats has closed.
    pub(crate) fn report_lost(&mut self, broker: BrokerId, connection: Key) {
        if !self.cx.is_stopping() {
            let request = BrokerRequest::Lost(broker, (self.cx.id, connection));
            self.request_from_local_controller(request, None);
        }
    }

    /// Sends a request. Its response is ignored unless the request has `proposed` ISR changes.
    pub(super) fn request_from_local_controller(
        &mut self,
        request: BrokerRequest,
        proposed: Option<Proposed>,
    ) {
        self.send_to_local_controller(AdminRequest::Brokers(request), proposed);
    }

    fn send_to_local_controller(&mut self, request: AdminRequest, proposed: Option<Proposed>) {
        let key = self.state.requests.insert(proposed);
        let ticket = self.cx.ticket(key, Recipient::Metadata.item());
        self.cx.request_from_controller(ticket, request, None);
    }

    /// Reports the cordoned log directories to the local controller.
    pub(super) fn cordon_locally(&mut self, dirs: Vec<Uuid>) {
        self.send_to_local_controller(AdminRequest::Cordon(dirs), None);
    }

    /// Reports the log directory of a new or moved partition to the local controller.
    pub(super) fn assign_locally(&mut self, partition: PartitionId, directory: Uuid) {
        let request = BrokerRequest::AssignReplicas {
            broker: BrokerId(self.cx.setup.node_id),
            epoch: self.cx.broker_epoch(),
            replicas: vec![ReplicaDirectory {
                directory,
                topic: partition.topic,
                partition: partition.index,
            }],
        };
        self.request_from_local_controller(request, None);
    }

    /// Sets or removes a cluster-wide setting, if this node is the active controller.
    pub(crate) fn configure_cluster(&mut self, name: String, value: Option<String>) {
        let op = if value.is_some() { AlterOp::Set } else { AlterOp::Delete };
        let changes = vec![AlterConfig { name, op, value }];
        let resources =
            vec![AlterResource { resource: ConfigResource::cluster_default(), changes }];
        let request = AdminRequest::IncrementalAlterConfigs(resources, Mode::Apply);
        self.send_to_local_controller(request, None);
    }

    /// Handles the local controller's response to this broker.
    pub(crate) fn on_own_response(&mut self, key: Key, response: AdminResponse) {
        // Only the responses to ISR changes are of interest.
        let Some(Some(proposed)) = self.state.requests.remove(key) else { return };
        self.state.local.is_proposing = false;

        // On failure the broker is re-registering or the log rejects writes. Leaders retry later.
        let responses = if let AdminResponse::AlteredPartitions(results) = response {
            results
        } else {
            Vec::new()
        };
        let mut responses = responses.into_iter();
        for (partition, (shard, proposal)) in proposed {
            let decision = match responses.next() {
                Some(Ok(state)) => IsrDecision::accepted(&proposal, state),
                Some(Err(refusal)) => {
                    let error = ErrorCode::from_code(refusal.code());
                    IsrDecision::refused(&proposal, error.unwrap_or(ErrorCode::UnknownServerError))
                }
                None => IsrDecision::refused(&proposal, ErrorCode::NotController),
            };
            self.cx.send(shard, MetadataEvent::IsrDecision(partition, decision));
        }

        self.send_local_proposals();
    }
}
