//! The results of `compare --target`: medians, ratios and their significance.
//!
//! The order is that of [`crate::rounds`]. A target's two runs in a pair of rounds do identical
//! work, so their difference measures noise. A difference between targets that does not exceed the
//! noise is not significant, whatever its confidence interval.

use millrace_load::stats::{Estimate, estimate, median};
use millrace_load::workloads::Load;
use serde::{Deserialize, Serialize};

use crate::figures::Figures;
use crate::plot::marked;
use crate::run::bottleneck::Resource;
use crate::run::result::{RunResult, State, Verdict};
use crate::units::{bytes, short, time};

/// The results of one workload on all targets.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Comparison {
    /// The workload.
    pub load: Load,
    /// The results of each target. The others are compared with the first.
    pub sides: Vec<Side>,
    /// The baselines' cost for the same bytes. See [`crate::raw`].
    #[serde(default)]
    pub raw_cpu_s_per_gb: Option<f64>,
}

/// The runs of one target.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Side {
    /// The name of the target in reports.
    pub name: String,
    /// The runs, in the order of the rounds.
    pub runs: Vec<RunResult>,
    /// The durability of the target's acknowledgements, if `acks` does not determine it.
    #[serde(default)]
    pub acks: Option<String>,
    /// A feature of the workload that the target does not support, in which case it has no runs.
    #[serde(default)]
    pub lacks: Option<String>,
}

/// A metric by which targets are compared.
struct Figure {
    name: &'static str,
    value: fn(&RunResult) -> Option<f64>,
    format: fn(f64) -> String,
    /// Whether its ratios are reported, too.
    has_ratio: bool,
}

/// Returns the acknowledged bytes, or the received bytes if nothing was produced.
fn volume(result: &RunResult) -> Option<f64> {
    let counts = &result.totals;
    let bytes =
        if counts.acknowledged > 0 { counts.acknowledged_bytes } else { counts.received_bytes };
    (bytes > 0).then_some(bytes as f64)
}

fn throughput(result: &RunResult) -> Option<(f64, f64)> {
    (result.steady_s > 0.0).then(|| result.throughput())
}

pub(crate) fn cpu_s_per_gb(result: &RunResult) -> Option<f64> {
    Some(result.process.as_ref()?.cpu_s / (volume(result)? / 1e9))
}

fn format_seconds(value: f64) -> String {
    format!("{value:.2} s")
}

fn count(value: f64) -> String {
    format!("{value:.1}")
}

const FIGURES: [Figure; 15] = [
    Figure {
        name: "records/s",
        value: |result| Some(throughput(result)?.0),
        format: short,
        has_ratio: false,
    },
    Figure {
        name: "bytes/s",
        value: |result| Some(throughput(result)?.1),
        format: bytes,
        has_ratio: true,
    },
    Figure {
        name: "bytes/s per core",
        value: |result| Some(throughput(result)?.1 / result.plan.cpu_quota?),
        format: bytes,
        has_ratio: false,
    },
    Figure {
        name: "publish p50",
        value: |result| (result.publish.count > 0).then_some(result.publish.p50),
        format: time,
        has_ratio: true,
    },
    Figure {
        name: "publish p99",
        value: |result| (result.publish.count > 0).then_some(result.publish.p99),
        format: time,
        has_ratio: true,
    },
    Figure {
        name: "publish p99.9",
        value: |result| (result.publish.count > 0).then_some(result.publish.p999),
        format: time,
        has_ratio: false,
    },
    Figure {
        name: "end-to-end p99",
        value: |result| (result.end_to_end.count > 0).then_some(result.end_to_end.p99),
        format: time,
        has_ratio: true,
    },
    Figure { name: CPU, value: cpu_s_per_gb, format: format_seconds, has_ratio: true },
    Figure {
        name: "CPU per million",
        value: |result| {
            let records = result.totals.acknowledged;
            if records == 0 {
                return None;
            }
            Some(result.process.as_ref()?.cpu_s / (records as f64 / 1e6))
        },
        format: format_seconds,
        has_ratio: false,
    },
    Figure {
        name: "syscalls/record",
        value: |result| result.process.as_ref()?.calls_per_record,
        format: |calls| format!("{calls:.3}"),
        has_ratio: false,
    },
    Figure {
        name: "recovered",
        value: RunResult::recovered_s,
        format: |seconds| time(seconds * 1e6),
        has_ratio: true,
    },
    Figure { name: "rebalance", value: RunResult::rebalance_us, format: time, has_ratio: true },
    Figure {
        name: "memory",
        value: |result| Some(result.process.as_ref()?.anonymous_max as f64),
        format: bytes,
        has_ratio: false,
    },
    Figure {
        name: "caught up",
        value: RunResult::caught_up_s,
        format: |seconds| format!("{seconds:.0} s"),
        has_ratio: false,
    },
    Figure {
        name: "records/batch",
        value: |result| {
            let counts = &result.totals;
            (counts.batches > 0).then(|| counts.acknowledged as f64 / counts.batches as f64)
        },
        format: count,
        has_ratio: false,
    },
];

