//! The `max` command, which finds the highest sustainable rate of one or more brokers.

use anyhow::{Result, bail, ensure};
use clap::Args;
use indicatif::ProgressBar;
use millrace_bench::html::{max_page, maxima_page};
use millrace_bench::report::figures_table;
use millrace_bench::run::max::{Event, MaxOptions, Maximum, Searched, find};
use millrace_bench::run::search::Bound;
use millrace_bench::run::text;
use millrace_bench::units::short;
use millrace_load::plan::{Pace, Plan};
use millrace_text::units;

use super::output::FileArgs;
use super::run::{progress_bar, show_second, stop_flag};
use super::target::LaunchArgs;
use super::{PlanArgs, WarmupArgs, WorkloadArgs};
use crate::{print_line, warn};

#[derive(Args)]
pub(crate) struct MaxArgs {
    #[command(flatten)]
    target: LaunchArgs,
    /// The p99 latency limit in ms, measured from a record's scheduled send to its acknowledgement.
    #[arg(long, value_name = "MS", default_value_t = 20.0, value_parser = units::millis::<f64>)]
    p99: f64,
    /// The precision of the result, in percent.
    #[arg(long, value_name = "PERCENT", default_value_t = 5.0)]
    precision: f64,
    /// How many seconds the highest rate must be sustained in the final run.
    #[arg(long, value_name = "SECONDS", default_value_t = 30.0, value_parser = units::seconds::<f64>)]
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
    let mut base =
        args.workload.plan(&args.plan, |plan| Plan { warmup_s: 2.0, duration_s: 10.0, ..plan })?;
    // The search needs a starting rate, which an unthrottled workload does not have. Its long linger
    // only lets batches fill, and would be the latency of every low rate.
    if base.pace == Pace::Closed {
        base.pace = Plan::default().pace;
        base.linger_ms = base.linger_ms.min(Plan::default().linger_ms);
    }
    let plan = args.plan.over(args.warmup.over(base))?;

    let Pace::Open(steps) = &plan.pace else {
        bail!(
            "--rate must be the starting rate of the search; for a closed loop use `run --rate max`"
        )
    };
    ensure!(
        !plan.has_stock_clients(),
        "`max` needs --client built-in, because stock clients do not report how late they send"
    );
    ensure!(steps.len() == 1, "--steps cannot be used with `max`, which chooses the rates itself");
    for (flag, value) in [("--p99", args.p99), ("--precision", args.precision)] {
        ensure!(value > 0.0 && value.is_finite(), "{flag} must be above 0, got {value}");
    }
    ensure!((0.0..=1e7).contains(&args.confirm), "invalid --confirm: {}", args.confirm);
    if plan.linger_ms >= args.p99 {
        warn(&format!(
            "a linger of {} ms exceeds --p99 unless the batches fill, so low rates will fail",
            plan.linger_ms
        ));
    }

    let options = MaxOptions {
        bound: Bound { p99_us: args.p99 * 1e3 },
        start: steps[0].rate,
        precision: args.precision / 100.0,
        confirm_s: args.confirm,
    };

    let stop = stop_flag()?;
    let bar = progress_bar()?;
    let inputs = args.workload.inputs(&plan);
    let searched = args.target.with_all(&plan, args.files.paths(), inputs, &stop, |targets| {
        find(targets, &plan, options, &stop, |target, event| {
            let prefix =
                if targets.len() > 1 { format!("{} ", target.name) } else { String::new() };
            match event {
                Event::Second(rate, progress) => {
                    show_second(&bar, &format!("{prefix}{}/s", short(rate)), progress);
                }
                Event::RateTrial(tried) => report(&bar, &(prefix + &text::tried_line(tried))),
            }
        })
    });
    bar.finish_and_clear();
    let Searched { maxima, failures, .. } = searched?;

    let has_results = maxima.iter().any(|maximum| !maximum.tried.is_empty());
    if has_results || failures.is_empty() {
        write_results(&args.files, &maxima)?;
    }

    let reasons: Vec<String> = failures.iter().map(|failure| format!("{failure:#}")).collect();
    ensure!(reasons.is_empty(), "{}", reasons.join("; "));
    Ok(())
}

fn write_results(files: &FileArgs, maxima: &[Maximum]) -> Result<()> {
    // A closed pipe must not prevent the files, nor a full disk the report.
    let written;
    if let [maximum] = maxima {
        written = files.write(maximum, || max_page(maximum));
        print_maximum(maximum)?;
    } else {
        written = files.write(&maxima, || maxima_page(maxima));
        print_maxima(maxima)?;
    }
    if maxima.iter().any(|maximum| maximum.generator_limit.is_some()) {
        print_line(
            "Give the generator more --threads or its own machine, or start at a lower --rate.",
        )?;
    }

    written?;
    files.announce()
}

fn print_maximum(maximum: &Maximum) -> Result<()> {
    if let Some(reported) = maximum.reported() {
        print_line(&format!("\n{}", text::report(reported)))?;
    }
    print_line(&text::maximum_line(maximum))?;
    if maximum.rate.is_some()
        && let Some(limit) = maximum.limit()
    {
        print_line(&format!("limit at higher rates: {}", limit.description()))?;
    }
    Ok(())
}

fn print_maxima(maxima: &[Maximum]) -> Result<()> {
    let figures = text::maxima_figures(maxima);
    if figures.rows.is_empty() {
        return print_line("interrupted before a rate was tested");
    }
    print_line(&format!("\n{}", figures_table(&figures)))
}

/// Prints a line above the progress bar.
fn report(bar: &ProgressBar, line: &str) {
    // A write error is reported by the summary, which fails in the same way.
    bar.suspend(|| drop(print_line(line)));
}
