//! The `millrace-bench` command line.

#![forbid(unsafe_code)]
#![allow(clippy::cast_precision_loss, reason = "figures are printed, not decided by")]

mod commands;

use std::io::Write as _;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use anyhow::{Context as _, Result, bail, ensure};
use clap::{Args, CommandFactory as _, FromArgMatches as _, Parser, Subcommand};
use commands::RecordArgs;
use commands::cluster::{FailoverArgs, ReplicasArgs};
use commands::compare::VersusArgs;
use commands::headline::HeadlineArgs;
use commands::max::MaxArgs;
use commands::output::check_writable;
use commands::perf::{ConsumerPerfArgs, EndToEndArgs, ProducerPerfArgs};
use commands::returning::ReturningArgs;
use commands::round_trips::RoundTripsArgs;
use commands::run::RunArgs;
use commands::synced::SyncedArgs;
use millrace_bench::baseline::{self, Files, Kind, Loop};
use millrace_bench::canary;
use millrace_bench::figures::Figures;
use millrace_bench::report::{self, Report};
use millrace_bench::results::Results;
use millrace_bench::rounds::Rounds;
use millrace_bench::server::{Placement, Spec};
use millrace_bench::suites::{
    self, BASELINE_SUITES, CompactionOptions, GROUP_LOAD_SETTINGS, GroupLoadOptions, IdleOptions,
    KAFKA_SUITES, LatencyOptions, PartitionsOptions, ShardsOptions, StartOptions, Suite,
    SuiteOptions, TransactionsOptions,
};
use millrace_load::client::Client;
use millrace_load::generator::{
    self, BatchShape, Outcome, Pace, ProducePlan, ProduceShape, RunOptions,
};
use millrace_load::meter;
use millrace_text::units::{self, Unit};
use millrace_text::version;
use millrace_uring::sys;

/// Batches and responses are large and short-lived, so glibc would map new pages for each.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// The commit that this program is built from. `--exclude` keeps git from naming a tag instead.
const COMMIT: &str = match option_env!("MILLRACE_COMMIT") {
    Some(commit) => commit,
    None => git_version::git_version!(
        args = ["--always", "--abbrev=12", "--exclude=*"],
        fallback = version::UNKNOWN_COMMIT
    ),
};

