//! DescribeCluster, versions 0 to 2.

use millrace_authorizer::Operation;
use millrace_net::ErrorCode;
use millrace_net::messages::describe_cluster::{
    DescribeClusterBroker, DescribeClusterRequest, DescribeClusterResponse,
};
use millrace_wire::WireError;

use crate::shard::api::Handler;
use crate::shard::network::Request;

/// The endpoint type for brokers.
const BROKERS: i8 = 1;
/// The endpoint type for controllers.
const CONTROLLERS: i8 = 2;

impl Handler<'_> {
    pub(crate) fn handle_describe_cluster(&mut self, request: &Request) -> Result<(), WireError> {
        let body: DescribeClusterRequest = request.decode()?;
        let endpoint_type = if request.to.version == 0 { BROKERS } else { body.endpoint_type };
        let at_controller = self.network.is_at_controller(self.cx, request.to.client);
        let mismatch = |here, wanted| {
            let why = format!(
                "The request was sent to an endpoint of type {here}, but we wanted an endpoint of \
                 type {wanted}"
            );
            (ErrorCode::MismatchedEndpointType, why)
        };
        let refusal = match endpoint_type {
            _ if at_controller
                && !self.network.may_cluster(request.to.client, Operation::Alter) =>
            {
                Some((
                    ErrorCode::ClusterAuthorizationFailed,
                    "Cluster authorization failed.".to_owned(),
                ))
            }
            BROKERS => at_controller.then(|| mismatch("CONTROLLER", "BROKER")),
            CONTROLLERS => (!at_controller).then(|| mismatch("BROKER", "CONTROLLER")),
            other => {
                let why = format!("Unsupported endpoint type {other}");
                Some((ErrorCode::UnsupportedEndpointType, why))
            }
        };
        let response = match refusal {
            Some((error, message)) => DescribeClusterResponse {
                error_code: error.code(),
                error_message: Some(message),
                ..DescribeClusterResponse::default()
            },
            None if at_controller => DescribeClusterResponse {
                endpoint_type,
                brokers: self.controllers_for(request),
                controller_id: self.cx.active_controller.0,
                ..self.describe_cluster(request, &body)
            },
            None => self.describe_cluster(request, &body),
        };
        self.network.reply(self.cx, &request.to, &response);
        Ok(())
    }

    /// Lists the registered controllers' endpoints on the request's listener. Source: KIP-919.
    fn controllers_for(&self, request: &Request) -> Vec<DescribeClusterBroker> {
        let name = self.network.listener_of(self.cx, request.to.client).map(|it| &it.name);
        let described = self.cx.image.controllers().filter_map(|controller| {
            let endpoint = controller.endpoints.iter().find(|it| Some(&it.name) == name)?;
            Some(DescribeClusterBroker {
                broker_id: controller.id.0,
                host: endpoint.host.clone(),
                port: endpoint.port.into(),
                ..DescribeClusterBroker::default()
            })
        });
        described.collect()
    }

    pub(crate) fn describe_cluster(
        &self,
        request: &Request,
        body: &DescribeClusterRequest,
    ) -> DescribeClusterResponse {
        let nodes = self.nodes_for(request.to.client, body.include_fenced_brokers.into());
        let brokers = nodes.into_iter().map(|node| DescribeClusterBroker {
            broker_id: node.id,
            host: node.host,
            port: node.port,
            rack: node.rack,
            is_fenced: node.is_fenced,
        });
        DescribeClusterResponse {
            cluster_id: self.cx.cluster_id.to_string(),
            controller_id: self.cx.setup.node_id,
            brokers: brokers.collect(),
            cluster_authorized_operations: if body.include_cluster_authorized_operations {
                self.network.cluster_operations(request.to.client)
            } else {
                i32::MIN
            },
            ..DescribeClusterResponse::default()
        }
    }
}
