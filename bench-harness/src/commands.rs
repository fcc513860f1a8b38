//! Commands that measure any broker by its address, and the flags they share.

pub(crate) mod backfill;
pub(crate) mod budgets;
mod choices;
pub(crate) mod cluster;
pub(crate) mod compare;
pub(crate) mod fleet;
pub(crate) mod headline;
pub(crate) mod help;
pub(crate) mod max;
pub(crate) mod mirror;
pub(crate) mod output;
pub(crate) mod overload;
pub(crate) mod perf;
pub(crate) mod returning;
pub(crate) mod round_trips;
pub(crate) mod run;
pub(crate) mod sessions;
pub(crate) mod synced;
pub(crate) mod table;
mod target;
pub(crate) mod tier;
mod workload_file;

use std::convert::identity;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, bail, ensure};
use clap::Args;
use millrace_bench::run::recording::record_trace;
use millrace_bench::run::text::plan_line;
use millrace_bench::run::{validate, validate_topics};
use millrace_load::plan::content::{Content, Sizes, check_log};
use millrace_load::plan::fault::Fault;
use millrace_load::plan::headers::Headers;
use millrace_load::plan::keys::Keys;
use millrace_load::plan::schedule::{Arrivals, Step};
use millrace_load::plan::trace::Trace;
use millrace_load::plan::{AssignmentMode, Client, Pace, Plan, codec_named};
use millrace_load::workloads;
use millrace_load::workloads::Load;
use millrace_text::units;
use target::TargetArgs;
use workload_file::WorkloadFile;

use crate::{print_line, warn};

