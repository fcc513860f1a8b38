//! DescribeCluster, versions 0 to 2.

use millrace_authorizer::Operation;
use millrace_net::ErrorCode;
use millrace_net::messages::describe_cluster::{
    DescribeClusterBroker, DescribeClusterRequest, DescribeClusterResponse,
};

use crate::api::Handler;
use crate::api::handlers::admin::{Outcome, failure};
use crate::network::ReplyTo;

/// The endpoint type for brokers.
const BROKERS: i8 = 1;
/// The endpoint type for controllers.
const CONTROLLERS: i8 = 2;

impl Handler<'_> {
    pub(crate) fn describe_cluster(&mut self, to: &ReplyTo, body: DescribeClusterRequest) {
        let mut response = DescribeClusterResponse::default();
        if let Err(error) = self.check_endpoint_type(to, body.endpoint_type) {
            (response.error_code, response.error_message) = error;
            return self.reply(to, &response);
        }

        response.endpoint_type = body.endpoint_type;
        response.cluster_id = self.cx.cluster_id.to_string();
        // A broker names itself, because it forwards requests to the active controller.
        response.controller_id = self.cx.setup.node_id;
        if body.endpoint_type == CONTROLLERS {
            response.brokers = self.controllers_for(to);
            if self.cx.is_member() {
                response.controller_id = self.cx.active_controller.0;
            }
        } else {
            response.brokers = self.nodes_for(to.client, body.include_fenced_brokers);
        }

        if body.include_cluster_authorized_operations {
            response.cluster_authorized_operations = self.network.cluster_operations(to.client);
        }
        self.reply(to, &response);
    }

    /// Checks that the endpoint type matches the listener. A controller listener also requires the
    /// Alter permission on the cluster.
    fn check_endpoint_type(&self, to: &ReplyTo, endpoint_type: i8) -> Result<(), Outcome> {
        let at_controller = self.network.is_on_controller_listener(self.cx, to.client);
        if at_controller && !self.network.may_cluster(to.client, Operation::Alter) {
            let reason = "Cluster authorization failed.";
            return Err(failure(ErrorCode::ClusterAuthorizationFailed, reason));
        }

        let (actual, wanted) = match (endpoint_type, at_controller) {
            (BROKERS, false) | (CONTROLLERS, true) => return Ok(()),
            (BROKERS, true) => ("CONTROLLER", "BROKER"),
            (CONTROLLERS, false) => ("BROKER", "CONTROLLER"),
            (other, _) => {
                let reason = format!("Unsupported endpoint type {other}");
                return Err(failure(ErrorCode::UnsupportedEndpointType, reason));
            }
        };
        let reason = format!(
            "The request was sent to an endpoint of type {actual}, but we wanted an endpoint of \
             type {wanted}"
        );
        Err(failure(ErrorCode::MismatchedEndpointType, reason))
    }

    /// Lists the registered controllers' endpoints on the request's listener. Source: KIP-919.
    fn controllers_for(&self, to: &ReplyTo) -> Vec<DescribeClusterBroker> {
        let name = self.network.listener_of(self.cx, to.client).map(|listener| &listener.name);
        let setup = &self.cx.setup;
        let controllers = if setup.controller_role().is_some() {
            self.cx
                .image
                .controllers()
                .map(|controller| (controller.id.0, &controller.endpoints))
                .collect()
        } else {
            // A controller registers only in a quorum that uses controller listeners.
            vec![(setup.node_id, &setup.controller_endpoints)]
        };

        let described = controllers.into_iter().filter_map(|(broker_id, endpoints)| {
            let endpoint = endpoints.iter().find(|endpoint| Some(&endpoint.name) == name)?;
            Some(DescribeClusterBroker {
                broker_id,
                host: endpoint.host.clone(),
                port: endpoint.port.into(),
                ..Default::default()
            })
        });
        described.collect()
    }
}
