//! The controller's APIs for nodes: the registration of brokers and controllers, broker heartbeats
//! and blocks of producer ids. Source: KIP-631, KIP-730, KIP-858, KIP-919.

use millrace_collections::CollectTree as _;
use millrace_io::ShardId;
use millrace_logging::target;
use millrace_net::ErrorCode;
use millrace_net::messages::allocate_producer_ids::{
    AllocateProducerIdsRequest, AllocateProducerIdsResponse,
};
use millrace_net::messages::broker_heartbeat::{
    BrokerHeartbeatRequest, BrokerHeartbeatResponse, ReplicaState,
};
use millrace_net::messages::broker_registration::{
    BrokerRegistrationRequest, BrokerRegistrationResponse,
};
use millrace_net::messages::controller_registration::{
    ControllerRegistrationRequest, ControllerRegistrationResponse,
};
use millrace_net::messages::unregister_broker::{
    UnregisterBrokerRequest, UnregisterBrokerResponse,
};
use millrace_net::messages::unregister_controller::{
    UnregisterControllerRequest, UnregisterControllerResponse,
};
use millrace_replication::BrokerId;
use millrace_replication::controller::{
    self, HealthReport, HeartbeatRequest, LeaseState, Refusal, RefusalKind, RegistrationRequest,
    unregister_controller,
};
use millrace_replication::image::{Endpoint, FeatureRange};
use millrace_replication::isr::slow::SlowFollower;
use millrace_replication::record::RegisterControllerRecord;
use millrace_replication::report::{Condition, EPOCHS_MAX, LogSummary, ReplicaReport};
use tracing::warn;

use crate::api::Handler;
use crate::api::handlers::admin::{Outcome, failure};
use crate::context::{AdminResponse, BrokerRequest, Control, Observations};
use crate::metadata::MetadataMessage;
use crate::network::ReplyTo;

/// The broker epoch in the response to a failed registration.
const NO_EPOCH: i64 = -1;

/// Converts a replica's state from the wire. A condition of a later version is skipped.
fn report(state: &ReplicaState) -> Option<ReplicaReport> {
    // Only the latest epochs are kept.
    let epochs = &state.epochs[state.epochs.len().saturating_sub(EPOCHS_MAX)..];
    Some(ReplicaReport {
        topic: state.topic_id,
        partition: state.partition_index,
        leader_epoch: state.leader_epoch,
        condition: Condition::from_id(state.condition)?,
        log: LogSummary {
            end: state.log_end_offset,
            high_watermark: state.high_watermark,
            epochs: epochs.iter().map(|entry| (entry.epoch, entry.start_offset)).collect(),
        },
    })
}

