//! The figures of the fleet comparison, as a table and as charts.

use std::collections::{BTreeMap, BTreeSet};

use millrace_load::stats::Spread;
use serde::{Deserialize, Serialize};

use super::NODES;
use super::cases::{Arm, Case, Method};
use crate::comparison::attempt::Attempt;
use crate::figures::Figures;
use crate::machine::usage::Usage;
use crate::plot::bars::{BarChart, label};
use crate::report::figures_table;
use crate::run::result::{State, Verdict};
use crate::run::verdict::{state, verdict};
use crate::targets::node::Product;
use crate::targets::settings;
use crate::units::bytes;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Figure {
    Rate,
    Sent,
    Stored,
    Replicated,
    Fetched,
    Cpu,
    PublishP99,
    EndToEndP99,
}

impl Figure {
    const fn name(self) -> &'static str {
        match self {
            Self::Rate => "lines/s",
            Self::Sent => "payload B/line",
            Self::Stored => "stored B/line",
            Self::Replicated => "replicated B/line",
            Self::Fetched => "fetched B/line",
            Self::Cpu => "CPU us/line",
            Self::PublishP99 => "publish p99 ms",
            Self::EndToEndP99 => "end-to-end p99 ms",
        }
    }

    const fn is_latency(self) -> bool {
        matches!(self, Self::PublishP99 | Self::EndToEndP99)
    }

    fn depends_on(self, check: &str) -> bool {
        match check {
            "compiler" | "generator" | "noise" => self.is_latency(),
            "warm-up" | "steal" => self.is_latency() || self == Self::Cpu,
            "sampling" => matches!(self, Self::Stored | Self::Replicated | Self::Cpu),
            _ => true,
        }
    }
}

/// One measured run.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct Run {
    pub(super) figures: BTreeMap<Figure, f64>,
    pub(super) verdicts: Vec<Verdict>,
}

impl Run {
    /// Derives the figures per line. An attempt without any acknowledgement has none.
    pub(super) fn of(attempt: Attempt, case: Case) -> Self {
        let rate = attempt.records_per_s;
        let per_line = |count: fn(&Usage) -> u64| {
            attempt.nodes.iter().map(|node| count(node) as f64 / node.seconds).sum::<f64>() / rate
        };
        let mut figures = BTreeMap::from([
            (Figure::Rate, rate),
            (Figure::Sent, attempt.mb_per_s * 1e6 / rate),
            (Figure::Stored, per_line(|node| node.appended) / f64::from(NODES)),
            (Figure::Replicated, per_line(|node| node.link_bytes) / f64::from(NODES - 1)),
            (Figure::Fetched, attempt.fetched_per_record),
            (Figure::Cpu, attempt.cores() * 1e6 / rate),
            (Figure::PublishP99, attempt.publish_p99_us / 1e3),
            (Figure::EndToEndP99, attempt.end_to_end_p99_us / 1e3),
        ]);
        figures.retain(|figure, _| {
            rate > 0.0 && (*figure == Figure::Rate || !case.has_one_producer())
        });

        // Consumers count exactly, so a difference shows that the nodes were read at the wrong time.
        let mut verdicts = attempt.verdicts;
        if let Some(&stored) = figures.get(&Figure::Stored) {
            let share: f64 = stored / attempt.fetched_per_record;
            let explanation = format!("the stored size was {:.0} % of the fetched", share * 100.0);
            verdicts.push(verdict("sampling", state((share - 1.0).abs() <= 0.05), explanation));
        }
        Self { figures, verdicts }
    }

    /// Returns the checks that failed. Unverified records count as a failure too.
    fn failures(&self) -> impl Iterator<Item = &Verdict> {
        self.verdicts.iter().filter(|verdict| {
            verdict.state == State::Failed
                || (verdict.state == State::Unchecked && verdict.check == "integrity")
        })
    }

    /// Describes the failed checks that concern this run's figures.
    fn notes(&self) -> impl Iterator<Item = String> {
        let relevant = self.failures().filter(|verdict| {
            self.figures.is_empty()
                || self.figures.keys().any(|figure| figure.depends_on(&verdict.check))
        });
        relevant.map(|verdict| format!("failed {} ({})", verdict.check, verdict.explanation))
    }

