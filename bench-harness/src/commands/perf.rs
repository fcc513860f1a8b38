//! The `producer-perf`, `consumer-perf` and `end-to-end` commands, which use the flags and output
//! formats of Kafka's tools.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::SystemTime;

use anyhow::{Context as _, Result, ensure};
use clap::Args;
use millrace_bench::perf::end_to_end::{Records, end_to_end};
use millrace_bench::perf::{self, Window};
use millrace_bench::run::content::{Content, Sizes};
use millrace_bench::run::schedule::Step;
use millrace_bench::run::setup::{AssignmentMode, Pace, Plan};
use millrace_bench::run::tape::Counts;
use millrace_bench::run::{self, Target, text};
use millrace_bench::security::{properties_of, read_security, security_of};

use super::run::stop_flag;
use crate::say;

/// The connection flags, as in Kafka's tools.
#[derive(Args, Clone, Debug)]
struct ServerArgs {
    /// A comma-separated list of brokers, as HOST:PORT.
    #[arg(long, value_name = "HOST:PORT")]
    bootstrap_server: Option<String>,
    /// A client properties file.
    #[arg(long, value_name = "FILE", aliases = ["producer.config", "consumer.config"])]
    command_config: Option<PathBuf>,
    /// Client properties, which override those in the file.
    #[arg(long, value_name = "KEY=VALUE", num_args = 1.., alias = "producer-props")]
    command_property: Vec<String>,
}

impl ServerArgs {
    fn properties(&self) -> Result<BTreeMap<String, String>> {
        let mut all =
            self.command_config.as_deref().map(properties_of).transpose()?.unwrap_or_default();
        all.extend(super::pairs(&self.command_property)?);
        Ok(all)
    }

    fn target(&self, properties: &BTreeMap<String, String>) -> Result<Target> {
        let bootstrap = self.bootstrap_server.as_ref().or(properties.get("bootstrap.servers"));
        let bootstrap = bootstrap.context("--bootstrap-server is required")?.clone();
        Ok(Target { bootstrap, security: security_of(properties)?, ..Target::default() })
    }
}

/// Kafka's tools go on where a property means nothing to them; a reader of the figures should know.
#[allow(clippy::print_stderr, reason = "beside the figures, which are read by scripts")]
fn note(text: &str) {
    eprintln!("{text}");
}

#[derive(Args)]
#[command(group = clap::ArgGroup::new("payload").required(true))]
pub(crate) struct ProducerPerfArgs {
    #[command(flatten)]
    server: ServerArgs,
    /// The topic. It is created with the broker's defaults if it does not exist.
    #[arg(long)]
    topic: String,
    /// The number of records to send.
    #[arg(long)]
    num_records: u64,
    /// The rate in records per second, or -1 for no limit.
    #[arg(long, allow_hyphen_values = true)]
    throughput: f64,
    /// The record size in bytes.
    #[arg(long, group = "payload")]
    record_size: Option<usize>,
    /// Take records at random from this file.
    #[arg(long, group = "payload", value_name = "FILE")]
    payload_file: Option<PathBuf>,
    /// The delimiter between the records in the payload file.
    #[arg(long, default_value = "\\n")]
    payload_delimiter: String,
    /// Send increasing integers as records.
    #[arg(long, group = "payload")]
    payload_monotonic: bool,
    /// Use transactions. The value of the ID is ignored.
    #[arg(long, value_name = "ID")]
    transactional_id: Option<String>,
    /// The duration of a transaction in ms [default: 3000 with a --transactional-id].
    #[arg(long, value_name = "MS")]
    transaction_duration_ms: Option<f64>,
    /// The number of initial records to exclude from a second, steady-state summary.
    #[arg(long, default_value_t = 0)]
    warmup_records: u64,
    /// The time between progress lines in ms, rounded to whole seconds.
    #[arg(long, value_name = "MS", default_value_t = 5000)]
    reporting_interval: u64,
    /// Print the full report at the end.
    #[arg(long)]
    print_metrics: bool,
}

impl ProducerPerfArgs {
    fn plan(&self, properties: &BTreeMap<String, String>) -> Result<Plan> {
        let content = match (&self.payload_file, self.payload_monotonic) {
            (Some(path), _) => {
                Content::Parts(path.clone(), self.payload_delimiter.replace("\\n", "\n"))
            }
            (None, true) => Content::Numbers,
            (None, false) => Content::Random,
        };
        let pace = if self.throughput < 0.0 {
            Pace::Closed
        } else {
            ensure!(self.throughput > 0.0, "--throughput 0 sends nothing; use -1 for no limit");
            Pace::Open(vec![Step { rate: self.throughput, seconds: f64::INFINITY }])
        };
        let mut plan = Plan {
            topic: Some(self.topic.clone()),
            partitions: -1,
            producers: 1,
            consumers: 0,
            pace,
            warmup_s: 0.0,
            duration_s: 1e7,
            records_max: Some(self.num_records),
            content,
            sizes: self.record_size.map_or(Sizes::Lines, |bytes| Sizes::Mix(vec![(bytes, 1.0)])),
            warmup_records: self.warmup_records,
            ..Plan::default()
        };
        let has_id = self.transactional_id.is_some() || properties.contains_key("transactional.id");
        let default_ms = if has_id { 3000.0 } else { 0.0 };
        plan.transaction_ms = self.transaction_duration_ms.unwrap_or(default_ms);
        for name in perf::apply_properties(&mut plan, properties)? {
            note(&format!("{name} is ignored"));
        }
        Ok(plan)
    }
}