/// The figure that decides the noise check. A shared machine disturbs CPU time least.
const CPU: &str = "CPU per GB";
/// The largest relative difference in CPU time between a target's own runs in a quiet comparison.
const NOISE_MAX: f64 = 0.05;
/// With fewer rounds, all may favor one target by chance. Six do so in 3 % of the comparisons of
/// equal targets.
const ROUNDS_MIN: usize = 6;
/// A ratio up to this factor is too small to report.
const RATIO_MIN: f64 = 1.01;

impl Side {
    /// Returns the median of a figure over the runs.
    fn median(&self, figure: &Figure) -> Option<f64> {
        let values: Vec<f64> = self.runs.iter().filter_map(figure.value).collect();
        (!values.is_empty()).then(|| median(&values))
    }

    /// Returns the median CPU-seconds per GB of records.
    pub(crate) fn cpu_s_per_gb(&self) -> Option<f64> {
        self.median(FIGURES.iter().find(|figure| figure.name == CPU)?)
    }

    /// Returns the run with the median p99, which reports show.
    pub fn typical(&self) -> Option<&RunResult> {
        let mut runs: Vec<&RunResult> = self.runs.iter().collect();
        runs.sort_by(|a, b| a.publish.p99.total_cmp(&b.publish.p99));
        runs.get(runs.len() / 2).copied()
    }

    /// Returns the name in charts, which has a mark if a run failed a check. The noise between
    /// the runs has its own check.
    pub(crate) fn label(&self) -> String {
        let failed = self.runs.iter().flat_map(RunResult::failed_checks);
        marked(&self.name, failed.filter(|check| *check != "noise"))
    }

    /// Summarizes the runs that failed a check, if there are any.
    fn failure(&self, check: &str) -> Option<Verdict> {
        let failed: Vec<&Verdict> = self
            .runs
            .iter()
            .filter_map(|run| run.verdicts.iter().find(|verdict| verdict.check == check))
            .filter(|verdict| verdict.state == State::Failed)
            .collect();
        let first = failed.first()?;

        Some(Verdict {
            check: format!("{}: {check}", self.name),
            state: State::Failed,
            explanation: format!(
                "{} of {} runs: {}",
                failed.len(),
                self.runs.len(),
                first.explanation
            ),
        })
    }

    /// Returns the median factor between two consecutive runs, which is at least 1.
    fn noise(&self, figure: &Figure) -> Option<f64> {
        let factor = |[first, second]: &[RunResult; 2]| {
            let first = (figure.value)(first)?;
            let second = (figure.value)(second)?;
            (first > 0.0 && second > 0.0).then(|| first.max(second) / first.min(second))
        };
        let (pairs, _) = self.runs.as_chunks();
        let factors: Vec<f64> = pairs.iter().filter_map(factor).collect();
        (!factors.is_empty()).then(|| median(&factors))
    }
}

impl Comparison {
    /// Returns the largest [`Side::noise`] of any target.
    fn noise(&self, figure: &Figure) -> Option<f64> {
        self.sides.iter().filter_map(|side| side.noise(figure)).reduce(f64::max)
    }

    /// Estimates the ratio of a target's figure to the first target's, within each round.
    fn ratio(&self, side: &Side, figure: &Figure) -> Option<Estimate> {
        let pairs = self.sides.first()?.runs.iter().zip(&side.runs);
        let ratio = |(base, own): (&RunResult, &RunResult)| {
            let base = (figure.value)(base)?;
            let own = (figure.value)(own)?;
            (base > 0.0).then(|| own / base)
        };
        let ratios: Vec<f64> = pairs.filter_map(ratio).collect();
        (!ratios.is_empty()).then(|| estimate(&ratios))
    }

