//! Compares what a fleet of log shippers costs on three replicas: on Millrace with and without
//! merging, and on Apache Kafka with and without zstd on the topic.
//!
//! The clusters run one after the other. Their clients have separate listeners, so that the traffic
//! between the nodes can be counted and limited.

mod cases;
mod limited;
mod results;

use std::collections::BTreeSet;
use std::path::Path;
use std::process::Command;
use std::sync::atomic::{AtomicBool, Ordering};

use anyhow::{Context as _, Error, Result, ensure};
use cases::Arm;
pub use cases::{Case, Method};
use limited::Limit;
use millrace_load::plan::Plan;
pub use results::Fleet;
use results::{Figure, Run};

use crate::comparison::attempt::{Attempt, compiler_share};
use crate::comparison::{Preset, compare};
use crate::hosts::links::Loopback;
use crate::hosts::{Cluster, Deployment};
use crate::rounds::{Rounds, Slot};
use crate::run::jvm::{Trial, repeat_until_warm};
use crate::run::result::Verdict;
use crate::run::{Target, run};
use crate::security::security_of;
use crate::targets::node::Product;

const NODES: u8 = 3;
/// The seconds of load in one trial of a JVM's warm-up, which its plans share.
const TRIAL_S: f64 = 12.0;
/// The warm-up has few shippers, so that it spends its time on requests and not on connecting.
const WARMUP_SHIPPERS: usize = 50;

/// The cases to measure.
pub struct Session<'a> {
    /// Where the brokers run. It must have Millrace's executable, which creates the certificates.
    pub deployment: Deployment,
    /// The cases.
    pub cases: BTreeSet<Case>,
    /// The number of runs of each case with each topic setting.
    pub runs: u16,
    /// The time after which a JVM's warm-up starts no further trial.
    pub jvm_warmup_s: f64,
    /// Ends the session early when it is set.
    pub stop: &'a AtomicBool,
    /// Receives lines of progress.
    pub log: &'a dyn Fn(&str),
}

/// A cluster that is ready for load.
struct RunningCluster {
    cluster: Cluster,
    plain: Target,
    tls: Target,
}

impl RunningCluster {
    fn target(&self, case: Case) -> Target {
        if case.has_tls() { self.tls.clone() } else { self.plain.clone() }
    }
}

/// The topic settings that one case compares on one cluster.
struct TopicSettings<'a> {
    session: &'a Session<'a>,
    running: &'a mut RunningCluster,
    case: Case,
    arms: &'a [Arm],
    /// The check of a JVM's warm-up.
    warmup: Option<&'a Verdict>,
    fleet: &'a mut Fleet,
    save: &'a dyn Fn(&Fleet) -> Result<()>,
}

impl Preset for TopicSettings<'_> {
    type Run = Run;

    fn arms(&self) -> usize {
        self.arms.len()
    }

    fn run(&mut self, slot: Slot) -> Result<Run> {
        let case = self.case;
        let measured =
            self.session.measure_run(self.running, self.fleet, case, self.arms[slot.arm]);
        let mut run = measured.unwrap_or_else(|error| Run::of(Attempt::failed(None, &error), case));
        if !case.is_limited() {
            run.verdicts.extend(self.warmup.cloned());
        }
        Ok(run)
    }

    fn record(&mut self, arm: usize, run: Run) -> Result<()> {
        let arm = self.arms[arm];
        (self.session.log)(&format!("{}; {}: {}", self.case.name(), arm.name(), run.summary()));
        self.fleet.runs.entry(self.case).or_default().entry(arm).or_default().push(run);
        (self.save)(self.fleet)
    }
}

