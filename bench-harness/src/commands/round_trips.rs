//! The `round-trips` command, which compares event loops.

use anyhow::Result;
use clap::Args;
use millrace_bench::baseline::Loop;
use millrace_bench::suites::{RoundTripsOptions, round_trips};

use crate::{PlacementArgs, add_table, finish, new_report, print_line};

#[derive(Args)]
pub(crate) struct RoundTripsArgs {
    /// The number of connections, each with one message in flight.
    #[arg(long, default_value_t = 64)]
    connections: usize,
    /// The number of messages per connection and run.
    #[arg(long, default_value_t = 1000)]
    messages: usize,
    /// The number of measured rounds.
    #[arg(long, default_value_t = 7)]
    pairs: usize,
    #[command(flatten)]
    placement: PlacementArgs,
}

pub(crate) fn round_trips_command(args: &RoundTripsArgs) -> Result<()> {
    let mut loops = vec![Loop::Ring, Loop::Epoll];
    if cfg!(feature = "glommio") {
        loops.push(Loop::Glommio);
    } else {
        print_line(
            "skipping glommio; to include it, run cargo build --release -p millrace-bench --features glommio",
        )?;
    }

    let RoundTripsArgs { connections, messages, pairs: rounds, .. } = *args;
    let mut report = new_report();
    let options = RoundTripsOptions { connections, messages, rounds };
    let figures = round_trips(&loops, options, &args.placement.placement()?)?;

    print_line(&report.machine)?;
    add_table(&mut report, figures)?;
    finish(&report, &args.placement)
}