    /// Describes the run in a line of progress.
    pub(super) fn summary(&self) -> String {
        let figures =
            self.figures.iter().map(|(figure, value)| format!("{value:.0} {}", figure.name()));
        let failures = self.failures().map(|verdict| format!("failed {}", verdict.check));
        figures.chain(failures).collect::<Vec<_>>().join(", ")
    }
}

/// A figure over the valid runs, or over all runs if none is valid.
#[derive(Clone, Copy)]
pub(super) struct Cell {
    pub(super) spread: Spread,
    is_valid: bool,
}

fn mark(text: String, is_valid: bool) -> String {
    if is_valid { text } else { format!("[{text}]") }
}

/// The results, including the runs that were not valid.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Fleet {
    /// The conditions that all runs share.
    pub method: Method,
    /// The version of each broker, and a description of its warm-up.
    pub(super) brokers: BTreeMap<Product, String>,
    pub(super) runs: BTreeMap<Case, BTreeMap<Arm, Vec<Run>>>,
}

impl Fleet {
    /// Creates an empty report.
    pub fn new(method: Method) -> Self {
        Self { method, ..Self::default() }
    }

    /// Returns whether a run ended without figures, or failed the integrity check.
    pub fn has_errors(&self) -> bool {
        let mut runs = self.runs.values().flat_map(BTreeMap::values).flatten();
        runs.any(|run| {
            run.figures.is_empty() || run.failures().any(|verdict| verdict.check == "integrity")
        })
    }

    pub(super) fn cell(&self, case: Case, arm: Arm, figure: Figure) -> Option<Cell> {
        let runs = self.runs.get(&case)?.get(&arm)?;
        let passes = |run: &Run| run.failures().all(|verdict| !figure.depends_on(&verdict.check));
        let is_valid = runs.iter().any(passes);
        let selected = runs.iter().filter(|run| passes(run) == is_valid);
        let values: Vec<f64> =
            selected.filter_map(|run| run.figures.get(&figure).copied()).collect();
        Some(Cell { spread: Spread::of(&values)?, is_valid })
    }

    /// Compares merging with the best of `others`: latency as a difference, and the rest as a ratio.
    fn comparison(&self, case: Case, figure: Figure, others: &[Arm]) -> Option<String> {
        let merged = self.cell(case, Arm::Merged, figure)?;
        let others: Vec<Cell> =
            others.iter().map(|arm| self.cell(case, *arm, figure)).collect::<Option<_>>()?;
        let better = if figure == Figure::Rate { f64::max } else { f64::min };
        let best = others.iter().map(|cell| cell.spread.median).reduce(better)?;

        let own = merged.spread.median;
        let text = if figure.is_latency() {
            format!("{:+.1} ms", own - best)
        } else {
            format!("{:.3} x", own / best)
        };
        Some(mark(text, merged.is_valid && others.iter().all(|cell| cell.is_valid)))
    }

    /// Returns each figure that has been measured.
    fn rows(&self) -> BTreeSet<(Case, Figure)> {
        let rows = self.runs.iter().flat_map(|(case, arms)| {
            arms.values()
                .flatten()
                .flat_map(|run| run.figures.keys())
                .map(|figure| (*case, *figure))
        });
        rows.collect()
    }

    fn figures(&self) -> Figures {
        let mut columns = vec!["Case", "Figure"];
        columns.extend(Arm::ALL.map(Arm::name));
        columns.extend(["Against unmerged", "Against the better Kafka"]);

        let row = |(case, figure): (Case, Figure)| {
            let mut cells = vec![Some(case.name().to_owned()), Some(figure.name().to_owned())];
            cells.extend(Arm::ALL.map(|arm| {
                self.cell(case, arm, figure).map(|cell| mark(label(cell.spread), cell.is_valid))
            }));
            cells.push(self.comparison(case, figure, &[Arm::Unmerged]));
            cells.push(self.comparison(case, figure, &Arm::of(Product::Kafka)));
            cells.into_iter().map(|cell| cell.unwrap_or_else(|| "-".to_owned())).collect()
        };
        Figures {
            title: "A figure in brackets has no run that passed its checks.\n".to_owned(),
            columns: columns.into_iter().map(str::to_owned).collect(),
            rows: self.rows().into_iter().map(row).collect(),
        }
    }

