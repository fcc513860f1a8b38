//! The `compare --target` command, which runs workloads on several local or remote brokers.

use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};

use anyhow::{Context as _, Result, ensure};
use clap::Args;
use millrace_bench::cgroup::{Cgroup, check_quota};
use millrace_bench::compare::Rounds;
use millrace_bench::html::versus_page;
use millrace_bench::report::figures_table;
use millrace_bench::run::Target;
use millrace_bench::run::fault::Fault;
use millrace_bench::run::setup::{Client, Pace, Plan};
use millrace_bench::security::read_security;
use millrace_bench::server::Place;
use millrace_bench::versus::{Compared, Load, Side, figures, play, ratios};
use millrace_bench::{raw, targets, workloads};

use super::run::{progress_bar, show_second, stop_flag};
use super::target::{What, start, what};
use super::{PlanArgs, load_named};
use crate::{BrokerArgs, PlaceArgs, say};

#[derive(Args, Clone, Debug)]
pub(crate) struct VersusArgs {
    /// A broker to compare, instead of running suites. Repeat the flag for each target.
    ///
    /// Give HOST:PORT for a running broker. `millrace`, `millrace@PROGRAM`, `kafka`,
    /// `rabbitmq-stream`, `rabbitmq-quorum` and `pulsar` start a temporary broker on this machine.
    /// Append `://HOST:PORT` to one of the last three to use a running one. Prefix NAME= to set the
    /// name in reports. `relay` starts the minimal server that shows the least CPU cost of a workload.
    ///
    /// All targets are compared with the first. A target that is given twice is compared with
    /// itself.
    #[arg(long, value_name = "[NAME=]TARGET", conflicts_with = "suite")]
    target: Vec<String>,
    /// A Kafka client properties file with the connection settings of running targets.
    #[arg(long, value_name = "FILE")]
    command_config: Option<PathBuf>,
    /// A comma-separated list of workloads from `workloads`, or `all` for those without a fault.
    /// Other flags override their settings.
    #[arg(long, value_name = "NAMES", value_delimiter = ',', requires = "target")]
    workload: Vec<String>,
    /// The clients that generate the load. Stock clients use consumer groups and their default
    /// settings. Without --workload, one producer and one consumer run unthrottled.
    #[arg(long, default_value = "built-in", conflicts_with = "suite")]
    client: Client,
    /// Limit each broker to this many cores after the warm-up rounds, through a cgroup. Without
    /// --workload, the load is unthrottled.
    #[arg(long, value_name = "CORES", conflicts_with = "suite")]
    cpu_quota: Option<f64>,
    #[command(flatten)]
    plan: PlanArgs,
    /// Write the comparison of targets as a self-contained HTML page.
    #[arg(long, value_name = "FILE")]
    html: Option<PathBuf>,
}

impl VersusArgs {
    pub(crate) const fn is_requested(&self) -> bool {
        !self.target.is_empty()
    }

    fn loads(&self) -> Result<Vec<Load>> {
        let is_all = self.workload.iter().any(|name| name == "all");
        let names = workloads::ALL.iter().filter(|_| is_all).map(|one| one.name.to_owned());
        let names = names.chain(self.workload.iter().filter(|_| !is_all).cloned());
        let mut loads = names.map(|name| load_named(&name)).collect::<Result<Vec<_>>>()?;
        let (client, is_stock) = (self.client, self.client != Client::BuiltIn);
        let cpu_quota = self.cpu_quota.map(check_quota).transpose()?;
        if loads.is_empty() {
            let name = "load".to_owned();
            let mut plan = Plan::default();
            if is_stock || cpu_quota.is_some() {
                plan.pace = Pace::Closed;
            }
            if is_stock {
                plan.producers = 1;
            }
            loads.push(Load { name, why: String::new(), plan });
        }
        for load in &mut loads {
            let is_ended = matches!(load.plan.fault, Some(Fault::Kill | Fault::Full { .. }));
            let duration_s = if is_ended { RECOVERING_DURATION_S } else { DURATION_S };
            let warmup_s = if client == Client::Java { JAVA_WARMUP_S } else { WARMUP_S };
            let base = Plan { warmup_s, client, cpu_quota, duration_s, ..load.plan.clone() };
            load.plan = self.plan.over(base)?;
        }
        Ok(loads)
    }
}

/// Seconds of a run before anything counts. A new process gets whole rounds that do not count, too.
const WARMUP_S: f64 = 2.0;
/// Each run starts new Java clients, which compile their code first.
const JAVA_WARMUP_S: f64 = 4.0;
const DURATION_S: f64 = 10.0;
/// Long enough for a JVM to come back within it.
const RECOVERING_DURATION_S: f64 = 45.0;

