//! The `table` command, which measures the headline table.

use std::collections::BTreeSet;
use std::io::Write as _;
use std::path::PathBuf;
use std::time::Instant;

use anyhow::{Context as _, Result, bail, ensure};
use clap::{Args, ValueEnum as _, value_parser};
use millrace_bench::hosts::Deployment;
use millrace_bench::report::read_json;
use millrace_bench::run::Target;
use millrace_bench::table::{Conditions, Session, System, Table};
use millrace_bench::targets::node::Product;
use millrace_load::meter::machine_line;
use millrace_load::plan::Client;
use millrace_load::workloads::Load;
use millrace_text::units::{self, Unit};

use super::compare::default_timing;
use super::headline::DeploymentArgs;
use super::output::{FileArgs, check_outputs};
use super::run::stop_flag;
use super::target::{find_script, script_name, split_name};
use super::{PlanArgs, load_inputs, load_named, payload_file};
use crate::print_line;

const TARGETS: &str = "millrace,kafka,pulsar,rabbitmq-stream";
const WORKLOADS: &str = "java-defaults,json-lz4,json-zstd,json-plain,no-linger,peak";
/// The nodes' counters are read with a run's progress reports, which start after this time.
const WARMUP_MIN_S: f64 = 2.0;
/// New Java clients get this long to compile their code and catch up with their schedule.
const JAVA_WARMUP_MIN_S: f64 = 10.0;

#[derive(Args)]
pub(crate) struct TableArgs {
    /// The brokers to start. `script@FILE` adds any Kafka-protocol broker, as in `compare`.
    #[arg(short = 'b', long, value_name = "[NAME=]TARGET", value_delimiter = ',', default_value = TARGETS, value_parser = system)]
    target: Vec<System>,
    /// The workloads, from `workloads` or YAML files.
    #[arg(short, long, value_name = "NAME|FILE", value_delimiter = ',', default_value = WORKLOADS)]
    workload: Vec<String>,
    /// The numbers of nodes, each of which holds a replica: 1, 3 or both.
    #[arg(long, value_delimiter = ',', default_value = "1,3")]
    replicas: Vec<u8>,
    /// The number of valid runs that each figure needs. At most twice as many are made.
    #[arg(long, default_value_t = 5, value_parser = value_parser!(u16).range(1..))]
    runs: u16,
    /// The measured time of each run [default: 10].
    #[arg(long, value_name = "SECONDS", value_parser = Unit::SECONDS.within::<u32>(1..=u32::MAX))]
    duration: Option<u32>,
    /// The rate of every workload that has a fixed rate, such as 5000 or 50MB [default: the
    /// workload's, or a third of it for three nodes on this machine].
    #[arg(long)]
    rate: Option<String>,
    /// Send the lines of this log file as records, from its first 64 MiB.
    #[arg(long, value_name = "FILE", value_parser = payload_file)]
    payload_file: Option<PathBuf>,
    /// Warm up a JVM until its CPU time per GB stops falling, for at most this many seconds per
    /// workload. 0 skips this [default: 300].
    #[arg(long, value_name = "SECONDS", value_parser = units::seconds::<u32>)]
    jvm_warmup: Option<u32>,
    #[command(flatten)]
    deployment: DeploymentArgs,
    #[command(flatten)]
    files: FileArgs,
    /// Keep the rows in the --json file that this run does not measure.
    #[arg(long, requires = "json")]
    merge: bool,
    /// Install the brokers and the clients, and exit.
    #[arg(long)]
    install_only: bool,
}

/// Parses `[NAME=]TARGET`. A script counts as Kafka with a different launcher.
fn system(text: &str) -> Result<System> {
    let (name, target) = split_name(text);
    let mut system = if let Some(path) = target.strip_prefix("script@") {
        let script = find_script(path)?;
        System { name: script_name(&script), product: Product::Kafka, launcher: Some(script) }
    } else {
        let ignore_case = true;
        let product = Product::from_str(target, ignore_case).ok().with_context(|| {
            format!("expected script@FILE or one of {TARGETS}; `compare` measures running brokers")
        })?;
        System { name: product.name().to_owned(), product, launcher: None }
    };

    if !name.is_empty() {
        name.clone_into(&mut system.name);
    }
    Ok(system)
}

