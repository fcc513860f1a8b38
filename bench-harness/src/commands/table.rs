//! The `table` command, which measures the headline table.

use std::collections::BTreeSet;
use std::io::Write as _;
use std::os::unix::process::CommandExt as _;
use std::path::PathBuf;
use std::process::Command;
use std::time::Instant;

use anyhow::{Context as _, Result, bail, ensure};
use clap::{Args, ValueEnum as _, value_parser};
use millrace_bench::hosts::{Deployment, Site, Size};
use millrace_bench::report::read_json;
use millrace_bench::run::{Target, validate};
use millrace_bench::table::{Conditions, Session, System, Table};
use millrace_bench::targets::node::Product;
use millrace_bench::targets::settings::{self, Sizing};
use millrace_load::meter::machine_line;
use millrace_load::plan::{Client, Plan};
use millrace_load::workloads::{self, Load};
use millrace_text::units::{self, Unit};

use super::compare::default_timing;
use super::headline::DeploymentArgs;
use super::output::{FileArgs, check_outputs};
use super::run::stop_flag;
use super::target::{find_script, generator, script_name, split_name};
use super::{PlanArgs, load_for, load_inputs, own_cpus, payload_file};
use crate::{print_line, warn};

const TARGETS: &str = "millrace,kafka,pulsar,rabbitmq-stream";
const WORKLOADS: &str = "java-defaults,json-lz4,json-zstd,json-plain,no-linger,peak";
/// The nodes' counters are read with a run's progress reports, which start after this time.
const WARMUP_MIN_S: f64 = 2.0;
/// New Java clients get this long to compile their code and catch up with their schedule.
const JAVA_WARMUP_MIN_S: f64 = 10.0;
/// The workload that grows with the cluster until it occupies every core.
const PEAK: &str = "peak";
/// The measured time of a sustained run, which spans several waves of writeback.
const SUSTAINED_DURATION_S: f64 = 30.0;
/// The script that runs a command in its own network namespace.
const QUIET: &str = include_str!("../../quiet.sh");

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
    /// The measured time of each run. With --sustained, it is 30 unless it is given [default: 10].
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
    /// Measure each run only after it has filled the page cache. The default workload is then peak.
    #[arg(long)]
    sustained: bool,
    /// Limit each node's memory, including its page cache, which then fills sooner.
    #[arg(long, value_name = "BYTES", value_parser = units::bytes::<u64>)]
    memory: Option<u64>,
    /// How the other brokers are configured [default: recommended with --hosts or --sustained,
    /// otherwise small].
    #[arg(long)]
    sizing: Option<Sizing>,
    /// Divide the load among these machines, in place of this one.
    #[arg(long, value_name = "[USER@]HOST", value_delimiter = ',', value_parser = generator, requires = "hosts")]
    generators: Vec<String>,
    /// The speed of the hosts' links, if their interfaces do not report it.
    #[arg(long, value_name = "MBIT/S", value_parser = value_parser!(u32).range(1..), requires = "hosts")]
    link_speed: Option<u32>,
    /// The producer threads, and the consumer threads, of each generator [default: by its cores].
    #[arg(long)]
    threads: Option<usize>,
    /// The number of partitions [default: the workload's, or for peak by the brokers' cores].
    #[arg(long)]
    partitions: Option<i32>,
    /// The number of producers, with the same default.
    #[arg(long)]
    producers: Option<usize>,
    /// The number of consumers in each group, with the same default.
    #[arg(long)]
    consumers: Option<usize>,
    /// After installing the brokers, run in a new network namespace whose TCP does not pace.
    #[arg(long, conflicts_with = "hosts")]
    isolate: bool,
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
    /// Returns the brokers. The default list omits those whose clients this build lacks.
    fn systems(&self) -> Vec<System> {
        let mut systems = self.target.clone();
        let all = Product::value_variants().iter().map(|product| product.name());
        if !cfg!(feature = "foreign") && systems.iter().map(|system| system.name.as_str()).eq(all) {
            warn("Pulsar and RabbitMQ are omitted, because this build lacks the feature `foreign`");
            systems.retain(|system| system.product.protocol().is_none());
        }
        systems
    }

    /// Returns the workloads for a cluster of this size.
    fn loads(&self, size: Size) -> Result<Vec<Load>> {
        if self.sustained && self.workload.join(",") == WORKLOADS {
            return Ok(vec![self.load(PEAK, size)?]);
        }
        self.workload.iter().map(|name| self.load(name, size)).collect()
    }

    fn deployment(&self) -> Result<Deployment> {
        ensure!(
            self.memory.is_none_or(|bytes| bytes >= 64 << 20),
            "--memory must be at least 64MiB"
        );
        let has_millrace = self.target.iter().any(|system| system.product == Product::Millrace);
        let deployment = self.deployment.resolve(has_millrace)?;

        let is_server = self.sustained || !deployment.hosts.is_empty();
        Ok(Deployment {
            sizing: self.sizing.unwrap_or(if is_server {
                Sizing::Recommended
            } else {
                Sizing::Small
            }),
            memory: self.memory,
            link_bytes_per_s: self.link_speed.map(|mbit| u64::from(mbit) * 125_000),
            generators: self.generators.clone(),
            ..deployment
        })
    }

    /// Returns a workload with the flags applied. It fails if the table cannot measure it.
    fn load(&self, name: &str, size: Size) -> Result<Load> {
        let payload = PlanArgs { payload_file: self.payload_file.clone(), ..PlanArgs::default() };
        let mut load = load_for(size.machine_cores, name, &payload, |plan| {
            let plan = default_timing(plan, None);
            if self.sustained { Plan { duration_s: SUSTAINED_DURATION_S, ..plan } } else { plan }
        })?;
        // A workload file keeps the shape that it describes.
        if workloads::named(name).is_some() {
            size.set_threads(&mut load.plan);
        }
        if name == PEAK {
            size.saturate(&mut load.plan);
        }

        let flags = PlanArgs {
            threads: self.threads,
            partitions: self.partitions,
            producers: self.producers,
            consumers: self.consumers,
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
        validate(&plan).with_context(|| format!("invalid workload {name}"))?;

        let warmup_min_s =
            if plan.client == Client::Java { JAVA_WARMUP_MIN_S } else { WARMUP_MIN_S };
        plan.warmup_s = plan.warmup_s.max(warmup_min_s);
        // The usage of the nodes is read only on whole seconds.
        plan.duration_s = plan.duration_s.ceil().max(1.0);
        Ok(Load { plan, ..load })
    }

    /// Warns of flags that are valid, but may not do what the user expects.
    fn warn_of_surprises(&self, session: &Session<'_>) {
        if self.sustained && self.memory.is_none() {
            warn("each run first writes more than a node's whole memory; --memory shortens that");
        }

        if self.merge {
            // A merge has to repeat the settings of the brokers that it does not measure.
            if let Some(path) = self.files.json.as_ref().filter(|path| !path.exists()) {
                warn(&format!("{} does not exist, so there are no rows to keep", path.display()));
            }
            return;
        }

        let owners: Vec<_> = session.systems.iter().map(System::settings_owner).collect();
        for setting in settings::unowned(&owners, &session.deployment.set) {
            warn(&format!("--set {setting} has no effect, because that broker is not a target"));
        }
    }

    /// Returns the table that this run adds its rows to.
    fn table(&self, deployment: &Deployment) -> Result<Table> {
        let conditions = Conditions {
            runs: self.runs.into(),
            hosts: deployment.hosts.len(),
            set: deployment.set.clone(),
            machine: machine_line(),
            is_sustained: self.sustained,
            memory: deployment.memory,
            sizing: deployment.sizing,
            generators: deployment.generators.clone(),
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

    let loads = args.loads(Size::shared(own_cpus()))?;
    check_distinct(loads.iter().map(|load| &load.name))?;
    check_distinct(args.target.iter().map(|system| &system.name))?;

    let mut inputs = load_inputs(&args.workload, loads.iter().map(|load| &load.plan));
    inputs.extend(args.target.iter().filter_map(|system| system.launcher.clone()));
    check_outputs(args.files.paths(), &inputs)?;

    let deployment = args.deployment()?;
    let mut table = args.table(&deployment)?;
    let stop = stop_flag()?;
    let started = Instant::now();
    let mut session = Session {
        divides_rates: args.rate.is_none() && deployment.hosts.is_empty(),
        deployment,
        systems: args.systems(),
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

    if args.isolate {
        // The namespace has no route for downloads, so the command starts again only now.
        let arguments = std::env::args_os().skip(1).filter(|argument| argument != "--isolate");
        let mut command = Command::new("bash");
        command.args(["-c", QUIET, "quiet"]).arg(std::env::current_exe()?).args(arguments);
        return Err(command.exec()).context("cannot start bash");
    }

    args.warn_of_surprises(&session);
    let site = Site::survey(&session.deployment)?;
    table.generator_machines = site.generators();
    let measured = args.replicas.iter().try_for_each(|&nodes| {
        session.replicas = vec![nodes];
        session.loads = args.loads(site.size(nodes))?;
        session.measure(&versions, &mut table, |table| args.files.write(table, || table.html()))
    });
    print_line(table.markdown().trim_end())?;
    measured?;
    if let Some(error) = table.first_error() {
        bail!(error);
    }
    ensure!(
        table.is_complete(),
        "some figures have too few valid runs; the notes name their failed checks. \
         With --json, --merge repeats single rows"
    );
    Ok(())
}
