//! Measures capacity per core under a CPU quota, and latency, CPU and memory at a fixed rate.
//!
//! Each row starts a cluster, warms it up, runs an open loop without a quota, and runs a closed loop
//! under each quota. A figure comes from the last attempt that passes its checks.

pub(crate) mod attempt;
mod plot;
mod results;

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Instant;

use anyhow::{Result, anyhow, ensure};
use attempt::{Attempt, compiler_share};
use millrace_load::plan::{Pace, Plan};
use results::Row;
pub use results::{Headline, Method};

use crate::hosts::{Cluster, Deployment};
use crate::run::jvm::COMPILER_SHARE_MAX;
use crate::run::{Target, run};
use crate::targets::node::Product;

/// The unmeasured start of each run, in seconds.
const SETTLE_S: f64 = 2.0;
/// The length of each warm-up run, in seconds.
const WARMUP_RUN_S: f64 = 5.0;
/// The record copies that a warm-up run may store, which bounds its use of the disk.
const WARMUP_RECORDS: u64 = 200_000;
/// The compilers' share of the CPU time at which a broker is warm: half of what a valid run allows.
const WARM_JIT_SHARE: f64 = COMPILER_SHARE_MAX / 2.0;
/// The records by which consumers may lag in the closed loop.
const UNREAD_MAX: u64 = 2_000;

/// The installed version of each product, or the reason why it is unavailable.
pub type Versions = BTreeMap<Product, Result<String, String>>;

/// The rows to measure, and the limits on doing so.
pub struct Session<'a> {
    /// Where the brokers run.
    pub deployment: Deployment,
    /// The product and the number of nodes of each row. Every node holds a replica.
    pub rows: Vec<(Product, u8)>,
    /// The maximum number of attempts for one measurement.
    pub attempts: u8,
    /// The time for all rows in seconds. It limits warm-ups and retries, but not first attempts.
    pub budget_s: f64,
    /// Ends the session early when it is set.
    pub stop: &'a AtomicBool,
    /// Receives lines of progress.
    pub log: &'a dyn Fn(&str),
}

/// Returns a row's share of the time. JVMs need most of it, to compile.
const fn weight(product: Product, nodes: u8) -> u32 {
    match (product, nodes) {
        (Product::Millrace | Product::RabbitmqStream, _) => 3,
        (Product::Kafka | Product::Pulsar, 1) => 4,
        (Product::Kafka | Product::Pulsar, _) => 7,
    }
}

impl Session<'_> {
    /// Prepares the hosts. An unusable host is an error, but an unavailable product is not.
    pub fn install(&self) -> Result<Versions> {
        self.deployment.upload()?;

        // The map has each product once, even if it is in several rows.
        let mut versions: Versions =
            self.rows.iter().map(|&(product, _)| (product, Ok(String::new()))).collect();
        for (product, version) in &mut versions {
            *version = self.deployment.install(*product)?;
            let (Ok(text) | Err(text)) = version;
            (self.log)(&format!("{}: {text}", product.name()));
        }
        Ok(versions)
    }

    /// Adds the rows to `headline`, and calls `save` after each. A row that fails records its error.
    pub fn measure(
        &self,
        versions: &Versions,
        headline: &mut Headline,
        save: impl Fn(&Headline) -> Result<()>,
    ) -> Result<()> {
        // The short rows run first, and leave their unused time to the others.
        let mut rows = self.rows.clone();
        rows.sort_by_key(|&(product, nodes)| (weight(product, nodes), product, nodes));
        rows.dedup();

        let started = Instant::now();
        for (index, &(product, nodes)) in rows.iter().enumerate() {
            ensure!(!self.stop.load(Ordering::Relaxed), "interrupted");
            (self.log)(&format!("[{}/{}] {} x {nodes}", index + 1, rows.len(), product.name()));

            let remaining_weight: u32 =
                rows[index..].iter().map(|&(product, nodes)| weight(product, nodes)).sum();
            let share = f64::from(weight(product, nodes)) / f64::from(remaining_weight);
            let budget_s = (self.budget_s - started.elapsed().as_secs_f64()) * share;
            let mut row = Row::new(product, nodes);
            let measured =
                versions[&product].clone().map_err(|reason| anyhow!(reason)).and_then(|version| {
                    row.version = version;
                    self.measure_row(&headline.method, budget_s, &mut row)
                });

            if let Err(error) = measured {
                let message = format!("{error:#}");
                (self.log)(&format!("  {message}"));
                row.error = Some(message);
            }
            headline.insert(row);
            save(headline)?;
        }
        Ok(())
    }

    /// Starts the row's cluster, and fills in its attempts. `budget_s` is the row's share of the
    /// time.
    fn measure_row(&self, method: &Method, budget_s: f64, row: &mut Row) -> Result<()> {
        let started = Instant::now();
        let mut cluster = Cluster::connect(&self.deployment, row.product, row.nodes.into())?;
        row.machines.clone_from(&cluster.machines);
        let target = cluster.start(self.stop)?;
        let mut runner = Runner { session: self, cluster, target, started, budget_s };
        runner.log("started");

        let (open, closed) = plans(method, row);
        // Creating the topic and draining it take about a second.
        let time_for = |runs: usize| runs as f64 * (open.load_s() + 1.0);
        let quotas = method.quotas.len();
        // A JVM compiles a method after a number of calls, which smaller batches reach sooner.
        let frequent = Plan { linger_ms: 1.0, ..open.clone() };
        let warm_ups = [warm_up_plan(&closed, row.nodes), warm_up_plan(&frequent, row.nodes)];

        // Each stage reserves time for the runs after it. The warm-up also leaves two runs spare.
        row.warmup_s = runner.warm_up(&warm_ups, time_for(quotas + 3))?;
        runner.repeat(&open, None, time_for(quotas + 1), &mut row.fixed_rate)?;
        for (index, quota) in method.quotas.iter().enumerate() {
            let attempts = row.capacity.push_mut(Vec::new());
            runner.repeat(&closed, Some(*quota), time_for(quotas - index), attempts)?;
        }
        Ok(())
    }
}

