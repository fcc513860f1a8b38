//! `millrace quota` sets, lists and deletes client quotas.

use clap::builder::NonEmptyStringValueParser;
use clap::{Args, Subcommand};
use millrace_cli_base::cluster::Cluster;
use millrace_cli_base::connection::Common;
use millrace_cli_base::error::{CliError, check};
use millrace_cli_base::{byte_rate, examples, key_value};
use millrace_net::messages::alter_client_quotas::{
    AlterClientQuotasRequest, EntityData, EntryData, OpData,
};
use millrace_net::messages::describe_client_quotas::DescribeClientQuotasRequest;
use serde_json::{Value, json};

const CLIENT_KEYS: [&str; 4] =
    ["producer_byte_rate", "consumer_byte_rate", "request_percentage", "controller_mutation_rate"];
const IP_KEYS: [&str; 1] = ["connection_creation_rate"];
/// The output shows the default entity under this name, as Kafka's tools do.
const DEFAULT: &str = "<default>";

#[derive(Debug, Subcommand)]
pub enum Quota {
    /// Set quotas, which apply on each broker separately.
    #[command(after_help = examples![
        "quota set --user alice producer_byte_rate=10MB consumer_byte_rate=50MB",
        "quota set --user alice --default-client-id request_percentage=50",
        "quota set --default-ip connection_creation_rate=100",
    ])]
    Set {
        #[command(flatten)]
        entity: Entity,
        /// producer_byte_rate, consumer_byte_rate, request_percentage or controller_mutation_rate; for an IP
        /// address, connection_creation_rate.
        #[arg(required = true, value_name = "KEY=VALUE", value_parser = quota)]
        quotas: Vec<(String, f64)>,
        #[command(flatten)]
        common: Common,
    },
    /// List all quotas, or those of an entity.
    #[command(after_help = examples!["quota list", "quota list --user alice"])]
    List {
        #[command(flatten)]
        entity: Entity,
        #[command(flatten)]
        common: Common,
    },
    /// Delete quotas of an entity.
    #[command(after_help = examples!["quota delete --user alice producer_byte_rate", "quota delete --client-id shipper"])]
    Delete {
        #[command(flatten)]
        entity: Entity,
        /// The quotas to delete [default: all].
        keys: Vec<String>,
        #[command(flatten)]
        common: Common,
    },
}

#[derive(Debug, Args)]
pub struct Entity {
    /// A user name.
    #[arg(long, value_name = "NAME", group = "users", value_parser = NonEmptyStringValueParser::new())]
    user: Option<String>,
    /// Each user without a quota of its own.
    #[arg(long, group = "users")]
    default_user: bool,
    /// A client.id.
    #[arg(long, value_name = "ID", group = "clients", value_parser = NonEmptyStringValueParser::new())]
    client_id: Option<String>,
    /// Each client.id without a quota of its own.
    #[arg(long, group = "clients")]
    default_client_id: bool,
    /// An IP address.
    #[arg(long, value_name = "ADDRESS", conflicts_with_all = ["users", "clients"])]
    ip: Option<String>,
    /// Each IP address without a quota of its own.
    #[arg(long, conflicts_with_all = ["users", "clients", "ip"])]
    default_ip: bool,
}

fn quota(text: &str) -> Result<(String, f64), String> {
    let (key, value) = key_value(text)?;
    let value = if key.ends_with("byte_rate") { byte_rate(&value)?.to_string() } else { value };
    let number =
        value.trim().parse().ok().filter(|number: &f64| number.is_finite() && *number > 0.0);
    Ok((key, number.ok_or_else(|| format!("'{value}' is not a positive number"))?))
}

/// Converts a quota to JSON, as an integer if it has no fraction.
fn number(value: f64) -> Value {
    value.to_string().parse().unwrap_or_default()
}

/// The names that identify a quota entity. The default entity is named [`DEFAULT`].
#[derive(Clone, Copy)]
struct EntityNames<'a> {
    user: Option<&'a str>,
    client_id: Option<&'a str>,
    ip: Option<&'a str>,
}

impl EntityNames<'_> {
    fn to_wire(self) -> Vec<EntityData> {
        let mut parts = Vec::new();
        for (kind, name) in [("user", self.user), ("client-id", self.client_id), ("ip", self.ip)] {
            if let Some(name) = name {
                let entity_name = if name == DEFAULT { None } else { Some(name.to_owned()) };
                parts.push(EntityData { entity_type: kind.to_owned(), entity_name });
            }
        }
        parts
    }

    fn row(self, key: &str, value: Option<f64>) -> Value {
        json!({
            "user": self.user,
            "client_id": self.client_id,
            "ip": self.ip,
            "quota": key,
            "value": value.map(number),
        })
    }

    /// Whether a row has all the names that are set here.
    fn matches(self, row: &Value) -> bool {
        let has = |field: &str, name: Option<&str>| name.is_none_or(|name| row[field] == name);
        has("user", self.user) && has("client_id", self.client_id) && has("ip", self.ip)
    }
}