pub(crate) fn producer_command(args: &ProducerPerfArgs) -> Result<()> {
    let properties = args.server.properties()?;
    let plan = args.plan(&properties)?;
    let stop = stop_flag()?;
    let every = args.reporting_interval.div_ceil(1000).max(1);
    let (mut window, mut full) = (Window::default(), None::<Window>);
    let found = run::run(&args.server.target(&properties)?, &plan, &stop, |progress| {
        // The last second is a part of one, and is in the total alone.
        if let Some(full) = full.take() {
            // A reader that has gone away is told of at the end.
            drop(say(&full.sent_line()));
        }
        if window.add(progress.second) >= every {
            full = Some(std::mem::take(&mut window));
        }
    })?;
    for (reason, count) in &found.errors {
        note(&format!("{count} records: {reason}"));
    }
    let (bytes, seconds) = (found.totals.acknowledged_bytes, found.steady_s);
    say(&perf::sent_total(&found.publish, bytes, seconds, ""))?;
    if found.settled.count > 0 {
        // Whatever the first records took is left out, so the rest had what is left of the time.
        let share = found.settled.count as f64 / found.publish.count.max(1) as f64;
        #[allow(clippy::cast_possible_truncation, reason = "a share of bytes")]
        let bytes = (bytes as f64 * share) as u64;
        let seconds = seconds - found.settled_after_s;
        say(&perf::sent_total(&found.settled, bytes, seconds, " steady state"))?;
    }
    if args.print_metrics {
        say(&format!("\n{}", text::report(&found)))?;
    }
    ensure!(found.errors.is_empty(), "the broker rejected records");
    Ok(())
}

#[derive(Args)]
pub(crate) struct ConsumerPerfArgs {
    #[command(flatten)]
    server: ServerArgs,
    /// The topic to read.
    #[arg(long)]
    topic: String,
    /// The number of records to read.
    #[arg(long, alias = "messages")]
    num_records: u64,
    /// Start at the end of the topic instead of at its first record.
    #[arg(long)]
    from_latest: bool,
    /// The maximum time to wait for a record, in ms.
    #[arg(long, value_name = "MS", default_value_t = 10_000)]
    timeout: u64,
    /// The maximum bytes per partition in one fetch response.
    #[arg(long, value_name = "BYTES", default_value_t = 1 << 20)]
    fetch_size: i32,
    /// The consumer group, which resumes at its committed offsets [default: a temporary group].
    #[arg(long)]
    group: Option<String>,
    /// How the consumer gets its partitions.
    #[arg(long, default_value = "group")]
    assignment: AssignmentMode,
    /// Accepted but ignored: the kernel chooses the buffer size.
    #[arg(long, value_name = "BYTES")]
    socket_buffer_size: Option<u64>,
    /// Print statistics at each interval instead of a total.
    #[arg(long)]
    show_detailed_stats: bool,
    /// The time between progress lines in ms, rounded to whole seconds.
    #[arg(long, value_name = "MS", default_value_t = 5000)]
    reporting_interval: u64,
    /// The format of timestamps, which are in UTC.
    #[arg(long, default_value = "yyyy-MM-dd HH:mm:ss:SSS")]
    date_format: String,
    /// Omit the header line.
    #[arg(long)]
    hide_header: bool,
    /// Print the full report at the end.
    #[arg(long)]
    print_metrics: bool,
}

pub(crate) fn consumer_command(args: &ConsumerPerfArgs) -> Result<()> {
    let properties = args.server.properties()?;
    let plan = Plan {
        topic: Some(args.topic.clone()),
        producers: 0,
        warmup_s: 0.0,
        duration_s: 1e7,
        records_max: Some(args.num_records),
        reads_from_end: args.from_latest,
        patience_s: args.timeout as f64 / 1e3,
        partition_fetch_bytes: args.fetch_size,
        assignment: args.assignment,
        group_id: args.group.clone(),
        ..Plan::default()
    };
    let begun = SystemTime::now();
    perf::date(begun, &args.date_format)?;
    if !args.hide_header {
        say(&perf::read_header(args.show_detailed_stats))?;
    }
    let stop = stop_flag()?;
    let every = args.reporting_interval.div_ceil(1000).max(1);
    let (mut all, mut last, mut seconds) = (Counts::default(), Counts::default(), 0);
    let found = run::run(&args.server.target(&properties)?, &plan, &stop, |progress| {
        last.add(&progress.second.counts);
        seconds += 1;
        if args.show_detailed_stats && seconds == every {
            all.add(&last);
            let time = perf::date(SystemTime::now(), &args.date_format).unwrap_or_default();
            // A reader that has gone away is told of at the end.
            drop(say(&format!("{time}, 0, {}", perf::read_figures(&all, &last, seconds as f64))));
            (last, seconds) = (Counts::default(), 0);
        }
    })?;
    for (reason, count) in &found.errors {
        note(&format!("{count} times: {reason}"));
    }
    if found.totals.received < args.num_records {
        note(&format!(
            "WARNING: Exiting before consuming the expected number of records: timeout ({} ms) exceeded. You can use \
             the --timeout option to increase the timeout.",
            args.timeout
        ));
    }
    if !args.show_detailed_stats {
        let (seconds, total) = perf::read_total(&found);
        let ended = begun + std::time::Duration::from_secs_f64(seconds);
        let times = [begun, ended].map(|at| perf::date(at, &args.date_format));
        let [begun, ended] = times;
        say(&format!("{}, {}, {total}", begun?, ended?))?;
    }
    if args.print_metrics {
        say(&format!("\n{}", text::report(&found)))?;
    }
    Ok(())
}

