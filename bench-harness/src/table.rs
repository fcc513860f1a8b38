//! Measures the headline table: any workloads on any brokers, with one node and with three.
//!
//! This is a preset of the comparison. Each workload has its own warm-up, and is then repeated until
//! every figure has enough valid runs.

mod results;

use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};

use anyhow::{Result, anyhow, ensure};
use millrace_load::plan::{Pace, Plan};
use millrace_load::workloads::Load;
use results::Row;
pub use results::{Conditions, Table};

use crate::comparison::attempt::Attempt;
use crate::comparison::cluster::{CACHE_CHECK, Rules, Runner, cluster_plan};
use crate::hosts::Deployment;
use crate::run::parts::split;
use crate::run::result::State;
use crate::targets::node::Product;

/// A workload is given up after this many times the required runs.
const ATTEMPTS_PER_RUN: usize = 2;
/// The further runs that are allowed because the page cache was not full. The time to fill it is
/// estimated from the previous run, which may have been faster.
const FILL_ATTEMPTS: usize = 2;
/// The bytes per partition by which consumers may lag in a closed loop: two full fetches.
const BACKLOG_BYTES_MAX: u64 = 2 << 20;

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

impl System {
    /// Returns the name by which `--set NAME:KEY=VALUE` selects this broker.
    pub fn settings_owner(&self) -> String {
        match self.launcher {
            Some(_) => "script".to_owned(),
            None => crate::server::value_name(&self.product),
        }
    }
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

impl<'a> Session<'a> {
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
                let mut runner = None;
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

                    let conditions = &table.conditions;
                    if let Err(error) = self.measure_row(system, &mut runner, conditions, &mut row)
                    {
                        ensure!(!self.stop.load(Ordering::Relaxed), "interrupted");
                        (self.log)(&format!("  {error:#}"));
                        row.error = Some(format!("{error:#}"));
                        // The next workload gets a new cluster.
                        runner = None;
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
        if plan.pace == Pace::Closed && plan.consumers > 0 && plan.late <= 0.0 {
            plan.backlog_bytes_max = Some(BACKLOG_BYTES_MAX);
        }
        if self.divides_rates
            && let Some(rate) = plan.constant_rate()
        {
            plan.pace = Pace::constant(rate / f64::from(nodes));
        }
        plan
    }

    /// Repeats a row's workload until each figure has enough valid runs or the attempts are used
    /// up. It starts a cluster if there is no `runner`, and leaves it running for the next row.
    fn measure_row(
        &self,
        system: &System,
        runner: &mut Option<Runner<'a>>,
        conditions: &Conditions,
        row: &mut Row,
    ) -> Result<()> {
        if let Some(protocol) = system.product.protocol() {
            let parts = split(&row.plan, Some(protocol), self.deployment.generators.len());
            row.lacks = parts.iter().find_map(|part| protocol.lacks(part)).map(str::to_owned);
            if row.lacks.is_some() {
                return Ok(());
            }
        }

        // A closed loop has no rate to check, and the spread between the runs shows the noise of
        // short ones.
        let rules = Rules {
            is_sustained: conditions.is_sustained,
            needs_all_checks: false,
            summary: results::summary,
            stop: self.stop,
            log: self.log,
        };
        let runner = match runner {
            Some(runner) => runner,
            None => runner.insert(Runner::start(
                rules,
                &self.deployment_of(system),
                system.product,
                row.nodes,
            )?),
        };
        row.machines = runner.cluster.machines();
        row.settings.clone_from(&runner.cluster.settings);

        match runner.warm_up(&row.plan)? {
            Some(verdict) if verdict.state == State::Passed => {
                row.warmup = Some(verdict.explanation);
            }
            Some(verdict) => {
                // The cluster stays, so that the next workload does not start cold.
                row.error = Some(verdict.explanation);
                return Ok(());
            }
            None if runner.is_jvm => {
                row.warmup = Some("the JVM's warm-up was turned off".to_owned());
            }
            None => {}
        }

        let Row { plan, attempts, .. } = row;
        runner.repeat(plan, None, attempts, |attempts| {
            let is_unfilled = |attempt: &&Attempt| attempt.has_failed(CACHE_CHECK);
            let unfilled = attempts.iter().filter(is_unfilled).count().min(FILL_ATTEMPTS);
            attempts.len() < ATTEMPTS_PER_RUN * conditions.runs + unfilled
                && !results::has_all_figures(plan, attempts, conditions.runs)
        })
    }
}
