//! IncrementalAlterConfigs, versions 0 and 1.

use millrace_net::messages::incremental_alter_configs::{
    AlterConfigsResourceResponse, IncrementalAlterConfigsRequest, IncrementalAlterConfigsResponse,
};
use millrace_replication::controller::Mode;
use millrace_wire::WireError;

use crate::shard::api::Handler;
use crate::shard::api::handlers::alter_configs::{LoggersAre, Resource, Waiting};
use crate::shard::context::AdminResponse;
use crate::shard::network::{ReplyTo, Request};

impl Handler<'_> {
    pub(crate) fn handle_incremental_alter_configs(
        &mut self,
        request: &Request,
    ) -> Result<(), WireError> {
        let body: IncrementalAlterConfigsRequest = request.decode()?;
        let mode = if body.validate_only { Mode::Validate } else { Mode::Apply };
        let resources = body.resources.into_iter().map(|resource| Resource {
            kind: resource.resource_type,
            name: resource.resource_name,
            changes: resource
                .configs
                .into_iter()
                .map(|config| (config.name, config.config_operation, config.value))
                .collect(),
        });
        self.begin_alter(request, resources.collect(), (mode, LoggersAre::Known));
        Ok(())
    }

    pub(super) fn finish_incremental_alter_configs(
        &mut self,
        to: &ReplyTo,
        waiting: Waiting,
        reply: AdminResponse,
    ) {
        let responses = waiting.finish(reply).map(|(kind, name, error_code, error_message)| {
            AlterConfigsResourceResponse {
                error_code,
                error_message,
                resource_type: kind,
                resource_name: name,
            }
        });
        let response = IncrementalAlterConfigsResponse {
            responses: responses.collect(),
            ..Default::default()
        };
        self.network.reply(self.cx, to, &response);
    }
}
