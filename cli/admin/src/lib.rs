//! The command line of `millrace`: its arguments, and the commands that administer a cluster.
//!
//! The commands are ordinary Kafka clients, so they also work with Apache Kafka. This crate does
//! not depend on the broker, and is optimized for size.
//!
//! The exit status is 0 for success, 1 if the operation failed in whole or in part, 2 for invalid
//! arguments, 3 if the broker is unreachable, 4 if data is corrupt, and 5 if `doctor` found a problem.

#![forbid(unsafe_code)]

mod acl;
mod brokers;
mod bundle;
mod certs;
mod config;
mod dev;
mod doctor;
mod feature;
mod group;
mod health;
mod irreversible;
mod mirror;
mod node_report;
mod partition;
mod placement;
mod quota;
mod settings;
mod tier;
mod topic;
mod transaction;
mod tune;
mod user;

use std::ffi::OsString;
use std::path::PathBuf;
use std::process::ExitCode;

use clap::error::{ContextKind, ContextValue, ErrorKind};
use clap::{Args, CommandFactory, Parser, Subcommand};
use millrace_cli_base::error::CliError;
use millrace_cli_base::{examples, key_value, output, profile};
use millrace_cli_records::{consume, log, produce};
use millrace_replication::config_key::ConfigTables;
use millrace_text::{redact, version};

pub use dev::{Dev, DevBroker};

const EXAMPLES: &str = "\
Examples:
  millrace                                       run a broker on 127.0.0.1:9092 with data in ./data
  millrace dev                                   the same for development, with temporary data
  millrace --config server.properties            run with an Apache Kafka configuration
  millrace --config FILE --check-config          check a configuration without starting
  millrace --join HOST:9092                      join HOST's cluster
  millrace produce logs < app.log
  millrace consume logs --follow
  millrace group describe readers                show a group's members and lag
  millrace doctor                                find out what is wrong with a cluster

Run `millrace COMMAND --help` for details.";

/// Millrace, a log broker that speaks the Apache Kafka protocol.
#[derive(Debug, Parser)]
#[command(name = "millrace", version = version::description())]
#[command(args_conflicts_with_subcommands = true, after_help = EXAMPLES)]
pub struct Arguments {
    /// The command. Without one, the broker runs.
    #[command(subcommand)]
    pub command: Option<Command>,
    /// The broker's options.
    #[command(flatten)]
    pub serve: Serve,
}

impl Arguments {
    /// Parses the arguments of the process. Exits if they are invalid.
    pub fn read() -> Self {
        let mut arguments = Self::try_parse_from(serve_first(std::env::args_os().collect()))
            .unwrap_or_else(|error| without_secrets(error).exit());
        if let Some(Command::Tool(Tool::Cluster(brokers))) = &arguments.command
            && let Some(serve) = brokers.joining()
        {
            arguments.command = Some(Command::Serve(serve));
        }
        arguments
    }
}

/// Redacts the argument that a usage error quotes.
fn without_secrets(mut error: clap::Error) -> clap::Error {
    let is_unknown = error.kind() == ErrorKind::UnknownArgument;
    let quoted = if is_unknown { ContextKind::InvalidArg } else { ContextKind::InvalidValue };
    for kind in [quoted, ContextKind::InvalidSubcommand] {
        if let Some(ContextValue::String(text)) = error.get(kind) {
            error.insert(kind, ContextValue::String(redact::text(text)));
        }
    }
    error
}

/// Moves options of `serve` from before the command to after it, so that they take effect and
/// duplicates are rejected. Before any other command they remain an error.
fn serve_first(mut words: Vec<OsString>) -> Vec<OsString> {
    // In `--data-dir serve serve`, the first `serve` is a directory name: the words before it do
    // not parse.
    let are_options = |words: &[OsString]| {
        Arguments::try_parse_from(words).is_ok_and(|arguments| arguments.command.is_none())
    };
    let mut candidates = (1..words.len()).filter(|index| words[*index] == "serve");
    if let Some(index) = candidates.find(|index| are_options(&words[..*index])) {
        words[1..=index].rotate_right(1);
    }
    words
}

