//! The HTML report of a comparison: failed checks first, then the summary tables, then the charts
//! of each workload.

use std::collections::BTreeMap;
use std::fmt::Write as _;

use super::{
    SECONDS, TIMES, distribution, escape, head, plain, table, verdict_item, where_and_how,
};
use crate::chart::{Axis, Chart, Scale, Series};
use crate::run::found::{Found, Second, State, Verdict};
use crate::run::text::plan_line;
use crate::versus::{Compared, figures, ratios};

/// Failures of one kind that stand each by itself.
const UNFOLDED_MAX: usize = 2;
const NO_DETAILS: (&str, &[String]) = ("", &[]);

/// Returns the HTML report of a comparison.
pub fn versus_page(all: &[Compared]) -> String {
    let names = all.first().map(|one| one.sides.iter().map(|side| side.name.as_str()));
    let title = names
        .map_or("Nothing was compared".to_owned(), |names| names.collect::<Vec<_>>().join(" and "));
    let lead = "Each target runs the same workloads in rounds of alternating order. Ratios are computed \
        within a round.";
    let mut out = head(&title, lead);
    out.push_str(&failures(all));
    for figures in [figures(all), ratios(all)].iter().filter(|it| !it.rows.is_empty()) {
        out.push_str(&table(figures));
    }
    for compared in all {
        let load = &compared.load;
        // Writing to a string does not fail.
        let _written = write!(
            out,
            "<h2>{}</h2><p>{}</p><p class=\"soft\">{}</p><ul class=\"verdicts\">",
            escape(&load.name),
            escape(&load.why),
            escape(&plan_line(&load.plan))
        );
        // Failures stand on top of the page.
        for verdict in compared.verdicts().iter().filter(|one| one.state != State::Failed) {
            out.push_str(&verdict_item(verdict, NO_DETAILS));
        }
        out.push_str("</ul>");
        out.push_str(&cpu_bars(compared));
        for chart in comparison_charts(compared) {
            out.push_str(&chart.html());
        }
    }
    let first = all.iter().flat_map(|one| &one.sides).find_map(|side| side.runs.first());
    if let Some(found) = first {
        out.push_str(&where_and_how(found, Vec::new()));
    }
    out.push_str("</body></html>\n");
    out
}

/// Lists the failed checks, with lost records first. Many failures of another check are folded into
/// one item, so that they do not hide the rest of the page.
fn failures(all: &[Compared]) -> String {
    let mut kinds: BTreeMap<(bool, &str), Vec<Verdict>> = BTreeMap::new();
    for compared in all {
        let verdicts = compared.verdicts_by_check().into_iter();
        for (kind, verdict) in verdicts.filter(|(_, it)| it.state == State::Failed) {
            let about = format!("{}, {}", compared.load.name, verdict.about);
            let may_fold = kind != "integrity";
            kinds.entry((may_fold, kind)).or_default().push(Verdict { about, ..verdict });
        }
    }
    let mut out = String::from("<ul class=\"verdicts\">");
    for ((may_fold, about), verdicts) in kinds {
        if may_fold && verdicts.len() > UNFOLDED_MAX {
            let each = verdicts.iter().map(|one| format!("{}: {}", one.about, one.says));
            let says = format!("in {} cases", verdicts.len());
            let folded = Verdict { about: about.to_owned(), state: State::Failed, says };
            out.push_str(&verdict_item(&folded, ("details", &each.collect::<Vec<_>>())));
        } else {
            out.extend(verdicts.iter().map(|verdict| verdict_item(verdict, NO_DETAILS)));
        }
    }
    out + "</ul>"
}

/// CPU time for a GB, of each target and of the baselines.
fn cpu_bars(compared: &Compared) -> String {
    let sides = compared.sides.iter().filter_map(|side| Some((&*side.name, side.cpu_s_per_gb()?)));
    let bars: Vec<(&str, f64)> =
        sides.chain(compared.raw_cpu_s_per_gb.map(|raw| ("raw limit", raw))).collect();
    let Some(most) = bars.iter().map(|(_, cpu)| *cpu).reduce(f64::max) else {
        return String::new();
    };
    let mut out = String::from(
        "<figure><figcaption><h3>CPU-seconds per GB</h3><p>The raw limit is a minimal server \
         that only receives, writes and sends the same batches, and is never \
         idle.</p></figcaption><dl class=\"bars\">",
    );
    for (name, cpu) in bars {
        let (name, share) = (escape(name), cpu / most.max(1e-9) * 80.0);
        let _written =
            write!(out, "<dt>{name}</dt><dd><i style=\"width:{share:.1}%\"></i>{cpu:.2}</dd>");
    }
    out + "</dl></figure>"
}

/// Each target's typical run beside the others'.
pub(crate) fn comparison_charts(compared: &Compared) -> Vec<Chart> {
    let typical: Vec<(&str, &Found)> = compared
        .sides
        .iter()
        .filter_map(|side| Some((side.name.as_str(), side.typical()?)))
        .collect();
    let written = typical.iter().map(|(name, found)| (*name, &found.publish)).collect::<Vec<_>>();
    let read = typical.iter().map(|(name, found)| (*name, &found.end_to_end)).collect::<Vec<_>>();
    let mut charts = Vec::new();
    for (title, latencies) in [("Publish latency", written), ("End-to-end latency", read)] {
        charts.push(Chart { title: format!("{title} by percentile"), ..distribution(&latencies) });
    }
    let shaded_to = Some(compared.load.plan.warmup_s).filter(|end| *end > 0.0);
    let events = typical.iter().flat_map(|(name, found)| {
        found.events.iter().map(move |event| (event.at_s, format!("{name} {}", event.what)))
    });
    let marks: Vec<(f64, String)> = events.collect();
    let over_time = |title: &str, note: &str, y, figure: fn(&Second) -> Option<f64>| {
        let series = typical.iter().map(|(name, found)| {
            let end = found.plan.warmup_s + found.steady_s;
            let within = found.seconds.iter().filter(|one| (one.second as f64) < end);
            // A second's figure stands at its middle, so that events fall into their own.
            let points = within.filter_map(|one| Some((one.second as f64 + 0.5, figure(one)?)));
            Series { name: (*name).to_owned(), points: points.collect() }
        });
        let series = series.filter(|one| !one.points.is_empty()).collect();
        let (title, note) = (title.to_owned(), format!("{note}, in the run with the median p99."));
        Chart { title, note, x: SECONDS, y, series, shaded_to, marks: marks.clone() }
    };
    let p99 = |one: &Second| Some(one.publish?[1]);
    charts.push(over_time("Latency over time", "Publish p99 per second", TIMES, p99));
    let records = Axis { scale: Scale::Linear, label: crate::units::short };
    let acknowledged = |one: &Second| Some(one.counts.acknowledged as f64);
    charts.push(over_time("Throughput", "Acknowledged records per second", records, acknowledged));
    let (cpus, note) = (Axis { scale: Scale::Linear, label: plain }, "CPUs used by each target");
    charts.push(over_time("Processors", note, cpus, |one| one.target_cpus));
    charts.retain(|chart| !chart.series.is_empty());
    charts
}
