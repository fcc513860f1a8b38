//! Writes a report as a self-contained HTML page, without scripts or external resources.
//!
//! The validity checks come before the figures. External text is escaped, and the page's content
//! security policy forbids scripts and loading resources.

pub mod figure;
mod max;
mod versus;

pub(crate) use max::against_throughput;
pub use max::max_page;
pub(crate) use versus::comparison_charts;
pub use versus::versus_page;

use std::fmt::Write as _;

use crate::chart::{Axis, Chart, Scale, Series};
use crate::figures::Figures;
use crate::run::found::{Found, Latency, Second, State, Verdict};
use crate::run::text::plan_line;
use crate::units::{bytes, short, time};

/// The parts of a page that summarize all its runs.
#[derive(Clone, Debug, Default)]
pub struct Page {
    /// The heading.
    pub title: String,
    /// The introductory sentence.
    pub lead: String,
    /// The summary tables.
    pub tables: Vec<Figures>,
    /// The summary charts.
    pub charts: Vec<Chart>,
}

/// Escapes text for HTML content and attribute values.
pub fn escape(text: &str) -> String {
    let mut out = String::with_capacity(text.len());
    for character in text.chars() {
        match character {
            '&' => out.push_str("&amp;"),
            '<' => out.push_str("&lt;"),
            '>' => out.push_str("&gt;"),
            '"' => out.push_str("&quot;"),
            '\'' => out.push_str("&#39;"),
            other => out.push(other),
        }
    }
    out
}

/// Returns a page for one or more runs, without a summary.
pub fn page(found: &[Found]) -> String {
    let title = match found {
        [one] => one.target.clone(),
        _ => format!("{} runs", found.len()),
    };
    let lead = found.first().map(|one| plan_line(&one.plan)).unwrap_or_default();
    Page { title, lead, ..Page::default() }.html(found)
}

impl Page {
    /// Returns the page with a section for each run.
    pub fn html(&self, found: &[Found]) -> String {
        let mut out = head(&self.title, &self.lead);
        // What a figure is worth stands before it, those over all runs included.
        if let [one] = found {
            out.push_str(&verdicts(one));
        }
        for figures in &self.tables {
            out.push_str(&table(figures));
        }
        for chart in &self.charts {
            out.push_str(&chart.html());
        }
        for one in found {
            if found.len() > 1 {
                // Writing to a string does not fail.
                let _written = write!(out, "<h2>{}</h2>", escape(&one.target));
                let _written =
                    write!(out, "<p class=\"soft\">{}</p>", escape(&plan_line(&one.plan)));
                out.push_str(&verdicts(one));
            }
            out.push_str(&section(one));
        }
        out.push_str("</body></html>\n");
        out
    }
}

/// A page up to the line below its heading.
fn head(title: &str, lead: &str) -> String {
    let (title, style) = (escape(title), include_str!("html/style.css"));
    format!(
        "<!doctype html><html lang=\"en\"><head><meta charset=\"utf-8\"><title>{title} - millrace-bench</title>\
         <meta name=\"viewport\" content=\"width=device-width, initial-scale=1\">\
         <meta http-equiv=\"Content-Security-Policy\" content=\"default-src 'none'; style-src 'unsafe-inline'\">\
         <style>{style}</style></head><body><h1>{title}</h1><p class=\"soft\">{}</p>",
        escape(lead)
    )
}

fn table(figures: &Figures) -> String {
    let mut out = format!("<h3>{}</h3><div class=\"scroll\"><table><tr>", escape(&figures.title));
    for column in &figures.columns {
        let _written = write!(out, "<th>{}</th>", escape(column));
    }
    for row in &figures.rows {
        out.push_str("</tr><tr>");
        for cell in row {
            let _written = write!(out, "<td>{}</td>", escape(cell));
        }
    }
    out.push_str("</tr></table></div>");
    out
}

fn section(found: &Found) -> String {
    let mut out = tiles(found);
    for chart in charts(found) {
        out.push_str(&chart.html());
    }
    out.push_str(&table(&percentiles(found)));
    out.push_str(&facts(found));
    out
}

fn verdicts(found: &Found) -> String {
    let mut out = String::from("<ul class=\"verdicts\">");
    if found.is_interrupted {
        out.push_str(
            "<li class=\"unchecked\"><b>ended early</b>the results cover only the completed \
             part of the run</li>",
        );
    }
    for verdict in &found.verdicts {
        let is_about_records = verdict.about == "integrity";
        let examples = if is_about_records { &found.integrity.examples[..] } else { &[] };
        out.push_str(&verdict_item(verdict, ("first examples", examples)));
    }
    out.push_str("</ul>");
    out
}

