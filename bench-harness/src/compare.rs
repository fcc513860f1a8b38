//! Compares the CPU cost of several servers on one workload of prebuilt requests.
//!
//! This is the preset of the comparison that the [`crate::suites`] use.

use std::collections::BTreeMap;
use std::sync::atomic::AtomicBool;

use anyhow::{Context as _, Result};
use indicatif::{ProgressBar, ProgressStyle};
use millrace_load::client::Client;
use millrace_load::generator::{
    self, BatchShape, Chatter, ChatterPlan, Consume, FetchPlan, FetchShape, Leader, Outcome, Pace,
    ProducePlan, ProduceShape, RunOptions, build_batch,
};
use millrace_load::meter::{self, Machine, Memory};
use millrace_load::stats::{Estimate, median_by, paired_ratio};
use serde::{Deserialize, Serialize};

use crate::canary;
use crate::comparison::{self, Preset};
use crate::rounds::{Rounds, Slot};
use crate::server::{Placement, Server, Spec};

/// The work that every arm performs.
#[derive(Clone, Debug)]
pub enum Workload {
    /// Produces to a new topic in each run, and deletes it afterwards.
    Produce {
        /// The shape of each batch.
        batch: BatchShape,
        /// The number of partitions of the topic.
        partitions: i32,
        /// The acks setting: 1 or -1 (all).
        acks: i16,
        /// The connections, pipeline depth, request count and pace.
        run: RunOptions,
    },
    /// Fetches data that is produced once, before the first round.
    Fetch {
        /// The shape of each batch.
        batch: BatchShape,
        /// The number of partitions of the topic.
        partitions: i32,
        /// The number of batches in each partition.
        batches: u32,
        /// The size of one fetch.
        fetch_bytes: u32,
        /// What the client does with the fetched bytes.
        consume: Consume,
        /// The connections, pipeline depth, request count and pace.
        run: RunOptions,
    },
    /// Sends requests that carry no records. Baselines do not support this.
    Chatter {
        /// The kind of request.
        kind: Chatter,
        /// The connections, pipeline depth, request count and pace.
        run: RunOptions,
    },
}

impl Workload {
    /// Returns this workload with `times` as many requests.
    fn times(&self, times: u64) -> Self {
        let mut longer = self.clone();
        longer.run_mut().requests *= times;
        longer
    }

    /// Returns the connections, pipeline depth, request count and pace.
    pub(crate) const fn run_mut(&mut self) -> &mut RunOptions {
        let (Self::Produce { run, .. } | Self::Fetch { run, .. } | Self::Chatter { run, .. }) =
            self;
        run
    }
}

/// The run that counts system calls is this many times longer, so that creating and deleting its
/// topic is negligible.
const COUNTED_TIMES: u64 = 4;

/// The result of one arm in one round.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Sample {
    /// The number of completed requests.
    pub requests: u64,
    /// The CPU-seconds per GB (10^9 bytes) of record batches.
    pub cpu_s_per_gb: f64,
    /// The CPU time per request, which equals CPU-seconds per million requests.
    pub cpu_us_per_request: f64,
    /// The percentage of CPU time spent in user mode.
    pub user_percent: f64,
    /// The requests per second of elapsed time.
    pub requests_per_s: f64,
    /// The MB (10^6 bytes) per second of elapsed time.
    pub mb_per_s: f64,
    /// The CPU time of the generator relative to that of the server.
    pub client_cpu_ratio: f64,
    /// The median latency.
    pub p50_us: f64,
    /// The p99 latency.
    pub p99_us: f64,
    /// The machine's CPU steal, in percent.
    pub steal_percent: f64,
    /// The increase of each server metric per request.
    pub counters: BTreeMap<String, f64>,
}

/// The results of one arm over all rounds.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct ArmResult {
    /// The name of the server.
    pub name: String,
    /// Whether the server is a baseline.
    pub baseline: bool,
    /// The result of each round, in order.
    pub samples: Vec<Sample>,
    /// Each baseline's CPU time per request relative to this arm's. Above 1, this arm is cheaper.
    pub ratios: BTreeMap<String, Estimate>,
    /// The system calls of the whole process per request, counted in an extra run after the last
    /// round. It is `None` if `perf` cannot count them.
    pub syscalls_per_request: Option<f64>,
    /// The memory use after the last round.
    pub memory: Memory,
}

/// The results of one suite.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct SuiteResult {
    /// The name of the suite.
    pub name: String,
    /// A one-line description of the workload.
    pub workload: String,
    /// A one-line description of the performance goal.
    pub goal: String,
    /// The result of each server.
    pub arms: Vec<ArmResult>,
}

impl ArmResult {
    /// Returns the median of one figure over all rounds.
    pub(crate) fn median_of(&self, figure: impl Fn(&Sample) -> f64) -> f64 {
        median_by(&self.samples, figure)
    }
}

/// The limit on the bytes that are written and freed before a run.
const WARM_BYTES_MAX: usize = 2 << 30;

