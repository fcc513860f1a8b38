//! `max`: the highest rate that a broker keeps up with, and its report.

use std::path::Path;

use anyhow::{Context as _, Result, bail, ensure};
use clap::Args;
use indicatif::ProgressBar;
use millrace_bench::html::max_page;
use millrace_bench::run::max::{Event, MaxOptions, Maximum, find};
use millrace_bench::run::search::Bound;
use millrace_bench::run::setup::{Pace, Plan};
use millrace_bench::run::text;

use super::run::{FileArgs, progress_bar, show_second, stop_flag};
use super::{PlanArgs, TargetArgs, WarmupArgs, WorkloadArgs};
use crate::say;

#[derive(Args)]
pub(crate) struct MaxArgs {
    #[command(flatten)]
    target: TargetArgs,
    /// The 99th percentile that has to be kept, ms, from when a record was due to its acknowledgement.
    #[arg(long, value_name = "MS", default_value_t = 20.0)]
    p99: f64,
    /// How exactly the rate is found, percent.
    #[arg(long, value_name = "PERCENT", default_value_t = 5.0)]
    precision: f64,
    /// Seconds for which the highest rate has to hold in the end.
    #[arg(long, value_name = "SECONDS", default_value_t = 30.0)]
    confirm: f64,
    #[command(flatten)]
    workload: WorkloadArgs,
    #[command(flatten)]
    warmup: WarmupArgs,
    #[command(flatten)]
    plan: PlanArgs,
    #[command(flatten)]
    files: FileArgs,
}

pub(crate) fn max_command(args: &MaxArgs) -> Result<()> {
    let mut base = Plan { warmup_s: 2.0, duration_s: 10.0, ..args.workload.or(Plan::default())? };
    if base.pace == Pace::Closed {
        base.pace = Plan::default().pace;
    }
    let plan = args.plan.over(args.warmup.over(base))?;
    let Pace::Open(steps) = &plan.pace else {
        bail!("--rate is where the search begins; `run --rate max` is a closed loop")
    };
    ensure!(steps.len() == 1, "a search makes its own steps");
    for (what, value) in [("--p99", args.p99), ("--precision", args.precision)] {
        ensure!(value > 0.0 && value.is_finite(), "{what} {value} is not above 0");
    }
    ensure!((0.0..=1e7).contains(&args.confirm), "--confirm {}", args.confirm);
    let options = MaxOptions {
        bound: Bound { p99_us: args.p99 * 1e3 },
        start: steps[0].rate,
        precision: args.precision / 100.0,
        confirm_s: args.confirm,
    };
    let stop = stop_flag()?;
    let bar = progress_bar()?;
    let maximum = find(&args.target.target()?, &plan, options, &stop, |event| match event {
        Event::Second(rate, progress) => {
            show_second(&bar, &format!("{}/s", millrace_bench::units::short(rate)), progress);
        }
        Event::Tried(tried) => report(&bar, &text::tried_line(tried)),
    });
    bar.finish_and_clear();
    let maximum = maximum?;
    if let Some(reported) = maximum.confirmation().or(maximum.tried.last()) {
        say(&format!("\n{}", text::report(&reported.found)))?;
    }
    say(&text::maximum_line(&maximum))?;
    if let Some(limit) = maximum.limit().filter(|_| maximum.rate.is_some()) {
        say(&format!("above it: {}", limit.says()))?;
    }
    write(&args.files, &maximum)
}

/// A line above the bar, or where there is no terminal, as all lines are.
fn report(bar: &ProgressBar, line: &str) {
    // A reader that has gone away is told of at the end.
    bar.suspend(|| drop(say(line)));
}

fn write(files: &FileArgs, maximum: &Maximum) -> Result<()> {
    let put = |path: &Path, text: &str| {
        std::fs::write(path, text).with_context(|| path.display().to_string())
    };
    if let Some(path) = &files.json {
        put(path, &serde_json::to_string_pretty(maximum)?)?;
    }
    if let Some(path) = &files.html {
        put(path, &max_page(maximum))?;
        say(&format!("report: {}", path.display()))?;
    }
    Ok(())
}
