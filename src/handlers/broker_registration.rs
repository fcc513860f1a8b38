//! BrokerRegistration, versions 0 to 4: a node becomes a broker of the cluster. Source: KIP-631, KIP-858.

use millrace_net::ErrorCode;
use millrace_net::messages::broker_registration::{
    BrokerRegistrationRequest, BrokerRegistrationResponse,
};
use millrace_replication::BrokerId;
use millrace_replication::controller::{self, RegistrationRequest};
use millrace_replication::image::{Endpoint, FeatureRange};
use millrace_wire::WireError;

use crate::controller::{BrokerRequest, BrokerResponse};
use crate::handlers::admin::ForBroker;
use crate::shard::{ReplyTo, Request, Shard, Turn};

impl Shard {
    /// Hands the registration to the controller.
    pub(crate) fn handle_broker_registration(
        &mut self,
        turn: &mut Turn,
        request: &Request,
    ) -> Result<(), WireError> {
        let body: BrokerRegistrationRequest = request.decode()?;
        if let Some(error) = self.refusal_of_node(&request.to, Some(&body.cluster_id)) {
            self.reply_registered(turn, &request.to, Err(error.code()));
            return Ok(());
        }
        if let Err(missing) = &self.setup.to_brokers {
            self.note(format!(
                "a broker is refused, since this node could not speak to it: {missing}"
            ));
            self.reply_registered(turn, &request.to, Err(ErrorCode::InvalidRegistration.code()));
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
        self.request_for_broker(turn, &request.to, query, ForBroker::Registration);
        Ok(())
    }

    /// The controller has answered.
    pub(crate) fn finish_broker_registration(
        &mut self,
        turn: &mut Turn,
        to: &ReplyTo,
        response: Option<BrokerResponse>,
    ) {
        let result = match response {
            Some(BrokerResponse::Registered(Ok(epoch))) => Ok(epoch),
            Some(BrokerResponse::Registered(Err(refusal))) => {
                // Nodes that join at the same time try the same ids, and a restarted broker logs this itself.
                if refusal.code() != ErrorCode::DuplicateBrokerRegistration.code() {
                    self.note(format!("a broker is refused: {}", refusal.message));
                }
                Err(refusal.code())
            }
            _ => Err(ErrorCode::NotController.code()),
        };
        self.reply_registered(turn, to, result);
    }

    fn reply_registered(&mut self, turn: &mut Turn, to: &ReplyTo, result: Result<i64, i16>) {
        let response = BrokerRegistrationResponse {
            error_code: result.err().unwrap_or(0),
            broker_epoch: result.unwrap_or(-1),
            ..BrokerRegistrationResponse::default()
        };
        self.reply(turn, to, |writer, version| response.encode(writer, version));
    }
}