impl Session<'_> {
    /// Installs a broker if necessary, and returns its version.
    pub fn install(&self, product: Product) -> Result<String> {
        self.deployment.install(product)?.map_err(Error::msg)
    }

    /// Replaces a broker's runs of the cases in `fleet`, and calls `save` after each run.
    pub fn measure(
        &self,
        product: Product,
        fleet: &mut Fleet,
        save: impl Fn(&Fleet) -> Result<()>,
    ) -> Result<()> {
        let mut cases = self.cases.clone();
        cases.retain(|case| product == Product::Millrace || !case.has_one_producer());
        if cases.is_empty() {
            return Ok(());
        }

        let _loopback = Loopback::prepare()?;
        let mut description = self.install(product)?;
        let scratch = tempfile::tempdir()?;
        let mut running = self.start(product, &scratch.path().join("certs"))?;
        (self.log)(&format!("{} {description} has started", product.name()));

        let mut warmup = None;
        if product == Product::Kafka {
            let verdict = warmup.insert(self.warm_up(&mut running, &fleet.method, &cases)?);
            description = format!("{description}: {}", verdict.explanation);
        }
        fleet.brokers.insert(product, description);

        for case in cases {
            let arms = Arm::of(product);
            fleet.runs.entry(case).or_default().retain(|arm, _| !arms.contains(arm));

            let mut preset = TopicSettings {
                session: self,
                running: &mut running,
                case,
                arms: &arms,
                warmup: warmup.as_ref(),
                fleet,
                save: &save,
            };
            compare(&mut preset, Rounds { warmup: 0, measured: self.runs.into() }, self.stop)?;
            ensure!(!self.stop.load(Ordering::Relaxed), "interrupted");
        }
        Ok(())
    }

    fn start(&self, product: Product, certificates: &Path) -> Result<RunningCluster> {
        let program = self.deployment.millrace.as_ref().context("--millrace is required")?;
        let created = Command::new(program).args(["certs", "make"]).arg(certificates).output()?;
        let errors = String::from_utf8_lossy(&created.stderr);
        ensure!(created.status.success(), "cannot create certificates: {errors}");

        let authority = certificates.join("ca.pem").display().to_string();
        let properties = [
            ("security.protocol", "SSL"),
            ("ssl.truststore.type", "PEM"),
            ("ssl.truststore.location", authority.as_str()),
        ];
        let security =
            security_of(&properties.map(|(key, value)| (key.to_owned(), value.to_owned())).into())?;

        let mut cluster = Cluster::connect(&self.deployment, product, NODES.into())?;
        let [plain, tls] = cluster.add_client_listeners(certificates.join("broker.p12"));
        cluster.start(self.stop)?;
        cluster.set_link_limit(None)?;
        Ok(RunningCluster {
            cluster,
            plain: Target { bootstrap: plain, ..Target::default() },
            tls: Target { bootstrap: tls, security, ..Target::default() },
        })
    }

    /// Repeats a mix of the cases on Kafka until its cost has stopped falling.
    fn warm_up(
        &self,
        running: &mut RunningCluster,
        method: &Method,
        cases: &BTreeSet<Case>,
    ) -> Result<Verdict> {
        // Lines and flushes take the same paths through a broker, and TLS does not depend on either.
        let mut mix = vec![(Case::Lines, Arm::Kafka), (Case::Lines, Arm::KafkaZstd)];
        if cases.contains(&Case::Gzip) || cases.contains(&Case::GzipTls) {
            mix.push((Case::Gzip, Arm::KafkaZstd));
        }
        if cases.iter().any(|case| case.has_tls()) {
            mix.push((Case::LinesTls, Arm::Kafka));
        }
        let duration_s = (TRIAL_S.min(self.jvm_warmup_s) / mix.len() as f64).max(1.0);

        // On a small machine, the compilers would otherwise compete with dozens of busy threads.
        running.cluster.set_compiler_nice(-10)?;
        running.cluster.usage()?;
        let verdict = repeat_until_warm(self.jvm_warmup_s, self.stop, || {
            let mut bytes = 1;
            for &(case, arm) in &mix {
                // With few requests in flight, a cold broker is left with a short backlog.
                let plan = Plan {
                    producers: WARMUP_SHIPPERS,
                    in_flight: 1,
                    batch_bytes: 16_384,
                    warmup_s: 0.0,
                    duration_s,
                    ..method.plan(case, arm)
                };
                match run(&running.target(case), &plan, self.stop, |_| {}) {
                    Ok(result) => {
                        ensure!(
                            result.integrity.is_intact(),
                            "the warm-up failed the integrity check"
                        );
                        bytes += result.totals.acknowledged_bytes;
                    }
                    // A cold broker can time out. The measured runs report an error that persists.
                    Err(error) => (self.log)(&format!("warm-up: {error:#}")),
                }
            }

            let nodes = running.cluster.usage()?;
            let cost = nodes.iter().map(|node| node.cpu.cpu_s).sum::<f64>() * 1e9 / bytes as f64;
            let compiler_share = compiler_share(&nodes);
            (self.log)(&format!(
                "warm-up: {cost:.0} CPU s/GB, {:.0} % in JIT",
                compiler_share * 100.0
            ));
            Ok(Trial { cost, compiler_share })
        })?;
        running.cluster.set_compiler_nice(0)?;
        Ok(verdict)
    }

    fn measure_run(
        &self,
        running: &mut RunningCluster,
        fleet: &Fleet,
        case: Case,
        arm: Arm,
    ) -> Result<Run> {
        let method = &fleet.method;
        let plan = method.plan(case, arm);
        let target = running.target(case);
        if !case.is_limited() {
            let attempt = Attempt::measure(&mut running.cluster, &target, &plan, None, self.stop)?;
            return Ok(Run::of(attempt, case));
        }

        let limit = if case == Case::Disks {
            Limit::Disk(method.disk_bytes_per_s)
        } else {
            Limit::Link(method.link_bytes_per_s)
        };
        // The fetched size equals the stored one, and is exact even if the broker fell behind.
        let size = fleet.cell(Case::Lines, arm, Figure::Fetched).map(|cell| cell.spread.median);
        let size = size.filter(|size| *size > 0.0).context("the case `lines` has no result")?;
        limit.measure(&mut running.cluster, &target, &limit.overload(plan, size)?, self.stop)
    }
}
