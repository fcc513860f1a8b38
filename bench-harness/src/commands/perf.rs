//! The `producer-perf`, `consumer-perf` and `end-to-end` commands, which use the flags and output
//! formats of Kafka's tools.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::SystemTime;

use anyhow::{Context as _, Result, ensure};
use clap::Args;
use millrace_bench::perf::end_to_end::{Records, end_to_end};
use millrace_bench::perf::{self, Window};
use millrace_bench::run::recorder::Counts;
use millrace_bench::run::{self, Target, text};
use millrace_bench::security::{properties_of, read_security, security_of};
use millrace_load::plan::content::{Content, Sizes};
use millrace_load::plan::schedule::Step;
use millrace_load::plan::{AssignmentMode, Pace, Plan};
use millrace_text::units;

use super::run::stop_flag;
use crate::print_line;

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
        let mut properties =
            self.command_config.as_deref().map(properties_of).transpose()?.unwrap_or_default();
        properties.extend(super::pairs(&self.command_property)?);
        Ok(properties)
    }

    fn target(&self, properties: &BTreeMap<String, String>) -> Result<Target> {
        let bootstrap = self.bootstrap_server.as_ref().or(properties.get("bootstrap.servers"));
        let bootstrap = bootstrap.context("--bootstrap-server is required")?.clone();
        Ok(Target { bootstrap, security: security_of(properties)?, ..Target::default() })
    }
}

/// Prints a remark on standard error, because scripts parse the figures on standard output.
#[allow(clippy::print_stderr, reason = "standard output is reserved for the figures")]
fn print_stderr(text: &str) {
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
    #[arg(long, group = "payload", value_parser = units::bytes::<usize>)]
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
    #[arg(long, value_name = "MS", value_parser = units::millis::<f64>)]
    transaction_duration_ms: Option<f64>,
    /// The number of initial records to exclude from a second, steady-state summary.
    #[arg(long, default_value_t = 0)]
    warmup_records: u64,
    /// The time between progress lines in ms, rounded to whole seconds.
    #[arg(long, value_name = "MS", default_value_t = 5000, value_parser = units::millis::<u64>)]
    reporting_interval: u64,
    /// Print the full report at the end.
    #[arg(long)]
    print_metrics: bool,
}

impl ProducerPerfArgs {
    /// Translates the flags and producer properties of Kafka's tool into a plan.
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

        // The record count ends the run, so the duration is effectively unlimited.
        let mut plan = Plan {
            topic: Some(self.topic.clone()),
            // A new topic gets the broker's default number of partitions.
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
            print_stderr(&format!("{name} is ignored"));
        }
        Ok(plan)
    }
}

