//! The `compare --target` command, which runs workloads on several local or remote brokers.

use std::collections::BTreeMap;
use std::io::Write as _;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};

use anyhow::{Result, ensure};
use clap::Args;
use millrace_bench::cgroup::{Cgroup, check_quota};
use millrace_bench::comparison::targets::run_rounds;
use millrace_bench::html::versus_page;
use millrace_bench::raw;
use millrace_bench::report::figures_table;
use millrace_bench::rounds::Rounds;
use millrace_bench::run::Target;
use millrace_bench::server::Placement;
use millrace_bench::versus::{Comparison, Side, figures, ratios};
use millrace_load::plan::fault::Fault;
use millrace_load::plan::{Client, Pace, Plan};
use millrace_load::workloads;
use millrace_load::workloads::Load;

use super::output::{FileArgs, check_outputs};
use super::run::{progress_bar, show_second, stop_flag};
use super::target::{GeneratorArgs, Launcher, profile_target, security_in, target_inputs};
use super::{PlanArgs, load_inputs, load_named};
use crate::{BrokerArgs, PlacementArgs, print_line};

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
    #[command(flatten)]
    generators: GeneratorArgs,
    /// Write the comparison of targets as a self-contained HTML page.
    #[arg(long, value_name = "FILE")]
    html: Option<PathBuf>,
}

impl VersusArgs {
    /// Returns whether the command line names targets instead of suites.
    pub(crate) const fn is_requested(&self) -> bool {
        !self.target.is_empty() || !self.profile.is_empty()
    }

    /// Returns the selected workloads with the flags applied, or a default one if there are none.
    fn loads(&self) -> Result<Vec<Load>> {
        let mut names: Vec<&str> = self.workload.iter().map(String::as_str).collect();
        if names.contains(&"all") {
            names = workloads::ALL.iter().map(|workload| workload.name).collect();
        }
        let timing = |plan| default_timing(plan, self.plan.client);
        let mut loads = names
            .iter()
            .map(|name| load_named(name, &self.plan, timing))
            .collect::<Result<Vec<_>>>()?;

        let is_stock = self.plan.client.is_some_and(|client| client != Client::BuiltIn);
        let cpu_quota = self.cpu_quota.map(check_quota).transpose()?;
        if loads.is_empty() {
            // With stock clients or a CPU quota, the default workload measures capacity.
            let mut plan = timing(Plan::default());
            if is_stock || cpu_quota.is_some() {
                plan.pace = Pace::Closed;
            }
            if is_stock {
                plan.producers = 1;
            }
            loads.push(Load { name: "load".to_owned(), description: String::new(), plan });
        }

        for load in &mut loads {
            load.plan = self.plan.over(Plan { cpu_quota, ..load.plan.clone() })?;
        }
        number_repeated_names(&mut loads);
        Ok(loads)
    }
}

/// Appends a number to each name that an earlier workload has, so that the report tells them apart.
fn number_repeated_names(loads: &mut [Load]) {
    let mut counts = BTreeMap::new();
    for load in loads {
        let count = counts.entry(load.name.clone()).or_insert(0_usize);
        *count += 1;
        if *count > 1 {
            load.name = format!("{} ({count})", load.name);
        }
    }
}

/// Gives a plan the warm-up and the duration of one run among several. `client` overrides the plan's.
pub(super) fn default_timing(plan: Plan, client: Option<Client>) -> Plan {
    let restarts_broker = matches!(plan.fault, Some(Fault::Kill | Fault::Full { .. }));
    let is_java = client.unwrap_or(plan.client) == Client::Java;
    Plan {
        warmup_s: if is_java { JAVA_WARMUP_S } else { WARMUP_S },
        duration_s: if restarts_broker { RECOVERING_DURATION_S } else { DURATION_S },
        ..plan
    }
}

/// The unmeasured seconds of each run. A new broker also gets whole warm-up rounds.
const WARMUP_S: f64 = 2.0;
/// Each run starts new Java clients, which compile their code first.
const JAVA_WARMUP_S: f64 = 4.0;
const DURATION_S: f64 = 10.0;
/// This is long enough for a JVM to restart.
const RECOVERING_DURATION_S: f64 = 45.0;

