//! The HTML report of a search for the highest rate: latency against throughput, the tested rates
//! and the confirmation run.

use super::{Page, TIMES};
use crate::chart::{Axis, Chart, Scale, Series};
use crate::run::found::Latency;
use crate::run::max::{Maximum, Tried};
use crate::run::text::{maximum_line, plan_line, tried_figures};
use crate::units::short;

/// Returns the HTML report of a search.
pub fn max_page(maximum: &Maximum) -> String {
    let Some(last) = maximum.tried.last() else {
        return Page { title: "No rate was tested".to_owned(), ..Page::default() }.html(&[]);
    };
    let reported = maximum.confirmation().unwrap_or(last);
    let page = Page {
        title: format!("{}: {}", reported.found.target, maximum_line(maximum)),
        lead: plan_line(&reported.found.plan),
        tables: vec![tried_figures(maximum)],
        charts: vec![against_throughput(maximum)],
    };
    page.html(std::slice::from_ref(&reported.found))
}

/// Latency by the rate that was kept.
pub(crate) fn against_throughput(maximum: &Maximum) -> Chart {
    let line = |name: &str, figure: fn(&Latency) -> f64| {
        let kept = |one: &&Tried| one.found.publish.count > 0 && !one.found.is_interrupted;
        let kept = maximum.tried.iter().filter(kept);
        let mut points: Vec<(f64, f64)> =
            kept.map(|one| (one.rate, figure(&one.found.publish).max(1.0))).collect();
        // Of a rate that was tried twice the better time counts, as it did in the search.
        points.sort_by(|one, other| one.0.total_cmp(&other.0).then(one.1.total_cmp(&other.1)));
        points.dedup_by_key(|point| point.0.to_bits());
        Series { name: name.to_owned(), points }
    };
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
        marks: Vec::new(),
    }
}
