//! Compares running targets of any kind on one workload. [`crate::versus`] has the results.

use std::sync::atomic::AtomicBool;

use anyhow::{Context as _, Result, ensure};
use millrace_load::plan::Plan;
use millrace_load::workloads::Load;

use super::{Preset, compare};
use crate::rounds::{Rounds, Slot};
use crate::run::result::{RunResult, Verdict};
use crate::run::{Progress, Target, jvm, run};
use crate::versus::{Comparison, Side};

/// A run in progress.
#[derive(Clone, Copy, Debug)]
pub struct Running<'a> {
    /// The name of the workload.
    pub load: &'a str,
    /// The name of the target in reports.
    pub target: &'a str,
    /// The current round, counted from 1.
    pub round: usize,
    /// The number of rounds.
    pub rounds: usize,
    /// The progress of the run.
    pub progress: Progress<'a>,
}

/// Runs `load` on all targets in rounds. Setting `stop` ends the comparison early with the results
/// so far.
pub fn run_rounds(
    targets: &[Target],
    load: &Load,
    rounds: Rounds,
    stop: &AtomicBool,
    mut report: impl FnMut(Running<'_>),
) -> Result<Comparison> {
    ensure!(rounds.measured > 0 && !targets.is_empty(), "nothing to compare");

    let side = |target: &Target| Side {
        name: target.name.clone(),
        runs: Vec::new(),
        acks: target.protocol().map(|protocol| protocol.acknowledgement().to_owned()),
        lacks: target.lacks(&load.plan).map(str::to_owned),
    };
    let sides = targets.iter().map(side).collect();

    let mut report_progress = |target: &Target, round: usize, progress: Progress<'_>| {
        report(Running {
            load: &load.name,
            target: &target.name,
            round,
            rounds: rounds.total(),
            progress,
        });
    };

    let mut warmups = Vec::new();
    for target in targets {
        warmups.push(jvm::warm_up(target, &load.plan, stop, |progress| {
            report_progress(target, 1, progress);
        })?);
    }

    let mut preset =
        RunningTargets { targets, load, warmups, sides, stop, report: &mut report_progress };
    compare(&mut preset, rounds, stop)?;
    Ok(Comparison { load: load.clone(), sides: preset.sides, raw_cpu_s_per_gb: None })
}

struct RunningTargets<'a> {
    targets: &'a [Target],
    load: &'a Load,
    /// The warm-up check of each target that is a JVM.
    warmups: Vec<Option<Verdict>>,
    sides: Vec<Side>,
    stop: &'a AtomicBool,
    /// Receives the progress of a run with its round, which is counted from 1.
    report: &'a mut dyn FnMut(&Target, usize, Progress<'_>),
}

impl Preset for RunningTargets<'_> {
    type Run = RunResult;

    fn arms(&self) -> usize {
        self.targets.len()
    }

    fn needs_run(&self, arm: usize) -> bool {
        self.sides[arm].lacks.is_none()
    }

    fn run(&mut self, slot: Slot) -> Result<RunResult> {
        // A JVM could not finish compiling under a quota, so the warm-up rounds have none.
        let cpu_quota = if slot.is_measured { self.load.plan.cpu_quota } else { None };
        let plan = Plan { cpu_quota, ..self.load.plan.clone() };

        let target = &self.targets[slot.arm];
        run(target, &plan, self.stop, |progress| (self.report)(target, slot.round + 1, progress))
            .with_context(|| format!("{} on {}", self.load.name, target.name))
    }

    fn record(&mut self, arm: usize, mut result: RunResult) -> Result<()> {
        result.add_warmup(self.warmups[arm].clone());
        self.sides[arm].runs.push(result);
        Ok(())
    }
}