impl TableArgs {
    /// Returns a workload with the flags applied. It fails if the table cannot measure it.
    fn load(&self, name: &str) -> Result<Load> {
        let payload = PlanArgs { payload_file: self.payload_file.clone(), ..PlanArgs::default() };
        let load = load_named(name, &payload, |plan| default_timing(plan, None))?;
        let flags = PlanArgs {
            duration: self.duration.map(f64::from),
            // --rate replaces only a constant rate, so an unthrottled workload stays unthrottled.
            rate: if load.plan.constant_rate().is_some() { self.rate.clone() } else { None },
            jvm_warmup: self.jvm_warmup,
            ..payload
        };
        let mut plan = flags.over(load.plan)?;

        ensure!(
            plan.fault.is_none() && plan.records_max.is_none() && plan.until_stable_s <= 0.0,
            "workload {name} has a fault, a record limit or until-stable; use `compare` for it"
        );
        if let Some(feature) = Target::default().lacks(&plan) {
            bail!("workload {name}: there is no support for {feature}");
        }

        let warmup_min_s =
            if plan.client == Client::Java { JAVA_WARMUP_MIN_S } else { WARMUP_MIN_S };
        plan.warmup_s = plan.warmup_s.max(warmup_min_s);
        // The usage of the nodes is read only on whole seconds.
        plan.duration_s = plan.duration_s.ceil().max(1.0);
        Ok(Load { plan, ..load })
    }

    /// Returns the table that this run adds its rows to.
    fn table(&self, deployment: &Deployment) -> Result<Table> {
        let conditions = Conditions {
            runs: self.runs.into(),
            hosts: deployment.hosts.len(),
            set: deployment.set.clone(),
            machine: machine_line(),
        };
        let Some(path) = self.files.json.as_ref().filter(|path| self.merge && path.exists()) else {
            return Ok(Table::new(conditions));
        };

        let earlier: Table =
            read_json(path).context("--merge needs a report that `table --json` wrote")?;
        let expected = serde_json::to_string(&earlier.conditions)?;
        ensure!(
            earlier.conditions == conditions,
            "--merge needs the earlier conditions: {expected}"
        );
        Ok(earlier)
    }
}

/// Rows are identified by these names, so a repeated one would replace an earlier result.
fn check_distinct<'a>(names: impl Iterator<Item = &'a String>) -> Result<()> {
    let mut seen = BTreeSet::new();
    for name in names {
        ensure!(seen.insert(name), "two targets or workloads are named {name}");
    }
    Ok(())
}

pub(crate) fn table_command(args: &TableArgs) -> Result<()> {
    ensure!(
        args.replicas.iter().all(|count| [1, 3].contains(count)),
        "--replicas must be 1, 3 or 1,3"
    );

    let loads = args.workload.iter().map(|name| args.load(name)).collect::<Result<Vec<_>>>()?;
    check_distinct(loads.iter().map(|load| &load.name))?;
    check_distinct(args.target.iter().map(|system| &system.name))?;

    let mut inputs = load_inputs(&args.workload, loads.iter().map(|load| &load.plan));
    inputs.extend(args.target.iter().filter_map(|system| system.launcher.clone()));
    check_outputs(args.files.paths(), &inputs)?;

    let has_millrace = args.target.iter().any(|system| system.product == Product::Millrace);
    let deployment = args.deployment.resolve(has_millrace)?;
    let mut table = args.table(&deployment)?;
    let stop = stop_flag()?;
    let started = Instant::now();
    let session = Session {
        divides_rates: args.rate.is_none() && deployment.hosts.is_empty(),
        deployment,
        systems: args.target.clone(),
        replicas: args.replicas.clone(),
        loads,
        stop: &stop,
        // The files receive the results even if the terminal is gone.
        log: &|line| {
            drop(writeln!(std::io::stderr(), "{:>5} s  {line}", started.elapsed().as_secs()));
        },
    };

    let versions = session.install()?;
    if args.install_only {
        return Ok(());
    }

    let measured =
        session.measure(&versions, &mut table, |table| args.files.write(table, || table.html()));
    print_line(table.markdown().trim_end())?;
    measured?;
    ensure!(
        table.is_complete(),
        "some figures have too few valid runs; repeat their rows with --merge"
    );
    Ok(())
}
