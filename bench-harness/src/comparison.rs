//! The procedure of every comparison: it runs the arms in the order of [`crate::rounds`] until
//! each has enough results, and discards warm-up rounds and interrupted runs.
//!
//! A command supplies a [`Preset`], which says what its arms are and how one of them is measured.
//!
//! | Command | An arm is | Preset |
//! | --- | --- | --- |
//! | `compare --target` | A running broker | [`targets`] |
//! | `compare --suite` | A broker or a baseline that gets prebuilt requests | [`crate::compare`] |
//! | `table`, `headline` | A cluster that the command starts | [`cluster`] |
//! | `fleet` | A topic setting on such a cluster | [`crate::fleet`] |

pub(crate) mod attempt;
pub(crate) mod cluster;
pub mod targets;

use std::sync::atomic::{AtomicBool, Ordering};

use anyhow::Result;

use crate::rounds::{Rounds, Slot};

/// The arms of one workload, with their results so far.
pub(crate) trait Preset {
    /// The result of one run.
    type Run;

    /// Returns the number of arms.
    fn arms(&self) -> usize;

    /// Whether an arm supports the workload and lacks results.
    fn needs_run(&self, _arm: usize) -> bool {
        true
    }

    /// Measures one run. An error ends the comparison.
    fn run(&mut self, slot: Slot) -> Result<Self::Run>;

    /// Adds a run to the results of its arm.
    fn record(&mut self, arm: usize, run: Self::Run) -> Result<()>;
}

/// Runs the arms for at most `rounds`. Setting `stop` ends the comparison with the results so far.
pub(crate) fn compare(preset: &mut impl Preset, rounds: Rounds, stop: &AtomicBool) -> Result<()> {
    let arms = preset.arms();
    for slot in rounds.slots(arms) {
        if !(0..arms).any(|arm| preset.needs_run(arm)) {
            break;
        }
        if !preset.needs_run(slot.arm) {
            continue;
        }

        let outcome = preset.run(slot);
        // Neither the figures nor the error of an interrupted run describe its arm.
        if stop.load(Ordering::Relaxed) {
            break;
        }
        let run = outcome?;
        if slot.is_measured {
            preset.record(slot.arm, run)?;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The result of a run is its round.
    struct Counting<'a> {
        missing: Vec<usize>,
        recorded: Vec<(usize, usize)>,
        interrupted_round: Option<usize>,
        stop: &'a AtomicBool,
    }

    impl Preset for Counting<'_> {
        type Run = usize;

        fn arms(&self) -> usize {
            self.missing.len()
        }

        fn needs_run(&self, arm: usize) -> bool {
            self.missing[arm] > 0
        }

        fn run(&mut self, slot: Slot) -> Result<usize> {
            self.stop.store(self.interrupted_round == Some(slot.round), Ordering::Relaxed);
            Ok(slot.round)
        }

        fn record(&mut self, arm: usize, round: usize) -> Result<()> {
            self.missing[arm] -= 1;
            self.recorded.push((round, arm));
            Ok(())
        }
    }

    fn recorded(
        missing: Vec<usize>,
        rounds: Rounds,
        interrupted_round: Option<usize>,
    ) -> Vec<(usize, usize)> {
        let stop = &AtomicBool::new(false);
        let mut preset = Counting { missing, recorded: Vec::new(), interrupted_round, stop };
        compare(&mut preset, rounds, stop).unwrap();
        preset.recorded
    }

    #[test]
    fn each_arm_runs_until_it_has_enough_results() {
        let runs = recorded(vec![3, 0, 2], Rounds::UNLIMITED, None);
        assert_eq!(runs, [(0, 0), (0, 2), (1, 2), (1, 0), (2, 0)]);
    }

    #[test]
    fn warm_up_rounds_and_interrupted_runs_are_discarded() {
        assert_eq!(recorded(vec![9, 9], Rounds::after_warmup(5), Some(2)), [(1, 1), (1, 0)]);
    }
}