/// A verdict, and lines that are folded behind a few words.
fn verdict_item(verdict: &Verdict, (summary, lines): (&str, &[String])) -> String {
    let (class, word) = match verdict.state {
        State::Failed => ("failed", "failed"),
        State::Unchecked => ("unchecked", "unchecked"),
        State::Passed => ("passed", "passed"),
    };
    let (about, says) = (escape(&verdict.about), escape(&verdict.says));
    let mut out = format!("<li class=\"{class}\"><b>{about} {word}</b>{says}");
    if !lines.is_empty() {
        let _written = write!(out, "<details><summary>{summary}</summary>");
        for line in lines {
            let _written = write!(out, "<div>{}</div>", escape(line));
        }
        out.push_str("</details>");
    }
    out.push_str("</li>");
    out
}

fn tiles(found: &Found) -> String {
    let per_s = |count: u64| count as f64 / found.steady_s.max(1e-9);
    let counts = &found.totals;
    let mut tiles: Vec<(String, String)> = Vec::new();
    let mut tile = |name: &str, value: String| tiles.push((name.to_owned(), value));
    if found.publish.count > 0 {
        tile("publish p50", time(found.publish.p50));
        tile("publish p99", time(found.publish.p99));
        tile("publish p99.9", time(found.publish.p999));
        tile("publish max", time(found.publish.max));
    }
    if found.end_to_end.count > 0 {
        tile("end-to-end p50", time(found.end_to_end.p50));
        tile("end-to-end p99", time(found.end_to_end.p99));
    }
    let (records, volume) = if counts.acknowledged > 0 {
        (counts.acknowledged, counts.acknowledged_bytes)
    } else {
        (counts.received, counts.received_bytes)
    };
    tile("records/s", short(per_s(records)));
    tile("throughput", format!("{}/s", bytes(per_s(volume))));
    if let Some(process) = &found.process {
        tile("target CPU", format!("{:.2} s/GB", process.cpu_s / (volume as f64 / 1e9).max(1e-9)));
        tile("target memory", bytes(process.anonymous_max as f64));
    }
    if let Some(seconds) = found.caught_up_s() {
        tile("caught up after", format!("{seconds:.0} s"));
    }
    let mut out = String::from("<dl class=\"tiles\">");
    for (name, value) in tiles {
        let _written =
            write!(out, "<div><dt>{}</dt><dd>{}</dd></div>", escape(&name), escape(&value));
    }
    out.push_str("</dl>");
    out
}

fn seconds(value: f64) -> String {
    // Those of a short run lie less than a second apart.
    format!("{} s", (value * 10.0).round() / 10.0)
}

fn percent(value: f64) -> String {
    format!("{value} %")
}

/// A number with as many digits as it needs.
fn plain(value: f64) -> String {
    let text = format!("{value:.3}");
    text.trim_end_matches('0').trim_end_matches('.').to_owned()
}

/// A time in µs with as many digits as it needs.
fn tick_time(us: f64) -> String {
    match us {
        us if us < 1e3 => format!("{} us", plain(us)),
        us if us < 1e6 => format!("{} ms", plain(us / 1e3)),
        us => format!("{} s", plain(us / 1e6)),
    }
}

const SECONDS: Axis = Axis { scale: Scale::Linear, label: seconds };
const TIMES: Axis = Axis { scale: Scale::Log, label: tick_time };

/// A line over the seconds of a run.
fn over_time(found: &Found, name: &str, figure: impl Fn(&Second) -> Option<f64>) -> Series {
    let points = found.seconds.iter().filter_map(|one| Some((one.second as f64, figure(one)?)));
    Series { name: name.to_owned(), points: points.collect() }
}

