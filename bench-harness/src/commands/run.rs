//! The `run` command, which runs one workload on one broker.

use std::convert::identity;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use anyhow::{Context as _, Result, ensure};
use clap::Args;
use indicatif::{ProgressBar, ProgressStyle};
use millrace_bench::html;
use millrace_bench::run::interval_log::IntervalLog;
use millrace_bench::run::{self, Progress, jvm, text};
use signal_hook::consts::{SIGHUP, SIGINT, SIGTERM};

use super::output::FileArgs;
use super::target::LaunchArgs;
use super::{PlanArgs, WarmupArgs, WorkloadArgs};
use crate::{print_line, warn};

/// From this many topics, the time before and after the load is announced.
const MANY_TOPICS: usize = 1_000;

#[derive(Args)]
pub(crate) struct RunArgs {
    #[command(flatten)]
    target: LaunchArgs,
    #[command(flatten)]
    workload: WorkloadArgs,
    #[command(flatten)]
    warmup: WarmupArgs,
    #[command(flatten)]
    plan: PlanArgs,
    #[command(flatten)]
    files: FileArgs,
    /// Write the per-second latencies, in ns, as an HdrHistogram interval log (V2).
    #[arg(long, value_name = "FILE")]
    hdr_log: Option<PathBuf>,
}

/// Returns a flag that SIGHUP, SIGINT or SIGTERM sets. A second SIGINT or SIGTERM ends the
/// process at once.
pub(crate) fn stop_flag() -> Result<Arc<AtomicBool>> {
    let stop = Arc::new(AtomicBool::new(false));
    for signal in [SIGINT, SIGTERM] {
        // This handler runs first, so it exits only if an earlier signal has set the flag.
        signal_hook::flag::register_conditional_shutdown(signal, 128 + signal, Arc::clone(&stop))?;
        signal_hook::flag::register(signal, Arc::clone(&stop))?;
    }

    // A closing terminal may send this signal twice, so it never ends the process at once.
    if !millrace_uring::sys::is_hangup_ignored() {
        signal_hook::flag::register(SIGHUP, Arc::clone(&stop))?;
    }
    Ok(stop)
}

/// Returns a progress bar for the seconds of a run.
pub(crate) fn progress_bar() -> Result<ProgressBar> {
    let style = ProgressStyle::with_template("{prefix:>8} {bar:24} {pos}/{len} s  {msg}")?;
    Ok(ProgressBar::new(0).with_style(style))
}

/// Shows the latest second on `bar`, with the label `name` unless it belongs to the warm-up.
pub(crate) fn show_second(bar: &ProgressBar, name: &str, progress: Progress<'_>) {
    #[allow(clippy::cast_possible_truncation, reason = "a run lasts less than 2^64 seconds")]
    bar.set_length(progress.seconds.ceil() as u64);
    bar.set_position(progress.second.second + 1);
    bar.set_prefix(if progress.is_warmup { "warm-up".to_owned() } else { name.to_owned() });
    bar.set_message(text::second_line(progress.second));
}

/// Runs one workload against the target, prints its report and writes the requested files.
pub(crate) fn run_command(args: &RunArgs) -> Result<()> {
    // This command adds no defaults of its own to the workload, and the flags override it.
    let workload = args.workload.plan(&args.plan, identity)?;
    let with_warmup = args.warmup.over(workload);
    let plan = args.plan.over(with_warmup)?;
    run::validate(&plan)?;

    let stop = stop_flag()?;
    let bar = progress_bar()?;
    if plan.topics >= MANY_TOPICS {
        warn(&format!("creating and deleting {} topics can take minutes", plan.topics));
    }

    let mut log = args.hdr_log.as_deref().map(IntervalLog::new);
    let mut has_warned = false;
    let show = |progress: Progress<'_>| {
        let elapsed_s = progress.second.second as f64;
        let is_overdue = elapsed_s > progress.seconds;
        if !has_warned && is_overdue && plan.producers > 0 {
            has_warned = true;
            bar.suspend(|| warn("the load has ended; waiting for the target's last responses"));
        }
        show_second(&bar, "steady", progress);
        if let Some(log) = &mut log {
            log.record(progress);
        }
    };

    let outputs = args.files.paths().chain(&args.hdr_log);
    let result = args.target.with(&plan, outputs, args.workload.inputs(&plan), &stop, |target| {
        let warmup =
            jvm::warm_up(target, &plan, &stop, |progress| show_second(&bar, "", progress))?;
        let mut result = run::run(target, &plan, &stop, show)?;
        result.add_warmup(warmup);
        Ok(result)
    });

    bar.finish_and_clear();
    let result = result?;
    let printed = print_line(&text::report(&result));

    // The files are written even for a run that has failed, or whose output is a closed pipe.
    let has_failed = plan.producers > 0
        && !result.is_interrupted
        && result.seconds.iter().all(|second| second.counts.acknowledged == 0);
    let runs = [result];
    args.files.write(&runs, || html::page(&runs))?;
    log.map_or(Ok(()), IntervalLog::finish).context("--hdr-log")?;
    printed?;
    args.files.announce()?;
    ensure!(!has_failed, "no record was acknowledged");
    Ok(())
}
