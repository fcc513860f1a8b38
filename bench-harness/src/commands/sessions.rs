//! The `sessions` command, which compares small and large fetch sessions.

use anyhow::Result;
use clap::{Args, value_parser};
use millrace_bench::suites::{SessionsOptions, sessions};

use crate::{BrokerArgs, PlacementArgs, add_table, finish, new_report};

#[derive(Args)]
pub(crate) struct SessionsArgs {
    /// The number of partitions in the large session. The small one has 10.
    #[arg(long, default_value_t = 5000, value_parser = value_parser!(u16).range(1..))]
    partitions: u16,
    /// The number of fetches per run.
    #[arg(long, default_value_t = 100, value_parser = value_parser!(u32).range(1..))]
    fetches: u32,
    /// The number of measured pairs of runs.
    #[arg(long, default_value_t = 7, value_parser = value_parser!(u16).range(1..))]
    pairs: u16,
    #[command(flatten)]
    brokers: BrokerArgs,
    #[command(flatten)]
    placement: PlacementArgs,
}

pub(crate) fn sessions_command(args: &SessionsArgs) -> Result<()> {
    let SessionsArgs { partitions, fetches, pairs, .. } = *args;
    let options = SessionsOptions { partitions, fetches, pairs: pairs.into() };
    let mut report = new_report();
    let placement = args.placement.placement()?;
    for spec in args.brokers.specs()? {
        add_table(&mut report, sessions(&spec, options, &placement)?)?;
    }
    finish(&report, &args.placement)
}
