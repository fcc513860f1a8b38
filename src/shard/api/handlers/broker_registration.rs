//! BrokerRegistration, versions 0 to 4: registers a node as a broker. Source: KIP-631, KIP-858.

use millrace_net::ErrorCode;
use millrace_net::messages::broker_registration::{
    BrokerRegistrationRequest, BrokerRegistrationResponse,
};
use millrace_replication::BrokerId;
use millrace_replication::controller::{self, RegistrationRequest};
use millrace_replication::image::{Endpoint, FeatureRange};
use millrace_wire::WireError;
use tracing::warn;

use crate::logging::target;
use crate::shard::api::Handler;
use crate::shard::api::handlers::admin::ForBroker;
use crate::shard::context::{BrokerRequest, BrokerResponse};
use crate::shard::network::{ReplyTo, Request};

impl Handler<'_> {
    pub(crate) fn handle_broker_registration(
        &mut self,
        request: &Request,
    ) -> Result<(), WireError> {
        let body: BrokerRegistrationRequest = request.decode()?;
        if let Some(error) =
            self.network.refusal_of_node(self.cx, &request.to, Some(&body.cluster_id))
        {
            self.reply_registered(&request.to, Err(error.code()));
            return Ok(());
        }
        if let Err(missing) = &self.cx.setup.to_brokers {
            warn!(
                target: target::CONTROLLER,
                "rejected a broker's registration because this node could not connect to it: \
                 {missing}"
            );
            self.reply_registered(&request.to, Err(ErrorCode::InvalidRegistration.code()));
            return Ok(());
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
        self.request_for_broker(&request.to, query, ForBroker::Registration);
        Ok(())
    }

    pub(super) fn finish_broker_registration(
        &mut self,
        to: &ReplyTo,
        response: Option<BrokerResponse>,
    ) {
        let result = match response {
            Some(BrokerResponse::Registered(Ok(epoch))) => Ok(epoch),
            Some(BrokerResponse::Registered(Err(refusal))) => {
                // Duplicate registrations are not logged: nodes that join at the same time try the
                // same ids, and a restarted broker logs the error itself.
                if refusal.code() != ErrorCode::DuplicateBrokerRegistration.code() {
                    warn!(
                        target: target::CONTROLLER,
                        "rejected a broker's registration: {}",
                        refusal.message
                    );
                }
                Err(refusal.code())
            }
            _ => Err(ErrorCode::NotController.code()),
        };
        self.reply_registered(to, result);
    }

    fn reply_registered(&mut self, to: &ReplyTo, result: Result<i64, i16>) {
        let response = BrokerRegistrationResponse {
            error_code: result.err().unwrap_or(0),
            broker_epoch: result.unwrap_or(-1),
            ..BrokerRegistrationResponse::default()
        };
        self.network.reply(self.cx, to, &response);
    }
}
