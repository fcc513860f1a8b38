//! Compares running targets of any kind on the same workloads, in rounds of alternating order.
//!
//! As in [`crate::compare`], odd rounds use the reverse order and ratios are computed within a
//! round. A target's two runs in a pair of rounds do identical work, so their difference measures
//! noise. A difference between targets that does not exceed the noise is not significant, whatever
//! its confidence interval.

use std::sync::atomic::{AtomicBool, Ordering};

use anyhow::{Context as _, Result, ensure};
use serde::{Deserialize, Serialize};

use crate::compare::{Rounds, round_order};
use crate::figures::Figures;
use crate::run::found::{Found, State, Verdict};
use crate::run::setup::Plan;
use crate::run::{Progress, Target, jvm, run};
use crate::stats::{Estimate, estimate, median};
use crate::units::{bytes, short, time};

/// A workload that all targets run.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Load {
    /// The name of the workload.
    pub name: String,
    /// A short description of what the workload measures.
    pub why: String,
    /// The parameters of each run.
    pub plan: Plan,
}

/// The results of one workload on all targets.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Compared {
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
    pub runs: Vec<Found>,
    /// The durability of the target's acknowledgements, if `acks` does not determine it.
    #[serde(default)]
    pub acks: Option<String>,
    /// A feature of the workload that the target does not support, in which case it has no runs.
    #[serde(default)]
    pub lacks: Option<String>,
}

/// A run in progress.
#[derive(Clone, Copy, Debug)]
pub struct Running<'a> {
    /// The name of the workload.
    pub load: &'a str,
    /// The name of the target in reports.
    pub target: &'a str,
    /// The current round, counted from 1, and the number of rounds.
    pub round: (usize, usize),
    /// The progress of the run.
    pub progress: Progress<'a>,
}

/// Something that is compared.
struct Figure {
    name: &'static str,
    of: fn(&Found) -> Option<f64>,
    show: fn(f64) -> String,
    /// Whether its ratios are reported, too.
    has_ratio: bool,
}

/// What was moved: bytes that were acknowledged, or read if nothing was written.
fn volume(found: &Found) -> Option<f64> {
    let counts = &found.totals;
    let written =
        if counts.acknowledged > 0 { counts.acknowledged_bytes } else { counts.received_bytes };
    (written > 0).then_some(written as f64)
}

fn per_second(amount: Option<f64>, found: &Found) -> Option<f64> {
    amount.filter(|_| found.steady_s > 0.0).map(|amount| amount / found.steady_s)
}

pub(crate) fn cpu_s_per_gb(found: &Found) -> Option<f64> {
    Some(found.process.as_ref()?.cpu_s / (volume(found)? / 1e9))
}

fn cpu(value: f64) -> String {
    format!("{value:.2} s")
}

fn count(value: f64) -> String {
    format!("{value:.1}")
}

