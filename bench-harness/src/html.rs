//! Writes a report as a self-contained HTML page, without scripts or external resources.
//!
//! The validity checks come before the figures. The templates escape all text, and the page's
//! content security policy forbids scripts and loading resources.

mod figure;
mod max;
mod maxima;
mod versus;

pub(crate) use max::against_throughput;
pub use max::max_page;
pub use maxima::maxima_page;
pub(crate) use maxima::p99_by_throughput;
pub(crate) use versus::comparison_charts;
pub use versus::versus_page;

use maud::{DOCTYPE, Html, html};

use crate::chart::{Axis, Chart, Scale, Series};
use crate::figures::Figures;
use crate::run::result::{Latency, Percentiles, RunResult, Second, State, Verdict};
use crate::run::text::run_line;
use crate::units::{bytes, short, time};
use crate::versus::cpu_s_per_gb;

/// The parts of a page that summarize all its runs.
#[derive(Clone, Debug, Default)]
pub(crate) struct Page {
    /// The heading.
    pub title: String,
    /// The introductory sentence.
    pub lead: String,
    /// The summary tables.
    pub tables: Vec<Figures>,
    /// The summary charts.
    pub charts: Vec<Chart>,
}

/// Returns a page for one or more runs, without a summary.
pub fn page(runs: &[RunResult]) -> String {
    let title = match runs {
        [run] => run.target.clone(),
        _ => format!("{} runs", runs.len()),
    };
    let lead = runs.first().map_or_default(run_line);
    Page { title, lead, ..Page::default() }.html(runs)
}

impl Page {
    /// Returns the page with a section for each run.
    pub(crate) fn html(&self, runs: &[RunResult]) -> String {
        let body = html! {
            // The verdicts precede all figures, including the summary.
            @if let [run] = runs { (verdicts(run)) }
            @for figures in &self.tables { (table(figures)) }
            @for chart in &self.charts { (chart.figure(&[])) }

            @for run in runs {
                @if runs.len() > 1 {
                    h2 { (run.target) }
                    p.soft { (run_line(run)) }
                    (verdicts(run))
                }
                (tiles(run))
                @for chart in charts(run) { (chart.figure(&[])) }
                (table(&percentiles(run)))
                (facts(run))
            }
        };
        document(&self.title, &self.lead, &body)
    }
}

/// Returns a whole page, in which `body` follows the heading and the introductory sentence.
fn document(title: &str, lead: &str, body: &Html) -> String {
    const STYLE: Html = Html::from_already_escaped_const(include_str!("html/style.css"));
    const POLICY: &str = "default-src 'none'; style-src 'unsafe-inline'";

    let page = html! {
        (DOCTYPE)
        html lang="en" {
            head {
                meta charset="utf-8";
                title { (title) " - millrace-bench" }
                meta name="viewport" content="width=device-width, initial-scale=1";
                meta http-equiv="Content-Security-Policy" content=(POLICY);
                style { (STYLE) }
            }
            body {
                h1 { (title) }
                p.soft { (lead) }
                (body)
            }
        }
        "\n"
    };
    page.into_string()
}

fn table(figures: &Figures) -> Html {
    html! {
        h3 { (figures.title) }
        div.scroll {
            table {
                tr { @for column in &figures.columns { th { (column) } } }
                @for row in &figures.rows {
                    tr { @for cell in row { td { (cell) } } }
                }
            }
        }
    }
}

/// Returns a run's verdicts as a list.
fn verdicts(result: &RunResult) -> Html {
    html! {
        ul.verdicts {
            @if result.is_interrupted {
                li.unchecked {
                    b { "ended early" }
                    "the results cover only the completed part of the run"
                }
            }
            @for verdict in &result.verdicts {
                @if verdict.check == "integrity" {
                    (verdict_item(verdict, "first examples", &result.integrity.examples))
                } @else {
                    (verdict_item(verdict, "", &[]))
                }
            }
        }
    }
}

/// Returns a list item for a verdict. Any `lines` are collapsed under `summary`.
fn verdict_item(verdict: &Verdict, summary: &str, lines: &[String]) -> Html {
    let state = match verdict.state {
        State::Failed => "failed",
        State::Unchecked => "unchecked",
        State::Passed => "passed",
    };

    html! {
        li class=(state) {
            b { (verdict.check) " " (state) }
            (verdict.explanation)
            @if !lines.is_empty() {
                details {
                    summary { (summary) }
                    @for line in lines { div { (line) } }
                }
            }
        }
    }
}

