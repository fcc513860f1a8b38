//! The `synced` command, which measures acknowledgements that wait for an fsync.

use anyhow::Result;
use clap::Args;
use millrace_bench::baseline::{Files, Kind};
use millrace_bench::server::{NO_WAL, Spec};
use millrace_bench::suites::{SyncedOptions, synced};
use millrace_text::units;

use crate::{BrokerArgs, PlacementArgs, add_table, finish, new_report, print_line};

#[derive(Args)]
pub(crate) struct SyncedArgs {
    /// The number of partitions in the many-partition cases.
    #[arg(long, default_value_t = 1000)]
    partitions: i32,
    /// The requests per second in the open-loop cases.
    #[arg(long, default_value_t = 2000)]
    rate: u32,
    /// The duration of an open-loop run in seconds. A closed loop takes half as long or stops at 1
    /// GiB. The closed loop on new logs takes the full time or stops at 512 MiB.
    #[arg(long, default_value_t = 16, value_parser = units::seconds::<u32>)]
    seconds: u32,
    /// The number of measured rounds.
    #[arg(long, default_value_t = 5)]
    pairs: usize,
    /// Measure only a new topic and 16 kB requests, and only with the write-ahead log.
    #[arg(long)]
    brief: bool,
    #[command(flatten)]
    brokers: BrokerArgs,
    #[command(flatten)]
    placement: PlacementArgs,
}

/// Measures the baseline, the brokers, and the first of them without its write-ahead log.
pub(crate) fn synced_command(args: &SyncedArgs) -> Result<()> {
    let mut specs = vec![Spec::epoll_baseline(Kind::Syncsink, Files::Fresh)];
    specs.extend(args.brokers.specs()?);
    let mut without_wal = specs.get(1).cloned();
    if !args.brief
        && let Some(Spec::Millrace { set, .. }) = &mut without_wal
    {
        set.push(NO_WAL.to_owned());
        specs.extend(without_wal);
    }

    let SyncedArgs { partitions, rate, seconds, pairs: rounds, brief, .. } = *args;
    let options = SyncedOptions { partitions, rate, seconds, rounds, brief };
    let mut report = new_report();
    let (figures, curves) = synced(&specs, options, &args.placement.placement()?)?;

    print_line(&report.machine)?;
    add_table(&mut report, figures)?;
    report.latencies = curves;
    finish(&report, &args.placement)
}
