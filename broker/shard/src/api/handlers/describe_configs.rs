//! DescribeConfigs and ListConfigResources (KIP-1142).

use std::collections::BTreeSet;

use millrace_authorizer::Operation;
use millrace_config::describe::{self, NameFilter, SettingDescription};
use millrace_net::ErrorCode;
use millrace_net::messages::describe_configs::{
    DescribeConfigsRequest, DescribeConfigsResource, DescribeConfigsResourceResult,
    DescribeConfigsResponse, DescribeConfigsResult, DescribeConfigsSynonym,
};
use millrace_net::messages::list_config_resources::{
    ConfigResource as Listed, ListConfigResourcesRequest, ListConfigResourcesResponse,
};
use millrace_replication::controller::{OWN_PREFIX, check_topic_name};
use millrace_replication::{ConfigResource, ResourceType};

use crate::api::Handler;
use crate::api::handlers::MALFORMED;
use crate::api::handlers::admin::{Outcome, failure};
use crate::api::handlers::amplification::is_repetitive;
use crate::network::ReplyTo;

/// The software name of Kafka's Java client, on which MirrorMaker 2 is built.
const JAVA_CLIENT: &str = "apache-kafka-java";

const ALL: [ResourceType; 5] = [
    ResourceType::Topic,
    ResourceType::Broker,
    ResourceType::BrokerLogger,
    ResourceType::ClientMetrics,
    ResourceType::Group,
];

impl Handler<'_> {
    /// Responds from the image and the static configuration.
    pub(crate) fn describe_configs(&mut self, to: &ReplyTo, mut body: DescribeConfigsRequest) {
        if is_excessive(&body.resources) {
            return self.refuse_excessive(to);
        }

        let resources = std::mem::take(&mut body.resources);
        let is_flexible = to.version >= DescribeConfigsResponse::FLEXIBLE_FROM;
        // MirrorMaker's client id depends on its version and its settings, so it cannot be used.
        let software = self.network.client(to.client).and_then(|client| client.software.as_ref());
        let may_be_mirrormaker =
            !body.include_synonyms && software.is_some_and(|(name, _)| name == JAVA_CLIENT);

        self.reply_with_settings(to, is_flexible, resources, move |handler, to, resource| {
            let mut result = DescribeConfigsResult {
                resource_type: resource.resource_type,
                resource_name: resource.resource_name.clone(),
                ..Default::default()
            };

            let granted = handler.authorize_config(
                to.client,
                Operation::DescribeConfigs,
                resource.resource_type,
                &resource.resource_name,
            );
            match granted.and_then(|()| handler.describe_resource(&resource)) {
                Ok(mut configs) => {
                    if may_be_mirrormaker && resource.resource_type == ResourceType::Topic.id() {
                        prevent_copying(&mut configs);
                    }
                    result.configs =
                        configs.into_iter().map(|config| config_entry(config, &body)).collect();
                }
                Err(error) => (result.error_code, result.error_message) = error,
            }
            DescribeConfigsResponse { results: vec![result], ..Default::default() }
        });
    }

    fn describe_resource(
        &self,
        resource: &DescribeConfigsResource,
    ) -> Result<Vec<SettingDescription>, Outcome> {
        let name = resource.resource_name.as_str();
        let keys: Option<Vec<&str>> = resource
            .configuration_keys
            .as_ref()
            .filter(|keys| !keys.is_empty())
            .map(|keys| keys.iter().map(String::as_str).collect());
        let wanted: NameFilter<'_> = keys.as_deref();
        let view = self.cx.view();
        let overrides =
            |kind| self.cx.image.config(&ConfigResource { kind, name: name.to_owned() });

        match ResourceType::from_id(resource.resource_type) {
            Some(ResourceType::Topic) => {
                self.check_topic(name)?;
                Ok(describe::describe_stored_topic(&view, &self.cx.image, name, wanted))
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
                Ok(describe::describe_loggers(&self.cx.setup.shared.log_levels, wanted))
            }
            Some(ResourceType::Group) if name.is_empty() => {
                Err(failure(ErrorCode::InvalidRequest, "Group name must not be empty"))
            }
            Some(ResourceType::ClientMetrics) if name.is_empty() => {
                let reason = "Client metrics subscription name must not be empty";
                Err(failure(ErrorCode::InvalidRequest, reason))
            }
            Some(kind @ ResourceType::Group) => {
                Ok(describe::describe_group(&view, overrides(kind), wanted))
            }
            Some(kind @ ResourceType::ClientMetrics) => {
                Ok(describe::describe_client_metrics(overrides(kind), wanted))
            }
            None => Err(failure(ErrorCode::InvalidRequest, MALFORMED)),
        }
    }

    fn check_topic(&self, name: &str) -> Result<(), Outcome> {
        if let Err(reason) = check_topic_name(name) {
            return Err(failure(ErrorCode::InvalidTopicException, reason.to_string()));
        }
        if self.cx.image.topic(name).is_none() {
            return Err(failure(ErrorCode::UnknownTopicOrPartition, "there is no such topic"));
        }
        Ok(())
    }

    /// Lists all topics and live brokers, and the other resources that have a configuration.
    pub(crate) fn list_config_resources(&mut self, to: &ReplyTo, body: ListConfigResourcesRequest) {
        // Version 0 lists only client metrics. The result is `None` if a type is unknown.
        let kinds: Option<BTreeSet<ResourceType>> = if to.version == 0 {
            Some(BTreeSet::from([ResourceType::ClientMetrics]))
        } else if body.resource_types.is_empty() {
            Some(ALL.into())
        } else {
            body.resource_types.iter().map(|kind| ResourceType::from_id(*kind)).collect()
        };

        let mut response = ListConfigResourcesResponse::default();
        if let Some(kinds) = kinds {
            response
                .config_resources
                .extend(kinds.into_iter().flat_map(|kind| self.resources(kind)));
        } else {
            response.error_code = ErrorCode::UnsupportedVersion.code();
        }
        self.reply(to, &response);
    }

    fn resources(&self, kind: ResourceType) -> Vec<Listed> {
        let named = |name: String| Listed { resource_name: name, resource_type: kind.id() };
        match kind {
            ResourceType::Topic => {
                self.cx.image.topics().map(|topic| named(topic.name.to_string())).collect()
            }
            ResourceType::Broker | ResourceType::BrokerLogger => {
                self.cx.image.live_brokers().map(|broker| named(broker.id.to_string())).collect()
            }
            ResourceType::ClientMetrics | ResourceType::Group => {
                let configs = self.cx.image.configs().filter(|(resource, _)| resource.kind == kind);
                configs.map(|(resource, _)| named(resource.name.clone())).collect()
            }
        }
    }
}