/// The flags that override a workload's settings.
#[derive(Args, Clone, Debug, Default)]
pub(crate) struct PlanArgs {
    /// The clients that generate the load. Stock clients use consumer groups and their default
    /// settings [default: built-in].
    #[arg(long, value_parser = choices::client_parser())]
    client: Option<Client>,
    /// Send the lines of this log file as records, from its first 64 MiB.
    #[arg(long, value_name = "FILE", value_parser = payload_file, conflicts_with_all = ["content", "record_size", "playback"])]
    payload_file: Option<PathBuf>,
    /// The topic to use. It is created if necessary and kept [default: a temporary topic].
    #[arg(long)]
    topic: Option<String>,
    /// The number of partitions of a new topic [default: 6].
    #[arg(long)]
    partitions: Option<i32>,
    /// Divide the partitions, the producers and the consumers among this many temporary topics
    /// [default: 1].
    #[arg(long, conflicts_with = "topic")]
    topics: Option<usize>,
    /// The replication factor of a new topic [default: the broker's default].
    #[arg(long)]
    replicas: Option<i16>,
    /// A setting of a new topic. Can be repeated.
    #[arg(long, value_name = "KEY=VALUE")]
    topic_config: Vec<String>,
    /// The number of producers, each with its own connections [default: 4].
    #[arg(long)]
    producers: Option<usize>,
    /// Let each producer write to one partition only.
    #[arg(long, conflicts_with = "keys")]
    pin_producers: bool,
    /// The number of consumers that share the partitions in each group [default: 1].
    #[arg(long)]
    consumers: Option<usize>,
    /// The number of consumer groups. Each group reads every record [default: 1].
    #[arg(long)]
    groups: Option<usize>,
    /// How the built-in consumers get their partitions [default: manual].
    #[arg(long, value_parser = choices::assignment_parser())]
    assignment: Option<AssignmentMode>,
    /// The open-loop rate in records per second, or in bytes per second such as 50MB. `max` runs a
    /// closed loop at the broker's pace [default: 10000].
    #[arg(long)]
    rate: Option<String>,
    /// A sequence of rates as RATE:SECONDS,..., which also sets the duration. A rate of 0 is a
    /// pause.
    #[arg(long, conflicts_with_all = ["rate", "duration"])]
    steps: Option<String>,
    /// The arrival pattern: constant, poisson or burst:COUNT [default: constant].
    #[arg(long)]
    arrivals: Option<String>,
    /// The measured time in seconds [default: 30 of `run`, 10 of each run of `max` and `compare`].
    #[arg(long, value_parser = units::seconds::<f64>)]
    duration: Option<f64>,
    /// The maximum number of records, including the warm-up.
    #[arg(long)]
    records: Option<u64>,
    /// Start the last group after this fraction of the run (0 to 1), from the run's first record,
    /// to measure catching up or a backfill [default: 0].
    #[arg(long, value_name = "SHARE")]
    late: Option<f64>,
    /// The record content: access, syslog, json or json-access lines, random bytes, the lines of
    /// @FILE, whole:FILE as one payload, or random:SHARE:COUNT for COUNT payloads that end with
    /// zeros [default: json].
    #[arg(long, value_parser = content)]
    content: Option<Content>,
    /// The record size in bytes: 1000, a range (100-2000), a weighted mix (200:80,5000:20) or
    /// `line` [default: 1000].
    #[arg(long)]
    record_size: Option<Sizes>,
    /// The number of distinct keys and their skew, as COUNT or COUNT:ZIPF-EXPONENT. 0 means no keys
    /// [default: 0].
    #[arg(long)]
    keys: Option<Keys>,
    /// The number of headers per record and their value size, as COUNT or COUNT:BYTES [default: 0].
    #[arg(long)]
    headers: Option<Headers>,
    /// How long a batch waits for more records, in ms [default: 5].
    #[arg(long, value_name = "MS", value_parser = units::millis::<f64>)]
    linger: Option<f64>,
    /// The maximum batch size in bytes. 0 sends one record per batch [default: 16384].
    #[arg(long, value_name = "BYTES", value_parser = units::bytes::<usize>)]
    batch_size: Option<usize>,
    /// The maximum number of requests in flight per connection [default: 5].
    #[arg(long)]
    in_flight: Option<usize>,
    /// The compression codec: none, gzip, snappy, lz4 or zstd [default: none].
    #[arg(long, alias = "compression")]
    codec: Option<String>,
    /// The acks setting: 0, 1 or all [default: all].
    #[arg(long, allow_hyphen_values = true)]
    acks: Option<String>,
    /// Use transactions, and commit after this many records per producer.
    #[arg(long, value_name = "COUNT")]
    transaction_records: Option<u64>,
    /// Replay the timing, sizes and keys of a trace written by `record`.
    #[arg(long, value_name = "FILE", conflicts_with_all = ["rate", "steps", "duration", "record_size", "keys"])]
    playback: Option<PathBuf>,
    /// The playback speed factor [default: 1].
    #[arg(long, requires = "playback")]
    speed: Option<f64>,
    /// The number of producer threads, and of consumer threads [default: 1].
    #[arg(long)]
    threads: Option<usize>,
    /// Warm up until the target reaches a steady state, for at most this many seconds.
    #[arg(long, value_name = "SECONDS", value_parser = units::seconds::<f64>)]
    until_stable: Option<f64>,
    /// Warm up a JVM on this machine until its CPU time per GB stops falling, for at most this
    /// many seconds. 0 skips this [default: 300].
    #[arg(long, value_name = "SECONDS", value_parser = units::seconds::<u32>)]
    jvm_warmup: Option<u32>,
    /// Inject a fault a third of the way through the run: rebalance (a consumer leaves its group for
    /// the next third), kill, halt:MS (pause), cold (evict the logs from the page cache) or full:MB
    /// (leave this much disk space for the next third). All but the first need `--target millrace` or
    /// `--target kafka`.
    #[arg(long)]
    fault: Option<Fault>,
    /// Count the target's system calls with `perf`, which slows it slightly.
    #[arg(long)]
    syscalls: bool,
}

/// The one workload of `run` or `max`.
#[derive(Args, Clone, Debug, Default)]
pub(crate) struct WorkloadArgs {
    /// A workload listed by `workloads`, or a YAML file. Other flags override its settings.
    #[arg(short, long, value_name = "NAME|FILE")]
    workload: Option<String>,
}