#[derive(Parser)]
#[command(
    name = "millrace-bench",
    version = version::description(),
    about = "Benchmarks brokers that speak the Kafka protocol."
)]
struct Cli {
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
enum Command {
    /// Run a workload on any Kafka-protocol broker, verify every record and report the results.
    Run(Box<RunArgs>),
    /// Find the highest rate that meets a p99 limit without a growing backlog.
    Max(Box<MaxArgs>),
    /// Compare brokers on the same workloads, in interleaved rounds.
    Compare(Box<CompareArgs>),
    /// Start clusters of several brokers, and tabulate CPU per GB, peak throughput, p99 and memory.
    Table(Box<commands::table::TableArgs>),
    /// Compare what 3,000 log shippers cost on Millrace, with and without merging, and on Kafka.
    Fleet(Box<commands::fleet::FleetArgs>),
    /// Compare the capacity of Millrace, Apache Kafka, Pulsar and RabbitMQ under a CPU quota.
    Headline(Box<HeadlineArgs>),
    /// Run one node for `table` or `headline`, which sends requests on standard input.
    #[command(hide = true)]
    Agent,
    /// Generate one part of a load for `--generators`, which sends it on standard input.
    #[command(hide = true)]
    Generate,
    /// List the named workloads, or describe a workload file.
    Workloads(commands::WorkloadsArgs),
    /// Record the timing, sizes and hashed keys of a topic's traffic, for `run --playback`.
    Record(RecordArgs),
    /// Produce with the flags and output format of kafka-producer-perf-test.
    ProducerPerf(Box<ProducerPerfArgs>),
    /// Consume with the flags and output format of kafka-consumer-perf-test.
    ConsumerPerf(Box<ConsumerPerfArgs>),
    /// Measure end-to-end latency with the flags and output format of kafka-e2e-latency.
    EndToEnd(Box<EndToEndArgs>),
    /// Run a baseline server until it is killed.
    Serve(ServeArgs),
    /// Send prebuilt produce requests to a running server.
    Produce(ProduceArgs),
    /// Measure the cost of idle long polls.
    Idle(IdleArgs),
    /// Measure the cost of additional shards, with one address and with an address per shard.
    Shards(ShardsArgs),
    /// Measure the CPU and memory cost of many partitions.
    Partitions(PartitionsArgs),
    /// Measure startup times.
    Start(StartArgs),
    /// Measure open-loop produce latency at fixed rates.
    Latency(LatencyArgs),
    /// Plot acknowledged throughput against offered load, from 0.5 to 10 times the capacity.
    Overload(commands::overload::OverloadArgs),
    /// Measure the cost of compaction and its effect on producer latency.
    Compaction(CompactionArgs),
    /// Measure how long a group coordinator takes to load a long commit history.
    Groups(GroupsArgs),
    /// Measure the cost and latency of transactions.
    Transactions(TransactionsArgs),
    /// Measure acknowledgements that wait for an fsync, with one partition and with many.
    Synced(SyncedArgs),
    /// Measure produce latency while a consumer reads a backlog from disk. This needs root.
    Backfill(commands::backfill::BackfillArgs),
    /// Measure tiered storage, with a directory or the store in `--set millrace.tier.url`.
    Tier(commands::tier::TierArgs),
    /// Measure acks=all with three replicas, compared with a server that only forwards.
    Replicas(ReplicasArgs),
    /// Measure topic creation on three nodes, and failover after one is killed.
    Failover(FailoverArgs),
    /// Measure fetches whose session has many idle partitions.
    Sessions(commands::sessions::SessionsArgs),
    /// Compare the CPU time of a mirror with that of MirrorMaker 2.
    Mirror(commands::mirror::MirrorArgs),
    /// Measure the latency of a connected client while many TLS clients reconnect at once.
    Returning(ReturningArgs),
    /// Count the system calls per round trip with the broker's io_uring loop, epoll and glommio.
    RoundTrips(RoundTripsArgs),
    /// Count instructions, allocations and system calls per request, and check their budgets.
    Budgets(commands::budgets::BudgetsArgs),
    /// Draw the charts of any JSON report as SVG files.
    Plot(PlotArgs),
    /// Measure the current memory, file and loopback speed of this machine.
    Canary(PlacementArgs),
}

#[derive(Args)]
struct ServeArgs {
    /// The kind of baseline.
    kind: Kind,
    /// The port on 127.0.0.1. 0 selects a free port.
    #[arg(long, default_value_t = 0)]
    port: u16,
    /// The directory for the baseline's files.
    #[arg(long)]
    dir: PathBuf,
    /// How the baseline reuses its files.
    #[arg(long, default_value = "recycled")]
    files: Files,
    /// The event loop.
    #[arg(long = "loop", default_value = "epoll")]
    serve: Loop,
    /// The record bytes in each `source` response.
    #[arg(long, default_value_t = 65_536, value_parser = units::bytes::<u32>)]
    fetch_bytes: u32,
    /// Ports on 127.0.0.1 that `tee` forwards to.
    #[arg(long, value_delimiter = ',')]
    to: Vec<u16>,
}

#[derive(Args)]
struct ProduceArgs {
    /// The address of the server.
    #[arg(long)]
    bootstrap: SocketAddr,
    /// The name of the topic.
    #[arg(long, default_value = "bench")]
    topic: String,
    /// The number of partitions of the topic.
    #[arg(long, default_value_t = 1)]
    partitions: i32,
    /// Create the topic first.
    #[arg(long)]
    create: bool,
    /// The batch size in bytes. With 0, `--records` determines it.
    #[arg(long, default_value_t = 65_536, value_parser = units::bytes::<usize>)]
    batch_bytes: usize,
    /// The size of a record's value in bytes.
    #[arg(long, default_value_t = 1000, value_parser = units::bytes::<usize>)]
    record_bytes: usize,
    /// The number of records per batch, with `--batch-bytes 0`.
    #[arg(long, default_value_t = 1)]
    records: usize,
    /// The acks setting: 1 or -1 (all).
    #[arg(long, default_value_t = 1, allow_hyphen_values = true)]
    acks: i16,
    /// The number of connections.
    #[arg(long, default_value_t = 1)]
    connections: usize,
    /// The maximum number of requests in flight per connection.
    #[arg(long, default_value_t = 5)]
    depth: usize,
    /// The offset between the starting partitions of consecutive connections. Each connection
    /// rotates through all partitions.
    #[arg(long, default_value_t = 1)]
    spread: usize,
    /// The total number of requests.
    #[arg(long, default_value_t = 16_384)]
    requests: u64,
    /// The open-loop rate in requests per second [default: a closed loop].
    #[arg(long)]
    rate: Option<f64>,
    /// The server's process ID, to report its CPU time.
    #[arg(long)]
    pid: Option<u32>,
    /// Write the results to this file as JSON.
    #[arg(long)]
    json: Option<PathBuf>,
}

#[derive(Args)]
struct PlacementArgs {
    /// The directory under which servers store their data.
    #[arg(long, default_value = "/tmp")]
    dir: PathBuf,
    /// Do not pin the servers and the generator to CPUs.
    #[arg(long)]
    no_pin: bool,
    /// Write the results to this file as JSON.
    #[arg(long)]
    json: Option<PathBuf>,
}

#[derive(Args, Clone, Default)]
struct BrokerArgs {
    /// The broker executable, or several builds to compare [default: the one next to this program].
    #[arg(long, value_delimiter = ',')]
    millrace: Vec<PathBuf>,
    /// The I/O backends to run the broker with.
    #[arg(long, value_delimiter = ',', default_value = "uring,epoll")]
    backends: Vec<String>,
    /// The number of shards, or several numbers to compare.
    #[arg(long, value_delimiter = ',', default_value = "1")]
    shards: Vec<u16>,
    /// Broker settings, as `key=value`. In `compare --target`, the prefix kafka: or script: selects
    /// that target.
    #[arg(long)]
    set: Vec<String>,
    /// A script that runs Apache Kafka in the foreground, with the arguments PORT DIR [key=value
    /// ...].
    #[arg(long)]
    kafka: Option<PathBuf>,
    /// Do not run Millrace.
    #[arg(long)]
    no_millrace: bool,
}

#[derive(Args)]
struct CompareArgs {
    /// The suites to run. `own` selects those that do not need Kafka, and `kafka` those that
    /// compare with it.
    #[arg(long, value_delimiter = ',', conflicts_with = "client")]
    suite: Vec<String>,
    #[command(flatten)]
    versus: VersusArgs,
    /// The number of measured runs of each target [default: 9].
    #[arg(long, conflicts_with = "pairs")]
    runs: Option<usize>,
    /// Another name for --runs.
    #[arg(long, default_value_t = 9)]
    pairs: usize,
    /// The number of warm-up rounds, whose results are discarded.
    #[arg(long, default_value_t = 2)]
    warmup: usize,
    /// A factor for the amount of work per run.
    #[arg(long, default_value_t = 1.0)]
    scale: f64,
    #[command(flatten)]
    brokers: BrokerArgs,
    #[command(flatten)]
    placement: PlacementArgs,
}

#[derive(Args)]
struct IdleArgs {
    /// The number of connections, each with one waiting fetch.
    #[arg(long, default_value_t = 10_000)]
    connections: usize,
    /// The number of partitions that the fetches are spread over.
    #[arg(long, default_value_t = 1_000)]
    partitions: i32,
    /// The measured seconds in each state.
    #[arg(long, default_value_t = 10, value_parser = units::seconds::<u64>)]
    seconds: u64,
    #[command(flatten)]
    brokers: BrokerArgs,
    #[command(flatten)]
    placement: PlacementArgs,
}

#[derive(Args)]
struct ShardsArgs {
    /// The shard counts. The others are compared with the first.
    #[arg(long, value_delimiter = ',', default_value = "1,2,4,8")]
    counts: Vec<u16>,
    /// The suite whose workload is used.
    #[arg(
        long,
        value_delimiter = ',',
        default_value = "small,produce-64k,fetch-64k,long-polls,heartbeats,metadata"
    )]
    suite: Vec<Suite>,
    /// The number of measured rounds.
    #[arg(long, default_value_t = 9)]
    pairs: usize,
    /// The number of warm-up rounds, whose results are discarded.
    #[arg(long, default_value_t = 2)]
    warmup: usize,
    /// A factor for the amount of work per run.
    #[arg(long, default_value_t = 1.0)]
    scale: f64,
    #[command(flatten)]
    brokers: BrokerArgs,
    #[command(flatten)]
    placement: PlacementArgs,
}