impl Entity {
    fn names(&self) -> EntityNames<'_> {
        let user = self.user.as_deref().map(|name| name.strip_prefix("User:").unwrap_or(name));
        EntityNames {
            user: user.or(self.default_user.then_some(DEFAULT)),
            client_id: self.client_id.as_deref().or(self.default_client_id.then_some(DEFAULT)),
            ip: self.ip.as_deref().or(self.default_ip.then_some(DEFAULT)),
        }
    }

    const fn keys(&self) -> &'static [&'static str] {
        if self.ip.is_some() || self.default_ip { &IP_KEYS } else { &CLIENT_KEYS }
    }

    /// Applies all operations or none, and prints the new values.
    fn alter(&self, common: &Common, ops: Vec<OpData>) -> Result<(), CliError> {
        let entity = self.names().to_wire();
        if entity.is_empty() {
            return Err(CliError::usage("no entity was given")
                .hint("use --user, --client-id, --ip or their --default-* forms"));
        }

        if let Some(op) = ops.iter().find(|op| !self.keys().contains(&op.key.as_str())) {
            return Err(CliError::usage(format!("{} is not a quota of this entity", op.key))
                .hint(format!("its quotas are {}", self.keys().join(", "))));
        }

        let rows: Vec<_> = ops
            .iter()
            .map(|op| self.names().row(&op.key, if op.remove { None } else { Some(op.value) }))
            .collect();

        // The broker reports success for a quota that does not exist. The request is sent even so,
        // because this broker's list may lag.
        let mut cluster = common.connect()?;
        let is_changed = |stored: &Value| {
            let fields = ["user", "client_id", "ip", "quota"];
            rows.iter().any(|row| fields.iter().all(|field| row[field] == stored[field]))
        };
        let deletes_nothing =
            ops.iter().all(|op| op.remove) && !list(&mut cluster)?.iter().any(is_changed);

        let request = AlterClientQuotasRequest {
            entries: vec![EntryData { entity, ops }],
            validate_only: false,
        };
        for entry in cluster.bootstrap.call(&request)?.entries {
            check("quotas", entry.error_code, entry.error_message.as_deref())?;
        }
        if deletes_nothing {
            return Err(CliError::refused("this entity has no such quota")
                .hint("see `millrace quota list`"));
        }
        common.output().list(rows, "no quotas")
    }
}

impl Quota {
    pub(super) fn run(self) -> Result<(), CliError> {
        match self {
            Self::Set { entity, quotas, common } => {
                let ops =
                    quotas.into_iter().map(|(key, value)| OpData { key, value, remove: false });
                entity.alter(&common, ops.collect())
            }
            Self::Delete { entity, mut keys, common } => {
                if keys.is_empty() {
                    keys.extend(entity.keys().iter().map(|key| (*key).to_owned()));
                }
                let ops = keys.into_iter().map(|key| OpData { key, value: 0.0, remove: true });
                entity.alter(&common, ops.collect())
            }
            Self::List { entity, common } => {
                let mut rows = list(&mut common.connect()?)?;
                rows.retain(|row| entity.names().matches(row));
                common.output().list(rows, "no quotas")
            }
        }
    }
}

/// Returns one object for each quota of each entity.
pub(crate) fn list(cluster: &mut Cluster) -> Result<Vec<Value>, CliError> {
    let response = cluster
        .bootstrap
        .call(&DescribeClientQuotasRequest { components: Vec::new(), strict: false })?;
    check("quotas", response.error_code, response.error_message.as_deref())?;

    let mut rows = Vec::new();
    for entry in response.entries.unwrap_or_default() {
        let name = |kind: &str| {
            let part = entry.entity.iter().find(|part| part.entity_type == kind)?;
            Some(part.entity_name.as_deref().unwrap_or(DEFAULT))
        };
        let names =
            EntityNames { user: name("user"), client_id: name("client-id"), ip: name("ip") };
        rows.extend(entry.values.iter().map(|quota| names.row(&quota.key, Some(quota.value))));
    }

    rows.sort_by_cached_key(Value::to_string);
    Ok(rows)
}