/// The top-level commands.
#[derive(Debug, Subcommand)]
pub enum Command {
    /// Run the broker (the default command).
    #[command(after_help = examples!["serve --data-dir data --listen 127.0.0.1:9092"])]
    Serve(Serve),
    /// Run a broker for development, with temporary data and no delay for new groups.
    #[command(after_help = examples![
        "dev",
        "dev --listen 127.0.0.1:0    use a free port, and print it",
    ])]
    Dev(Dev),
    /// Any other command.
    #[command(flatten)]
    Tool(Tool),
}

/// The options of the broker.
#[derive(Clone, Debug, Args)]
pub struct Serve {
    /// Read settings from a Kafka `server.properties` file.
    #[arg(long, value_name = "FILE")]
    pub config: Option<PathBuf>,
    /// The data directory (log.dirs).
    #[arg(long, value_name = "DIR")]
    pub data_dir: Option<String>,
    /// The addresses to listen on: HOST:PORT, or a comma-separated list of NAME://HOST:PORT
    /// (listeners).
    #[arg(long, value_name = "ADDRESS")]
    pub listen: Option<String>,
    /// The address that is advertised to clients (advertised.listeners).
    #[arg(long, value_name = "HOST:PORT")]
    pub advertise: Option<String>,
    /// Join the cluster that has a node at one of these comma-separated addresses (millrace.join).
    #[arg(long, value_name = "HOST:PORT")]
    pub join: Option<String>,
    /// The address of the admin port, which serves /metrics, /healthz and /readyz.
    #[arg(long, value_name = "HOST:PORT")]
    pub admin: Option<String>,
    /// The number of shards, each with one thread [default: one for each core, less some CPUs for
    /// the kernel, from 1 to 16].
    #[arg(long, value_name = "N")]
    pub shards: Option<String>,
    /// The kernel I/O interface to use.
    #[arg(long, value_name = "auto|uring|epoll")]
    pub io_backend: Option<String>,
    /// Set any broker setting by its Kafka name; may be repeated.
    #[arg(long, value_name = "KEY=VALUE", value_parser = key_value)]
    pub set: Vec<(String, String)>,
    /// Check the file, the environment and the flags without starting. The exit status is 0 if they
    /// are valid, and otherwise 78.
    #[arg(long)]
    pub check_config: bool,
    /// Whether these options stand for those of `millrace dev`.
    #[arg(skip)]
    pub is_dev: bool,
}

/// The commands other than `serve` and `dev`.
#[derive(Debug, Subcommand)]
pub enum Tool {
    /// Create, list, describe, alter, trim and delete topics.
    #[command(subcommand)]
    Topic(topic::Topic),
    /// List and move partitions, and elect their leaders.
    #[command(subcommand)]
    Partition(partition::Partition),
    /// Send lines of text to a topic as records.
    Produce(Box<produce::Produce>),
    /// Print the records of topics, alone or as a member of a group.
    Consume(Box<consume::Consume>),
    /// Show and change the settings of topics, brokers, groups and loggers.
    #[command(subcommand)]
    Config(config::Config),
    /// List, describe, reset and delete consumer groups.
    #[command(subcommand)]
    Group(group::Group),
    /// Show the brokers of the cluster, and balance, drain or remove them.
    Cluster(brokers::Brokers),
    /// List, describe and abort transactions.
    #[command(subcommand)]
    Transaction(transaction::Transaction),
    /// Create and delete SCRAM users, and list all users.
    #[command(subcommand)]
    User(user::User),
    /// Allow and deny access with ACLs (needs an authorizer on the broker).
    #[command(subcommand)]
    Acl(acl::Acl),
    /// Set, list and delete client quotas.
    #[command(subcommand)]
    Quota(quota::Quota),
    /// Show and change the cluster's feature levels.
    #[command(subcommand)]
    Feature(feature::Feature),
    /// Check a cluster, and report each problem with its remedy.
    Doctor(doctor::Doctor),
    /// Collect the state of a cluster into an archive for support, without secrets or records.
    Bundle(bundle::Bundle),
    /// Store the addresses and credentials of clusters under names.
    Profile(profile::Profile),
    /// Request a health check of one node.
    Health(health::Health),
    /// Create TLS certificates for a test cluster.
    #[command(subcommand)]
    Certs(certs::Certs),
    /// Dump, verify or decompress log files without a running broker.
    #[command(subcommand)]
    Log(log::Log),
    /// Inspect, verify or download the object store, or restore a cluster from it.
    #[command(subcommand)]
    Tier(tier::Tier),
    /// Copy topics from another cluster at the same offsets, and switch over to them.
    #[command(subcommand)]
    Mirror(mirror::Mirror),
    /// Check and tune a broker's host, and find the bottleneck of a running cluster.
    #[command(subcommand)]
    Tune(tune::Tune),
    /// Print a shell completion script.
    #[command(after_help = examples!["completion bash"])]
    Completion {
        /// The shell to generate the script for.
        shell: clap_complete::Shell,
    },
}