#[derive(Args)]
struct PartitionsArgs {
    /// The number of partitions that the batches are spread over.
    #[arg(long, default_value_t = 5_000, value_parser = clap::value_parser!(i32).range(1..))]
    partitions: i32,
    /// The batch size in bytes.
    #[arg(long, default_value_t = 16_384, value_parser = units::bytes::<usize>)]
    batch_bytes: usize,
    /// The number of connections, each with five requests in flight.
    #[arg(long, default_value_t = 16)]
    connections: usize,
    /// The number of batches per partition and run.
    #[arg(long, default_value_t = 2)]
    batches: u64,
    /// The number of measured pairs of runs.
    #[arg(long, default_value_t = 9)]
    pairs: usize,
    #[command(flatten)]
    brokers: BrokerArgs,
    #[command(flatten)]
    placement: PlacementArgs,
}

#[derive(Args)]
struct StartArgs {
    /// The number of partitions of the topic.
    #[arg(long, default_value_t = 1_000)]
    partitions: i32,
    /// The MB that are written before each kill under load. With 0, those kills are skipped.
    #[arg(long, default_value_t = 600, value_parser = Unit::MEGABYTES.within::<u32>(0..=u32::MAX))]
    load_mb: u32,
    /// The number of starts of each kind.
    #[arg(long, default_value_t = 3)]
    repeats: usize,
    #[command(flatten)]
    brokers: BrokerArgs,
    #[command(flatten)]
    placement: PlacementArgs,
}

