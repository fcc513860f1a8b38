//! `millrace topic` creates, lists, describes, analyzes, alters, trims and deletes topics.

pub(crate) mod analyze;
mod contents;
mod preset;
mod trim;

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use clap::{Args, Subcommand};
use contents::Contents;
use millrace_cli_base::cluster::Cluster;
use millrace_cli_base::config::{self, Resource};
use millrace_cli_base::connection::Common;
use millrace_cli_base::error::{CliError, Failures, check};
use millrace_cli_base::offsets::{EARLIEST, LATEST, available_offsets};
use millrace_cli_base::output::{self, objects, table};
use millrace_cli_base::replicas::{replication, warn_of_single_replica};
use millrace_cli_base::selector::indexes;
use millrace_cli_base::{examples, key_value};
use millrace_collections::{CollectTree as _, SharedSort as _};
use millrace_net::ErrorCode;
use millrace_net::messages::create_partitions::{CreatePartitionsRequest, CreatePartitionsTopic};
use millrace_net::messages::create_topics::{
    CreatableTopic, CreatableTopicConfig, CreatableTopicResult, CreateTopicsRequest,
};
use millrace_net::messages::delete_topics::{DeleteTopicState, DeleteTopicsRequest};
use millrace_net::messages::list_offsets::ListOffsetsRequest;
use millrace_net::messages::metadata::{MetadataResponsePartition, MetadataResponseTopic};
use millrace_replication::ResourceType;
use millrace_replication::config_key::ConfigTables;
use preset::{MERGE_MS, Preset};
use serde_json::{Value, json};

use super::partition::reassign;
use super::placement::moves::{Execution, Wait};
use super::placement::usage::disk_limit_json;
use super::settings::KnownSettings;

/// The broker must complete a request within this time.
const TIMEOUT_MS: i32 = 30_000;
/// The first DeleteTopics version that takes topics as structures.
const DELETE_STATES_FROM: i16 = 6;

const EXAMPLES: &str = "\
Examples:
  millrace topic create logs --partitions 4 --config retention.ms=7d
  millrace topic create app-logs --preset compressed-logs
  millrace topic create users --config cleanup.policy=compact --if-not-exists";

#[derive(Debug, Subcommand)]
pub enum Topic {
    /// Create topics.
    Create(Create),
    /// List all topics.
    #[command(after_help = examples!["topic list --internal"])]
    List(List),
    /// Show the partitions, leaders, offsets, size, oldest record and settings of topics.
    #[command(after_help = examples!["topic describe logs users"])]
    Describe(Describe),
    /// Sample a topic, and predict what compression, merging or fewer partitions would save.
    Analyze(analyze::Analyze),
    /// Add partitions to a topic, or change its settings or its replication factor.
    #[command(after_help = examples![
        "topic alter logs --partitions 8 --set retention.bytes=10GB",
        "topic alter logs --replication-factor 3 --throttle 50MB --execute",
    ])]
    Alter(Alter),
    /// Delete the records before an offset or a time.
    #[command(visible_alias = "delete-records")]
    Trim(trim::Trim),
    /// Delete topics and all their records.
    #[command(after_help = examples!["topic delete logs --if-exists"])]
    Delete(Delete),
}

#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub struct Create {
    /// The topic names.
    #[arg(required = true)]
    names: Vec<String>,
    /// The number of partitions [default: the broker's num.partitions].
    #[arg(short, long, value_name = "N", default_value_t = -1, hide_default_value = true)]
    partitions: i32,
    /// The number of replicas of each partition [default: chosen by the broker].
    #[arg(long, value_name = "N", default_value_t = -1, hide_default_value = true)]
    replication_factor: i16,
    /// Set a topic setting; may be repeated.
    #[arg(short, long, value_name = "KEY=VALUE", value_parser = key_value)]
    config: Vec<(String, String)>,
    /// Start from the settings for a kind of topic, and print them. --config overrides them.
    #[arg(long, value_name = "NAME")]
    preset: Option<Preset>,
    /// Succeed if the topic already exists.
    #[arg(long)]
    if_not_exists: bool,
    #[command(flatten)]
    common: Common,
}

