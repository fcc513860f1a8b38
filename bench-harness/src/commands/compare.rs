//! The `compare --target` command, which runs workloads on several local or remote brokers.

use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};

use anyhow::{Result, ensure};
use clap::Args;
use millrace_bench::cgroup::{Cgroup, check_quota};
use millrace_bench::compare::Rounds;
use millrace_bench::html::versus_page;
use millrace_bench::report::figures_table;
use millrace_bench::run::Target;
use millrace_bench::run::fault::Fault;
use millrace_bench::run::setup::{Client, Pace, Plan};
use millrace_bench::server::Place;
use millrace_bench::versus::{Compared, Load, Side, figures, play, ratios};
use millrace_bench::{raw, workloads};

use super::output::FileArgs;
use super::run::{progress_bar, show_second, stop_flag};
use super::target::{Launcher, TargetKind, profile_target, security_in};
use super::{PlanArgs, load_named};
use crate::{BrokerArgs, PlaceArgs, say};

#[derive(Args, Clone, Debug)]
pub(crate) struct VersusArgs {
    /// A broker to compare: HOST:PORT, millrace, kafka or script@FILE. Repeat the flag for each.
    ///
    /// Give HOST:PORT for a running broker. `millrace`, `millrace@PROGRAM`, `kafka`,
    /// `rabbitmq-stream`, `rabbitmq-quorum` and `pulsar` start a temporary broker on this machine.
    /// Append `://HOST:PORT` to one of the last three to use a running one. Prefix NAME= to set the
    /// name in reports. `relay` starts the minimal server that shows the least CPU cost of a workload.
    /// `script@FILE` starts any Kafka-protocol broker by running `FILE PORT DIRECTORY [KEY=VALUE ...]`.
    ///
    /// All targets are compared with the first. A target that is given twice is compared with
    /// itself.
    #[arg(short = 'b', long, visible_alias = "bootstrap", value_name = "[NAME=]TARGET", conflicts_with = "suite", required_unless_present_any = ["suite", "profile"])]
    target: Vec<String>,
    /// Add the cluster of this profile after the other targets; see `millrace profile`. Can be repeated.
    #[arg(long, value_name = "NAME", conflicts_with = "suite")]
    profile: Vec<String>,
    /// A Kafka client properties file with the connection settings of running targets.
    #[arg(long, value_name = "FILE")]
    command_config: Option<PathBuf>,
    /// A comma-separated list of workloads from `workloads` or YAML files, or `all` for the general
    /// ones. Other flags override their settings.
    #[arg(short, long, value_name = "NAME|FILE", value_delimiter = ',', conflicts_with = "suite")]
    workload: Vec<String>,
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
        !self.target.is_empty() || !self.profile.is_empty()
    }

    fn loads(&self) -> Result<Vec<Load>> {
        let is_all = self.workload.iter().any(|name| name == "all");
        let names = workloads::ALL.iter().filter(|_| is_all).map(|one| one.name.to_owned());
        let names = names.chain(self.workload.iter().filter(|_| !is_all).cloned());
        let timing = |plan| default_timing(plan, self.plan.client);
        let mut loads = names.map(|name| load_named(&name, timing)).collect::<Result<Vec<_>>>()?;

        let is_stock = self.plan.client.is_some_and(|client| client != Client::BuiltIn);
        let cpu_quota = self.cpu_quota.map(check_quota).transpose()?;
        if loads.is_empty() {
            let mut plan = timing(Plan::default());
            if is_stock || cpu_quota.is_some() {
                plan.pace = Pace::Closed;
            }
            if is_stock {
                plan.producers = 1;
            }
            loads.push(Load { name: "load".to_owned(), why: String::new(), plan });
        }

        for load in &mut loads {
            load.plan = self.plan.over(Plan { cpu_quota, ..load.plan.clone() })?;
        }
        Ok(loads)
    }
}

/// Splits a list of temporary brokers. In an address, commas separate the brokers of one cluster.
fn split_targets(text: &str) -> Vec<&str> {
    if text.contains([':', '@', '=']) { vec![text] } else { text.split(',').collect() }
}

/// Gives a plan the warm-up and the duration of one run among several. `client` overrides the plan's.
pub(super) fn default_timing(plan: Plan, client: Option<Client>) -> Plan {
    let is_ended = matches!(plan.fault, Some(Fault::Kill | Fault::Full { .. }));
    let is_java = client.unwrap_or(plan.client) == Client::Java;
    Plan {
        warmup_s: if is_java { JAVA_WARMUP_S } else { WARMUP_S },
        duration_s: if is_ended { RECOVERING_DURATION_S } else { DURATION_S },
        ..plan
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

    let mut launcher = Launcher::new(place)?;
    let files = FileArgs { html: args.html.clone(), json: place.json.clone() };
    files.check()?;

    let mut named: Vec<(String, TargetKind)> = Vec::new();
    for text in args.target.iter().flat_map(|text| split_targets(text)) {
        let (name, kind) = launcher.parse(text, brokers)?;
        let same = named.iter().filter(|(other, _)| other.split(" (").next() == Some(&name));
        let name = match same.count() {
            0 => name,
            count => format!("{name} ({})", count + 1),
        };
        named.push((name, kind));
    }

    let config = args.command_config.as_deref();
    let security = security_in(config.filter(|_| !named.is_empty()))?;
    let profiles = args.profile.iter().map(|name| profile_target(name, config));
    let profiles = profiles.collect::<Result<Vec<_>>>()?;

    let stop = stop_flag()?;
    let targets =
        named.into_iter().map(|(name, kind)| launcher.start(name, kind, &security, &stop));
    let mut targets = targets.collect::<Result<Vec<_>>>()?;
    targets.extend(profiles);

    let write = |all: &[Compared]| files.write(&all, || versus_page(all));
    let (all, ended) = play_all(&targets, &loads, rounds, &launcher.place, &stop, write);
    for own in targets.iter().filter_map(|target| target.own.as_ref()) {
        own.stop()?;
    }
    if all.is_empty() {
        return ended;
    }
    report(&all)?;
    files.announce()?;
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
