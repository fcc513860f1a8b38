//! ControllerRegistration, version 0: registers a controller's listeners and supported features.
//! Source: KIP-919.

use millrace_net::messages::controller_registration::{
    ControllerRegistrationRequest, ControllerRegistrationResponse,
};
use millrace_replication::BrokerId;
use millrace_replication::image::{Endpoint, FeatureRange};
use millrace_replication::record::RegisterControllerRecord;
use millrace_wire::WireError;

use crate::shard::api::Handler;
use crate::shard::api::handlers::admin::{ForBroker, outcome_of};
use crate::shard::context::{BrokerRequest, BrokerResponse};
use crate::shard::network::{ReplyTo, Request};

impl Handler<'_> {
    pub(crate) fn handle_controller_registration(
        &mut self,
        request: &Request,
    ) -> Result<(), WireError> {
        let body: ControllerRegistrationRequest = request.decode()?;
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
        self.request_for_broker(&request.to, query, ForBroker::ControllerRegistration);
        Ok(())
    }

    pub(super) fn finish_controller_registration(
        &mut self,
        to: &ReplyTo,
        reply: Option<BrokerResponse>,
    ) {
        let (error_code, error_message) = outcome_of(reply);
        let response =
            ControllerRegistrationResponse { error_code, error_message, ..Default::default() };
        self.network.reply(self.cx, to, &response);
    }
}
