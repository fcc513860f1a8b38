//! Draws a report as SVG files: the CPU cost of each arm, latency by percentile, and throughput
//! under overload. No fonts are required.

use std::path::{Path, PathBuf};

use anyhow::{Result, anyhow};
use plotters::prelude::*;

use crate::chart::{Axis, COLOURS, Chart, Drawn, Frame, Scale, Series};
use crate::compare::SuiteResult;
use crate::report::Report;
use crate::suites::{LatencyResult, OverloadResult};
use crate::units::time;

const SIZE: (u32, u32) = (960, 540);

/// Draws all charts of `report` into `dir` and returns the paths of the files.
pub fn draw(report: &Report, dir: &Path) -> Result<Vec<PathBuf>> {
    std::fs::create_dir_all(dir)?;
    let mut files = Vec::new();
    for suite in &report.suites {
        let path = dir.join(format!("{}.svg", suite.name));
        bars(suite, &path).map_err(|error| anyhow!("{}: {error}", path.display()))?;
        files.push(path);
    }
    let mut rates: Vec<f64> = report.latencies.iter().map(|one| one.rate).collect();
    rates.dedup();
    for rate in rates {
        let path = dir.join(format!("latency-{rate:.0}.svg"));
        let curves: Vec<&LatencyResult> =
            report.latencies.iter().filter(|one| one.rate.to_bits() == rate.to_bits()).collect();
        std::fs::write(&path, percentiles(&curves, rate).svg(SIZE, Frame::Standalone))
            .map_err(|error| anyhow!("{}: {error}", path.display()))?;
        files.push(path);
    }
    if !report.overloads.is_empty() {
        let path = dir.join("overload.svg");
        std::fs::write(&path, throughput_by_load(&report.overloads).svg(SIZE, Frame::Standalone))
            .map_err(|error| anyhow!("{}: {error}", path.display()))?;
        files.push(path);
    }
    Ok(files)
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

/// CPU time per request of each arm, the median and the range of its samples.
fn bars(suite: &SuiteResult, path: &Path) -> Drawn {
    let root = SVGBackend::new(path, SIZE).into_drawing_area();
    root.fill(&WHITE)?;
    let medians: Vec<f64> =
        suite.arms.iter().map(|arm| arm.median_of(|one| one.cpu_us_per_request)).collect();
    let top = medians.iter().copied().fold(0.0, f64::max) * 1.3;
    let right = suite.arms.len() as f64;
    let mut chart = ChartBuilder::on(&root)
        .caption(format!("{}: CPU per request", suite.name), ("sans-serif", 22))
        .margin(12)
        .x_label_area_size(40)
        .y_label_area_size(70)
        .build_cartesian_2d(0.0..right, 0.0..top.max(f64::MIN_POSITIVE))?;
    chart
        .configure_mesh()
        .disable_x_mesh()
        .x_labels(0)
        .x_desc(suite.workload.clone())
        .y_desc("server CPU per request, us")
        .draw()?;
    for (index, (arm, median)) in suite.arms.iter().zip(&medians).enumerate() {
        let left = index as f64;
        let colour = if arm.baseline { COLOURS[5] } else { COLOURS[index % 5] };
        let bar = Rectangle::new([(left + 0.15, 0.0), (left + 0.85, *median)], colour.filled());
        let label = format!("{} {median:.1}", arm.name);
        chart
            .draw_series(std::iter::once(bar))?
            .label(label)
            .legend(move |(x, y)| Rectangle::new([(x, y - 5), (x + 10, y + 5)], colour.filled()));
        let samples = arm.samples.iter().map(|one| one.cpu_us_per_request);
        let (low, high) =
            samples.fold((f64::MAX, 0.0_f64), |(low, high), it| (low.min(it), high.max(it)));
        let range = [(left + 0.5, low.min(high)), (left + 0.5, high.min(top))];
        chart.draw_series(std::iter::once(PathElement::new(range, BLACK)))?;
    }
    chart
        .configure_series_labels()
        .position(SeriesLabelPosition::UpperRight)
        .background_style(WHITE.mix(0.8))
        .border_style(BLACK)
        .draw()?;
    Ok(root.present()?)
}

fn percentiles(curves: &[&LatencyResult], rate: f64) -> Chart {
    let series = curves.iter().map(|one| Series {
        name: one.server.clone(),
        points: one.curve.iter().map(|(at, us)| (*at, us.max(1.0))).collect(),
    });
    Chart {
        title: format!("Produce latency at {rate:.0} requests/s"),
        note: "Latency percentile, measured from the scheduled send time to the response"
            .to_owned(),
        x: Axis { scale: Scale::Nines, label: |at| format!("{at} %") },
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
        let one = |server: &str, us: f64| LatencyResult {
            server: server.to_owned(),
            rate: 1000.0,
            answered_per_s: 1000.0,
            p50_us: us,
            p99_us: us,
            p99_worst_us: us,
            p999_us: us,
            max_us: us,
            late_us: 0.0,
            curve: vec![(50.0, us), (99.0, 3.0 * us), (99.9, 9.0 * us)],
        };
        let latencies = vec![one("first", 100.0), one("second", 2000.0)];
        let report = Report { latencies, ..Report::default() };
        let files = draw(&report, dir.path()).unwrap();
        assert_eq!(files, [dir.path().join("latency-1000.svg")]);
        let picture = std::fs::read_to_string(&files[0]).unwrap();
        for text in ["first", "second", "percentile", "<polyline"] {
            assert!(picture.contains(text), "the plot has no {text}");
        }
    }
}
