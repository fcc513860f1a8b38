//! The `replicas` and `failover` commands, which run three nodes on this machine.

use anyhow::Result;
use clap::Args;
use millrace_bench::baseline::{Files, Kind, Loop};
use millrace_bench::compare::Rounds;
use millrace_bench::report::figures_table;
use millrace_bench::server::{Place, Spec};
use millrace_bench::suites::{ReplicasOptions, failover, replicas};

use crate::{BrokerArgs, PlaceArgs, finish, new_report, say};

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
    place: PlaceArgs,
}

#[derive(Args)]
pub(crate) struct FailoverArgs {
    /// The topic counts to test.
    #[arg(long, value_delimiter = ',', default_value = "1,10000")]
    topics: Vec<usize>,
    #[command(flatten)]
    brokers: BrokerArgs,
    #[command(flatten)]
    place: PlaceArgs,
}

/// Measures `tee` and the brokers.
pub(crate) fn replicas_command(args: &ReplicasArgs) -> Result<()> {
    let (kind, serve, files) = (Kind::Tee, Loop::Epoll, Files::Fresh);
    let mut specs = vec![Spec::Baseline { kind, serve, files, fetch_bytes: 0 }];
    specs.extend(args.brokers.specs()?);
    let rounds = Rounds { warmup: args.warmup, measured: args.pairs };
    let options = ReplicasOptions { batches: args.batches, rounds };
    let mut report = new_report();
    let (figures, curves) = replicas(&specs, options, &anywhere(&args.place)?)?;
    say(&report.machine)?;
    say(&figures_table(&figures))?;
    report.tables.push(figures);
    report.latencies = curves;
    finish(&report, &args.place)
}

/// Measures one kind of broker after the other.
pub(crate) fn failover_command(args: &FailoverArgs) -> Result<()> {
    let mut report = new_report();
    for spec in args.brokers.specs()? {
        let figures = failover(&spec, &args.topics, &anywhere(&args.place)?)?;
        say(&figures_table(&figures))?;
        report.tables.push(figures);
    }
    finish(&report, &args.place)
}

/// Three servers need all processors.
fn anywhere(args: &PlaceArgs) -> Result<Place> {
    Ok(Place { dir: args.directory()?, server_cpu: None })
}