/// Returns the main figures of a run, each in its own box.
fn tiles(result: &RunResult) -> Html {
    let mut tiles = Vec::new();
    let mut tile = |name: &'static str, value: String| tiles.push((name, value));

    if result.publish.count > 0 {
        tile("publish p50", time(result.publish.p50));
        tile("publish p99", time(result.publish.p99));
        tile("publish p99.9", time(result.publish.p999));
        tile("publish max", time(result.publish.max));
    }
    if result.end_to_end.count > 0 {
        tile("end-to-end p50", time(result.end_to_end.p50));
        tile("end-to-end p99", time(result.end_to_end.p99));
    }

    let (records_per_s, bytes_per_s) = result.throughput();
    tile("records/s", short(records_per_s));
    tile("throughput", format!("{}/s", bytes(bytes_per_s)));
    if let Some(cost) = cpu_s_per_gb(result) {
        tile("target CPU", format!("{cost:.2} s/GB"));
    }
    if let Some(process) = &result.process {
        tile("target memory", bytes(process.anonymous_max as f64));
    }
    if let Some(seconds) = result.caught_up_s() {
        tile("caught up after", format!("{seconds:.0} s"));
    }

    html! {
        dl.tiles {
            @for (name, value) in tiles { div { dt { (name) } dd { (value) } } }
        }
    }
}

fn seconds(value: f64) -> String {
    // The ticks of a short run are less than a second apart.
    format!("{} s", (value * 10.0).round() / 10.0)
}

fn percent(value: f64) -> String {
    format!("{value} %")
}

/// Formats a number without trailing zeros.
fn plain(value: f64) -> String {
    let text = format!("{value:.3}");
    text.trim_end_matches('0').trim_end_matches('.').to_owned()
}

/// Formats a time in µs without trailing zeros.
fn tick_time(us: f64) -> String {
    match us {
        us if us < 1e3 => format!("{} us", plain(us)),
        us if us < 1e6 => format!("{} ms", plain(us / 1e3)),
        us => format!("{} s", plain(us / 1e6)),
    }
}

const SECONDS: Axis = Axis { scale: Scale::Linear, label: seconds };
const TIMES: Axis = Axis { scale: Scale::Log, label: tick_time };

/// Returns a line with one point for each second of a run.
fn over_time(result: &RunResult, name: &str, figure: impl Fn(&Second) -> Option<f64>) -> Series {
    let points =
        result.seconds.iter().filter_map(|second| Some((second.second as f64, figure(second)?)));
    Series { name: name.to_owned(), points: points.collect() }
}

/// Returns the charts of one run, except for those without data.
pub(crate) fn charts(result: &RunResult) -> Vec<Chart> {
    let shaded_to = Some(result.plan.warmup_s).filter(|end| *end > 0.0);
    let chart = |title: &str, note: &str, y: Axis, series: Vec<Series>| Chart {
        title: title.to_owned(),
        note: note.to_owned(),
        x: SECONDS,
        y,
        series: series.into_iter().filter(|line| !line.points.is_empty()).collect(),
        shaded_to,
        marks: Vec::new(),
    };

    let latency_lines = |latency: fn(&Second) -> Option<Percentiles>| {
        vec![
            over_time(result, "p50", |second| Some(latency(second)?.p50)),
            over_time(result, "p99", |second| Some(latency(second)?.p99)),
            over_time(result, "max", |second| Some(latency(second)?.max)),
        ]
    };
    let rates = Axis { scale: Scale::Linear, label: short };
    // The seconds after the load have only the last responses, and are omitted.
    let load_s = result.plan.warmup_s + result.steady_s;
    let during_load =
        |second: &Second, value: f64| ((second.second as f64) < load_s).then_some(value);
    let nonzero_during_load = |second: &Second, count: u64| {
        if count > 0 { during_load(second, count as f64) } else { None }
    };

    let mut charts = vec![
        chart(
            "Latency over time",
            "Time from a record's scheduled send to its acknowledgement, per second. The \
             shaded area is the warm-up.",
            TIMES,
            latency_lines(|second| second.publish),
        ),
        chart(
            "End-to-end latency over time",
            "Time from a record's scheduled send to its arrival at a consumer.",
            TIMES,
            latency_lines(|second| second.end_to_end),
        ),
        distribution(&[
            ("publish", &result.publish),
            ("end-to-end", &result.end_to_end),
            ("generator delay", &result.lateness),
        ]),
        chart(
            "Throughput",
            "Records per second.",
            rates,
            vec![
                over_time(result, "acknowledged", |second| {
                    let is_producing = result.plan.producers > 0;
                    during_load(second, second.counts.acknowledged as f64).filter(|_| is_producing)
                }),
                over_time(result, "read", |second| {
                    nonzero_during_load(second, second.counts.received)
                }),
            ],
        ),
        chart(
            "Processors",
            "CPUs used by the target's processes and by the load generator.",
            Axis { scale: Scale::Linear, label: plain },
            vec![
                over_time(result, "target", |second| during_load(second, second.target_cpus?)),
                over_time(result, "generator", |second| {
                    Some(nonzero_during_load(second, second.counts.cpu_ns)? / 1e9)
                }),
            ],
        ),
    ];
    charts.retain(|chart| !chart.series.is_empty());
    charts
}

