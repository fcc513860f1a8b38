//! The `replicas` and `failover` commands, which run three nodes on this machine.

use std::path::PathBuf;
use std::sync::atomic::Ordering;

use anyhow::{Result, ensure};
use clap::{Args, ValueEnum};
use millrace_bench::baseline::{Files, Kind};
use millrace_bench::rounds::Rounds;
use millrace_bench::server::{Placement, Spec};
use millrace_bench::suites::{
    ReplicasOptions, draw_stutter, failover, replicas, stutter, stutter_figures,
};

use super::run::stop_flag;
use crate::{BrokerArgs, PlacementArgs, add_table, finish, new_report, print_line};

#[derive(Args)]
pub(crate) struct ReplicasArgs {
    /// The number of 256 KiB batches per run.
    #[arg(long, default_value_t = 256, value_parser = clap::value_parser!(u64).range(1..))]
    batches: u64,
    /// The number of measured rounds.
    #[arg(long, default_value_t = 9)]
    pairs: usize,
    /// The number of warm-up rounds, whose results are discarded.
    #[arg(long, default_value_t = 6)]
    warmup: usize,
    #[command(flatten)]
    brokers: BrokerArgs,
    #[command(flatten)]
    placement: PlacementArgs,
}

/// What happens to one of three nodes.
#[derive(Clone, Copy, PartialEq, Eq, ValueEnum)]
enum NodeFault {
    /// It is killed with SIGKILL.
    Kill,
    /// It stops for 0.6 s in every 2 s, under a light load.
    Stutter,
}

#[derive(Args)]
pub(crate) struct FailoverArgs {
    /// What happens to one of the nodes.
    #[arg(long, value_enum, default_value = "kill")]
    fault: NodeFault,
    /// The directory for the plot of `--fault stutter`.
    #[arg(long, value_name = "DIR", default_value = "target/failover")]
    out: PathBuf,
    /// The topic counts to test.
    #[arg(long, value_delimiter = ',', default_value = "1,10000")]
    topics: Vec<usize>,
    #[command(flatten)]
    brokers: BrokerArgs,
    #[command(flatten)]
    placement: PlacementArgs,
}

/// Measures the brokers and the `tee` baseline, which only forwards requests to its replicas.
pub(crate) fn replicas_command(args: &ReplicasArgs) -> Result<()> {
    let mut specs = vec![Spec::epoll_baseline(Kind::Tee, Files::Fresh)];
    specs.extend(args.brokers.specs()?);
    let rounds = Rounds { warmup: args.warmup, measured: args.pairs };
    let options = ReplicasOptions { batches: args.batches, rounds };

    let mut report = new_report();
    let (figures, curves) = replicas(&specs, options, &unpinned(&args.placement)?)?;
    print_line(&report.machine)?;
    add_table(&mut report, figures)?;
    report.latencies = curves;
    finish(&report, &args.placement)
}

/// Measures one kind of broker after the other.
pub(crate) fn failover_command(args: &FailoverArgs) -> Result<()> {
    if args.fault == NodeFault::Stutter {
        return stutter_command(args);
    }

    let mut report = new_report();
    for spec in args.brokers.specs()? {
        let figures = failover(&spec, &args.topics, &unpinned(&args.placement)?)?;
        add_table(&mut report, figures)?;
    }
    finish(&report, &args.placement)
}

fn stutter_command(args: &FailoverArgs) -> Result<()> {
    let stop = stop_flag()?;
    let mut results = Vec::new();
    for spec in args.brokers.specs()? {
        results.push(stutter(&spec, &unpinned(&args.placement)?, &stop)?);
        ensure!(!stop.load(Ordering::Relaxed), "interrupted");
    }

    let mut report = new_report();
    add_table(&mut report, stutter_figures(&results))?;
    for path in draw_stutter(&results, &args.out)? {
        print_line(&path.display().to_string())?;
    }
    finish(&report, &args.placement)
}

/// Returns a placement without pinning, because three servers need all CPUs.
fn unpinned(args: &PlacementArgs) -> Result<Placement> {
    Ok(Placement { dir: args.directory()?, server_cpu: None })
}