impl WorkloadArgs {
    /// Returns the files that the workload and its final `plan` read.
    fn inputs(&self, plan: &Plan) -> Vec<PathBuf> {
        load_inputs(self.workload.as_slice(), [plan])
    }

    /// Returns the workload's plan, or the default plan. See [`load_named`] for `timing`.
    pub(crate) fn plan(&self, overrides: &PlanArgs, timing: impl Fn(Plan) -> Plan) -> Result<Plan> {
        match &self.workload {
            Some(name) => Ok(load_named(name, overrides, timing)?.plan),
            None => Ok(timing(Plan::default())),
        }
    }
}

/// Returns the workload files among `names`, and the payloads and traces of `plans`.
fn load_inputs<'a>(names: &[String], plans: impl IntoIterator<Item = &'a Plan>) -> Vec<PathBuf> {
    let files = names.iter().filter(|name| workloads::named(name).is_none());
    let mut inputs: Vec<_> = files.map(PathBuf::from).collect();
    for plan in plans {
        if let Content::File(path) | Content::Parts(path, _) | Content::Whole(path) = &plan.content
        {
            inputs.push(path.clone());
        }
        if let Pace::Trace { path, .. } = &plan.pace {
            inputs.push(path.clone());
        }
    }
    inputs
}

/// Returns the workload with this name, or in this file. `timing` gives a plan the command's
/// default warm-up and duration, which a file can override. The caller applies `overrides`.
pub(crate) fn load_named(
    name: &str,
    overrides: &PlanArgs,
    timing: impl Fn(Plan) -> Plan,
) -> Result<Load> {
    load_for(own_cpus(), name, overrides, timing)
}

fn own_cpus() -> usize {
    std::thread::available_parallelism().map_or(1, std::num::NonZero::get)
}

/// Like [`load_named`], for brokers on machines with this many CPUs.
fn load_for(
    cpus: usize,
    name: &str,
    overrides: &PlanArgs,
    timing: impl Fn(Plan) -> Plan,
) -> Result<Load> {
    if let Some(workload) = workloads::named(name) {
        let load = workload.load(cpus);
        return Ok(Load { plan: timing(load.plan), ..load });
    }

    let path = Path::new(name);
    ensure!(
        path.exists(),
        "unknown workload {name}, and no such file; run `millrace-bench workloads` for a list"
    );
    let read = || -> Result<Load> {
        let file = WorkloadFile::read(path, overrides)?;
        // The default timing can depend on the file's settings, so the file is applied twice.
        let Plan { warmup_s, duration_s, .. } = timing(file.over(Plan::default())?);
        let plan = file.over(Plan { warmup_s, duration_s, ..Plan::default() })?;
        let stem = path.file_stem().unwrap_or_default().to_string_lossy().into_owned();
        Ok(Load { name: file.name.unwrap_or(stem), description: file.description, plan })
    };
    read().with_context(|| format!("cannot read the workload {name}"))
}

#[derive(Args)]
pub(crate) struct WorkloadsArgs {
    /// The workloads to describe [default: all named ones].
    #[arg(value_name = "NAME|FILE")]
    workloads: Vec<String>,
}

pub(crate) fn workloads_command(args: &WorkloadsArgs) -> Result<()> {
    let mut names: Vec<&str> = args.workloads.iter().map(String::as_str).collect();
    if names.is_empty() {
        names = workloads::listed().map(|workload| workload.name).collect();
    }

    let mut descriptions = Vec::new();
    for name in names {
        let load = load_named(name, &PlanArgs::default(), identity)?;
        validate(&load.plan).with_context(|| format!("invalid workload {name}"))?;

        let Plan { warmup_s, duration_s, .. } = load.plan;
        let timing = format!("`run` measures {duration_s} s after a warm-up of {warmup_s} s");
        let payload = format!("payload: {}", describe_content(&load.plan.content));
        let mut lines = vec![load.name, load.description, plan_line(&load.plan), payload, timing];
        lines.retain(|line| !line.is_empty());
        descriptions.push(lines.join("\n  "));
    }
    print_line(&descriptions.join("\n\n"))
}

