//! Measures the headline table: any workloads on any brokers, with one node and with three.
//!
//! The clusters run one after the other, because even an idle JVM would disturb the others. Each
//! workload has its own warm-up, and is then repeated until every figure has enough valid runs.

mod results;

use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Instant;

use anyhow::{Result, anyhow, bail, ensure};
use millrace_load::plan::{Client, Pace, Plan};
use millrace_load::workloads::Load;
use results::Row;
pub use results::{Conditions, Table};

use crate::headline::attempt::{Attempt, compiler_share};
use crate::headline::cluster_plan;
use crate::hosts::{Cluster, Deployment};
use crate::run::jvm::{COMPILER_SHARE_MAX, Trial, repeat_until_warm};
use crate::run::result::State;
use crate::run::{Target, run};
use crate::targets::node::Product;

/// A workload is given up after this many times the required runs.
const ATTEMPTS_PER_RUN: usize = 2;
/// The share of the warm-up limit that [`Session::precompile`] may use.
const PRECOMPILE_SHARE: f64 = 0.4;

/// A broker to measure.
#[derive(Clone, Debug)]
pub struct System {
    /// The name in the table.
    pub name: String,
    /// The product. It is Kafka for any broker with a launcher.
    pub product: Product,
    /// The script that starts a node, in place of Kafka's.
    pub launcher: Option<PathBuf>,
}

/// The rows to measure.
pub struct Session<'a> {
    /// Where the brokers run.
    pub deployment: Deployment,
    /// The brokers.
    pub systems: Vec<System>,
    /// The cluster sizes. Every node holds a replica.
    pub replicas: Vec<u8>,
    /// The workloads.
    pub loads: Vec<Load>,
    /// Whether fixed rates are divided by the number of nodes, which then store as much as one did.
    pub divides_rates: bool,
    /// Ends the session early when it is set.
    pub stop: &'a AtomicBool,
    /// Receives lines of progress.
    pub log: &'a dyn Fn(&str),
}

/// A cluster that is ready for load.
struct RunningCluster {
    cluster: Cluster,
    target: Target,
    is_jvm: bool,
}

