//! DescribeConfigs, versions 1 to 4.

use millrace_authorizer::Operation;
use millrace_net::ErrorCode;
use millrace_net::messages::describe_configs::{
    DescribeConfigsRequest, DescribeConfigsResource, DescribeConfigsResourceResult,
    DescribeConfigsResponse, DescribeConfigsResult, DescribeConfigsSynonym,
};
use millrace_replication::controller::topic_name_check;
use millrace_replication::{ConfigResource, ResourceType};
use millrace_wire::WireError;

use crate::config::describe::{self, Described, Wanted};
use crate::config::topic_config;
use crate::shard::api::Handler;
use crate::shard::api::handlers::MALFORMED;
use crate::shard::api::handlers::alter_configs::Outcome;
use crate::shard::network::Request;

impl Handler<'_> {
    /// Responds from the image and the static configuration.
    pub(crate) fn handle_describe_configs(&mut self, request: &Request) -> Result<(), WireError> {
        let body: DescribeConfigsRequest = request.decode()?;
        let results = body.resources.iter().map(|resource| {
            let mut result = DescribeConfigsResult {
                resource_type: resource.resource_type,
                resource_name: resource.resource_name.clone(),
                ..DescribeConfigsResult::default()
            };
            let (kind, name) = (resource.resource_type, resource.resource_name.as_str());
            let granted = self.check_config_right(
                request.to.client,
                Operation::DescribeConfigs,
                (kind, name),
            );
            match granted.and_then(|()| self.describe_resource(resource)) {
                Ok(configs) => {
                    let each = configs.into_iter().map(|config| shown(config, &body));
                    result.configs = each.collect();
                }
                Err((error_code, error_message)) => {
                    result.error_code = error_code;
                    result.error_message = error_message;
                }
            }
            result
        });
        let response = DescribeConfigsResponse { results: results.collect(), ..Default::default() };
        self.network.reply(self.cx, &request.to, &response);
        Ok(())
    }

    fn describe_resource(
        &self,
        resource: &DescribeConfigsResource,
    ) -> Result<Vec<Described>, Outcome> {
        let name = resource.resource_name.as_str();
        let keys: Option<Vec<&str>> = resource
            .configuration_keys
            .as_ref()
            .filter(|keys| !keys.is_empty())
            .map(|keys| keys.iter().map(String::as_str).collect());
        let wanted: Wanted<'_> = keys.as_deref();
        let view = topic_config::view(&self.cx.setup, &self.cx.image);
        let own = |kind| self.cx.image.config(&ConfigResource { kind, name: name.to_owned() });
        match ResourceType::from_id(resource.resource_type) {
            Some(ResourceType::Topic) => {
                self.check_topic(name)?;
                Ok(describe::describe_topic(&view, self.cx.image.topic_config(name), wanted))
            }
            Some(ResourceType::Broker) if name.is_empty() => {
                Ok(describe::describe_cluster(self.cx.image.cluster_config(), wanted))
            }
            Some(ResourceType::Broker) => {
                self.check_broker_id(name)?;
                Ok(describe::describe_broker(&view, wanted))
            }
            Some(ResourceType::BrokerLogger) => {
                self.check_broker_id(name)?;
                Ok(describe::describe_loggers(&self.cx.setup.log_levels, wanted))
            }
            Some(ResourceType::Group) if name.is_empty() => {
                Err(refusal(ErrorCode::InvalidRequest, "Group name must not be empty"))
            }
            Some(ResourceType::ClientMetrics) if name.is_empty() => {
                let why = "Client metrics subscription name must not be empty";
                Err(refusal(ErrorCode::InvalidRequest, why))
            }
            Some(kind @ ResourceType::Group) => {
                Ok(describe::describe_group(&view, own(kind), wanted))
            }
            Some(kind @ ResourceType::ClientMetrics) => {
                Ok(describe::describe_client_metrics(own(kind), wanted))
            }
            None => Err(refusal(ErrorCode::InvalidRequest, MALFORMED)),
        }
    }

    fn check_topic(&self, name: &str) -> Result<(), Outcome> {
        if let Err(why) = topic_name_check(name) {
            return Err(refusal(ErrorCode::InvalidTopicException, &why));
        }
        if self.cx.image.topic(name).is_none() {
            return Err(refusal(ErrorCode::UnknownTopicOrPartition, "there is no such topic"));
        }
        Ok(())
    }
}

fn refusal(error: ErrorCode, message: &str) -> Outcome {
    (error.code(), Some(message.to_owned()))
}

fn shown(config: Described, body: &DescribeConfigsRequest) -> DescribeConfigsResourceResult {
    let synonyms = config.synonyms.into_iter().map(|synonym| DescribeConfigsSynonym {
        name: synonym.name,
        value: synonym.value,
        source: synonym.source.id(),
    });
    DescribeConfigsResourceResult {
        name: config.name,
        value: config.value,
        read_only: config.read_only,
        config_source: config.source.id(),
        is_sensitive: config.sensitive,
        synonyms: if body.include_synonyms { synonyms.collect() } else { Vec::new() },
        config_type: config.kind,
        documentation: config
            .documentation
            .filter(|_| body.include_documentation)
            .map(str::to_owned),
    }
}