pub(crate) fn versus_command(
    args: &VersusArgs,
    brokers: &BrokerArgs,
    place: &PlaceArgs,
    rounds: Rounds,
) -> Result<()> {
    let loads = args.loads()?;
    if args.cpu_quota.is_some() {
        // Missing permissions are reported before the warm-up rounds.
        Cgroup::cpu()?;
    }
    let scripts = tempfile::tempdir()?;
    let mut named: Vec<(String, What)> = Vec::new();
    for text in &args.target {
        let (name, what) = what(text, brokers, &scripts)?;
        let same = named.iter().filter(|(other, _)| other.split(" (").next() == Some(&name));
        let name = match same.count() {
            0 => name,
            count => format!("{name} ({})", count + 1),
        };
        named.push((name, what));
    }
    let security = args.command_config.as_deref().map(read_security).transpose()?;
    let stop = stop_flag()?;
    // All processors are the targets': how well they use them is part of the comparison.
    let json = place.json.as_ref();
    let place = Place { dir: place.directory()?, server_cpu: None };
    let (mut foreign, mut targets) = (Vec::new(), Vec::new());
    for (name, what) in named {
        targets.push(match what {
            What::Address(bootstrap) => {
                let security = security.clone().unwrap_or_default();
                Target { name, bootstrap, security, ..Target::default() }
            }
            What::Foreign(protocol) => {
                let broker = targets::Foreign::start(protocol, &place.dir, &stop)
                    .with_context(|| format!("cannot start {name}"))?;
                let (bootstrap, pid) = (broker.address.clone(), Some(broker.pid()));
                foreign.push(broker);
                Target { name, bootstrap, pid, ..Target::default() }
            }
            What::Started(spec) => start(name, &spec, &place)?,
        });
    }
    let write = |all: &[Compared]| {
        if let Some(path) = json {
            let text = serde_json::to_string_pretty(all)?;
            std::fs::write(path, text).with_context(|| path.display().to_string())?;
        }
        if let Some(path) = &args.html {
            std::fs::write(path, versus_page(all)).with_context(|| path.display().to_string())?;
        }
        Ok(())
    };
    let (all, ended) = play_all(&targets, &loads, rounds, &place, &stop, write);
    for own in targets.iter().filter_map(|target| target.own.as_ref()) {
        own.stop()?;
    }
    if all.is_empty() {
        return ended;
    }
    report(&all)?;
    if let Some(path) = &args.html {
        say(&format!("report: {}", path.display()))?;
    }
    ended
}

/// One load after the other. What was measured before an error is kept.
///
/// - `write`: is given all after each load, so that the files have it whatever ends this process.
fn play_all(
    targets: &[Target],
    loads: &[Load],
    rounds: Rounds,
    place: &Place,
    stop: &AtomicBool,
    write: impl Fn(&[Compared]) -> Result<()>,
) -> (Vec<Compared>, Result<()>) {
    let mut all = Vec::new();
    let ended = progress_bar().and_then(|bar| {
        for load in loads.iter().take_while(|_| !stop.load(Ordering::Relaxed)) {
            let compared = all.push_mut(play(targets, load, rounds, stop, |running| {
                let (round, rounds) = running.round;
                let name = format!("{} {} {round}/{rounds}", running.load, running.target);
                show_second(&bar, &name, running.progress);
            })?);
            let typical = compared.sides.first().and_then(Side::typical);
            let typical = typical.filter(|_| !stop.load(Ordering::Relaxed));
            let raw = typical.map_or(Ok(None), |found| raw::cpu_s_per_gb(found, place));
            compared.raw_cpu_s_per_gb = raw.as_ref().ok().copied().flatten();
            if all.iter().flat_map(|it| &it.sides).any(|side| !side.runs.is_empty()) {
                write(&all)?;
            }
            raw?;
        }
        bar.finish_and_clear();
        Ok(())
    });
    (all, ended)
}

fn report(all: &[Compared]) -> Result<()> {
    for compared in all {
        for verdict in compared.verdicts() {
            let mark = verdict.state.mark();
            say(&format!("{mark} {}, {}: {}", compared.load.name, verdict.about, verdict.says))?;
        }
    }
    ensure!(
        all.iter().any(|one| one.sides.iter().any(|side| !side.runs.is_empty())),
        "nothing was measured"
    );
    say(&format!("\n{}\n", figures_table(&figures(all))))?;
    let ratios = ratios(all);
    if ratios.rows.is_empty() { Ok(()) } else { say(&figures_table(&ratios)) }
}
