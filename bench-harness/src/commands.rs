//! Commands that measure any broker by its address, and the flags they share.

pub(crate) mod cluster;
pub(crate) mod compare;
pub(crate) mod max;
pub(crate) mod perf;
pub(crate) mod returning;
pub(crate) mod round_trips;
pub(crate) mod run;
pub(crate) mod synced;

use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, bail, ensure};
use clap::Args;
use millrace_bench::run::Target;
use millrace_bench::run::content::{Content, Sizes};
use millrace_bench::run::fault::Fault;
use millrace_bench::run::headers::Headers;
use millrace_bench::run::keys::Keys;
use millrace_bench::run::schedule::{Arrivals, Step};
use millrace_bench::run::setup::{Pace, Plan};
use millrace_bench::run::text::plan_line;
use millrace_bench::run::trace::Trace;
use millrace_bench::security::Security;
use millrace_bench::versus::Load;
use millrace_bench::workloads;

use crate::say;

/// Which broker.
#[derive(Args, Clone, Debug)]
pub(crate) struct TargetArgs {
    /// The broker's HOST:PORT; of a cluster, any node's.
    #[arg(long, alias = "bootstrap-server", value_name = "HOST:PORT")]
    pub(crate) bootstrap: String,
    /// Properties of Kafka's clients that say how to connect: security.protocol, ssl.*, sasl.*.
    #[arg(long, value_name = "FILE")]
    command_config: Option<PathBuf>,
    /// What reports call it.
    #[arg(long, default_value = "")]
    name: String,
    /// Its process on this machine; by default the one that listens there.
    #[arg(long)]
    pid: Option<u32>,
}

impl TargetArgs {
    pub(crate) fn target(&self) -> Result<Target> {
        let security = self.command_config.as_deref().map(Security::read).transpose()?;
        Ok(Target {
            name: self.name.clone(),
            bootstrap: self.bootstrap.clone(),
            security: security.unwrap_or_default(),
            pid: self.pid,
            own: None,
        })
    }
}

/// What is done. Without a value, the workload's counts.
#[derive(Args, Clone, Debug, Default)]
pub(crate) struct PlanArgs {
    /// An existing topic, or the name of a new one that stays; by default a new one that is deleted.
    #[arg(long)]
    topic: Option<String>,
    /// Partitions of a new topic [default: 6].
    #[arg(long)]
    partitions: Option<i32>,
    /// Replicas of a new topic; by default the broker's.
    #[arg(long)]
    replicas: Option<i16>,
    /// A setting of a new topic; may be repeated.
    #[arg(long, value_name = "KEY=VALUE")]
    topic_config: Vec<String>,
    /// Producers, each with connections of its own [default: 4].
    #[arg(long)]
    producers: Option<usize>,
    /// Consumers of each group, among whom partitions are shared [default: 1].
    #[arg(long)]
    consumers: Option<usize>,
    /// How often everything is read [default: 1].
    #[arg(long)]
    groups: Option<usize>,
    /// Records a second, or bytes as in 50MB, by a schedule that the broker cannot slow down; `max` sends as fast as
    /// answers come (closed loop) [default: 10000].
    #[arg(long)]
    rate: Option<String>,
    /// Rates one after the other, RATE:SECONDS,...; 0 is a pause. They are the run's length.
    #[arg(long, conflicts_with_all = ["rate", "duration"])]
    steps: Option<String>,
    /// How records arrive: constant, poisson or burst:COUNT [default: constant].
    #[arg(long)]
    arrivals: Option<String>,
    /// Seconds that count [default: 30 of `run`, 10 of each run of `max` and `compare`].
    #[arg(long)]
    duration: Option<f64>,
    /// The most records, warm-up included.
    #[arg(long)]
    records: Option<u64>,
    /// The share of the load, 0 to 1, after which the last group begins to read, from where the run began: a backlog,
    /// or beside other groups a backfill [default: 0].
    #[arg(long, value_name = "SHARE")]
    late: Option<f64>,
    /// What records hold: access, syslog or json lines, random bytes, or the lines of @FILE [default: json].
    #[arg(long)]
    content: Option<Content>,
    /// Bytes of a record: 1000, 100-2000, 200:80,5000:20 (with weights), or `line` [default: 1000].
    #[arg(long)]
    record_size: Option<Sizes>,
    /// Different keys, and how unevenly they are used: COUNT or COUNT:ZIPF-EXPONENT; 0 for none [default: 0].
    #[arg(long)]
    keys: Option<Keys>,
    /// Headers of each record, and the bytes of each one's value: COUNT or COUNT:BYTES [default: 0].
    #[arg(long)]
    headers: Option<Headers>,
    /// How long a batch waits for more records, ms [default: 5].
    #[arg(long, value_name = "MS")]
    linger: Option<f64>,
    /// Bytes of a batch; 0 for one record each [default: 16384].
    #[arg(long, value_name = "BYTES")]
    batch_size: Option<usize>,
    /// Requests in flight on a connection [default: 5].
    #[arg(long)]
    in_flight: Option<usize>,
    /// none, gzip, snappy, lz4 or zstd [default: none].
    #[arg(long, alias = "compression")]
    codec: Option<String>,
    /// 0, 1 or all [default: all].
    #[arg(long, allow_hyphen_values = true)]
    acks: Option<String>,
    /// Commits after so many records of a producer; without it records are written without transactions.
    #[arg(long, value_name = "COUNT")]
    transaction_records: Option<u64>,
    /// Plays a load back that `record` wrote down: when records came, how long they were and which keys they had.
    #[arg(long, value_name = "FILE", conflicts_with_all = ["rate", "steps", "duration", "record_size", "keys"])]
    playback: Option<PathBuf>,
    /// How many times as fast it is played back [default: 1].
    #[arg(long, requires = "playback")]
    speed: Option<f64>,
    /// Threads that produce, and as many that consume [default: 1].
    #[arg(long)]
    threads: Option<usize>,
    /// Tries the load beforehand until the target takes it evenly, for so long at most.
    #[arg(long, value_name = "SECONDS")]
    until_stable: Option<f64>,
    /// What is done after a third of the run to a target that `compare` has started: kill, halt:MS, cold (its logs
    /// leave the page cache), or full:MB (so much is left of the disk, for another third).
    #[arg(long)]
    fault: Option<Fault>,
    /// Counts the target's system calls with `perf`, which costs it a little.
    #[arg(long)]
    syscalls: bool,
}

