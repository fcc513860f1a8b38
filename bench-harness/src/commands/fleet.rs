//! The `fleet` command, which compares what log shippers cost on Millrace and on Apache Kafka.

use std::collections::BTreeSet;
use std::io::Write as _;
use std::path::PathBuf;
use std::time::Instant;

use anyhow::{Context as _, Result, ensure};
use clap::{Args, ValueEnum as _, value_parser};
use millrace_bench::fleet::{Case, Fleet, Method, Session};
use millrace_bench::report::read_json;
use millrace_bench::targets::node::Product;
use millrace_load::meter::machine_line;
use millrace_text::units::{self, Unit};

use super::headline::DeploymentArgs;
use super::run::stop_flag;
use super::{output, payload_file};
use crate::print_line;

#[derive(Args)]
pub(crate) struct FleetArgs {
    /// The brokers to start: millrace, kafka or both.
    #[arg(
        short = 'b',
        long,
        value_delimiter = ',',
        default_value = "millrace,kafka",
        hide_possible_values = true
    )]
    target: Vec<Product>,
    /// The cases to measure [default: all].
    #[arg(long, value_delimiter = ',')]
    cases: Vec<Case>,
    /// The number of shippers. Each connects to every node, and they share the workload's rate.
    #[arg(long, default_value_t = 3000, value_parser = value_parser!(u32).range(1..=100_000))]
    shippers: u32,
    /// Multiply the lines per second of each workload by this factor.
    #[arg(long, value_name = "FACTOR", default_value_t = 1.0)]
    rate_factor: f64,
    /// The value of millrace.merge.ms on the merging topic.
    #[arg(long, value_name = "MS", default_value_t = 100, value_parser = units::millis::<u32>)]
    window: u32,
    /// The bytes per second that each node's disk writes in the case `disks`.
    #[arg(long, value_name = "BYTES", default_value_t = 750_000, value_parser = units::bytes::<u32>)]
    disk_limit: u32,
    /// The bytes per second between each node and its followers in the case `links`.
    #[arg(long, value_name = "BYTES", default_value_t = 500_000, value_parser = units::bytes::<u32>)]
    link_limit: u32,
    /// Send random lines of this log file, from its first 64 MiB.
    #[arg(long, value_name = "FILE", value_parser = payload_file)]
    payload_file: Option<PathBuf>,
    /// The measured time of each run. The noise check needs at least 6.
    #[arg(long, value_name = "SECONDS", default_value_t = 10, value_parser = Unit::SECONDS.within::<u32>(1..=u32::MAX))]
    duration: u32,
    /// The number of runs for each figure.
    #[arg(long, default_value_t = 3, value_parser = value_parser!(u16).range(1..))]
    runs: u16,
    /// The time after which Kafka's warm-up starts no further trial.
    #[arg(long, value_name = "SECONDS", default_value_t = 600, value_parser = units::seconds::<u32>)]
    jvm_warmup: u32,
    #[command(flatten)]
    deployment: DeploymentArgs,
    /// The directory for fleet.md, fleet.json and fleet.svg.
    #[arg(long, value_name = "DIR", default_value = "target/fleet")]
    out: PathBuf,
    /// Keep the results in --out that this run does not measure.
    #[arg(long)]
    merge: bool,
    /// Install the brokers and exit.
    #[arg(long)]
    install_only: bool,
}

impl FleetArgs {
    fn cases(&self) -> BTreeSet<Case> {
        let selected = if self.cases.is_empty() { Case::value_variants() } else { &self.cases };
        let implied = selected.iter().any(|case| case.is_limited()).then_some(Case::Lines);
        selected.iter().copied().chain(implied).collect()
    }

    /// Returns the report that this run adds its results to.
    fn report(&self, set: Vec<String>) -> Result<Fleet> {
        let method = Method {
            shippers: self.shippers,
            rate_factor: self.rate_factor,
            window_ms: self.window,
            duration_s: self.duration,
            disk_bytes_per_s: self.disk_limit,
            link_bytes_per_s: self.link_limit,
            payload_file: self.payload_file.clone(),
            set,
            machine: machine_line(),
        };
        let [json, ..] = self.paths();
        if !self.merge || !json.exists() {
            return Ok(Fleet::new(method));
        }

        let earlier: Fleet =
            read_json(&json).context("--merge needs a report that `fleet` wrote")?;
        let conditions = serde_json::to_string(&earlier.method)?;
        ensure!(earlier.method == method, "--merge needs the earlier conditions: {conditions}");
        Ok(earlier)
    }

    fn paths(&self) -> [PathBuf; 3] {
        ["fleet.json", "fleet.md", "fleet.svg"].map(|name| self.out.join(name))
    }

    fn save(&self, fleet: &Fleet) -> Result<()> {
        let texts = [serde_json::to_string_pretty(fleet)?, fleet.markdown(), fleet.svg()];
        self.paths().iter().zip(texts).try_for_each(|(path, text)| output::write(path, &text))
    }
}

pub(crate) fn fleet_command(args: &FleetArgs) -> Result<()> {
    ensure!(
        args.target.iter().all(|product| product.protocol().is_none()),
        "--target must be millrace, kafka or both"
    );
    ensure!(
        (0.001..=1000.0).contains(&args.rate_factor),
        "--rate-factor must be between 0.001 and 1000"
    );
    ensure!(
        args.disk_limit.min(args.link_limit) >= 10_000,
        "--disk-limit and --link-limit must be at least 10,000 bytes per second"
    );

    let needs_millrace = true;
    let deployment = args.deployment.resolve(needs_millrace)?;
    ensure!(
        deployment.hosts.is_empty(),
        "`fleet` runs on one machine; use `table --workload fleet-lines` with --hosts"
    );

    let mut fleet = args.report(deployment.set.clone())?;
    let stop = stop_flag()?;
    let started = Instant::now();
    let session = Session {
        deployment,
        cases: args.cases(),
        runs: args.runs,
        jvm_warmup_s: args.jvm_warmup.into(),
        stop: &stop,
        // The files receive the results even if the terminal is gone.
        log: &|line| {
            drop(writeln!(std::io::stderr(), "{:>5} s  {line}", started.elapsed().as_secs()));
        },
    };
    if args.install_only {
        return args.target.iter().try_for_each(|product| session.install(*product).map(drop));
    }

    let out = args.out.display();
    std::fs::create_dir_all(&args.out).with_context(|| format!("cannot create --out {out}"))?;
    output::check_outputs(&args.paths(), args.payload_file.as_slice())?;

    let measured = args
        .target
        .iter()
        .try_for_each(|product| session.measure(*product, &mut fleet, |fleet| args.save(fleet)));
    print_line(fleet.markdown().trim_end())?;
    measured?;
    print_line(&format!("\nreport: {out}/fleet.{{md,json,svg}}"))?;
    ensure!(!fleet.has_errors(), "some runs failed");
    Ok(())
}
