//! The `backfill` command, which measures produce latency while a consumer reads from disk.

use anyhow::Result;
use clap::Args;
use millrace_bench::suites::{BackfillOptions, backfill};
use millrace_text::units::Unit;

use crate::{BrokerArgs, PlacementArgs, add_table, finish, new_report, print_line};

#[derive(Args)]
pub(crate) struct BackfillArgs {
    /// The broker's memory limit in MB, including its page cache. The backlog is three times as large.
    #[arg(long, default_value_t = 256, value_parser = Unit::MEGABYTES.within::<u32>(0..=u32::MAX))]
    memory_mb: u32,
    /// The consumer's maximum rate in MB/s.
    #[arg(long, default_value_t = 200, value_parser = Unit::MEGABYTES.within::<u32>(0..=u32::MAX))]
    read_mb: u32,
    /// The produce requests per second.
    #[arg(long, default_value_t = 5000)]
    rate: u32,
    /// The number of measured rounds.
    #[arg(long, default_value_t = 7)]
    pairs: usize,
    #[command(flatten)]
    brokers: BrokerArgs,
    #[command(flatten)]
    placement: PlacementArgs,
}

pub(crate) fn backfill_command(args: &BackfillArgs) -> Result<()> {
    let BackfillArgs { memory_mb, read_mb, rate, pairs: rounds, .. } = *args;
    let options = BackfillOptions { memory_mb, read_mb, rate, rounds };
    let mut report = new_report();
    let (figures, curves) =
        backfill(&args.brokers.specs()?, options, &args.placement.placement()?)?;

    print_line(&report.machine)?;
    add_table(&mut report, figures)?;
    report.latencies = curves;
    finish(&report, &args.placement)
}
