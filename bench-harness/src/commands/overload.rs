//! The `overload` command, which measures throughput at up to ten times a broker's capacity.

use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context as _, Result};
use clap::{Args, value_parser};
use millrace_bench::plot;
use millrace_bench::report::figures_table;
use millrace_bench::suites::{OverloadOptions, overload};
use millrace_text::units::Unit;

use crate::{BrokerArgs, PlacementArgs, finish, new_report, print_line};

#[derive(Args)]
pub(crate) struct OverloadArgs {
    /// The number of producers at capacity. Ten times the load comes from ten times as many.
    #[arg(long, default_value_t = 64, value_parser = value_parser!(u16).range(2..))]
    producers: u16,
    /// The measured seconds of each run.
    #[arg(long, default_value_t = 2, value_parser = Unit::SECONDS.within::<u32>(1..=65_535))]
    duration: u32,
    /// The number of unthrottled warm-up runs, whose results are discarded.
    #[arg(long, default_value_t = 8)]
    warmup: u16,
    /// The number of measured runs at each load.
    #[arg(long, default_value_t = 3, value_parser = value_parser!(u16).range(1..))]
    pairs: u16,
    /// The directory for the plot, `overload.svg`.
    #[arg(long, default_value = "target/overload")]
    out: PathBuf,
    #[command(flatten)]
    brokers: BrokerArgs,
    #[command(flatten)]
    placement: PlacementArgs,
}

pub(crate) fn overload_command(args: &OverloadArgs) -> Result<()> {
    std::fs::create_dir_all(&args.out)
        .with_context(|| format!("cannot create --out {}", args.out.display()))?;

    let options = OverloadOptions {
        producers: args.producers.into(),
        duration: Duration::from_secs(args.duration.into()),
        warmup: args.warmup.into(),
        rounds: args.pairs.into(),
    };
    let mut report = new_report();
    let placement = args.placement.placement()?;
    print_line(&report.machine)?;

    for spec in args.brokers.specs()? {
        let result = overload(&spec, options, &placement)?;
        let figures = result.figures();
        print_line(&format!("\n{}\n{}", figures_table(&figures), result.summary()))?;
        report.tables.push(figures);
        report.overloads.push(result);
    }

    for file in plot::draw(&report, &args.out)? {
        print_line(&format!("\nThe plot is in {}", file.display()))?;
    }
    finish(&report, &args.placement)
}