/// One of the compared servers, with its results so far.
struct Arm {
    server: Server,
    samples: Vec<Sample>,
    /// The topic that is fetched from, once it is filled.
    filled: Option<String>,
    /// The requests of a [`Workload::Chatter`], once they are prepared.
    chatter: Option<ChatterPlan>,
    syscalls: Option<f64>,
}

/// Runs `workload` over all `specs`, in rounds of alternating order.
pub fn compare(
    specs: &[Spec],
    workload: &Workload,
    rounds: Rounds,
    placement: &Placement,
    title: &str,
) -> Result<Vec<ArmResult>> {
    let mut arms = Vec::new();
    for spec in specs {
        let server = Server::start(spec, placement)?;
        arms.push(Arm { server, samples: Vec::new(), filled: None, chatter: None, syscalls: None });
    }

    let bar = progress(rounds.total() * arms.len(), title);
    let mut preset = Servers { arms: &mut arms, workload, title, bar: &bar };
    comparison::compare(&mut preset, rounds, &AtomicBool::new(false))?;

    // Counting system calls slows a server down, so it has a run of its own.
    for arm in &mut arms {
        let counter = meter::SyscallCounter::start(&[arm.server.pid()]);
        let requests = run_once(arm, &workload.times(COUNTED_TIMES), rounds.total())?.requests;
        // There is no count if the server was restarted during the run.
        arm.syscalls = counter.finish().map(|calls| calls as f64 / requests as f64);
    }

    bar.finish_and_clear();
    arms.iter().map(|arm| arm_result(arm, &arms)).collect()
}

struct Servers<'a> {
    arms: &'a mut [Arm],
    workload: &'a Workload,
    title: &'a str,
    bar: &'a ProgressBar,
}

impl Preset for Servers<'_> {
    type Run = Sample;

    fn arms(&self) -> usize {
        self.arms.len()
    }

    fn run(&mut self, slot: Slot) -> Result<Sample> {
        let arm = &mut self.arms[slot.arm];
        let name = arm.server.spec().name();
        self.bar.set_message(name.clone());

        let sample = run_once(arm, self.workload, slot.round);
        self.bar.inc(1);
        sample.with_context(|| format!("{}: {name}", self.title))
    }

    fn record(&mut self, arm: usize, sample: Sample) -> Result<()> {
        self.arms[arm].samples.push(sample);
        Ok(())
    }
}

fn progress(steps: usize, title: &str) -> ProgressBar {
    let style = "{prefix} [{bar:30}] {pos}/{len} {msg} ({elapsed})";
    let style =
        ProgressStyle::with_template(style).unwrap_or_else(|_| ProgressStyle::default_bar());
    ProgressBar::new(steps as u64).with_style(style).with_prefix(title.to_owned())
}

/// Summarizes `arm`, and compares it with each other baseline among `arms`.
fn arm_result(arm: &Arm, arms: &[Arm]) -> Result<ArmResult> {
    let mut ratios = BTreeMap::new();
    for other in arms.iter().filter(|other| other.server.spec().is_baseline()) {
        if std::ptr::eq(other, arm) {
            continue;
        }
        let ratio = paired_ratio(&other.samples, &arm.samples, |sample| sample.cpu_us_per_request);
        ratios.insert(other.server.spec().name(), ratio);
    }

    Ok(ArmResult {
        name: arm.server.spec().name(),
        baseline: arm.server.spec().is_baseline(),
        samples: arm.samples.clone(),
        ratios,
        syscalls_per_request: arm.syscalls,
        memory: meter::memory(arm.server.pid())?,
    })
}

/// Prepares and measures one run on an arm's server. `round` makes the topic's name unique.
fn run_once(arm: &mut Arm, workload: &Workload, round: usize) -> Result<Sample> {
    let is_broker = !arm.server.spec().is_baseline();
    match workload {
        Workload::Produce { batch, partitions, acks, run } => {
            // The names have a fixed length, so that the frames of all rounds do too.
            let topic = format!("bench-{round:06}");
            if is_broker {
                Client::connect(arm.server.addr())?.create_topic(&topic, *partitions, &[])?;
            }

            let name = topic.clone();
            let shape = ProduceShape { topic, partitions: *partitions, batch: *batch, acks: *acks };
            let leaders = leaders(&arm.server, &name, *partitions)?;
            let led: Vec<&[i32]> = leaders.iter().map(|leader| &*leader.partitions).collect();
            let mut plan = ProducePlan::over(&shape, &led)?;

            // The hypervisor reclaims memory that has been free for seconds, and touching such a
            // page dominates the cost. The run therefore gets pages that were just freed.
            let bytes = usize::try_from(run.requests)? * plan.batch_bytes();
            canary::warm_up(&arm.server.placement().dir, bytes.min(WARM_BYTES_MAX))?;
            let sample = measure(&arm.server, || generator::run_at(&leaders, &mut plan, *run))?;

            if is_broker && Client::connect(arm.server.addr())?.delete_topic(&name).is_err() {
                // A broker that cannot delete topics would fill the memory, so it is replaced.
                arm.server = Server::start(&arm.server.spec().clone(), arm.server.placement())?;
                warm_process(&arm.server, &shape, *run)?;
            }
            Ok(sample)
        }
        Workload::Fetch { batch, partitions, batches, fetch_bytes, consume, run } => {
            let topic = match &arm.filled {
                Some(topic) => topic.clone(),
                None => fill(arm, *batch, *partitions, *batches)?,
            };

            let (bytes, records) = build_batch(*batch, 1);
            let leaders = leaders(&arm.server, &topic, *partitions)?;
            let leader_of = |partition: i32| {
                leaders
                    .iter()
                    .position(|leader| leader.partitions.contains(&partition))
                    .unwrap_or(0)
            };

            let mut plan = FetchPlan::new(FetchShape {
                topic,
                partitions: *partitions,
                fetch_bytes: *fetch_bytes,
                batch_bytes: u32::try_from(bytes.len())?,
                batch_records: records,
                batches: *batches,
                consume: *consume,
                leaders: (0..*partitions).map(leader_of).collect(),
            })?;
            measure(&arm.server, || generator::run_at(&leaders, &mut plan, *run))
        }
        Workload::Chatter { kind, run } => {
            let prepare = || ChatterPlan::prepare(*kind, arm.server.addr(), run.connections);
            let plan = arm.chatter.take().map_or_else(prepare, Ok)?;
            let plan = arm.chatter.insert(plan);
            measure(&arm.server, || generator::run_at(&plan.servers(), plan, *run))
        }
    }
}