fn describe_content(content: &Content) -> String {
    match content {
        Content::Access | Content::Syslog => "generated log lines".to_owned(),
        Content::Json | Content::JsonAccess => "generated JSON lines".to_owned(),
        Content::Random => "random bytes".to_owned(),
        Content::Numbers => "consecutive integers".to_owned(),
        Content::File(path) => format!("the lines of {}", path.display()),
        Content::Parts(path, _) => format!("the parts of {}", path.display()),
        Content::Whole(path) => format!("all of {}", path.display()),
        Content::PartlyRandom { per_mille, count } => {
            format!("a pool of {count} with {} % random bytes", f64::from(*per_mille) / 10.0)
        }
    }
}

/// A smaller payload file repeats within a batch of librdkafka's default size.
const PAYLOAD_BYTES_MIN: usize = 1_000_000;

const SMALL_PAYLOAD_WARNING: &str =
    "the payload file is smaller than 1 MB, so its lines repeat and may compress too well";

/// Parses `--content`, and warns if it names a small file. The run reports an unreadable one.
fn content(text: &str) -> Result<Content> {
    let content = text.parse::<Content>().map_err(anyhow::Error::msg)?;

    if let Content::File(path) = &content
        && let Ok(metadata) = path.metadata()
        && metadata.is_file()
        && metadata.len() < PAYLOAD_BYTES_MIN as u64
    {
        warn(SMALL_PAYLOAD_WARNING);
    }
    Ok(content)
}

/// Parses `--payload-file`. It checks the file's content, and warns if it is small.
fn payload_file(text: &str) -> Result<PathBuf> {
    if check_log(Path::new(text))? < PAYLOAD_BYTES_MIN {
        warn(SMALL_PAYLOAD_WARNING);
    }
    Ok(text.into())
}

#[derive(Args)]
pub(crate) struct RecordArgs {
    #[command(flatten)]
    target: TargetArgs,
    /// The topic to record.
    #[arg(long)]
    topic: String,
    /// Record the traffic of this many most recent seconds.
    #[arg(long, value_name = "SECONDS", default_value_t = 60.0, value_parser = units::seconds::<f64>)]
    last: f64,
    /// The maximum number of records.
    #[arg(long, default_value_t = 1_000_000)]
    records: usize,
    /// The output file, for use with `run --playback`.
    file: PathBuf,
}

pub(crate) fn record_command(args: &RecordArgs) -> Result<()> {
    ensure!((0.0..=1e9).contains(&args.last), "invalid --last: {}", args.last);
    output::check_outputs([&args.file], &args.target.inputs())?;

    let target = args.target.target()?;
    let trace =
        record_trace(&target.bootstrap, &target.security, &args.topic, args.last, args.records)?;
    output::write(&args.file, &trace.text())?;
    let records = trace.entries().len();
    let seconds = trace.seconds();
    print_line(&format!("recorded {records} records over {seconds:.1} s: {}", args.file.display()))
}

/// The flag for the warm-up time.
#[derive(Args, Clone, Copy, Debug, Default)]
pub(crate) struct WarmupArgs {
    /// The warm-up time in whole seconds [default: 5 of `run`, 2 of each run of `max`].
    #[arg(long, value_parser = units::seconds::<f64>)]
    warmup: Option<f64>,
}

impl WarmupArgs {
    /// Returns `base` with this flag applied.
    pub(crate) fn over(self, base: Plan) -> Plan {
        if self.warmup.is_some() && base.late > 0.0 {
            crate::warn("--warmup also changes when the late group starts, and thus its backlog");
        }
        Plan { warmup_s: self.warmup.map_or(base.warmup_s, f64::ceil), ..base }
    }
}