const FIGURES: [Figure; 15] = [
    Figure {
        name: "records/s",
        of: |found| {
            let counts = &found.totals;
            let written = counts.acknowledged > 0;
            let records = if written { counts.acknowledged } else { counts.received };
            per_second((records > 0).then_some(records as f64), found)
        },
        show: short,
        has_ratio: false,
    },
    Figure {
        name: "bytes/s",
        of: |found| per_second(volume(found), found),
        show: bytes,
        has_ratio: true,
    },
    Figure {
        name: "bytes/s per core",
        of: |found| Some(per_second(volume(found), found)? / found.plan.cpu_quota?),
        show: bytes,
        has_ratio: false,
    },
    Figure {
        name: "publish p50",
        of: |found| (found.publish.count > 0).then_some(found.publish.p50),
        show: time,
        has_ratio: true,
    },
    Figure {
        name: "publish p99",
        of: |found| (found.publish.count > 0).then_some(found.publish.p99),
        show: time,
        has_ratio: true,
    },
    Figure {
        name: "publish p99.9",
        of: |found| (found.publish.count > 0).then_some(found.publish.p999),
        show: time,
        has_ratio: false,
    },
    Figure {
        name: "end-to-end p99",
        of: |found| (found.end_to_end.count > 0).then_some(found.end_to_end.p99),
        show: time,
        has_ratio: true,
    },
    Figure { name: CPU, of: cpu_s_per_gb, show: cpu, has_ratio: true },
    Figure {
        name: "CPU per million",
        of: |found| {
            let records = Some(found.totals.acknowledged).filter(|count| *count > 0)?;
            Some(found.process.as_ref()?.cpu_s / (records as f64 / 1e6))
        },
        show: cpu,
        has_ratio: false,
    },
    Figure {
        name: "syscalls/record",
        of: |found| found.process.as_ref()?.calls_per_record,
        show: |calls| format!("{calls:.3}"),
        has_ratio: false,
    },
    Figure {
        name: "recovered",
        of: Found::recovered_s,
        show: |seconds| time(seconds * 1e6),
        has_ratio: true,
    },
    Figure { name: "rebalance", of: Found::rebalance_us, show: time, has_ratio: true },
    Figure {
        name: "memory",
        of: |found| Some(found.process.as_ref()?.anonymous_max as f64),
        show: bytes,
        has_ratio: false,
    },
    Figure {
        name: "caught up",
        of: Found::caught_up_s,
        show: |seconds| format!("{seconds:.0} s"),
        has_ratio: false,
    },
    Figure {
        name: "records/batch",
        of: |found| {
            let counts = &found.totals;
            (counts.batches > 0).then(|| counts.acknowledged as f64 / counts.batches as f64)
        },
        show: count,
        has_ratio: false,
    },
];

/// The figure by which noise is judged: CPU time is what a shared machine disturbs least.
const CPU: &str = "CPU per GB";
/// What a target may differ from itself in CPU time before a comparison is called noisy.
const NOISE_MAX: f64 = 0.05;
/// Of fewer rounds all may fall to one side by chance: 6 do in 3 of 100 comparisons of equal targets.
const ROUNDS_MIN: usize = 6;
/// A factor that is not worth telling.
const LEAST: f64 = 1.01;

/// Runs `load` on all targets in rounds. Setting `stop` ends the comparison early with the results
/// so far.
pub fn play(
    targets: &[Target],
    load: &Load,
    rounds: Rounds,
    stop: &AtomicBool,
    mut report: impl FnMut(Running<'_>),
) -> Result<Compared> {
    ensure!(rounds.measured > 0 && !targets.is_empty(), "nothing to compare");
    let side = |target: &Target| Side {
        name: target.name.clone(),
        runs: Vec::new(),
        acks: target.protocol().map(|it| it.acknowledgement().to_owned()),
        lacks: target.lacks(&load.plan).map(str::to_owned),
    };
    let mut sides: Vec<Side> = targets.iter().map(side).collect();
    let all = rounds.warmup + rounds.measured;

    let mut warmups = Vec::new();
    for target in targets {
        warmups.push(jvm::warm_up(target, &load.plan, stop, |progress| {
            report(Running { load: &load.name, target: &target.name, round: (1, all), progress });
        })?);
    }

    'rounds: for round in 0..all {
        // A JVM could not finish compiling under a quota, so the warm-up rounds have none.
        let cpu_quota = load.plan.cpu_quota.filter(|_| round >= rounds.warmup);
        let plan = Plan { cpu_quota, ..load.plan.clone() };
        for index in round_order(round, targets.len()) {
            if sides[index].lacks.is_some() {
                continue;
            }

            let target = &targets[index];
            let found = run(target, &plan, stop, |progress| {
                let (load, target) = (load.name.as_str(), target.name.as_str());
                report(Running { load, target, round: (round + 1, all), progress });
            })
            .with_context(|| format!("{} on {}", load.name, target.name));
            if stop.load(Ordering::Relaxed) {
                break 'rounds;
            }
            let mut found = found?;
            found.add_warmup(warmups[index].clone());
            if round >= rounds.warmup {
                sides[index].runs.push(found);
            }
        }
    }
    Ok(Compared { load: load.clone(), sides, raw_cpu_s_per_gb: None })
}

