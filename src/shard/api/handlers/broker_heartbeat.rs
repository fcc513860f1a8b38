//! BrokerHeartbeat, versions 0 to 2: renews a broker's session. Source: KIP-631.

use millrace_net::ErrorCode;
use millrace_net::messages::broker_heartbeat::{
    BrokerHeartbeatRequest, BrokerHeartbeatResponse, ReplicaState,
};
use millrace_replication::BrokerId;
use millrace_replication::controller::HeartbeatRequest;
use millrace_replication::report::{Condition, EPOCHS_MAX, LogSummary, ReplicaReport};
use millrace_wire::WireError;

use crate::shard::api::Handler;
use crate::shard::api::handlers::admin::ForBroker;
use crate::shard::context::{BrokerRequest, BrokerResponse, Control};
use crate::shard::network::{ReplyTo, Request};

/// Converts a replica's state from the wire. A condition of a later version is skipped.
fn report(state: &ReplicaState) -> Option<ReplicaReport> {
    let epochs = &state.epochs[state.epochs.len().saturating_sub(EPOCHS_MAX)..];
    Some(ReplicaReport {
        topic: state.topic_id,
        partition: state.partition_index,
        leader_epoch: state.leader_epoch,
        condition: Condition::from_id(state.condition)?,
        log: LogSummary {
            end: state.log_end_offset,
            high_watermark: state.high_watermark,
            epochs: epochs.iter().map(|it| (it.epoch, it.start_offset)).collect(),
        },
    })
}

impl Handler<'_> {
    /// Passes the heartbeat to the controller, which is also notified when the connection closes.
    pub(crate) fn handle_broker_heartbeat(&mut self, request: &Request) -> Result<(), WireError> {
        let body: BrokerHeartbeatRequest = request.decode()?;
        let broker = BrokerId(body.broker_id);
        if self.cx.control != Control::Elsewhere
            && let Some(client) = self.network.client_mut(request.to.client)
        {
            client.speaks_for = Some(broker);
        }
        let heartbeat = HeartbeatRequest {
            broker,
            broker_epoch: body.broker_epoch,
            applied_offset: body.current_metadata_offset,
            want_fence: body.want_fence,
            want_shut_down: body.want_shut_down,
            offline_log_dirs: body.offline_log_dirs,
            cordoned_log_dirs: body.cordoned_log_dirs,
        };
        let reports = body.replica_states.iter().filter_map(report).collect();
        let query = BrokerRequest::Heartbeat(heartbeat, reports, (self.cx.id, request.to.client));
        self.request_for_broker(&request.to, query, ForBroker::Heartbeat);
        Ok(())
    }

    pub(super) fn finish_broker_heartbeat(&mut self, to: &ReplyTo, reply: Option<BrokerResponse>) {
        let response = match reply {
            Some(BrokerResponse::Heartbeat(Ok(standing))) => BrokerHeartbeatResponse {
                is_caught_up: standing.is_caught_up,
                is_fenced: standing.is_fenced,
                should_shut_down: standing.should_shut_down,
                ..BrokerHeartbeatResponse::default()
            },
            Some(BrokerResponse::Heartbeat(Err(refusal))) => BrokerHeartbeatResponse {
                error_code: refusal.code(),
                ..BrokerHeartbeatResponse::default()
            },
            _ => BrokerHeartbeatResponse {
                error_code: ErrorCode::NotController.code(),
                ..BrokerHeartbeatResponse::default()
            },
        };
        self.network.reply(self.cx, to, &response);
    }
}
