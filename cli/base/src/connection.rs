//! The connection options of all client commands, and how they combine with the environment and profiles.

use std::path::PathBuf;

use clap::Args;
use millrace_client::{Properties, Security};
use serde_json::Value;

use crate::address::Addresses;
use crate::cluster::Cluster;
use crate::error::{CliError, Failures};
use crate::key_value;
use crate::output::{self, Output};
use crate::profile::store::{self, SavedProfile, Store};

/// A broker that is started without options listens here.
const BOOTSTRAP: &str = "127.0.0.1:9092";

/// The options of every command that connects to a broker.
#[derive(Clone, Debug, Args)]
pub struct Common {
    #[command(flatten)]
    connection: Connection,
    /// Print JSON.
    #[arg(long)]
    pub json: bool,
}

/// The options that select a cluster and the credentials for it.
#[derive(Clone, Debug, Args)]
pub struct Connection {
    /// Comma-separated broker addresses; the first that responds is used. A profile replaces the default
    /// [env: MILLRACE_BOOTSTRAP] [default: 127.0.0.1:9092].
    #[arg(
        short,
        long,
        visible_alias = "bootstrap-server",
        aliases = ["bootstrap-servers", "broker-list", "brokers"],
        value_name = "HOST:PORT"
    )]
    bootstrap: Option<Addresses>,
    /// Use the addresses and properties of this profile; see `millrace profile` [env: MILLRACE_PROFILE].
    #[arg(long, value_name = "NAME")]
    profile: Option<String>,
    /// A Kafka client properties file, for security.protocol, sasl.* and ssl.* [env: MILLRACE_COMMAND_CONFIG].
    #[arg(long, aliases = ["producer.config", "consumer.config"], value_name = "FILE")]
    command_config: Option<PathBuf>,
    /// Set one client property, overriding the file; may be repeated.
    #[arg(long, aliases = ["command-property"], value_name = "KEY=VALUE", value_parser = key_value)]
    property: Vec<(String, String)>,
    /// The profile is read once, so that the addresses and the credentials are always of the same one.
    #[arg(skip)]
    saved: std::cell::OnceCell<Option<Box<SavedProfile>>>,
}

/// Returns an environment variable. An empty one counts as unset.
pub fn variable(name: &str) -> Option<std::ffi::OsString> {
    std::env::var_os(name).filter(|value| !value.is_empty())
}

impl Common {
    /// Returns the output format that the options select.
    pub const fn output(&self) -> Output {
        Output::new(self.json)
    }

    /// Connects and describes each name. `describe` prints it, or returns it for one JSON array. A
    /// failure is reported and does not stop the other names.
    pub fn describe_each(
        &self,
        names: &[String],
        describe: impl Fn(&mut Cluster, &str) -> Result<Option<Value>, CliError>,
    ) -> Result<(), CliError> {
        let mut cluster = self.connect()?;
        let mut values = Vec::new();
        let mut failures = Failures::default();
        for name in names {
            match describe(&mut cluster, name) {
                Ok(value) => values.extend(value),
                Err(error) => failures.record(error)?,
            }
        }

        if self.json && !values.is_empty() {
            output::json(&Value::Array(values))?;
        }
        failures.into_result()
    }
}

impl std::ops::Deref for Common {
    type Target = Connection;

    fn deref(&self) -> &Connection {
        &self.connection
    }
}

impl Connection {
    /// Whether the command line names a cluster.
    pub const fn is_explicit(&self) -> bool {
        self.bootstrap.is_some() || self.profile.is_some()
    }

    /// Returns the profile in effect. The default profile is not used with an explicit address, because its
    /// credentials would be sent to another cluster.
    fn saved(&self) -> Result<Option<&SavedProfile>, CliError> {
        if let Some(saved) = self.saved.get() {
            return Ok(saved.as_deref());
        }

        let name = if self.profile.is_some() || self.bootstrap.is_some() {
            self.profile.clone()
        } else if variable("MILLRACE_BOOTSTRAP").is_none() {
            store::default_name()?
        } else if variable(store::VARIABLE).is_some() {
            return Err(CliError::usage("both MILLRACE_BOOTSTRAP and MILLRACE_PROFILE are set")
                .hint("unset one of them, or choose with --bootstrap or --profile"));
        } else {
            None
        };

        let saved = name.map(|name| Store::locate()?.load(&name).map(Box::new)).transpose()?;
        Ok(self.saved.get_or_init(|| saved).as_deref())
    }

    /// Returns the bootstrap addresses.
    pub fn addresses(&self) -> Result<Addresses, CliError> {
        if let Some(addresses) =
            self.bootstrap.as_ref().or(self.saved()?.map(|saved| &saved.addresses))
        {
            return Ok(addresses.clone());
        }
        let text = variable("MILLRACE_BOOTSTRAP").unwrap_or_else(|| BOOTSTRAP.into());
        text.to_string_lossy()
            .parse()
            .map_err(|reason| CliError::usage(format!("MILLRACE_BOOTSTRAP: {reason}")))
    }

    /// Reads the client properties and warns of those that no command uses.
    pub fn properties(&self) -> Result<Properties, CliError> {
        let saved = self.saved()?;
        // A profile is complete, so the file in the environment must not override it.
        let inherited = if saved.is_none() { variable("MILLRACE_COMMAND_CONFIG") } else { None };
        let file = self.command_config.clone().or_else(|| inherited.map(PathBuf::from));

        let mut properties = saved.map_or_default(|saved| saved.properties.clone());
        properties.merge(Properties::read(file.as_deref(), &self.property)?);
        properties.unsupported(&REPLACED).iter().for_each(|text| output::warn(text));
        Ok(properties)
    }

    /// Connects to the cluster that the options select.
    pub fn connect(&self) -> Result<Cluster, CliError> {
        self.connect_with(&self.properties()?)
    }

    /// Connects, after the command has read the properties that it uses itself.
    pub fn connect_with(&self, properties: &Properties) -> Result<Cluster, CliError> {
        Cluster::connect(&self.addresses()?, security(properties)?)
    }
}

/// Reads the TLS and SASL settings, and warns of the properties that are still unread.
pub fn security(properties: &Properties) -> Result<Security, CliError> {
    let security = Security::read(properties)?;
    properties.unused().iter().for_each(|text| output::warn(text));
    Ok(security)
}

/// Properties of other clients, each with the option or property that replaces it here.
pub(crate) const REPLACED: [(&str, &str); 16] = [
    ("acks", "produce --acks"),
    ("auto.offset.reset", "consume --from"),
    ("batch.size", "produce --batch-bytes"),
    ("bootstrap.servers", "--bootstrap"),
    ("compression.type", "produce --compression"),
    ("delivery.timeout.ms", "produce --delivery-timeout"),
    ("enable.idempotence", "produce --idempotent"),
    ("group.id", "consume --group"),
    ("key.separator", "produce --key-separator"),
    ("linger.ms", "produce --linger"),
    ("max.in.flight.requests.per.connection", "produce --in-flight"),
    ("print.key", "consume --format"),
    ("ssl.ca.location", "ssl.truststore.location"),
    ("ssl.certificate.location", "ssl.keystore.location"),
    ("ssl.key.location", "ssl.keystore.location"),
    ("ssl.protocol", "ssl.enabled.protocols"),
];
