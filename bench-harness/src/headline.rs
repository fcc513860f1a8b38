//! Measures capacity per core under a CPU quota, and latency, CPU and memory at a fixed rate.
//!
//! This is a preset of the comparison. Each row runs an open loop without a quota, and a closed
//! loop under each quota. A figure comes from the last attempt that passes its checks.

mod plot;
mod results;

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Instant;

use anyhow::{Result, anyhow, ensure};
use millrace_load::plan::{Pace, Plan};
use results::Row;
pub use results::{Headline, Method};

use crate::comparison::attempt::Attempt;
use crate::comparison::cluster::{Rules, Runner, cluster_plan};
use crate::hosts::Deployment;
use crate::targets::node::Product;

/// The unmeasured start of each run, in seconds.
const SETTLE_S: f64 = 2.0;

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
        let log = |text: &str| (self.log)(&format!("  {:>3} s{text}", started.elapsed().as_secs()));
        let rules = Rules {
            is_sustained: false,
            needs_all_checks: true,
            summary: |attempt, _| attempt.summary(),
            stop: self.stop,
            log: &log,
        };
        let mut runner = Runner::start(rules, &self.deployment, row.product, row.nodes)?;
        row.machines = runner.cluster.machines();

        let (open, closed) = plans(method, row);
        // Each stage reserves time for this many runs after it. Creating a topic and draining it
        // take about a second.
        let spare_s = |runs: usize| {
            budget_s - started.elapsed().as_secs_f64() - runs as f64 * (open.load_s() + 1.0)
        };
        let quotas = method.quotas.len();

        // The checks of each run decide whether a JVM was warm enough. Two runs are left spare.
        let warmup_started = Instant::now();
        runner.warm_up(&Plan { jvm_warmup_s: spare_s(quotas + 3), ..open.clone() })?;
        row.warmup_s = warmup_started.elapsed().as_secs_f64();

        let needs_more = |attempts: &[Attempt], reserved_runs: usize| {
            attempts.last().is_none_or(|last| {
                !last.failures(&[]).is_empty()
                    && attempts.len() < self.attempts.into()
                    && spare_s(reserved_runs) > 0.0
            })
        };
        runner.repeat(&open, None, &mut row.fixed_rate, |runs| needs_more(runs, quotas + 1))?;
        for (index, quota) in method.quotas.iter().enumerate() {
            let attempts = row.capacity.push_mut(Vec::new());
            runner
                .repeat(&closed, Some(*quota), attempts, |runs| needs_more(runs, quotas - index))?;
        }
        Ok(())
    }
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