/// Returns whether a request has too many resources or repeats them too often.
///
/// Only a topic must exist to be described. Any group has settings, and a broker's id has any number
/// of spellings, so the numbers of those resources are limited.
fn is_excessive(resources: &[DescribeConfigsResource]) -> bool {
    const BROKERS_MAX: usize = 1_000;
    const GROUPS_MAX: usize = 20_000;
    let count = |kind: ResourceType| {
        resources.iter().filter(|resource| resource.resource_type == kind.id()).count()
    };

    count(ResourceType::Broker) + count(ResourceType::BrokerLogger) > BROKERS_MAX
        || count(ResourceType::Group) + count(ResourceType::ClientMetrics) > GROUPS_MAX
        || is_repetitive(
            resources.iter().map(|resource| (resource.resource_type, &resource.resource_name)),
        )
}

/// Marks Millrace's own topic settings as read-only, because Apache Kafka refuses a topic that has
/// one.
///
/// MirrorMaker 2 skips read-only entries, whereas tools such as Terraform select their settings by
/// the source. Consoles, which would not offer to edit such an entry, usually request synonyms.
fn prevent_copying(configs: &mut [SettingDescription]) {
    for config in configs {
        config.read_only |= config.name.starts_with(OWN_PREFIX);
    }
}

fn config_entry(
    config: SettingDescription,
    body: &DescribeConfigsRequest,
) -> DescribeConfigsResourceResult {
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
        documentation: if body.include_documentation {
            config.documentation.map(str::to_owned)
        } else {
            None
        },
    }
}
