//! Reads and changes the settings of topics, brokers and groups.

use std::collections::BTreeMap;

use millrace_collections::CollectTree as _;
use millrace_net::messages::describe_configs::{
    DescribeConfigsRequest, DescribeConfigsResource, DescribeConfigsResourceResult,
};
use millrace_net::messages::incremental_alter_configs::{
    AlterConfigsResource, AlterableConfig, IncrementalAlterConfigsRequest,
};
use millrace_net::messages::metadata::MetadataResponse;
use millrace_replication::ResourceType;

use crate::cluster::Cluster;
use crate::error::{CliError, check};

/// The `config_source` of a topic-level override in DescribeConfigs (KIP-226).
pub const SOURCE_TOPIC: i8 = 1;
/// The `config_source` of a built-in default.
pub const SOURCE_DEFAULT: i8 = 5;
/// The `config_source` of a dynamic setting of one broker.
pub const SOURCE_BROKER: i8 = 2;
/// The name of the topic setting.
pub const MIN_ISR: &str = "min.insync.replicas";
const CORDONED: &str = "cordoned.log.dirs";
const TOPICS_PER_REQUEST: usize = 1_000;
const OPERATION_SET: i8 = 0;
const OPERATION_DELETE: i8 = 1;

/// A resource of the configuration APIs.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Resource {
    /// The type of the resource.
    pub kind: ResourceType,
    /// Its name, which is empty for the defaults of all brokers.
    pub name: String,
}

impl Resource {
    /// Names a topic.
    pub fn topic(name: &str) -> Self {
        Self { kind: ResourceType::Topic, name: name.to_owned() }
    }

    /// Names one broker.
    pub fn broker(id: i32) -> Self {
        Self { kind: ResourceType::Broker, name: id.to_string() }
    }

    /// Names a group.
    pub fn group(name: &str) -> Self {
        Self { kind: ResourceType::Group, name: name.to_owned() }
    }

    /// Returns the name if the resource is a topic.
    pub fn topic_name(&self) -> Option<&str> {
        (self.kind == ResourceType::Topic).then_some(self.name.as_str())
    }

    /// Returns the broker that must receive the request, if the resource is a single broker.
    fn node(&self) -> Option<i32> {
        if matches!(self.kind, ResourceType::Broker | ResourceType::BrokerLogger) {
            self.name.parse().ok()
        } else {
            None
        }
    }
}

impl std::fmt::Display for Resource {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match (self.kind, self.name.as_str()) {
            (ResourceType::Topic, name) => write!(f, "topic {name}"),
            (ResourceType::Group, name) => write!(f, "group {name}"),
            (ResourceType::BrokerLogger, name) => write!(f, "loggers of broker {name}"),
            (ResourceType::ClientMetrics, name) => write!(f, "client metrics {name}"),
            (_, "") => f.write_str("all brokers"),
            (_, name) => write!(f, "broker {name}"),
        }
    }
}

/// Names the source of a value, numbered as in Kafka's `DescribeConfigsResponse.ConfigSource`.
pub const fn source(id: i8) -> &'static str {
    match id {
        1 => "topic",
        2 => "broker, dynamic",
        3 => "all brokers, dynamic",
        4 => "broker, at its start",
        5 => "default",
        6 => "broker, loggers",
        7 => "client metrics",
        8 => "group",
        _ => "unknown",
    }
}

/// Whether the broker supports DescribeConfigs.
pub fn is_supported(cluster: &Cluster) -> bool {
    cluster.bootstrap.supports::<DescribeConfigsRequest>()
}

/// Returns the given settings of a resource, or all of them.
pub fn describe(
    cluster: &mut Cluster,
    resource: &Resource,
    keys: Option<Vec<String>>,
) -> Result<Vec<DescribeConfigsResourceResult>, CliError> {
    let request = DescribeConfigsRequest {
        resources: vec![DescribeConfigsResource {
            resource_type: resource.kind.id(),
            resource_name: resource.name.clone(),
            configuration_keys: keys,
        }],
        ..DescribeConfigsRequest::default()
    };

    let response = client_for(cluster, resource)?.call(&request)?;
    let result = response.results.into_iter().next().ok_or_else(|| no_result(resource))?;
    check(resource, result.error_code, result.error_message.as_deref())?;
    Ok(result.configs)
}

/// The name of the topic setting.
pub const CLEANUP_POLICY: &str = "cleanup.policy";

/// The settings of topics, by the topic's name.
pub type TopicSettings = BTreeMap<String, Vec<DescribeConfigsResourceResult>>;

