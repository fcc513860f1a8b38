//! Measures workloads on a cluster: it starts the cluster, warms it up, and repeats each run until
//! enough of them are valid.
//!
//! The commands `table` and `headline` choose the workloads, decide how many runs are enough, and
//! present the results. A cluster is the only arm of its comparison, because even an idle JVM would
//! disturb the others.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Instant;

use anyhow::{Context as _, Result, bail, ensure};
use millrace_load::plan::{Client, Pace, Plan};

use super::attempt::{Attempt, compiler_share};
use super::{Preset, compare};
use crate::hosts::{Cluster, Deployment};
use crate::rounds::{Rounds, Slot};
use crate::run::jvm::{COMPILER_SHARE_MAX, Trial, repeat_until_warm};
use crate::run::result::{State, Verdict};
use crate::run::verdict::{state, verdict};
use crate::run::{Target, run};
use crate::targets::node::Product;
use crate::units::bytes;

/// The name of the check that the page cache was full before the measured time.
pub(crate) const CACHE_CHECK: &str = "page cache";
/// A run's warm-up is this many times as long as filling the page cache is expected to take.
const FILL_MARGIN: f64 = 1.25;
/// The longest time for filling the page cache before one run, in seconds.
const FILL_S_MAX: f64 = 1800.0;
/// A closed loop's rate predicts only this many times the length of its run. A slow start would
/// otherwise lead to a fill that writes far too much.
const FORECAST_FACTOR: f64 = 3.0;
/// The rate of a run with this many seconds predicts any length.
const SETTLED_S: f64 = 90.0;
/// How often a warm-up run that ends with an error is tried.
const WARMUP_TRIES: usize = 2;
/// The share of the warm-up limit that [`Runner::precompile`] may use.
const PRECOMPILE_SHARE: f64 = 0.4;
/// The records by which consumers may lag in a closed loop.
const UNREAD_MAX: u64 = 2_000;

/// How a command validates and logs its runs.
#[derive(Clone, Copy)]
pub(crate) struct Rules<'a> {
    /// Whether a run counts only if the page cache was full before its measured time.
    pub(crate) is_sustained: bool,
    /// Whether a check that could not be performed makes a run invalid. That of integrity always does.
    pub(crate) needs_all_checks: bool,
    /// Describes a run in a line of progress.
    pub(crate) summary: fn(&Attempt, &Plan) -> String,
    pub(crate) stop: &'a AtomicBool,
    pub(crate) log: &'a dyn Fn(&str),
}

/// A cluster that is ready for load.
pub(crate) struct Runner<'a> {
    rules: Rules<'a>,
    pub(crate) cluster: Cluster,
    target: Target,
    pub(crate) is_jvm: bool,
    /// The rate at which every node wrote during the latest run.
    written_per_s: Option<f64>,
    /// The length of that run in seconds.
    latest_load_s: f64,
}

impl<'a> Runner<'a> {
    pub(crate) fn start(
        rules: Rules<'a>,
        deployment: &Deployment,
        product: Product,
        nodes: u8,
    ) -> Result<Self> {
        let mut cluster = Cluster::connect(deployment, product, nodes.into())?;
        ensure!(
            !rules.is_sustained || cluster.hardware.iter().all(|host| !host.stores_in_memory),
            "--sustained needs a --dir on a disk, but {} is in memory",
            deployment.dir.display()
        );

        let mut target = cluster.start(rules.stop)?;
        if product.protocol().is_some() || !deployment.generators.is_empty() {
            target.generators = Some(deployment.generators());
        }
        // A JVM is recognized by the CPU time of its compiler threads.
        let is_jvm = compiler_share(&cluster.usage()?) > 0.0;
        Ok(Self { rules, cluster, target, is_jvm, written_per_s: None, latest_load_s: 0.0 })
    }