#[derive(Args)]
struct TransactionsArgs {
    /// The number of concurrent producers.
    #[arg(long, default_value_t = 8)]
    producers: usize,
    /// The number of transactions per producer and run.
    #[arg(long, default_value_t = 1_000)]
    transactions: usize,
    /// The number of records per transaction, spread over the partitions.
    #[arg(long, default_value_t = 100)]
    records: usize,
    /// The size of a record's value in bytes.
    #[arg(long, default_value_t = 200, value_parser = units::bytes::<usize>)]
    record_bytes: usize,
    /// The number of partitions. Every transaction writes to all of them.
    #[arg(long, default_value_t = 4)]
    partitions: usize,
    /// The number of measured runs of each kind.
    #[arg(long, default_value_t = 5)]
    rounds: usize,
    #[command(flatten)]
    brokers: BrokerArgs,
    #[command(flatten)]
    placement: PlacementArgs,
}

#[derive(Args)]
struct LatencyArgs {
    /// The rates to test, in requests per second.
    #[arg(long, value_delimiter = ',', default_value = "1000,5000,20000")]
    rates: Vec<f64>,
    /// The duration of a run in seconds.
    #[arg(long, default_value_t = 5.0, value_parser = units::seconds::<f64>)]
    seconds: f64,
    /// The number of runs per server and rate.
    #[arg(long, default_value_t = 3)]
    repeats: usize,
    /// The warm-up time in seconds, at the first rate.
    #[arg(long, default_value_t = 10.0, value_parser = units::seconds::<f64>)]
    warmup: f64,
    /// The size of a record's value in bytes.
    #[arg(long, default_value_t = 1000, value_parser = units::bytes::<usize>)]
    record_bytes: usize,
    /// The number of records per batch.
    #[arg(long, default_value_t = 1)]
    records: usize,
    /// The number of partitions of the topic.
    #[arg(long, default_value_t = 6)]
    partitions: i32,
    /// The number of connections.
    #[arg(long, default_value_t = 16)]
    connections: usize,
    /// Do not run the `sink` baseline.
    #[arg(long)]
    no_sink: bool,
    #[command(flatten)]
    brokers: BrokerArgs,
    #[command(flatten)]
    placement: PlacementArgs,
}

#[derive(Args)]
struct CompactionArgs {
    /// The amount of data to compact, in GB [default: `MILLRACE_GB`, or 5].
    #[arg(long, value_parser = |text: &str| Unit::GIGABYTES.parse::<f64>(text))]
    gb: Option<f64>,
    /// The number of distinct keys [default: a fifth of the records].
    #[arg(long)]
    keys: Option<u64>,
    /// The producer rates to test, in MB/s.
    #[arg(long, value_delimiter = ',', default_value = "20,50")]
    rates: Vec<f64>,
    /// The acks settings to test.
    #[arg(long, value_delimiter = ',', default_value = "1,-1", allow_hyphen_values = true)]
    acks: Vec<i16>,
    /// The size of a record's value in bytes.
    #[arg(long, default_value_t = 1000, value_parser = units::bytes::<usize>)]
    record_bytes: usize,
    /// The number of records per batch.
    #[arg(long, default_value_t = 16)]
    records: usize,
    /// The number of partitions of the producer's topic.
    #[arg(long, default_value_t = 6)]
    partitions: i32,
    /// The number of producer connections.
    #[arg(long, default_value_t = 6)]
    connections: usize,
    /// The duration of a phase in seconds.
    #[arg(long, default_value_t = 4.0, value_parser = units::seconds::<f64>)]
    seconds: f64,
    /// The number of phase pairs, with and without compaction, per rate and acks setting. At the
    /// broker's default rate, 25 pairs of 4 s cover both passes over 5 GB.
    #[arg(long, default_value_t = 25)]
    pairs: usize,
    /// Measure only compaction without other load. With `--kafka`, this includes Kafka.
    #[arg(long)]
    quiet: bool,
    /// The `log.cleaner.io.max.bytes.per.second` of the phases with compaction [default: the
    /// broker's default].
    #[arg(long)]
    cleaner_rate: Option<u64>,
    #[command(flatten)]
    brokers: BrokerArgs,
    #[command(flatten)]
    placement: PlacementArgs,
}

#[derive(Args)]
struct GroupsArgs {
    /// The number of offset commits in the history.
    #[arg(long, default_value_t = 10_000_000)]
    commits: u64,
    /// The number of groups, which commit in rotation.
    #[arg(long, default_value_t = 1_000)]
    groups: u64,
    /// The number of partitions that each group commits offsets for.
    #[arg(long, default_value_t = 100)]
    partitions: i32,
    /// The number of partitions per OffsetCommit request.
    #[arg(long, default_value_t = 10)]
    per_request: usize,
    #[command(flatten)]
    brokers: BrokerArgs,
    #[command(flatten)]
    placement: PlacementArgs,
}