/// A load by name, over which other flags go.
#[derive(Args, Clone, Debug, Default)]
pub(crate) struct WorkloadArgs {
    /// A load that `workloads` lists; flags beside it change it.
    #[arg(long, value_name = "NAME")]
    workload: Option<String>,
}

impl WorkloadArgs {
    /// The workload's plan, or `base`.
    pub(crate) fn or(&self, base: Plan) -> Result<Plan> {
        self.workload.as_deref().map_or(Ok(base), |name| Ok(load_named(name)?.plan))
    }
}

/// The load of this name for this machine.
pub(crate) fn load_named(name: &str) -> Result<Load> {
    let cpus = std::thread::available_parallelism().map_or(1, std::num::NonZero::get);
    let workload = workloads::named(name);
    Ok(workload
        .with_context(|| format!("no workload is called {name}; see `workloads`"))?
        .load(cpus))
}

pub(crate) fn workloads_command() -> Result<()> {
    let mut first = true;
    for workload in workloads::ALL.into_iter().chain(workloads::FAULTS) {
        let load = load_named(workload.name)?;
        let gap = if std::mem::take(&mut first) { "" } else { "\n" };
        say(&format!("{gap}{}\n  {}\n  {}", load.name, load.why, plan_line(&load.plan)))?;
    }
    Ok(())
}

#[derive(Args)]
pub(crate) struct RecordArgs {
    #[command(flatten)]
    target: TargetArgs,
    /// The topic whose load is written down.
    #[arg(long)]
    topic: String,
    /// Seconds up to now that are meant.
    #[arg(long, value_name = "SECONDS", default_value_t = 60.0)]
    last: f64,
    /// The most records.
    #[arg(long, default_value_t = 1_000_000)]
    records: usize,
    /// The file that `run --playback` takes.
    file: PathBuf,
}

pub(crate) fn record_command(args: &RecordArgs) -> Result<()> {
    ensure!((0.0..=1e9).contains(&args.last), "--last {}", args.last);
    let target = args.target.target()?;
    let trace =
        Trace::record(&target.bootstrap, &target.security, &args.topic, args.last, args.records)?;
    std::fs::write(&args.file, trace.text()).with_context(|| args.file.display().to_string())?;
    let (records, seconds) = (trace.entries().len(), trace.seconds());
    say(&format!("{records} records within {seconds:.1} s: {}", args.file.display()))
}

/// What comes before it.
#[derive(Args, Clone, Copy, Debug, Default)]
pub(crate) struct WarmupArgs {
    /// Whole seconds before anything counts [default: 5 of `run`, 2 of each run of `max`].
    #[arg(long)]
    warmup: Option<f64>,
}

impl WarmupArgs {
    /// `base` with what was given.
    pub(crate) fn over(self, base: Plan) -> Plan {
        Plan { warmup_s: self.warmup.map_or(base.warmup_s, f64::ceil), ..base }
    }
}

fn pairs(texts: &[String]) -> Result<Vec<(String, String)>> {
    let pair = |text: &String| {
        let (key, value) =
            text.split_once('=').with_context(|| format!("{text} is no KEY=VALUE"))?;
        Ok((key.to_owned(), value.to_owned()))
    };
    texts.iter().map(pair).collect()
}

