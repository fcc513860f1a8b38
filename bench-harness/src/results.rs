//! The JSON report of any command. Released reports have no tag, so their fields identify them.

use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result};
use millrace_load::stats::Spread;
use serde_json::{Value, from_value};

use crate::chart::{Chart, Series};
use crate::fleet::Fleet;
use crate::headline::Headline;
use crate::html;
use crate::plot::bars::BarChart;
use crate::plot::{Plots, marked};
use crate::report::{Report, canary_table, figures_table, read_json};
use crate::run::max::Maximum;
use crate::run::result::RunResult;
use crate::run::text::{maxima_figures, tried_figures};
use crate::suites::{Costs, cost_figures};
use crate::table::Table;
use crate::versus::{Comparison, cpu_s_per_gb};

/// A report, by the command that wrote it.
#[derive(Debug)]
pub enum Results {
    /// The report of `run`.
    Runs(Vec<RunResult>),
    /// The report of `max`.
    Maximum(Maximum),
    /// The report of `max` on several targets.
    Maxima(Vec<Maximum>),
    /// The report of `compare --target`.
    Comparison(Vec<Comparison>),
    /// The report of `table`.
    Table(Table),
    /// The report of `headline`.
    Headline(Headline),
    /// The report of `fleet`.
    Fleet(Fleet),
    /// The report of `budgets`.
    Budgets(Costs),
    /// The report of any other command.
    Suites(Report),
}

impl Results {
    /// Reads a report.
    pub fn read(path: &Path) -> Result<Self> {
        let json = read_json(path).context("expected a report that --json wrote")?;
        Self::from_json(json)
            .with_context(|| format!("{} is not a report that --json wrote", path.display()))
    }

    fn from_json(json: Value) -> serde_json::Result<Self> {
        // A report has no type tag, so its kind is recognized by its fields.
        let has = |field| json.pointer(field).is_some();

        if has("/0/sides") {
            from_value(json).map(Self::Comparison)
        } else if has("/0/tried") {
            from_value(json).map(Self::Maxima)
        } else if json.is_array() {
            from_value(json).map(Self::Runs)
        } else if has("/tried") {
            from_value(json).map(Self::Maximum)
        } else if has("/conditions") {
            from_value(json).map(Self::Table)
        } else if has("/method/quotas/0") {
            from_value(json).map(Self::Headline)
        } else if has("/method/window_ms") {
            from_value(json).map(Self::Fleet)
        } else if has("/suites") {
            from_value(json).map(Self::Suites)
        } else {
            from_value(json).map(Self::Budgets)
        }
    }

    /// Draws the report into `dir`, and returns the paths of the SVG files.
    pub fn draw(&self, dir: &Path) -> Result<Vec<PathBuf>> {
        let mut plots = Plots::create(dir)?;
        match self {
            Self::Runs(runs) => {
                for run in runs {
                    for chart in html::charts(run) {
                        // The mark does not change the name of the file.
                        let title = marked(&chart.title, run.failed_checks());
                        plots.lines(&chart.title.clone(), &Chart { title, ..chart })?;
                    }
                }
            }
            Self::Maximum(maximum) => {
                let mut chart = html::against_throughput(maximum);
                // A file has no caption that could explain the numbers of the marks.
                let marks = (1..).zip(&chart.marks);
                let marks = marks.map(|(number, (_, text))| format!("{number}: {text}"));
                // Each explanation is an entry of the legend without a line.
                let legend = marks.map(|name| Series { name, points: Vec::new() });
                chart.series.extend(legend);
                plots.lines(&chart.title, &chart)?;
                plots.table(&figures_table(&tried_figures(maximum)))?;
            }
            Self::Maxima(maxima) => {
                let (chart, dots) = html::p99_by_throughput(maxima);
                plots.dotted_lines(&chart.title, &chart, &dots)?;
                plots.table(&figures_table(&maxima_figures(maxima)))?;
            }
            Self::Comparison(workloads) => {
                for comparison in workloads {
                    plots.bars(&cpu_chart(comparison))?;
                    for chart in html::comparison_charts(comparison) {
                        plots
                            .lines(&format!("{} {}", comparison.load.name, chart.title), &chart)?;
                    }
                }
            }
            Self::Table(table) => table.charts().iter().try_for_each(|chart| plots.bars(chart))?,
            Self::Headline(headline) => plots.svg("headline", &headline.svg())?,
            Self::Fleet(fleet) => {
                plots.svg("fleet", &fleet.svg())?;
                fleet.charts().iter().try_for_each(|chart| plots.bars(chart))?;
            }
            Self::Budgets(costs) => plots.table(&figures_table(&cost_figures(costs)))?,
            Self::Suites(report) => {
                plots.suites(report)?;
                for figures in &report.tables {
                    plots.table(&figures_table(figures))?;
                }
                if !report.canaries.is_empty() {
                    plots.table(&canary_table(&report.canaries))?;
                }
            }
        }
        Ok(plots.files)
    }
}

fn cpu_chart(comparison: &Comparison) -> BarChart {
    let bars = comparison.sides.iter().filter_map(|side| {
        let costs: Vec<f64> = side.runs.iter().filter_map(cpu_s_per_gb).collect();
        Some((side.label(), Spread::of(&costs)?))
    });
    BarChart {
        title: format!("{}: CPU s/GB", comparison.load.name),
        bars: bars.collect(),
        notes: Vec::new(),
    }
}