    /// Runs the workload once, or on a JVM until it is warm. Returns the check of a JVM's warm-up.
    pub(crate) fn warm_up(&mut self, plan: &Plan) -> Result<Option<Verdict>> {
        self.written_per_s = None;
        if !self.is_jvm || plan.jvm_warmup_s <= 0.0 {
            let attempt = self.attempt(plan, None)?;
            self.log("warm-up", &attempt, plan)?;
            return Ok(None);
        }

        // On a small machine, the compilers would otherwise compete with dozens of busy threads.
        self.cluster.set_compiler_nice(-10)?;
        let started = Instant::now();
        self.precompile(plan)?;

        let remaining_s = plan.jvm_warmup_s - started.elapsed().as_secs_f64();
        let verdict = repeat_until_warm(remaining_s, self.rules.stop, || self.trial(plan))?;
        self.cluster.set_compiler_nice(0)?;
        (self.rules.log)(&format!("  {}", verdict.explanation));
        Ok(Some(verdict))
    }

    fn trial(&mut self, plan: &Plan) -> Result<Trial> {
        for _ in 0..WARMUP_TRIES {
            let attempt = self.attempt(plan, None)?;
            self.log("warm-up", &attempt, plan)?;
            // A run that ended with an error has no throughput, and is repeated.
            if attempt.mb_per_s > 0.0 {
                let compiler_share = compiler_share(&attempt.nodes);
                // An attempt's cost excludes compilation, whereas a trial's includes it.
                let cost = attempt.cpu_s_per_gb() / (1.0 - compiler_share);
                return Ok(Trial { cost, compiler_share });
            }
        }
        bail!("the warm-up runs failed")
    }

    /// Sends the records of `plan` in many small requests until the compilers are nearly idle. A JVM
    /// compiles a method after thousands of calls, which large batches need minutes to reach.
    fn precompile(&mut self, plan: &Plan) -> Result<()> {
        let frequent = Plan {
            client: Client::BuiltIn,
            pace: Pace::Closed,
            batch_bytes: 4096,
            warmup_s: 0.0,
            duration_s: 10.0,
            ..plan.clone()
        };

        let started = Instant::now();
        // This reading starts the interval that the next one covers.
        self.cluster.usage()?;
        while started.elapsed().as_secs_f64() < plan.jvm_warmup_s * PRECOMPILE_SHARE {
            let result = run(&self.target, &frequent, self.rules.stop, |_| {});
            ensure!(!self.rules.stop.load(Ordering::Relaxed), "interrupted");
            // This step only saves time. The workload's own runs report an error that persists.
            let Ok(result) = result else { break };
            ensure!(result.integrity.is_intact(), "the warm-up failed the integrity check");

            let share = compiler_share(&self.cluster.usage()?);
            (self.rules.log)(&format!(
                "  small requests: {:.0} % of the CPU time in JIT",
                share * 100.0
            ));
            if share <= COMPILER_SHARE_MAX {
                break;
            }
        }
        Ok(())
    }

    /// Adds runs of `plan` to `attempts` for as long as `needs_more` says so. Each node is limited
    /// to `quota` cores. A failed integrity check is an error.
    pub(crate) fn repeat(
        &mut self,
        plan: &Plan,
        quota: Option<f64>,
        attempts: &mut Vec<Attempt>,
        needs_more: impl Fn(&[Attempt]) -> bool,
    ) -> Result<()> {
        self.cluster.set_quota(quota)?;
        let stop = self.rules.stop;
        let mut preset =
            Repetition { runner: self, plan, quota, attempts, needs_more: &needs_more };
        compare(&mut preset, Rounds::UNLIMITED, stop)?;
        ensure!(!stop.load(Ordering::Relaxed), "interrupted");
        Ok(())
    }

    /// Fills the page cache with `plan`, and measures it without a pause. Deleting a run's topic
    /// frees the page cache, so every run has to fill it again.
    fn sustained_attempt(
        &mut self,
        plan: &Plan,
        quota: Option<f64>,
        earlier: &[Attempt],
    ) -> Result<Attempt> {
        let too_short = earlier.iter().filter(|run| run.has_failed(CACHE_CHECK));
        let least_s = too_short.map(|run| FILL_MARGIN * run.warmup_s).fold(plan.warmup_s, f64::max);
        let warmup_s = self.fill_s(plan)?.max(least_s).ceil();
        (self.rules.log)(&format!("  filling the page cache for {warmup_s} s"));

        let mut attempt = self.attempt(&Plan { warmup_s, ..plan.clone() }, quota)?;
        if !attempt.nodes.is_empty() {
            attempt.verdicts.push(cache_check(attempt.warmup_bytes, self.cluster.node_size.memory));
        }
        Ok(attempt)
    }