    fn conditions(&self) -> Vec<String> {
        let Method { shippers, window_ms, duration_s, machine, .. } = &self.method;
        let disk = bytes(self.method.disk_bytes_per_s.into());
        let link = bytes(self.method.link_bytes_per_s.into());
        let mut lines = vec![
            format!(
                "{shippers} shippers, two groups and three nodes share one machine: {machine}."
            ),
            format!(
                "A run takes {duration_s} s. Merged is zstd with millrace.merge.ms={window_ms}."
            ),
            "Unmerged has default settings, but zstd for the lone and the bulk producer."
                .to_owned(),
            "Bytes are per replica, follower or group. CPU time covers all nodes.".to_owned(),
            format!(
                "A limited disk writes {disk}/s. A limited link to followers carries {link}/s."
            ),
        ];

        lines.extend(
            self.method
                .payload_file
                .iter()
                .map(|path| format!("The lines are from {}.", path.display())),
        );
        lines.push(settings::describe_contract(&self.method.set));
        lines.extend(self.method.set.iter().map(|setting| settings::describe(setting)));
        lines.extend(
            self.brokers.iter().map(|(product, text)| format!("{} {text}.", product.name())),
        );
        lines
    }

    /// Returns the table, its conditions and the failed checks.
    pub fn markdown(&self) -> String {
        let mut notes = Vec::new();
        for (case, arms) in &self.runs {
            for (arm, runs) in arms {
                let failures = runs.iter().flat_map(Run::notes);
                notes.extend(
                    failures.map(|note| format!("- {}; {}: {note}\n", case.name(), arm.name())),
                );
            }
        }
        [figures_table(&self.figures()), self.conditions().join("\n"), notes.concat()].join("\n\n")
    }

    /// Returns a chart for each figure.
    pub(crate) fn charts(&self) -> Vec<BarChart> {
        self.rows().into_iter().map(|row| self.chart(row)).collect()
    }

    fn chart(&self, (case, figure): (Case, Figure)) -> BarChart {
        let bar = |arm: Arm| {
            let cell = self.cell(case, arm, figure)?;
            let caveat = if cell.is_valid { "" } else { " (failed a check)" };
            Some((format!("{}{caveat}", arm.name()), cell.spread))
        };
        BarChart {
            title: format!("{}: {}", case.name(), figure.name()),
            bars: Arm::ALL.into_iter().filter_map(bar).collect(),
            notes: Vec::new(),
        }
    }

    /// Returns the plot of the main figures as SVG.
    pub fn svg(&self) -> String {
        let main = [
            (Case::Lines, Figure::Stored),
            (Case::Disks, Figure::Rate),
            (Case::Links, Figure::Rate),
            (Case::Lines, Figure::Cpu),
            (Case::Lines, Figure::EndToEndP99),
        ];
        BarChart::stacked_svg(&main.map(|row| self.chart(row)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn run(value: f64, failed: &[&str]) -> Run {
        let figures = [Figure::Rate, Figure::Stored, Figure::Cpu].map(|figure| (figure, value));
        let verdicts = failed.iter().map(|check| verdict(check, State::Failed, String::new()));
        Run { figures: figures.into(), verdicts: verdicts.collect() }
    }

    #[test]
    fn merging_is_compared_with_the_better_kafka_and_invalid_figures_are_marked() {
        let arms = [
            (Arm::Merged, vec![run(100.0, &[]), run(1.0, &["backlog"])]),
            (Arm::Kafka, vec![run(500.0, &["warm-up"])]),
            (Arm::KafkaZstd, vec![run(400.0, &["noise"])]),
        ];
        let fleet = Fleet { runs: [(Case::Lines, arms.into())].into(), ..Fleet::default() };
        let compare =
            |figure| fleet.comparison(Case::Lines, figure, &Arm::of(Product::Kafka)).unwrap();

        assert_eq!(compare(Figure::Stored), "0.250 x");
        assert_eq!(compare(Figure::Rate), "0.200 x");
        assert_eq!(compare(Figure::Cpu), "[0.250 x]");
        assert!(fleet.svg().contains("failed a check"));
        assert!(fleet.svg().trim_end().ends_with("</svg>"));
    }
}