fn rate(text: &str, plan: &Plan) -> Result<f64> {
    let lower = text.to_ascii_lowercase();
    let units = [("gb", 1e9), ("mb", 1e6), ("kb", 1e3)];
    let found = units.iter().find_map(|(unit, bytes)| Some((lower.strip_suffix(unit)?, *bytes)));
    let rate = match found {
        Some((count, bytes)) => {
            let count: f64 = count.trim().parse().with_context(|| format!("rate {text}"))?;
            let pool = millrace_bench::run::content::Pool::new(&plan.content, &plan.sizes)?;
            count * bytes / pool.mean_bytes(plan.stamp_bytes())
        }
        None => lower.parse().with_context(|| format!("rate {text}"))?,
    };
    if rate > 0.0 && rate < 1e9 {
        Ok(rate)
    } else {
        bail!("a rate of {text}: it is above 0 and below 10^9, or `max`")
    }
}

fn arrivals(text: &str) -> Result<Arrivals> {
    Ok(match text {
        "constant" => Arrivals::Constant,
        "poisson" => Arrivals::Poisson,
        other => match other.strip_prefix("burst:").map(str::parse) {
            Some(Ok(count)) if count > 0 => Arrivals::Bursts(count),
            Some(_) | None => bail!("arrivals are constant, poisson or burst:COUNT, not {other}"),
        },
    })
}

impl PlanArgs {
    fn play_back(&self, path: &Path, plan: &mut Plan) -> Result<()> {
        let trace = Trace::read(path)?;
        let speed = self.speed.unwrap_or(1.0);
        ensure!(speed > 0.0 && speed.is_finite(), "--speed {speed} is not above 0");
        let (least, most) = trace.bounds();
        let stamp = plan.stamp_bytes();
        // Shorter records become as long as what consumers know them by.
        plan.sizes = Sizes::Range(least.max(stamp), most.max(stamp));
        // The last record is within.
        let seconds = trace.seconds() / speed + 0.001;
        plan.warmup_s = plan.warmup_s.min((seconds / 5.0).floor());
        plan.duration_s = seconds - plan.warmup_s;
        plan.pace = Pace::Trace { path: path.to_owned(), speed };
        Ok(())
    }

    /// The plan: `base` with what was given.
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
        plan.late = self.late.unwrap_or(plan.late);
        ensure!((0.0..=1.0).contains(&plan.late), "--late {} is no share", plan.late);
        plan.duration_s = self.duration.unwrap_or(plan.duration_s);
        plan.content = self.content.clone().unwrap_or(plan.content);
        plan.sizes = self.record_size.clone().unwrap_or(plan.sizes);
        plan.keys = self.keys.unwrap_or(plan.keys);
        plan.linger_ms = self.linger.unwrap_or(plan.linger_ms);
        plan.batch_bytes = self.batch_size.unwrap_or(plan.batch_bytes);
        plan.in_flight = self.in_flight.unwrap_or(plan.in_flight);
        plan.codec = self.codec.clone().unwrap_or(plan.codec);
        plan.transaction_records = self.transaction_records.unwrap_or(plan.transaction_records);
        plan.threads = self.threads.unwrap_or(plan.threads);
        plan.headers = self.headers.unwrap_or(plan.headers);
        plan.until_stable_s = self.until_stable.unwrap_or(plan.until_stable_s);
        plan.fault = self.fault.or(plan.fault);
        plan.counts_calls |= self.syscalls;
        if let Some(text) = &self.arrivals {
            plan.arrivals = arrivals(text)?;
        }
        if let Some(text) = &self.acks {
            plan.acks = if text == "all" { -1 } else { text.parse().context("--acks")? };
        }
        match (self.rate.as_deref(), &self.steps) {
            (Some("max"), _) => plan.pace = Pace::Closed,
            (Some(text), _) => {
                let rate = rate(text, &plan)?;
                plan.pace = Pace::Open(vec![Step { rate, seconds: f64::INFINITY }]);
            }
            (None, Some(text)) => {
                let mut steps = Vec::new();
                for part in text.split(',') {
                    let (per_s, seconds) = part
                        .split_once(':')
                        .with_context(|| format!("{part} is no RATE:SECONDS"))?;
                    let seconds: f64 = seconds.parse().with_context(|| part.to_owned())?;
                    let rate = if per_s == "0" { 0.0 } else { rate(per_s, &plan)? };
                    steps.push(Step { rate, seconds });
                }
                let all: f64 = steps.iter().map(|step| step.seconds).sum();
                plan.duration_s = (all - plan.warmup_s).max(0.0);
                plan.pace = Pace::Open(steps);
            }
            (None, None) => {}
        }
        if let Some(path) = &self.playback {
            self.play_back(path, &mut plan)?;
        }
        for (what, seconds) in [("--warmup", plan.warmup_s), ("--duration", plan.duration_s)] {
            if !(0.0..=1e7).contains(&seconds) {
                bail!("{what} {seconds}");
            }
        }
        Ok(plan)
    }
}