#[derive(Debug, Args)]
pub struct List {
    /// Include internal topics.
    #[arg(long)]
    internal: bool,
    #[command(flatten)]
    common: Common,
}

#[derive(Debug, Args)]
pub struct Describe {
    /// The topic names.
    #[arg(required = true)]
    names: Vec<String>,
    #[command(flatten)]
    common: Common,
}

#[derive(Debug, Args)]
#[command(group = clap::ArgGroup::new("replicas").multiple(true).args(["replication_factor", "throttle", "no_wait"]).conflicts_with_all(["partitions", "set", "unset"]))]
pub struct Alter {
    /// The topic name.
    name: String,
    /// Increase the number of partitions to N.
    #[arg(short, long, value_name = "N")]
    partitions: Option<i32>,
    /// Change a setting; may be repeated.
    #[arg(short, long, value_name = "KEY=VALUE", value_parser = key_value)]
    #[arg(alias = "config", short_alias = 'c')]
    set: Vec<(String, String)>,
    /// Reset a setting to its default; may be repeated.
    #[arg(long, value_name = "KEY")]
    unset: Vec<String>,
    /// Give each partition N replicas. This prints a plan, and needs --execute.
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u16).range(1..))]
    replication_factor: Option<u16>,
    #[command(flatten)]
    execution: Execution,
    /// Return as soon as the replication factor has started to change.
    #[arg(long)]
    no_wait: bool,
    #[command(flatten)]
    common: Common,
}

#[derive(Debug, Args)]
pub struct Delete {
    /// The topic names.
    #[arg(required = true)]
    names: Vec<String>,
    /// Succeed if a topic does not exist.
    #[arg(long)]
    if_exists: bool,
    #[command(flatten)]
    common: Common,
}

impl Topic {
    pub(super) fn run(self, tables: &ConfigTables) -> Result<(), CliError> {
        let known = KnownSettings::of(tables, ResourceType::Topic);
        match self {
            Self::Create(create) => create.run(known),
            Self::List(list) => list.run(),
            Self::Describe(describe) => describe.run(),
            Self::Analyze(analyze) => analyze.run(),
            Self::Alter(alter) => alter.run(known),
            Self::Trim(trim) => trim.run(),
            Self::Delete(delete) => delete.run(),
        }
    }
}

impl Create {
    /// Creates the topics. A failure is reported and does not stop the others.
    fn run(mut self, known: KnownSettings) -> Result<(), CliError> {
        if let Some(preset) = self.preset {
            preset.apply(&mut self.config);
        }
        known.prepare(&mut self.config);

        let config = |(name, value): &(String, String)| CreatableTopicConfig {
            name: name.clone(),
            value: Some(value.clone()),
        };
        let topic = |name: &String| CreatableTopic {
            name: name.clone(),
            num_partitions: self.partitions,
            replication_factor: self.replication_factor,
            configs: self.config.iter().map(config).collect(),
            ..CreatableTopic::default()
        };
        let request = CreateTopicsRequest {
            topics: self.names.iter().map(topic).collect(),
            timeout_ms: TIMEOUT_MS,
            ..CreateTopicsRequest::default()
        };

        let mut cluster = self.common.connect()?;
        let response = cluster.bootstrap.call(&request)?;

        // A replication factor of -1 means that the broker chose it.
        // The topics exist now, so a failure to list the brokers only omits the warning.
        if self.replication_factor == -1 && cluster.running().is_ok() {
            for created in response.topics.iter().filter(|topic| topic.replication_factor == 1) {
                warn_of_single_replica(&cluster, &created.name);
            }
        }

        let mut values = Vec::new();
        let mut failures = Failures::default();
        for name in &self.names {
            let result = response.topics.iter().find(|result| result.name == *name);
            match result
                .ok_or_else(|| no_response(&cluster, name))
                .and_then(|result| self.format_result(result))
            {
                Ok((value, _)) if self.common.output().is_json() => values.push(value),
                Ok((_, text)) => output::line(&text)?,
                Err(error) => failures.record(error)?,
            }
        }

        match values.as_slice() {
            [] => {}
            [value] if self.names.len() == 1 => output::json(value)?,
            _ => output::json(&Value::Array(values))?,
        }
        failures.into_result()
    }