/// Splits each `KEY=VALUE`.
fn pairs(texts: &[String]) -> Result<Vec<(String, String)>> {
    let pair = |text: &String| {
        let (key, value) =
            text.split_once('=').with_context(|| format!("expected KEY=VALUE, got {text}"))?;
        Ok((key.to_owned(), value.to_owned()))
    };
    texts.iter().map(pair).collect()
}

/// Parses a rate in records or bytes per second, and returns it in records per second.
fn rate(text: &str, plan: &Plan) -> Result<f64> {
    let lower = text.trim_end_matches("/s").to_ascii_lowercase();
    let units = [
        ("gb", 1e9),
        ("mb", 1e6),
        ("kb", 1e3),
        ("gib", 1_073_741_824.0),
        ("mib", 1_048_576.0),
        ("kib", 1_024.0),
    ];
    let invalid = || {
        format!("invalid rate {text}: expected records or bytes per second, such as 5000 or 50MB")
    };
    let in_bytes = units.iter().find_map(|(unit, bytes)| Some((lower.strip_suffix(unit)?, *bytes)));
    let rate = match in_bytes {
        Some((count, bytes)) => {
            let count: f64 = count.trim().parse().ok().with_context(invalid)?;
            let pool = millrace_load::plan::content::Pool::new(&plan.content, &plan.sizes)?;
            count * bytes / pool.mean_bytes(plan.stamp_bytes())
        }
        None => lower.parse().ok().with_context(invalid)?,
    };

    if rate > 0.0 && rate < 1e9 {
        Ok(rate)
    } else {
        bail!("invalid rate {text}: it must be above 0 and below 10^9, or `max`")
    }
}

/// Parses `RATE:SECONDS,...`.
fn parse_steps(text: &str, plan: &Plan) -> Result<Vec<Step>> {
    let mut steps = Vec::new();
    for part in text.split(',') {
        let (per_s, seconds) =
            part.split_once(':').with_context(|| format!("expected RATE:SECONDS, got {part}"))?;
        let seconds: f64 = units::seconds(seconds).with_context(|| part.to_owned())?;
        let rate = if per_s == "0" { 0.0 } else { rate(per_s, plan)? };
        steps.push(Step { rate, seconds });
    }
    Ok(steps)
}

fn arrivals(text: &str) -> Result<Arrivals> {
    Ok(match text {
        "constant" => Arrivals::Constant,
        "poisson" => Arrivals::Poisson,
        other => match other.strip_prefix("burst:").map(str::parse) {
            Some(Ok(count)) if count > 0 => Arrivals::Bursts(count),
            Some(_) | None => {
                bail!("--arrivals must be constant, poisson or burst:COUNT, not {other}")
            }
        },
    })
}

impl PlanArgs {
    /// Sets the plan's record sizes, timing and pace from the trace at `path`.
    fn play_back(&self, path: &Path, plan: &mut Plan) -> Result<()> {
        let trace = Trace::read(path)?;
        let speed = self.speed.unwrap_or(1.0);
        ensure!(speed > 0.0 && speed.is_finite(), "--speed must be above 0, got {speed}");

        let (min, max) = trace.bounds();
        let stamp = plan.stamp_bytes();
        // Shorter records are extended to hold their stamp.
        plan.sizes = Sizes::Range(min.max(stamp), max.max(stamp));

        // The extra millisecond includes the last record.
        let seconds = trace.seconds() / speed + 0.001;
        // The warm-up is part of the trace, and takes at most a fifth of it.
        plan.warmup_s = plan.warmup_s.min((seconds / 5.0).floor());
        plan.duration_s = seconds - plan.warmup_s;
        plan.pace = Pace::Trace { path: path.to_owned(), speed };
        Ok(())
    }

    /// Sets the number of topics. Those of a workload file become one if other flags require that.
    fn set_topics(&self, plan: &mut Plan) {
        if let Some(topics) = self.topics {
            plan.topics = topics;
        } else if let Err(error) = validate_topics(plan) {
            warn(&format!("the workload's topics become one topic: {error}"));
            plan.topics = 1;
        }
    }

