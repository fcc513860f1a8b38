//! `millrace config` shows and changes the settings of topics, brokers, groups, loggers and client metrics.

use std::collections::BTreeMap;

use clap::{Args, Subcommand};
use millrace_cli_base::config::{Resource, SOURCE_DEFAULT, describe, source};
use millrace_cli_base::connection::Common;
use millrace_cli_base::error::CliError;
use millrace_cli_base::{examples, key_value};
use millrace_collections::{CollectTree as _, SharedSort as _};
use millrace_net::messages::describe_configs::DescribeConfigsResourceResult;
use millrace_replication::ResourceType;
use millrace_replication::config_key::ConfigTables;
use millrace_text::redact;
use serde_json::{Value, json};

use super::settings::KnownSettings;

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
                let pairs: BTreeMap<_, _> = shown.iter().cloned().collect_tree();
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

        entries.sort_shared_by(|a, b| a.name.cmp(&b.name));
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