    /// Returns the result for one topic, as JSON and as text.
    fn format_result(&self, result: &CreatableTopicResult) -> Result<(Value, String), CliError> {
        let name = &result.name;
        let exists = result.error_code == ErrorCode::TopicAlreadyExists.code();
        if !(exists && self.if_not_exists) {
            check(
                format_args!("topic {name} cannot be created"),
                result.error_code,
                result.error_message.as_deref(),
            )
            .map_err(explain_unknown_merging)?;
        }

        let id = result.topic_id;
        let count = |count: i32| if count > 0 { json!(count) } else { Value::Null };
        let mut value = json!({
            "name": name,
            "created": !exists,
            "topic_id": if id.is_zero() { Value::Null } else { json!(id.to_string()) },
            "partitions": count(result.num_partitions),
            "replication_factor": count(result.replication_factor.into()),
        });
        let text = match (exists, result.num_partitions) {
            (true, _) => format!("topic {name} already exists"),
            (false, 1) => format!("topic {name} created with 1 partition"),
            (false, partitions) if partitions > 1 => {
                format!("topic {name} created with {partitions} partitions")
            }
            (false, _) => format!("topic {name} created"),
        };
        if self.preset.is_none() {
            return Ok((value, text));
        }

        let configs: BTreeMap<_, _> = self.config.iter().cloned().collect_tree();
        let pairs: Vec<_> = configs.iter().map(|(key, value)| format!("{key}={value}")).collect();
        if exists {
            let command = format!("millrace topic alter {name} --set {}", pairs.join(" --set "));
            let text =
                format!("{text}, so the preset was not applied; to apply it, run: {command}");
            return Ok((value, text));
        }

        value["configs"] = json!(configs);
        Ok((value, format!("{text}: {}", pairs.join(" "))))
    }
}

/// Adds a hint to the error of a broker that does not have the merge setting.
fn explain_unknown_merging(error: CliError) -> CliError {
    if !error.message().contains(&format!("Unknown topic config name: {MERGE_MS}")) {
        return error;
    }
    error.hint("this cluster cannot merge batches; --config compression.type=zstd only compresses")
}

impl List {
    fn run(self) -> Result<(), CliError> {
        let mut cluster = self.common.connect()?;
        let mut topics = cluster.metadata(None)?.topics;
        topics.retain(|topic| self.internal || !topic.is_internal);
        topics.sort_shared_by(|a, b| a.name.cmp(&b.name));

        let row = |topic: &MetadataResponseTopic| {
            let id = topic.topic_id;
            vec![
                json!(topic.name),
                json!(topic.partitions.len()),
                json!(replication(topic)),
                if id.is_zero() { Value::Null } else { json!(id.to_string()) },
            ]
        };
        let names = ["name", "partitions", "replication_factor", "topic_id"];
        let rows = topics.iter().map(row).collect();
        self.common.output().rows(&names, rows, "no topics")
    }
}

/// The columns of the partition table.
const PARTITION_COLUMNS: [&str; 7] =
    ["partition", "leader", "replicas", "isr", "log_start_offset", "high_watermark", "records"];

impl Describe {
    /// Describes the topics. A missing topic is reported and does not stop the others.
    fn run(self) -> Result<(), CliError> {
        self.common.describe_each(&self.names, |cluster, name| self.describe_one(cluster, name))
    }

