//! Draws a report as SVG files: the CPU cost of each arm, latency by percentile, and throughput
//! under overload. No fonts are required.

pub(crate) mod bars;

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result};
use bars::BarChart;
use maud::html;
use millrace_load::stats::Spread;

use crate::chart::{Axis, Chart, Dot, Frame, Scale, Series};
use crate::compare::SuiteResult;
use crate::report::Report;
use crate::suites::{LatencyResult, OverloadResult};
use crate::units::time;

const SIZE: (u32, u32) = (960, 540);
/// The width of a character in a table, in pixels.
const CHARACTER_WIDTH: usize = 8;
/// The height of a line in a table, in pixels.
const LINE_HEIGHT: usize = 18;
/// The share of its rate that a server must reach for its latency to be valid.
const RATE_SHARE: f64 = 0.95;

/// Appends the names of failed checks to a title or a label.
pub(crate) fn marked<'a>(text: &str, failed_checks: impl Iterator<Item = &'a str>) -> String {
    let checks: Vec<&str> = failed_checks.collect::<BTreeSet<_>>().into_iter().collect();
    if checks.is_empty() {
        return text.to_owned();
    }
    format!("{text} (invalid: {})", checks.join(", "))
}

/// Writes SVG files into a directory.
pub(crate) struct Plots<'a> {
    dir: &'a Path,
    pub(crate) files: Vec<PathBuf>,
}

impl<'a> Plots<'a> {
    pub(crate) fn create(dir: &'a Path) -> Result<Self> {
        std::fs::create_dir_all(dir).with_context(|| format!("cannot create {}", dir.display()))?;
        Ok(Self { dir, files: Vec::new() })
    }

    /// Writes a file that is named after the words of `title`, and numbered if that name is taken.
    pub(crate) fn svg(&mut self, title: &str, svg: &str) -> Result<()> {
        let words =
            title.split(|symbol: char| !symbol.is_alphanumeric()).filter(|word| !word.is_empty());
        let name = words.collect::<Vec<_>>().join("-").to_lowercase();
        let mut path = self.dir.join(format!("{name}.svg"));
        if self.files.contains(&path) {
            path = self.dir.join(format!("{name}.{}.svg", self.files.len()));
        }

        std::fs::write(&path, svg).with_context(|| format!("cannot write {}", path.display()))?;
        self.files.push(path);
        Ok(())
    }

    pub(crate) fn lines(&mut self, title: &str, chart: &Chart) -> Result<()> {
        self.dotted_lines(title, chart, &[])
    }

    pub(crate) fn dotted_lines(&mut self, title: &str, chart: &Chart, dots: &[Dot]) -> Result<()> {
        if chart.series.iter().all(|series| series.points.is_empty()) {
            return Ok(());
        }
        self.svg(title, &chart.svg_with(dots, SIZE, Frame::Standalone))
    }

    pub(crate) fn bars(&mut self, chart: &BarChart) -> Result<()> {
        if chart.bars.is_empty() && chart.notes.is_empty() {
            return Ok(());
        }
        self.svg(&chart.title, &chart.svg())
    }

    /// Draws a formatted table as text, because its cells have no common unit.
    pub(crate) fn table(&mut self, text: &str) -> Result<()> {
        let width =
            20 + CHARACTER_WIDTH * text.lines().map(|line| line.chars().count()).max().unwrap_or(0);
        let height = LINE_HEIGHT * (text.lines().count() + 1);
        let svg = html! {
            svg xmlns="http://www.w3.org/2000/svg" width=(width) height=(height)
                font-family="monospace" font-size="13"
            {
                rect width="100%" height="100%" fill="white" {}
                @for (line, y) in text.lines().zip((20_usize..).step_by(LINE_HEIGHT)) {
                    text x="10" y=(y) xml:space="preserve" { (line) }
                }
            }
        };
        self.svg("table", &svg.into_string())
    }

