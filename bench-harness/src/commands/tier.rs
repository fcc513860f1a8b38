//! The `tier` command, which measures tiered storage.

use anyhow::Result;
use clap::Args;
use millrace_bench::report::figures_table;
use millrace_bench::suites::{TierOptions, tier};

use crate::{BrokerArgs, PlacementArgs, finish, new_report, print_line};

#[derive(Args)]
pub(crate) struct TierArgs {
    #[command(flatten)]
    options: TierOptions,
    #[command(flatten)]
    brokers: BrokerArgs,
    #[command(flatten)]
    placement: PlacementArgs,
}

pub(crate) fn tier_command(args: &TierArgs) -> Result<()> {
    let mut report = new_report();
    (report.tables, report.latencies) =
        tier(&args.brokers.specs()?, args.options, &args.placement.placement()?)?;
    print_line(&report.machine)?;
    report.tables.iter().try_for_each(|table| print_line(&figures_table(table)))?;
    finish(&report, &args.placement)
}