/// Returns some or all settings of the topics in `metadata`. A topic that cannot be described has none.
pub fn of_topics(
    cluster: &mut Cluster,
    metadata: &MetadataResponse,
    keys: Option<&[&str]>,
) -> Result<TopicSettings, CliError> {
    let mut settings = TopicSettings::new();
    for topics in metadata.topics.chunks(TOPICS_PER_REQUEST) {
        let resources = topics.iter().map(|topic| DescribeConfigsResource {
            resource_type: ResourceType::Topic.id(),
            resource_name: topic.name.clone().unwrap_or_default(),
            configuration_keys: keys.map(|keys| keys.iter().map(|key| (*key).to_owned()).collect()),
        });
        let request =
            DescribeConfigsRequest { resources: resources.collect(), ..Default::default() };
        for result in cluster.bootstrap.call(&request)?.results {
            settings.insert(result.resource_name, result.configs);
        }
    }
    Ok(settings)
}

/// Whether these settings of a topic let retention and a trim delete records. That is assumed if they are unknown.
pub fn allows_deletion(entries: &[DescribeConfigsResourceResult]) -> bool {
    let policy = entries.iter().find(|entry| entry.name == CLEANUP_POLICY);
    policy.and_then(|entry| entry.value.as_deref()).is_none_or(|policy| policy.contains("delete"))
}

/// Returns `min.insync.replicas` from the settings of a topic.
pub fn min_isr(entries: &[DescribeConfigsResourceResult]) -> Option<usize> {
    entries.iter().find(|entry| entry.name == MIN_ISR)?.value.as_ref()?.parse().ok()
}

/// Returns `min.insync.replicas` of the topics for which the broker reports it.
pub fn min_isrs(
    cluster: &mut Cluster,
    metadata: &MetadataResponse,
) -> Result<BTreeMap<String, usize>, CliError> {
    let topics = of_topics(cluster, metadata, Some(&[MIN_ISR]))?.into_iter();
    Ok(topics.filter_map(|(name, entries)| Some((name, min_isr(&entries)?))).collect_tree())
}

/// Like [`min_isrs`], but without the built-in default, which follows a topic's number of replicas.
pub fn configured_min_isrs(
    cluster: &mut Cluster,
    metadata: &MetadataResponse,
) -> Result<BTreeMap<String, usize>, CliError> {
    let topics = of_topics(cluster, metadata, Some(&[MIN_ISR]))?.into_iter();
    let configured = topics.filter_map(|(name, mut entries)| {
        entries.retain(|entry| entry.config_source != SOURCE_DEFAULT);
        Some((name, min_isr(&entries)?))
    });
    Ok(configured.collect_tree())
}

/// Changes some settings of a resource and resets others to their defaults.
pub fn change(
    cluster: &mut Cluster,
    resource: &Resource,
    set: &[(String, String)],
    unset: &[String],
) -> Result<(), CliError> {
    let set = set.iter().map(|(name, value)| AlterableConfig {
        name: name.clone(),
        config_operation: OPERATION_SET,
        value: Some(value.clone()),
    });
    let unset = unset.iter().map(|name| AlterableConfig {
        name: name.clone(),
        config_operation: OPERATION_DELETE,
        value: None,
    });

    let request = IncrementalAlterConfigsRequest {
        resources: vec![AlterConfigsResource {
            resource_type: resource.kind.id(),
            resource_name: resource.name.clone(),
            configs: set.chain(unset).collect(),
        }],
        ..IncrementalAlterConfigsRequest::default()
    };

    // Any broker can uncordon the log directories of one that is down.
    let is_cordon_change =
        request.resources[0].configs.iter().all(|config| config.name == CORDONED);
    let client = match resource.node() {
        Some(node) if is_cordon_change && !cluster.running()?.contains(&node) => {
            &mut cluster.bootstrap
        }
        Some(_) | None => client_for(cluster, resource)?,
    };

    let response = client.call(&request)?;
    let result = response.responses.into_iter().next().ok_or_else(|| no_result(resource))?;
    check(resource, result.error_code, result.error_message.as_deref())
}

/// Returns the connection on which requests about a resource must be sent.
fn client_for<'a>(
    cluster: &'a mut Cluster,
    resource: &Resource,
) -> Result<&'a mut millrace_client::Client, CliError> {
    let Some(node) = resource.node() else { return Ok(&mut cluster.bootstrap) };
    // This refreshes the list of running brokers and their addresses.
    cluster.metadata(Some(&[]))?;
    cluster.check_running(node)?;
    cluster.node(node)
}

fn no_result(resource: &Resource) -> CliError {
    CliError::refused(format!("the broker returned no result for {resource}"))
}