    /// Prints a topic, or returns it as JSON with `--json`.
    fn describe_one(&self, cluster: &mut Cluster, name: &str) -> Result<Option<Value>, CliError> {
        /// A broker that delays the description for this long has probably left the ISRs meanwhile.
        const OUTDATED_AFTER: Duration = Duration::from_secs(10);

        let mut read = || -> Result<_, CliError> {
            let topic = cluster.topic(name, Cluster::NO_CREATE)?;
            let rows = partition_rows(cluster, &topic)?;
            let configs = overrides(cluster, name)?;
            let contents = Contents::of(cluster, &topic);
            Ok((topic, rows, configs, contents))
        };
        let started = Instant::now();
        let mut description = read()?;
        if started.elapsed() > OUTDATED_AFTER {
            description = read()?;
        }
        let (topic, mut rows, configs, contents) = description;

        let output = self.common.output();
        let columns = [&PARTITION_COLUMNS[..], Contents::columns(output)].concat();
        for (row, partition) in rows.iter_mut().zip(&contents.partitions) {
            row.extend(partition.cells(output));
        }

        let total = contents.total();
        if !output.is_json() {
            output::line(&format!("{}{}", headline(name, &topic, &configs), total.summary()))?;
            output::line(&table(&columns, &rows))?;
            for note in contents.notes() {
                output::line(&note)?;
            }
            return Ok(None);
        }
        Ok(Some(json!({
            "name": name,
            "topic_id": topic.topic_id.to_string(),
            "is_internal": topic.is_internal,
            "replication_factor": replication(&topic),
            "configs": configs,
            "partitions": objects(&columns, rows),
            "size_bytes": total.bytes,
            "oldest_timestamp": total.oldest_ms,
            "saved_bytes": total.saved_bytes,
            "disk_limit": contents.storage.disk_limit.as_ref().map(disk_limit_json),
            "compression": contents.compression_json(),
            "retention": contents.retention_json(),
        })))
    }
}

fn headline(
    name: &str,
    topic: &MetadataResponseTopic,
    configs: &BTreeMap<String, Option<String>>,
) -> String {
    let configs: Vec<String> = configs
        .iter()
        .map(|(key, value)| format!("{key}={}", value.as_deref().unwrap_or("(hidden)")))
        .collect();
    let count = topic.partitions.len();
    let noun = if count == 1 { "partition" } else { "partitions" };
    format!(
        "topic {name}  id {}  {count} {noun}  replication factor {}  {}",
        topic.topic_id,
        replication(topic),
        if configs.is_empty() { "default settings".to_owned() } else { configs.join(" ") }
    )
}

fn partition_rows(
    cluster: &mut Cluster,
    topic: &MetadataResponseTopic,
) -> Result<Vec<Vec<Value>>, CliError> {
    // An unavailable partition is shown without offsets.
    let all = indexes(topic);
    let mut starts = BTreeMap::new();
    let mut ends = BTreeMap::new();
    if cluster.bootstrap.supports::<ListOffsetsRequest>() {
        starts = available_offsets(cluster, topic, &all, EARLIEST)?.0;
        ends = available_offsets(cluster, topic, &all, LATEST)?.0;
    }

    let mut partitions: Vec<_> = topic.partitions.iter().collect();
    partitions.sort_shared_by_key(|partition| partition.partition_index);
    let row = |partition: &MetadataResponsePartition| {
        let index = partition.partition_index;
        let start = starts.get(&index);
        let end = ends.get(&index);
        vec![
            json!(index),
            json!(partition.leader_id),
            json!(partition.replica_nodes),
            json!(partition.isr_nodes),
            json!(start),
            json!(end),
            json!(end.zip(start).map(|(end, start)| end - start)),
        ]
    };
    Ok(partitions.into_iter().map(row).collect())
}

/// Returns the topic-level overrides, or none if the broker does not support DescribeConfigs.
fn overrides(
    cluster: &mut Cluster,
    name: &str,
) -> Result<BTreeMap<String, Option<String>>, CliError> {
    if !config::is_supported(cluster) {
        return Ok(BTreeMap::new());
    }
    let entries = config::describe(cluster, &Resource::topic(name), None)?;
    let overrides = entries.into_iter().filter(|entry| entry.config_source == config::SOURCE_TOPIC);
    Ok(overrides.map(|entry| (entry.name, entry.value)).collect_tree())
}