/// Returns a chart of latency by percentile.
pub(crate) fn distribution(latencies: &[(&str, &Latency)]) -> Chart {
    let series = latencies.iter().filter(|(_, latency)| latency.count > 0);
    let series = series.map(|(name, latency)| Series {
        name: (*name).to_owned(),
        points: latency.curve.iter().map(|(percentile, us)| (*percentile, us.max(1.0))).collect(),
    });
    Chart {
        title: "Latency by percentile".to_owned(),
        note: "The given percentage of records had this latency or less.".to_owned(),
        x: Axis { scale: Scale::Nines, label: percent },
        y: TIMES,
        series: series.collect(),
        shaded_to: None,
        marks: Vec::new(),
    }
}

fn percentiles(result: &RunResult) -> Figures {
    let columns = ["", "records", "mean", "p50", "p95", "p99", "p99.9", "p99.99", "max"];
    let rows = [
        ("publish", &result.publish),
        ("end-to-end", &result.end_to_end),
        ("request only", &result.service),
        ("generator delay", &result.lateness),
    ];
    let rows = rows.into_iter().filter(|(_, latency)| latency.count > 0).map(|(name, latency)| {
        let times = [
            latency.mean,
            latency.p50,
            latency.p95,
            latency.p99,
            latency.p999,
            latency.p9999,
            latency.max,
        ]
        .map(time);
        [name.to_owned(), short(latency.count as f64)].into_iter().chain(times).collect()
    });
    Figures {
        title: "Latency".to_owned(),
        columns: columns.map(str::to_owned).to_vec(),
        rows: rows.collect(),
    }
}

/// Returns a table of a run's target, batches, errors and machine.
fn facts(result: &RunResult) -> Html {
    let mut facts: Vec<(String, String)> = vec![("target".to_owned(), result.bootstrap.clone())];
    if let Some(process) = &result.process {
        facts.push(("process".to_owned(), format!("{} ({})", process.name, process.pid)));
    }

    facts.extend(result.limit.iter().map(|limit| ("limit".to_owned(), limit.to_string())));

    let counts = &result.totals;
    let batches = counts.batches.max(1) as f64;
    facts.push((
        "batches".to_owned(),
        format!(
            "{} batches averaging {:.1} records and {}, {:.1} per request",
            counts.batches,
            counts.acknowledged as f64 / batches,
            bytes(counts.batch_bytes as f64 / batches),
            counts.batches as f64 / counts.requests.max(1) as f64
        ),
    ));

    facts.extend(
        result
            .errors
            .iter()
            .map(|(reason, count)| ("refused".to_owned(), format!("{count} records: {reason}"))),
    );
    environment(result, &facts)
}

/// Returns a table of `facts` and the machine's properties, followed by the command line.
fn environment(result: &RunResult, facts: &[(String, String)]) -> Html {
    let command: Vec<String> = result.command.iter().map(|word| quoted(word)).collect();
    html! {
        h3 { "Environment and settings" }
        table.facts {
            @for (name, value) in facts.iter().chain(&result.host.0) {
                tr { td { (name) } td { (value) } }
            }
        }
        pre { (command.join(" ")) }
    }
}

/// Quotes a word for a shell, if necessary.
fn quoted(word: &str) -> String {
    let is_plain = |symbol: char| symbol.is_alphanumeric() || "-_./:=,@%+".contains(symbol);
    if !word.is_empty() && word.chars().all(is_plain) {
        word.to_owned()
    } else {
        format!("'{}'", word.replace('\'', r"'\''"))
    }
}