    /// Returns the failed checks of the runs and the noise check, with failures first.
    pub fn verdicts(&self) -> Vec<Verdict> {
        self.verdicts_by_check().into_iter().map(|(_, verdict)| verdict).collect()
    }

    /// Returns the verdicts, each with the name of its check.
    pub(crate) fn verdicts_by_check(&self) -> Vec<(&'static str, Verdict)> {
        let mut verdicts = Vec::new();
        for check in ["integrity", "rate", "generator", "warm-up"] {
            let failures = self.sides.iter().filter_map(|side| side.failure(check));
            verdicts.extend(failures.map(|verdict| (check, verdict)));
        }

        verdicts.extend(self.sides.iter().filter_map(|side| {
            let explanation = format!("not run: there is no support for {}", side.lacks.as_ref()?);
            Some((
                "support",
                Verdict { check: side.name.clone(), state: State::Unchecked, explanation },
            ))
        }));

        verdicts.extend(self.contract_verdict().map(|verdict| ("contract", verdict)));
        verdicts.push(("noise", self.noise_verdict()));
        verdicts.sort_by_key(|(_, verdict)| verdict.state);
        verdicts
    }

    /// Names the durability contracts of the targets that describe theirs, and whether they differ.
    fn contract_verdict(&self) -> Option<Verdict> {
        let contracts: Vec<_> = self
            .sides
            .iter()
            .filter_map(|side| Some((side.name.as_str(), side.runs.first()?.contract.as_ref()?)))
            .collect();
        let &(_, first) = contracts.first()?;

        let check = "contract".to_owned();
        if contracts.iter().all(|(_, contract)| *contract == first) {
            let names: Vec<_> = contracts.iter().map(|(name, _)| *name).collect();
            let explanation = format!("{first} on {}", names.join(", "));
            return Some(Verdict { check, state: State::Passed, explanation });
        }

        // The user may have chosen different contracts, so this fails no check.
        let listed: Vec<_> =
            contracts.iter().map(|(name, contract)| format!("{name} has {contract}")).collect();
        let explanation =
            format!("the targets differ in what they guarantee: {}", listed.join(", "));
        Some(Verdict { check, state: State::Unchecked, explanation })
    }

    /// Checks how much repeated runs of the same target differ.
    fn noise_verdict(&self) -> Verdict {
        let noise = |figure: &Figure| Some((figure.name, self.noise(figure)?));
        let factors: Vec<(&str, f64)> =
            FIGURES.iter().filter(|figure| figure.has_ratio).filter_map(noise).collect();
        let reported: Vec<String> = factors
            .iter()
            .map(|(name, factor)| format!("{} in {name}", percent(*factor)))
            .collect();

        let check = "noise".to_owned();
        if reported.is_empty() {
            let explanation = "measuring noise requires at least two rounds".to_owned();
            return Verdict { check, state: State::Unchecked, explanation };
        }

        // All figures are reported, but only the CPU time decides the check.
        let is_quiet =
            factors.iter().all(|(name, factor)| *name != CPU || *factor <= 1.0 + NOISE_MAX);
        let explanation = format!(
            "repeated runs of one target differ by {}; smaller differences between targets \
             are not significant",
            reported.join(", ")
        );
        Verdict { check, state: if is_quiet { State::Passed } else { State::Failed }, explanation }
    }
}

/// Formats the excess of a factor over 1 as a percentage.
fn percent(factor: f64) -> String {
    format!("{:.0} %", (factor - 1.0) * 100.0)
}

