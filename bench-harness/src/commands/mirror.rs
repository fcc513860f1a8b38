//! The `mirror` command, which compares mirroring with MirrorMaker 2.

use anyhow::Result;
use clap::Args;
use millrace_bench::suites::{MirrorOptions, mirror};

use crate::{BrokerArgs, PlacementArgs, add_table, finish, new_report, print_line};

#[derive(Args)]
pub(crate) struct MirrorArgs {
    #[command(flatten)]
    options: MirrorOptions,
    #[command(flatten)]
    brokers: BrokerArgs,
    #[command(flatten)]
    placement: PlacementArgs,
}

pub(crate) fn mirror_command(args: &MirrorArgs) -> Result<()> {
    let mut report = new_report();
    let figures = mirror(&args.brokers.specs()?, &args.options, &args.placement.placement()?)?;

    print_line(&report.machine)?;
    add_table(&mut report, figures)?;
    finish(&report, &args.placement)
}