impl Side {
    /// The median of a figure over the runs.
    fn median(&self, figure: &Figure) -> Option<f64> {
        let all: Vec<f64> = self.runs.iter().filter_map(figure.of).collect();
        (!all.is_empty()).then(|| median(&all))
    }

    /// Returns the median CPU-seconds per GB of records.
    pub fn cpu_s_per_gb(&self) -> Option<f64> {
        self.median(FIGURES.iter().find(|figure| figure.name == CPU)?)
    }

    /// Returns the run with the median p99, which reports show.
    pub fn typical(&self) -> Option<&Found> {
        let mut runs: Vec<&Found> = self.runs.iter().collect();
        runs.sort_by(|one, other| one.publish.p99.total_cmp(&other.publish.p99));
        runs.get(runs.len() / 2).copied()
    }

    /// What lies between two runs that were asked for the same, as a factor above 1.
    fn noise(&self, figure: &Figure) -> Option<f64> {
        let apart = |pair: &[Found]| {
            let (one, other) = ((figure.of)(pair.first()?)?, (figure.of)(pair.get(1)?)?);
            (one > 0.0 && other > 0.0).then(|| one.max(other) / one.min(other))
        };
        let all: Vec<f64> = self.runs.chunks_exact(2).filter_map(apart).collect();
        (!all.is_empty()).then(|| median(&all))
    }
}

impl Compared {
    /// What targets differ from themselves in a figure, as a factor above 1.
    fn noise(&self, figure: &Figure) -> Option<f64> {
        self.sides.iter().filter_map(|side| side.noise(figure)).reduce(f64::max)
    }

