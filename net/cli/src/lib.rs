//! The command line: what `millrace` can be asked, and a person's client for a running broker.
//!
//! Everything but `serve` is a client of its own, on blocking sockets and this project's codec;
//! it asks a broker which versions it serves, so it works with Apache Kafka too. It shares nothing
//! with the broker in this process but the codec, the names of rights and the engine's readers.
//!
//! Exit status: 0 done; 1 the broker refused it, or some of it; 2 the command line is wrong;
//! 3 the broker cannot be reached or does not answer; 4 files are damaged.

#![forbid(unsafe_code)]

mod acl;
mod address;
mod brokers;
mod certs;
mod cluster;
mod config;
mod consume;
mod error;
mod group;
mod isolation;
mod lines;
mod log;
mod offsets;
mod outage;
mod output;
mod produce;
mod start;
mod topic;
mod transaction;
mod tune;
mod user;

use std::ffi::OsString;
use std::path::PathBuf;
use std::process::ExitCode;

use clap::{Args, CommandFactory, Parser, Subcommand};
use millrace_client::{Properties, Security};

use address::Addresses;
use error::CliError;
use output::Output;

const EXAMPLES: &str = "\
Examples:
  millrace                                       a broker on 127.0.0.1:9092, data under ./data
  millrace --config server.properties            one that was Apache Kafka's
  millrace --join HOST:9092                      one more of the cluster that HOST is in
  tail -F app.log | millrace produce logs
  millrace consume logs --follow
  millrace group describe readers                who reads what, and how far behind

`millrace COMMAND --help` has more.";

/// Millrace, a log broker that speaks the Apache Kafka protocol.
#[derive(Debug, Parser)]
#[command(name = "millrace", version, about, args_conflicts_with_subcommands = true)]
#[command(after_help = EXAMPLES)]
pub struct Arguments {
    /// What to do; without one, the broker runs.
    #[command(subcommand)]
    pub command: Option<Command>,
    /// How the broker runs.
    #[command(flatten)]
    pub serve: Serve,
}

impl Arguments {
    /// What the process was given. Ends the process if that makes no sense.
    pub fn read() -> Self {
        let mut arguments = Self::parse_from(serve_first(std::env::args_os().collect()));
        if let Some(Command::Tool(Tool::Cluster(brokers))) = &arguments.command
            && let Some(serve) = brokers.joining()
        {
            arguments.command = Some(Command::Serve(serve));
        }
        arguments
    }
}

/// Puts options of `serve` that stand before it behind it: they mean the same there, and one that
/// is given twice is refused. Before any other command they are refused.
fn serve_first(mut words: Vec<OsString>) -> Vec<OsString> {
    // `--data-dir serve serve`: the first one is a folder, and without it nothing parses.
    let are_options = |words: &[OsString]| {
        Arguments::try_parse_from(words).is_ok_and(|arguments| arguments.command.is_none())
    };
    let mut places = (1..words.len()).filter(|at| words[*at] == "serve");
    if let Some(at) = places.find(|at| are_options(&words[..*at])) {
        words[1..=at].rotate_right(1);
    }
    words
}

/// What can be asked.
#[derive(Debug, Subcommand)]
pub enum Command {
    /// Runs the broker; what happens without a command, too.
    Serve(Serve),
    /// The tools.
    #[command(flatten)]
    Tool(Tool),
}

