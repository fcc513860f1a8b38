//! The HTML report of a comparison: failed checks first, then the summary tables, then the charts
//! of each workload.

use std::collections::BTreeMap;

use maud::{Html, html};

use super::{SECONDS, TIMES, distribution, document, environment, plain, table, verdict_item};
use crate::chart::{Axis, Chart, Scale, Series};
use crate::run::result::{RunResult, Second, State, Verdict};
use crate::run::text::plan_line;
use crate::versus::{Comparison, figures, ratios};

/// Up to this many failures of one check are listed separately.
const UNFOLDED_MAX: usize = 2;

/// Returns the HTML report of a comparison.
pub fn versus_page(comparisons: &[Comparison]) -> String {
    let names = comparisons
        .first()
        .map(|comparison| comparison.sides.iter().map(|side| side.name.as_str()));
    let title = names
        .map_or("Nothing was compared".to_owned(), |names| names.collect::<Vec<_>>().join(" and "));
    let lead = "Each target runs the same workloads in rounds of alternating order. Ratios are computed \
        within a round.";

    let mut sides = comparisons.iter().flat_map(|comparison| &comparison.sides);
    let first_run = sides.find_map(|side| side.runs.first());

    let body = html! {
        (failures(comparisons))
        @for summary in [figures(comparisons), ratios(comparisons)] {
            @if !summary.rows.is_empty() { (table(&summary)) }
        }

        @for comparison in comparisons {
            h2 { (comparison.load.name) }
            p { (comparison.load.description) }
            p.soft { (plan_line(&comparison.load.plan)) }
            ul.verdicts {
                @for verdict in comparison.verdicts() {
                    // The failures are already at the top of the page.
                    @if verdict.state != State::Failed { (verdict_item(&verdict, "", &[])) }
                }
            }
            (cpu_bars(comparison))
            @for chart in comparison_charts(comparison) { (chart.figure(&[])) }
        }

        @if let Some(result) = first_run { (environment(result, &[])) }
    };
    document(&title, lead, &body)
}

/// Lists the failed checks, with lost records first. Many failures of another check are folded into
/// one item, so that they do not hide the rest of the page.
fn failures(comparisons: &[Comparison]) -> Html {
    // The key is whether a check may be folded, and its name. Integrity therefore sorts first.
    let mut kinds: BTreeMap<(bool, &str), Vec<Verdict>> = BTreeMap::new();
    for comparison in comparisons {
        let verdicts = comparison.verdicts_by_check().into_iter();
        for (kind, verdict) in verdicts.filter(|(_, verdict)| verdict.state == State::Failed) {
            let check = format!("{}, {}", comparison.load.name, verdict.check);
            let may_fold = kind != "integrity";
            kinds.entry((may_fold, kind)).or_default().push(Verdict { check, ..verdict });
        }
    }

    html! {
        ul.verdicts {
            @for ((may_fold, check), verdicts) in kinds {
                @if may_fold && verdicts.len() > UNFOLDED_MAX {
                    (folded_item(check, &verdicts))
                } @else {
                    @for verdict in &verdicts { (verdict_item(verdict, "", &[])) }
                }
            }
        }
    }
}

/// Returns one list item for all failures of a check.
fn folded_item(check: &str, failures: &[Verdict]) -> Html {
    let details =
        failures.iter().map(|verdict| format!("{}: {}", verdict.check, verdict.explanation));
    let explanation = format!("in {} cases", failures.len());
    let folded = Verdict { check: check.to_owned(), state: State::Failed, explanation };
    verdict_item(&folded, "details", &details.collect::<Vec<_>>())
}

/// Returns bars for the CPU time per GB of each target and of the baselines.
fn cpu_bars(comparison: &Comparison) -> Html {
    let sides =
        comparison.sides.iter().filter_map(|side| Some((side.label(), side.cpu_s_per_gb()?)));
    let bars: Vec<(String, f64)> =
        sides.chain(comparison.raw_cpu_s_per_gb.map(|raw| ("raw limit".to_owned(), raw))).collect();
    let Some(highest) = bars.iter().map(|(_, cpu)| *cpu).reduce(f64::max) else {
        return Html::default();
    };

    html! {
        figure {
            figcaption {
                h3 { "CPU-seconds per GB" }
                p {
                    "The raw limit is a minimal server that only receives, writes and sends the "
                    "same batches, and is never idle."
                }
            }
            dl.bars {
                @for (name, cpu) in bars {
                    // The longest bar takes 80 % of the width, and its label follows it.
                    @let width_percent = cpu / highest.max(1e-9) * 80.0;
                    dt { (name) }
                    dd { i style=(format!("width:{width_percent:.1}%")) {} (format!("{cpu:.2}")) }
                }
            }
        }
    }
}

/// Returns charts that compare the typical runs of the targets.
pub(crate) fn comparison_charts(comparison: &Comparison) -> Vec<Chart> {
    let typical: Vec<(String, &RunResult)> =
        comparison.sides.iter().filter_map(|side| Some((side.label(), side.typical()?))).collect();
    let written =
        typical.iter().map(|(name, result)| (name.as_str(), &result.publish)).collect::<Vec<_>>();
    let read = typical
        .iter()
        .map(|(name, result)| (name.as_str(), &result.end_to_end))
        .collect::<Vec<_>>();
    let mut charts = Vec::new();
    for (title, latencies) in [("Publish latency", written), ("End-to-end latency", read)] {
        charts.push(Chart { title: format!("{title} by percentile"), ..distribution(&latencies) });
    }

    let shaded_to = Some(comparison.load.plan.warmup_s).filter(|end| *end > 0.0);
    let events = comparison.sides.iter().flat_map(|side| {
        let events = side.typical().into_iter().flat_map(|result| &result.events);
        events.map(|event| (event.at_s, format!("{} {}", side.name, event.kind)))
    });
    let marks: Vec<(f64, String)> = events.collect();
    let over_time = |title: &str, note: &str, y, figure: fn(&Second) -> Option<f64>| {
        let series = typical.iter().map(|(name, result)| {
            let end = result.plan.warmup_s + result.steady_s;
            let within = result.seconds.iter().filter(|second| (second.second as f64) < end);
            // Each point is in the middle of its second, so that it lines up with the events.
            let points =
                within.filter_map(|second| Some((second.second as f64 + 0.5, figure(second)?)));
            Series { name: name.clone(), points: points.collect() }
        });
        let series = series.filter(|line| !line.points.is_empty()).collect();
        let title = title.to_owned();
        let note = format!("{note}, in the run with the median p99.");
        Chart { title, note, x: SECONDS, y, series, shaded_to, marks: marks.clone() }
    };

    let p99 = |second: &Second| Some(second.publish?.p99);
    charts.push(over_time("Latency over time", "Publish p99 per second", TIMES, p99));
    let records = Axis { scale: Scale::Linear, label: crate::units::short };
    let acknowledged = |second: &Second| Some(second.counts.acknowledged as f64);
    charts.push(over_time("Throughput", "Acknowledged records per second", records, acknowledged));
    let cpus = Axis { scale: Scale::Linear, label: plain };
    let note = "CPUs used by each target";
    charts.push(over_time("Processors", note, cpus, |second| second.target_cpus));

    charts.retain(|chart| !chart.series.is_empty());
    charts
}