#[derive(Args)]
struct PlotArgs {
    /// A report written with `--json`.
    report: PathBuf,
    /// The output directory.
    #[arg(long, default_value = ".")]
    out: PathBuf,
}

impl PlacementArgs {
    /// The directory for the servers' data. It is created if necessary. This also checks the
    /// report's path, which may be in that directory.
    fn directory(&self) -> Result<PathBuf> {
        std::fs::create_dir_all(&self.dir)
            .with_context(|| format!("cannot create --dir {}", self.dir.display()))?;
        self.json.as_deref().map(check_writable).transpose()?;
        Ok(self.dir.clone())
    }

    /// Returns where servers run, and pins this thread to another CPU.
    fn placement(&self) -> Result<Placement> {
        let dir = self.directory()?;
        let count = std::thread::available_parallelism().map_or(1, std::num::NonZero::get);
        let pinned = !self.no_pin && count > 1;
        if pinned {
            sys::pin_thread(count - 1)?;
        }
        Ok(Placement { dir, server_cpu: pinned.then_some(0) })
    }
}

impl BrokerArgs {
    /// Returns Millrace for each combination of program, backend and shard count, and then any
    /// Kafka.
    fn specs(&self) -> Result<Vec<Spec>> {
        let mut specs = Vec::new();
        if !self.no_millrace {
            let mut programs = self.millrace.clone();
            if programs.is_empty() {
                programs.push(std::env::current_exe()?.with_file_name("millrace"));
            }
            for program in programs {
                for backend in &self.backends {
                    for &shards in &self.shards {
                        specs.push(Spec::Millrace {
                            program: program.clone(),
                            backend: backend.clone(),
                            shards,
                            set: self.set.clone(),
                        });
                    }
                }
            }
        }

        if let Some(script) = &self.kafka {
            specs.push(Spec::Kafka { script: script.clone(), set: Vec::new() });
        }
        Ok(specs)
    }
}

fn new_report() -> Report {
    let started = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    Report {
        bench_version: version::description().to_owned(),
        machine: meter::machine_line(),
        started_s: started.as_secs(),
        command: std::env::args().collect(),
        ..Report::default()
    }
}

/// Prints text on standard output, with failed checks in red.
pub(crate) fn print_line(text: &str) -> Result<()> {
    let mut out = std::io::stdout();
    for line in text.split('\n') {
        let line = if line.starts_with("FAILED") {
            console::style(line).red()
        } else {
            console::style(line)
        };
        writeln!(out, "{line}")?;
    }
    Ok(out.flush()?)
}

pub(crate) fn warn(text: &str) {
    eprintln!("warning: {text}");
}

/// Prints a table and adds it to the report.
fn add_table(report: &mut Report, figures: Figures) -> Result<()> {
    print_line(&report::figures_table(&figures))?;
    report.tables.push(figures);
    Ok(())
}

/// Writes the report if `--json` is set.
fn finish(report: &Report, placement: &PlacementArgs) -> Result<()> {
    match &placement.json {
        Some(path) => report::write_json(report, path).context("cannot write the JSON file"),
        None => Ok(()),
    }
}

fn suites_named(names: &[String]) -> Result<Vec<Suite>> {
    let ignore_case = true;
    let mut suites = Vec::new();
    for name in names {
        match name.as_str() {
            "own" => suites.extend(BASELINE_SUITES),
            "kafka" => suites.extend(KAFKA_SUITES),
            other => match <Suite as clap::ValueEnum>::from_str(other, ignore_case) {
                Ok(suite) => suites.push(suite),
                Err(_) => bail!("unknown suite {other}"),
            },
        }
    }
    Ok(suites)
}

fn compare(args: &CompareArgs) -> Result<()> {
    let runs = args.runs.unwrap_or(args.pairs);
    // The command compares either targets on workloads, or brokers with baselines on suites.
    if args.versus.is_requested() {
        let rounds = Rounds { warmup: args.warmup, measured: runs };
        return commands::compare::versus_command(
            &args.versus,
            &args.brokers,
            &args.placement,
            rounds,
        );
    }

    let mut report = new_report();
    let placement = args.placement.placement()?;
    print_line(&report.machine)?;
    // The canaries measure the machine's own speed, before the suites and again after them.
    let warm_bytes = 2 << 30;
    canary::warm_up(&placement.dir, warm_bytes)?;
    report.canaries.push(canary::measure(&placement)?);

    let options = SuiteOptions {
        brokers: args.brokers.specs()?,
        rounds: runs,
        warmup: args.warmup,
        scale: args.scale,
        placement: placement.clone(),
    };
    for suite in suites_named(&args.suite)? {
        let result = suites::run(suite, &options)?;
        print_line(&report::suite_table(&result))?;
        report.suites.push(result);
        // The report is saved after each suite, so that a later error does not lose it.
        finish(&report, &args.placement)?;
    }

    report.canaries.push(canary::measure(&placement)?);
    print_line(&report::canary_table(&report.canaries))?;
    finish(&report, &args.placement)
}