impl Alter {
    fn run(mut self, known: KnownSettings) -> Result<(), CliError> {
        if let Some(factor) = self.replication_factor {
            let wait = if self.no_wait { Wait::None } else { Wait::Own };
            return reassign::replicate(
                &self.common,
                &self.name,
                factor.into(),
                self.execution,
                wait,
            );
        }
        if self.partitions.is_none() && self.set.is_empty() && self.unset.is_empty() {
            return Err(CliError::usage("nothing to change").hint(
                "use --partitions N, --replication-factor N, --set KEY=VALUE or --unset KEY",
            ));
        }

        known.prepare(&mut self.set);
        known.check_names(&self.unset);

        let name = &self.name;
        let mut cluster = self.common.connect()?;
        let mut changed = Vec::new();
        if let Some(count) = self.partitions {
            // This call only validates. Partitions cannot be removed, so they are added only after
            // the settings were accepted.
            let validate_only = true;
            add_partitions(&mut cluster, name, count, validate_only)?;
            crate::irreversible::warn_if_internal(name, "adding partitions");
            changed.push(format!("{count} partitions"));
        }
        if !(self.set.is_empty() && self.unset.is_empty()) {
            let resource = Resource::topic(name);
            crate::irreversible::change_settings(&mut cluster, &resource, &self.set, &self.unset)?;
            changed.extend(self.set.iter().map(|(key, value)| format!("{key}={value}")));
            changed.extend(self.unset.iter().map(|key| format!("the default {key}")));
        }
        if let Some(count) = self.partitions {
            let validate_only = false;
            add_partitions(&mut cluster, name, count, validate_only)?;
        }

        let value = json!({
            "name": name,
            "partitions": self.partitions,
            "set": self.set.iter().cloned().collect_tree::<BTreeMap<_, _>>(),
            "unset": self.unset,
        });
        let text = format!("topic {name} now has {}", changed.join(", "));
        self.common.output().json_or_text(&value, &text)
    }
}

fn add_partitions(
    cluster: &mut Cluster,
    name: &str,
    count: i32,
    validate_only: bool,
) -> Result<(), CliError> {
    let request = CreatePartitionsRequest {
        topics: vec![CreatePartitionsTopic { name: name.to_owned(), count, assignments: None }],
        timeout_ms: TIMEOUT_MS,
        validate_only,
    };
    let response = cluster.bootstrap.call(&request)?;
    let result = response.results.first().ok_or_else(|| no_response(cluster, name))?;
    check(
        format_args!("topic {name} cannot have {count} partitions"),
        result.error_code,
        result.error_message.as_deref(),
    )
}

impl Delete {
    fn run(self) -> Result<(), CliError> {
        let mut cluster = self.common.connect()?;
        let version = cluster.bootstrap.versions().of::<DeleteTopicsRequest>(i16::MAX)?;
        let uses_topic_structs = version >= DELETE_STATES_FROM;
        let state = |name: &String| DeleteTopicState {
            name: Some(name.clone()),
            ..DeleteTopicState::default()
        };
        let request = DeleteTopicsRequest {
            topics: if uses_topic_structs {
                self.names.iter().map(state).collect()
            } else {
                Vec::new()
            },
            topic_names: if uses_topic_structs { Vec::new() } else { self.names.clone() },
            timeout_ms: TIMEOUT_MS,
        };

        // This warns of the records that the deletion loses.
        crate::irreversible::list_topics(&cluster, &self.names);
        let response = cluster.bootstrap.call(&request)?;

        let mut deleted = Vec::new();
        let mut failures = Failures::default();
        for result in response.responses {
            let name = result.name.unwrap_or_default();
            let is_gone = result.error_code == ErrorCode::UnknownTopicOrPartition.code();
            if is_gone && self.if_exists {
                continue;
            }
            let subject = format!("topic {name} cannot be deleted");
            match check(subject, result.error_code, result.error_message.as_deref()) {
                Ok(()) => deleted.push(name),
                Err(error) if is_gone => {
                    let hint =
                        "see `millrace topic list`, or use --if-exists to ignore a missing topic";
                    failures.record(CliError::refused(error.message()).hint(hint))?;
                }
                Err(error) => failures.record(error)?,
            }
        }

        if !deleted.is_empty() || failures.is_empty() {
            let text = if deleted.is_empty() {
                "nothing to delete".to_owned()
            } else {
                format!("deleted {}", deleted.join(", "))
            };
            self.common.output().json_or_text(&json!({ "deleted": deleted }), &text)?;
        }
        failures.into_result()
    }
}

fn no_response(cluster: &Cluster, name: &str) -> CliError {
    CliError::refused(format!(
        "{} returned no result for topic {name}",
        cluster.bootstrap.address()
    ))
}
