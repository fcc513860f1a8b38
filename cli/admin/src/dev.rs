//! `millrace dev` runs a broker for development and tests.

use std::io;
use std::net::SocketAddr;

use clap::Args;
use millrace_cli_base::{key_value, output};
use tempfile::TempDir;

use crate::Serve;

/// The settings that spare a developer waits and noise. Flags override them.
const SETTINGS: [(&str, &str); 7] = [
    ("group.initial.rebalance.delay.ms", "0"),
    ("group.streams.initial.rebalance.delay.ms", "0"),
    ("millrace.discovery.ms", "0"),
    ("millrace.logging.level", "warn"),
    ("offsets.topic.num.partitions", "1"),
    ("share.coordinator.state.topic.num.partitions", "1"),
    ("transaction.state.log.num.partitions", "1"),
];

/// Temporary data gains nothing from an fsync. The variable below overrides this too.
const CONTRACT: (&str, &str) = ("millrace.durability", "page-cache");
const CONTRACT_VARIABLE: &str = "KAFKA_MILLRACE_DURABILITY";

/// The options of `millrace dev`.
#[derive(Debug, Args)]
pub struct Dev {
    /// The address to listen on [default: port 9092 of localhost].
    #[arg(long, value_name = "HOST:PORT")]
    listen: Option<String>,
    /// The address that is advertised to clients.
    #[arg(long, value_name = "HOST:PORT")]
    advertise: Option<String>,
    /// The address of the admin port [default: 127.0.0.1:9095, or else a free port].
    #[arg(long, value_name = "HOST:PORT")]
    admin: Option<String>,
    /// The number of shards, each with one thread.
    #[arg(long, value_name = "N", default_value = "1")]
    shards: String,
    /// Set any broker setting by its Kafka name; may be repeated.
    #[arg(long, value_name = "KEY=VALUE", value_parser = key_value)]
    set: Vec<(String, String)>,
}

impl Dev {
    /// Creates the broker's directory.
    pub fn prepare(self) -> io::Result<DevBroker> {
        let directory = tempfile::Builder::new().prefix("millrace-dev-").tempdir()?;
        Ok(DevBroker { options: self, directory })
    }
}

/// The options and the directory of a development broker. Dropping it deletes the directory.
#[derive(Debug)]
pub struct DevBroker {
    options: Dev,
    directory: TempDir,
}

impl DevBroker {
    /// Returns the equivalent options of `millrace serve`.
    pub fn flags(&self) -> Serve {
        let Dev { listen, advertise, admin, shards, set } = &self.options;
        let contract = std::env::var_os(CONTRACT_VARIABLE).is_none().then_some(CONTRACT);
        let defaults = SETTINGS.into_iter().chain(contract);
        let defaults = defaults.map(|(name, value)| (name.to_owned(), value.to_owned()));

        Serve {
            config: None,
            data_dir: Some(self.directory.path().display().to_string()),
            listen: listen.clone(),
            advertise: advertise.clone(),
            join: None,
            admin: admin.clone(),
            shards: Some(shards.clone()),
            io_backend: None,
            set: defaults.chain(set.iter().cloned()).collect(),
            check_config: false,
            is_dev: true,
        }
    }

    /// Prints how to connect, once the broker has bound these addresses.
    pub fn announce(&self, listener: Option<SocketAddr>, admin: Option<SocketAddr>) {
        let bootstrap =
            self.options.advertise.clone().or(listener.map(|address| address.to_string()));
        let lines = [
            bootstrap.map(|address| format!("Connect with bootstrap.servers={address}")),
            admin.map(|address| format!("The admin page is at http://{address}")),
            Some(format!(
                "Ctrl-C stops the broker and deletes {}",
                self.directory.path().display()
            )),
        ];

        // The broker also runs without its standard output.
        let _ = lines.iter().flatten().try_for_each(output::line);
    }
}
