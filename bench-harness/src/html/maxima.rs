//! The report of a search on several targets, with one chart of their p99 against throughput.

use maud::html;

use super::max::{completed_trials, empty_page};
use super::{TIMES, document, environment, table};
use crate::chart::{Axis, Chart, Dot, Scale, Series, Shape};
use crate::figures::Figures;
use crate::run::max::{Maximum, RateTrial};
use crate::run::text::{maxima_figures, plan_line, tried_figures};
use crate::units::{bytes, short, time};

/// Returns the HTML report of the searches on several targets.
pub fn maxima_page(maxima: &[Maximum]) -> String {
    let Some(first) = maxima.iter().find_map(|maximum| maximum.tried.first()) else {
        return empty_page();
    };

    let (chart, dots) = p99_by_throughput(maxima);
    let body = html! {
        (chart.figure(&dots))
        (table(&maxima_figures(maxima)))
        @for maximum in maxima {
            @if let Some(reported) = maximum.reported() {
                @let title = format!("Tested rates of {}", reported.target);
                (table(&Figures { title, ..tried_figures(maximum) }))
            }
        }
        (environment(&first.result, &[]))
    };
    document("Highest sustained rates", &plan_line(&first.result.plan), &body)
}

/// Returns a chart with a line for each target that tested a rate, and a dot for each such rate.
pub(crate) fn p99_by_throughput(maxima: &[Maximum]) -> (Chart, Vec<Dot>) {
    let mut lines = Vec::new();
    let mut dots = Vec::new();
    for maximum in maxima {
        let Some(reported) = maximum.reported() else { continue };
        let trials = completed_trials(maximum);
        let series = lines.len();

        for trial in &trials {
            let is_valid = trial.result.failed_checks().next().is_none();
            let shape = if is_valid { Shape::Disc } else { Shape::Cross };
            dots.push(Dot { series, at: point(trial), shape });
        }
        if let Some(confirmation) = maximum.confirmation() {
            dots.push(Dot { series, at: point(confirmation), shape: Shape::Ring });
        }

        lines.push(Series {
            name: format!("{}: {}", reported.target, outcome(maximum)),
            points: trials.into_iter().map(point).collect(),
        });
    }

    let bound_us = maxima.first().map_or(0.0, |maximum| maximum.options.bound.p99_us);
    let chart = Chart {
        title: "p99 against throughput".to_owned(),
        note: format!(
            "Records/s. A ring marks the highest rate with a p99 below {}, and a cross a failed \
             validity check.",
            time(bound_us)
        ),
        x: Axis { scale: Scale::Linear, label: short },
        y: TIMES,
        series: lines,
        shaded_to: None,
        marks: Vec::new(),
    };
    (chart, dots)
}

const fn point(trial: &RateTrial) -> (f64, f64) {
    (trial.rate, trial.result.publish.p99.max(1.0))
}

/// Describes the highest sustained rate for the legend.
fn outcome(maximum: &Maximum) -> String {
    let Some(RateTrial { rate, result, .. }) = maximum.confirmation() else {
        let outcome = if maximum.is_interrupted { "interrupted" } else { "no sustained rate" };
        return outcome.to_owned();
    };

    let qualifier = if maximum.generator_limit.is_some() { "at least " } else { "" };
    let volume = bytes(result.per_second().acknowledged_bytes);
    format!("{qualifier}{} records/s, {volume}/s", short(*rate))
}
