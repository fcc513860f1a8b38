//! The HTML report of a search for the highest rate: latency against throughput, the tested rates
//! and the confirmation run.

use super::{Page, TIMES};
use crate::chart::{Axis, Chart, Scale, Series};
use crate::plot::marked;
use crate::run::max::{Maximum, RateTrial};
use crate::run::result::Latency;
use crate::run::text::{maximum_line, run_line, tried_figures};
use crate::units::short;

/// Returns the HTML report of a search.
pub fn max_page(maximum: &Maximum) -> String {
    let Some(reported) = maximum.reported() else { return empty_page() };

    let page = Page {
        title: format!("{}: {}", reported.target, maximum_line(maximum)),
        lead: run_line(reported),
        tables: vec![tried_figures(maximum)],
        charts: vec![against_throughput(maximum)],
    };
    page.html(std::slice::from_ref(reported))
}

pub(super) fn empty_page() -> String {
    Page { title: "No rate was tested".to_owned(), ..Page::default() }.html(&[])
}

/// Returns one trial of each rate that ran to completion, by ascending rate. If a rate was tested
/// several times, its last trial counts, as it did in the search.
pub(super) fn completed_trials(maximum: &Maximum) -> Vec<&RateTrial> {
    let is_complete =
        |trial: &&RateTrial| trial.result.publish.count > 0 && !trial.result.is_interrupted;
    let mut trials: Vec<&RateTrial> = maximum.tried.iter().rev().filter(is_complete).collect();
    trials.sort_by(|left, right| left.rate.total_cmp(&right.rate));
    trials.dedup_by_key(|trial| trial.rate.to_bits());
    trials
}

/// Returns a chart of latency by tested rate.
pub(crate) fn against_throughput(maximum: &Maximum) -> Chart {
    let trials = completed_trials(maximum);
    let line = |name: &str, figure: fn(&Latency) -> f64| {
        let points =
            trials.iter().map(|trial| (trial.rate, figure(&trial.result.publish).max(1.0)));
        Series { name: name.to_owned(), points: points.collect() }
    };

    // A trial that failed the rate check has a point too, but its latency only reflects its length.
    let invalid = maximum.tried.iter().filter_map(|trial| {
        trial.result.failed_checks().next()?;
        let rate = format!("{} records/s", short(trial.rate));
        Some((trial.rate, marked(&rate, trial.result.failed_checks())))
    });
    let marks: Vec<(f64, String)> = invalid.collect();

    Chart {
        title: "Latency against throughput".to_owned(),
        note: "Time from a record's scheduled send to its acknowledgement, for each rate that ran \
            to completion."
            .to_owned(),
        x: Axis { scale: Scale::Linear, label: short },
        y: TIMES,
        series: vec![
            line("p50", |latency| latency.p50),
            line("p99", |latency| latency.p99),
            line("p99.9", |latency| latency.p999),
        ],
        shaded_to: None,
        marks,
    }
}