fn idle(args: &IdleArgs) -> Result<()> {
    let mut report = new_report();
    let placement = args.placement.placement()?;
    let window = Duration::from_secs(args.seconds);
    let connections = args.connections;
    let partitions = args.partitions;

    for spec in args.brokers.specs()? {
        let figures =
            suites::idle(&spec, IdleOptions { connections, partitions, window }, &placement)?;
        add_table(&mut report, figures)?;
    }
    finish(&report, &args.placement)
}

fn shards(args: &ShardsArgs) -> Result<()> {
    let mut report = new_report();
    let placement = args.placement.placement()?;
    let rounds = Rounds { warmup: args.warmup.max(1), measured: args.pairs };
    let options = ShardsOptions { counts: args.counts.clone(), rounds, scale: args.scale };

    for suite in &args.suite {
        for spec in args.brokers.specs()? {
            let figures = suites::shards(*suite, &spec, &options, &placement)?;
            add_table(&mut report, figures)?;
            finish(&report, &args.placement)?;
        }
    }
    Ok(())
}

fn partitions(args: &PartitionsArgs) -> Result<()> {
    let mut report = new_report();
    let placement = args.placement.placement()?;
    let options = PartitionsOptions {
        partitions: args.partitions,
        batch_bytes: args.batch_bytes,
        connections: args.connections,
        batches: args.batches.max(1),
        pairs: args.pairs.max(1),
    };

    for spec in args.brokers.specs()? {
        let figures = suites::partitions(&spec, options, &placement)?;
        add_table(&mut report, figures)?;
        finish(&report, &args.placement)?;
    }
    Ok(())
}

fn start(args: &StartArgs) -> Result<()> {
    let mut report = new_report();
    let placement = args.placement.placement()?;
    let StartArgs { partitions, repeats, load_mb, .. } = *args;
    let options = StartOptions { partitions, repeats, load_mb };

    for figures in suites::start(&args.brokers.specs()?, options, &placement)? {
        add_table(&mut report, figures)?;
    }
    finish(&report, &args.placement)
}

fn transactions(args: &TransactionsArgs) -> Result<()> {
    let mut report = new_report();
    let placement = args.placement.placement()?;
    let options = TransactionsOptions {
        producers: args.producers.max(1),
        transactions: args.transactions.max(1),
        records: args.records.max(1),
        record_bytes: args.record_bytes,
        partitions: args.partitions.max(1),
        rounds: args.rounds.max(1),
    };

    let figures = suites::transactions(&args.brokers.specs()?, options, &placement)?;
    add_table(&mut report, figures)?;
    finish(&report, &args.placement)
}

fn latency(args: &LatencyArgs) -> Result<()> {
    let mut report = new_report();
    let placement = args.placement.placement()?;
    let mut specs = args.brokers.specs()?;
    if !args.no_sink {
        specs.insert(0, Spec::epoll_baseline(Kind::Sink, Files::Recycled));
    }

    let record_bytes = args.record_bytes;
    let records_max = args.records;
    let options = LatencyOptions {
        rates: args.rates.clone(),
        seconds: args.seconds,
        repeats: args.repeats,
        warmup_seconds: args.warmup,
        batch: BatchShape { batch_bytes: 0, record_bytes, records_max },
        partitions: args.partitions,
        connections: args.connections,
    };
    report.latencies = suites::latency(&specs, &options, &placement)?;

    let title = format!(
        "open-loop latency: {records_max} record(s) of {record_bytes} B per request, {} \
         partitions, {} connections, acks=1, {} runs of {} s",
        args.partitions, args.connections, args.repeats, args.seconds
    );
    let figures = suites::latency_figures(title, &report.latencies);

    print_line(&report.machine)?;
    add_table(&mut report, figures)?;
    finish(&report, &args.placement)
}