/// How the broker is to run.
#[derive(Clone, Debug, Args)]
pub struct Serve {
    /// A Kafka `server.properties`.
    #[arg(long, value_name = "FILE")]
    pub config: Option<PathBuf>,
    /// Where the data lies (log.dirs).
    #[arg(long, value_name = "DIR")]
    pub data_dir: Option<String>,
    /// Where clients connect: HOST:PORT, or NAME://HOST:PORT with commas between (listeners).
    #[arg(long, value_name = "ADDRESS")]
    pub listen: Option<String>,
    /// What clients are told to connect to (advertised.listeners).
    #[arg(long, value_name = "HOST:PORT")]
    pub advertise: Option<String>,
    /// Joins the cluster of this node, or of any of several between commas (millrace.join).
    #[arg(long, value_name = "HOST:PORT")]
    pub join: Option<String>,
    /// Where /metrics, /healthz and /readyz are served.
    #[arg(long, value_name = "HOST:PORT")]
    pub admin: Option<String>,
    /// Number of shards, one thread each; by default the number of CPUs minus one, at least one.
    #[arg(long, value_name = "N")]
    pub shards: Option<String>,
    /// How the kernel is asked for input and output.
    #[arg(long, value_name = "auto|uring|epoll")]
    pub io_backend: Option<String>,
    /// Any configuration, by its Kafka name; may be repeated.
    #[arg(long, value_name = "KEY=VALUE", value_parser = key_value)]
    pub set: Vec<(String, String)>,
}

/// A client's commands.
#[derive(Debug, Subcommand)]
pub enum Tool {
    /// Makes, lists, describes, changes and deletes topics.
    #[command(subcommand)]
    Topic(topic::Topic),
    /// Sends lines as records.
    Produce(Box<produce::Produce>),
    /// Reads records.
    Consume(Box<consume::Consume>),
    /// Shows and changes configurations of topics and brokers.
    #[command(subcommand)]
    Config(config::Config),
    /// Lists, describes, resets and deletes consumer groups.
    #[command(subcommand)]
    Group(group::Group),
    /// Shows the brokers of the cluster, whether they serve, and what they lead.
    Cluster(brokers::Brokers),
    /// Lists, describes and aborts transactions.
    #[command(subcommand)]
    Transaction(transaction::Transaction),
    /// Makes, lists and deletes users who log in by SCRAM.
    #[command(subcommand)]
    User(user::User),
    /// Gives and takes rights, where the broker has an authorizer.
    #[command(subcommand)]
    Acl(acl::Acl),
    /// Makes certificates for a test cluster.
    #[command(subcommand)]
    Certs(certs::Certs),
    /// Reads the files of a log without a broker.
    #[command(subcommand)]
    Log(log::Log),
    /// Says what this host does to a broker, what would help, and takes it back.
    #[command(subcommand)]
    Tune(tune::Tune),
    /// Prints a shell's completion script.
    Completion {
        /// The shell.
        shell: clap_complete::Shell,
    },
}

/// What every command that talks to a broker takes.
#[derive(Clone, Debug, Args)]
pub(crate) struct Common {
    /// A broker to begin with; of several between commas, the first that answers.
    #[arg(
        short,
        long,
        visible_alias = "bootstrap-server",
        aliases = ["bootstrap-servers", "broker-list", "brokers"],
        env = "MILLRACE_BOOTSTRAP",
        value_name = "HOST:PORT",
        value_parser = bootstrap,
        default_value = BOOTSTRAP
    )]
    bootstrap: Addresses,
    /// A client's properties, as Kafka's tools take them: security.protocol, sasl.*, ssl.*.
    #[arg(
        long,
        aliases = ["producer.config", "consumer.config"],
        env = "MILLRACE_COMMAND_CONFIG",
        value_name = "FILE"
    )]
    command_config: Option<PathBuf>,
    /// One such property; may be repeated.
    #[arg(long, aliases = ["command-property"], value_name = "KEY=VALUE", value_parser = key_value)]
    property: Vec<(String, String)>,
    /// Print JSON.
    #[arg(long)]
    json: bool,
}

impl Common {
    fn output(&self) -> Output {
        Output::new(self.json)
    }

    /// Reads the client properties and warns of those that no command uses.
    fn properties(&self) -> Result<Properties, CliError> {
        let file = self.command_config.as_deref().filter(|file| !file.as_os_str().is_empty());
        let properties = Properties::read(file, &self.property).map_err(CliError::usage)?;
        properties.unsupported(&REPLACED).iter().for_each(|text| output::warn(text));
        Ok(properties)
    }

    fn connect(&self) -> Result<cluster::Cluster, CliError> {
        self.connect_with(&self.properties()?)
    }

