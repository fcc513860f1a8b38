//! `millrace config` shows and changes the settings of topics, brokers, groups, loggers and client metrics.

use std::collections::BTreeMap;

use clap::{Args, Subcommand};
use millrace_net::messages::describe_configs::{
    DescribeConfigsRequest, DescribeConfigsResource, DescribeConfigsResourceResult,
};
use millrace_net::messages::incremental_alter_configs::{
    AlterConfigsResource, AlterableConfig, IncrementalAlterConfigsRequest,
};
use millrace_net::messages::metadata::MetadataResponse;
use millrace_replication::ResourceType;
use millrace_replication::config_key::ConfigTables;
use serde_json::{Value, json};

use super::cluster::Cluster;
use super::error::{CliError, check};
use super::settings::KnownSettings;
use super::{Common, key_value, redact};

/// The `config_source` of a topic-level override in DescribeConfigs (KIP-226).
pub(crate) const SOURCE_TOPIC: i8 = 1;
const SOURCE_DEFAULT: i8 = 5;
/// The `config_source` of a dynamic setting of one broker.
pub(crate) const SOURCE_BROKER: i8 = 2;
pub(crate) const MIN_ISR: &str = "min.insync.replicas";
const CORDONED: &str = "cordoned.log.dirs";
const TOPICS_PER_REQUEST: usize = 1_000;
const OPERATION_SET: i8 = 0;
const OPERATION_DELETE: i8 = 1;

const EXAMPLES: &str = "\
Examples:
  millrace config set --topic logs retention.ms=7d retention.bytes=10GB
  millrace config set --broker all log.retention.ms=48h
  millrace config set --group workers share.auto.offset.reset=earliest
  millrace config set --loggers 1 millrace.requests=DEBUG";

#[derive(Debug, Subcommand)]
pub enum Config {
    /// Show the settings that differ from their defaults, or all with --all.
    #[command(after_help = examples![
        "config describe --topic logs --all",
        "config describe --loggers 1",
    ])]
    Describe(Describe),
    /// Change settings.
    Set(Set),
    /// Reset settings to their defaults.
    #[command(after_help = examples!["config delete --topic logs retention.ms"])]
    Delete(Delete),
}

/// The resource whose settings are read or changed.
#[derive(Clone, Debug, Args)]
#[group(required = true, multiple = false)]
pub(super) struct Target {
    /// The topic name.
    #[arg(short, long, value_name = "NAME")]
    topic: Option<String>,
    /// A broker id, or `all` for the cluster-wide defaults.
    #[arg(long, value_name = "ID|all")]
    broker: Option<String>,
    /// A group id.
    #[arg(long, value_name = "GROUP")]
    group: Option<String>,
    /// The log levels of this broker, until it restarts.
    #[arg(long, value_name = "ID")]
    loggers: Option<i32>,
    /// A subscription to client metrics.
    #[arg(long, value_name = "NAME")]
    client_metrics: Option<String>,
}

#[derive(Debug, Args)]
pub struct Describe {
    #[command(flatten)]
    target: Target,
    /// Show only these settings.
    keys: Vec<String>,
    /// Include settings that have their default value.
    #[arg(short, long)]
    all: bool,
    #[command(flatten)]
    common: Common,
}

#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub struct Set {
    #[command(flatten)]
    target: Target,
    /// The settings to change. Durations and sizes may have units, such as 7d or 10GB.
    #[arg(required = true, value_name = "KEY=VALUE", value_parser = key_value)]
    pairs: Vec<(String, String)>,
    #[command(flatten)]
    common: Common,
}

#[derive(Debug, Args)]
pub struct Delete {
    #[command(flatten)]
    target: Target,
    /// The settings to reset.
    #[arg(required = true)]
    keys: Vec<String>,
    #[command(flatten)]
    common: Common,
}

/// A resource of the configuration APIs.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Resource {
    kind: ResourceType,
    name: String,
}

impl Resource {
    pub(crate) fn topic(name: &str) -> Self {
        Self { kind: ResourceType::Topic, name: name.to_owned() }
    }

    pub(crate) fn broker(id: i32) -> Self {
        Self { kind: ResourceType::Broker, name: id.to_string() }
    }

    pub(crate) fn group(name: &str) -> Self {
        Self { kind: ResourceType::Group, name: name.to_owned() }
    }