    /// A target's figure over the first one's, within each round.
    fn ratio(&self, side: &Side, figure: &Figure) -> Option<Estimate> {
        let pairs = self.sides.first()?.runs.iter().zip(&side.runs);
        let ratio = |(base, own): (&Found, &Found)| {
            let (base, own) = ((figure.of)(base)?, (figure.of)(own)?);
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
        for about in ["integrity", "rate", "generator", "warm-up"] {
            for side in &self.sides {
                let of =
                    |found: &Found| found.verdicts.iter().find(|one| one.about == about).cloned();
                let failed = side.runs.iter().filter_map(of);
                let failed: Vec<Verdict> =
                    failed.filter(|one| one.state == State::Failed).collect();
                if let Some(first) = failed.first() {
                    verdicts.push((
                        about,
                        Verdict {
                            about: format!("{}: {about}", side.name),
                            state: State::Failed,
                            says: format!(
                                "{} of {} runs: {}",
                                failed.len(),
                                side.runs.len(),
                                first.says
                            ),
                        },
                    ));
                }
            }
        }
        verdicts.extend(self.sides.iter().filter_map(|side| {
            let says = format!("not run: there is no support for {}", side.lacks.as_ref()?);
            Some(("support", Verdict { about: side.name.clone(), state: State::Unchecked, says }))
        }));
        verdicts.push(("noise", self.noise_verdict()));
        verdicts.sort_by_key(|(_, verdict)| verdict.state);
        verdicts
    }

    fn noise_verdict(&self) -> Verdict {
        let noise = |figure: &Figure| Some((figure.name, self.noise(figure)?));
        let all: Vec<(&str, f64)> =
            FIGURES.iter().filter(|figure| figure.has_ratio).filter_map(noise).collect();
        let reported: Vec<String> =
            all.iter().map(|(name, factor)| format!("{} in {name}", percent(*factor))).collect();
        let about = "noise".to_owned();
        if reported.is_empty() {
            let says = "measuring noise requires at least two rounds".to_owned();
            return Verdict { about, state: State::Unchecked, says };
        }
        let is_quiet = all.iter().all(|(name, factor)| *name != CPU || *factor <= 1.0 + NOISE_MAX);
        let says = format!(
            "repeated runs of one target differ by {}; smaller differences between targets \
             are not significant",
            reported.join(", ")
        );
        Verdict { about, state: if is_quiet { State::Passed } else { State::Failed }, says }
    }
}

/// What a factor above 1 is more than 1.
fn percent(factor: f64) -> String {
    format!("{:.0} %", (factor - 1.0) * 100.0)
}

/// Returns a table of medians, with one row per workload and target.
pub fn figures(all: &[Compared]) -> Figures {
    let mut columns = vec!["load".to_owned(), "target".to_owned(), "acks".to_owned()];
    let sides = || all.iter().flat_map(|compared| &compared.sides);
    let known = FIGURES.iter().filter(|figure| sides().any(|side| side.median(figure).is_some()));
    let known: Vec<&Figure> = known.collect();
    columns.extend(known.iter().map(|figure| figure.name.to_owned()));
    columns.push("verdict".to_owned());
    let mut rows = Vec::new();
    for compared in all {
        let plan = &compared.load.plan;
        let acks = if plan.acks == -1 { "all".to_owned() } else { plan.acks.to_string() };
        let synced = plan.topic_configs.iter().find(|(key, _)| key.starts_with("flush."));
        let acks = synced.map_or(acks.clone(), |(key, value)| format!("{acks}, {key}={value}"));
        let verdicts = compared.verdicts();
        for side in compared.sides.iter().filter(|side| side.lacks.is_none()) {
            let mut row = vec![
                compared.load.name.clone(),
                side.name.clone(),
                side.acks.as_ref().unwrap_or(&acks).clone(),
            ];
            row.extend(
                known.iter().map(|figure| side.median(figure).map_or("-".to_owned(), figure.show)),
            );
            let failed = verdicts.iter().filter(|one| one.state == State::Failed);
            let own = format!("{}: ", side.name);
            let failed = failed.filter_map(|one| one.about.strip_prefix(&own)).collect::<Vec<_>>();
            row.push(if failed.is_empty() {
                "-".to_owned()
            } else {
                failed.join(", ") + " FAILED"
            });
            rows.push(row);
        }
    }
    Figures { title: "Medians over the rounds".to_owned(), columns, rows }
}

/// Returns a table of ratios to the first target, with one row per workload, figure and other
/// target.
pub fn ratios(all: &[Compared]) -> Figures {
    let columns = ["load", "figure", "targets", "ratio", "95 % interval", "noise", "result"];
    let mut rows = Vec::new();
    for compared in all {
        let Some((first, others)) = compared.sides.split_first() else { continue };
        for figure in FIGURES.iter().filter(|figure| figure.has_ratio) {
            for side in others {
                let Some(ratio) = compared.ratio(side, figure) else { continue };
                let noise = compared.noise(figure);
                rows.push(vec![
                    compared.load.name.clone(),
                    figure.name.to_owned(),
                    format!("{} / {}", side.name, first.name),
                    format!("{:.3}", ratio.median),
                    format!("{:.3} - {:.3}", ratio.low, ratio.high),
                    noise.map_or("-".to_owned(), percent),
                    says(ratio, noise, side.runs.len()).to_owned(),
                ]);
            }
        }
    }
    let title = "Ratios within the rounds".to_owned();
    Figures { title, columns: columns.map(str::to_owned).to_vec(), rows }
}

/// What a ratio says: more or less only where neither chance nor noise explains it, and nothing after few rounds.
fn says(ratio: Estimate, noise: Option<f64>, rounds: usize) -> &'static str {
    let Some(noise) = noise.filter(|_| rounds >= ROUNDS_MIN) else { return "too few rounds" };
    let noise = noise.max(LEAST);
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
        assert_eq!(says(ratio(1.2, 1.3, 1.4), Some(1.1), 9), "more");
        assert_eq!(says(ratio(0.5, 0.6, 0.7), Some(1.1), 9), "less");
        assert_eq!(says(ratio(1.2, 1.3, 1.4), Some(1.5), 9), "no difference seen", "noise");
        assert_eq!(says(ratio(0.9, 1.3, 1.4), Some(1.1), 9), "no difference seen", "chance");
        assert_eq!(says(ratio(1.002, 1.003, 1.004), Some(1.0), 9), "no difference seen", "little");
        assert_eq!(says(ratio(0.5, 0.6, 0.7), Some(1.1), 2), "too few rounds");
    }
}