#[derive(Args)]
pub(crate) struct EndToEndArgs {
    /// The arguments of older versions of Kafka's tool: BROKERS TOPIC RECORDS ACKS BYTES
    /// [CONFIG-FILE].
    #[arg(num_args = 5..=6, conflicts_with_all = ["bootstrap_server", "topic", "num_records", "producer_acks", "record_size"])]
    positional: Vec<String>,
    /// A comma-separated list of brokers, as HOST:PORT.
    #[arg(long, value_name = "HOST:PORT", required_unless_present = "positional")]
    bootstrap_server: Option<String>,
    /// The topic. It is created with one partition if it does not exist.
    #[arg(long, required_unless_present = "positional")]
    topic: Option<String>,
    /// The number of records, which are sent one at a time.
    #[arg(long, required_unless_present = "positional")]
    num_records: Option<u64>,
    /// The acks setting: 1 or all.
    #[arg(long, required_unless_present = "positional")]
    producer_acks: Option<String>,
    /// The size of a record's value in bytes.
    #[arg(long, required_unless_present = "positional")]
    record_size: Option<usize>,
    /// A client properties file.
    #[arg(long, value_name = "FILE")]
    command_config: Option<PathBuf>,
    /// The size of a record's key in bytes. By default, records have no key.
    #[arg(long)]
    record_key_size: Option<usize>,
    /// The number of headers per record.
    #[arg(long, default_value_t = 0)]
    num_headers: usize,
    /// The size of a header's key in bytes.
    #[arg(long, default_value_t = 0)]
    record_header_key_size: usize,
    /// The size of a header's value in bytes, or -1 for null.
    #[arg(long, default_value_t = 0, allow_hyphen_values = true)]
    record_header_size: i64,
}

/// Which records are printed individually, as in Kafka's tool.
const REPORTED_EVERY: u64 = 1000;

pub(crate) fn end_to_end_command(args: &EndToEndArgs) -> Result<()> {
    let old = |at: usize| args.positional.get(at).cloned();
    let number =
        |text: &str| text.parse::<u64>().with_context(|| format!("expected a number, got {text}"));
    let bootstrap = args.bootstrap_server.clone().or(old(0)).context("--bootstrap-server")?;
    let topic = args.topic.clone().or(old(1)).context("--topic")?;
    let count = args.num_records.map_or_else(|| number(&old(2).unwrap_or_default()), Ok)?;
    let acks = args.producer_acks.clone().or(old(3)).context("--producer-acks")?;
    let bytes = match args.record_size {
        Some(bytes) => bytes,
        None => usize::try_from(number(&old(4).unwrap_or_default())?)?,
    };
    let config = args.command_config.clone().or(old(5).map(PathBuf::from));
    let security = config.as_deref().map(read_security).transpose()?.unwrap_or_default();
    let target = Target { bootstrap, security, ..Target::default() };
    let records = Records {
        count,
        acks: if acks == "all" { -1 } else { acks.parse().context("--producer-acks")? },
        value_bytes: bytes,
        key_bytes: args.record_key_size,
        headers: args.num_headers,
        header_key_bytes: args.record_header_key_size,
        header_value_bytes: usize::try_from(args.record_header_size).ok(),
    };
    let mut times = end_to_end(&target, &topic, records, |index, took| {
        if index % REPORTED_EVERY == 0 {
            // A reader that has gone away is told of at the end.
            drop(say(&format!("{index}\t{}", took as f64 / 1e6)));
        }
    })?;
    ensure!(!times.is_empty(), "the number of records must be above 0");
    let mean = times.iter().sum::<u64>() as f64 / times.len() as f64 / 1e6;
    times.sort_unstable();
    let at = |share: usize| times[times.len() * share / 1000] / 1_000_000;
    say(&format!("Avg latency: {mean:.4} ms"))?;
    say(&format!("Percentiles: 50th = {}, 99th = {}, 99.9th = {}", at(500), at(990), at(999)))
}