pub(crate) fn versus_command(
    args: &VersusArgs,
    brokers: &BrokerArgs,
    placement: &PlacementArgs,
    rounds: Rounds,
) -> Result<()> {
    let loads = args.loads()?;
    if args.cpu_quota.is_some() {
        // Missing permissions are reported before the warm-up rounds.
        Cgroup::cpu()?;
    }

    let mut launcher = Launcher::new(placement)?;
    let files = FileArgs { html: args.html.clone(), json: placement.json.clone() };
    let mut inputs = load_inputs(&args.workload, loads.iter().map(|load| &load.plan));
    inputs.extend(target_inputs(&args.target, &args.profile, args.command_config.as_deref()));
    check_outputs(files.paths(), &inputs)?;

    let named = launcher.parse_all(&args.target, brokers)?;
    let config = args.command_config.as_deref();
    // With only profiles, the file need not be complete, because it is merged with each of them.
    let security = security_in(if named.is_empty() { None } else { config })?;
    let profiles = args.profile.iter().map(|name| profile_target(name, config));
    let profiles = profiles.collect::<Result<Vec<_>>>()?;

    let stop = stop_flag()?;
    let targets =
        named.into_iter().map(|(name, kind)| launcher.start(name, kind, &security, &stop));
    let mut targets = targets.collect::<Result<Vec<_>>>()?;
    targets.extend(profiles);
    let generators = args.generators.prepare()?;
    for target in &mut targets {
        target.generators.clone_from(&generators);
    }

    let write = |comparisons: &[Comparison]| files.write(&comparisons, || versus_page(comparisons));
    let mut comparisons = Vec::new();
    let outcome =
        compare_all(&targets, &loads, rounds, &launcher.placement, &stop, &mut comparisons, write);
    for server in targets.iter().filter_map(|target| target.managed.as_ref()) {
        server.stop()?;
    }

    // The workloads that were completed before an error are still reported.
    if comparisons.is_empty() {
        return outcome;
    }
    report(&comparisons)?;
    files.announce()?;
    outcome
}

/// Compares the targets on each workload, and appends the results to `comparisons`. It calls `write`
/// after each workload, so that the results survive an error or a kill.
fn compare_all(
    targets: &[Target],
    loads: &[Load],
    rounds: Rounds,
    placement: &Placement,
    stop: &AtomicBool,
    comparisons: &mut Vec<Comparison>,
    write: impl Fn(&[Comparison]) -> Result<()>,
) -> Result<()> {
    let bar = progress_bar()?;
    for load in loads {
        if stop.load(Ordering::Relaxed) {
            break;
        }

        bar.suspend(|| announce(load, targets.len(), rounds));
        let mut comparison = run_rounds(targets, load, rounds, stop, |running| {
            let name =
                format!("{} {} {}/{}", running.load, running.target, running.round, running.rounds);
            show_second(&bar, &name, running.progress);
        })?;

        // Baseline servers give the minimum CPU cost of the first target's traffic.
        let raw_cost = match comparison.sides.first().and_then(Side::typical) {
            Some(typical) if !stop.load(Ordering::Relaxed) => raw::cpu_s_per_gb(typical, placement),
            _ => Ok(None),
        };
        if let Ok(cost) = raw_cost {
            comparison.raw_cpu_s_per_gb = cost;
        }

        // The comparison is saved even if the baselines have failed.
        comparisons.push(comparison);
        if has_runs(comparisons) {
            write(comparisons)?;
        }
        raw_cost?;
    }

    bar.finish_and_clear();
    Ok(())
}

/// Says how long a workload will take, because redirected output has no progress bar.
fn announce(load: &Load, targets: usize, rounds: Rounds) {
    let Load { name, plan: Plan { warmup_s, duration_s, .. }, .. } = load;
    let discarded = targets * rounds.warmup;
    let runs = discarded + targets * rounds.measured;
    let line = format!(
        "{name}: {runs} runs of {duration_s} s, each after {warmup_s} s of warm-up; the first \
         {discarded} are discarded"
    );
    // The files receive the results even if the terminal is gone.
    drop(writeln!(std::io::stderr(), "{line}"));
}

fn has_runs(comparisons: &[Comparison]) -> bool {
    comparisons.iter().flat_map(|comparison| &comparison.sides).any(|side| !side.runs.is_empty())
}

/// Prints the verdicts, the medians and the ratios.
fn report(comparisons: &[Comparison]) -> Result<()> {
    for comparison in comparisons {
        for verdict in comparison.verdicts() {
            let mark = verdict.state.mark();
            print_line(&format!(
                "{mark} {}, {}: {}",
                comparison.load.name, verdict.check, verdict.explanation
            ))?;
        }
    }

    ensure!(has_runs(comparisons), "nothing was measured");

    print_line(&format!("\n{}\n", figures_table(&figures(comparisons))))?;
    let ratios = ratios(comparisons);
    if ratios.rows.is_empty() { Ok(()) } else { print_line(&figures_table(&ratios)) }
}

#[cfg(test)]
mod tests {
    use super::{Load, Plan, number_repeated_names};

    #[test]
    fn only_repeated_workload_names_get_a_number() {
        let load = |name: &str| Load {
            name: name.to_owned(),
            description: String::new(),
            plan: Plan::default(),
        };
        let mut loads = ["a", "b", "a", "a"].map(load);

        number_repeated_names(&mut loads);

        assert_eq!(loads.map(|load| load.name), ["a", "b", "a (2)", "a (3)"]);
    }
}