    pub(crate) fn topic_name(&self) -> Option<&str> {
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

impl Target {
    fn resource(&self) -> Result<Resource, CliError> {
        let named = [
            (ResourceType::Topic, self.topic.clone()),
            (ResourceType::Group, self.group.clone()),
            (ResourceType::BrokerLogger, self.loggers.map(|id| id.to_string())),
            (ResourceType::ClientMetrics, self.client_metrics.clone()),
        ];
        if let Some((kind, Some(name))) = named.into_iter().find(|(_, name)| name.is_some()) {
            return Ok(Resource { kind, name });
        }

        let broker = self.broker.as_deref().unwrap_or_default();
        // The empty name selects the cluster-wide defaults.
        let name = if broker == "all" { "" } else { broker };
        if !name.is_empty() && name.parse::<i32>().is_err() {
            return Err(CliError::usage(format!(
                "--broker must be a broker id or `all`, not '{broker}'"
            )));
        }
        Ok(Resource { kind: ResourceType::Broker, name: name.to_owned() })
    }
}

impl Config {
    pub(super) fn run(self, tables: &ConfigTables) -> Result<(), CliError> {
        match self {
            Self::Describe(describe) => describe.run(tables),
            Self::Set(mut set) => {
                let resource = set.target.resource()?;
                let known = KnownSettings::of(tables, resource.kind);
                known.prepare(&mut set.pairs);

                let mut cluster = set.common.connect()?;
                crate::irreversible::change_settings(&mut cluster, &resource, &set.pairs, &[])?;

                let shown = known.redacted(&set.pairs);
                let pairs: BTreeMap<_, _> = shown.iter().cloned().collect();
                let changes: Vec<_> =
                    shown.iter().map(|(key, value)| format!("{key}={value}")).collect();
                let text = format!("{resource}: {}", changes.join(" "));
                let value = json!({ "resource": resource.to_string(), "set": pairs });
                set.common.output().json_or_text(&value, &text)
            }
            Self::Delete(delete) => {
                let resource = delete.target.resource()?;
                KnownSettings::of(tables, resource.kind).check_names(&delete.keys);

                let mut cluster = delete.common.connect()?;
                crate::irreversible::change_settings(&mut cluster, &resource, &[], &delete.keys)?;

                // A name may have been pasted together with its value.
                let names: Vec<_> = delete.keys.iter().map(|name| redact::text(name)).collect();
                let text = format!("{resource}: reset to default: {}", names.join(", "));
                let value = json!({ "resource": resource.to_string(), "deleted": names });
                delete.common.output().json_or_text(&value, &text)
            }
        }
    }
}

impl Describe {
    fn run(self, tables: &ConfigTables) -> Result<(), CliError> {
        let resource = self.target.resource()?;
        let keys = if self.keys.is_empty() { None } else { Some(self.keys.clone()) };
        let mut entries = describe(&mut self.common.connect()?, &resource, keys)?;

        if !self.all && self.keys.is_empty() {
            entries.retain(|entry| entry.config_source != SOURCE_DEFAULT);
        }
        if let Some(missing) =
            self.keys.iter().find(|key| !entries.iter().any(|entry| entry.name == **key))
        {
            KnownSettings::of(tables, resource.kind).check_names([missing]);
            let missing = redact::text(missing);
            return Err(CliError::refused(format!("{resource} has no setting {missing}"))
                .hint("use --all without a key to list all settings"));
        }

        entries.sort_by(|a, b| a.name.cmp(&b.name));
        let row = |entry: DescribeConfigsResourceResult| {
            vec![
                json!(entry.name),
                if entry.is_sensitive { json!("(hidden)") } else { json!(entry.value) },
                json!(source(entry.config_source)),
                json!(entry.read_only),
            ]
        };
        let names = ["name", "value", "source", "read_only"];
        let rows: Vec<Vec<Value>> = entries.into_iter().map(row).collect();
        self.common.output().rows(
            &names,
            rows,
            "all settings have their default values; use --all to list them",
        )
    }
}

/// Names the source of a value, numbered as in Kafka's `DescribeConfigsResponse.ConfigSource`.
pub(crate) const fn source(id: i8) -> &'static str {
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
pub(crate) fn is_supported(cluster: &Cluster) -> bool {
    cluster.bootstrap.supports::<DescribeConfigsRequest>()
}

/// Returns the given settings of a resource, or all of them.
pub(crate) fn describe(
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

pub(crate) const CLEANUP_POLICY: &str = "cleanup.policy";

pub(crate) type TopicSettings = BTreeMap<String, Vec<DescribeConfigsResourceResult>>;

/// Returns some or all settings of the topics in `metadata`. A topic that cannot be described has none.
pub(crate) fn of_topics(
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
pub(crate) fn allows_deletion(entries: &[DescribeConfigsResourceResult]) -> bool {
    let policy = entries.iter().find(|entry| entry.name == CLEANUP_POLICY);
    policy.and_then(|entry| entry.value.as_deref()).is_none_or(|policy| policy.contains("delete"))
}

pub(crate) fn min_isr(entries: &[DescribeConfigsResourceResult]) -> Option<usize> {
    entries.iter().find(|entry| entry.name == MIN_ISR)?.value.as_ref()?.parse().ok()
}

/// Returns `min.insync.replicas` of the topics for which the broker reports it.
pub(crate) fn min_isrs(
    cluster: &mut Cluster,
    metadata: &MetadataResponse,
) -> Result<BTreeMap<String, usize>, CliError> {
    let topics = of_topics(cluster, metadata, Some(&[MIN_ISR]))?.into_iter();
    Ok(topics.filter_map(|(name, entries)| Some((name, min_isr(&entries)?))).collect())
}

/// Like [`min_isrs`], but without the built-in default, which follows a topic's number of replicas.
pub(crate) fn configured_min_isrs(
    cluster: &mut Cluster,
    metadata: &MetadataResponse,
) -> Result<BTreeMap<String, usize>, CliError> {
    let topics = of_topics(cluster, metadata, Some(&[MIN_ISR]))?.into_iter();
    let configured = topics.filter_map(|(name, mut entries)| {
        entries.retain(|entry| entry.config_source != SOURCE_DEFAULT);
        Some((name, min_isr(&entries)?))
    });
    Ok(configured.collect())
}

/// Changes some settings of a resource and resets others to their defaults.
pub(crate) fn change(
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