/// Returns a table of medians, with one row per workload and target.
pub fn figures(comparisons: &[Comparison]) -> Figures {
    let mut columns = vec!["load".to_owned(), "target".to_owned(), "acks".to_owned()];
    let sides = || comparisons.iter().flat_map(|comparison| &comparison.sides);
    let measured =
        FIGURES.iter().filter(|figure| sides().any(|side| side.median(figure).is_some()));
    let measured: Vec<&Figure> = measured.collect();
    columns.extend(measured.iter().map(|figure| figure.name.to_owned()));
    let has_limits = sides().flat_map(|side| &side.runs).any(|run| run.limit.is_some());
    columns.extend(has_limits.then(|| "limit".to_owned()));
    columns.push("verdict".to_owned());

    let mut rows = Vec::new();
    for comparison in comparisons {
        let plan = &comparison.load.plan;
        let acks = if plan.acks == -1 { "all".to_owned() } else { plan.acks.to_string() };
        let flush_setting = plan.topic_configs.iter().find(|(key, _)| key.starts_with("flush."));
        let durability =
            flush_setting.map_or(acks.clone(), |(key, value)| format!("{acks}, {key}={value}"));
        let verdicts = comparison.verdicts();

        for side in comparison.sides.iter().filter(|side| side.lacks.is_none()) {
            let mut row = vec![
                comparison.load.name.clone(),
                side.name.clone(),
                side.acks.as_ref().unwrap_or(&durability).clone(),
            ];
            row.extend(
                measured
                    .iter()
                    .map(|figure| side.median(figure).map_or("-".to_owned(), figure.format)),
            );

            if has_limits {
                row.push(Resource::list(side.runs.iter().filter_map(|run| run.limit.as_ref())));
            }

            let failed = verdicts.iter().filter(|verdict| verdict.state == State::Failed);
            // The checks of one side are named "<side>: <check>".
            let prefix = format!("{}: ", side.name);
            let failed_checks = failed
                .filter_map(|verdict| verdict.check.strip_prefix(&prefix))
                .collect::<Vec<_>>();
            row.push(if failed_checks.is_empty() {
                "-".to_owned()
            } else {
                failed_checks.join(", ") + " FAILED"
            });
            rows.push(row);
        }
    }
    Figures { title: "Medians over the rounds".to_owned(), columns, rows }
}

/// Returns a table of ratios to the first target, with one row per workload, figure and other
/// target.
pub fn ratios(comparisons: &[Comparison]) -> Figures {
    let columns = ["load", "figure", "targets", "ratio", "95 % interval", "noise", "result"];
    let mut rows = Vec::new();
    for comparison in comparisons {
        let Some((first, others)) = comparison.sides.split_first() else { continue };
        for figure in FIGURES.iter().filter(|figure| figure.has_ratio) {
            for side in others {
                let Some(ratio) = comparison.ratio(side, figure) else { continue };
                let noise = comparison.noise(figure);
                rows.push(vec![
                    comparison.load.name.clone(),
                    figure.name.to_owned(),
                    format!("{} / {}", side.name, first.name),
                    format!("{:.3}", ratio.median),
                    format!("{:.3} - {:.3}", ratio.low, ratio.high),
                    noise.map_or("-".to_owned(), percent),
                    significance(ratio, noise, side.runs.len()).to_owned(),
                ]);
            }
        }
    }

    let title = "Ratios within the rounds".to_owned();
    Figures { title, columns: columns.map(str::to_owned).to_vec(), rows }
}

/// Interprets a ratio. It counts as a difference only if neither chance nor noise explains it.
fn significance(ratio: Estimate, noise: Option<f64>, rounds: usize) -> &'static str {
    let noise = match noise {
        Some(noise) if rounds >= ROUNDS_MIN => noise.max(RATIO_MIN),
        _ => return "too few rounds",
    };

    if ratio.low > 1.0 && ratio.median > noise {
        "more"
    } else if ratio.high < 1.0 && ratio.median < 1.0 / noise {
        "less"
    } else {
        "no difference seen"
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_difference_counts_only_beyond_its_interval_and_the_noise() {
        let ratio = |low, median, high| Estimate { median, low, high };
        assert_eq!(significance(ratio(1.2, 1.3, 1.4), Some(1.1), 9), "more");
        assert_eq!(significance(ratio(0.5, 0.6, 0.7), Some(1.1), 9), "less");
        assert_eq!(significance(ratio(1.2, 1.3, 1.4), Some(1.5), 9), "no difference seen", "noise");
        assert_eq!(
            significance(ratio(0.9, 1.3, 1.4), Some(1.1), 9),
            "no difference seen",
            "chance"
        );
        assert_eq!(
            significance(ratio(1.002, 1.003, 1.004), Some(1.0), 9),
            "no difference seen",
            "little"
        );
        assert_eq!(significance(ratio(0.5, 0.6, 0.7), Some(1.1), 2), "too few rounds");
    }
}