/// Adapts a plan to a cluster in which every node holds a replica.
pub(crate) fn cluster_plan(mut plan: Plan, product: Product, nodes: u8) -> Plan {
    // With real-time priority, a broker on the same machine cannot delay the generator.
    plan.is_realtime = true;
    // Unthrottled producers would otherwise outrun the consumers of RabbitMQ and Pulsar.
    plan.unread_max = (plan.pace == Pace::Closed && plan.consumers > 0).then_some(UNREAD_MAX);

    // Pulsar and RabbitMQ take the number of replicas from their own configuration.
    plan.replicas = -1;
    let speaks_kafka = product.protocol().is_none();
    if speaks_kafka {
        plan.replicas = nodes.into();
        let key = "min.insync.replicas";
        if plan.topic_configs.iter().all(|(name, _)| name != key) {
            plan.topic_configs.push((key.to_owned(), nodes.min(2).to_string()));
        }
    }
    plan
}

/// Returns the workloads for the fixed rate and for capacity.
fn plans(method: &Method, row: &Row) -> (Plan, Plan) {
    let closed = Plan {
        pace: Pace::Closed,
        producers: 8,
        warmup_s: SETTLE_S,
        duration_s: f64::from(method.duration_s),
        ..Plan::default()
    };
    let closed = cluster_plan(closed, row.product, row.nodes);
    let pace = Pace::constant(method.rate.into());
    (Plan { pace, producers: 1, unread_max: None, ..closed.clone() }, closed)
}

/// Shortens a workload to one warm-up run. Each of the `nodes` stores a copy of every record.
fn warm_up_plan(plan: &Plan, nodes: u8) -> Plan {
    Plan {
        warmup_s: 0.0,
        duration_s: WARMUP_RUN_S.min(plan.duration_s),
        records_max: Some(WARMUP_RECORDS / u64::from(nodes)),
        ..plan.clone()
    }
}

/// Runs workloads on the cluster of one row.
struct Runner<'a> {
    session: &'a Session<'a>,
    cluster: Cluster,
    target: Target,
    started: Instant,
    budget_s: f64,
}

impl Runner<'_> {
    fn log(&self, text: &str) {
        (self.session.log)(&format!("  {:>3} s  {text}", self.started.elapsed().as_secs()));
    }

    fn has_time(&self, seconds: f64) -> bool {
        self.started.elapsed().as_secs_f64() + seconds < self.budget_s
    }

    /// Runs `plans` in rotation until the brokers' JIT compilers are nearly idle, or only `reserve_s`
    /// of the row's time is left. Returns the seconds that this took.
    fn warm_up(&mut self, plans: &[Plan], reserve_s: f64) -> Result<f64> {
        let started = Instant::now();
        let mut retries_left = self.session.attempts.saturating_sub(1);
        // On a small machine, the compilers would otherwise compete with dozens of busy threads.
        self.cluster.set_compiler_nice(-10)?;
        // Each reading covers the time since the previous one, so this discards the usage of startup.
        self.cluster.usage()?;

        for plan in plans.iter().cycle() {
            let outcome = run(&self.target, plan, self.session.stop, |_| {});
            let jit_share = compiler_share(&self.cluster.usage()?);
            ensure!(!self.session.stop.load(Ordering::Relaxed), "interrupted");

            let result = match outcome {
                Ok(result) => result,
                Err(error) if retries_left > 0 && self.has_time(reserve_s) => {
                    retries_left -= 1;
                    self.log(&format!("warm-up: {error:#}"));
                    continue;
                }
                Err(error) => return Err(error),
            };
            ensure!(result.integrity.is_intact(), "the warm-up failed the integrity check");

            let records = result.totals.acknowledged;
            let percent = jit_share * 100.0;
            self.log(&format!("warm-up: {records} records, {percent:.0} % of the CPU time in JIT"));
            if jit_share <= WARM_JIT_SHARE || !self.has_time(reserve_s) {
                break;
            }
        }

        self.cluster.set_compiler_nice(0)?;
        Ok(started.elapsed().as_secs_f64())
    }

    /// Repeats a measurement until it is valid. A retry needs `reserve_s` of remaining time.
    fn repeat(
        &mut self,
        plan: &Plan,
        quota: Option<f64>,
        reserve_s: f64,
        attempts: &mut Vec<Attempt>,
    ) -> Result<()> {
        self.cluster.set_quota(quota)?;
        for _ in 0..self.session.attempts {
            let attempt =
                Attempt::measure(&mut self.cluster, &self.target, plan, quota, self.session.stop)?;
            let attempt = attempts.push_mut(attempt);
            self.log(&attempt.summary());
            ensure!(!attempt.is_damaged(), "a run failed the integrity check");
            if attempt.failures(&[]).is_empty() || !self.has_time(reserve_s) {
                break;
            }
        }
        Ok(())
    }
}