    /// Returns `base` with these flags applied.
    pub(crate) fn over(&self, base: Plan) -> Result<Plan> {
        let mut plan = base;
        if self.topic.is_some() {
            plan.topic.clone_from(&self.topic);
        }
        plan.topic_configs.extend(pairs(&self.topic_config)?);
        plan.records_max = self.records.or(plan.records_max);
        plan.partitions = self.partitions.unwrap_or(plan.partitions);
        plan.replicas = self.replicas.unwrap_or(plan.replicas);
        plan.producers = self.producers.unwrap_or(plan.producers);
        plan.consumers = self.consumers.unwrap_or(plan.consumers);
        plan.groups = self.groups.unwrap_or(plan.groups);
        plan.assignment = self.assignment.unwrap_or(plan.assignment);
        plan.late = self.late.unwrap_or(plan.late);
        ensure!(
            (0.0..=1.0).contains(&plan.late),
            "--late must be a fraction between 0 and 1, got {}",
            plan.late
        );

        plan.duration_s = self.duration.unwrap_or(plan.duration_s);
        plan.content = self.content.clone().unwrap_or(plan.content);
        plan.sizes = self.record_size.clone().unwrap_or(plan.sizes);
        if let Some(path) = &self.payload_file {
            plan.content = Content::File(path.clone());
            plan.sizes = Sizes::Lines;
        }

        plan.client = self.client.unwrap_or(plan.client);
        plan.pins_producers |= self.pin_producers;
        plan.jvm_warmup_s = self.jvm_warmup.map_or(plan.jvm_warmup_s, f64::from);
        plan.keys = self.keys.unwrap_or(plan.keys);
        plan.linger_ms = self.linger.unwrap_or(plan.linger_ms);
        plan.batch_bytes = self.batch_size.unwrap_or(plan.batch_bytes);
        plan.in_flight = self.in_flight.unwrap_or(plan.in_flight);
        plan.codec = self.codec.as_deref().map_or(plan.codec, str::to_ascii_lowercase);
        ensure!(
            codec_named(&plan.codec).is_some(),
            "unknown codec {}; use none, gzip, snappy, lz4 or zstd",
            plan.codec
        );

        plan.transaction_records = self.transaction_records.unwrap_or(plan.transaction_records);
        plan.threads = self.threads.unwrap_or(plan.threads);
        plan.headers = self.headers.unwrap_or(plan.headers);
        plan.until_stable_s = self.until_stable.unwrap_or(plan.until_stable_s);
        plan.fault = self.fault.or(plan.fault);
        plan.counts_calls |= self.syscalls;
        self.set_topics(&mut plan);

        if let Some(text) = &self.arrivals {
            plan.arrivals = arrivals(text)?;
        }
        if let Some(text) = &self.acks {
            plan.acks = if text == "all" { -1 } else { text.parse().context("--acks")? };
        }

        // A rate in bytes depends on the record size and content, which are set by now.
        match (self.rate.as_deref(), &self.steps) {
            (Some("max"), _) => plan.pace = Pace::Closed,
            (Some(text), _) => {
                let rate = rate(text, &plan)?;
                plan.pace = Pace::constant(rate);
            }
            (None, Some(text)) => {
                let steps = parse_steps(text, &plan)?;
                let total_s: f64 = steps.iter().map(|step| step.seconds).sum();
                plan.duration_s = (total_s - plan.warmup_s).max(0.0);
                plan.pace = Pace::Open(steps);
            }
            (None, None) => {}
        }
        if let Some(path) = &self.playback {
            self.play_back(path, &mut plan)?;
        }

        for (flag, seconds) in [("--warmup", plan.warmup_s), ("--duration", plan.duration_s)] {
            if !(0.0..=1e7).contains(&seconds) {
                bail!("{flag} must be between 0 and 10,000,000 seconds, got {seconds}");
            }
        }
        Ok(plan)
    }
}