#[allow(clippy::cast_possible_truncation, reason = "bytes of a disk are far below 2^52")]
#[allow(clippy::cast_sign_loss, reason = "an amount of data is positive")]
fn compaction(args: &CompactionArgs) -> Result<()> {
    ensure!(args.record_bytes > 0, "--record-bytes must be at least 1");
    ensure!(args.records > 0, "--records must be at least 1");

    let mut report = new_report();
    let placement = args.placement.placement()?;
    print_line(&report.machine)?;

    let gb = match (args.gb, std::env::var("MILLRACE_GB")) {
        (Some(gb), _) => gb,
        (None, Ok(text)) => text.parse().context("MILLRACE_GB")?,
        (None, Err(_)) => 5.0,
    };
    let dirty_bytes = (gb * 1e9) as u64;
    let options = CompactionOptions {
        dirty_bytes,
        // By default, each key has five records on average.
        keys: args.keys.unwrap_or(dirty_bytes / args.record_bytes as u64 / 5).max(1),
        rates_mb: args.rates.clone(),
        acks: args.acks.clone(),
        record_bytes: args.record_bytes,
        records: args.records,
        partitions: args.partitions,
        connections: args.connections,
        seconds: args.seconds,
        pairs: args.pairs,
        cleaner_rate: args
            .cleaner_rate
            .map_or(suites::UNBOUNDED.to_owned(), |rate| rate.to_string()),
    };

    let specs = args.brokers.specs()?;
    if args.quiet {
        report.tables.push(suites::compaction_quiet(&specs, &options, &placement)?);
    } else {
        (report.compactions, report.latencies) =
            suites::compaction_under_load(&specs, &options, &placement)?;
        let title = format!(
            "producer during a compaction of {gb} GB with {} keys: {} records of {} B per \
             request, {} partitions, {} connections, phases of {} s; goal: p99 ratio <= 1.25",
            options.keys,
            args.records,
            args.record_bytes,
            args.partitions,
            args.connections,
            args.seconds
        );
        report.tables.push(suites::compaction_figures(title, &report.compactions));
    }

    for figures in &report.tables {
        print_line(&report::figures_table(figures))?;
    }
    finish(&report, &args.placement)
}

fn groups(args: &GroupsArgs) -> Result<()> {
    let mut report = new_report();
    let placement = args.placement.placement()?;
    let options = GroupLoadOptions {
        commits: args.commits,
        groups: args.groups.max(1),
        partitions: args.partitions.max(1),
        per_request: args.per_request.max(1),
    };

    for mut spec in args.brokers.specs()? {
        match &mut spec {
            Spec::Millrace { set, .. } => set.extend(GROUP_LOAD_SETTINGS.map(str::to_owned)),
            Spec::Baseline { .. } | Spec::Kafka { .. } => {
                bail!("only Millrace reports coordinator loading")
            }
        }
        let figures = suites::group_load(&spec, options, &placement)?;
        add_table(&mut report, figures)?;
    }
    finish(&report, &args.placement)
}

fn plot(args: &PlotArgs) -> Result<()> {
    let files = Results::read(&args.report)?.draw(&args.out)?;
    ensure!(!files.is_empty(), "{} has no valid figures to draw", args.report.display());

    for file in files {
        print_line(&file.display().to_string())?;
    }
    Ok(())
}

fn produce(args: &ProduceArgs) -> Result<()> {
    args.json.as_deref().map(check_writable).transpose()?;
    if args.create {
        Client::connect(args.bootstrap)?.create_topic(&args.topic, args.partitions, &[])?;
    }

    // A batch is limited by its size, or by its record count if the size is 0.
    let records_max = if args.batch_bytes == 0 { args.records } else { usize::MAX };
    let batch =
        BatchShape { batch_bytes: args.batch_bytes, record_bytes: args.record_bytes, records_max };
    let topic = args.topic.clone();
    let partitions = args.partitions;
    let acks = args.acks;
    let mut plan = ProducePlan::new(&ProduceShape { topic, partitions, batch, acks })?;
    plan.spread(args.spread);

    let pace = args.rate.map_or(Pace::Closed, Pace::Open);
    let connections = args.connections;
    let depth = args.depth;
    let requests = args.requests;
    let before = args.pid.map(meter::read).transpose()?;
    let options = RunOptions { connections, depth, requests, pace };
    let outcome = generator::run(args.bootstrap, &mut plan, options)?;
    let after = args.pid.map(meter::read).transpose()?;

    print_line(&outcome_lines(&outcome))?;
    let mut figures = outcome_figures(&outcome);
    if let (Some(before), Some(after)) = (before, after) {
        let used = after.since(before);
        let cpu = used.cpu_ns as f64;
        let bytes = outcome.record_bytes as f64;
        let requests = outcome.requests as f64;
        // One ns per byte equals one second per GB.
        let per_gb = cpu / bytes;
        let per_million = cpu / requests / 1000.0;
        print_line(&format!(
            "server: {per_gb:.3} CPU-s/GB, {per_million:.2} CPU-s per million requests"
        ))?;
        figures.push(("server CPU-s/GB", per_gb));
        figures.push(("server CPU-s per million requests", per_million));
    }

    if let Some(path) = &args.json {
        let columns = figures.iter().map(|(name, _)| (*name).to_owned()).collect();
        let rows = vec![figures.iter().map(|(_, value)| value.to_string()).collect()];
        let title = format!("produce to {}", args.bootstrap);
        let tables = vec![Figures { title, columns, rows }];
        report::write_json(&Report { tables, ..new_report() }, path)?;
    }
    Ok(())
}