    /// Returns the seconds in which `plan` makes each node write as much as it has memory. It makes
    /// longer and longer runs until their rate can predict that.
    fn fill_s(&mut self, plan: &Plan) -> Result<f64> {
        let cache_bytes = self.cluster.node_size.memory as f64;
        loop {
            let rate = self.written_per_s.context("the nodes wrote nothing during the warm-up")?;
            let seconds = (FILL_MARGIN * cache_bytes / rate).ceil();
            if plan.pace != Pace::Closed || is_predictable(seconds, self.latest_load_s) {
                ensure!(
                    seconds <= FILL_S_MAX,
                    "filling {} of page cache at {}/s would take {seconds} s for each run; set a \
                     lower --memory or a higher --rate",
                    bytes(cache_bytes),
                    bytes(rate)
                );
                return Ok(seconds);
            }

            let longer = Plan {
                duration_s: (FORECAST_FACTOR * self.latest_load_s).min(SETTLED_S).ceil(),
                ..plan.clone()
            };
            let attempt = self.attempt(&longer, None)?;
            self.log("longer warm-up", &attempt, plan)?;
        }
    }

    fn attempt(&mut self, plan: &Plan, quota: Option<f64>) -> Result<Attempt> {
        let mut attempt =
            Attempt::measure(&mut self.cluster, &self.target, plan, quota, self.rules.stop)?;
        self.written_per_s = attempt.written_per_s().or(self.written_per_s);
        self.latest_load_s = plan.load_s();
        if !self.rules.needs_all_checks {
            attempt.verdicts.retain(|verdict| {
                verdict.state != State::Unchecked || verdict.check == "integrity"
            });
        }
        Ok(attempt)
    }

    /// Logs a run, and fails if it has damaged records.
    fn log(&self, label: &str, attempt: &Attempt, plan: &Plan) -> Result<()> {
        let limit =
            attempt.limit.as_ref().map(|limit| format!("; limit: {}", limit.resource.name()));
        let summary = (self.rules.summary)(attempt, plan);
        (self.rules.log)(&format!("  {label}: {summary}{}", limit.unwrap_or_default()));
        ensure!(!attempt.is_damaged(), "a run failed the integrity check");
        Ok(())
    }
}

/// The runs of one workload on one cluster.
struct Repetition<'a, 'rules> {
    runner: &'a mut Runner<'rules>,
    plan: &'a Plan,
    quota: Option<f64>,
    attempts: &'a mut Vec<Attempt>,
    needs_more: &'a dyn Fn(&[Attempt]) -> bool,
}

impl Preset for Repetition<'_, '_> {
    type Run = Attempt;

    fn arms(&self) -> usize {
        1
    }

    fn needs_run(&self, _arm: usize) -> bool {
        (self.needs_more)(self.attempts)
    }

    fn run(&mut self, _slot: Slot) -> Result<Attempt> {
        if self.runner.rules.is_sustained {
            self.runner.sustained_attempt(self.plan, self.quota, self.attempts)
        } else {
            self.runner.attempt(self.plan, self.quota)
        }
    }

    fn record(&mut self, _arm: usize, attempt: Attempt) -> Result<()> {
        let label = format!("run {}", self.attempts.len() + 1);
        self.runner.log(&label, self.attempts.push_mut(attempt), self.plan)
    }
}

/// Returns whether the rate of a closed loop that ran for `load_s` predicts the next `fill_s`.
fn is_predictable(fill_s: f64, load_s: f64) -> bool {
    fill_s <= FORECAST_FACTOR * load_s || load_s >= SETTLED_S
}

/// Checks that each node had written more than its memory can hold when the measurement began.
fn cache_check(written: u64, cache_bytes: u64) -> Verdict {
    let explanation = format!(
        "each node had written {} into {} of memory",
        bytes(written as f64),
        bytes(cache_bytes as f64)
    );
    verdict(CACHE_CHECK, state(written >= cache_bytes), explanation)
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