    /// Connects, and warns of the properties that neither the command nor the connection has read.
    fn connect_with(&self, properties: &Properties) -> Result<cluster::Cluster, CliError> {
        let security = Security::read(properties).map_err(CliError::usage)?;
        properties.unused().iter().for_each(|text| output::warn(text));
        cluster::Cluster::connect(&self.bootstrap, security)
    }
}

/// Properties of other clients, each with the option or property that replaces it here.
const REPLACED: [(&str, &str); 15] = [
    ("acks", "produce --acks"),
    ("auto.offset.reset", "consume --from"),
    ("batch.size", "produce --batch-bytes"),
    ("bootstrap.servers", "--bootstrap"),
    ("compression.type", "produce --compression"),
    ("delivery.timeout.ms", "produce --delivery-timeout"),
    ("enable.idempotence", "produce --idempotent"),
    ("key.separator", "produce --key-separator"),
    ("linger.ms", "produce --linger"),
    ("max.in.flight.requests.per.connection", "produce --in-flight"),
    ("print.key", "consume --format"),
    ("ssl.ca.location", "ssl.truststore.location"),
    ("ssl.certificate.location", "ssl.keystore.location"),
    ("ssl.key.location", "ssl.keystore.location"),
    ("ssl.protocol", "ssl.enabled.protocols"),
];

/// Where a broker listens that was started without options.
const BOOTSTRAP: &str = "127.0.0.1:9092";

/// Reads addresses. A variable that is set to nothing is as good as none.
fn bootstrap(text: &str) -> Result<Addresses, String> {
    let is_unset = text.is_empty()
        && std::env::var_os("MILLRACE_BOOTSTRAP").is_some_and(|value| value.is_empty());
    if is_unset { BOOTSTRAP.parse() } else { text.parse() }
}

/// Reads `KEY=VALUE`.
fn key_value(text: &str) -> Result<(String, String), String> {
    let (key, value) = text.split_once('=').ok_or_else(|| format!("'{text}' is not KEY=VALUE"))?;
    Ok((key.trim().to_owned(), value.to_owned()))
}

/// Does what a tool is asked; says on standard error what could not be done.
pub fn run(tool: Tool) -> ExitCode {
    let done = match tool {
        Tool::Topic(topic) => topic.run(),
        Tool::Produce(produce) => produce.run(),
        Tool::Consume(consume) => consume.run(),
        Tool::Config(config) => config.run(),
        Tool::Group(group) => group.run(),
        Tool::Cluster(brokers) => brokers.run(),
        Tool::Transaction(transaction) => transaction.run(),
        Tool::User(user) => user.run(),
        Tool::Acl(acl) => acl.run(),
        Tool::Certs(certs) => certs.run(),
        Tool::Log(log) => log.run(),
        Tool::Tune(tune) => tune.run(),
        Tool::Completion { shell } => completion(shell),
    };
    match done {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => error.report(),
    }
}

fn completion(shell: clap_complete::Shell) -> Result<(), CliError> {
    let mut script = Vec::new();
    clap_complete::generate(shell, &mut Arguments::command(), "millrace", &mut script);
    output::raw(&script)
}

#[cfg(test)]
mod tests {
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
        assert!(matches!(name.command, Some(Command::Tool(Tool::Topic(_)))));
    }

    #[test]
    fn the_broker_is_what_runs_without_a_command() {
        let parse = |words: &[&str]| Arguments::try_parse_from(words).expect("parses");
        let bare = parse(&["millrace", "--listen", "127.0.0.1:1", "--set", "a=b=c"]);
        assert!(bare.command.is_none());
        assert_eq!(bare.serve.set, [("a".to_owned(), "b=c".to_owned())]);
        let serve = parse(&["millrace", "serve", "--listen", "127.0.0.1:1"]);
        let Some(Command::Serve(serve)) = serve.command else { panic!("serve") };
        assert_eq!(serve.listen.as_deref(), Some("127.0.0.1:1"));
    }
}