    /// Draws the CPU cost of each suite, the latencies at each rate, and the throughput under
    /// overload.
    pub(crate) fn suites(&mut self, report: &Report) -> Result<()> {
        for suite in &report.suites {
            self.svg(&suite.name, &cpu_per_request(suite).svg())?;
        }

        let mut rates: Vec<f64> = report.latencies.iter().map(|latency| latency.rate).collect();
        rates.sort_by(f64::total_cmp);
        rates.dedup();
        for rate in rates {
            let curves: Vec<&LatencyResult> = report
                .latencies
                .iter()
                .filter(|latency| latency.rate.to_bits() == rate.to_bits())
                .collect();
            self.lines(&format!("latency-{rate:.0}"), &percentiles(&curves, rate))?;
        }

        self.lines("overload", &throughput_by_load(&report.overloads))
    }
}

/// Draws all charts of `report` into `dir` and returns the paths of the files.
pub fn draw(report: &Report, dir: &Path) -> Result<Vec<PathBuf>> {
    let mut plots = Plots::create(dir)?;
    plots.suites(report)?;
    Ok(plots.files)
}

fn throughput_by_load(results: &[OverloadResult]) -> Chart {
    let series = results.iter().map(|result| {
        let mark = if result.is_generator_limited() { " (limited by the generator)" } else { "" };
        Series {
            name: format!("{}{mark}", result.server),
            points: result.steps.iter().map(|step| (step.load, step.mb_per_s())).collect(),
        }
    });
    Chart {
        title: "Acknowledged throughput in MB/s".to_owned(),
        note: "Offered load, as a multiple of each broker's own capacity".to_owned(),
        x: Axis { scale: Scale::Log, label: |load| format!("{load}x") },
        y: Axis { scale: Scale::Linear, label: |mb_per_s| format!("{mb_per_s:.0}") },
        series: series.collect(),
        shaded_to: None,
        marks: Vec::new(),
    }
}

fn cpu_per_request(suite: &SuiteResult) -> BarChart {
    let bars = suite.arms.iter().filter_map(|arm| {
        let samples: Vec<f64> = arm.samples.iter().map(|run| run.cpu_us_per_request).collect();
        Some((arm.name.clone(), Spread::of(&samples)?))
    });
    BarChart {
        title: format!("{}: CPU per request, us", suite.name),
        bars: bars.collect(),
        notes: Vec::new(),
    }
}

fn percentiles(curves: &[&LatencyResult], rate: f64) -> Chart {
    let series = curves.iter().map(|latency| Series {
        name: marked(
            &latency.server,
            (latency.achieved_per_s < rate * RATE_SHARE).then_some("rate").into_iter(),
        ),
        points: latency.curve.iter().map(|(percentile, us)| (*percentile, us.max(1.0))).collect(),
    });
    Chart {
        title: format!("Produce latency at {rate:.0} requests/s"),
        note: "Latency percentile, measured from the scheduled send time to the response"
            .to_owned(),
        x: Axis { scale: Scale::Nines, label: |percentile| format!("{percentile} %") },
        y: Axis { scale: Scale::Log, label: time },
        series: series.collect(),
        shaded_to: None,
        marks: Vec::new(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_latency_plot_names_every_server() {
        let dir = tempfile::tempdir().unwrap();
        let latency = |server: &str, us: f64| LatencyResult {
            server: server.to_owned(),
            rate: 1000.0,
            achieved_per_s: 1000.0,
            p50_us: us,
            p99_us: us,
            p99_worst_us: us,
            p999_us: us,
            max_us: us,
            late_us: 0.0,
            curve: vec![(50.0, us), (99.0, 3.0 * us), (99.9, 9.0 * us)],
        };
        let latencies = vec![latency("first", 100.0), latency("second", 2000.0)];
        let report = Report { latencies, ..Report::default() };

        let files = draw(&report, dir.path()).unwrap();
        assert_eq!(files, [dir.path().join("latency-1000.svg")]);
        let picture = std::fs::read_to_string(&files[0]).unwrap();
        for text in ["first", "second", "percentile", "<polyline"] {
            assert!(picture.contains(text), "the plot has no {text}");
        }
    }
}