pub(crate) fn charts(found: &Found) -> Vec<Chart> {
    let shaded_to = Some(found.plan.warmup_s).filter(|end| *end > 0.0);
    let chart = |title: &str, note: &str, y: Axis, series: Vec<Series>| Chart {
        title: title.to_owned(),
        note: note.to_owned(),
        x: SECONDS,
        y,
        series: series.into_iter().filter(|one| !one.points.is_empty()).collect(),
        shaded_to,
        marks: Vec::new(),
    };
    let publish = |at: usize| move |one: &Second| one.publish.map(|four| four[at]);
    let read = |at: usize| move |one: &Second| one.end_to_end.map(|four| four[at]);
    let rates = Axis { scale: Scale::Linear, label: short };
    // Behind the load there are only the last answers.
    let load_s = found.plan.warmup_s + found.steady_s;
    let within = |one: &Second, value: f64| ((one.second as f64) < load_s).then_some(value);
    let counted = |one: &Second, count: u64| within(one, count as f64).filter(|it| *it > 0.0);
    let mut charts = vec![
        chart(
            "Latency over time",
            "Time from a record's scheduled send to its acknowledgement, per second. The \
             shaded area is the warm-up.",
            TIMES,
            vec![
                over_time(found, "p50", publish(0)),
                over_time(found, "p99", publish(1)),
                over_time(found, "max", publish(3)),
            ],
        ),
        chart(
            "End-to-end latency over time",
            "Time from a record's scheduled send to its arrival at a consumer.",
            TIMES,
            vec![
                over_time(found, "p50", read(0)),
                over_time(found, "p99", read(1)),
                over_time(found, "max", read(3)),
            ],
        ),
        distribution(&[
            ("publish", &found.publish),
            ("end-to-end", &found.end_to_end),
            ("generator delay", &found.lateness),
        ]),
        chart(
            "Throughput",
            "Records per second.",
            rates,
            vec![
                over_time(found, "acknowledged", |one| counted(one, one.counts.acknowledged)),
                over_time(found, "read", |one| counted(one, one.counts.received)),
            ],
        ),
        chart(
            "Processors",
            "CPUs used by the target's processes and by the load generator.",
            Axis { scale: Scale::Linear, label: plain },
            vec![
                over_time(found, "target", |one| within(one, one.target_cpus?)),
                over_time(found, "generator", |one| Some(counted(one, one.counts.cpu_ns)? / 1e9)),
            ],
        ),
    ];
    charts.retain(|chart| !chart.series.is_empty());
    charts
}

/// Returns a chart of latency by percentile.
pub fn distribution(all: &[(&str, &Latency)]) -> Chart {
    let series = all.iter().filter(|(_, latency)| latency.count > 0);
    let series = series.map(|(name, latency)| Series {
        name: (*name).to_owned(),
        points: latency.curve.iter().map(|(at, us)| (*at, us.max(1.0))).collect(),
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

fn percentiles(found: &Found) -> Figures {
    let columns = ["", "records", "mean", "p50", "p95", "p99", "p99.9", "p99.99", "max"];
    let rows = [
        ("publish", &found.publish),
        ("end-to-end", &found.end_to_end),
        ("request only", &found.service),
        ("generator delay", &found.lateness),
    ];
    let rows = rows.into_iter().filter(|(_, latency)| latency.count > 0).map(|(name, one)| {
        let times = [one.mean, one.p50, one.p95, one.p99, one.p999, one.p9999, one.max].map(time);
        [name.to_owned(), short(one.count as f64)].into_iter().chain(times).collect()
    });
    Figures {
        title: "Latency".to_owned(),
        columns: columns.map(str::to_owned).to_vec(),
        rows: rows.collect(),
    }
}

fn facts(found: &Found) -> String {
    let mut facts: Vec<(String, String)> = vec![("target".to_owned(), found.bootstrap.clone())];
    if let Some(process) = &found.process {
        facts.push(("process".to_owned(), format!("{} ({})", process.name, process.pid)));
    }
    let counts = &found.totals;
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
        found
            .errors
            .iter()
            .map(|(reason, count)| ("refused".to_owned(), format!("{count} records: {reason}"))),
    );
    where_and_how(found, facts)
}

/// The machine and the command, behind other facts.
fn where_and_how(found: &Found, mut facts: Vec<(String, String)>) -> String {
    facts.extend(found.host.0.iter().cloned());
    let mut out = String::from("<h3>Environment and settings</h3><table class=\"facts\">");
    for (name, value) in facts {
        let _written =
            write!(out, "<tr><td>{}</td><td>{}</td></tr>", escape(&name), escape(&value));
    }
    let command = found.command.iter().map(|word| quoted(word)).collect::<Vec<_>>().join(" ");
    let _written = write!(out, "</table><pre>{}</pre>", escape(&command));
    out
}

/// A word as a shell takes it.
fn quoted(word: &str) -> String {
    let is_plain = |message: char| message.is_alphanumeric() || "-_./:=,@%+".contains(message);
    if !word.is_empty() && word.chars().all(is_plain) {
        word.to_owned()
    } else {
        format!("'{}'", word.replace('\'', r"'\''"))
    }
}
