//! The `returning` command, in which many TLS clients reconnect at once.

use anyhow::Result;
use clap::Args;
use millrace_bench::suites::{ReturningOptions, returning};

use crate::{BrokerArgs, PlacementArgs, add_table, finish, new_report, print_line};

#[derive(Args)]
pub(crate) struct ReturningArgs {
    /// The number of clients that reconnect, each with a TLS handshake and a SASL login.
    #[arg(long, default_value_t = 1000)]
    clients: usize,
    /// The number of measured rounds.
    #[arg(long, default_value_t = 9)]
    pairs: usize,
    #[command(flatten)]
    brokers: BrokerArgs,
    #[command(flatten)]
    placement: PlacementArgs,
}

pub(crate) fn returning_command(args: &ReturningArgs) -> Result<()> {
    let mut report = new_report();
    let options = ReturningOptions { clients: args.clients, rounds: args.pairs };
    let figures = returning(&args.brokers.specs()?, options, &args.placement.placement()?)?;

    print_line(&report.machine)?;
    add_table(&mut report, figures)?;
    finish(&report, &args.placement)
}