pub(crate) fn producer_command(args: &ProducerPerfArgs) -> Result<()> {
    let properties = args.server.properties()?;
    let plan = args.plan(&properties)?;
    let stop = stop_flag()?;

    let interval_s = args.reporting_interval.div_ceil(1000).max(1);
    let mut window = Window::default();
    let mut completed = None::<Window>;
    let result = run::run(&args.server.target(&properties)?, &plan, &stop, |progress| {
        // A line is printed one second late, because the last second is partial and only
        // counts toward the total.
        if let Some(completed) = completed.take() {
            // A write error is reported by the summary, which fails in the same way.
            drop(print_line(&completed.sent_line()));
        }
        if window.add(progress.second) >= interval_s {
            completed = Some(std::mem::take(&mut window));
        }
    })?;

    for (reason, count) in &result.errors {
        print_stderr(&format!("{count} records: {reason}"));
    }

    let bytes = result.totals.acknowledged_bytes;
    let seconds = result.steady_s;
    print_line(&perf::sent_total(&result.publish, bytes, seconds, ""))?;
    if result.settled.count > 0 {
        // The steady state excludes the bytes and the time of the warm-up records.
        let share = result.settled.count as f64 / result.publish.count.max(1) as f64;
        #[allow(clippy::cast_possible_truncation, reason = "a share of bytes")]
        let bytes = (bytes as f64 * share) as u64;
        let seconds = seconds - result.settled_after_s;
        print_line(&perf::sent_total(&result.settled, bytes, seconds, " steady state"))?;
    }

    if args.print_metrics {
        print_line(&format!("\n{}", text::report(&result)))?;
    }
    ensure!(result.errors.is_empty(), "the broker rejected records");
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
    #[arg(long, value_name = "MS", default_value_t = 10_000, value_parser = units::millis::<u64>)]
    timeout: u64,
    /// The maximum bytes per partition in one fetch response.
    #[arg(long, value_name = "BYTES", default_value_t = 1 << 20, value_parser = units::bytes::<i32>)]
    fetch_size: i32,
    /// The consumer group, which resumes at its committed offsets [default: a temporary group].
    #[arg(long)]
    group: Option<String>,
    /// How the consumer gets its partitions.
    #[arg(long, default_value = "group", value_parser = super::choices::assignment_parser())]
    assignment: AssignmentMode,
    /// Accepted but ignored: the kernel chooses the buffer size.
    #[arg(long, value_name = "BYTES", value_parser = units::bytes::<u64>)]
    socket_buffer_size: Option<u64>,
    /// Print statistics at each interval instead of a total.
    #[arg(long)]
    show_detailed_stats: bool,
    /// The time between progress lines in ms, rounded to whole seconds.
    #[arg(long, value_name = "MS", default_value_t = 5000, value_parser = units::millis::<u64>)]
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
    // The record count or the timeout ends the run, so the duration is effectively unlimited.
    let plan = Plan {
        topic: Some(args.topic.clone()),
        producers: 0,
        warmup_s: 0.0,
        duration_s: 1e7,
        records_max: Some(args.num_records),
        reads_from_end: args.from_latest,
        idle_timeout_s: args.timeout as f64 / 1e3,
        partition_fetch_bytes: args.fetch_size,
        assignment: args.assignment,
        group_id: args.group.clone(),
        ..Plan::default()
    };

    let started = SystemTime::now();
    // An invalid date format fails here, before the run.
    perf::date(started, &args.date_format)?;
    if !args.hide_header {
        print_line(&perf::read_header(args.show_detailed_stats))?;
    }

    let stop = stop_flag()?;
    let interval_s = args.reporting_interval.div_ceil(1000).max(1);
    let mut total = Counts::default();
    let mut interval = Counts::default();
    let mut seconds = 0;
    let result = run::run(&args.server.target(&properties)?, &plan, &stop, |progress| {
        interval.add(&progress.second.counts);
        seconds += 1;
        if args.show_detailed_stats && seconds == interval_s {
            total.add(&interval);
            let time = perf::date(SystemTime::now(), &args.date_format).unwrap_or_default();
            // A progress callback cannot fail, so a write error is ignored.
            drop(print_line(&format!(
                "{time}, 0, {}",
                perf::read_figures(&total, &interval, seconds as f64)
            )));
            interval = Counts::default();
            seconds = 0;
        }
    })?;

    for (reason, count) in &result.errors {
        print_stderr(&format!("{count} times: {reason}"));
    }
    if result.totals.received < args.num_records {
        print_stderr(&format!(
            "WARNING: Exiting before consuming the expected number of records: timeout ({} ms) exceeded. You can use \
             the --timeout option to increase the timeout.",
            args.timeout
        ));
    }

    if !args.show_detailed_stats {
        let (seconds, total) = perf::read_total(&result);
        let ended = started + std::time::Duration::from_secs_f64(seconds);
        let start_time = perf::date(started, &args.date_format)?;
        let end_time = perf::date(ended, &args.date_format)?;
        print_line(&format!("{start_time}, {end_time}, {total}"))?;
    }

    if args.print_metrics {
        print_line(&format!("\n{}", text::report(&result)))?;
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
    #[arg(long, required_unless_present = "positional", value_parser = units::bytes::<usize>)]
    record_size: Option<usize>,
    /// A client properties file.
    #[arg(long, value_name = "FILE")]
    command_config: Option<PathBuf>,
    /// The size of a record's key in bytes. By default, records have no key.
    #[arg(long, value_parser = units::bytes::<usize>)]
    record_key_size: Option<usize>,
    /// The number of headers per record.
    #[arg(long, default_value_t = 0)]
    num_headers: usize,
    /// The size of a header's key in bytes.
    #[arg(long, default_value_t = 0, value_parser = units::bytes::<usize>)]
    record_header_key_size: usize,
    /// The size of a header's value in bytes, or -1 for null.
    #[arg(long, default_value_t = 0, allow_hyphen_values = true, value_parser = units::bytes::<i64>)]
    record_header_size: i64,
}

/// One record in this many is printed individually, as in Kafka's tool.
const REPORTED_EVERY: u64 = 1000;

pub(crate) fn end_to_end_command(args: &EndToEndArgs) -> Result<()> {
    // The positional form is BROKERS TOPIC RECORDS ACKS BYTES [CONFIG-FILE].
    let positional = |index: usize| args.positional.get(index).cloned();
    let number =
        |text: &str| text.parse::<u64>().with_context(|| format!("expected a number, got {text}"));
    let bootstrap =
        args.bootstrap_server.clone().or(positional(0)).context("--bootstrap-server")?;
    let topic = args.topic.clone().or(positional(1)).context("--topic")?;
    let count = args.num_records.map_or_else(|| number(&positional(2).unwrap_or_default()), Ok)?;
    let acks = args.producer_acks.clone().or(positional(3)).context("--producer-acks")?;
    let bytes = match args.record_size {
        Some(bytes) => bytes,
        None => usize::try_from(number(&positional(4).unwrap_or_default())?)?,
    };

    let config = args.command_config.clone().or(positional(5).map(PathBuf::from));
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

    let mut latencies_ns = end_to_end(&target, &topic, records, |index, elapsed| {
        if index % REPORTED_EVERY == 0 {
            // A write error is reported by the summary, which fails in the same way.
            drop(print_line(&format!("{index}\t{}", elapsed as f64 / 1e6)));
        }
    })?;

    ensure!(!latencies_ns.is_empty(), "the number of records must be above 0");
    let mean = latencies_ns.iter().sum::<u64>() as f64 / latencies_ns.len() as f64 / 1e6;
    latencies_ns.sort_unstable();
    let quantile_ms =
        |per_mille: usize| latencies_ns[latencies_ns.len() * per_mille / 1000] / 1_000_000;
    print_line(&format!("Avg latency: {mean:.4} ms"))?;
    print_line(&format!(
        "Percentiles: 50th = {}, 99th = {}, 99.9th = {}",
        quantile_ms(500),
        quantile_ms(990),
        quantile_ms(999)
    ))
}