/// Runs a command, prints any error on standard error, and returns the exit status. `tables`
/// defines the settings that the broker in this program knows.
pub fn run(tool: Tool, tables: &ConfigTables) -> ExitCode {
    let result = match tool {
        Tool::Topic(topic) => topic.run(tables),
        Tool::Produce(produce) => produce.run(),
        Tool::Consume(consume) => consume.run(),
        Tool::Config(config) => config.run(tables),
        Tool::Group(group) => group.run(),
        Tool::Cluster(brokers) => brokers.run(),
        Tool::Transaction(transaction) => transaction.run(),
        Tool::User(user) => user.run(),
        Tool::Acl(acl) => acl.run(),
        Tool::Partition(partition) => partition.run(),
        Tool::Quota(quota) => quota.run(),
        Tool::Feature(feature) => feature.run(),
        Tool::Doctor(doctor) => doctor.run(),
        Tool::Bundle(bundle) => bundle.run(),
        Tool::Profile(profile) => profile.run(),
        Tool::Health(health) => health.run(),
        Tool::Certs(certs) => certs.run(),
        Tool::Log(log) => log.run(),
        Tool::Tier(tier) => tier.run(tables),
        Tool::Mirror(mirror) => mirror.run(),
        Tool::Tune(tune) => tune.run(),
        Tool::Completion { shell } => completion(shell),
    };

    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            error.report();
            error.exit_code()
        }
    }
}

fn completion(shell: clap_complete::Shell) -> Result<(), CliError> {
    let mut script = Vec::new();
    clap_complete::generate(shell, &mut Arguments::command(), "millrace", &mut script);
    output::raw(&script)
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;

    #[test]
    fn the_command_line_is_consistent() {
        Arguments::command().debug_assert();
    }

    fn read(words: &[&str]) -> Result<Arguments, String> {
        let words = serve_first(words.iter().map(Into::into).collect());
        Arguments::try_parse_from(words).map_err(|error| error.to_string())
    }

    #[test]
    fn options_before_serve_count_and_are_refused_before_other_commands() {
        let words = ["millrace", "--data-dir", "serve", "--set", "a=b", "serve", "--set", "c=d"];
        let Some(Command::Serve(serve)) = read(&words).expect("parses").command else {
            panic!("serve")
        };
        assert_eq!(serve.data_dir.as_deref(), Some("serve"));
        assert_eq!(serve.set.len(), 2);

        let twice = read(&["millrace", "--listen", "a:1", "serve", "--listen", "a:2"]);
        assert!(twice.expect_err("twice").contains("--listen"));

        let other = read(&["millrace", "--listen", "a:1", "topic", "list"]);
        assert!(other.expect_err("no option of topic").contains("--listen"));

        let name = read(&["millrace", "topic", "create", "serve"]).expect("a topic's name");
        assert_matches!(name.command, Some(Command::Tool(Tool::Topic(_))));
    }

    #[test]
    fn serve_is_the_default_command() {
        let parse = |words: &[&str]| Arguments::try_parse_from(words).expect("parses");
        let bare = parse(&["millrace", "--listen", "127.0.0.1:1", "--set", "a=b=c"]);
        assert!(bare.command.is_none());
        assert_eq!(bare.serve.set, [("a".to_owned(), "b=c".to_owned())]);

        let serve = parse(&["millrace", "serve", "--listen", "127.0.0.1:1"]);
        let Some(Command::Serve(serve)) = serve.command else { panic!("serve") };
        assert_eq!(serve.listen.as_deref(), Some("127.0.0.1:1"));
    }
}