impl Handler<'_> {
    pub(crate) fn broker_registration(&mut self, to: &ReplyTo, body: BrokerRegistrationRequest) {
        let response = |error_code, broker_epoch| BrokerRegistrationResponse {
            error_code,
            broker_epoch,
            ..Default::default()
        };
        if let Some(error) = self.network.refusal_of_node(self.cx, to, Some(&body.cluster_id)) {
            return self.reply(to, &response(error.code(), NO_EPOCH));
        }
        if let Err(missing) = &self.cx.setup.to_brokers {
            warn!(
                target: target::CONTROLLER,
                "rejected a broker's registration because this node could not connect to it: \
                 {missing}"
            );
            return self.reply(to, &response(ErrorCode::InvalidRegistration.code(), NO_EPOCH));
        }

        let endpoints = body.listeners.into_iter().map(|listener| Endpoint {
            name: listener.name,
            host: listener.host,
            port: listener.port,
            security_protocol: listener.security_protocol,
        });
        let features = body.features.into_iter().map(|feature| FeatureRange {
            name: feature.name,
            min_supported_version: feature.min_supported_version,
            max_supported_version: feature.max_supported_version,
        });
        let registration = RegistrationRequest {
            broker: controller::BrokerRegistrationRequest {
                id: BrokerId(body.broker_id),
                incarnation_id: body.incarnation_id,
                endpoints: endpoints.collect(),
                rack: body.rack,
                log_dirs: body.log_dirs,
            },
            features: features.collect(),
            cordoned_log_dirs: None,
            previous_epoch: body.previous_broker_epoch,
        };

        let query = BrokerRequest::Register(Box::new(registration));
        self.request_for_broker(to, query, move |handler, to, result| {
            // Duplicate registrations are not logged: nodes that join at the same time try the
            // same ids, and a restarted broker logs the error itself.
            if let AdminResponse::Refused(Refusal { kind, message }) = &result
                && *kind != RefusalKind::DuplicateBrokerRegistration
            {
                warn!(target: target::CONTROLLER, "rejected a broker's registration: {message}");
            }

            let epoch =
                if let AdminResponse::Registered(epoch) = result { epoch } else { NO_EPOCH };
            let (error_code, _) = result.outcome();
            handler.reply(to, &response(error_code, epoch));
        });
    }

    /// Passes the heartbeat to the controller, which is also notified when the connection closes.
    pub(crate) fn broker_heartbeat(&mut self, to: &ReplyTo, body: BrokerHeartbeatRequest) {
        let broker = BrokerId(body.broker_id);
        if self.cx.control != Control::Elsewhere {
            self.network.attach_broker(to.client, broker);
        }
        if !body.load_report.is_empty() {
            let load = MetadataMessage::Load {
                broker,
                epoch: body.broker_epoch,
                report: body.load_report,
            };
            self.cx.send(ShardId(0), load);
        }

        let heartbeat = HeartbeatRequest {
            broker,
            broker_epoch: body.broker_epoch,
            applied_offset: body.current_metadata_offset,
            want_fence: body.want_fence,
            want_shut_down: body.want_shut_down,
            lease: LeaseState::from_wire(body.lease_state, body.lagging_followers),
            offline_log_dirs: body.offline_log_dirs,
            cordoned_log_dirs: body.cordoned_log_dirs,
        };
        let reports = body.replica_states.iter().filter_map(report).collect();
        let unreachable = body.unreachable_brokers.into_iter().map(BrokerId).collect();
        let full_dirs = body.nearly_full_log_dirs.into_iter().collect_tree();
        let slow_followers = body
            .slow_followers
            .iter()
            .map(|slow| SlowFollower { id: BrokerId(slow.broker_id), delays: slow.delays })
            .collect();
        let health = HealthReport { is_sick: body.is_sick, unreachable, slow_followers, full_dirs };

        let observations = Observations { reports, health };
        let query = BrokerRequest::Heartbeat(heartbeat, observations, (self.cx.id, to.client));
        self.request_for_broker(to, query, |handler, to, result| {
            let (error_code, _) = result.outcome();
            let mut response = BrokerHeartbeatResponse { error_code, ..Default::default() };
            if let AdminResponse::Heartbeat(outcome) = result {
                response.is_caught_up = outcome.is_caught_up;
                response.is_fenced = outcome.is_fenced;
                response.should_shut_down = outcome.should_shut_down;
                response.is_unreachable = outcome.is_unreachable;
                response.is_lease_revoked = outcome.is_lease_revoked;
            }
            handler.reply(to, &response);
        });
    }

    /// Sends the request to the controller. Rejects it locally if it names this running broker, or
    /// if this is a single node, where no other broker is registered.
    pub(crate) fn unregister_broker(&mut self, to: &ReplyTo, body: UnregisterBrokerRequest) {
        fn response(outcome: Outcome) -> UnregisterBrokerResponse {
            let (error_code, error_message) = outcome;
            UnregisterBrokerResponse { error_code, error_message, ..Default::default() }
        }

        let id = BrokerId(body.broker_id);
        if self.cx.has_peers && id.0 != self.cx.setup.node_id {
            self.request_for_broker(to, BrokerRequest::Unregister(id), |handler, to, result| {
                handler.reply(to, &response(result.outcome()));
            });
        } else if self.cx.image.broker(id).is_some() {
            let reason = "the broker is still running";
            self.reply(to, &response(failure(ErrorCode::InvalidRequest, reason)));
        } else {
            let reason = format!("Broker ID {id} is not currently registered");
            self.reply(to, &response(failure(ErrorCode::BrokerIdNotRegistered, reason)));
        }
    }

    pub(crate) fn controller_registration(
        &mut self,
        to: &ReplyTo,
        body: ControllerRegistrationRequest,
    ) {
        let end_points = body.listeners.into_iter().map(|listener| Endpoint {
            name: listener.name,
            host: listener.host,
            port: listener.port,
            security_protocol: listener.security_protocol,
        });
        let features = body.features.into_iter().map(|feature| FeatureRange {
            name: feature.name,
            min_supported_version: feature.min_supported_version,
            max_supported_version: feature.max_supported_version,
        });

        let query = BrokerRequest::RegisterController(Box::new(RegisterControllerRecord {
            controller_id: BrokerId(body.controller_id),
            incarnation_id: body.incarnation_id,
            zk_migration_ready: false,
            end_points: end_points.collect(),
            features: features.collect(),
        }));
        self.request_for_broker(to, query, |handler, to, result| {
            let mut response = ControllerRegistrationResponse::default();
            (response.error_code, response.error_message) = result.outcome();
            handler.reply(to, &response);
        });
    }

    /// Sends the request to the controller. A single node validates it first, so that a rejected
    /// request does not switch the node to cluster mode.
    pub(crate) fn unregister_controller(
        &mut self,
        to: &ReplyTo,
        body: UnregisterControllerRequest,
    ) {
        fn reply(handler: &mut Handler<'_>, to: &ReplyTo, result: AdminResponse) {
            let mut response = UnregisterControllerResponse::default();
            (response.error_code, response.error_message) = result.outcome();
            handler.reply(to, &response);
        }

        let id = BrokerId(body.controller_id);
        match unregister_controller(&self.cx.image, self.cx.setup.node_id, id) {
            Err(refusal) if !self.cx.has_peers => reply(self, to, AdminResponse::Refused(refusal)),
            _ => self.request_for_broker(to, BrokerRequest::UnregisterController(id), reply),
        }
    }

    pub(crate) fn allocate_producer_ids(&mut self, to: &ReplyTo, body: AllocateProducerIdsRequest) {
        let broker = BrokerId(body.broker_id);
        let epoch = body.broker_epoch;
        let query = BrokerRequest::ProducerIds { broker, epoch };
        self.request_for_broker(to, query, |handler, to, result| {
            let (error_code, _) = result.outcome();
            let mut response = AllocateProducerIdsResponse { error_code, ..Default::default() };
            if let AdminResponse::ProducerIds(block) = result {
                response.producer_id_start = block.first;
                response.producer_id_len = i32::try_from(block.len).unwrap_or(i32::MAX);
            }
            handler.reply(to, &response);
        });
    }
}