fn outcome_figures(outcome: &Outcome) -> Vec<(&'static str, f64)> {
    let seconds = outcome.wall_ns as f64 / 1e9;
    let us = |quantile| outcome.latency.value_at_quantile(quantile) as f64 / 1000.0;
    vec![
        ("requests", outcome.requests as f64),
        ("requests/s", outcome.requests as f64 / seconds),
        ("MB/s", outcome.record_bytes as f64 / 1e6 / seconds),
        ("p50 us", us(0.5)),
        ("p90 us", us(0.9)),
        ("p99 us", us(0.99)),
        ("p99.9 us", us(0.999)),
        ("max us", us(1.0)),
        ("send delay p99 us", outcome.lateness.value_at_quantile(0.99) as f64 / 1000.0),
        ("generator CPU-s", outcome.client_cpu_ns as f64 / 1e9),
    ]
}

fn outcome_lines(outcome: &Outcome) -> String {
    let seconds = outcome.wall_ns as f64 / 1e9;
    let us = |quantile| outcome.latency.value_at_quantile(quantile) as f64 / 1000.0;
    let late = outcome.lateness.value_at_quantile(0.99) as f64 / 1000.0;
    format!(
        "{} requests, {:.1} MB in {seconds:.3} s: {:.0} requests/s, {:.1} MB/s\nlatency us: \
         p50 {:.0}, p90 {:.0}, p99 {:.0}, p99.9 {:.0}, max {:.0}; send delay (p99) {late:.0} \
         us; generator {:.3} CPU-s",
        outcome.requests,
        outcome.record_bytes as f64 / 1e6,
        outcome.requests as f64 / seconds,
        outcome.record_bytes as f64 / 1e6 / seconds,
        us(0.5),
        us(0.9),
        us(0.99),
        us(0.999),
        us(1.0),
        outcome.client_cpu_ns as f64 / 1e9,
    )
}

fn main() -> Result<()> {
    version::set_commit(COMMIT);
    sys::ignore_broken_pipes();
    let matches = commands::help::arrange(Cli::command()).get_matches();

    match Cli::from_arg_matches(&matches)?.command {
        Command::Run(args) => commands::run::run_command(&args),
        Command::Max(args) => commands::max::max_command(&args),
        Command::Headline(args) => commands::headline::headline_command(&args),
        Command::Fleet(args) => commands::fleet::fleet_command(&args),
        Command::Agent => commands::headline::agent_command(),
        Command::Generate => millrace_bench::run::parts::serve(),
        Command::Record(args) => commands::record_command(&args),
        Command::Workloads(args) => commands::workloads_command(&args),
        Command::Table(args) => commands::table::table_command(&args),
        Command::ProducerPerf(args) => commands::perf::producer_command(&args),
        Command::ConsumerPerf(args) => commands::perf::consumer_command(&args),
        Command::EndToEnd(args) => commands::perf::end_to_end_command(&args),
        Command::Serve(args) => {
            let ServeArgs { kind, port, dir, files, serve, fetch_bytes, to } = args;
            baseline::run(&baseline::Options { kind, serve, dir, files, fetch_bytes, to }, port)
        }
        Command::Produce(args) => produce(&args),
        Command::Compare(args) => compare(&args),
        Command::Idle(args) => idle(&args),
        Command::Shards(args) => shards(&args),
        Command::Partitions(args) => partitions(&args),
        Command::Start(args) => start(&args),
        Command::Latency(args) => latency(&args),
        Command::Compaction(args) => compaction(&args),
        Command::Groups(args) => groups(&args),
        Command::Transactions(args) => transactions(&args),
        Command::Backfill(args) => commands::backfill::backfill_command(&args),
        Command::Tier(args) => commands::tier::tier_command(&args),
        Command::Synced(args) => commands::synced::synced_command(&args),
        Command::Replicas(args) => commands::cluster::replicas_command(&args),
        Command::Failover(args) => commands::cluster::failover_command(&args),
        Command::Overload(args) => commands::overload::overload_command(&args),
        Command::Sessions(args) => commands::sessions::sessions_command(&args),
        Command::Mirror(args) => commands::mirror::mirror_command(&args),
        Command::Returning(args) => commands::returning::returning_command(&args),
        Command::RoundTrips(args) => commands::round_trips::round_trips_command(&args),
        Command::Budgets(args) => commands::budgets::budgets_command(&args),
        Command::Plot(args) => plot(&args),
        Command::Canary(args) => {
            let report = new_report();
            let placement = args.placement()?;
            let canaries = [canary::measure(&placement)?];
            print_line(&report::canary_table(&canaries))?;
            finish(&Report { canaries: canaries.to_vec(), ..report }, &args)
        }
    }
}
