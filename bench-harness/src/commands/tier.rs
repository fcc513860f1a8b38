//! The `tier` command, which measures tiered storage.

use anyhow::Result;
use clap::Args;
use millrace_bench::report::figures_table;
use millrace_bench::suites::{TierOptions, tier};

use crate::{BrokerArgs, PlaceArgs, finish, new_report, say};

#[derive(Args)]
pub(crate) struct TierArgs {
    #[command(flatten)]
    options: TierOptions,
    #[command(flatten)]
    brokers: BrokerArgs,
    #[command(flatten)]
    place: PlaceArgs,
}

pub(crate) fn tier_command(args: &TierArgs) -> Result<()> {
    let mut report = new_report();
    (report.tables, report.latencies) =
        tier(&args.brokers.specs()?, args.options, &args.place.place()?)?;
    say(&report.machine)?;
    report.tables.iter().try_for_each(|table| say(&figures_table(table)))?;
    finish(&report, &args.place)
}