/// Returns the leaders of a topic's partitions.
fn leaders(server: &Server, topic: &str, partitions: i32) -> Result<Vec<Leader>> {
    match server.spec() {
        Spec::Millrace { .. } => Client::connect(server.addr())?.leaders(topic),
        Spec::Baseline { .. } | Spec::Kafka { .. } => Ok(Leader::of_all(server.addr(), partitions)),
    }
}

/// Lets a new process touch its own memory for the first time, outside any measurement.
fn warm_process(server: &Server, shape: &ProduceShape, run: RunOptions) -> Result<()> {
    let topic = "warmup-00000".to_owned();
    Client::connect(server.addr())?.create_topic(&topic, shape.partitions, &[])?;
    let mut plan = ProducePlan::new(&ProduceShape { topic, ..shape.clone() })?;
    let requests = (run.requests / 10).max(1);
    generator::run(server.addr(), &mut plan, RunOptions { requests, ..run }).map(drop)
}

/// Produces `batches` batches to every partition of a new topic, and returns its name.
fn fill(arm: &mut Arm, batch: BatchShape, partitions: i32, batches: u32) -> Result<String> {
    let topic = "bench-fetch".to_owned();
    if !arm.server.spec().is_baseline() {
        Client::connect(arm.server.addr())?.create_topic(&topic, partitions, &[])?;
        let shape = ProduceShape { topic: topic.clone(), partitions, batch, acks: 1 };
        let mut plan = ProducePlan::new(&shape)?;
        let requests = u64::from(batches) * u64::try_from(partitions)?;
        // A single connection rotates through the partitions, so each gets the same amount.
        let run = RunOptions { connections: 1, depth: 4, requests, pace: Pace::Closed };
        generator::run(arm.server.addr(), &mut plan, run)?;
    }
    arm.filled = Some(topic.clone());
    Ok(topic)
}

/// Calls `run`, and relates the server's CPU time and metrics to the requests that it completed.
fn measure(server: &Server, run: impl FnOnce() -> Result<Outcome>) -> Result<Sample> {
    let metrics_before = server.metrics();
    let machine_before = Machine::read()?;
    let before = meter::read(server.pid())?;
    let outcome = run()?;
    let used = meter::read(server.pid())?.since(before);
    let steal_percent = Machine::read()?.steal_percent_since(machine_before);

    let requests = outcome.requests as f64;
    let seconds = outcome.wall_ns as f64 / 1e9;
    let mut counters = BTreeMap::new();
    for (name, value) in server.metrics() {
        let increase = value - metrics_before.get(&name).copied().unwrap_or(0.0);
        if increase != 0.0 {
            counters.insert(name, increase / requests);
        }
    }

    let ticked_ns = (used.user_ns + used.system_ns).max(1);
    Ok(Sample {
        requests: outcome.requests,
        cpu_s_per_gb: used.cpu_ns as f64 / outcome.record_bytes.max(1) as f64,
        cpu_us_per_request: used.cpu_ns as f64 / 1000.0 / requests,
        user_percent: used.user_ns as f64 / ticked_ns as f64 * 100.0,
        requests_per_s: requests / seconds,
        mb_per_s: outcome.record_bytes as f64 / 1e6 / seconds,
        client_cpu_ratio: outcome.client_cpu_ns as f64 / used.cpu_ns.max(1) as f64,
        p50_us: outcome.latency.value_at_quantile(0.5) as f64 / 1000.0,
        p99_us: outcome.latency.value_at_quantile(0.99) as f64 / 1000.0,
        steal_percent,
        counters,
    })
}