impl Session<'_> {
    /// Installs the clients and the brokers, and returns the version of each broker.
    pub fn install(&self) -> Result<Vec<String>> {
        self.deployment.upload()?;
        for load in self.loads.iter().filter(|load| load.plan.has_stock_clients()) {
            crate::run::install_client(load.plan.client)?;
        }

        let install = |system: &System| {
            let version = self.deployment_of(system).install(system.product)?;
            version.map_err(|reason| anyhow!("{}: {reason}; or omit it from --target", system.name))
        };
        self.systems.iter().map(install).collect()
    }

    /// Adds the rows to `table`, and calls `save` after each. A row that fails records its error.
    pub fn measure(
        &self,
        versions: &[String],
        table: &mut Table,
        save: impl Fn(&Table) -> Result<()>,
    ) -> Result<()> {
        for &nodes in &self.replicas {
            for (system, version) in self.systems.iter().zip(versions) {
                let mut cluster = None;
                for load in &self.loads {
                    (self.log)(&format!("{} x {nodes}, {}", system.name, load.name));
                    let mut row = Row {
                        workload: load.name.clone(),
                        broker: system.name.clone(),
                        version: version.clone(),
                        nodes,
                        plan: self.plan(load, system.product, nodes),
                        ..Row::default()
                    };

                    let runs = table.conditions.runs;
                    if let Err(error) = self.measure_row(system, &mut cluster, runs, &mut row) {
                        ensure!(!self.stop.load(Ordering::Relaxed), "interrupted");
                        (self.log)(&format!("  {error:#}"));
                        row.error = Some(format!("{error:#}"));
                        // The next workload gets a new cluster.
                        cluster = None;
                    }

                    table.insert(row);
                    save(table)?;
                }
            }
        }
        Ok(())
    }

    fn deployment_of(&self, system: &System) -> Deployment {
        Deployment { launcher: system.launcher.clone(), ..self.deployment.clone() }
    }

    fn plan(&self, load: &Load, product: Product, nodes: u8) -> Plan {
        let mut plan = cluster_plan(load.plan.clone(), product, nodes);
        if self.divides_rates
            && let Some(rate) = plan.constant_rate()
        {
            plan.pace = Pace::constant(rate / f64::from(nodes));
        }
        plan
    }

    fn start(&self, system: &System, nodes: u8) -> Result<RunningCluster> {
        let mut cluster =
            Cluster::connect(&self.deployment_of(system), system.product, nodes.into())?;
        let target = cluster.start(self.stop)?;
        // A JVM is recognized by the CPU time of its compiler threads.
        let is_jvm = compiler_share(&cluster.usage()?) > 0.0;
        Ok(RunningCluster { cluster, target, is_jvm })
    }

    /// Repeats a row's workload until each figure has `runs` valid runs or the attempts are used
    /// up. It starts `cluster` if there is none, and leaves it running for the next row.
    fn measure_row(
        &self,
        system: &System,
        cluster: &mut Option<RunningCluster>,
        runs: usize,
        row: &mut Row,
    ) -> Result<()> {
        if let Some(feature) =
            system.product.protocol().and_then(|protocol| protocol.lacks(&row.plan))
        {
            row.lacks = Some(feature.to_owned());
            return Ok(());
        }

        let running = match cluster {
            Some(running) => running,
            None => cluster.insert(self.start(system, row.nodes)?),
        };
        row.machines.clone_from(&running.cluster.machines);
        self.warm_up(running, row)?;

        while row.error.is_none()
            && !row.is_complete(runs)
            && row.attempts.len() < ATTEMPTS_PER_RUN * runs
        {
            let label = format!("run {}", row.attempts.len() + 1);
            let attempt = self.attempt(running, &row.plan, &label)?;
            row.attempts.push(attempt);
        }
        Ok(())
    }

    /// Runs the workload once, or on a JVM until it is warm. A JVM whose cost may still fall sets
    /// `row.error`.
    fn warm_up(&self, running: &mut RunningCluster, row: &mut Row) -> Result<()> {
        if !running.is_jvm || row.plan.jvm_warmup_s <= 0.0 {
            if running.is_jvm {
                row.warmup = Some("the JVM's warm-up was turned off".to_owned());
            }
            return self.attempt(running, &row.plan, "warm-up").map(drop);
        }

        // On a small machine, the compilers would otherwise compete with dozens of busy threads.
        running.cluster.set_compiler_nice(-10)?;
        let started = Instant::now();
        self.precompile(running, &row.plan)?;

        let remaining_s = row.plan.jvm_warmup_s - started.elapsed().as_secs_f64();
        let verdict = repeat_until_warm(remaining_s, self.stop, || {
            for _ in 0..ATTEMPTS_PER_RUN {
                let attempt = self.attempt(running, &row.plan, "warm-up")?;
                // A run that ended with an error has no throughput, and is repeated.
                if attempt.mb_per_s > 0.0 {
                    let compiler_share = compiler_share(&attempt.nodes);
                    // An attempt's cost excludes compilation, whereas a trial's includes it.
                    let cost = attempt.cpu_s_per_gb() / (1.0 - compiler_share);
                    return Ok(Trial { cost, compiler_share });
                }
            }
            bail!("the warm-up runs failed")
        })?;
        running.cluster.set_compiler_nice(0)?;

        // The cluster stays even after a failure, so that the next workload does not start cold.
        (self.log)(&format!("  {}", verdict.explanation));
        if verdict.state == State::Passed {
            row.warmup = Some(verdict.explanation);
        } else {
            row.error = Some(verdict.explanation);
        }
        Ok(())
    }

    /// Sends the records of `plan` in many small requests until the compilers are nearly idle. A JVM
    /// compiles a method after thousands of calls, which large batches need minutes to reach.
    fn precompile(&self, running: &mut RunningCluster, plan: &Plan) -> Result<()> {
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
        running.cluster.usage()?;
        while started.elapsed().as_secs_f64() < plan.jvm_warmup_s * PRECOMPILE_SHARE {
            let result = run(&running.target, &frequent, self.stop, |_| {});
            ensure!(!self.stop.load(Ordering::Relaxed), "interrupted");
            // This step only saves time. The workload's own runs report an error that persists.
            let Ok(result) = result else { break };
            ensure!(result.integrity.is_intact(), "the warm-up failed the integrity check");

            let share = compiler_share(&running.cluster.usage()?);
            (self.log)(&format!("  small requests: {:.0} % of the CPU time in JIT", share * 100.0));
            if share <= COMPILER_SHARE_MAX {
                break;
            }
        }
        Ok(())
    }

    /// Measures one run and logs its summary. A failed integrity check is an error.
    fn attempt(&self, running: &mut RunningCluster, plan: &Plan, label: &str) -> Result<Attempt> {
        let mut attempt =
            Attempt::measure(&mut running.cluster, &running.target, plan, None, self.stop)?;

        // Checks that could not be performed are dropped, except for integrity. A closed loop has no
        // rate to check, and the spread between the runs shows the noise of short ones.
        attempt
            .verdicts
            .retain(|verdict| verdict.state != State::Unchecked || verdict.check == "integrity");

        (self.log)(&format!("  {label}: {}", results::summary(&attempt, plan)));
        ensure!(!attempt.is_damaged(), "a run failed the integrity check");
        Ok(attempt)
    }
}
