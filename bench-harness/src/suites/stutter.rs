//! Measures the latency of three nodes over time, while one of them keeps stopping for a moment.

use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc;
use std::thread;
use std::time::Duration;

use anyhow::Result;
use millrace_load::plan::{Pace, Plan};
use millrace_load::stats::median_by;

use super::trio::Trio;
use crate::chart::{Axis, Chart, Scale, Series};
use crate::figures::Figures;
use crate::plot::Plots;
use crate::run::result::RunResult;
use crate::run::{Target, run};
use crate::server::{Placement, Spec};
use crate::units::time;

/// The node is stopped for this long in every period.
const STOP: Duration = Duration::from_millis(600);
const PERIOD_S: u64 = 2;
/// The seconds of a run at which the stuttering begins and ends, and the length of the run.
const BEGIN_S: u64 = 14;
const END_S: u64 = 44;
const DURATION_S: u64 = 56;
/// The p99 of this many seconds before the beginning and before the end is compared.
const COMPARED_S: u64 = 8;
const WARMUP_S: f64 = 20.0;

/// Sends 300 records per second to 12 partitions with `acks=all`. The node that stutters is not the
/// active controller.
pub fn stutter(spec: &Spec, placement: &Placement, stop: &AtomicBool) -> Result<RunResult> {
    let mut trio = Trio::start(spec, placement)?;
    let target = Target { name: spec.name(), bootstrap: trio.bootstrap(), ..Target::default() };
    let plan = Plan {
        partitions: 12,
        replicas: 3,
        topic_configs: vec![("min.insync.replicas".to_owned(), "2".to_owned())],
        producers: 12,
        pins_producers: true,
        pace: Pace::constant(300.0),
        linger_ms: 0.0,
        warmup_s: 0.0,
        duration_s: DURATION_S as f64,
        ..Plan::default()
    };
    if matches!(spec, Spec::Kafka { .. }) {
        let warmup = Plan { pace: Pace::constant(3_000.0), duration_s: WARMUP_S, ..plan.clone() };
        run(&target, &warmup, stop, |_| {})?;
    }

    // The IDs are 1 to 3, so this is the index of the node after the controller.
    let index = usize::try_from(trio.controller()? % 3)?;
    let victim = &mut trio.nodes[index];
    let (periods, due) = mpsc::sync_channel(1);
    let progress = indicatif::ProgressBar::new(DURATION_S);
    thread::scope(|scope| {
        let halting = scope.spawn(move || due.iter().try_for_each(|()| victim.halt(STOP)));
        let result = run(&target, &plan, stop, move |second| {
            let elapsed_s = second.second.second + 1;
            progress.set_position(elapsed_s);
            if (BEGIN_S..END_S).contains(&elapsed_s)
                && elapsed_s.is_multiple_of(PERIOD_S)
                && !stop.load(Ordering::Relaxed)
            {
                // If the thread has failed, joining it reports the error.
                let _ = periods.try_send(());
            }
        });

        halting.join().expect("the thread does not panic")?;
        result
    })
}

/// Returns the end of each period, and the higher p99 of its seconds.
fn p99_by_period(result: &RunResult) -> Vec<(f64, f64)> {
    let periods = result.seconds.chunk_by(|a, b| a.second / PERIOD_S == b.second / PERIOD_S);
    let points = periods.filter_map(|seconds| {
        let latencies = seconds.iter().filter_map(|second| second.publish);
        let p99 = latencies.map(|latency| latency.p99).reduce(f64::max)?;
        Some(((seconds.last()?.second + 1) as f64, p99.max(1.0)))
    });
    points.collect()
}

/// Returns the table of the p99 before the fault and at its end.
pub fn stutter_figures(results: &[RunResult]) -> Figures {
    let rows = results.iter().map(|result| {
        let p99_before = |end_s: u64| {
            let compared = (end_s - COMPARED_S + 1) as f64..=end_s as f64;
            let mut points = p99_by_period(result);
            points.retain(|(second, _)| compared.contains(second));
            if points.is_empty() {
                String::new()
            } else {
                time(median_by(&points, |(_, p99)| *p99))
            }
        };

        let rejected: u64 = result.errors.values().sum();
        let lost = result.integrity.lost.to_string();
        vec![
            result.target.clone(),
            p99_before(BEGIN_S),
            p99_before(END_S),
            rejected.to_string(),
            lost,
        ]
    });

    let columns = ["broker", "p99 before", "p99 in the last 8 s of the fault", "rejected", "lost"];
    Figures {
        title: "Three nodes, one of which stops for 0.6 s in every 2 s".to_owned(),
        columns: columns.map(str::to_owned).to_vec(),
        rows: rows.collect(),
    }
}

/// Draws the p99 of all runs over time into `dir`, and returns the paths of the files.
pub fn draw_stutter(results: &[RunResult], dir: &Path) -> Result<Vec<PathBuf>> {
    let series = results
        .iter()
        .map(|result| Series { name: result.target.clone(), points: p99_by_period(result) });
    let chart = Chart {
        title: "p99 with a stuttering node".to_owned(),
        note: "Seconds. Between the marks, one of three nodes stops for 0.6 s in every 2 s."
            .to_owned(),
        x: Axis { scale: Scale::Linear, label: |second| format!("{second}") },
        y: Axis { scale: Scale::Log, label: time },
        series: series.collect(),
        shaded_to: None,
        marks: vec![(BEGIN_S as f64, "begins".to_owned()), (END_S as f64, "ends".to_owned())],
    };

    let mut plots = Plots::create(dir)?;
    plots.lines(&chart.title, &chart)?;
    Ok(plots.files)
}
